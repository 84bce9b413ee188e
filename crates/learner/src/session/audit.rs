//! The audit log's *client lines*, which give the address that a write came from.
//!
//! A replicated command doesn't contain an address, so the store's own audit lines have none. Only
//! the learner to which the client is attached knows it. That learner logs a separate line, with
//! the same revision as the store's lines.

use std::collections::BTreeMap;

use synod_protocol::command::{Outcome, Reply};
use synod_protocol::request_log::AUDIT_CLIENT_TARGET;
use synod_protocol::transport::handshake::SocketAddr;
use synod_protocol::{ClientId, Revision};

/// A write that has taken effect.
#[derive(Clone, Copy)]
pub(crate) struct AuditedWrite {
    /// The timestamp of its slot, or 0 if that is unknown.
    pub(crate) time_us: u64,
    /// The revision after the write, if it is known.
    pub(crate) revision: Option<Revision>,
    pub(crate) changed_keys: bool,
}

impl AuditedWrite {
    /// The write that a cached reply answers, if it is one that the audit log records.
    pub(super) fn of(reply: &Reply) -> Option<AuditedWrite> {
        let revision = reply.outcome.written_revision();
        let is_audited = revision.is_some()
            || matches!(reply.outcome, Outcome::Granted | Outcome::Compacted | Outcome::RightsChanged);
        is_audited.then_some(AuditedWrite { time_us: 0, revision, changed_keys: revision.is_some() })
    }
}

/// The addresses of the connected clients. It is empty while the audit log is off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ClientAddresses(BTreeMap<ClientId, SocketAddr>);

impl ClientAddresses {
    pub(super) fn on_connect(&mut self, client: ClientId, address: SocketAddr) {
        // A server's connections to itself have port 0. Its gateway logs its own clients.
        if address.port() != 0 {
            self.0.insert(client, address);
        }
    }

    pub(super) fn on_disconnect(&mut self, client: ClientId) {
        self.0.remove(&client);
    }

    /// Logs the client line of a write. A gateway gets a line too, although it logs its own
    /// clients: its audit log may be off, and any client can claim to be a gateway.
    pub(super) fn log(&self, client: ClientId, is_gateway: bool, write: AuditedWrite) {
        let Some(address) = self.0.get(&client).map(|address| address.ip().to_canonical()) else { return };
        tracing::info!(
            target: AUDIT_CLIENT_TARGET,
            time_us = write.time_us,
            revision = write.revision.map(|revision| revision.0),
            client = (!is_gateway).then_some(tracing::field::display(address)),
            gateway = is_gateway.then_some(tracing::field::display(address)),
            changed_keys = write.changed_keys,
        );
    }
}

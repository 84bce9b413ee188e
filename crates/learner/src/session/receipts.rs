//! Receipts give a gateway extra facts about an applied write, such as the revision for the header
//! of the etcd response.
//!
//! These facts can't be added to the write's reply, whose format must not change and which is
//! cached in the replicated state. So the receipt is a separate message, sent before the reply.
//!
//! Every learner that applies the write keeps the receipt for as long as the state machine caches
//! the reply. So a gateway that fails over to another learner still gets both. This also bounds the
//! memory of receipts, because a session has only a limited number of cached replies. As an
//! exception, receipts of lease renewals aren't kept.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::Receipt;
use synod_protocol::command::SessionId;
use synod_protocol::{ClientId, Control};
use synod_store::{StateMachine, Storage};

use crate::timer::Out;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Receipts {
    /// The connections that get receipts.
    gateways: BTreeSet<ClientId>,
    /// The receipts by session and sequence number. Receipts of lease renewals may be large, so
    /// they aren't kept.
    kept: BTreeMap<(SessionId, u64), Receipt>,
}

impl Receipts {
    pub(super) fn on_gateway(&mut self, client: ClientId) {
        self.gateways.insert(client);
    }

    pub(super) fn on_disconnect(&mut self, client: ClientId) {
        self.gateways.remove(&client);
    }

    pub(super) fn is_gateway(&self, client: ClientId) -> bool {
        self.gateways.contains(&client)
    }

    /// Keeps a receipt, and sends it to the attached client if that is a gateway.
    pub(super) fn deliver(&mut self, receipt: Receipt, attached: Option<ClientId>, effects: &mut Out) {
        if receipt.ttls_ms.is_empty() {
            self.kept.insert((receipt.session, receipt.sequence), receipt.clone());
        }
        if let Some(client) = attached.filter(|client| self.is_gateway(*client)) {
            effects.send_control(client, Control::Receipt(receipt));
        }
    }

    /// Drops a session's oldest receipts, until it reaches one whose reply is still cached.
    #[cold]
    pub(super) fn trim<S: Storage>(&mut self, session: SessionId, machine: &StateMachine<S>) {
        while let Some((&call, _)) = self.kept.range((session, 0)..=(session, u64::MAX)).next()
            && !is_cached(call, machine)
        {
            self.kept.remove(&call);
        }
    }

    /// Drops the receipts whose replies aren't cached in the installed snapshot.
    pub(super) fn on_installed<S: Storage>(&mut self, machine: &StateMachine<S>) {
        self.kept.retain(|call, _| is_cached(*call, machine));
    }

    /// Sends a newly attached gateway the receipts of its pending commands.
    pub(super) fn resend(&self, client: ClientId, session: SessionId, pending: &[u64], effects: &mut Out) {
        if self.is_gateway(client) {
            for receipt in pending.iter().filter_map(|sequence| self.kept.get(&(session, *sequence))) {
                effects.send_control(client, Control::Receipt(receipt.clone()));
            }
        }
    }
}

fn is_cached<S: Storage>((session, sequence): (SessionId, u64), machine: &StateMachine<S>) -> bool {
    machine.cached_replies(session, &[sequence]).next().is_some()
}

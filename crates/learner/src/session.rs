//! Client sessions: routes the outcomes of applied commands to the clients that wait for them.
//!
//! A client *attaches* its session to one learner. That learner sends the client these messages:
//!
//! - A *reply* with the outcome of each command, when the command is applied.
//! - For a transaction, also the *results* of its steps.
//! - For some writes of a gateway, also a *receipt*. It has extra details that the gateway needs
//!   for its etcd response, such as the revision.
//!
//! The state machine deduplicates commands by session and sequence number, so that a retried
//! command takes effect only once (safety rule S9). It also caches the replies. The learner sends
//! them from that cache when the client reattaches, or when a snapshot has skipped their slots.

mod attachments;
mod audit;
mod expiry;
mod forward;
mod receipts;

use synod_protocol::Receipt;
use synod_protocol::command::{Opened, Outcome, Reply, SessionId};
use synod_protocol::message::{Attach, AttachState, ToClient};
use synod_protocol::transport::handshake::SocketAddr;
use synod_protocol::{ClientId, Slot};
use synod_store::{ApplyResult, Storage, TxnResults};
use tracing::{debug, info, warn};

use crate::admission::{Admission, Request, may_serve};
use crate::config::Config;
use crate::outbox::Outbox;
use crate::state::State;
use crate::timer::Out;
use attachments::Attachments;
pub(crate) use audit::AuditedWrite;
use audit::ClientAddresses;
pub(crate) use expiry::SessionExpiry;
pub(crate) use forward::Forwarder;
use receipts::Receipts;

/// The sessions whose clients wait at this learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Sessions {
    attachments: Attachments,
    receipts: Receipts,
    addresses: ClientAddresses,
}

impl Sessions {
    pub(crate) fn new(config: &Config) -> Sessions {
        let attachments = Attachments::new(config.limits.sessions.saturating_mul(2));
        Sessions { attachments, receipts: Receipts::default(), addresses: ClientAddresses::default() }
    }

    pub(crate) fn on_client_address<S: Storage>(
        &mut self,
        client: ClientId,
        address: SocketAddr,
        state: &State<S>,
    ) {
        if state.audits {
            self.addresses.on_connect(client, address);
        }
    }

    /// Logs the address of the client that has sent a write, if that client is attached here.
    pub(crate) fn audit(&self, session: SessionId, write: AuditedWrite) {
        if let Some(client) = self.client(session) {
            self.addresses.log(client, self.receipts.is_gateway(client), write);
        }
    }

    /// Sends a cached reply. The client wasn't attached here when the write was applied, and the
    /// learner that it was attached to may have failed. So the write gets a client line here.
    fn push_cached_reply(&self, client: ClientId, reply: Reply, outbox: &mut Outbox) {
        if let Some(write) = AuditedWrite::of(&reply) {
            self.addresses.log(client, self.receipts.is_gateway(client), write);
        }
        outbox.push_reply(client, reply);
    }

    /// Marks this connection as a gateway's, so that it gets receipts.
    pub(crate) fn on_gateway(&mut self, client: ClientId) {
        self.receipts.on_gateway(client);
    }

    /// Whether a gateway is attached to a session.
    pub(crate) fn has_gateway(&self, session: SessionId) -> bool {
        self.client(session).is_some_and(|client| self.receipts.is_gateway(client))
    }

    /// The client that is attached to a session.
    #[inline]
    pub(crate) fn client(&self, session: SessionId) -> Option<ClientId> {
        self.attachments.client(session)
    }

    /// Whether any client is attached.
    #[inline]
    pub(crate) fn has_clients(&self) -> bool {
        !self.attachments.is_empty()
    }

    pub(crate) fn on_attach<S: Storage>(
        &mut self,
        from: ClientId,
        attach: Attach,
        admission: &mut Admission,
        outbox: &mut Outbox,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if let Err(rejection) = admission.admit(from, Request::Attach, state) {
            return debug!(%from, ?rejection, "refused to attach a client, which will try another learner");
        }

        let (session, mut pending) = match attach {
            Attach::Nonce(nonce) => return self.on_attach_nonce(from, nonce, state, effects),
            Attach::Session { session, pending } => (session, pending),
        };
        let attach_state = if state.machine.applied() < session.slot {
            AttachState::Behind
        } else if admission.may_attach(from, session, state) {
            AttachState::Open
        } else {
            AttachState::Ended
        };

        match attach_state {
            AttachState::Behind if self.attachments.is_full(from) => return ignore_attach_over_limit(from),
            AttachState::Open | AttachState::Behind => self.attachments.attach(session, from),
            AttachState::Ended => pending.clear(),
        }
        effects.send(from, ToClient::Attached { session: Some(session), state: attach_state });

        // A session may have at most `session_window` unanswered commands, so ignore any excess.
        pending.truncate(usize::try_from(state.config.limits.session_window).unwrap_or(usize::MAX));
        self.receipts.resend(from, session, &pending, effects);
        for reply in state.machine.cached_replies(session, &pending) {
            self.push_cached_reply(from, reply, outbox);
        }
    }

    /// Attaches a client to a session that it has asked to open, and whose id it doesn't know yet.
    /// The client identifies the session by `nonce`, the random number in its request. The session
    /// may not exist yet.
    fn on_attach_nonce<S: Storage>(
        &mut self,
        from: ClientId,
        nonce: u128,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let session = state.machine.session_of(nonce);
        if session.is_none() && self.attachments.is_full(from) {
            return ignore_attach_over_limit(from);
        }
        let attach_state = if session.is_some() { AttachState::Open } else { AttachState::Behind };
        effects.send(from, ToClient::Attached { session: None, state: attach_state });
        match session {
            Some(session) => {
                self.attachments.attach(session, from);
                effects.send(from, ToClient::Opened(Opened { nonce, session: Some(session) }));
            }
            None => self.attachments.attach_nonce(nonce, from),
        }
    }

    /// Sends attached clients the results of their transactions' steps. The results arrive before
    /// the replies, which wait in the outbox until the end of the batch.
    pub(crate) fn send_txn_results<S: Storage>(
        &self,
        results: Vec<TxnResults>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        for TxnResults { session, sequence, revision, steps } in results {
            if let Some(client) = self.attachments.client(session).filter(|_| may_serve(state)) {
                effects.send(client, ToClient::Done { session, sequence, revision, steps });
            }
        }
    }

    /// Stores receipts, and sends them to the attached gateways. The receipts arrive before the
    /// replies, so a gateway has both when it builds its response.
    #[cold]
    pub(crate) fn send_receipts<S: Storage>(
        &mut self,
        all: Vec<Receipt>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        for receipt in all {
            let session = receipt.session;
            let attached = self.attachments.client(session).filter(|_| may_serve(state));
            self.receipts.deliver(receipt, attached, effects);
            self.receipts.trim(session, &state.machine);
        }
    }

    /// Sends attached clients the outcomes of an applied slot.
    pub(crate) fn on_applied<S: Storage>(
        &mut self,
        slot: Slot,
        applied: ApplyResult,
        admission: &Admission,
        outbox: &mut Outbox,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let may_serve = may_serve(state);
        for (session, client) in self.attachments.opened_at(slot) {
            let is_open = admission.may_attach(client, session, state);
            let attach_state = if is_open { AttachState::Open } else { AttachState::Ended };
            if !is_open {
                self.attachments.detach(session);
            }
            if may_serve {
                effects.send(client, ToClient::Attached { session: Some(session), state: attach_state });
            }
        }

        for opened in applied.opened {
            if let Some(client) = self.attachments.detach_nonce(opened.nonce) {
                if let Some(session) = opened.session {
                    self.attachments.attach(session, client);
                }
                if may_serve {
                    effects.send(client, ToClient::Opened(opened));
                }
            }
        }

        for reply in applied.replies {
            let client = match reply.outcome {
                Outcome::Closed => {
                    self.receipts.trim(reply.session, &state.machine);
                    self.attachments.detach(reply.session)
                }
                Outcome::Put { .. }
                | Outcome::Deleted { .. }
                | Outcome::Restored
                | Outcome::Txn { .. }
                | Outcome::Renewed
                | Outcome::Granted
                | Outcome::Compacted
                | Outcome::RightsChanged
                | Outcome::LeasesRenewed { .. }
                | Outcome::Refused(_) => self.attachments.client(reply.session),
            };
            if let Some(client) = client.filter(|_| may_serve) {
                outbox.push_reply(client, reply);
            }
        }

        for session in applied.expired {
            info!(%session, %slot, "a client session has expired");
            self.receipts.trim(session, &state.machine);
            if let Some(client) = self.attachments.detach(session).filter(|_| may_serve) {
                outbox.push_session_end(client, session);
            }
        }
    }

    /// Sends attached clients the outcomes of the slots that an installed snapshot has skipped: the
    /// cached replies, and which sessions were opened or have ended.
    pub(crate) fn on_installed<S: Storage>(
        &mut self,
        admission: &Admission,
        outbox: &mut Outbox,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let machine = &state.machine;
        self.receipts.on_installed(machine);
        for (session, client) in self.attachments.opened_up_to(machine.applied()) {
            if admission.may_attach(client, session, state) {
                machine
                    .all_cached_replies(session)
                    .for_each(|reply| self.push_cached_reply(client, reply, outbox));
                effects.send(client, ToClient::Attached { session: Some(session), state: AttachState::Open });
            } else {
                self.attachments.detach(session);
                outbox.push_session_end(client, session);
            }
        }

        for (nonce, client) in self.attachments.pending_nonces() {
            if let Some(session) = machine.session_of(nonce) {
                self.attachments.detach_nonce(nonce);
                self.attachments.attach(session, client);
                effects.send(client, ToClient::Opened(Opened { nonce, session: Some(session) }));
            }
        }
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.attachments.remove_client(client);
        self.receipts.on_disconnect(client);
        self.addresses.on_disconnect(client);
    }

    pub(crate) fn assert_invariants(&self) {
        self.attachments.assert_invariants();
    }
}

/// Logs that an Attach is ignored because too many clients are attached. Their number is limited
/// because each attachment takes memory until its client disconnects. The client will retry.
fn ignore_attach_over_limit(from: ClientId) {
    warn!(%from, "refused a client, because this learner has too many clients");
}

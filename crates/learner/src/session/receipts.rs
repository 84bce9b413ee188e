//! Receipts: what a gateway's write has found when it was applied, for the header of etcd's
//! response.
//!
//! Replies are frozen, and cached in the replicated state. A receipt is neither: it precedes the
//! reply as a control message. Every learner keeps a receipt while its reply is cached, so a
//! gateway that fails over gets both, and a session has no more receipts than fit its window (I14).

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
    /// By session and sequence. Those of renewals may be large, and aren't among them.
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

    /// Drops a session's receipts up to the first whose reply is still cached.
    #[cold]
    pub(super) fn trim<S: Storage>(&mut self, session: SessionId, machine: &StateMachine<S>) {
        while let Some((&call, _)) = self.kept.range((session, 0)..=(session, u64::MAX)).next()
            && !is_cached(call, machine)
        {
            self.kept.remove(&call);
        }
    }

    /// Drops the receipts of calls that have ended in slots which a snapshot has skipped.
    pub(super) fn on_installed<S: Storage>(&mut self, machine: &StateMachine<S>) {
        self.kept.retain(|call, _| is_cached(*call, machine));
    }

    /// Sends a gateway that has just attached the receipts of the calls that it waits for.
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

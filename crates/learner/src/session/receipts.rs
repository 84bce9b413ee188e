//! Receipts: what a gateway's write has found when it was applied, for the header of etcd's
//! response.
//!
//! Replies are frozen, and cached in the replicated state. A receipt is neither: it precedes the
//! reply as a control message. Every learner remembers the latest ones, so a gateway that fails
//! over gets them with the cached replies.

use std::collections::{BTreeSet, VecDeque};

use synod_protocol::Receipt;
use synod_protocol::command::SessionId;
use synod_protocol::{ClientId, Control};

use crate::timer::Out;

/// Maximum number of remembered receipts (I14): some seconds of the writes that have one.
const MAX_RECENT: usize = 1 << 14;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Receipts {
    /// The connections that get receipts.
    gateways: BTreeSet<ClientId>,
    /// Oldest first. Those of renewals may be large, and aren't among them.
    recent: VecDeque<Receipt>,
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

    /// Remembers a receipt, and sends it to the attached client if that is a gateway.
    pub(super) fn deliver(&mut self, receipt: Receipt, attached: Option<ClientId>, effects: &mut Out) {
        if receipt.ttls_ms.is_empty() {
            if self.recent.len() == MAX_RECENT {
                self.recent.pop_front();
            }
            self.recent.push_back(receipt.clone());
        }
        if let Some(client) = attached.filter(|client| self.is_gateway(*client)) {
            effects.send_control(client, Control::Receipt(receipt));
        }
    }

    /// Sends a gateway that has just attached the receipts of the calls that it waits for.
    pub(super) fn resend(&self, client: ClientId, session: SessionId, pending: &[u64], effects: &mut Out) {
        if pending.is_empty() || !self.is_gateway(client) {
            return;
        }
        let pending = BTreeSet::from_iter(pending);
        for receipt in self.recent.iter().filter(|it| it.session == session && pending.contains(&it.sequence))
        {
            effects.send_control(client, Control::Receipt(receipt.clone()));
        }
    }
}

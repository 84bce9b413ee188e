//! Where gateways find each other. Each shows a card, which the learner doesn't read, and is shown
//! those of the others. A card goes with its connection, and is no part of the state.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::command::{Record, Stamp};
use synod_protocol::message::{Found, Part};
use synod_protocol::{ClientId, Revision};

/// Most cards, and most bytes of one (I14).
const MOST: (usize, usize) = (1_024, 2_048);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Gateways(BTreeMap<ClientId, Bytes>);

impl Gateways {
    /// Keeps a gateway's card. Returns all cards.
    pub(crate) fn meet(&mut self, client: ClientId, card: &[u8]) -> Part {
        if self.0.len() < MOST.0 && card.len() <= MOST.1 {
            self.0.insert(client, Bytes::copy_from_slice(card));
        }
        let stamp = Stamp { created: Revision::ZERO, modified: Revision::ZERO, version: 0 };
        let record = Record { stamp, value: Bytes::new(), lease: None };
        let found = self.0.values().map(|card| Found { key: card.clone(), record: record.clone() }).collect();
        Part { revision: Revision::ZERO, count: self.0.len() as u64, found, next: None }
    }

    pub(crate) fn forget(&mut self, client: ClientId) {
        self.0.remove(&client);
    }
}

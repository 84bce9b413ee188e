//! Stores the hints with which clients declare what the learner may omit from its replies. Losing a
//! hint only makes a reply larger. There are two kinds:
//!
//! - `OldValues` says whether the events of a client's next watches need the keys' previous values.
//! - A *selection* says which records of one range query the client will use. The client sends it
//!   just before the query.

use std::collections::BTreeMap;

use synod_protocol::ClientId;
use synod_protocol::selection::{OldValues, Selection};

/// The maximum number of selections that are stored for one client (I14: memory is bounded).
const MAX_SELECTIONS: usize = 1_024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Hints(BTreeMap<ClientId, ClientHints>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ClientHints {
    old_values: OldValues,
    /// The selections whose range queries haven't been answered yet, by query id.
    selections: BTreeMap<u64, Selection>,
}

impl Hints {
    pub(crate) fn set_old_values(&mut self, client: ClientId, old_values: OldValues) {
        self.0.entry(client).or_default().old_values = old_values;
    }

    /// Whether the events of this client's next watch must include the keys' previous values.
    pub(crate) fn old_values(&self, client: ClientId) -> OldValues {
        self.0.get(&client).map_or(OldValues::Included, |hints| hints.old_values)
    }

    pub(crate) fn add_selection(&mut self, client: ClientId, query: u64, selection: Selection) {
        let selections = &mut self.0.entry(client).or_default().selections;
        selections.insert(query, selection);
        if selections.len() > MAX_SELECTIONS {
            selections.pop_first();
        }
    }

    /// Removes and returns the selection of a query. It needn't be kept for a retry of the query,
    /// because the client then sends the selection again.
    pub(crate) fn take_selection(&mut self, client: ClientId, query: u64) -> Option<Selection> {
        self.0.get_mut(&client)?.selections.remove(&query)
    }

    pub(super) fn on_disconnect(&mut self, client: ClientId) {
        self.0.remove(&client);
    }
}

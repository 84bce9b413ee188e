//! Hints with which clients declare what the replies to their next watches and range queries may
//! omit, such as old values. Losing a hint only makes a reply larger.

use std::collections::BTreeMap;

use synod_protocol::ClientId;
use synod_protocol::selection::{OldValues, Selection};

/// The maximum number of one client's selections that wait for their queries (I14).
const MAX_SELECTIONS: usize = 1_024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Hints(BTreeMap<ClientId, ClientHints>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ClientHints {
    old_values: OldValues,
    /// The selections that wait for their range queries, by query id.
    selections: BTreeMap<u64, Selection>,
}

impl Hints {
    pub(crate) fn set_old_values(&mut self, client: ClientId, old_values: OldValues) {
        self.0.entry(client).or_default().old_values = old_values;
    }

    /// Whether a watch that arrives from this client now needs old values in its events.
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

    /// Removes and returns the selection of a query. The client resends the selection with each
    /// retry.
    pub(crate) fn take_selection(&mut self, client: ClientId, query: u64) -> Option<Selection> {
        self.0.get_mut(&client)?.selections.remove(&query)
    }

    pub(super) fn on_disconnect(&mut self, client: ClientId) {
        self.0.remove(&client);
    }
}

//! What clients have said they don't need in the replies to their next requests. Forgetting a hint
//! only makes a reply larger.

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
    /// By the ids of their range queries.
    selections: BTreeMap<u64, Selection>,
}

impl Hints {
    pub(crate) fn set_old_values(&mut self, client: ClientId, old_values: OldValues) {
        self.0.entry(client).or_default().old_values = old_values;
    }

    /// What a watch wants that arrives from this client now.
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

    /// Removes the selection of a query. The client sends it again with each retry.
    pub(crate) fn take_selection(&mut self, client: ClientId, query: u64) -> Option<Selection> {
        self.0.get_mut(&client)?.selections.remove(&query)
    }

    pub(super) fn on_disconnect(&mut self, client: ClientId) {
        self.0.remove(&client);
    }
}

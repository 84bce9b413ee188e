//! Changes of users and roles.

use std::sync::Arc;

use synod_protocol::Revision;
use synod_protocol::command::{Outcome, Refusal};
use synod_protocol::rights::{Actor, Change};
use synod_protocol::wire;
use tracing::info;

use super::{State, kind};
use crate::chain::SlotHash;
use crate::guard::Guard;
use crate::storage::Storage;
use crate::witness::Entry;

impl<S: Storage> State<'_, S> {
    pub(super) fn change_rights(&mut self, actor: Option<&Actor>, bytes: &[u8]) -> Result<Outcome, Refusal> {
        let change: Change = wire::decode_place(bytes).map_err(|_| Refusal::Unsound)?;
        let revision = self.progress.revision;
        if matches!(change, Change::Restore(_)) && revision != Revision::ZERO {
            return Err(Refusal::NotEmpty { revision });
        }
        let told = format!("{change:?}");
        Arc::make_mut(self.guard).change(change)?;
        self.leases.makers.follow(self.guard.rights());
        let by = actor.map_or("the cluster's operator".into(), |actor| format!("{actor:?}"));
        info!(slot = %self.progress.applied.next(), by, change = told, "changed who may do what");
        self.hash.rights(self.guard);
        self.witness.see_other(Entry::Rights(bytes));
        Ok(Outcome::RightsChanged)
    }
}

impl SlotHash {
    fn rights(&mut self, guard: &Guard) {
        self.parts([&[kind::RIGHTS], &wire::hash_of(guard.rights()).to_le_bytes()]);
    }
}

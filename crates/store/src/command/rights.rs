//! Changes of users and roles.

use std::sync::Arc;

use synod_protocol::command::{BatchVersion, Outcome, Refusal};
use synod_protocol::rights::{Actor, EtcdPassword, Rights, RightsChange, RightsError};
use synod_protocol::{Revision, wire};
use tracing::info;

use super::ApplyContext;
use crate::history::HistoryEntry;
use crate::storage::Storage;

impl<S: Storage> ApplyContext<'_, S> {
    /// It is no change of rights, and so ends no token.
    pub(super) fn keep_etcd_passwords(&mut self, passwords: &[EtcdPassword]) -> Outcome {
        let authorizer = Arc::make_mut(self.authorizer);
        passwords.iter().for_each(|password| authorizer.add_etcd_password(password.clone()));
        authorizer.drop_unused_passwords();
        Outcome::RightsChanged
    }

    pub(super) fn change_rights(&mut self, actor: Option<&Actor>, bytes: &[u8]) -> Result<Outcome, Refusal> {
        let change: RightsChange = wire::decode_opaque(bytes).map_err(|_| Refusal::Unsound)?;
        if BatchVersion::from(change.since()) > self.batch_version {
            return Err(Refusal::Unsound);
        }

        let revision = self.apply_state.revision;
        if !matches!(change, RightsChange::Restore(_) | RightsChange::RetireNames { .. }) {
            self.check_not_loading()?;
        } else if revision != Revision::ZERO {
            return Err(Refusal::NotEmpty { revision });
        }
        let description = format!("{change:?}");
        let replacement = match &change {
            RightsChange::RemoveUser { user } if self.batch_version >= BatchVersion::V7 => {
                Some(RightsChange::RetireUser { user: user.clone() })
            }
            _ if self.batch_version >= BatchVersion::V3 => {
                invalidating_tokens(self.authorizer.rights(), &change)?
            }
            _ => None,
        };
        // Archives replay changes without a cluster version, so they get the replacement.
        let encoded = replacement.as_ref().map(wire::encode_opaque);
        Arc::make_mut(self.authorizer).change(replacement.unwrap_or(change))?;
        self.leases.owners_mut().on_rights_changed(self.authorizer.rights());
        let by = actor.map_or("the cluster's operator".into(), |actor| format!("{actor:?}"));
        info!(slot = %self.apply_state.applied.next(), by, change = description, "changed users, roles or authentication settings");
        self.hash.rights(self.authorizer.rights());
        self.observer.see_other(HistoryEntry::Rights(encoded.as_deref().unwrap_or(bytes)));
        Ok(Outcome::RightsChanged)
    }
}

/// Replaces a change that could revive old tokens by one that also invalidates them all (A7): each
/// user's `since` advances, and logins are switched on with the new seal.
fn invalidating_tokens(rights: &Rights, change: &RightsChange) -> Result<Option<RightsChange>, RightsError> {
    let seal = match change {
        // Without a seal, no token was ever issued.
        RightsChange::RequireLogin { seal } if !rights.login && rights.seal.is_some() => Some(seal.clone()),
        RightsChange::Restore(backup) if rights.seal.is_some() || backup.seal.is_some() => None,
        _ => return Ok(None),
    };
    let mut next = rights.clone();
    next.apply(change.clone())?;
    if matches!(change, RightsChange::Restore(_)) {
        // The backup's last change may have set a password, whose tokens have that number.
        next.changes = next.changes.saturating_add(1);
    }
    next.seal = seal.or(next.seal).or_else(|| rights.seal.clone());
    next.users.values_mut().for_each(|user| user.since = next.changes);
    Ok(Some(RightsChange::Restore(next)))
}

//! A7: a user's calls take effect, and are refused, by the rights of their slot.

use std::collections::HashSet;

use synod_protocol::command::{BatchHeader, Call, Command, Operation, Outcome, Refusal, SessionId};
use synod_protocol::rights::{Actor, RightsChange};
use synod_protocol::{Slot, Value, command, wire};

use super::Ledger;
use crate::violation::{Check, check};

/// What the only user may do, worked out from the calls that changed it.
#[derive(Default)]
pub(super) struct Rights {
    /// Nonces with which sessions are opened for the user.
    pub(super) nonces: HashSet<u128>,
    pub(super) sessions: HashSet<SessionId>,
    /// After which slots the user might do everything from then on, or nothing.
    changes: Vec<(Slot, bool)>,
}

impl Rights {
    /// A call took effect at `slot`.
    pub(super) fn note(&mut self, slot: Slot, call: &Call<'_>, outcome: Outcome) -> Check {
        let has_rights = self.changes.last().is_some_and(|(_, has_rights)| *has_rights);
        let needs_some = match call.operation {
            Operation::Rights { change } if outcome == Outcome::RightsChanged => {
                match wire::decode_opaque(change) {
                    Ok(RightsChange::Give { .. }) => self.changes.push((slot, true)),
                    Ok(RightsChange::Take { .. }) => self.changes.push((slot, false)),
                    _ => {}
                }
                false
            }
            Operation::Put { .. } | Operation::Delete { .. } | Operation::Txn { .. } => true,
            _ => false,
        };
        let is_denied = outcome == Outcome::Refused(Refusal::Denied);
        let is_users = self.sessions.contains(&call.session);
        check(!needs_some || is_denied == (is_users && !has_rights), "A7", || {
            format!(
                "at slot {slot}, a call came to {outcome:?}, of the user: {is_users}, with rights: {has_rights}"
            )
        })
    }
}

impl Ledger {
    /// Whether the user might do everything after `slot`.
    pub(crate) fn has_rights(&self, slot: Slot) -> bool {
        let before = self.rights.changes.iter().rev().find(|(at, _)| *at <= slot);
        before.is_some_and(|(_, has_rights)| *has_rights)
    }

    /// Whether there was a moment since `slot` at which the user might do nothing.
    pub(crate) fn was_without_rights(&self, slot: Slot) -> bool {
        let mut later = self.rights.changes.iter().filter(|(at, _)| *at > slot);
        !self.has_rights(slot) || later.any(|(_, has_rights)| !has_rights)
    }
}

/// The commands of a slot that its cluster version supports, each with the user for whom it was
/// signed.
pub(super) fn commands(value: &Value) -> impl Iterator<Item = (Option<Actor<&str>>, Command<'_>)> {
    let version = BatchHeader::parse(value.bytes()).unwrap_or_default().rules;
    let all = command::commands(value.bytes()).flatten().filter_map(Command::unsigned);
    all.filter(
        move |(_, command)| !matches!(command, Command::Call(call) if !call.operation.is_supported_at(version)),
    )
}

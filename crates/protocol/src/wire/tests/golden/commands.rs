//! Examples of every command and outcome.

use std::num::NonZeroU64;

use super::messages::session;
use crate::command::{Call, Command, KeyMetadata, Operation, Outcome, Refusal};
use crate::ids::{LeaseId, Revision, Slot};
use crate::message::KeyRange;
use crate::rights::{Access, Actor, Rights, RightsChange, RightsError, Secret, User};
use crate::wire::{encode_command, encode_opaque};

pub(super) const LEASE: LeaseId = LeaseId(NonZeroU64::MIN);

pub(super) fn outcomes() -> Vec<Outcome> {
    vec![
        Outcome::Put { revision: Revision(2) },
        Outcome::Deleted { revision: Some(Revision(2)) },
        Outcome::Deleted { revision: None },
        Outcome::Renewed,
        Outcome::Closed,
        Outcome::Restored,
        Outcome::Refused(Refusal::KeyTooLong { limit: 5 }),
        Outcome::Refused(Refusal::ValueTooLong { limit: 5 }),
        Outcome::Refused(Refusal::NoSession),
        Outcome::Refused(Refusal::OutsideWindow),
        Outcome::Refused(Refusal::Restoring),
        Outcome::Refused(Refusal::NotEmpty { revision: Revision(2) }),
        Outcome::Refused(Refusal::BadRevision),
        Outcome::Refused(Refusal::OtherBackup { backup: 6 }),
        Outcome::Txn { held: true, revision: Some(Revision(2)) },
        Outcome::Refused(Refusal::Unsound),
        Outcome::Refused(Refusal::DuplicateKey),
        Outcome::Refused(Refusal::TooManyKeys { limit: 5 }),
        Outcome::Granted,
        Outcome::LeasesRenewed { gone: 3 },
        Outcome::Refused(Refusal::NoLease),
        Outcome::Refused(Refusal::LeaseExists),
        Outcome::Refused(Refusal::TooManyLeases { limit: 5 }),
        Outcome::Refused(Refusal::LeaseFull { limit: 5 }),
        Outcome::Compacted,
        Outcome::Refused(Refusal::Future { revision: Revision(2) }),
        Outcome::RightsChanged,
        Outcome::Refused(Refusal::Denied),
        Outcome::Refused(Refusal::NotLoggedIn),
        Outcome::Refused(Refusal::LoginOver),
        Outcome::Refused(Refusal::Unfit(RightsError::TooMuch)),
    ]
}

/// Users and roles, which checkpoints have in this form too.
pub(super) fn rights() -> Rights {
    let roles = [("r".to_string(), [(KeyRange::all(), Access::Write)].into())];
    let user = User { password: Some(Secret("h".into())), since: 3, roles: ["r".to_string()].into() };
    let users = [("u".to_string(), user)];
    Rights {
        changes: 4,
        login: true,
        seal: Some(Secret("s".into())),
        users: users.into(),
        roles: roles.into(),
        retired: Default::default(),
    }
}

fn changes() -> [RightsChange; 15] {
    let (user, role, keys) = (|| "u".to_string(), || "r".to_string(), || KeyRange::one("k"));
    let password = || Some(Secret("h".into()));
    [
        RightsChange::AddUser { user: user(), password: password() },
        RightsChange::RemoveUser { user: user() },
        RightsChange::SetPassword { user: user(), password: password() },
        RightsChange::AddRole { role: role() },
        RightsChange::RemoveRole { role: role() },
        RightsChange::Give { user: user(), role: role() },
        RightsChange::Take { user: user(), role: role() },
        RightsChange::Grant { role: role(), keys: keys(), access: Access::ReadWrite },
        RightsChange::Revoke { role: role(), keys: keys() },
        RightsChange::RequireLogin { seal: Secret("s".into()) },
        RightsChange::RequireNoLogin,
        RightsChange::Restore(rights()),
        RightsChange::RetireUser { user: user() },
        RightsChange::RetireNames { users: vec![user()] },
        RightsChange::ReuseName { user: user() },
    ]
}

pub(super) fn commands(see: &mut dyn FnMut(&Command<'_>)) {
    let stamp = KeyMetadata { created: Revision(1), modified: Revision(2), version: 3 };
    let operations: [Operation<&[u8]>; 14] = [
        Operation::Put { key: b"k", value: b"vw" },
        Operation::Delete { key: b"k" },
        Operation::KeepAlive,
        Operation::Close,
        Operation::Restore { key: b"k", value: b"vw", stamp, backup: 6 },
        Operation::RestoreEnd { revision: Revision(2), backup: 6 },
        Operation::Txn { body: b"body" },
        Operation::Grant { lease: LEASE, ttl_ms: 7 },
        Operation::Revoke { lease: LEASE },
        Operation::Renew { leases: &[1, 0, 0, 0, 0, 0, 0, 0] },
        Operation::Compact { revision: Revision(2) },
        Operation::RestoreLease { lease: LEASE, ttl_ms: 7, backup: 6 },
        Operation::RestoreAttached { key: b"k", lease: LEASE, backup: 6 },
        Operation::Limit { total_bytes: 7 },
    ];
    let changes = changes().map(|change| encode_opaque(&change));
    let call = |operation| Command::Call(Call { session: session(), sequence: 5, lowest: 2, operation });
    let others = [
        Command::Open { nonce: 6 },
        Command::Expire { session: session(), renewed: Slot(9) },
        Command::Lapse { lease: LEASE, renewed: Slot(9) },
    ];
    operations.map(call).into_iter().chain(others).for_each(|command| see(&command));
    changes.iter().for_each(|change| see(&call(Operation::Rights { change })));
    let mut open = Vec::new();
    encode_command(&others[0], &mut open);
    for actor in [Actor::User("u"), Actor::Login { user: "u", since: Some(3) }, Actor::Nobody] {
        see(&Command::Signed { actor, command: &open });
    }
}

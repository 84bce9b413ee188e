//! Role-based access control, as in etcd (A7: a user can't read or change keys without permission).
//! The state machine checks users' commands here, and learners check their reads and watches.
//!
//! [`required_permissions`] defines which permissions an operation needs. They cover everything
//! that the operation might read or write, including the branches of a transaction that aren't
//! taken. Otherwise the outcome, or an error, could reveal keys that the user may not read.
//! Operations on leases must also pass the check in `command::lease_ownership`.
//!
//! To revoke a lease, attach a key to it or list its keys, a user needs access to all keys of the
//! lease. From cluster version 5 on, this isn't required for a put if its transaction's conditions
//! ensure that the key already has the lease. That is how etcd's `ignore_lease` is implemented.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use synod_protocol::command::{BatchVersion, Operation, Refusal};
use synod_protocol::message::{KeyRange, Query, SizeQuota};
use synod_protocol::rights::{
    Access, Actor, EtcdPassword, Grants, ROOT, Rights, RightsChange, RightsError, Secret, User,
};
use synod_protocol::txn::{Action, Comparison, FlatTxn, Predicate};
use synod_protocol::{LeaseId, wire};

use crate::lease::Leases;
use crate::quota::Quota;

/// The maximum encoded size of all users and roles, in bytes.
pub const MAX_RIGHTS_BYTES: usize = 1 << 20;

/// A permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    /// One key.
    Key(&'a [u8], Access),
    /// All keys of a range.
    Keys(KeyRange<&'a [u8]>, Access),
    /// All keys of a lease.
    Attached(LeaseId, Access),
    /// All keys that are attached to any lease.
    AllAttached(Access),
    /// Write access to at least one key.
    AnyWrite,
    /// Every known user has this permission, even a user without roles.
    User,
    /// Only the role `root` has this permission.
    Root,
}

/// The permissions that an operation requires.
pub(crate) fn required_permissions<'a>(
    operation: Operation<&'a [u8]>,
    version: BatchVersion,
) -> Vec<Permission<'a>> {
    match operation {
        Operation::Put { key, value: _ } | Operation::Delete { key } => {
            vec![Permission::Key(key, Access::Write)]
        }
        Operation::Txn { body } => txn_permissions(body, version),
        Operation::Grant { .. } | Operation::Renew { .. } => vec![Permission::User],
        Operation::Revoke { lease } => vec![Permission::User, Permission::Attached(lease, Access::Write)],
        // At these versions, only gateways and clients require `root`, before they propose.
        Operation::Compact { .. } if version < BatchVersion::V7 => vec![Permission::AnyWrite],
        Operation::Compact { .. }
        | Operation::Restore { .. }
        | Operation::RestoreEnd { .. }
        | Operation::RestoreLease { .. }
        | Operation::RestoreAttached { .. }
        | Operation::Limit { .. }
        | Operation::Rights { .. } => {
            vec![Permission::Root]
        }
        // These operations affect only the client's own session.
        Operation::KeepAlive | Operation::Close => Vec::new(),
    }
}

/// The permissions for all steps of a transaction, including branches that will not be taken.
fn txn_permissions(body: &[u8], version: BatchVersion) -> Vec<Permission<'_>> {
    // A transaction that can't be decoded is refused later, so it needs no permission for any key.
    let Ok(program) = wire::decode_command::<FlatTxn<&[u8]>>(body) else { return vec![Permission::User] };
    let mut required = vec![Permission::User];
    required
        .extend(program.conditions.iter().map(|condition| Permission::Keys(condition.keys, Access::Read)));
    let kept = if version >= BatchVersion::V5 { kept_leases(&program) } else { BTreeSet::new() };
    for step in &program.steps {
        match step {
            Action::Put { key, value: _, lease } => {
                required.push(Permission::Key(key, Access::Write));
                let attached = lease.filter(|lease| !kept.contains(&(*key, *lease)));
                required.extend(attached.map(|lease| Permission::Attached(lease, Access::Write)));
            }
            Action::Delete(keys) => required.push(Permission::Keys(*keys, Access::Write)),
            Action::Read(keys) => required.push(Permission::Keys(*keys, Access::Read)),
            Action::Txn => {}
        }
    }
    required
}

/// Finds the puts that can't change their key's lease. Returns each pair of key and lease for which
/// both of these hold:
///
/// - One of the outermost conditions tests that the key already has the lease.
/// - The transaction does nothing if its outermost conditions fail.
fn kept_leases<'a>(program: &FlatTxn<&'a [u8]>) -> BTreeSet<(&'a [u8], LeaseId)> {
    let outermost = program.blocks.first().filter(|block| block.otherwise == 0);
    let guards = program.conditions.iter().take(outermost.map_or(0, |block| block.conditions as usize));
    let kept = guards.filter_map(|guard| match guard.test {
        Predicate::Lease(Comparison::Equal, Some(lease)) if guard.keys.single().is_some() => {
            Some((guard.keys.first, lease))
        }
        _ => None,
    });
    kept.collect()
}

/// The permission that `query` requires, if any.
pub fn permission_for_query(query: Query<'_>) -> Option<Permission<'_>> {
    match query {
        Query::Range(keys) => Some(Permission::Keys(keys.borrowed(), Access::Read)),
        Query::Attached(lease) => Some(Permission::Attached(lease, Access::Read)),
        Query::ValueLimit => None,
        // Any user may ask, because the reply shows only that user and that user's roles.
        Query::Rights { .. } => Some(Permission::User),
        // As in etcd, any client may look up a lease whose id it knows. The reply reveals nothing
        // about keys to a user, because the learner omits the number of the lease's keys.
        Query::Leases(ids) if ids.single().is_some() => None,
        Query::Leases(_) => Some(Permission::AllAttached(Access::Read)),
        // A transaction's results go only to the user who owns its session, so no further
        // permission is needed.
        Query::TxnResults => None,
        Query::Gateways(_) | Query::RosterNumber => Some(Permission::Root),
    }
}

/// The key ranges of a role, merged so that they are disjoint and sorted.
type Intervals = Vec<KeyRange>;

/// The users and roles, with an index for permission checks. Also holds the storage quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Authorizer {
    rights: Rights,
    /// For each role, the key ranges that it may read (index 0) and write (index 1).
    intervals: BTreeMap<String, [Intervals; 2]>,
    /// The storage quota, if one is set.
    quota: Option<Quota>,
    /// The bcrypt hashes of the users' passwords. Synod authenticates with another kind of hash,
    /// and keeps these only to export snapshots in etcd's format. To look one up, pass the
    /// password's hash from `rights` to `EtcdPassword::id_of`, which gives the map's key.
    etcd_passwords: BTreeMap<u64, Secret>,
}

impl Authorizer {
    pub(crate) fn new(rights: Rights) -> Authorizer {
        Authorizer { intervals: intervals(&rights), rights, quota: None, etcd_passwords: BTreeMap::new() }
    }

    /// Every user and role.
    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    /// The bcrypt hashes of the users' passwords, which are needed to export a snapshot in etcd's
    /// format.
    pub fn etcd_passwords(&self) -> impl Iterator<Item = EtcdPassword> {
        self.etcd_passwords.iter().map(|(id, hash)| EtcdPassword { id: *id, hash: hash.clone() })
    }

    /// Replaces each password hash in `rights` with the bcrypt hash of the same password, or with
    /// `None` if there is no bcrypt hash.
    pub fn put_etcd_passwords_into(&self, rights: &mut Rights) {
        for User { password, .. } in rights.users.values_mut() {
            *password = password
                .take()
                .and_then(|first| self.etcd_passwords.get(&EtcdPassword::id_of(&first)).cloned());
        }
    }

    pub(crate) fn add_etcd_password(&mut self, EtcdPassword { id, hash }: EtcdPassword) {
        if hash.0.len() == EtcdPassword::BYTES {
            self.etcd_passwords.entry(id).or_insert(hash);
        }
    }

    /// Drops the bcrypt hashes of passwords that no user has.
    pub(crate) fn drop_unused_passwords(&mut self) {
        let stored = self.rights.users.values().filter_map(|user| user.password.as_ref());
        let used = BTreeSet::from_iter(stored.map(EtcdPassword::id_of));
        self.etcd_passwords.retain(|id, _| used.contains(id));
    }

    /// Adds a retired name from a snapshot.
    pub(crate) fn add_retired_name(&mut self, name: String) {
        self.rights.retired.extend([name]);
    }

    /// The storage quota and its usage, if a quota is set.
    pub fn quota_usage(&self) -> Option<SizeQuota> {
        self.quota.as_ref().map(Quota::usage)
    }

    /// Whether the usage exceeds the storage quota, or would exceed it if the last write that the
    /// quota refused were retried.
    pub fn is_out_of_quota(&self) -> bool {
        self.quota.as_ref().is_some_and(Quota::is_refusing)
    }

    /// Records that the quota has refused a write that would have raised the usage to
    /// `wanted_bytes`.
    pub(crate) fn note_refusal(&mut self, wanted_bytes: u64) {
        self.quota.iter_mut().for_each(|quota| quota.note_refusal(wanted_bytes));
    }

    /// The storage quota, if one is set.
    #[inline]
    pub(crate) fn quota(&self) -> Option<&Quota> {
        self.quota.as_ref()
    }

    pub(crate) fn set_quota(&mut self, quota: Option<Quota>) {
        self.quota = quota;
    }

    /// Subtracts the bytes of a deleted key from the quota's usage.
    pub(crate) fn release_quota(&mut self, bytes: u64) {
        if let Some(quota) = &mut self.quota {
            quota.release(bytes);
        }
    }

    /// Whether `actor` has every permission because authentication is disabled.
    #[inline]
    pub(crate) fn is_unrestricted(&self, actor: &Actor) -> bool {
        !self.rights.login && matches!(actor, Actor::Login { .. } | Actor::Nobody)
    }

    /// Whether `actor` has every permission.
    pub fn is_operator(&self, actor: &Actor) -> bool {
        self.check(actor, [Permission::Root], &Leases::default()).is_ok()
    }

    /// Applies a change of users or roles. A refused change has no effect.
    pub(crate) fn change(&mut self, change: RightsChange) -> Result<(), RightsError> {
        let mut rights = self.rights.clone();
        rights.apply(change)?;
        if wire::encode_opaque(&rights).len() > MAX_RIGHTS_BYTES {
            return Err(RightsError::TooMuch);
        }
        (self.intervals, self.rights) = (intervals(&rights), rights);
        self.drop_unused_passwords();
        Ok(())
    }

    /// Checks that `actor` has all the `required` permissions.
    pub fn check<'a>(
        &self,
        actor: &Actor,
        required: impl IntoIterator<Item = Permission<'a>>,
        leases: &Leases,
    ) -> Result<(), Refusal> {
        let mut required = required
            .into_iter()
            .filter(|permission| !matches!(permission, Permission::Keys(keys, _) if keys.is_empty()));
        let Some(first) = required.next() else { return Ok(()) };

        let users = &self.rights.users;
        let user = match actor {
            _ if self.is_unrestricted(actor) => return Ok(()),
            Actor::Nobody => return Err(Refusal::NotLoggedIn),
            Actor::Login { user, since } => {
                let user = users.get(user);
                let is_expired = since.is_some() && *since != user.map(|user| user.since);
                if is_expired {
                    return Err(Refusal::LoginOver);
                }
                user.ok_or(Refusal::Denied)?
            }
            Actor::User(user) if self.rights.retired.contains(user) => return Err(Refusal::Denied),
            Actor::User(user) => users.get(user).ok_or(Refusal::Denied)?,
        };

        let permits = user.roles.contains(ROOT)
            || std::iter::once(first)
                .chain(required)
                .all(|permission| self.permits(user, permission, leases));
        if permits { Ok(()) } else { Err(Refusal::Denied) }
    }

    fn permits(&self, user: &User, permission: Permission<'_>, leases: &Leases) -> bool {
        match permission {
            Permission::Key(key, access) => self.permitted_until(user, key, access).is_some(),
            Permission::Keys(keys, access) => self.permits_range(user, keys, access),
            Permission::Attached(lease, access) => {
                self.permits_each(user, access, |from| leases.keys_of(lease, from).next())
            }
            Permission::AllAttached(access) => {
                self.permits_each(user, access, |from| leases.first_key(&from))
            }
            Permission::AnyWrite => {
                self.intervals_of(user, Access::Write).any(|intervals| !intervals.is_empty())
            }
            Permission::User => true,
            Permission::Root => false,
        }
    }

    fn intervals_of<'a>(&'a self, user: &'a User, access: Access) -> impl Iterator<Item = &'a Intervals> {
        let index = usize::from(access == Access::Write);
        user.roles.iter().filter_map(move |role| Some(&self.intervals.get(role)?[index]))
    }

    /// Finds how far the user's access extends from `key` on. Returns:
    ///
    /// - `None` if the user lacks this access to `key`;
    /// - `Some(Some(end))` with the end of the permitted interval that contains `key`;
    /// - `Some(None)` if that interval has no end.
    ///
    /// If several roles permit the key, the interval that extends furthest counts.
    fn permitted_until<'a>(
        &'a self,
        user: &'a User,
        key: &[u8],
        access: Access,
    ) -> Option<Option<&'a Bytes>> {
        let mut end = None;
        for intervals in self.intervals_of(user, access) {
            let after = intervals.partition_point(|interval| interval.first <= key);
            let Some(interval) = intervals[..after].last().filter(|interval| interval.contains(key)) else {
                continue;
            };
            match &interval.end {
                None => return Some(None),
                Some(later) => end = end.max(Some(later)),
            }
        }
        end.map(Some)
    }

    /// Whether the user's roles cover the whole range. Each role may cover only a part of it.
    fn permits_range(&self, user: &User, keys: KeyRange<&[u8]>, access: Access) -> bool {
        if keys.is_empty() {
            return true;
        }
        let mut at = Bytes::copy_from_slice(keys.first);
        loop {
            match self.permitted_until(user, &at, access) {
                None => return false,
                Some(None) => return true,
                Some(Some(end)) if keys.end.is_some_and(|last| last <= &end[..]) => return true,
                Some(Some(end)) => at = end.clone(),
            }
        }
    }

    /// Whether the user has this access to every key of a set. `first_from` returns the set's first
    /// key from a given key on. Each step skips a whole permitted interval, so the keys aren't
    /// checked one by one.
    fn permits_each<'a>(
        &self,
        user: &User,
        access: Access,
        first_from: impl Fn(Bytes) -> Option<&'a Bytes>,
    ) -> bool {
        let mut from = Bytes::new();
        loop {
            let Some(key) = first_from(from) else { return true };
            match self.permitted_until(user, key, access) {
                None => return false,
                Some(None) => return true,
                Some(Some(end)) => from = end.clone(),
            }
        }
    }
}

fn intervals(rights: &Rights) -> BTreeMap<String, [Intervals; 2]> {
    rights.roles.iter().map(|(role, grants)| (role.clone(), merge_grants(grants))).collect()
}

/// Merges a role's grants into its readable intervals (index 0) and its writable intervals (index
/// 1).
fn merge_grants(grants: &Grants) -> [Intervals; 2] {
    [Access::Read, Access::Write].map(|access| {
        let mut intervals = Intervals::new();
        // Grants are sorted by their first keys.
        for (keys, _) in grants.iter().filter(|(keys, allowed)| allowed.includes(access) && !keys.is_empty())
        {
            match intervals.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| keys.first <= *end) => {
                    if let (Some(end), Some(later)) = (&last.end, &keys.end) {
                        last.end = Some(end.max(later).clone());
                    } else {
                        last.end = None;
                    }
                }
                Some(_) | None => intervals.push(keys.clone()),
            }
        }
        intervals
    })
}

//! Who may do what: the state machine asks it about calls, learners about what they tell.
//!
//! What an operation needs is said in one place, [`needs`]: everything that it might look at or
//! change, whether it comes to that or not. Otherwise its outcome, or an error, would tell of keys
//! that the user may not read. A lease counts as all its keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::command::{Operation, Refusal};
use synod_protocol::message::{Keys, Total, Want};
use synod_protocol::rights::{Access, Actor, Change, Grants, ROOT, Rights, Unfit, User};
use synod_protocol::txn::{Action, Program};
use synod_protocol::{LeaseId, wire};

use crate::command::limit::Count;
use crate::lease::Leases;

/// Bytes that all users and roles may take.
const MOST_BYTES: usize = 1 << 20;

/// What somebody needs a right to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// One key.
    Key(&'a [u8], Access),
    /// All keys of a range.
    Keys(Keys<&'a [u8]>, Access),
    /// All keys of a lease.
    Attached(LeaseId, Access),
    /// To set anything at all.
    AnyWrite,
    /// Only to be a user.
    User,
    /// Everything.
    Root,
}

/// What an operation needs.
pub(crate) fn needs<'a>(operation: Operation<&'a [u8]>) -> Vec<Need<'a>> {
    match operation {
        Operation::Put { key, value: _ } | Operation::Delete { key } => vec![Need::Key(key, Access::Write)],
        Operation::Txn { body } => of_txn(body),
        Operation::Grant { .. } | Operation::Renew { .. } => vec![Need::User],
        Operation::Revoke { lease } => vec![Need::User, Need::Attached(lease, Access::Write)],
        Operation::Compact { .. } => vec![Need::AnyWrite],
        Operation::Restore { .. }
        | Operation::RestoreEnd { .. }
        | Operation::RestoreLease { .. }
        | Operation::RestoreAttached { .. }
        | Operation::Limit { .. }
        | Operation::Rights { .. } => {
            vec![Need::Root]
        }
        // One's own session.
        Operation::KeepAlive | Operation::Close => Vec::new(),
    }
}

/// What all steps of a transaction need, also of branches that aren't done.
fn of_txn(body: &[u8]) -> Vec<Need<'_>> {
    // One that can't be read isn't done.
    let Ok(program) = wire::decode_command::<Program<&[u8]>>(body) else { return vec![Need::User] };
    let mut needs = vec![Need::User];
    needs.extend(program.conditions.iter().map(|condition| Need::Keys(condition.keys, Access::Read)));
    for step in &program.steps {
        match step {
            Action::Put { key, value: _, lease } => {
                needs.push(Need::Key(key, Access::Write));
                needs.extend(lease.map(|lease| Need::Attached(lease, Access::Write)));
            }
            Action::Delete(keys) => needs.push(Need::Keys(*keys, Access::Write)),
            Action::Read(keys) => needs.push(Need::Keys(*keys, Access::Read)),
            Action::Txn => {}
        }
    }
    needs
}

/// What a look at these keys needs.
pub fn needs_to_look<'a>(want: Want, keys: &'a Keys) -> Option<Need<'a>> {
    match want {
        Want::Records | Want::Keys | Want::Count => Some(Need::Keys(keys.borrowed(), Access::Read)),
        Want::Attached(lease) => Some(Need::Attached(lease, Access::Read)),
        // Users are told of themselves and of their roles.
        Want::Rights => Some(Need::User),
        // Everybody is told which leases there are, but users aren't told how many keys they have.
        Want::Leases => None,
        // Only the session's own user is told.
        Want::Steps => None,
        Want::Gateways => Some(Need::Root),
    }
}

/// Keys of a role, without those that are named twice: apart from each other, and in order.
type Spans = Vec<Keys>;

/// The rights, and what follows from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Guard {
    rights: Rights,
    /// What each role may read, and what it may write.
    spans: BTreeMap<String, [Spans; 2]>,
    /// The limit of all bytes, if there is one.
    pub(crate) count: Option<Count>,
}

impl Guard {
    pub(crate) fn new(rights: Rights) -> Guard {
        Guard { spans: spans(&rights), rights, count: None }
    }

    /// Every user and role.
    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    /// How full the cluster is, if it has a limit.
    pub fn total(&self) -> Option<Total> {
        self.count.as_ref().map(Count::total)
    }

    /// Whether somebody may do everything.
    pub fn is_operator(&self, actor: &Actor) -> bool {
        self.check(actor, [Need::Root], &Leases::default()).is_ok()
    }

    /// Makes a change. One that is refused has changed nothing.
    pub(crate) fn change(&mut self, change: Change) -> Result<(), Unfit> {
        let mut rights = self.rights.clone();
        rights.change(change)?;
        if wire::encode_place(&rights).len() > MOST_BYTES {
            return Err(Unfit::TooMuch);
        }
        (self.spans, self.rights) = (spans(&rights), rights);
        Ok(())
    }

    /// Refuses what somebody may not do.
    pub fn check<'a>(
        &self,
        actor: &Actor,
        needs: impl IntoIterator<Item = Need<'a>>,
        leases: &Leases,
    ) -> Result<(), Refusal> {
        let mut needs =
            needs.into_iter().filter(|need| !matches!(need, Need::Keys(keys, _) if keys.is_empty()));
        let Some(first) = needs.next() else { return Ok(()) };
        let users = &self.rights.users;
        let user = match actor {
            Actor::Login { .. } | Actor::Nobody if !self.rights.login => return Ok(()),
            Actor::Nobody => return Err(Refusal::NotLoggedIn),
            Actor::Login { user, since } => {
                let user = users.get(user);
                let is_over = since.is_some() && *since != user.map(|user| user.since);
                if is_over {
                    return Err(Refusal::LoginOver);
                }
                user.ok_or(Refusal::Denied)?
            }
            Actor::User(user) => users.get(user).ok_or(Refusal::Denied)?,
        };
        let may = user.roles.contains(ROOT)
            || std::iter::once(first).chain(needs).all(|need| self.may(user, need, leases));
        if may { Ok(()) } else { Err(Refusal::Denied) }
    }

    fn may(&self, user: &User, need: Need<'_>, leases: &Leases) -> bool {
        match need {
            Need::Key(key, access) => self.end(user, key, access).is_some(),
            Need::Keys(keys, access) => self.may_all(user, keys, access),
            Need::Attached(lease, access) => self.may_attached(user, lease, access, leases),
            Need::AnyWrite => self.spans_of(user, Access::Write).any(|spans| !spans.is_empty()),
            Need::User => true,
            Need::Root => false,
        }
    }

    fn spans_of<'a>(&'a self, user: &'a User, access: Access) -> impl Iterator<Item = &'a Spans> {
        let place = usize::from(access == Access::Write);
        user.roles.iter().filter_map(move |role| Some(&self.spans.get(role)?[place]))
    }

    /// Up to where the user may do something from this key on; nothing if not even with this key.
    fn end<'a>(&'a self, user: &'a User, key: &[u8], access: Access) -> Option<Option<&'a Bytes>> {
        let mut end = None;
        for spans in self.spans_of(user, access) {
            let behind = spans.partition_point(|span| span.first <= key);
            let Some(span) = spans[..behind].last().filter(|span| span.contains(key)) else { continue };
            match &span.end {
                None => return Some(None),
                Some(later) => end = end.max(Some(later)),
            }
        }
        end.map(Some)
    }

    /// Several roles may each have a part of the keys.
    fn may_all(&self, user: &User, keys: Keys<&[u8]>, access: Access) -> bool {
        if keys.is_empty() {
            return true;
        }
        let mut at = Bytes::copy_from_slice(keys.first);
        loop {
            match self.end(user, &at, access) {
                None => return false,
                Some(None) => return true,
                Some(Some(end)) if keys.end.is_some_and(|last| last <= &end[..]) => return true,
                Some(Some(end)) => at = end.clone(),
            }
        }
    }

    fn may_attached(&self, user: &User, lease: LeaseId, access: Access, leases: &Leases) -> bool {
        let mut from = Bytes::new();
        loop {
            let Some(key) = leases.keys_of(lease, from).next() else { return true };
            match self.end(user, key, access) {
                None => return false,
                Some(None) => return true,
                Some(Some(end)) => from = end.clone(),
            }
        }
    }
}

fn spans(rights: &Rights) -> BTreeMap<String, [Spans; 2]> {
    rights.roles.iter().map(|(role, grants)| (role.clone(), both(grants))).collect()
}

/// What a role may read, and what it may write.
fn both(grants: &Grants) -> [Spans; 2] {
    [Access::Read, Access::Write].map(|access| {
        let mut spans = Spans::new();
        // They come in the order of their first keys.
        for (keys, _) in grants.iter().filter(|(keys, allowed)| allowed.includes(access) && !keys.is_empty())
        {
            match spans.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| keys.first <= *end) => {
                    if let (Some(end), Some(later)) = (&last.end, &keys.end) {
                        last.end = Some(end.max(later).clone());
                    } else {
                        last.end = None;
                    }
                }
                Some(_) | None => spans.push(keys.clone()),
            }
        }
        spans
    })
}

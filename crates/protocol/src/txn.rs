//! Transactions: conditions, and two lists of steps, of which one is done. All changes of a
//! transaction share one revision.
//!
//! A program writes a [`Txn`], which may hold others. On its way it is a [`Program`]: the same in
//! flat lists, so that nobody can send one that is nested so deeply that a learner fails. A block's
//! conditions and steps lie together; the steps that are transactions themselves name the blocks
//! after the first, in order.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::Rules;
use crate::ids::{LeaseId, Revision};
use crate::keys::{Found, Keys, Stamp};
use crate::wire;

/// Conditions, or steps, in one list at most, under the first rules.
pub const MOST_IN_LIST: usize = 256;
/// Conditions, and steps, of a whole transaction at most, under the first rules.
pub const MOST: usize = 4_096;
/// Both limits under later rules.
pub const MOST_LATER: usize = 32_768;
/// How deeply transactions may be nested.
pub const DEEPEST: u8 = 16;

/// A transaction. If all of `when` holds, the steps of `then` are done, otherwise those of
/// `otherwise`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions; they look at the keys as they are before the transaction.
    pub when: Vec<Condition<Bytes>>,
    /// Done if all conditions hold.
    pub then: Vec<Step>,
    /// Done if not.
    pub otherwise: Vec<Step>,
}

/// A step of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Changes or reads keys.
    Do(Action<Bytes>),
    /// A transaction in its place.
    Txn(Txn),
}

impl Txn {
    /// A transaction that does nothing yet.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, keys: Keys, test: Test<Bytes>) -> Txn {
        self.when.push(Condition { keys, test });
        self
    }

    /// Adds what is done if all conditions hold.
    #[must_use]
    pub fn then(mut self, action: Action<Bytes>) -> Txn {
        self.then.push(Step::Do(action));
        self
    }

    /// Adds what is done if not.
    #[must_use]
    pub fn otherwise(mut self, action: Action<Bytes>) -> Txn {
        self.otherwise.push(Step::Do(action));
        self
    }

    /// The same as bytes, for an operation.
    pub fn body(self) -> Bytes {
        wire::encode_place(&self.flat())
    }

    /// The same in flat lists.
    pub fn flat(self) -> Program<Bytes> {
        let mut program = Program { blocks: Vec::new(), conditions: Vec::new(), steps: Vec::new() };
        let mut waiting = std::collections::VecDeque::from([self]);
        while let Some(Txn { when, then, otherwise }) = waiting.pop_front() {
            let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
            let (conditions, first, second) = (count(when.len()), count(then.len()), count(otherwise.len()));
            program.blocks.push(Block { conditions, then: first, otherwise: second });
            program.conditions.extend(when);
            program.steps.extend(then.into_iter().chain(otherwise).map(|step| match step {
                Step::Do(action) => action,
                Step::Txn(inner) => {
                    waiting.push_back(inner);
                    Action::Txn
                }
            }));
        }
        program
    }
}

/// A condition: `test` must hold for each of `keys` that exists. A single key that doesn't exist
/// counts too: it has version and revisions 0, and no value.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Condition<B> {
    /// Which keys.
    pub keys: Keys<B>,
    /// What must be so.
    pub test: Test<B>,
}

/// What must be so of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Test<B> {
    /// Its value.
    Value(Is, B),
    /// How often it was set since it was last absent; 0 if it is.
    Version(Is, u64),
    /// The revision that made it.
    Created(Is, Revision),
    /// The revision that set its value.
    Modified(Is, Revision),
    /// The lease that it is attached to, if any. None is less than any.
    Lease(Is, Option<LeaseId>),
}

impl<B> Test<B> {
    /// The key doesn't exist.
    pub const ABSENT: Test<B> = Test::Version(Is::Equal, 0);
}

impl<B: AsRef<[u8]>> Test<B> {
    /// Whether it holds for a key with this stamp, value and lease, or for one that doesn't exist.
    pub fn holds(
        &self,
        record: Option<(Stamp, &[u8])>,
        lease_of_key: impl FnOnce() -> Option<LeaseId>,
    ) -> bool {
        let nowhere = Stamp { created: Revision::ZERO, modified: Revision::ZERO, version: 0 };
        let stamp = record.map_or(nowhere, |(stamp, _)| stamp);
        match self {
            Test::Value(is, value) => record.is_some_and(|(_, its)| is.so(its, value.as_ref())),
            Test::Version(is, version) => is.so(&stamp.version, version),
            Test::Created(is, revision) => is.so(&stamp.created, revision),
            Test::Modified(is, revision) => is.so(&stamp.modified, revision),
            Test::Lease(is, lease) => is.so(&lease_of_key(), lease),
        }
    }
}

/// How two things must compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Is {
    /// The same.
    Equal,
    /// Not the same.
    Different,
    /// The key's is less.
    Less,
    /// The key's is greater.
    Greater,
}

impl Is {
    /// Whether `ours` compares so with `theirs`.
    pub fn so<T: Ord + ?Sized>(self, ours: &T, theirs: &T) -> bool {
        match self {
            Is::Equal => ours == theirs,
            Is::Different => ours != theirs,
            Is::Less => ours < theirs,
            Is::Greater => ours > theirs,
        }
    }
}

/// What a step does.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Action<B> {
    /// Sets a key.
    Put {
        /// The key.
        key: B,
        /// Its value.
        value: B,
        /// The lease that the key is attached to from now on. Without one, it is attached to none.
        lease: Option<LeaseId>,
    },
    /// Removes keys.
    Delete(Keys<B>),
    /// Reads keys, as the steps before have left them.
    Read(Keys<B>),
    /// A transaction: the next block.
    Txn,
}

impl Action<Bytes> {
    /// Sets a key that is attached to no lease.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Action<Bytes> {
        Action::Put { key: key.into(), value: value.into(), lease: None }
    }
}

/// How many conditions and steps a block has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Block {
    /// Conditions.
    pub conditions: u32,
    /// Steps that are done if they hold.
    pub then: u32,
    /// Steps that are done if not.
    pub otherwise: u32,
}

/// A [`Txn`] in flat lists.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Program<B> {
    /// The whole first; then those in it, in the order of their steps.
    pub blocks: Vec<Block>,
    /// The conditions of all blocks.
    pub conditions: Vec<Condition<B>>,
    /// The steps of all blocks.
    pub steps: Vec<Action<B>>,
}

/// A block of a [`Program`] with its own lists.
#[derive(Clone, Copy, Debug)]
pub struct Lists<'p, B> {
    /// Its conditions.
    pub conditions: &'p [Condition<B>],
    /// Done if they hold.
    pub then: &'p [Action<B>],
    /// Done if not.
    pub otherwise: &'p [Action<B>],
    /// The block that the first transaction among its steps names.
    pub next: usize,
}

impl<B> Program<B> {
    /// Every block with its lists; nothing if they don't fit together, or there is too much of
    /// anything.
    pub fn lists(&self) -> Option<Vec<Lists<'_, B>>> {
        self.lists_under(Rules::FIRST)
    }

    /// The same with the limits of these rules.
    pub fn lists_under(&self, rules: Rules) -> Option<Vec<Lists<'_, B>>> {
        let (most, in_list) =
            if rules >= Rules::SECOND { (MOST_LATER, MOST_LATER) } else { (MOST, MOST_IN_LIST) };
        let (mut conditions, mut steps) = (&self.conditions[..], &self.steps[..]);
        if conditions.len() > most || steps.len() > most || self.blocks.len() > most {
            return None;
        }
        let mut depths = vec![0; self.blocks.len()];
        let (mut lists, mut next) = (Vec::with_capacity(self.blocks.len()), 1);
        for (number, block) in self.blocks.iter().enumerate() {
            let take = |count: u32| Some(count as usize).filter(|count| *count <= in_list);
            let (own, rest) = conditions.split_at_checked(take(block.conditions)?)?;
            let (then, after) = steps.split_at_checked(take(block.then)?)?;
            let (otherwise, after) = after.split_at_checked(take(block.otherwise)?)?;
            (conditions, steps) = (rest, after);
            lists.push(Lists { conditions: own, then, otherwise, next });
            let inner = then.iter().chain(otherwise).filter(|step| matches!(step, Action::Txn)).count();
            // A block names only later ones, so none can hold itself.
            if inner > 0 && (next <= number || depths[number] == DEEPEST) {
                return None;
            }
            let depth = depths[number] + 1;
            depths.get_mut(next..next + inner)?.fill(depth);
            next += inner;
        }
        (next == self.blocks.len() && conditions.is_empty() && steps.is_empty()).then_some(lists)
    }
}

/// What a step came to. Of a transaction, the steps that were done follow.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Done {
    /// The key is set.
    Put,
    /// So many keys are gone.
    Deleted(u64),
    /// What was there.
    Read(Vec<Found>),
    /// Whether the conditions held.
    Txn(bool),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> Action<Bytes> {
        Action::put(key, "v")
    }

    fn nested(depth: u8) -> Txn {
        (0..depth).fold(Txn::new().then(put("k")), |inner, _| Txn {
            then: vec![Step::Do(put("a")), Step::Txn(inner)],
            ..Txn::default()
        })
    }

    #[test]
    fn blocks_find_their_lists_again() {
        let inner = |key| Step::Txn(Txn::new().when(Keys::one("c"), Test::ABSENT).then(put(key)));
        let txn =
            Txn { then: vec![inner("x"), Step::Do(put("a"))], otherwise: vec![inner("y")], ..Txn::default() };
        let program = txn.flat();
        let lists = program.lists().unwrap();
        let first: Vec<_> = lists.iter().map(|block| block.then.first().unwrap().clone()).collect();
        assert_eq!(first, [Action::Txn, put("x"), put("y")]);
        assert_eq!((lists[0].next, lists[0].otherwise), (1, [Action::Txn].as_slice()));
    }

    #[test]
    fn d6_what_does_not_fit_together_is_refused() {
        let sound = nested(3).flat();
        assert!(sound.lists().is_some());
        assert!(nested(DEEPEST).flat().lists().is_some());
        assert!(nested(DEEPEST + 1).flat().lists().is_none());
        let broken = |break_it: fn(&mut Program<Bytes>)| {
            let mut program = sound.clone();
            break_it(&mut program);
            program.lists().is_none()
        };
        assert!(broken(|program| program.blocks.clear()));
        assert!(broken(|program| program.blocks.truncate(1)));
        assert!(broken(|program| program.blocks[1].then += 1));
        assert!(broken(|program| program.blocks[0].conditions = u32::MAX));
        assert!(broken(|program| program.steps.push(Action::Txn)));
        assert!(broken(|program| program.blocks.push(program.blocks[0])));
        let wide = (0..=MOST_IN_LIST).fold(Txn::new(), |txn, _| txn.then(put("k")));
        assert!(wide.flat().lists().is_none());
        let later = |steps| {
            (0..steps)
                .fold(Txn::new(), |txn, _| txn.then(put("k")))
                .flat()
                .lists_under(Rules::SECOND)
                .is_some()
        };
        assert!(later(MOST_LATER) && !later(MOST_LATER + 1));
    }
}

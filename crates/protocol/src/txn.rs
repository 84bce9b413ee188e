//! Transactions, as in etcd: conditions, and two lists of steps, of which one is executed. All
//! changes of a transaction share one revision.
//!
//! A client builds a [`Txn`], which may nest others. On the wire it is a [`FlatTxn`]: the same
//! content in flat lists, so that no nesting depth can overflow a learner's stack while it decodes.
//! Each (nested) transaction is a *block*, whose conditions and steps are contiguous. The steps
//! that are transactions themselves refer to the blocks after the first, in order.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::ids::{LeaseId, Revision};
use crate::keys::{KeyMetadata, KeyRange, KeyValue};
use crate::version::BatchVersion;

/// Maximum conditions, or steps, in one list, at cluster version 1.
pub const MAX_LIST_LEN_V1: usize = 256;
/// Maximum conditions, and maximum steps, of a whole transaction, at cluster version 1.
pub const MAX_TXN_OPS_V1: usize = 4_096;
/// Both limits from cluster version 2 on.
pub const MAX_TXN_OPS: usize = 32_768;
/// How deeply transactions may be nested.
pub const MAX_TXN_DEPTH: u8 = 16;

/// A transaction. If all conditions in `when` are true, the steps of `then` are executed, otherwise
/// those of `otherwise`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions. They see the keys as they are before the transaction.
    pub when: Vec<Condition<Bytes>>,
    /// The steps to execute if all conditions are true.
    pub then: Vec<Step>,
    /// The steps to execute if any condition is false.
    pub otherwise: Vec<Step>,
}

/// A step of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Changes or reads keys.
    Do(Action<Bytes>),
    /// A nested transaction.
    Txn(Txn),
}

impl Txn {
    /// A transaction that does nothing yet.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, keys: KeyRange, test: Predicate<Bytes>) -> Txn {
        self.when.push(Condition { keys, test });
        self
    }

    /// Adds a step for the case that all conditions are true.
    #[must_use]
    pub fn then(mut self, action: Action<Bytes>) -> Txn {
        self.then.push(Step::Do(action));
        self
    }

    /// Adds a step for the case that a condition is false.
    #[must_use]
    pub fn otherwise(mut self, action: Action<Bytes>) -> Txn {
        self.otherwise.push(Step::Do(action));
        self
    }

    /// The body of an [`Operation::Txn`](crate::command::Operation::Txn).
    pub fn encode(self) -> Bytes {
        codec::encode_opaque(&self.flatten())
    }

    /// Converts the transaction to flat lists.
    pub fn flatten(self) -> FlatTxn<Bytes> {
        let mut program = FlatTxn { blocks: Vec::new(), conditions: Vec::new(), steps: Vec::new() };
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
    /// The keys to test.
    pub keys: KeyRange<B>,
    /// The predicate on each key.
    pub test: Predicate<B>,
}

/// A predicate on a key: etcd's compare target, with the operator and the operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Predicate<B> {
    /// Its value.
    Value(Comparison, B),
    /// Its version: how often it was set since it was created; 0 if it doesn't exist.
    Version(Comparison, u64),
    /// The revision that created it.
    Created(Comparison, Revision),
    /// The revision that set its value.
    Modified(Comparison, Revision),
    /// The lease that it is attached to, if any. None is less than any.
    Lease(Comparison, Option<LeaseId>),
}

impl Condition<Bytes> {
    /// The key has this lease. Among the outermost conditions of a transaction without `otherwise`,
    /// it lets a put keep that lease without a right to the lease, from cluster version 5 on.
    #[doc(hidden)]
    pub fn has_lease(key: Bytes, lease: LeaseId) -> Condition<Bytes> {
        Condition { keys: KeyRange::one(key), test: Predicate::Lease(Comparison::Equal, Some(lease)) }
    }
}

impl<B> Predicate<B> {
    /// The key doesn't exist.
    pub const ABSENT: Predicate<B> = Predicate::Version(Comparison::Equal, 0);
}

impl<B: AsRef<[u8]>> Predicate<B> {
    /// Whether the predicate is true of a key with this metadata, value and lease. `record` is
    /// `None` for a key that doesn't exist.
    pub fn holds(
        &self,
        record: Option<(KeyMetadata, &[u8])>,
        lease_of_key: impl FnOnce() -> Option<LeaseId>,
    ) -> bool {
        let absent = KeyMetadata { created: Revision::ZERO, modified: Revision::ZERO, version: 0 };
        let metadata = record.map_or(absent, |(metadata, _)| metadata);
        match self {
            Predicate::Value(comparison, value) => {
                record.is_some_and(|(_, current)| comparison.evaluate(current, value.as_ref()))
            }
            Predicate::Version(comparison, version) => comparison.evaluate(&metadata.version, version),
            Predicate::Created(comparison, revision) => comparison.evaluate(&metadata.created, revision),
            Predicate::Modified(comparison, revision) => comparison.evaluate(&metadata.modified, revision),
            Predicate::Lease(comparison, lease) => comparison.evaluate(&lease_of_key(), lease),
        }
    }
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Comparison {
    /// The key's field equals the operand.
    Equal,
    /// The key's field differs from the operand.
    Different,
    /// The key's field is less than the operand.
    Less,
    /// The key's field is greater than the operand.
    Greater,
}

impl Comparison {
    /// Compares `ours`, on the left, with `theirs`.
    pub fn evaluate<T: Ord + ?Sized>(self, ours: &T, theirs: &T) -> bool {
        match self {
            Comparison::Equal => ours == theirs,
            Comparison::Different => ours != theirs,
            Comparison::Less => ours < theirs,
            Comparison::Greater => ours > theirs,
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
    Delete(KeyRange<B>),
    /// Reads keys, as the steps before have left them.
    Read(KeyRange<B>),
    /// A nested transaction: the next block.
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
    /// Steps for the case that the conditions are true.
    pub then: u32,
    /// Steps for the case that one is false.
    pub otherwise: u32,
}

/// A [`Txn`] in flat lists.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FlatTxn<B> {
    /// The outermost transaction first; then the nested ones, in the order of their steps.
    pub blocks: Vec<Block>,
    /// The conditions of all blocks.
    pub conditions: Vec<Condition<B>>,
    /// The steps of all blocks.
    pub steps: Vec<Action<B>>,
}

/// A block of a [`FlatTxn`] with its own lists.
#[derive(Clone, Copy, Debug)]
pub struct BlockView<'p, B> {
    /// Its conditions.
    pub conditions: &'p [Condition<B>],
    /// The steps to execute if the conditions are true.
    pub then: &'p [Action<B>],
    /// The steps to execute if one is false.
    pub otherwise: &'p [Action<B>],
    /// The index of the block that its first nested transaction refers to.
    pub next: usize,
}

impl<B> FlatTxn<B> {
    /// Like [`FlatTxn::block_views`], with the limits of cluster version 1.
    pub fn block_views_v1(&self) -> Option<Vec<BlockView<'_, B>>> {
        self.block_views(BatchVersion::V1)
    }

    /// Every block with its lists. `None` if the lists are inconsistent, or exceed a limit of this
    /// cluster version.
    pub fn block_views(&self, version: BatchVersion) -> Option<Vec<BlockView<'_, B>>> {
        let (max_total, max_in_list) = if version >= BatchVersion::V2 {
            (MAX_TXN_OPS, MAX_TXN_OPS)
        } else {
            (MAX_TXN_OPS_V1, MAX_LIST_LEN_V1)
        };
        let (mut conditions, mut steps) = (&self.conditions[..], &self.steps[..]);
        if conditions.len() > max_total || steps.len() > max_total || self.blocks.len() > max_total {
            return None;
        }
        let mut depths = vec![0; self.blocks.len()];
        let (mut lists, mut next) = (Vec::with_capacity(self.blocks.len()), 1);
        for (number, block) in self.blocks.iter().enumerate() {
            let take = |count: u32| Some(count as usize).filter(|count| *count <= max_in_list);
            let (own, rest) = conditions.split_at_checked(take(block.conditions)?)?;
            let (then, after) = steps.split_at_checked(take(block.then)?)?;
            let (otherwise, after) = after.split_at_checked(take(block.otherwise)?)?;
            (conditions, steps) = (rest, after);
            lists.push(BlockView { conditions: own, then, otherwise, next });
            let inner = then.iter().chain(otherwise).filter(|step| matches!(step, Action::Txn)).count();
            // A block refers only to later ones, so none can contain itself.
            if inner > 0 && (next <= number || depths[number] == MAX_TXN_DEPTH) {
                return None;
            }
            let depth = depths[number] + 1;
            depths.get_mut(next..next + inner)?.fill(depth);
            next += inner;
        }
        (next == self.blocks.len() && conditions.is_empty() && steps.is_empty()).then_some(lists)
    }
}

/// The first key that an encoded [`FlatTxn`] without nested transactions tests. This decodes only
/// the start of `body` and allocates nothing, so it is cheap enough for a prefetch hint.
#[doc(hidden)]
pub fn first_tested_key(body: &[u8]) -> Option<&[u8]> {
    // A list is encoded as its length, followed by its items.
    type Start<'a> = (u64, Block, u64, &'a [u8]);
    let ((blocks, _, conditions, key), _): (Start<'_>, usize) = codec::decode_borrowed_prefix(body).ok()?;
    (blocks == 1 && conditions > 0).then_some(key)
}

/// The result of a step. That of a nested transaction is followed by those of its executed steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StepResult {
    /// The key is set.
    Put,
    /// This many keys were deleted.
    Deleted(u64),
    /// The keys that were read.
    Read(Vec<KeyValue>),
    /// Whether the nested transaction's conditions were true.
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
    fn the_first_tested_key_is_found_in_the_encoding() {
        let encoded = |txn: Txn| codec::encode_opaque(&txn.flatten());
        let guarded = Txn::new().when(KeyRange::one("guard"), Predicate::ABSENT).then(put("k"));

        assert_eq!(first_tested_key(&encoded(guarded)), Some(&b"guard"[..]));
        assert_eq!(first_tested_key(&encoded(nested(0))), None);
        assert_eq!(first_tested_key(&encoded(nested(2))), None);
    }

    #[test]
    fn blocks_find_their_lists_again() {
        let inner = |key| Step::Txn(Txn::new().when(KeyRange::one("c"), Predicate::ABSENT).then(put(key)));
        let txn =
            Txn { then: vec![inner("x"), Step::Do(put("a"))], otherwise: vec![inner("y")], ..Txn::default() };
        let program = txn.flatten();
        let lists = program.block_views_v1().unwrap();
        let first: Vec<_> = lists.iter().map(|block| block.then.first().unwrap().clone()).collect();
        assert_eq!(first, [Action::Txn, put("x"), put("y")]);
        assert_eq!((lists[0].next, lists[0].otherwise), (1, [Action::Txn].as_slice()));
    }

    #[test]
    fn d6_what_does_not_fit_together_is_refused() {
        let valid = nested(3).flatten();
        assert!(valid.block_views_v1().is_some());
        assert!(nested(MAX_TXN_DEPTH).flatten().block_views_v1().is_some());
        assert!(nested(MAX_TXN_DEPTH + 1).flatten().block_views_v1().is_none());
        let broken = |break_it: fn(&mut FlatTxn<Bytes>)| {
            let mut program = valid.clone();
            break_it(&mut program);
            program.block_views_v1().is_none()
        };
        assert!(broken(|program| program.blocks.clear()));
        assert!(broken(|program| program.blocks.truncate(1)));
        assert!(broken(|program| program.blocks[1].then += 1));
        assert!(broken(|program| program.blocks[0].conditions = u32::MAX));
        assert!(broken(|program| program.steps.push(Action::Txn)));
        assert!(broken(|program| program.blocks.push(program.blocks[0])));
        let wide = (0..=MAX_LIST_LEN_V1).fold(Txn::new(), |txn, _| txn.then(put("k")));
        assert!(wide.flatten().block_views_v1().is_none());
        let later = |steps| {
            (0..steps)
                .fold(Txn::new(), |txn, _| txn.then(put("k")))
                .flatten()
                .block_views(BatchVersion::V2)
                .is_some()
        };
        assert!(later(MAX_TXN_OPS) && !later(MAX_TXN_OPS + 1));
    }
}

//! Range tombstones, like RocksDB's `DeleteRange`: a large delete takes effect at once, and its
//! keys are cleaned up (*collected*) a few at a time between later slots.
//!
//! A command that deletes a large range, or ends a lease with many keys, adds a tombstone instead
//! of deleting every key. The tombstone hides the keys from all reads and commands. The command
//! also takes a copy-on-write view of the keys as they were before the delete. Each learner then
//! collects the tombstone at its own pace, in two phases:
//!
//! 1. It reads the deleted keys from that view, counts them, and adds their deletes to the history,
//!    in a place (a *hole*) that the command has reserved.
//! 2. It drops the view, purges the keys that the storage engine still has, and removes the
//!    tombstone.
//!
//! No outcome depends on that pace (S7: all learners have the same state). Checkpoints, backups and
//! snapshots for other learners wait until all tombstones are collected, so tombstones appear in no
//! file and no message. After a crash, the learner simply applies the delete command again.

mod empty_ranges;
mod tombstone;

use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Bound, ControlFlow, Deref};
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::command::KeyMetadata;
use synod_protocol::message::KeyRange;
use synod_protocol::{ClusterVersion, LeaseId, Revision};

use crate::auth::Authorizer;
use crate::history::Change;
use crate::lease::Leases;
use crate::observer::ApplyObserver;
use crate::quota::Quota;
use crate::storage::{Record, RecordRef, Snapshot, Storage};
pub use empty_ranges::EmptyRanges;
pub use tombstone::FilteredSnapshot;
use tombstone::{RangeTombstone, hides_none, is_visible};

/// An engine's storage, filtered by the range tombstones that have not been collected yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RangeDeleteStorage<S: Storage> {
    engine: S,
    /// The uncollected tombstones, oldest first.
    tombstones: Vec<Arc<RangeTombstone>>,
    /// The progress of each tombstone's collection, in the same order.
    collections: VecDeque<Collection<S>>,
    /// Ranges that have no visible keys, although the engine may still have hidden keys in them.
    /// When all tombstones are collected, these ranges are reported to the engine, so that its
    /// scans can skip them.
    empty_ranges: EmptyRanges,
    /// The number of keys. The keys under a tombstone are subtracted only at the end of its phase
    /// 1.
    len: u64,
}

/// The progress of collecting one range tombstone.
#[derive(Clone)]
struct Collection<S: Storage> {
    /// The view of the keys just before the tombstone was added. `None` in phase 2.
    before: Option<FilteredSnapshot<S::Snapshot>>,
    /// The key at which the current phase continues.
    next: Bytes,
    /// The number of keys that phase 1 has counted so far.
    count: u64,
    /// A copy of the storage quota at the time of the delete. Phase 1 subtracts the deleted keys
    /// from the quota's usage, but only those that the usage includes. A newly set quota adds up
    /// the existing keys gradually, and this copy shows how far that scan had got. `None` if
    /// nothing is left to subtract: there was no quota, the quota was removed, or phase 1 is over.
    quota: Option<Quota>,
}

impl<S: Storage> RangeDeleteStorage<S> {
    pub(crate) fn new(engine: S) -> RangeDeleteStorage<S> {
        RangeDeleteStorage {
            len: engine.len(),
            engine,
            tombstones: Vec::new(),
            collections: VecDeque::new(),
            empty_ranges: EmptyRanges::default(),
        }
    }

    /// Unwraps the engine's storage.
    pub(crate) fn into_engine(self) -> S {
        self.engine
    }

    /// Whether all range tombstones have been collected.
    #[inline]
    pub fn is_collected(&self) -> bool {
        self.tombstones.is_empty()
    }

    /// Adds a tombstone that deletes `keys` at `revision`: all of them, or only those attached to
    /// `lease`.
    pub(crate) fn add_tombstone(
        &mut self,
        keys: KeyRange,
        lease: Option<LeaseId>,
        revision: Revision,
        leases: &mut Leases,
        quota: Option<Quota>,
    ) {
        self.collections.push_back(Collection {
            before: Some(self.snapshot()),
            next: keys.first.clone(),
            count: 0,
            quota,
        });

        if lease.is_none() {
            self.engine.abandon(&keys);
            self.empty_ranges.add(keys.borrowed());
        }

        self.tombstones.push(Arc::new(RangeTombstone {
            keys: keys.clone(),
            lease,
            revision,
            leases: leases.clone(),
        }));
        leases.begin_detach(keys, lease);
    }

    /// Notifies the engine that a checkpoint begins; see [`Storage::freeze`].
    pub(crate) fn begin_checkpoint(&mut self) {
        self.engine.freeze();
    }

    /// Notifies the engine that the checkpoint is durable; see [`Storage::thaw`].
    pub(crate) fn end_checkpoint(&mut self) {
        self.engine.thaw();
    }

    /// Whether the quota's usage may still include deleted keys.
    pub(crate) fn may_release_quota(&self) -> bool {
        self.collections.iter().any(|collection| collection.quota.is_some())
    }

    /// Records that the storage quota was removed. If a new quota is set, it won't count the keys
    /// that are already deleted, so collecting them must not reduce its usage.
    pub(crate) fn detach_quota(&mut self) {
        self.collections.iter_mut().for_each(|collection| collection.quota = None);
    }

    /// See [`StateMachine::collect_tombstones`](crate::StateMachine::collect_tombstones).
    pub(crate) fn collect(
        &mut self,
        max_bytes: u64,
        leases: &mut Leases,
        authorizer: &mut Arc<Authorizer>,
        observer: &mut dyn ApplyObserver,
    ) -> Option<u64> {
        // Phase 1, for the oldest tombstone that hasn't finished it.
        for (tombstone, collection) in self.tombstones.iter().zip(&mut self.collections) {
            let Some(before) = &collection.before else { continue };
            let next = tombstone.scan_hidden(before, &collection.next, max_bytes, &mut |key, record| {
                let (revision, lease) = (tombstone.revision, tombstone.leases.lease_of(key));
                let change =
                    Change { revision, key, before: Some(record), after: None, leases: [lease, None] };
                match observer.past() {
                    Some(history) => history.fill_hole(change),
                    None => observer.see(change),
                }
                if let Some(quota) = &collection.quota {
                    Arc::make_mut(authorizer).release_quota(quota.cost(key, record.value.len()));
                }
                leases.detach_deleted(key);
                collection.count += 1;
            });
            if let Some(next) = next {
                collection.next = next;
                return None;
            }

            // All keys of this tombstone are counted.
            leases.finish_detach();
            self.len -= collection.count;
            observer.past().into_iter().for_each(|history| history.close_hole());
            (collection.before, collection.quota, collection.next) =
                (None, None, tombstone.keys.first.clone());
            return Some(collection.count);
        }

        self.purge(max_bytes);
        None
    }

    /// Runs one step of phase 2, which deletes the hidden keys from the engine.
    fn purge(&mut self, max_bytes: u64) {
        let Some((tombstone, collection)) = self.tombstones.first().zip(self.collections.front_mut()) else {
            return;
        };

        let mut hidden = Vec::new();
        let next =
            tombstone.scan_hidden(&self.engine.snapshot(), &collection.next, max_bytes, &mut |key, _| {
                hidden.push(key.to_vec())
            });
        for key in hidden {
            self.engine.delete(&key, |_| {});
        }
        if let Some(next) = next {
            collection.next = next;
            return;
        }

        self.tombstones.remove(0);
        self.collections.pop_front();
        if self.is_collected() {
            self.engine.swept(self.len);
            for keys in std::mem::take(&mut self.empty_ranges).ranges() {
                self.engine.emptied(keys.borrowed());
            }
        }
    }
}

impl<S: Storage> Storage for RangeDeleteStorage<S> {
    type Snapshot = FilteredSnapshot<S::Snapshot>;

    fn get(&self, key: &[u8]) -> Option<Record> {
        self.engine.get(key).filter(|record| is_visible(&self.tombstones, key, record.stamp))
    }

    #[inline]
    fn inspect<T>(&self, key: &[u8], see: impl FnOnce(Option<RecordRef<'_>>) -> T) -> T {
        self.engine
            .inspect(key, |record| see(record.filter(|it| is_visible(&self.tombstones, key, it.stamp))))
    }

    #[inline]
    fn show(&self, keys: &[&[u8]], mut see: impl FnMut(usize, Option<RecordRef<'_>>)) {
        self.engine.show(keys, |number, record| {
            see(
                number,
                record
                    .filter(|it| self.is_collected() || is_visible(&self.tombstones, keys[number], it.stamp)),
            );
        });
    }

    #[inline]
    fn expect<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.engine.expect(keys);
    }

    #[inline]
    fn read_ahead<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.engine.read_ahead(keys);
    }

    #[inline]
    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        stamp: impl FnOnce(Option<RecordRef<'_>>) -> KeyMetadata,
    ) -> KeyMetadata {
        if !self.is_collected() {
            self.empty_ranges.fill(key);
        }
        self.engine.put(key, value, |before| {
            let before = before.filter(|record| is_visible(&self.tombstones, key, record.stamp));
            self.len += u64::from(before.is_none());
            stamp(before)
        })
    }

    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool {
        let existed = (self.is_collected() || self.get(key).is_some()) && self.engine.delete(key, see);
        self.len -= u64::from(existed);
        existed
    }

    fn emptied(&mut self, keys: KeyRange<&[u8]>) {
        if self.is_collected() {
            self.engine.emptied(keys);
        } else {
            self.empty_ranges.add(keys);
        }
    }

    fn len(&self) -> u64 {
        self.len
    }

    fn slice<V>(&self, first: Bound<&[u8]>, end: Option<&[u8]>, max_bytes: u64, visit: V) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        match self.is_collected() {
            true => self.engine.slice(first, end, max_bytes, visit),
            false => self.snapshot().slice(first, end, max_bytes, visit),
        }
    }

    fn count(&self, keys: KeyRange<&[u8]>) -> Option<u64> {
        self.engine.count(keys).filter(|_| hides_none(&self.tombstones, keys))
    }

    fn bytes(&self) -> u64 {
        self.engine.bytes()
    }

    fn memory_bytes(&self) -> u64 {
        self.engine.memory_bytes()
    }

    fn on_cluster_version(&mut self, version: ClusterVersion) {
        self.engine.on_cluster_version(version);
    }

    fn on_bulk_load(&mut self) {
        self.engine.on_bulk_load();
    }

    fn is_full(&self) -> bool {
        self.engine.is_full()
    }

    fn scarce_bytes(&self) -> Option<u64> {
        self.engine.scarce_bytes()
    }

    fn wants_checkpoint(&self) -> bool {
        self.engine.wants_checkpoint()
    }

    fn snapshot(&self) -> Self::Snapshot {
        FilteredSnapshot::new(
            self.engine.snapshot(),
            self.tombstones.clone(),
            self.empty_ranges.clone(),
            self.len,
        )
    }
}

/// Gives access to the methods of the specific engine, such as those for its files.
impl<S: Storage> Deref for RangeDeleteStorage<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.engine
    }
}

impl<S: Storage> Collection<S> {
    fn identity(&self) -> (bool, &Bytes) {
        (self.before.is_some(), &self.next)
    }
}

impl<S: Storage> PartialEq for Collection<S> {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl<S: Storage> Eq for Collection<S> {}

impl<S: Storage> Hash for Collection<S> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl<S: Storage> fmt::Debug for Collection<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys counted", self.count)
    }
}

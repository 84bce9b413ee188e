//! Very many keys go at once, and are swept away in parts between later slots.
//!
//! A command that removes a large range or ends a large lease only draws a veil over the keys. From
//! then on no read and no command finds them. Each learner does the rest at its own pace:
//!
//! 1. It reads the keys from a snapshot, counts them, and shows them to the past.
//! 2. It drops the snapshot, deletes what the engine still has of them, and lifts the veil.
//!
//! No outcome depends on that pace (S7). No image is taken meanwhile, so no file and no message
//! knows of veils: after a crash, the command is applied again.

mod veil;

use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::message::Keys;
use synod_protocol::{LeaseId, Revision};

use crate::command::limit::Count;
use crate::guard::Guard;
use crate::lease::Leases;
use crate::storage::{Record, RecordRef, Stamp, Storage};
use crate::witness::{Change, Witness};
pub use veil::Veiled;
use veil::{Veil, shown};

/// A storage without the keys that are gone but not yet swept away.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Sweeping<S: Storage> {
    pub(crate) engine: S,
    /// The oldest first.
    veils: Vec<Arc<Veil>>,
    /// For each veil, the work that is left.
    sweeps: VecDeque<Sweep<S>>,
    /// Number of keys, with those that are gone but not counted yet.
    len: u64,
}

#[derive(Clone)]
struct Sweep<S: Storage> {
    /// The keys before the veil was drawn. Absent in the second step.
    before: Option<Veiled<S::Snapshot>>,
    /// The step goes on with this key.
    next: Bytes,
    /// Keys that were counted.
    count: u64,
    /// Tells which of the keys are in the count of all bytes. Absent once none is.
    total: Option<Count>,
}

impl<S: Storage> Sweeping<S> {
    pub(crate) fn new(engine: S) -> Sweeping<S> {
        Sweeping { len: engine.len(), engine, veils: Vec::new(), sweeps: VecDeque::new() }
    }

    /// Whether nothing is left to sweep.
    #[inline]
    pub fn is_swept(&self) -> bool {
        self.veils.is_empty()
    }

    /// The keys of a range are gone at `revision`: all of them, or those that have this lease.
    pub(crate) fn veil(
        &mut self,
        keys: Keys,
        lease: Option<LeaseId>,
        revision: Revision,
        leases: &mut Leases,
        total: Option<Count>,
    ) {
        self.sweeps.push_back(Sweep {
            before: Some(self.snapshot()),
            next: keys.first.clone(),
            count: 0,
            total,
        });
        if lease.is_none() {
            self.engine.abandon(&keys);
        }
        self.veils.push(Arc::new(Veil { keys: keys.clone(), lease, revision, leases: leases.clone() }));
        leases.loosen(keys, lease);
    }

    /// Whether the count of all bytes may still have keys that are gone.
    pub(crate) fn frees_bytes(&self) -> bool {
        self.sweeps.iter().any(|sweep| sweep.total.is_some())
    }

    /// The count of all bytes has ended. A later one won't have the keys that are gone.
    pub(crate) fn forget_total(&mut self) {
        self.sweeps.iter_mut().for_each(|sweep| sweep.total = None);
    }

    /// See [`StateMachine::sweep`](crate::StateMachine::sweep).
    pub(crate) fn sweep(
        &mut self,
        most_bytes: u64,
        leases: &mut Leases,
        guard: &mut Arc<Guard>,
        witness: &mut dyn Witness,
    ) -> Option<u64> {
        for (veil, sweep) in self.veils.iter().zip(&mut self.sweeps) {
            let Some(before) = &sweep.before else { continue };
            let next = veil.walk(before, &sweep.next, most_bytes, &mut |key, record| {
                let (revision, lease) = (veil.revision, veil.leases.of(key));
                let change =
                    Change { revision, key, before: Some(record), after: None, leases: [lease, None] };
                match witness.past() {
                    Some(past) => past.fill_hole(change),
                    None => witness.see(change),
                }
                if let Some(total) = &sweep.total {
                    Count::free(guard, total.of(key, record.value.len()));
                }
                leases.release(key);
                sweep.count += 1;
            });
            if let Some(next) = next {
                sweep.next = next;
                return None;
            }
            leases.all_released();
            self.len -= sweep.count;
            witness.past().into_iter().for_each(|past| past.close_hole());
            (sweep.before, sweep.total, sweep.next) = (None, None, veil.keys.first.clone());
            return Some(sweep.count);
        }
        self.erase(most_bytes);
        None
    }

    /// A part of the second step.
    fn erase(&mut self, most_bytes: u64) {
        let Some((veil, sweep)) = self.veils.first().zip(self.sweeps.front_mut()) else { return };
        let mut gone = Vec::new();
        let next = veil
            .walk(&self.engine.snapshot(), &sweep.next, most_bytes, &mut |key, _| gone.push(key.to_vec()));
        for key in gone {
            self.engine.delete(&key, |_| {});
        }
        if let Some(next) = next {
            sweep.next = next;
            return;
        }
        self.veils.remove(0);
        self.sweeps.pop_front();
        if self.is_swept() {
            self.engine.swept(self.len);
        }
    }
}

impl<S: Storage> Storage for Sweeping<S> {
    type Snapshot = Veiled<S::Snapshot>;

    fn get(&self, key: &[u8]) -> Option<Record> {
        self.engine.get(key).filter(|record| shown(&self.veils, key, record.stamp))
    }

    #[inline]
    fn show(&self, keys: &[&[u8]], mut see: impl FnMut(usize, Option<RecordRef<'_>>)) {
        self.engine.show(keys, |number, record| {
            see(number, record.filter(|it| self.is_swept() || shown(&self.veils, keys[number], it.stamp)));
        });
    }

    #[inline]
    fn expect<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.engine.expect(keys);
    }

    #[inline]
    fn put(&mut self, key: &[u8], value: &[u8], stamp: impl FnOnce(Option<RecordRef<'_>>) -> Stamp) -> Stamp {
        self.engine.put(key, value, |before| {
            let before = before.filter(|record| shown(&self.veils, key, record.stamp));
            self.len += u64::from(before.is_none());
            stamp(before)
        })
    }

    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool {
        let was_there = (self.is_swept() || self.get(key).is_some()) && self.engine.delete(key, see);
        self.len -= u64::from(was_there);
        was_there
    }

    fn emptied(&mut self, keys: Keys<&[u8]>) {
        self.engine.emptied(keys);
    }

    fn len(&self) -> u64 {
        self.len
    }

    fn bytes(&self) -> u64 {
        self.engine.bytes()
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
        Veiled { keys: self.engine.snapshot(), veils: self.veils.clone(), len: self.len }
    }
}

/// For what only one engine has, such as its files.
impl<S: Storage> Deref for Sweeping<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.engine
    }
}

impl<S: Storage> Sweep<S> {
    fn identity(&self) -> (bool, &Bytes) {
        (self.before.is_some(), &self.next)
    }
}

impl<S: Storage> PartialEq for Sweep<S> {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl<S: Storage> Eq for Sweep<S> {}

impl<S: Storage> Hash for Sweep<S> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl<S: Storage> fmt::Debug for Sweep<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys counted", self.count)
    }
}

//! What whoever applies slots may be shown of them beside the state: changes for the past, and what
//! transactions read. None of it is part of the state.

use bytes::Bytes;
use synod_protocol::budget::Who;
use synod_protocol::command::{Record, SessionId};
use synod_protocol::message::Event;
use synod_protocol::rights::Actor;
use synod_protocol::txn::Done;
use synod_protocol::{LeaseId, Revision};

use crate::past::Past;
use crate::storage::RecordRef;

/// A key that changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// At which revision.
    pub revision: Revision,
    /// The key.
    pub key: &'a [u8],
    /// Its record until then, if it had one.
    pub before: Option<RecordRef<'a>>,
    /// Its record from then on; absent if it is gone.
    pub after: Option<RecordRef<'a>>,
    /// Its leases until then, and from then on.
    pub leases: [Option<LeaseId>; 2],
}

impl Change<'_> {
    /// About how many bytes it takes in a message.
    pub fn bytes(&self) -> u64 {
        let value = |record: Option<RecordRef<'_>>| record.map_or(0, |record| record.value.len());
        (128 + self.key.len() + value(self.before) + value(self.after)) as u64
    }

    pub(crate) fn record_before(&self) -> Option<Record> {
        self.before.map(|record| Record { lease: self.leases[0], ..record.to_record() })
    }

    pub(crate) fn record_after(&self) -> Option<Record> {
        self.after.map(|record| Record { lease: self.leases[1], ..record.to_record() })
    }

    /// A copy of it.
    pub fn to_event(&self) -> Event {
        let key = Bytes::copy_from_slice(self.key);
        Event { revision: self.revision, key, before: self.record_before(), after: self.record_after() }
    }
}

/// Something that a slot does, and that a restore must bring back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A key changes.
    Change(Change<'a>),
    /// A lease is granted, for so many milliseconds.
    Granted(LeaseId, u64),
    /// A lease has ended. Its keys are gone already.
    Ended(LeaseId),
    /// Users or roles change: the bytes of a [`Change`](synod_protocol::rights::Change).
    Rights(&'a [u8]),
}

/// What the steps of a transaction came to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Results {
    /// Whose transaction it is.
    pub session: SessionId,
    /// The call's number.
    pub sequence: u64,
    /// The revision after it.
    pub revision: Revision,
    /// Each step that was done.
    pub steps: Vec<Done>,
}

/// Is shown what happens while a slot is applied.
pub trait Witness {
    /// Where changes are noted. Whoever has a past must call
    /// [`StateMachine::sweep`](crate::StateMachine::sweep). Others see all removed keys at once.
    fn past(&mut self) -> Option<&mut Past> {
        None
    }

    /// A key changes.
    fn see(&mut self, change: Change<'_>) {
        if let Some(past) = self.past() {
            past.note(Entry::Change(change));
        }
    }

    /// A lease, a user or a role changes.
    fn see_other(&mut self, entry: Entry<'_>) {
        self.past().into_iter().for_each(|past| past.note(entry));
    }

    /// A sweep begins: more keys go at this revision than were shown. This step of the next
    /// [`Results`] lacks their number.
    fn sweeps(&mut self, _revision: Revision, _step: Option<usize>) {}

    /// The oldest sweep has counted its keys, since a put needed their room.
    fn counted(&mut self, _count: u64) {}

    /// A restore has ended at this revision.
    fn restored(&mut self, revision: Revision) {
        self.past().into_iter().for_each(|past| past.restored(revision));
    }

    /// How keys were before this revision is to be forgotten.
    fn compact(&mut self, revision: Revision) {
        self.past().into_iter().for_each(|past| past.compact(revision));
    }

    /// Whether somebody waits for what transactions of this session read. Only then it is read.
    fn awaits(&self, _session: SessionId) -> bool {
        false
    }

    /// Most bytes that the next transaction of this session may read.
    fn room_bytes(&self, session: SessionId) -> u64 {
        if self.awaits(session) { u64::MAX } else { 0 }
    }

    /// A transaction has read so many bytes. If that `is_told`, [`Witness::done`] follows.
    fn read(&mut self, _session: SessionId, _bytes: u64, _is_told: bool) {}

    /// A user waits for a command, which a budget counts as so many bytes.
    fn called(&mut self, _who: Who, _bytes: u64) {}

    /// The work of a transaction, as a budget counts it.
    fn took(&mut self, _session: SessionId, _actor: Option<&Actor>, _bytes: u64) {}

    /// What the steps of a transaction came to.
    fn done(&mut self, _results: Results) {}
}

/// Nobody looks.
impl Witness for () {}

impl Witness for Past {
    fn past(&mut self) -> Option<&mut Past> {
        Some(self)
    }
}

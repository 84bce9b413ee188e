//! Watches: clients ask for the next changes of some keys, and are answered once there are any.
//!
//! The past is the only source, for changes that are just applied and for older ones. A question
//! that is answered is forgotten: whoever goes on watching asks again from where the answer ends.
//! So no queue can grow here, and a client may go on at any learner.

mod waiting;

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use synod_protocol::command::SessionId;
use synod_protocol::message::{Event, Keys, Place, Sight, Watch};
use synod_protocol::rights::Access;
use synod_protocol::{ClientId, Revision, Value};
use synod_store::{Change, Need, Past, Results, Storage, Witness};

use crate::Out;
use crate::acting::Acting;
use crate::attach::Attachments;
use crate::clients::answers;
use crate::looking::{busy, tell};
use crate::state::State;
use waiting::{Asked, Waiting};

/// Bytes that a change takes beside its key and values.
const EVENT_BYTES: usize = 128;
/// Changes that are looked through for one question.
const LOOKED_THROUGH: usize = 20_000;

/// What this learner remembers of the past, and who waits for the future.
#[derive(Clone, Debug)]
pub(crate) struct Watching {
    pub(crate) past: Past,
    waiting: Waiting,
}

/// The past is no part of what a learner is: it begins anew after a start.
impl PartialEq for Watching {
    fn eq(&self, other: &Self) -> bool {
        self.waiting == other.waiting
    }
}

impl Eq for Watching {}

impl Hash for Watching {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.waiting.hash(state);
    }
}

impl Watching {
    pub(crate) fn new(revision: Revision, history_bytes: u64) -> Watching {
        Watching { past: Past::new(revision, history_bytes), waiting: Waiting::default() }
    }

    /// A client asks for the next changes.
    pub(crate) fn on_watch<S: Storage>(
        &mut self,
        from: ClientId,
        watch: Watch,
        acting: &Acting,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let Watch { id, keys, after, at_once } = watch;
        // It may have been sent twice.
        self.stop_waiting((from, id));
        // Whoever has heard more than is applied here waits until it is.
        let newest = state.machine.revision();
        let upto = after.max(behind(newest));
        let quiet = || at_once.then(|| Sight::Changes { events: Vec::new(), upto });
        let sight = if !answers(state) {
            Some(busy(state))
        } else if let Err(refusal) = acting.check(from, needs(&keys), &state.machine) {
            Some(Sight::Refused(refusal))
        } else if after.revision >= newest {
            quiet()
        } else {
            match self.changes(&keys, after, state) {
                Some(found) => found.or_else(quiet),
                None => Some(Sight::Elsewhere { oldest: self.past.first() }),
            }
        };
        match sight {
            Some(sight) => tell(from, id, sight, state, effects),
            None => self.waiting.insert((from, id), keys, upto),
        }
    }

    /// Nobody waits for this answer any more.
    pub(crate) fn stop_waiting(&mut self, asked: Asked) {
        self.waiting.remove(asked);
    }

    /// Changes of some keys after a place: an answer, or nothing yet. `None` if they are forgotten.
    fn changes<S: Storage>(&self, keys: &Keys, after: Place, state: &State<S>) -> Option<Option<Sight>> {
        let (upto, most_bytes) = (behind(after.revision), state.config.tuning.chunk_bytes);
        let mut changes = Changes { after, events: Vec::new(), bytes: 0, most_bytes, upto };
        // A key's own changes are found without looking at those of others.
        let trail = match keys.single() {
            Some(key) => {
                let last = state.machine.get(key).map(|record| record.stamp.modified);
                Some(self.past.trail(key, last, after.revision)?)
            }
            None => None,
        };
        let all = if trail.is_none() { Some(self.past.after(after.revision, keys)?) } else { None };
        for event in trail.into_iter().flatten() {
            if !changes.take(event) {
                return Some(Some(changes.sight()));
            }
        }
        for (looked, (revision, event)) in all.into_iter().flatten().enumerate() {
            if looked >= LOOKED_THROUGH && revision > changes.upto.revision.next() {
                changes.upto = behind(Revision(revision.0 - 1));
                return Some(Some(changes.sight()));
            }
            if event.is_some_and(|event| !changes.take(event)) {
                return Some(Some(changes.sight()));
            }
        }
        if changes.events.is_empty() {
            return Some(None);
        }
        changes.upto = behind(state.machine.revision());
        Some(Some(changes.sight()))
    }

    /// A slot was applied, after which `before` was the revision: answers those who waited for what
    /// it changed.
    pub(crate) fn on_applied<S: Storage>(
        &mut self,
        before: Revision,
        acting: &Acting,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if self.waiting.is_empty() {
            return;
        }
        if !answers(state) {
            return self.end_waiting(|_| true, &busy(state), state, effects);
        }
        let told_after = self.past.told_after();
        if before < told_after {
            // The slot has changed more than is remembered.
            let is_behind = |after: &Place| after.revision < told_after;
            let sight = Sight::Elsewhere { oldest: self.past.first() };
            self.end_waiting(is_behind, &sight, state, effects);
        }
        let before = before.max(told_after);
        let mut concerned: BTreeSet<Asked> = BTreeSet::new();
        for key in self.past.keys_after(before).into_iter().flatten() {
            concerned.extend(self.waiting.for_key(key));
        }
        for asked in concerned {
            let (keys, after) = self.waiting.get(asked);
            let allowed = acting.check(asked.0, needs(keys), &state.machine);
            // Unless it has heard of these changes elsewhere.
            let Some(sight) = self.changes(keys, (*after).max(behind(before)), state).flatten() else {
                continue;
            };
            let sight = allowed.map_or_else(Sight::Refused, |()| sight);
            self.stop_waiting(asked);
            tell(asked.0, asked.1, sight, state, effects);
        }
    }

    /// A peer's state has taken the place of the learner's: what lies between isn't known here.
    pub(crate) fn on_installed<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        let revision = state.machine.revision();
        self.past = Past::new(revision, state.config.tuning.history_bytes);
        let is_behind = |after: &Place| after.revision < revision;
        self.end_waiting(is_behind, &Sight::Elsewhere { oldest: revision }, state, effects);
    }

    /// Those who wait from such a place must ask again.
    fn end_waiting<S: Storage>(
        &mut self,
        is_such: impl Fn(&Place) -> bool,
        sight: &Sight,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let such = self.waiting.of(None).filter(|(_, after)| is_such(after));
        for (asked, _) in such.collect::<Vec<_>>() {
            self.stop_waiting(asked);
            tell(asked.0, asked.1, sight.clone(), state, effects);
        }
    }

    pub(crate) fn on_client_gone(&mut self, client: ClientId) {
        let its: Vec<_> = self.waiting.of(Some(client)).collect();
        its.into_iter().for_each(|(asked, _)| self.stop_waiting(asked));
    }
}

/// What a watch of these keys needs. That may change while it waits.
fn needs(keys: &Keys) -> [Need<'_>; 1] {
    [Need::Keys(keys.borrowed(), Access::Read)]
}

/// The place behind all changes of a revision.
fn behind(revision: Revision) -> Place {
    Place { revision, more: 0 }
}

/// Changes for one answer.
struct Changes {
    after: Place,
    events: Vec<Event>,
    bytes: u64,
    /// One larger change still goes alone.
    most_bytes: u64,
    /// Where the answer ends so far.
    upto: Place,
}

impl Changes {
    /// Takes in the next change; false if there is no more room.
    fn take(&mut self, event: Event) -> bool {
        if event.revision > self.upto.revision.next() {
            self.upto = behind(Revision(event.revision.0 - 1));
        }
        let value =
            |record: &Option<synod_protocol::command::Record>| record.as_ref().map_or(0, |it| it.value.len());
        let bytes = (EVENT_BYTES + event.key.len() + value(&event.before) + value(&event.after)) as u64;
        if !self.events.is_empty() && self.bytes + bytes > self.most_bytes {
            return false;
        }
        self.upto.more += 1;
        // Those that the client has are counted, not told.
        if self.upto.revision > self.after.revision || self.upto.more > self.after.more {
            self.bytes += bytes;
            self.events.push(event);
        }
        true
    }

    fn sight(self) -> Sight {
        Sight::Changes { events: self.events, upto: self.upto }
    }
}

/// Notes the past while a slot is applied, and what transactions of attached clients read.
pub(crate) struct Noting<'a> {
    past: &'a mut Past,
    attachments: &'a Attachments,
    pub(crate) done: Vec<Results>,
}

impl<'a> Noting<'a> {
    pub(crate) fn new(past: &'a mut Past, attachments: &'a Attachments, batch: &Value) -> Noting<'a> {
        past.begin(batch.bytes());
        Noting { past, attachments, done: Vec::new() }
    }
}

impl Witness for Noting<'_> {
    fn see(&mut self, change: Change<'_>) {
        self.past.note(change);
    }

    fn compact(&mut self, revision: Revision) {
        self.past.compact(revision);
    }

    fn awaits(&self, session: SessionId) -> bool {
        self.attachments.client(session).is_some()
    }

    fn done(&mut self, results: Results) {
        self.done.push(results);
    }
}

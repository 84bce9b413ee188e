//! Many watches that ask about the past at once, as after a pause or a change of learner.
//!
//! If each searched the past by itself, they would fall behind faster than they are answered. So
//! watches that come in a row are answered together, the oldest place first. Each stretch of the
//! past is read once for all, and sorted by key. A later message is handled only after them: a
//! client concludes from an answered look that its silent watches have missed nothing (D18).

use std::ops::ControlFlow;

use synod_protocol::Revision;
use synod_protocol::cap::Cap;
use synod_protocol::command::Record;
use synod_protocol::message::{Event, Keys, Watch};
use synod_store::{Change, Past, RecordRef, Storage};

use super::{Changes, looked_through};
use crate::state::State;
use crate::{Learner, Out};

/// Fewer searches are quicker one by one.
const CROWD: Cap<usize> = Cap::part(16, 1..=2);

/// All changes between two revisions.
#[derive(Debug)]
pub(super) struct Stretch {
    after: Revision,
    upto: Revision,
    events: Vec<Event>,
    /// Their numbers, in the order of their keys.
    by_key: Vec<usize>,
}

impl<S: Storage> Learner<S> {
    /// Answers the watches that have just come, or lets them wait.
    #[inline]
    pub(crate) fn answer_watches(&mut self, effects: &mut Out) {
        if !self.watching.arrived.is_empty() {
            self.answer_arrived(effects);
        }
    }

    fn answer_arrived(&mut self, effects: &mut Out) {
        let Learner { watching, clients, state, .. } = self;
        let needs_search = |Watch { keys, after, .. }: &Watch| {
            let record = || keys.single().and_then(|key| state.machine.get(key));
            after.revision < state.machine.revision()
                && record().is_none_or(|it| it.stamp.modified > after.revision)
        };
        let mut searches = Vec::new();
        for (from, watch) in std::mem::take(&mut watching.arrived) {
            match needs_search(&watch) {
                true => searches.push((from, watch)),
                false => watching.on_watch((from, watch), None, clients, state, effects),
            }
        }
        searches.sort_by_key(|(_, watch)| watch.after);
        let (is_crowd, mut stretch) = (searches.len() >= CROWD.get(), None);
        for search in searches {
            watching.on_watch(search, is_crowd.then_some(&mut stretch), clients, state, effects);
        }
    }
}

impl Stretch {
    /// The stretch in which the next changes after a revision lie. `last` is that of a revision
    /// that isn't later. Nothing if they are too many, or can't be read at the moment.
    pub(super) fn at<'a, S: Storage>(
        last: &'a mut Option<Stretch>,
        after: Revision,
        past: &Past,
        state: &State<S>,
    ) -> Option<&'a Stretch> {
        last.take_if(|last| last.after < after && last.upto <= after);
        let stretch = last.get_or_insert_with(|| Stretch::read(past, after, looked_through(state)));
        (after < stretch.upto).then_some(stretch)
    }

    fn read(past: &Past, after: Revision, most_bytes: u64) -> Stretch {
        let (mut events, mut bytes, mut upto) = (Vec::new(), 0, after);
        if !past.lacks(&Keys::all(), after) {
            let read = past.changes(after, most_bytes, &mut |_, change| {
                // One revision may have any number of changes.
                if bytes > 2 * most_bytes {
                    return ControlFlow::Break(());
                }
                bytes += change.bytes();
                events.push(change.to_event());
                ControlFlow::Continue(())
            });
            upto = read.unwrap_or(after);
        }
        events.retain(|event| event.revision <= upto);
        let mut by_key: Vec<usize> = (0..events.len()).collect();
        by_key.sort_unstable_by_key(|at| &events[*at].key);
        Stretch { after, upto, events, by_key }
    }

    /// Offers the changes of some keys to an answer. Returns the revision at which they end.
    pub(super) fn offer(&self, keys: &Keys, changes: &mut Changes) -> Revision {
        fn borrowed(record: &Record) -> RecordRef<'_> {
            RecordRef { stamp: record.stamp, value: &record.value }
        }
        let first = self.by_key.partition_point(|at| self.events[*at].key < keys.first);
        let theirs = self.by_key[first..].iter().take_while(|at| keys.contains(&self.events[**at].key));
        let mut theirs: Vec<usize> = theirs.copied().collect();
        theirs.sort_unstable();
        for event in theirs.into_iter().map(|at| &self.events[at]) {
            let records = [event.before.as_ref(), event.after.as_ref()];
            let ([before, after], leases) = (records.map(|it| it.map(borrowed)), records.map(|it| it?.lease));
            let change = Change { revision: event.revision, key: &event.key, before, after, leases };
            changes.take(change, &mut Some(event.clone()));
        }
        self.upto
    }
}

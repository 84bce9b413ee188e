//! Questions about many keys: looks at ranges, and watches. Few at a time, with large answers.
//!
//! A watch is answered only when something has changed. So while there are watches, the session
//! also sends an empty look now and then. A learner that is cut off doesn't answer it, and the
//! session leaves that learner. An answer tells up to which revision nothing was missed, and that
//! all watches sent before have arrived: the next ones are sent only then, so a learner is never
//! flooded. This relies on connections that deliver in order, and lose nothing before they end, as
//! TCP does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use synod_protocol::Revision;
use synod_protocol::cap::Cap;
use synod_protocol::message::{Consistency, Keys, Message, Place, Query, ToLearner, Want, Watch};
use synod_protocol::random::Random;

/// A look unanswered for this long is sent again, or later if replies take longer.
const RESEND: Duration = Duration::from_secs(1);
/// Time between two empty looks while there are watches.
const LEVEL: Duration = Duration::from_secs(1);
/// Questions that are numbered before watches wait for an answer to a look.
const WINDOW: Cap<u64> = Cap::part(4_096, 2..=8);
/// When a question must be answered that may take any time.
const NEVER: Duration = Duration::MAX;
/// When a question is sent again that is about revisions which the learner doesn't know: once there
/// is another learner.
const ELSEWHERE: Duration = Duration::from_secs(u64::MAX);

/// What can be asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// How keys are.
    Look(Query),
    /// What changes.
    Watch(Watch),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pending<T> {
    /// Absent if the session itself asks.
    pub(crate) ticket: Option<T>,
    pub(super) question: Question,
    deadline: Duration,
    /// When it is sent, or sent again.
    due: Duration,
    pub(crate) busy: bool,
    /// Learners that don't know the revision, and the oldest that any of them knows.
    elsewhere: (usize, Option<Revision>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Questions<T> {
    pending: BTreeMap<u64, Pending<T>>,
    /// For each question: when it is sent, or sent again, and its deadline.
    times: BTreeSet<(Duration, u64)>,
    /// Watches to send.
    unsent: BTreeSet<u64>,
    next: u64,
    watches: usize,
    /// When the session sent the last empty look, and its number.
    leveled: (Duration, u64),
    /// The highest number of a look that was answered.
    answered: u64,
    /// None of the sent watches with lower numbers has missed anything up to this revision.
    level: (u64, Revision),
    /// Whether a question waits for another learner.
    wants_another: bool,
    /// When the last learner was left for that.
    left: Option<Duration>,
}

impl<T> Questions<T> {
    pub(crate) fn new() -> Questions<T> {
        Questions {
            pending: BTreeMap::new(),
            times: BTreeSet::new(),
            unsent: BTreeSet::new(),
            next: 1,
            watches: 0,
            leveled: (Duration::ZERO, 0),
            answered: 0,
            level: (0, Revision::ZERO),
            wants_another: false,
            left: None,
        }
    }

    /// Gives a question its number. A watch has no deadline.
    pub(crate) fn begin(&mut self, ticket: Option<T>, mut question: Question, deadline: Duration) -> u64 {
        let id = self.next;
        self.next += 1;
        let deadline = match &mut question {
            Question::Look(look) => {
                look.id = id;
                deadline
            }
            Question::Watch(watch) => {
                watch.id = id;
                self.watches += 1;
                NEVER
            }
        };
        let (due, busy, elsewhere) = (Duration::ZERO, false, (0, None));
        self.insert(id, Pending { ticket, question, deadline, due, busy, elsewhere });
        id
    }

    fn insert(&mut self, id: u64, pending: Pending<T>) {
        if pending.is_watch() && pending.due == Duration::ZERO {
            self.unsent.insert(id);
        } else {
            self.times.extend(pending.times(id));
        }
        self.pending.insert(id, pending);
    }

    fn remove(&mut self, id: u64) -> Option<Pending<T>> {
        let mut pending = self.pending.remove(&id)?;
        if !self.unsent.remove(&id) {
            for time in pending.times(id) {
                self.times.remove(&time);
            }
        }
        pending.catch_up(id, self.level);
        Some(pending)
    }

    fn set_due(&mut self, id: u64, due: Duration) {
        if let Some(pending) = self.remove(id) {
            self.insert(id, Pending { due, ..pending });
        }
    }

    /// Whether looks are waited for, or a learner to send watches to. Answers to those may take any
    /// time.
    pub(crate) fn is_looking(&self) -> bool {
        self.pending.len() > self.watches || !self.unsent.is_empty()
    }

    /// Sends an empty look now and then while there are watches.
    pub(crate) fn keep_level(&mut self, now: Duration) {
        if self.watches > 0 && now >= self.leveled.0 + LEVEL {
            self.ask_level(now);
        }
    }

    fn ask_level(&mut self, now: Duration) {
        self.leveled = (now, self.next);
        let (consistency, keys, want) = (Consistency::Linearizable, Keys::none(), Want::Count);
        let look = Query { id: 0, consistency, revision: None, keys, limit: 0, want };
        self.begin(None, Question::Look(look), now + LEVEL);
    }

    /// A learner has answered the look `id` at this revision. The watches with lower numbers were
    /// sent before on the same connection: none of their keys has changed up to there, or the
    /// learner would have said so.
    pub(crate) fn level(&mut self, id: u64, revision: Revision) {
        self.answered = self.answered.max(id);
        // Somebody may have looked at the past.
        if id > self.level.0 && revision >= self.level.1 {
            self.level = (id, revision);
        }
    }

    /// Revisions are counted anew.
    pub(crate) fn forget_level(&mut self) {
        self.level.1 = Revision::ZERO;
    }

    /// Ends a question.
    pub(crate) fn end(&mut self, id: u64) -> Option<Pending<T>> {
        let pending = self.remove(id)?;
        self.watches -= usize::from(pending.is_watch());
        Some(pending)
    }

    /// Ends and returns a question whose deadline has come.
    pub(crate) fn expire(&mut self, now: Duration) -> Option<Pending<T>> {
        let mut due = self.times.range(..=(now, u64::MAX));
        let (_, id) = due.find(|(_, id)| self.pending[id].deadline <= now)?;
        let id = *id;
        self.end(id)
    }

    /// Ends the watches whose answers nobody waits for; returns their numbers.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(&T) -> bool) -> Vec<u64> {
        let is_over =
            |pending: &Pending<T>| pending.is_watch() && pending.ticket.as_ref().is_some_and(&is_gone);
        let over: Vec<u64> =
            self.pending.iter().filter(|(_, pending)| is_over(pending)).map(|(id, _)| *id).collect();
        for id in &over {
            self.end(*id);
        }
        over
    }

    /// Lets the watches of these keys be answered even if nothing has changed. Those that were sent
    /// are sent again, from their level on; returns their old numbers.
    pub(crate) fn hurry(&mut self, keys: &BTreeSet<Keys>) -> Vec<u64> {
        let mut sent = Vec::new();
        for (id, pending) in &mut self.pending {
            if let Question::Watch(watch) = &mut pending.question
                && keys.contains(&watch.keys)
                && !std::mem::replace(&mut watch.at_once, true)
                && pending.due == NEVER
            {
                sent.push(*id);
            }
        }
        sent.iter().for_each(|id| self.set_due(*id, Duration::ZERO));
        sent
    }

    /// Ends and returns a watch.
    pub(crate) fn end_watch(&mut self) -> Option<Pending<T>> {
        let (id, _) = self.pending.iter().find(|(_, pending)| pending.is_watch())?;
        let id = *id;
        self.end(id)
    }

    /// Ends and returns any question.
    pub(crate) fn end_any(&mut self) -> Option<Pending<T>> {
        let (id, _) = self.pending.first_key_value()?;
        let id = *id;
        self.end(id)
    }

    /// The learner has too much to do.
    pub(crate) fn busy(&mut self, id: u64, retry: Duration, now: Duration, random: &mut Random) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.busy = true;
            self.set_due(id, now + random.between(retry, retry * 2));
        }
    }

    /// A learner doesn't know the revision. Returns the oldest that any does once all `learners`
    /// were asked.
    pub(crate) fn elsewhere(&mut self, id: u64, oldest: Revision, learners: usize) -> Option<Revision> {
        let pending = self.pending.get_mut(&id)?;
        let (asked, known) = &mut pending.elsewhere;
        *asked += 1;
        *known = Some(known.map_or(oldest, |known| known.min(oldest)));
        let known = known.filter(|_| *asked >= learners);
        if known.is_none() {
            self.wants_another = true;
            self.set_due(id, ELSEWHERE);
        }
        known
    }

    /// Whether to leave the learner, because another may know more of the past. Not at once for
    /// each question: there may be very many.
    pub(crate) fn leaves(&mut self, now: Duration) -> bool {
        let leaves = self.wants_another && self.left.is_none_or(|left| now >= left + LEVEL);
        if leaves {
            self.left = Some(now);
        }
        leaves
    }

    /// The learner was left: all are sent again, to another.
    pub(crate) fn send_all_again(&mut self) {
        self.wants_another = false;
        for (id, pending) in &mut self.pending {
            pending.catch_up(*id, self.level);
            pending.due = Duration::ZERO;
        }
        // There may be very many.
        let is_watch = |(_, pending): &(&u64, &Pending<T>)| pending.is_watch();
        self.unsent = self.pending.iter().filter(is_watch).map(|(id, _)| *id).collect();
        let looks = self.pending.iter().filter(|question| !is_watch(question));
        self.times = looks.flat_map(|(id, pending)| pending.times(*id)).collect();
    }

    /// A question that is due. Replies may well take `usual`.
    pub(crate) fn take_due(&mut self, usual: Duration, now: Duration) -> Option<Message> {
        let mut due = self.times.range(..=(now, u64::MAX));
        let due = due.find(|(_, id)| self.pending[id].due <= now).map(|(_, id)| *id);
        let id = due.or_else(|| self.unsent_watch(now))?;
        let mut pending = self.remove(id)?;
        let (id, message) = match &mut pending.question {
            Question::Look(look) => {
                pending.due = now + RESEND.max(usual);
                (id, ToLearner::Look(look.clone()))
            }
            // It gets a new number each time that it is sent: higher than those of all looks that
            // were sent before. Looks keep theirs.
            Question::Watch(watch) => {
                (watch.id, pending.due) = (self.next, NEVER);
                self.next += 1;
                (watch.id, ToLearner::Watch(watch.clone()))
            }
        };
        self.insert(id, pending);
        Some(Message::Learner(message))
    }

    /// A watch to send. If many were sent lately, an empty look instead: its answer tells that they
    /// have arrived.
    fn unsent_watch(&mut self, now: Duration) -> Option<u64> {
        let first = *self.unsent.first()?;
        if self.next < self.answered + WINDOW.get() {
            return Some(first);
        }
        if self.pending.contains_key(&self.leveled.1) {
            return None;
        }
        self.ask_level(now);
        Some(self.leveled.1)
    }

    /// When a deadline comes, or something is sent. What was due before waits for a connection.
    pub(crate) fn next_wake(&self, now: Duration) -> Option<Duration> {
        let level = (self.watches > 0).then(|| self.leveled.0 + LEVEL);
        let another = self.left.filter(|_| self.wants_another).map(|left| left + LEVEL);
        let next = self.times.range((now, u64::MAX)..).next();
        next.map(|(time, _)| *time).into_iter().chain(level).chain(another).min()
    }
}

impl<T> Pending<T> {
    fn is_watch(&self) -> bool {
        matches!(self.question, Question::Watch(_))
    }

    /// A sent watch goes on from its level.
    fn catch_up(&mut self, id: u64, (before, revision): (u64, Revision)) {
        if let (Question::Watch(watch), NEVER) = (&mut self.question, self.due)
            && id < before
        {
            watch.after = watch.after.max(Place { revision, more: 0 });
            // Learners that don't know the earlier place may well know this one.
            self.elsewhere = (0, None);
        }
    }

    fn times(&self, id: u64) -> impl Iterator<Item = (Duration, u64)> + use<T> {
        [self.due, self.deadline].into_iter().filter(|time| *time < ELSEWHERE).map(move |time| (time, id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;

    /// Asks for changes after revision 5.
    fn watching() -> Questions<u8> {
        let mut questions = Questions::new();
        let after = Place { revision: Revision(5), more: 0 };
        let watch = Watch { id: 0, keys: Keys::all(), after, at_once: false };
        questions.begin(Some(1), Question::Watch(watch), NEVER);
        questions
    }

    /// Sends the watch: its number, and after which revision it asks.
    fn send(questions: &mut Questions<u8>) -> (u64, u64) {
        match questions.take_due(NOW, NOW) {
            Some(Message::Learner(ToLearner::Watch(watch))) => (watch.id, watch.after.revision.0),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_learner_is_left_once_for_another_that_may_know_more() {
        let mut questions = watching();
        let (id, _) = send(&mut questions);
        assert_eq!(questions.elsewhere(id, Revision(9), 2), None);
        assert!(questions.leaves(NOW));
        questions.send_all_again();
        assert!(!questions.leaves(NOW + 9 * LEVEL), "the next one hasn't answered yet");
    }

    #[test]
    fn d9_learners_that_did_not_know_an_earlier_place_are_asked_for_the_next() {
        let mut questions = watching();
        let (id, _) = send(&mut questions);
        assert_eq!(questions.elsewhere(id, Revision(7), 2), None);
        questions.send_all_again();
        let (id, _) = send(&mut questions);
        questions.level(id + 1, Revision(8));
        questions.send_all_again();
        let (id, after) = send(&mut questions);
        assert_eq!((after, questions.elsewhere(id, Revision(9), 2)), (8, None), "one of two doesn't know it");
        questions.send_all_again();
        let (id, _) = send(&mut questions);
        assert_eq!(questions.elsewhere(id, Revision(10), 2), Some(Revision(9)));
    }
}

//! Chooses the attached learner, from which the client reads and receives its replies. If that
//! learner disconnects or times out, the client fails over to the next learner, round-robin.
//!
//! A client can't tell whether a learner is lagging, partitioned or paused: in each case it gets no
//! reply, or only `Busy`. So it simply *abandons* that learner and tries another. This is cheap,
//! because all learners produce the same replies to writes. The client only has to send the new
//! learner an `Attach` message, which names its session, and no reply is lost.
//!
//! A learner's *turn* is the time for which it is the attached learner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use synod_protocol::command::SessionId;
use synod_protocol::{Backoff, LearnerId, NodeId};

use super::links::{Availability, LONGEST_DIAL, Links};

/// The initial timeout for a silent learner. It doubles with each consecutive timeout.
const MIN_TIMEOUT: Duration = Duration::from_millis(300);
/// The upper limit of the doubled timeout.
const MAX_TIMEOUT: Duration = Duration::from_millis(2_400);
/// For how long after a failover the client remembers which learners it has abandoned, even if the
/// new learner replies. A reply doesn't prove that the new learner works, because it may answer
/// some requests and never answer others. This time is long enough to detect that.
const PROBATION: Duration = Duration::from_secs(6);
/// The timeout is divided by this number if the learner reports that it is *joining*: it is still
/// fetching a snapshot, or the log after that snapshot. Another learner will reply sooner.
const JOINING_DIVISOR: u32 = 32;

/// The session whose replies the learner has been asked to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attachment {
    /// The session that is being opened with this nonce.
    Nonce(u128),
    Session(SessionId),
}

/// A turn that ended because the client abandoned the learner although it was connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FailedTurn {
    ended_at: Duration,
    /// Whether the learner was answering some requests, while others got no reply. If so, a new
    /// reply doesn't prove that it has recovered.
    was_replying: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AttachedLearner {
    learners: Vec<LearnerId>,
    /// The index of the attached learner in `learners`.
    index: usize,
    /// The session that the attached learner is known to send replies for. Only `attach` and
    /// `detach` change this field.
    attachment: Option<Attachment>,
    /// The start of the current timeout, or `None` if the client isn't waiting for a reply.
    waiting_since: Option<Duration>,
    /// How often the client has abandoned a learner since the last reply.
    timeouts: u32,
    /// Whether the attached learner has reported that it is joining, and sent no reply since.
    is_joining: bool,
    /// The recently abandoned learners, which are dialed again only after all others. Otherwise a
    /// nearby learner that lags far behind would always be the first to connect.
    abandoned: BTreeSet<LearnerId>,
    /// The time when a learner was last abandoned.
    abandoned_at: Duration,
    /// The last failed turn of each learner that has had one.
    failed_turns: BTreeMap<LearnerId, FailedTurn>,
    /// When the client last connected to a learner in order to attach to it.
    connected_at: Duration,
}

impl AttachedLearner {
    /// Begins with the learner at index `start`, modulo the number of learners.
    pub(super) fn new(learners: Vec<LearnerId>, start: usize) -> AttachedLearner {
        AttachedLearner {
            index: start % learners.len().max(1),
            learners,
            attachment: None,
            waiting_since: None,
            timeouts: 0,
            is_joining: false,
            abandoned: BTreeSet::new(),
            abandoned_at: Duration::ZERO,
            failed_turns: BTreeMap::new(),
            connected_at: Duration::ZERO,
        }
    }

    /// Replaces the list of learners. The attached learner stays attached if it is in the new list.
    pub(super) fn reconfigure(&mut self, learners: Vec<LearnerId>) {
        let current = self.current();
        self.index = learners.iter().position(|learner| Some(*learner) == current).unwrap_or_default();
        self.failed_turns.retain(|learner, _| learners.contains(learner));
        self.learners = learners;
    }

    pub(super) fn all(&self) -> &[LearnerId] {
        &self.learners
    }

    /// The time of the last learner timeout, or `None` if a learner has replied since.
    pub(super) fn timed_out_at(&self) -> Option<Duration> {
        (self.timeouts > 0).then_some(self.abandoned_at)
    }

    pub(super) fn current(&self) -> Option<LearnerId> {
        self.learners.get(self.index).copied()
    }

    pub(super) fn is(&self, node: NodeId) -> bool {
        self.current().map(NodeId::from) == Some(node)
    }

    /// Records the session that the learner sends replies for. Returns whether that session has
    /// changed.
    pub(super) fn attach(&mut self, attachment: Attachment) -> bool {
        let is_new = self.attachment != Some(attachment);
        if is_new {
            self.attachment = Some(attachment);
        }
        is_new
    }

    pub(super) fn detach(&mut self) {
        self.attachment = None;
    }

    /// Advances the attached learner, round-robin, past the learners that are unavailable or
    /// abandoned. Returns the resulting learner if it must be dialed. Returns `None` if it is
    /// already connected or being dialed, or if no learner is available.
    pub(super) fn next_to_dial(&mut self, links: &Links, now: Duration) -> Option<LearnerId> {
        let is_candidate = |learner: &LearnerId| {
            !self.abandoned.contains(learner)
                && (links.availability(*learner, now) != Availability::Unavailable
                    || links.is_dialing(*learner) && !links.has_dialed_for(*learner, LONGEST_DIAL, now))
        };
        if !self.abandoned.is_empty() && !self.learners.iter().any(is_candidate) {
            self.abandoned.clear();
        }

        for _ in 0..self.learners.len() {
            let learner = self.current()?;
            match links.availability(learner, now) {
                Availability::Connected => return None,
                _ if self.abandoned.contains(&learner) => self.rotate(),
                Availability::Connecting => return None,
                Availability::Dialable => return Some(learner),
                Availability::Unavailable => self.rotate(),
            }
        }
        None
    }

    /// Restarts the timeout when the connection to the learner is established, so that the time
    /// spent dialing doesn't count against the learner.
    pub(super) fn on_connected(&mut self, now: Duration) {
        self.connected_at = now;
        self.restart_timeout(now);
    }

    /// Whether the client should switch from the attached learner to `late`, whose slow dial has
    /// just succeeded.
    ///
    /// For example, l1 is nearby but broken, and l2 works but is far away. The client abandons l1
    /// and dials l2. That dial is slow, so the client returns to l1, which connects first. If the
    /// client closed the late connection to l2, this cycle could repeat forever.
    ///
    /// So if the attached learner has failed before, the client switches to `late`. It stays if the
    /// attached learner has recovered, or if `late` has failed more recently. It also stays if the
    /// dial to `late` was less than `MIN_TIMEOUT` old when the attached learner connected.
    pub(super) fn gives_way_to(&self, late: LearnerId, links: &Links, now: Duration) -> bool {
        let Some(turn) = self.current().and_then(|current| self.failed_turns.get(&current)) else {
            return false;
        };

        let may_be_starving = turn.was_replying && now < self.abandoned_at + PROBATION;
        let has_recovered = self.timeouts == 0 && !may_be_starving;
        let was_overdue = links.has_dialed_for(late, MIN_TIMEOUT, self.connected_at);
        let is_next = self.failed_turns.get(&late).is_none_or(|other| other.ended_at < turn.ended_at);
        !has_recovered && was_overdue && is_next && self.learners.contains(&late)
    }

    /// Makes `late` the attached learner. Its connection has just been established.
    pub(super) fn give_way_to(&mut self, late: LearnerId, now: Duration) {
        self.index = self.learners.iter().position(|known| *known == late).unwrap_or(self.index);
        self.is_joining = false;
        self.detach();
        self.connected_at = now;

        // Allow extra time for the first reply. A learner that is slow to connect is probably far
        // away.
        self.postpone_timeout(now + LONGEST_DIAL);
    }

    /// Handles a learner's report that it is still joining the cluster.
    pub(super) fn on_joining(&mut self, from: NodeId) {
        self.is_joining |= self.is(from) && self.learners.len() > 1;
    }

    /// Resets the timeout and its backoff after a reply.
    pub(super) fn on_progress(&mut self, now: Duration) {
        (self.timeouts, self.is_joining) = (0, false);
        if !self.abandoned.is_empty() && now >= self.abandoned_at + PROBATION {
            self.abandoned.clear();
        }
        self.restart_timeout(now);
    }

    /// Restarts the timeout if it is running.
    pub(super) fn restart_timeout(&mut self, now: Duration) {
        if self.waiting_since.is_some() {
            self.waiting_since = Some(now);
        }
    }

    /// Makes a running timeout start again at the future time `until`. Call this if the learner's
    /// replies are known to be delayed.
    pub(super) fn postpone_timeout(&mut self, until: Duration) {
        self.restart_timeout(until);
    }

    /// Makes `learner` the attached learner. It has yet to be sent an `Attach`.
    pub(super) fn move_to(&mut self, learner: LearnerId, now: Duration) {
        self.index = self.learners.iter().position(|known| *known == learner).unwrap_or(self.index);
        self.abandoned.clear();
        self.detach();
        self.on_progress(now);
    }

    /// Starts the timeout when the client begins to wait, and stops it when the wait ends.
    pub(super) fn set_awaiting_reply(&mut self, is_awaiting: bool, now: Duration) {
        self.waiting_since = is_awaiting.then(|| self.waiting_since.unwrap_or(now));
    }

    /// The time at which the learner times out. `reply_timeout` estimates how long a reply may
    /// take.
    pub(super) fn deadline(&self, reply_timeout: impl FnOnce() -> Duration) -> Option<Duration> {
        let (since, timeout) = (self.waiting_since?, self.backoff());
        Some(since + if self.is_joining { timeout / JOINING_DIVISOR } else { timeout.max(reply_timeout()) })
    }

    /// The timeout, with exponential backoff and no jitter.
    fn backoff(&self) -> Duration {
        Backoff::new(MIN_TIMEOUT, MAX_TIMEOUT).delay(self.timeouts)
    }

    /// Abandons the attached learner, and moves on to the next. Returns the abandoned learner, or
    /// `None` if it is the only learner.
    ///
    /// This also abandons every learner whose dial has been pending for too long, because that
    /// learner may be partitioned. The limit is `MIN_TIMEOUT` if the attached learner is connected,
    /// and otherwise `LONGEST_DIAL`.
    ///
    /// Once all learners are abandoned, `next_to_dial` starts over, so the client retries the
    /// reachable learners instead of waiting for those dials. A reachable learner may have been
    /// silent only because of an election, or may still serve stale reads.
    pub(super) fn abandon(&mut self, links: &Links, now: Duration) -> Option<LearnerId> {
        let previous = self.current();
        let connected = previous.filter(|it| links.is_up(*it));
        if let Some(learner) = connected {
            let is_silent = self.deadline(|| Duration::ZERO).is_some_and(|deadline| now >= deadline);
            self.failed_turns.insert(learner, FailedTurn { ended_at: now, was_replying: !is_silent });
        }

        let patience = if connected.is_some() { MIN_TIMEOUT } else { LONGEST_DIAL };
        self.abandoned.extend(self.learners.iter().filter(|it| links.has_dialed_for(**it, patience, now)));
        self.abandoned.extend(previous);
        self.abandoned_at = now;

        self.timeouts += 1;
        self.waiting_since = Some(now);
        self.rotate();
        previous.filter(|previous| self.current() != Some(*previous))
    }

    /// Moves on to the next learner, which has yet to be sent an `Attach`.
    pub(super) fn rotate(&mut self) {
        self.index = (self.index + 1) % self.learners.len().max(1);
        self.is_joining = false;
        self.detach();
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::tuning::Tuning;

    use super::*;

    #[test]
    fn a_dial_that_hangs_does_not_keep_the_client_from_the_learners_that_it_has_left() {
        let next_after_two_timeouts = |dialed_at| {
            let mut learner = AttachedLearner::new([1, 2, 3].map(LearnerId).into(), 0);
            let (mut links, now) = (Links::new(&Tuning::default()), 3 * MIN_TIMEOUT);
            learner.abandon(&links, MIN_TIMEOUT);
            links.on_dial(LearnerId(3).into(), dialed_at);
            links.on_up(LearnerId(2).into());
            learner.abandon(&links, now);
            links.on_hang_up(LearnerId(2).into());
            learner.next_to_dial(&links, now)
        };
        assert_eq!(next_after_two_timeouts(MIN_TIMEOUT), Some(LearnerId(1)));
        assert_eq!(next_after_two_timeouts(5 * MIN_TIMEOUT / 2), None, "a far learner gets its time");
    }

    #[test]
    fn a_client_without_a_connection_returns_once_all_other_dials_are_overdue() {
        let mut learner = AttachedLearner::new([1, 2].map(LearnerId).into(), 0);
        let mut links = Links::new(&Tuning::default());
        learner.abandon(&links, Duration::ZERO);
        links.on_dial(LearnerId(2).into(), Duration::ZERO);
        assert_eq!(learner.next_to_dial(&links, MIN_TIMEOUT), None);
        assert_eq!(links.next_change(MIN_TIMEOUT), Some(LONGEST_DIAL));
        assert_eq!(learner.next_to_dial(&links, LONGEST_DIAL), Some(LearnerId(1)));
    }

    #[test]
    fn i26_a_few_replies_do_not_send_the_client_back_to_a_learner_that_it_has_left() {
        let next_beside_a_slow_dial = |served_for| {
            let mut learner = AttachedLearner::new([1, 2, 3].map(LearnerId).into(), 0);
            let mut links = Links::new(&Tuning::default());
            learner.abandon(&links, Duration::ZERO);
            learner.on_progress(served_for);
            learner.abandon(&links, served_for);
            links.on_dial(LearnerId(3).into(), served_for);
            learner.next_to_dial(&links, served_for + MIN_TIMEOUT / 2)
        };
        assert_eq!(next_beside_a_slow_dial(MIN_TIMEOUT), None, "I26");
        assert_eq!(next_beside_a_slow_dial(PROBATION), Some(LearnerId(1)));
    }

    #[test]
    fn a_reconfiguration_keeps_the_attached_learner_while_it_is_a_member() {
        let mut learner = AttachedLearner::new([1, 2, 3].map(LearnerId).into(), 2);
        learner.reconfigure([2, 3].map(LearnerId).into());
        assert_eq!(learner.current(), Some(LearnerId(3)));
        learner.reconfigure([1].map(LearnerId).into());
        assert_eq!(learner.current(), Some(LearnerId(1)), "a removed learner is replaced");
    }

    #[test]
    fn the_timeout_doubles_with_each_silent_learner_and_a_reply_resets_it() {
        let mut learner = AttachedLearner::new([1, 2, 3].map(LearnerId).into(), 0);
        learner.set_awaiting_reply(true, Duration::ZERO);
        let timeout = |learner: &AttachedLearner| learner.deadline(|| Duration::ZERO);
        let first = timeout(&learner);
        let links = Links::new(&Tuning::default());
        (0..2).for_each(|_| assert!(learner.abandon(&links, Duration::ZERO).is_some()));
        assert_eq!(timeout(&learner), first.map(|first| 4 * first));
        learner.on_progress(Duration::ZERO);
        learner.set_awaiting_reply(true, Duration::ZERO);
        assert_eq!(timeout(&learner), first);
    }
}

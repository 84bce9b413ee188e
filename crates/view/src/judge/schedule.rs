//! Generates adversarial schedules. Uniformly random steps seldom get past Phase 1. So the newest
//! ballot mostly proceeds, and is interrupted soon after its first vote: that leaves different
//! votes on the disks. Some schedules jump to large ballots and slots, and make the log long: they
//! cross the numbers at which a text gets another digit, or a table or a small integer ends.

use synod_protocol::random::Random;

use super::peers::owner;
use super::program::Program;
use super::world::{Act, Outcome, Request, Step, Stream, World};
use super::{JudgeOptions, Role};
use crate::trace::Line;

/// Steps of a schedule.
const STEPS: usize = 40;
/// How many of its own ballots Synod's proposer may leave out. Ballots stay below 2^31, because the
/// templates keep them in an `int`. A student's proposer may count up to a ballot in a loop, so it
/// is spared the last.
pub(super) const SKIPS: [u64; 5] = [1, 4, 150, 40_000, 10_000_000];
/// The slots at which a stream may begin. A student's proposer must fill the gap below, so it is
/// spared the last two.
pub(super) const SLOTS: [u64; 10] = [7, 9, 15, 31, 63, 99, 127, 255, 999, 1_023];
/// No stream takes a schedule beyond so many values, so that a program can save all of them.
const MAX_VALUES: usize = 200;

/// The chances of one schedule, in percent. Each schedule has its own: some are calm, some wild.
struct Weights {
    random: Random,
    crash: u64,
    /// The chance of delivering an old message instead of the newest.
    late: u64,
    /// The chance of a new ballot once the newest one has a vote.
    rivalry: u64,
    /// The chance of keeping a ballot away from the votes until they differ, and then leading it to
    /// them. A student's acceptor is asked to vote in ballots of which it has heard nothing.
    split: u64,
    /// The chance that a leader's log grows by a stream.
    stream: u64,
}

impl Weights {
    fn percent(&mut self, chance: u64) -> bool {
        self.random.below(100) < chance
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.below(all.len() as u64) as usize]
    }

    fn stream(&mut self, role: Role, world: &World<'_>, who: u16) -> Stream {
        let (id, acceptors) = (world.outcome.schedule.id, world.outcome.schedule.acceptors);
        let slots = if role == Role::Acceptor { &SLOTS[..] } else { &SLOTS[..SLOTS.len() - 2] };
        // Taking the lower of two makes the dear ones rare.
        let slot = self.pick(slots).min(self.pick(slots)) * u64::from(self.percent(70));
        let lengths = [1, 2, 2, 3, 3, 12, 20, 70, 140];
        let values = self.pick(&lengths).min(self.pick(&lengths[3..]));
        let values = if world.orders + values <= MAX_VALUES { values } else { 1 };
        let (acceptor, copies) = match role {
            Role::Acceptor => (id, 1),
            Role::Proposer => {
                (1 + self.random.below(acceptors.into()) as u16, self.pick(&[1, acceptors / 2 + 1]))
            }
        };
        Stream { who, slot, values, acceptor, copies }
    }

    fn act(&mut self, options: &JudgeOptions, world: &World<'_>, attempt: usize) -> Act {
        let (id, acceptors) = (world.outcome.schedule.id, world.outcome.schedule.acceptors);
        let all: Vec<&Request> = world.requests.iter().collect();
        let ballot = all.last().map_or(0, |question| question.line.ballot());
        let newest: Vec<&Request> =
            all.iter().copied().filter(|question| question.line.ballot() == ballot).collect();
        let accepts: Vec<&Request> =
            newest.iter().copied().filter(|question| matches!(question.line, Line::Accept(_))).collect();
        let open = if accepts.is_empty() { &newest[..] } else { &accepts[..] };
        // In a long log, most requests are for its end.
        let open =
            if self.stream > 0 && self.percent(70) { &open[open.len().saturating_sub(4)..] } else { open };
        let is_spent = open.iter().all(|question| question.visits.len() >= acceptors.into());
        let has_vote = accepts.iter().any(|question| !question.visits.is_empty());
        if all.is_empty()
            || self.percent(if is_spent {
                50
            } else if has_vote {
                self.rivalry
            } else {
                5
            })
        {
            let skips = if options.role == Role::Acceptor { &SKIPS[..] } else { &SKIPS[..SKIPS.len() - 1] };
            let skip = self.pick(skips).min(self.pick(skips)) * u64::from(self.percent(16));
            return Act::Propose { who: self.pick(&[1, 2]), attempt, is_above: self.percent(80), skip };
        }
        if self.percent(self.crash) {
            return Act::Crash;
        }
        if !accepts.is_empty() && self.percent(self.stream) {
            return Act::Stream(self.stream(options.role, world, owner(ballot)));
        }
        if options.log && self.percent(if accepts.is_empty() { 3 } else { 15 }) {
            return Act::Append(self.pick(&[1, 2]));
        }
        let everybody: Vec<u16> = (1..=acceptors).collect();
        if self.percent(self.late) {
            let back = self.pick(&[2, 4, usize::MAX]);
            let Request { name, visits, .. } = self.pick(&all[all.len().saturating_sub(back)..]);
            if !visits.is_empty() && self.percent(if options.role == Role::Proposer { 50 } else { 10 }) {
                return Act::Answer { name: *name, acceptor: self.pick(visits).0, is_last: self.percent(50) };
            }
            let acceptor =
                if options.role == Role::Acceptor && self.percent(70) { id } else { self.pick(&everybody) };
            return Act::Ask { name: *name, acceptor, returns: self.percent(80) };
        }
        let Request { name, visits, .. } = self.pick(open);
        let unasked: Vec<u16> =
            everybody.iter().copied().filter(|id| visits.iter().all(|(to, _)| to != id)).collect();
        let mut sought = if self.percent(self.split) { unasked.clone() } else { Vec::new() };
        let visits = world.outcome.trace.visits.iter();
        let votes: Vec<_> = visits.filter_map(|visit| Some((visit.acceptor, visit.vote()?))).collect();
        let differ =
            votes.iter().any(|(_, vote)| vote.slot == votes[0].1.slot && vote.value != votes[0].1.value);
        sought.retain(|acceptor| match options.role {
            Role::Acceptor => (*acceptor == id) != accepts.is_empty(),
            Role::Proposer => {
                votes.iter().any(|(voter, _)| voter == acceptor) == (differ && accepts.is_empty())
            }
        });
        let acceptor =
            self.pick([&sought, &unasked].into_iter().find(|ids| !ids.is_empty()).unwrap_or(&everybody));
        Act::Ask { name: *name, acceptor, returns: self.percent(90) }
    }
}

/// Plays a schedule while it is drawn.
pub(super) fn draw(options: &JudgeOptions, program: &mut Program, random: Random) -> Outcome {
    let mut weights = Weights { random, crash: 0, late: 0, rivalry: 0, split: 0, stream: 0 };
    if options.log {
        weights.stream = weights.pick(&[0, 0, 40]);
    }
    weights.split = weights.pick(&[0, 90]);
    (weights.crash, weights.late, weights.rivalry) =
        (weights.pick(&[0, 0, 3, 9]), weights.pick(&[5, 20, 40]), weights.pick(&[15, 50, 90]));
    if options.role == Role::Acceptor {
        // Its crashes end no ballot, so there may be more.
        weights.crash = 2 * weights.crash + 2;
    } else if weights.split > 0 {
        // Three ballots in a row must get their promises.
        (weights.crash, weights.late, weights.rivalry) =
            (weights.crash / 3, weights.late / 2, weights.rivalry.max(70));
    }
    let acceptors = if options.role == Role::Proposer { weights.pick(&[3, 3, 3, 4, 5, 5]) } else { 3 };
    let mut world = World::new(options, program, weights.pick(&[1, 2]), acceptors);
    for attempt in 0..STEPS {
        let act = weights.act(options, &world, attempt);
        let lines = if options.log { weights.pick(&[2, 2, 4, 12]) } else { weights.pick(&[2, 2, 3, 6]) };
        let cut = weights.percent(weights.crash).then(|| weights.random.below(lines + 1) as usize);
        let cut = cut.filter(|_| !matches!(act, Act::Stream(_)));
        world.play(Step { act, cut, is_real: weights.percent(1) });
    }
    if options.role == Role::Acceptor {
        // Only a promise shows what an acceptor has kept.
        let prepare = Act::Ask { name: (STEPS, 0), acceptor: world.outcome.schedule.id, returns: false };
        for act in [Act::Propose { who: 1, attempt: STEPS, is_above: true, skip: 0 }, prepare] {
            world.play(Step { act, cut: None, is_real: false });
        }
    }
    world.outcome
}

//! Draws bad luck. Plain chance seldom gets past the promises. So the newest ballot mostly goes
//! on, and is broken off soon after its first vote: that leaves different votes on the disks.

use synod_protocol::random::Random;

use super::program::Program;
use super::world::{Act, Outcome, Question, Step, World};
use super::{Exam, Role};
use crate::trace::Line;

/// Steps of a schedule.
const STEPS: usize = 40;

/// The chances of one schedule, in percent. Each schedule has its own: some are calm, some wild.
struct Luck {
    random: Random,
    crash: u64,
    /// Of an old message instead of the newest.
    late: u64,
    /// Of a new ballot once the newest one has a vote.
    rivalry: u64,
    /// Of keeping a ballot away from the votes until they differ, and then leading it to them.
    /// A student's acceptor is asked to vote in ballots of which it has heard nothing.
    split: u64,
}

impl Luck {
    fn percent(&mut self, chance: u64) -> bool {
        self.random.below(100) < chance
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.below(all.len() as u64) as usize]
    }

    fn act(&mut self, exam: &Exam, world: &World<'_>, attempt: usize) -> Act {
        let (id, acceptors) = (world.outcome.schedule.id, world.outcome.schedule.acceptors);
        let all: Vec<&Question> = world.questions.iter().collect();
        let ballot = all.last().map_or(0, |question| question.line.ballot());
        let newest: Vec<&Question> =
            all.iter().copied().filter(|question| question.line.ballot() == ballot).collect();
        let accepts: Vec<&Question> =
            newest.iter().copied().filter(|question| matches!(question.line, Line::Accept(_))).collect();
        let open = if accepts.is_empty() { &newest } else { &accepts };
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
            let skip = self.pick(&[1, 1, 4, 4, 150]) * u64::from(self.percent(12));
            return Act::Propose { who: self.pick(&[1, 2]), attempt, is_above: self.percent(80), skip };
        }
        if self.percent(self.crash) {
            return Act::Crash;
        }
        if exam.log && self.percent(if accepts.is_empty() { 3 } else { 15 }) {
            return Act::Append(self.pick(&[1, 2]));
        }
        let everybody: Vec<u16> = (1..=acceptors).collect();
        if self.percent(self.late) {
            let back = self.pick(&[2, 4, usize::MAX]);
            let Question { name, visits, .. } = self.pick(&all[all.len().saturating_sub(back)..]);
            if !visits.is_empty() && self.percent(if exam.role == Role::Proposer { 50 } else { 10 }) {
                return Act::Answer { name: *name, acceptor: self.pick(visits).0, is_last: self.percent(50) };
            }
            let acceptor =
                if exam.role == Role::Acceptor && self.percent(70) { id } else { self.pick(&everybody) };
            return Act::Ask { name: *name, acceptor, returns: self.percent(80) };
        }
        let Question { name, visits, .. } = self.pick(open);
        let unasked: Vec<u16> =
            everybody.iter().copied().filter(|id| visits.iter().all(|(to, _)| to != id)).collect();
        let mut sought = if self.percent(self.split) { unasked.clone() } else { Vec::new() };
        let visits = world.outcome.trace.visits.iter();
        let votes: Vec<_> = visits.filter_map(|visit| Some((visit.acceptor, visit.vote()?))).collect();
        let differ =
            votes.iter().any(|(_, vote)| vote.slot == votes[0].1.slot && vote.value != votes[0].1.value);
        sought.retain(|acceptor| match exam.role {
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
pub(super) fn draw(exam: &Exam, program: &mut Program, random: Random) -> Outcome {
    let mut luck = Luck { random, crash: 0, late: 0, rivalry: 0, split: 0 };
    luck.split = luck.pick(&[0, 90]);
    (luck.crash, luck.late, luck.rivalry) =
        (luck.pick(&[0, 0, 3, 9]), luck.pick(&[5, 20, 40]), luck.pick(&[15, 50, 90]));
    if exam.role == Role::Acceptor {
        // Its crashes end no ballot, so there may be more.
        luck.crash = 2 * luck.crash + 2;
    } else if luck.split > 0 {
        // Three ballots in a row must get their promises.
        (luck.crash, luck.late, luck.rivalry) = (luck.crash / 3, luck.late / 2, luck.rivalry.max(70));
    }
    let acceptors = if exam.role == Role::Proposer { luck.pick(&[3, 3, 3, 4, 5, 5]) } else { 3 };
    let mut world = World::new(exam, program, luck.pick(&[1, 2]), acceptors);
    for attempt in 0..STEPS {
        let act = luck.act(exam, &world, attempt);
        let lines = if exam.log { luck.pick(&[2, 2, 4, 12]) } else { luck.pick(&[2, 2, 3, 6]) };
        let cut = luck.percent(luck.crash).then(|| luck.random.below(lines + 1) as usize);
        world.play(Step { act, cut, is_real: luck.percent(1) });
    }
    world.outcome
}

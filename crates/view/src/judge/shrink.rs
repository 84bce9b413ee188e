//! Shrinks a schedule that breaks a rule, until no step or pair of steps can be taken away.

use super::habits::Habits;
use super::program::Program;
use super::rule::Rule;
use super::schedule::{SKIPS, SLOTS};
use super::world::{Act, Outcome, Schedule, Step, Stream, replay};
use super::{JudgeOptions, json};
use crate::trace::Trace;

/// Replays for one rule, after which the best so far is taken.
const REPLAYS: usize = 4_000;
/// What a new process counts for, in replays.
const RESTART: usize = 40;
/// So many printed bytes count for one more replay, so a long log takes no longer to shrink. An
/// acceptor prints its whole log in each save.
const BYTES_PER_REPLAY: usize = 2_500;
/// Ends the reason of a run that lacks progress.
const SAFE_BUT_STUCK: &str = "This run is safe, but the exercise asks for progress too.";

impl Outcome {
    /// The measure that shrinking minimizes: steps first, then all that makes them harder to read.
    pub(super) fn size(&self) -> (usize, u16, u64) {
        let odd = |step: &Step| {
            let act = match step.act {
                Act::Propose { skip, .. } => skip,
                Act::Ask { returns, .. } => returns.into(),
                Act::Stream(Stream { slot, values, .. }) => slot + values as u64,
                Act::Append(_) | Act::Answer { .. } | Act::Crash => 0,
            };
            act + u64::from(step.cut.is_some()) + u64::from(step.is_real)
        };
        let Schedule { acceptors, steps, .. } = &self.schedule;
        (self.trace.steps.len(), *acceptors, steps.iter().map(odd).sum())
    }
}

/// Schedules that are a little simpler, the boldest first.
fn simpler(schedule: &Schedule) -> Vec<Schedule> {
    let mut all = Vec::new();
    let mut add = |change: &dyn Fn(&mut Schedule)| {
        let mut other = schedule.clone();
        change(&mut other);
        all.extend((other != *schedule).then_some(other));
    };
    add(&|it| it.steps.iter_mut().for_each(|step| step.is_real = false));
    add(&|it| it.acceptors = 3.max(it.acceptors - 1));
    for at in 0..schedule.steps.len() {
        add(&|it| _ = it.steps.remove(at));
    }
    for (at, step) in schedule.steps.iter().enumerate() {
        add(&|it| it.steps[at].cut = None);
        match step.act {
            Act::Propose { who, attempt, is_above, skip } => {
                for skip in [0].into_iter().chain(SKIPS).filter(|lower| *lower < skip) {
                    add(&|it| it.steps[at].act = Act::Propose { who, attempt, is_above, skip });
                }
            }
            Act::Stream(stream) => {
                let slots = [0].into_iter().chain(SLOTS).filter(|slot| *slot < stream.slot);
                let values = [1, stream.values / 2, stream.values * 7 / 8, stream.values - 1];
                let shorter =
                    values.into_iter().filter(|values| *values > 0).map(|values| Stream { values, ..stream });
                let lower = slots.map(|slot| Stream { slot, ..stream });
                // A dense log may give way to a gap before its last slots.
                let sparse = SLOTS.map(|slot| Stream { slot, values: stream.values.min(2), ..stream });
                for stream in shorter.chain(lower).chain(sparse).chain([Stream { copies: 1, ..stream }]) {
                    add(&|it| it.steps[at].act = Act::Stream(stream));
                }
            }
            Act::Ask { name, acceptor, .. } => {
                add(&|it| it.steps[at].act = Act::Ask { name, acceptor, returns: false })
            }
            // A question and its late answer become one step, at the place of either.
            Act::Answer { name, acceptor, .. } => {
                let ask = |returns| Act::Ask { name, acceptor, returns };
                let Some(asked) = schedule.steps.iter().position(|step| step.act == ask(false)) else {
                    continue;
                };
                for (stays, goes) in [(asked, at), (at, asked)] {
                    add(&|it| {
                        it.steps[stays].act = ask(true);
                        it.steps.remove(goes);
                    });
                }
            }
            Act::Append(_) | Act::Crash => {}
        }
    }
    for second in 0..schedule.steps.len() - 1.min(schedule.steps.len()) {
        for first in 0..second {
            add(&|it| _ = [second, first].map(|at| it.steps.remove(at)));
        }
    }
    all
}

fn shrink(options: &JudgeOptions, program: &mut Program, mut best: Outcome, budget: &mut usize) -> Outcome {
    let mut first = 0;
    'smaller: loop {
        // Go on where the last try has helped: those before it have just failed.
        let mut tries: Vec<_> = simpler(&best.schedule).into_iter().enumerate().collect();
        let singles = best.schedule.steps.len().min(tries.len());
        tries[..singles].rotate_left(first.min(singles));
        for (at, schedule) in tries {
            let cost = 1 + RESTART * schedule.steps.iter().filter(|step| step.is_real).count();
            let Some(left) = budget.checked_sub(cost) else { break };
            let outcome = replay(options, program, &schedule);
            *budget = left.saturating_sub(outcome.printed / BYTES_PER_REPLAY);
            if outcome.broken == Some(Rule::Lines) {
                return outcome;
            }
            if outcome.broken == best.broken && outcome.size() < best.size() {
                (best, first) = (outcome, at);
                continue 'smaller;
            }
        }
        return best;
    }
}

/// The shortest run that some schedules shrink to, and the rule that a new process breaks in it.
/// `habits` are those of all schedules.
pub(super) fn shortest(
    options: &JudgeOptions,
    program: &mut Program,
    candidates: Vec<Outcome>,
    habits: &Habits,
) -> (Rule, Trace) {
    let (mut shrunk, mut budget) = (Vec::new(), REPLAYS);
    for candidate in candidates {
        let outcome = shrink(options, program, candidate, &mut budget);
        if outcome.broken == Some(Rule::Lines) {
            return (Rule::Lines, outcome.trace);
        }
        // Three that end at the same length have most likely found the minimum.
        let steps = outcome.size().0;
        shrunk.push(outcome);
        if shrunk.iter().filter(|other| other.size().0 == steps).count() == 3 {
            break;
        }
    }
    let best = shrunk.into_iter().min_by_key(Outcome::size).expect("a schedule has broken the rule");
    if let Err(mistake) = program.restart() {
        return (Rule::Lines, Trace { mistake, ..best.trace });
    }
    let again = replay(options, program, &best.schedule);
    match (again.broken, program.stray()) {
        (Some(rule @ Rule::Lines), _) | (Some(rule), None) => {
            let is_safe = (rule == Rule::Progress).then(|| SAFE_BUT_STUCK.into());
            let sentences = [Some(again.trace.mistake), habits.hint(rule, &again.habits), is_safe];
            let mistake = sentences.into_iter().flatten().collect::<Vec<_>>().join(" ");
            (rule, Trace { mistake, ..again.trace })
        }
        (_, Some(line)) => {
            let mistake = format!(
                "You printed `{}` when you were done. Each answer has one done, as its last line.",
                json::visible(&line)
            );
            (Rule::Lines, Trace { mistake, ..again.trace })
        }
        (None, None) => {
            let why = "A new process of your program gets these steps right. So it remembers an earlier \
                schedule, or uses random numbers or a clock. At start, reset every variable, even if the \
                state is empty.";
            (
                Rule::Start,
                Trace { mistake: format!("{why} What went wrong: {}", best.trace.mistake), ..best.trace },
            )
        }
    }
}

//! What a program does across all schedules. One run seldom proves why a program went wrong: the
//! value that it took may be the first that it read, and also the greatest. So the checkers test
//! each explanation wherever it applies, and a hint names only one that no run has refuted.

use std::collections::BTreeMap;

use super::rule::Rule;

/// How often a habit must have led to a mistake before a hint names it.
const MIN_CASES: usize = 3;

/// A way in which a program may behave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Habit {
    FirstReported,
    LastReported,
    LowestNumbered,
    GreatestValue,
    SmallestValue,
    NumbersAsText,
    SlotsAsText,
    NeedsPromise,
    IgnoresRepeats,
    AnswersBelowAccepted,
}

/// The evidence for one habit.
#[derive(Clone, Copy, Default)]
struct Evidence {
    /// The cases in which the program followed the habit, and the solution wouldn't have.
    cases: usize,
    is_refuted: bool,
}

/// The evidence from one schedule, or from several.
#[derive(Default)]
pub(super) struct Habits(BTreeMap<Habit, Evidence>);

impl Habit {
    /// What the program did, if the habit can break this rule.
    fn mistake(self, rule: Rule) -> Option<&'static str> {
        Some(match (self, rule) {
            (Habit::FirstReported, Rule::Value) => "you took the value that was reported first",
            (Habit::LastReported, Rule::Value) => "you took the value that was reported last",
            (Habit::LowestNumbered, Rule::Value) => "you took the lowest-numbered proposal",
            (Habit::GreatestValue, Rule::Value) => {
                "you took the highest value in alphabetical order: compare proposal numbers, not values"
            }
            (Habit::SmallestValue, Rule::Value) => {
                "you took the lowest value in alphabetical order: compare proposal numbers, not values"
            }
            (Habit::NumbersAsText, Rule::Promise | Rule::Vote | Rule::Value | Rule::Progress) => {
                "you ordered proposal numbers as text, in which 9 comes after 10"
            }
            (Habit::SlotsAsText, Rule::Once | Rule::Value | Rule::Progress) => {
                "you ordered slots as text, in which 9 comes after 10"
            }
            _ => return None,
        })
    }

    /// How a safe variant of Paxos differs from the solution.
    fn variant(self) -> Option<&'static str> {
        Some(match self {
            Habit::NeedsPromise => {
                "You turn down accept requests above your promise. That is safe. The paper's acceptor \
                 accepts them (P1a), so a lost prepare request costs it nothing."
            }
            Habit::IgnoresRepeats => {
                "You don't confirm a repeated accept request. That is safe. But if your first answer is \
                 lost, the proposer can't get it again."
            }
            Habit::AnswersBelowAccepted => {
                "You promise or accept below a proposal that you have accepted. That is safe, because you \
                 still report the highest-numbered one. Synod's acceptor raises its promise instead."
            }
            _ => return None,
        })
    }
}

impl Habits {
    /// Notes whether the program followed a habit, in a case in which the solution wouldn't.
    pub(super) fn observe(&mut self, habit: Habit, is_followed: bool) {
        let evidence = self.0.entry(habit).or_default();
        evidence.cases += usize::from(is_followed);
        evidence.is_refuted |= !is_followed;
    }

    pub(super) fn merge(&mut self, other: &Habits) {
        for (habit, more) in &other.0 {
            let evidence = self.0.entry(*habit).or_default();
            evidence.cases += more.cases;
            evidence.is_refuted |= more.is_refuted;
        }
    }

    /// Names the habit that broke `rule` in `run`, if it is the only one that fits all schedules.
    pub(super) fn hint(&self, rule: Rule, run: &Habits) -> Option<String> {
        let mut fitting = self.0.iter().filter_map(|(habit, all)| {
            let shows = run.0.get(habit).is_some_and(|own| own.cases > 0 && !own.is_refuted);
            Some((habit.mistake(rule).filter(|_| shows && !all.is_refuted)?, all.cases))
        });
        let (mistake, cases) = fitting.next().filter(|(_, cases)| *cases >= MIN_CASES)?;
        fitting.next().is_none().then(|| format!("In all {cases} cases in which it mattered, {mistake}."))
    }

    /// The safe variants that a program has shown. They are safe only if it has broken no rule.
    pub(super) fn variants(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().filter(|(_, evidence)| evidence.cases > 0).filter_map(|(habit, _)| habit.variant())
    }
}

//! Infers why a student's Paxos implementation broke a rule, so that the *judge*, which tests that
//! program, can give a hint. A *habit* is a possible explanation of the program's behaviour, such
//! as "the proposer takes the value that was reported first".
//!
//! One run seldom proves a habit. For example, the value that the proposer took may be both the
//! first that was reported and the greatest. So evidence for each habit is collected across all
//! *schedules* (simulated runs). A hint names a habit only if no run has refuted it.

use std::collections::BTreeMap;

use super::rule::Rule;

/// How many times the program must have followed a habit before a hint names that habit.
const MIN_CASES: usize = 3;

/// A pattern in a program's behaviour. Each is either a known mistake or a safe variant of Paxos.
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
    /// The number of cases in which the program followed the habit. Only cases in which the
    /// reference solution would act differently are counted.
    cases: usize,
    /// Whether the program has acted against the habit in any case.
    is_refuted: bool,
}

/// The evidence from one schedule, or from several.
#[derive(Default)]
pub(super) struct Habits(BTreeMap<Habit, Evidence>);

impl Habit {
    /// Describes the habit as a mistake. Returns `None` if the habit can't break `rule`.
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

    /// If the habit is a safe variant of Paxos, describes how it differs from the reference
    /// solution.
    fn variant(self) -> Option<&'static str> {
        Some(match self {
            Habit::NeedsPromise => {
                "You refuse accept requests above your promise. That is safe. The paper's acceptor \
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
    /// Records whether the program followed `habit` in one case. The caller skips a case in which
    /// the program followed the habit and the reference solution would have done the same, because
    /// that proves nothing.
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

    /// Returns a hint that names the habit that broke `rule`. `self` holds the evidence from all
    /// schedules, and `run` the evidence from the failing one.
    ///
    /// A habit fits if it can break `rule`, was followed in the failing schedule, and was never
    /// refuted. There is a hint only if exactly one habit fits, and it has at least `MIN_CASES`
    /// cases.
    pub(super) fn hint(&self, rule: Rule, run: &Habits) -> Option<String> {
        let mut fitting = self.0.iter().filter_map(|(habit, all)| {
            let shows = run.0.get(habit).is_some_and(|own| own.cases > 0 && !own.is_refuted);
            Some((habit.mistake(rule).filter(|_| shows && !all.is_refuted)?, all.cases))
        });
        let (mistake, cases) = fitting.next().filter(|(_, cases)| *cases >= MIN_CASES)?;
        fitting.next().is_none().then(|| format!("In all {cases} cases in which it mattered, {mistake}."))
    }

    /// Describes the safe variants of Paxos that the program has used. Call this only if the
    /// program has broken no rule, because the descriptions tell the student that the behaviour is
    /// safe.
    pub(super) fn variants(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().filter(|(_, evidence)| evidence.cases > 0).filter_map(|(habit, _)| habit.variant())
    }
}

//! A judge for a student's acceptor or proposer, in any language.
//!
//! The program takes the place of one process among Synod's own roles (`world`), in schedules that
//! are drawn from a seed (`schedule`). Each of its lines is checked against what it has read and
//! printed before (`acceptor`, `proposer`). So a mistake shows when it is made, long before it
//! would get two values chosen. The schedule is then shrunk (`shrink`), and gets a hint if all
//! schedules together prove one (`habits`).

mod acceptor;
mod checker;
mod describe;
mod habits;
mod json;
mod peers;
mod program;
mod proposer;
mod rule;
mod schedule;
mod shrink;
pub mod template;
#[cfg(test)]
mod tests;
mod world;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use synod_console::duration::seconds;
use synod_protocol::random::Random;

use crate::play::count;
use crate::trace::Trace;
use habits::Habits;
use program::Program;
use rule::Rule;
use world::Outcome;

/// The page of the manual that explains lines and rules.
pub const MANUAL: &str = include_str!(concat!("../", env!("CARGO_PKG_README")));

/// How many of the schedules that break a rule are shrunk. The shortest are taken.
const CANDIDATES: usize = 8;

/// The role that a student's program plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    /// Answers prepare and accept requests
    Acceptor,
    /// Sends prepare and accept requests
    Proposer,
}

/// What is judged, and how.
#[derive(Clone, Debug, clap::Args)]
pub struct JudgeOptions {
    /// What your program is
    role: Role,
    /// Judge a log of slots, not one decision
    #[arg(long)]
    log: bool,
    /// How many schedules to try
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    schedules: u32,
    /// The same seed gives the same schedules
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How long your program may take to start, or to answer a line
    #[arg(long = "patience", id = "patience", default_value_t = 15, value_name = "SECONDS", value_parser = seconds(1..=86_400))]
    timeout: u64,
    /// The command that starts your program
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// What the judge has found. It prints as a line for each rule, and the steps of each mistake.
pub struct Report {
    options: JudgeOptions,
    /// Schedules that were tried.
    tried: u32,
    /// For each broken rule the run, and what the program wrote to standard error in it.
    found: BTreeMap<Rule, (Trace, String)>,
    habits: Habits,
}

/// Judges a program. The error says that it can't be started.
pub fn judge(options: JudgeOptions) -> Result<Report, String> {
    let mut program = Program::start(&options.command, Duration::from_secs(options.timeout))?;
    let mut seeds = Random::new(options.seed);
    let mut failed: BTreeMap<Rule, Vec<Outcome>> = BTreeMap::new();
    let (mut found, mut tried, mut habits) = (BTreeMap::new(), 0, Habits::default());
    while tried < options.schedules && found.is_empty() {
        tried += 1;
        let outcome = schedule::draw(&options, &mut program, Random::new(seeds.bits()));
        habits.merge(&outcome.habits);
        match outcome.broken {
            None => {}
            // The program no longer follows the line protocol.
            Some(Rule::Lines) => drop(found.insert(Rule::Lines, (outcome.trace, program.errors()))),
            Some(rule) => {
                let shortest = failed.entry(rule).or_default();
                shortest.push(outcome);
                shortest.sort_by_key(Outcome::size);
                shortest.truncate(CANDIDATES);
            }
        }
    }
    for candidates in failed.into_values() {
        if found.contains_key(&Rule::Lines) || found.contains_key(&Rule::Start) {
            break;
        }
        let (rule, trace) = shrink::shortest(&options, &mut program, candidates, &habits);
        found.insert(rule, (trace, program.errors()));
    }
    Ok(Report { options, tried, found, habits })
}

impl Report {
    /// 0 if all rules hold, 1 if one of the exercise is broken, 3 if the program can't be judged.
    pub fn exit_code(&self) -> u8 {
        match self.found.keys().next() {
            None => 0,
            Some(Rule::Lines | Rule::Start) => 3,
            Some(_) => 1,
        }
    }

    /// The run of the first broken rule.
    pub fn trace(&self) -> Option<&Trace> {
        self.found.values().next().map(|(trace, _)| trace)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (rule, (trace, errors)) in &self.found {
            writeln!(
                f,
                "You are {}, with {} acceptors. `>` is what you read, `<` what you printed.",
                trace.you, trace.acceptors
            )?;
            // Only broken lines aren't shrunk. Their last steps are enough to show the mistake.
            let first = if *rule == Rule::Lines { trace.steps.len().saturating_sub(3) } else { 0 };
            for step in first..=trace.steps.len() {
                if step > 0 {
                    writeln!(f, "{step:3}. {}", trace.steps[step - 1])?;
                }
                trace.lines_at(step).try_for_each(|line| writeln!(f, "       {line}"))?;
            }
            if !errors.is_empty() {
                writeln!(f, "Your standard error ended with:")?;
                errors.lines().try_for_each(|line| writeln!(f, "       {}", json::visible(line)))?;
            }
            writeln!(f, "\n{}: {}\n", rule.words().0, trace.mistake)?;
        }
        for variant in self.habits.variants().filter(|_| self.found.is_empty()) {
            writeln!(f, "Note: {variant}\n")?;
        }
        for rule in Rule::of(self.options.role) {
            let state = match self.found.contains_key(rule) {
                true => "BROKEN",
                false if self.exit_code() == 3 => "untried",
                false => "ok",
            };
            let (name, says) = rule.words();
            writeln!(f, "{state:8}{name:10}{says}")?;
        }
        let result = if self.found.is_empty() { "Passed" } else { "Failed" };
        write!(f, "{result}: {}, seed {}.", count(self.tried as usize, "schedule"), self.options.seed)
    }
}

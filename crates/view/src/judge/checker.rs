//! The interface of the judge's rule checkers. The *judge* tests a student's implementation of a
//! Paxos acceptor or proposer. That program reads and prints one protocol message per line, and
//! prints a `save` line to persist its state. The judge simulates crashes, and restarts the program
//! with its saved state.
//!
//! After each step of the program, the checker for the program's role receives the step's input and
//! output, and the list of the program's earlier crashes.

use super::habits::Habits;
use super::rule::Violation;
use crate::trace::Line;

/// One step of the program: a line that it has read, and the lines that it printed in response.
pub(super) struct Exchange<'a> {
    pub(super) step: usize,
    /// Whether the program implements a log of slots (Multi-Paxos), rather than a single decision.
    pub(super) is_log: bool,
    /// The number of the acceptor or proposer that sent the input line, or 0 if neither sent it.
    pub(super) from: u16,
    pub(super) read: &'a Line,
    /// The lines that the program printed in this step, without `save` lines. If a crash
    /// interrupted the step, these are only the lines before the crash.
    pub(super) said: &'a [Line],
    /// Whether a crash interrupted the step. In that case, a missing response isn't a mistake.
    pub(super) is_cut: bool,
    /// The program's crashes before this step.
    pub(super) crashes: &'a [Crash],
}

pub(super) struct Crash {
    pub(super) step: usize,
    /// Whether the program had sent a message, but hadn't yet printed that step's `save` line, when
    /// the crash came.
    pub(super) is_before_save: bool,
    /// The saved state with which the program restarted.
    pub(super) state: String,
}

impl Exchange<'_> {
    /// Returns a hint that blames a crash for a mistake. `what` names something that the program
    /// knew at `step` and has since forgotten, such as "your promise". The hint names the first
    /// crash at `step` or later. Returns `None` if there is no such crash.
    ///
    /// The crash is very likely the cause, because the judge minimizes a failing run until only the
    /// necessary crashes remain.
    pub(super) fn blame_crash(&self, step: usize, what: &str) -> Option<String> {
        let Crash { step, is_before_save, state } = self.crashes.iter().find(|crash| crash.step >= step)?;
        Some(match is_before_save {
            true => format!(
                "You announced {what} before you saved it, and the crash at step {step} came between the two lines. Save first."
            ),
            false => format!(
                "You forgot {what} in the crash at step {step}: save it, and read it back at start. Your saved state was {state:?}."
            ),
        })
    }
}

/// Checks the rules of one role.
pub(super) trait RuleChecker {
    /// Checks one step. Also records in `habits` any patterns that the step reveals, such as always
    /// taking the first reported value. The judge uses those for hints.
    fn check(&mut self, exchange: &Exchange<'_>, habits: &mut Habits) -> Result<(), Violation>;
}

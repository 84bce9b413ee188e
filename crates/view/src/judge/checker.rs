//! The interface of the judge's rule checkers. The judge tests a student's acceptor or proposer.
//! After each step of the student's program, the checker for that role receives the program's
//! input, its output, and its earlier crashes.

use super::habits::Habits;
use super::rule::Violation;
use crate::trace::Line;

/// One step of the program: a line that it has read, and the lines that it printed in response.
pub(super) struct Exchange<'a> {
    pub(super) step: usize,
    /// Whether the program implements a log of slots (Multi-Paxos), rather than a single decision.
    pub(super) is_log: bool,
    /// The number of the acceptor that sent the input line, or 0 if no acceptor sent it.
    pub(super) from: u16,
    pub(super) read: &'a Line,
    /// The lines that the program printed before any crash, except for `save` lines.
    pub(super) said: &'a [Line],
    /// Whether a crash interrupted the step. In that case, a missing response isn't a mistake.
    pub(super) is_cut: bool,
    /// The program's crashes before this step.
    pub(super) crashes: &'a [Crash],
}

pub(super) struct Crash {
    pub(super) step: usize,
    /// Whether the crash came after the program had sent a message, and before the `save` line of
    /// the same step.
    pub(super) is_before_save: bool,
    /// The saved state with which the program restarted.
    pub(super) state: String,
}

impl Exchange<'_> {
    /// If the program has crashed at `step` or later, returns an explanation that blames the first
    /// such crash for the loss of `what`. The crash is very likely the cause, because a shrunk
    /// (minimized) run contains only the crashes that are needed to reproduce the mistake.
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
    /// Checks one step, and records in `habits` what the step reveals about the program's
    /// behaviour.
    fn check(&mut self, exchange: &Exchange<'_>, habits: &mut Habits) -> Result<(), Violation>;
}

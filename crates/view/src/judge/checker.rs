//! What the checkers of both roles get: one step of the program, and the crashes before it.

use super::habits::Habits;
use super::rule::Violation;
use crate::trace::Line;

/// One step of the program: a line that it has read, and the lines that it printed in response.
pub(super) struct Exchange<'a> {
    pub(super) step: usize,
    pub(super) is_log: bool,
    /// The acceptor that sent it, or 0.
    pub(super) from: u16,
    pub(super) read: &'a Line,
    /// The lines that it sent before any crash, without saves.
    pub(super) said: &'a [Line],
    /// Whether a crash ended the step: then the program owes nothing.
    pub(super) is_cut: bool,
    /// Its crashes before this step.
    pub(super) crashes: &'a [Crash],
}

pub(super) struct Crash {
    pub(super) step: usize,
    /// Whether it came after a message, and before the save that belongs to it.
    pub(super) is_before_save: bool,
    /// The saved state with which the program restarted.
    pub(super) state: String,
}

impl Exchange<'_> {
    /// Blames a crash since `step` for the loss of `what`. A shrunk run has no crash but those that
    /// the mistake needs.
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
    /// Checks one step, and notes in `habits` what it shows of the program.
    fn check(&mut self, exchange: &Exchange<'_>, habits: &mut Habits) -> Result<(), Violation>;
}

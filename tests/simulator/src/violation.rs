//! The violation of an invariant in a run.

use std::fmt;

/// An invariant that was violated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The broken rule: an invariant such as `I1`, a safety rule such as `S7`, or `panic`.
    pub rule: &'static str,
    /// What happened.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.what)
    }
}

/// Whether all is well.
pub(crate) type Check = Result<(), Violation>;

/// Fails with `rule` and `what` unless `holds`.
pub(crate) fn check(holds: bool, rule: &'static str, what: impl FnOnce() -> String) -> Check {
    if holds { Ok(()) } else { Err(Violation { rule, what: what() }) }
}

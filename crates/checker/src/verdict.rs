//! The result of a check.

use std::fmt;

use bytes::Bytes;

use crate::history::Operation;

/// One of the two checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Check {
    /// [`crate::certificate`].
    Certificate,
    /// [`crate::search`].
    Search,
}

/// The statistics of a history that has passed a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Stats {
    /// The number of calls that succeeded.
    pub ok: usize,
    /// The number of calls that failed for certain.
    pub failed: usize,
    /// The number of calls whose outcome is unknown.
    pub unknown: usize,
    /// The number of distinct keys.
    pub keys: usize,
    /// The number of partial orders that were tried.
    pub steps: usize,
}

/// A counterexample: no order of the calls explains the replies, or the order of their slots is
/// wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The check that found the violation.
    pub check: Check,
    /// The key. If the order is wrong across keys, the later call's key.
    pub key: Bytes,
    /// What is impossible, as a sentence.
    pub impossible: String,
    /// The few calls that prove the violation, in the order of their invocations.
    pub window: Vec<Operation>,
    /// The number of the key's calls that aren't in `window`.
    pub left_out: usize,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let check = match self.check {
            Check::Certificate => "inconsistent with the slot order of its calls",
            Check::Search => "not linearizable",
        };
        write!(f, "key {:?} is {check}: {}", self.key, self.impossible)?;
        for operation in &self.window {
            write!(f, "\n  {operation}")?;
        }
        write!(f, "\n  ({} other calls of this key don't matter)", self.left_out)
    }
}

/// The search gave up: the history may be right or wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exhausted {
    /// The check that gave up.
    pub check: Check,
    /// The key at which the search gave up.
    pub key: Bytes,
    /// The number of partial orders that were tried, for all keys together.
    pub steps: usize,
}

/// Why a history didn't pass a check.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// The history is wrong.
    #[error("{0}")]
    Violation(Box<Violation>),
    /// The search gave up.
    #[error("the check is inconclusive: it gave up at key {:?} after {} partial orders", .0.key, .0.steps)]
    Exhausted(Exhausted),
}

impl Rejected {
    /// The violation, unless the search gave up.
    pub fn violation(&self) -> Option<&Violation> {
        match self {
            Rejected::Violation(violation) => Some(violation),
            Rejected::Exhausted(_) => None,
        }
    }
}

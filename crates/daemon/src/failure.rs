//! Why a daemon ends without being asked to, and its exit code: 2 for usage and configuration, 3
//! for data that can't be used, 1 for everything else. After 2 and 3 it would end in the same way
//! again.

use std::fmt::Display;

use synod_journal::trouble::{Meaning, Trouble, may_pass};

use crate::arguments::ConfigError;

/// Why a daemon couldn't start, or had to stop. The text says what happened, what is safe, and what
/// to do.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The start was wrong; nothing has happened yet.
    #[error("{0}")]
    Configuration(String),
    /// What its disk holds can't be used as it is, or no longer counts.
    #[error("{0}")]
    Data(String),
    /// The process couldn't go on.
    #[error("{0}")]
    Fatal(String),
}

impl Failure {
    /// A wrong start: exit code 2.
    pub fn configuration(text: impl Display) -> Failure {
        Failure::Configuration(text.to_string())
    }

    /// Its data can't be used: exit code 3.
    pub fn data(text: impl Display) -> Failure {
        Failure::Data(text.to_string())
    }

    /// The process can't go on: exit code 1.
    pub fn fatal(text: impl Display) -> Failure {
        Failure::Fatal(text.to_string())
    }

    /// The process's exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Failure::Configuration(_) => 2,
            Failure::Data(_) => 3,
            Failure::Fatal(_) => 1,
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        if may_pass(&error) { Failure::fatal(error) } else { Failure::configuration(error) }
    }
}

impl From<Trouble> for Failure {
    fn from(Trouble { meaning, text }: Trouble) -> Self {
        match meaning {
            Meaning::Passing | Meaning::Restart => Failure::Fatal(text),
            Meaning::Damaged | Meaning::Wrong => Failure::Data(text),
        }
    }
}

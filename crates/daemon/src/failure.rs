//! Why a daemon exits on its own, and the exit code: 2 for usage and configuration, 3 for unusable
//! data, 1 for everything else. After 2 and 3, a restart would fail in the same way.

use std::fmt::Display;

use synod_journal::io_errors::{ClassifiedError, ErrorClass, is_transient};
use synod_protocol::advice::Deployment;
use synod_protocol::{Halt, HaltCause};

use crate::config::ConfigError;

/// Why a daemon couldn't start, or had to stop. The text says what happened, what is safe, and what
/// to do.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The configuration is wrong. Nothing was started.
    #[error("{0}")]
    Configuration(String),
    /// The data on disk is unusable, or the cluster no longer accepts it.
    #[error("{0}")]
    Data(String),
    /// The process couldn't go on.
    #[error("{0}")]
    Fatal(String),
}

impl Failure {
    /// A configuration error: exit code 2.
    pub fn configuration(text: impl Display) -> Failure {
        Failure::Configuration(text.to_string())
    }

    /// Unusable data: exit code 3.
    pub fn data(text: impl Display) -> Failure {
        Failure::Data(text.to_string())
    }

    /// The process can't go on: exit code 1.
    pub fn fatal(text: impl Display) -> Failure {
        Failure::Fatal(text.to_string())
    }

    /// The failure of a process that ends with this halt of its role.
    pub fn of_halt(halt: &Halt, deployment: Deployment) -> Failure {
        let text = halt.worded(deployment);
        match halt.cause {
            HaltCause::Misconfigured => Failure::Configuration(text),
            cause if cause.is_of_data() => Failure::Data(text),
            _ => Failure::Fatal(text),
        }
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

impl From<Halt> for Failure {
    fn from(halt: Halt) -> Self {
        Failure::of_halt(&halt, Deployment::Daemons)
    }
}

impl From<Failure> for Halt {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Configuration(text) => HaltCause::Misconfigured.because(text),
            Failure::Data(text) => HaltCause::Unusable.because(text),
            Failure::Fatal(text) => HaltCause::Failed.because(text),
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        if is_transient(&error) { Failure::fatal(error) } else { Failure::configuration(error) }
    }
}

impl From<ClassifiedError> for Failure {
    fn from(ClassifiedError { meaning, text }: ClassifiedError) -> Self {
        match meaning {
            ErrorClass::Passing | ErrorClass::Restart => Failure::Fatal(text),
            ErrorClass::Damaged | ErrorClass::Wrong => Failure::Data(text),
        }
    }
}

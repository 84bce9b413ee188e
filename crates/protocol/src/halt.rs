//! Why a role has stopped by itself. Programs branch on the cause; the fact is only for people.

use crate::advice::{Deployment, Remedy, with_remedy};

/// The end of a role that nobody has asked to stop.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Halt {
    /// What kind of end it is.
    pub cause: HaltCause,
    /// What has happened, without advice that depends on the deployment.
    pub fact: String,
}

/// The kinds of [`Halt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HaltCause {
    /// Its configuration is wrong.
    Misconfigured,
    /// A write, a sync or another system call has failed (S3).
    Failed,
    /// Its data directory was removed or renamed while it ran.
    DirectoryLost,
    /// Its disk is rolled back, and lacks votes that others have counted (S12).
    LostVotes,
    /// Its journal is corrupt, so this disk will never vote again.
    Damaged,
    /// The other learners have outvoted its state (S7).
    Diverged,
    /// It is no member any more (M10).
    Removed,
    /// Its cluster gives way to another (S13).
    Displaced,
    /// Its data can't be used for another reason.
    Unusable,
}

impl HaltCause {
    /// A halt with this cause.
    pub fn because(self, fact: impl Into<String>) -> Halt {
        Halt { cause: self, fact: fact.into() }
    }

    /// Whether the trouble lies in the role's data, so that the rest of its process is sound.
    pub fn is_of_data(self) -> bool {
        !matches!(self, HaltCause::Misconfigured | HaltCause::Failed | HaltCause::DirectoryLost)
    }
}

impl Halt {
    /// The fact, and what mends it in this deployment.
    #[cold]
    pub fn worded(&self, deployment: Deployment) -> String {
        let remedy = match self.cause {
            HaltCause::LostVotes | HaltCause::Damaged => Some(Remedy::NewDisk),
            HaltCause::DirectoryLost => Some(Remedy::NewDirectory),
            _ => None,
        };
        with_remedy(&self.fact, remedy, deployment)
    }
}

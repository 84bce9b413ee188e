//! The fatal errors with which a role stops itself. Code branches on the typed cause; the text is
//! only for people.

use crate::advice::{Deployment, Remedy, with_remedy};

/// The reason why a role stopped although it wasn't asked to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Halt {
    /// The kind of failure.
    pub cause: HaltCause,
    /// A description of what happened, without advice that depends on the deployment.
    pub fact: String,
}

/// The kinds of [`Halt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HaltCause {
    /// The role's configuration is wrong.
    Misconfigured,
    /// A write, a sync or another system call failed. A failed sync is never retried.
    Failed,
    /// The data directory was removed or renamed while the role was running.
    DirectoryLost,
    /// The acceptor's disk was rolled back, and lacks votes that other processes have counted.
    LostVotes,
    /// The acceptor's journal is corrupt, so this disk will never vote again.
    Damaged,
    /// The learner's state differs from the state of the other learners, which have outvoted it.
    Diverged,
    /// The role was removed from the cluster.
    Removed,
    /// Another cluster, such as a successor, has taken the place of the role's cluster.
    Displaced,
    /// The role's data can't be used for another reason.
    Unusable,
}

impl HaltCause {
    /// Creates a halt with this cause and description.
    pub fn because(self, fact: impl Into<String>) -> Halt {
        Halt { cause: self, fact: fact.into() }
    }

    /// Whether the cause lies in the role's own data, rather than in its configuration or its host.
    /// This includes data that is intact, but belongs to a removed member or a replaced cluster.
    pub fn is_of_data(self) -> bool {
        !matches!(self, HaltCause::Misconfigured | HaltCause::Failed | HaltCause::DirectoryLost)
    }
}

impl Halt {
    /// The error message: the description, followed by any remedy for this deployment.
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

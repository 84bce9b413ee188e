//! Backward compatibility: aliases that keep the public names of release 15f95a26 compiling. No
//! other code of this crate uses them.

use synod_journal::Disk;

use crate::{Acceptor, Durable, Head, Space, VoteLog, VoteLogError};

/// The path at which that release exported the types in legacy journal records.
pub mod earlier {
    pub use crate::{Admission, Admit, Row, Rows};
}

/// The released path of [`VoteLog`].
pub mod keeper {
    pub use crate::{ForeignJournal, VoteLog, VoteLog as Keeper, VoteLogError as KeeperError};
}

/// Re-exported by [`crate::inspect`].
pub(crate) mod in_inspect {
    pub use crate::inspect::JournalItem as Found;
}

/// Re-exported by [`crate::vote`].
pub(crate) mod in_vote {
    pub use crate::vote::StoredVote as Kept;
}

impl Acceptor {
    /// The released name of [`Acceptor::on_persisted`].
    #[inline]
    pub fn persisted(&mut self) {
        self.on_persisted();
    }

    /// The released name of [`Acceptor::set_free_space`].
    #[inline]
    pub fn set_room(&mut self, space: Space) {
        self.set_free_space(space);
    }
}

impl Durable {
    /// The released name of [`Durable::from_head`].
    #[inline]
    pub fn at(head: Head) -> Durable {
        Durable::from_head(head)
    }
}

impl<D: Disk> VoteLog<D> {
    /// The released name of [`VoteLog::update_acceptor`].
    ///
    /// # Errors
    /// Returns an error if the journal fails. The process must then exit.
    #[inline]
    pub fn tell(&mut self, acceptor: &mut Acceptor) -> Result<(), VoteLogError> {
        self.update_acceptor(acceptor)
    }
}

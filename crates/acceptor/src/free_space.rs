//! Backpressure from the disk: how many bytes of votes the role may record before the vote log has
//! preallocated more space.
//!
//! A vote that doesn't fit isn't cast: every vote that is cast is sure to fit the journal, so
//! memory never runs ahead of the disk (S3). While the disk has space, the vote log then
//! preallocates more, and the Accept is handled again, as if the network had delayed it. The
//! leader's own retry would come late if the election timeout is long. On a full disk, the acceptor
//! reports that it is full.
//!
//! Every reply to a leader has the free space, so that learners write checkpoints in time and old
//! votes can go. Only votes are limited. Promises and floors have a reserve of their own: with them
//! another leader can take over, and old votes are dropped. [`crate::VoteLog`] sets the free space
//! after each batch.

use synod_protocol::Value;
use synod_protocol::message::Accept;

/// Maximum bytes that a vote takes on disk beside its value.
const VOTE_BYTES: u64 = 128;
/// Bytes of votes waiting for space, from which further ones are left to the leader's retry.
const MAX_DEFERRED_BYTES: u64 = 16 << 20;

/// Free space for votes on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Space {
    /// No limit.
    #[default]
    Unlimited,
    /// The journal has preallocated `bytes`; the disk can probably give it `more_bytes`.
    Free {
        /// Bytes that surely fit.
        bytes: u64,
        /// Bytes that the vote log can probably allocate when they are needed.
        more_bytes: u64,
    },
    /// The disk is full: only this many bytes are left.
    DiskFull(u64),
}

/// The free space that is left in this batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct FreeSpace {
    left: Space,
    /// Whether a vote was refused because the disk is full.
    full: bool,
    /// Bytes of the largest vote that didn't fit, though the disk may have space for it.
    wanted_bytes: u64,
    /// The Accepts whose votes wait for preallocation, and the size of those votes.
    deferred: Vec<Accept>,
    deferred_bytes: u64,
}

impl FreeSpace {
    pub(crate) fn set(&mut self, space: Space) {
        self.full &= matches!(space, Space::DiskFull(_));
        self.left = space;
    }

    /// Whether the disk is full, as far as the vote log knows.
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self.left, Space::DiskFull(_))
    }

    /// Whether the acceptor refuses votes for lack of space.
    pub(crate) fn is_full(&self) -> bool {
        self.full
    }

    /// About how many bytes of votes still fit; 0 while votes are refused.
    pub(crate) fn bytes(&self) -> u64 {
        match self.left {
            _ if self.full => 0,
            Space::Unlimited => u64::MAX,
            Space::Free { bytes, more_bytes } => bytes.saturating_add(more_bytes),
            Space::DiskFull(left) => left,
        }
    }

    /// Bytes of the largest vote that didn't fit since the last call; 0 if all did.
    pub(crate) fn take_wanted_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.wanted_bytes)
    }

    /// Keeps the votes that didn't fit, if the disk may have space for them. Returns whether they
    /// are the first that wait.
    pub(crate) fn defer(&mut self, accept: Accept) -> bool {
        if self.is_disk_full() || self.deferred_bytes >= MAX_DEFERRED_BYTES {
            return false;
        }
        self.deferred_bytes +=
            accept.entries.iter().map(|it| it.value.len() as u64 + VOTE_BYTES).sum::<u64>();
        self.deferred.push(accept);
        self.deferred.len() == 1
    }

    /// The Accepts that have waited, in the order of their arrival.
    pub(crate) fn take_deferred(&mut self) -> Vec<Accept> {
        self.deferred_bytes = 0;
        std::mem::take(&mut self.deferred)
    }

    /// Reserves space for a vote. If the vote doesn't fit, it is refused, and so are all later
    /// ones: casting a smaller one would leave a gap.
    pub(crate) fn reserve(&mut self, value: &Value) -> bool {
        let needed_bytes = value.len() as u64 + VOTE_BYTES;
        let (Space::Free { bytes: left, .. } | Space::DiskFull(left)) = &mut self.left else { return true };
        match left.checked_sub(needed_bytes) {
            Some(remaining) => *left = remaining,
            None => {
                *left = 0;
                self.full = self.is_disk_full();
                self.wanted_bytes = self.wanted_bytes.max(needed_bytes);
                return false;
            }
        }
        !self.full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_vote_that_does_not_fit_no_smaller_one_is_cast() {
        let value = |bytes| Value::new(vec![0; bytes].into());
        for space in [Space::Free { bytes: 500, more_bytes: 0 }, Space::DiskFull(500)] {
            let mut free_space = FreeSpace::default();
            free_space.set(space);
            assert_eq!([100, 300, 1].map(|bytes| free_space.reserve(&value(bytes))), [true, false, false]);
            free_space.set(space);
            let is_full = space == Space::DiskFull(500);
            assert_eq!(free_space.reserve(&value(1)), !is_full, "not before the disk has space again");
        }
    }
}

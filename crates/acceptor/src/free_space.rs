//! Backpressure from the disk: limits the acceptor's votes to the space that is preallocated in its
//! journal. The vote log ([`crate::VoteLog`]) manages the journal, and updates the free space after
//! each batch of messages.
//!
//! A failed write would end the process (safety rule S3). So the acceptor casts a vote only if the
//! vote is sure to fit on the disk. If a vote doesn't fit, there are two cases:
//!
//! - The disk has free space. The vote log preallocates more, and the acceptor handles the Accept
//!   again, as if the network had delayed it. Waiting for the leader to resend the Accept would be
//!   slow when the election timeout is long.
//! - The disk is full. The acceptor reports that instead of voting.
//!
//! Every `Accepted` reply reports the free space. This lets learners write checkpoints before the
//! disk fills up, after which old votes can be deleted.
//!
//! Only votes are limited. Promises and new floors use a separate reserve, so that even on a full
//! disk a new leader can take over and the log can be truncated.

use synod_protocol::Value;
use synod_protocol::message::Accept;

/// Maximum bytes that a vote takes on disk in addition to its value.
const VOTE_BYTES: u64 = 128;
/// When this many bytes of votes are waiting for space, further votes are dropped, and the leader
/// has to resend them.
const MAX_DEFERRED_BYTES: u64 = 16 << 20;

/// Free space for votes on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Space {
    /// No limit.
    #[default]
    Unlimited,
    /// The journal has preallocated `bytes`, and can probably allocate `more_bytes` in addition.
    Free {
        /// Bytes that are certain to fit.
        bytes: u64,
        /// Bytes that the vote log can probably allocate when they are needed.
        more_bytes: u64,
    },
    /// The disk is full: only this many bytes are left.
    DiskFull(u64),
}

/// The space that is left for votes in the current batch of messages, and the Accepts that are
/// waiting for more space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct FreeSpace {
    left: Space,
    /// Whether a vote was refused because the disk is full.
    full: bool,
    /// The size of the largest vote that didn't fit into the preallocated space.
    wanted_bytes: u64,
    /// The Accepts whose votes are waiting for more space to be preallocated.
    deferred: Vec<Accept>,
    /// The bytes that the votes in `deferred` will take on disk.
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

    /// Whether the acceptor refuses votes for lack of space. Unlike `is_disk_full`, this stays
    /// false while the votes still fit into the last bytes of a full disk.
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

    /// Queues an Accept whose votes didn't fit, unless the disk or the queue is full. Returns
    /// whether the Accept became the first in the queue, in which case the caller must schedule a
    /// retry.
    pub(crate) fn defer(&mut self, accept: Accept) -> bool {
        if self.is_disk_full() || self.deferred_bytes >= MAX_DEFERRED_BYTES {
            return false;
        }
        self.deferred_bytes +=
            accept.entries.iter().map(|it| it.value.len() as u64 + VOTE_BYTES).sum::<u64>();
        self.deferred.push(accept);
        self.deferred.len() == 1
    }

    /// Removes and returns the deferred Accepts, in the order of their arrival.
    pub(crate) fn take_deferred(&mut self) -> Vec<Accept> {
        self.deferred_bytes = 0;
        std::mem::take(&mut self.deferred)
    }

    /// Reserves space for a vote, and returns whether the vote fits. After one vote is refused, all
    /// later votes of the batch are refused too, because casting a smaller vote would leave a gap
    /// in the log.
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

//! The journal: an append-only, segmented log with group commit, in which an acceptor keeps its
//! votes.
//!
//! Records are opaque byte strings. [`Journal::append`] stages them, [`Journal::commit`] writes all
//! that is staged as one numbered batch and syncs it once; once it has returned, these records may
//! be acknowledged. Batch n+1 is written only after batch n is synced, so a batch (or a seal,
//! written by [`Journal::seal`] when idle and at shutdown) proves that all before it were synced.
//! [`Recovery::read`] relies on that: only damage inside the last batch, when nothing proves it
//! synced, counts as a torn tail and is cut. Any other damage stops recovery, since the acceptor
//! may have voted on what is lost.
//!
//! ```text
//! segment-<16 hex digits>: all zeros and synced at first; entries at multiples of the block
//!   head    magic, format, block size, segment, prepared size, first batch, sealed through,
//!           oldest segment, recycled, length of the caller's blob, checksum, blob
//!   batch   magic, kind, number, sealed through, records, payload bytes, payload checksum,
//!           header checksum; then the payload: for each record a 4-byte length and its bytes;
//!           zeros to the end of the block
//!   seal    a header without payload: "synced through n; segments before m are unneeded"
//! These files are only space, and their content never matters:
//!   segment-…   if a synced head or seal calls only newer ones needed: it waits to be used again
//!   spare       the next segment, while it is being prepared
//!   reserve     a segment for a full disk
//! newest-…  empty: its name has the number of a segment that must exist, unless a newer one does
//! LOCK      locked, like the directory itself, by the process that has the directory open
//! ```
//!
//! What recovery does after bit rot, a stale or misdirected block, or a lost file (one at a time):
//!
//! | where | outcome of recovery |
//! |---|---|
//! | a batch that a later batch, a seal or a later segment's head proves synced; any head in use; a missing or shorter segment | refused with [`Error::Damaged`], [`Error::Missing`] or [`Error::Format`]; never cut, never changed |
//! | a seal | exact: its batch counts as unsealed again (refused when a later entry stands behind it, or when segments are gone that only this seal called unneeded) |
//! | padding, free space, old bytes of a recycled segment, a spare, a segment that is no longer needed | exact |
//! | the last batch, unsealed | without that batch: this can't be distinguished from a write that was torn and never acknowledged |
//! | the mark of the newest segment | exact |
//!
//! So rot can lose an acknowledged batch only until the next batch, seal or recovery, whichever
//! comes first. A caller that seals when idle keeps that time short. A failed disk operation is
//! [`Error::Io`], never damage.
//!
//! Rules upheld: S2 (durable before acknowledged: `commit` returns only after the sync), S3 (a
//! failed write or sync poisons the journal, and recovery rewrites a tail that may not have been
//! synced into a new segment), S11 (a segment is dropped only once a synced head or seal says so),
//! I12 (damage is detected by checksums that cover offset and segment), I16 (recovery changes
//! nothing until [`Recovery::start`], whose one effect is a new segment that appears whole or not
//! at all).
//!
//! Absent on purpose: clocks, threads, randomness, hash maps, retries, knowledge of what records
//! mean, repair. [`io_errors`] says which errors are worth a retry.

#[cfg(unix)]
pub mod directory;
#[cfg(debug_assertions)]
#[cfg(unix)]
pub mod fault_injection;
pub mod io_errors;
pub mod memory;

mod disk;
mod error;
mod format;
mod group_commit;
mod journal;
mod newest;
mod options;
mod preallocation;
mod recovery;
mod scrub;
mod segment_reader;
mod segment_writer;
#[cfg(all(test, target_os = "linux"))]
#[path = "../../../tests/src/skip.rs"]
mod skip;

#[cfg(not(debug_assertions))]
#[cfg(unix)]
pub use directory::Directory;
pub use disk::{Capacity, Disk, DiskFile};
/// A daemon's directory. Releases use [`directory::Directory`] itself; in this build, tests can
/// inject faults into it.
#[cfg(debug_assertions)]
#[cfg(unix)]
pub type Directory = fault_injection::FaultyDisk<directory::Directory>;
pub use error::Error;
pub use journal::Journal;
pub use options::Options;
pub use preallocation::Preparation;
pub use recovery::{Recovery, ReplayResult, Replayed, Summary, TornTail};
pub use scrub::SegmentExtent;
pub use segment_reader::BatchLocation;

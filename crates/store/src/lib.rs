//! Synod's replicated state machine: keys with revisions, sessions, leases, users and a state hash.
//!
//! [`StateMachine`] applies chosen values in slot order (S7) and deduplicates retries, so that each
//! call takes effect at most once (S9). The result of a command depends only on the log and on the
//! [`Limits`](synod_protocol::cluster::Limits) that were fixed at formation, never on clocks, flags
//! or random numbers.
//!
//! | module | what it is |
//! |---|---|
//! | `state_machine`, `command` | the apply loop, and one file for each command |
//! | `session` | client sessions and their reply caches, which make retries idempotent |
//! | `lease` | leases, their attached keys and their owners |
//! | `auth`, `quota` | role-based access control, and the size quota |
//! | `state_hash` | the hash chain for divergence detection |
//! | `storage`, `memory` | the [`Storage`] interface of engines, and the in-memory engine |
//! | `range_delete` | range tombstones for large deletes, and their collection |
//! | [`history`] | the MVCC history, for watches, historical reads and archives |
//! | `snapshot` | the format of checkpoints, snapshot transfers and backups |
//! | `archived` | a state from an archive, whose sessions are inferred from the log |
//! | `observer` | the [`ApplyObserver`] hooks through which a learner follows the apply loop |
//!
//! Consensus, messages, files and the clocks that expire sessions and leases are elsewhere.

mod apply_state;
mod archived;
mod auth;
mod command;
mod footprint;
pub mod history;
mod lease;
mod memory;
mod observer;
mod outcome_codec;
mod quota;
mod range_delete;
mod session;
mod snapshot;
mod state_hash;
mod state_machine;
mod storage;
mod user_counts;

pub use archived::{ArchiveLoader, AssumedSessions};
pub use auth::{Authorizer, MAX_RIGHTS_BYTES, Permission, permission_for_query};
pub use history::{Change, History, HistoryEntry};
pub use lease::{Lease, Leases, MAX_LEASES};
pub use memory::{MemoryDeltaBase, MemorySnapshot, MemoryStorage};
pub use observer::{ApplyObserver, TxnResults};
pub use range_delete::{EmptyRanges, FilteredSnapshot, RangeDeleteStorage};
pub use snapshot::{
    BackupError, BackupReader, BackupWriter, Chunk, Cursor, DeltaBase, KeyCount, SnapshotDelta,
    SnapshotError, SnapshotHead, SnapshotLoader, SnapshotOrigin, SnapshotReader, SnapshotSplitter,
    SnapshotSummary, SplitPart, StateSnapshot,
};
pub use state_machine::{ApplyResult, StateMachine};
pub use storage::{KeylessSnapshot, Record, RecordRef, Snapshot, Storage};

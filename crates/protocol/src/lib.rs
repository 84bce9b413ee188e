//! Synod's protocol: ids, quorums, messages and their bytes, and the contract of a role.
//!
//! ```text
//!  client            proposer (leader)        acceptors (5)           learners (3)
//!    | Propose ---------> |                        |                       |
//!    |                    | Prepare -------------> |     Phase 1, once     |
//!    |                    | <------------- Promise |                       |
//!    |                    | Accept --------------> |     Phase 2, pipelined|
//!    |                    |                  (one sync)                    |
//!    |                    | <------------ Accepted |                       |
//!    |                    | Chosen ---------------------------------------> | apply in slot order
//!    | <------------------------------------------------------- Replies     |
//!    | Read ---------------------------------------------------------------> |
//!    |                    |                        | <--------- QuorumRead |
//!    |                    |                        | QuorumReadReply ----> |
//!    | <--------------------------------------------------- ReadReplies     |
//! ```
//!
//! The crate holds data types, the contract between a role and the host that runs it ([`role`]),
//! and the framing of messages ([`wire`]). Its types uphold S1-S6 (ballots, slots, quorums) and
//! make sure that nothing is sent before it is on disk ([`role::Effects`]). It contains neither the
//! roles' logic nor sockets. To study the consensus algorithm, start with `paxos.rs`.

#[doc(hidden)]
pub mod advice;
mod backfill;
mod backoff;
pub mod cluster;
mod codec;
pub mod command;
mod control;
pub mod fair_scheduling;
mod halt;
mod handover;
mod health;
mod identity;
pub mod ids;
mod keys;
mod limits;
mod lineage;
#[doc(hidden)]
pub mod member_key;
pub mod membership;
pub mod message;
pub mod metamorphic;
mod paxos;
mod printable;
pub mod quorum;
pub mod random;
#[doc(hidden)]
pub mod request_log;
pub mod rights;
pub mod role;
#[doc(hidden)]
pub mod scrub;
#[doc(hidden)]
pub mod selection;
pub mod trace;
pub mod transport;
pub mod tuning;
pub mod txn;
pub mod value;
mod version;
pub mod wire;

#[doc(hidden)]
pub use backfill::{BackfillNote, HistoryExtent};
pub use backoff::Backoff;
pub use cluster::Cluster;
#[doc(hidden)]
pub use command::first_slot::{LOAD_SESSION, first_value};
pub use control::{Control, Freshness, KeyDigest, StallReport, VersionReport};
#[doc(hidden)]
pub use control::{ControlEvent, Defragmentation, Receipt};
#[doc(hidden)]
pub use halt::{Halt, HaltCause};
#[doc(hidden)]
pub use handover::Handicap;
pub use handover::{Fitness, HandoverNote, MoveReply, Pace};
#[doc(hidden)]
pub use health::{DiskReport, FailureDomain, FileReport, MemoryReport, RoleProblem, Trouble, TroubleKind};
pub use health::{HealthReport, Symptom};
#[doc(hidden)]
pub use identity::{
    ClusterName, Introduction, Layout, Profile, Relation, Sightings, Starts, policy, relation,
};
pub use ids::{
    AcceptorId, Ballot, ClientId, ClusterId, DiskId, LearnerId, LeaseId, NodeId, ProposerId, Revision, Slot,
    SlotRange,
};
#[doc(hidden)]
pub use limits::MAX_VALUE_BYTES;
pub use lineage::{Lineage, Stage};
#[doc(hidden)]
pub use lineage::{disk_for_load, is_for_load, is_formed_for_load};
pub use membership::disk_positions::{DiskPosition, DiskPositions};
pub use membership::placement::{Location, Placement, PlacementEdits, Site};
#[doc(hidden)]
pub use membership::predecessors::Predecessors;
pub use membership::roster::{Roster, Rosters, Voter};
pub use membership::succession::Succession;
#[doc(hidden)]
pub use printable::{is_unprintable, printable};
pub use quorum::QuorumSystem;
pub use value::Value;
pub use version::ClusterVersion;

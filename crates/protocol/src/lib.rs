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
pub mod input;
mod keys;
mod limits;
mod lineage;
pub mod member_key;
pub mod membership;
pub mod message;
pub mod metamorphic;
mod paxos;
mod printable;
pub mod quorum;
pub mod random;
pub mod request_log;
pub mod rights;
pub mod role;
pub mod scrub;
pub mod selection;
mod size;
pub mod trace;
pub mod transport;
pub mod tuning;
pub mod txn;
pub mod value;
mod version;
pub mod wire;

pub use backfill::{BackfillNote, HistoryExtent};
pub use backoff::Backoff;
pub use cluster::Cluster;
pub use command::first_slot::{LOAD_SESSION, first_value};
pub use control::{
    Control, ControlEvent, Defragmentation, Freshness, KeyDigest, Receipt, StallReport, VersionReport,
};
pub use halt::{Halt, HaltCause};
pub use handover::{Fitness, Handicap, HandoverNote, MoveReply, Pace};
pub use health::{
    DiskReport, FailureDomain, FileReport, HealthReport, MemoryReport, RoleProblem, Symptom, Trouble,
    TroubleKind,
};
pub use identity::{
    ClusterName, Introduction, Layout, Profile, Relation, Sightings, Starts, policy, relation,
};
pub use ids::{
    AcceptorId, Ballot, ClientId, ClusterId, DiskId, LearnerId, LeaseId, NodeId, ProposerId, Revision, Slot,
    SlotRange,
};
pub use limits::MAX_VALUE_BYTES;
pub use lineage::{Lineage, Stage, disk_for_load, is_for_load, is_formed_for_load};
pub use membership::disk_positions::{DiskPosition, DiskPositions};
pub use membership::placement::{Location, Placement, PlacementEdits, Site};
pub use membership::predecessors::Predecessors;
pub use membership::roster::{Roster, Rosters, Voter};
pub use membership::succession::Succession;
pub use printable::{is_unprintable, printable};
pub use quorum::QuorumSystem;
pub use size::Size;
pub use value::Value;
pub use version::ClusterVersion;

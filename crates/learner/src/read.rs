//! Reads: gets of single keys, and range queries. Each read is either linearizable or stale.
//!
//! A stale read is normally answered immediately from the applied state. A linearizable read first
//! waits for a [quorum read](quorum_read), so that it sees every write that was acknowledged before
//! it began (safety rule S10). A stale read waits too if the learner has neither a state nor a
//! roster yet, or if it comes from a gateway and the learner hasn't caught up since a crash. Both
//! kinds must pass [admission control](crate::admission) when they are answered.

mod gateway_registry;
mod get;
mod list_cursors;
mod older_page;
pub(crate) mod page;
mod quorum_read;
mod range_query;

pub(crate) use get::GetHandler;
pub(crate) use quorum_read::{PendingRead, QuorumReads, QuorumReply, ReadKind};
pub(crate) use range_query::{QueryContext, RangeQueries};

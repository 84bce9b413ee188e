//! Reads: gets of single keys and range queries, each either linearizable (S10) or stale.
//!
//! A stale read is answered immediately from the applied state. A linearizable read first waits for
//! a [quorum read](quorum_read). Both kinds must pass [admission](crate::admission) when they are
//! answered.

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

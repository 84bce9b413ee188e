//! Serves etcd's KV service, which reads and writes keys.
//!
//! [`range`] serves reads, through [`pagination`] or [`sorted_range`]. [`mod@write`] serves single
//! writes and compaction. [`txn`] serves transactions. It uses [`txn_validation`] to check them,
//! [`txn_plan`] to translate them, and [`txn_replay`] to evaluate them in the gateway by reading
//! their keys.

mod compare;
mod moved_ticket;
mod pagination;
mod range;
mod range_options;
mod read_ahead;
mod sorted_range;
mod txn;
mod txn_gets;
mod txn_plan;
mod txn_replay;
mod txn_validation;
mod write;

pub(crate) use range::split_page;

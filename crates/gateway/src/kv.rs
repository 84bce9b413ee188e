//! Serves etcd's KV service, which reads and writes keys.
//!
//! - [`range`] serves reads. It uses [`pagination`] for key order, and [`sorted_range`] for other
//!   orders.
//! - [`mod@write`] serves single writes and compaction.
//! - [`txn`] serves transactions. [`txn_validation`] checks them, and [`txn_plan`] translates them
//!   into Synod's transactions. [`txn_replay`] computes a transaction's results in the gateway, by
//!   reading its keys.

mod compare;
mod lease_order;
mod moved_ticket;
mod pagination;
mod range;
mod range_frames;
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

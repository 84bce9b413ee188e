//! etcd's KV service.
//!
//! [`range`] serves reads, through [`pagination`] or [`sorted_range`]. [`mod@write`] serves single
//! writes and compaction. [`txn`] serves transactions: [`txn_validation`] checks them,
//! [`txn_plan`] translates them, and [`txn_replay`] evaluates them by reads.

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

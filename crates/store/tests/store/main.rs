//! The replicated state machine beside plain models of it.
//!
//! A failure prints its seed; `SYNOD_SEED=<seed>` replays it alone.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod exactly_once;
mod image;
mod leases;
mod limits;
mod memory;
mod past;
mod rights;
mod shares;
mod support;
mod transactions;

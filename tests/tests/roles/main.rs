//! Roles that are driven by hand into moments which model and simulator seldom or never reach.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod alone;
mod client;
mod host;
mod learners;
mod positions;
mod proposer;
mod reconfiguration;
mod users;

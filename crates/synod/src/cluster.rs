//! The commands that administer, inspect and load-test a cluster.

pub(crate) mod admin;
pub(crate) mod explain;
pub(crate) mod ready;
mod recover;
mod sites;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod workload;

//! The commands that read, write and watch keys.

pub(crate) mod compact;
mod condition;
pub(crate) mod du;
pub(crate) mod import;
pub(crate) mod incr;
pub(crate) mod list;
pub(crate) mod log;
pub(crate) mod put_get_delete;
pub(crate) mod txn;
pub(crate) mod watch;

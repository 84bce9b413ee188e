//! Aliases for items that an earlier release (commit 15f95a26) exported under other names. New code
//! doesn't use them.

pub use synod_operator::explain as journey;

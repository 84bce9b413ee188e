//! Helpers for estimating the memory that sessions and leases use. No command's outcome depends on
//! the estimates.

/// The allocator's header and padding for one allocation, in bytes.
pub(crate) const ALLOCATION_BYTES: u64 = 16;

/// The memory that one entry uses in a copy-on-write B-tree, in bytes. Loading a snapshot inserts
/// in ascending order, so the leaf nodes stay half full. An entry therefore takes twice its size,
/// plus a little for the inner nodes.
pub(crate) const fn entry_bytes<Entry>() -> u64 {
    size_of::<Entry>() as u64 * 9 / 4
}

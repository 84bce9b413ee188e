//! Helpers for estimating the memory that sessions and leases use. No command's outcome depends on
//! the estimates.

/// The allocator's header and padding for one allocation, in bytes.
pub(crate) const ALLOCATION_BYTES: u64 = 16;

/// The bytes that one entry uses in a persistent B-tree. Inserts in ascending order, as from a
/// snapshot, leave the leaves half full, which doubles the size. The inner nodes add a little more.
pub(crate) const fn entry_bytes<Entry>() -> u64 {
    size_of::<Entry>() as u64 * 9 / 4
}

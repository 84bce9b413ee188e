//! Estimates of the memory that sessions and leases take. No command's outcome depends on them.

/// The allocator's header and padding for one allocation, in bytes.
pub(crate) const ALLOCATION_BYTES: u64 = 16;

/// The bytes of one entry in a persistent B-tree. Ascending inserts, as from a snapshot, leave its
/// leaves half full, and the inner nodes add a little.
pub(crate) const fn entry_bytes<Entry>() -> u64 {
    size_of::<Entry>() as u64 * 9 / 4
}

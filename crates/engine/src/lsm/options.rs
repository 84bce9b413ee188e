//! The memory budget of the disk engine (I14).

/// Limits for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Bytes of the tree's blocks that are kept in memory.
    pub cache_bytes: u64,
    /// While a snapshot is being loaded: the overlay size in bytes at which it is spilled to the
    /// tree.
    pub spill_bytes: u64,
    /// The maximum overlay size in bytes. At this size the storage is full until a checkpoint is
    /// durable, which applies backpressure. It requests a checkpoint at a quarter of this size.
    pub most_overlay_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options::with_cache(256 << 20)
    }
}

impl Options {
    /// A cache of this size, and as much again for the overlay, but enough for the largest slots.
    ///
    /// Tables, merges, scans and the loading of a snapshot or of checkpoints are sized by these
    /// two. So the engine takes up to four times `cache_bytes`, or 64 MiB if that is more, and a
    /// sixteenth of a process's memory makes a safe cache.
    pub fn with_cache(cache_bytes: u64) -> Options {
        let most_overlay_bytes = cache_bytes.max(16 << 20);
        Options { cache_bytes, spill_bytes: most_overlay_bytes / 3, most_overlay_bytes }
    }
}

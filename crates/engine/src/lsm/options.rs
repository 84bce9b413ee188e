//! The options that bound the memory use of the disk engine (I14).

/// The memory limits of the disk engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The size of the block cache in bytes.
    pub cache_bytes: u64,
    /// The overlay size in bytes at which the overlay is spilled to the tree while a snapshot is
    /// being loaded.
    pub spill_bytes: u64,
    /// The maximum overlay size in bytes. At this size, the storage counts as full until a
    /// checkpoint is durable, which applies backpressure. The storage requests a checkpoint at a
    /// quarter of this size.
    pub most_overlay_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options::with_cache(256 << 20)
    }
}

impl Options {
    /// Options with a cache of this size. The overlay gets the same size, but at least 16 MiB,
    /// which fits the largest slots.
    ///
    /// The sizes of tables, merges and scans, and the buffers for loading a snapshot or
    /// checkpoints, are derived from these two sizes. In total, the engine takes up to four times
    /// `cache_bytes`, or 64 MiB if that is more. A sixteenth of a process's memory is therefore a
    /// safe cache size.
    pub fn with_cache(cache_bytes: u64) -> Options {
        let most_overlay_bytes = cache_bytes.max(16 << 20);
        Options { cache_bytes, spill_bytes: most_overlay_bytes / 3, most_overlay_bytes }
    }
}

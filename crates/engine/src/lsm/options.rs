//! The options that bound the memory use of the disk engine (invariant I14 of the specification).
//! The memory goes mainly to the block cache and to the *overlay*, which is a memtable that holds
//! the writes until a checkpoint stores them in the LSM tree.

/// The memory limits of the disk engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The size of the block cache in bytes.
    pub cache_bytes: u64,
    /// While a snapshot is being loaded, the overlay is written to the tree whenever it reaches
    /// this many bytes. The next overlay fills up meanwhile.
    pub spill_bytes: u64,
    /// The maximum overlay size in bytes. At this size, the storage reports itself as full, and the
    /// learner stops applying until a checkpoint is durable. The storage requests a checkpoint at a
    /// quarter of this size.
    pub most_overlay_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options::with_cache(256 << 20)
    }
}

impl Options {
    /// Options with a cache of this size. The overlay gets the same size, but at least 16 MiB, so
    /// that the writes of the largest slot fit into it.
    ///
    /// The engine derives all other sizes from these two, such as those of its tables and buffers.
    /// In total, it takes up to four times `cache_bytes`, or 64 MiB if that is more. For example,
    /// with a cache of 256 MiB, the engine takes up to 1 GiB.
    pub fn with_cache(cache_bytes: u64) -> Options {
        let most_overlay_bytes = cache_bytes.max(16 << 20);
        Options { cache_bytes, spill_bytes: most_overlay_bytes / 3, most_overlay_bytes }
    }
}

//! An append-only byte buffer with a fixed capacity. The in-memory storage engine uses one for each
//! block of its arena.
//!
//! The C library's allocator returns only the top of its heap to the operating system, so one small
//! allocation can pin gigabytes of freed blocks. A mapped buffer avoids that. It has its own
//! anonymous memory mapping, which is returned to the operating system when the buffer is dropped.

use std::ops::{Deref, DerefMut};

use memmap2::{MmapMut, MmapOptions};

#[derive(Debug)]
pub(super) enum Buffer {
    Heap(Vec<u8>),
    /// The mapping, and how many of its bytes are written.
    Mapped(MmapMut, usize),
}

impl Buffer {
    pub(super) fn on_heap(capacity: usize) -> Buffer {
        Buffer::Heap(Vec::with_capacity(capacity))
    }

    /// Allocates a mapped buffer, or a heap buffer if the mapping fails. All pages are faulted in
    /// by one system call, which is cheaper than one fault per page.
    pub(super) fn mapped(capacity: usize) -> Buffer {
        let mapping = MmapOptions::new().len(capacity).populate().map_anon();
        mapping.map_or_else(|_| Buffer::on_heap(capacity), |mapping| Buffer::Mapped(mapping, 0))
    }

    pub(super) fn capacity(&self) -> usize {
        match self {
            Buffer::Heap(bytes) => bytes.capacity(),
            Buffer::Mapped(mapping, _) => mapping.len(),
        }
    }

    pub(super) fn clear(&mut self) {
        match self {
            Buffer::Heap(bytes) => bytes.clear(),
            Buffer::Mapped(_, length) => *length = 0,
        }
    }

    /// Appends bytes, which must fit the capacity.
    #[inline(always)]
    pub(super) fn extend_from_slice(&mut self, more: &[u8]) {
        match self {
            Buffer::Heap(bytes) => bytes.extend_from_slice(more),
            Buffer::Mapped(mapping, length) => {
                mapping[*length..][..more.len()].copy_from_slice(more);
                *length += more.len();
            }
        }
    }
}

impl Default for Buffer {
    fn default() -> Buffer {
        Buffer::on_heap(0)
    }
}

impl Clone for Buffer {
    fn clone(&self) -> Buffer {
        Buffer::Heap(self.to_vec())
    }
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline(always)]
    fn deref(&self) -> &[u8] {
        match self {
            Buffer::Heap(bytes) => bytes,
            Buffer::Mapped(mapping, length) => &mapping[..*length],
        }
    }
}

impl DerefMut for Buffer {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Buffer::Heap(bytes) => bytes,
            Buffer::Mapped(mapping, length) => &mut mapping[..*length],
        }
    }
}

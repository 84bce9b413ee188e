//! An in-memory disk for a learner's history. A history store must be `Send` and `Sync`, and such a
//! disk is neither, so the store gets only the disk's number.

use std::cell::RefCell;
use std::io::Result;

use slab::Slab;
use synod_journal::memory::MemoryDisk;
use synod_journal::{Capacity, Disk};

thread_local! {
    static DISKS: RefCell<Slab<MemoryDisk>> = const { RefCell::new(Slab::new()) };
}

/// The number of a disk of this thread.
#[derive(Clone, Copy)]
pub(super) struct Numbered(usize);

impl Numbered {
    pub(super) fn new() -> Numbered {
        Numbered(DISKS.with_borrow_mut(|disks| disks.insert(MemoryDisk::default())))
    }

    pub(super) fn get(self) -> MemoryDisk {
        DISKS.with_borrow(|disks| disks[self.0].clone())
    }

    pub(super) fn free(self) {
        DISKS.with_borrow_mut(|disks| disks.remove(self.0));
    }
}

impl Disk for Numbered {
    type File = <MemoryDisk as Disk>::File;

    fn names(&self) -> Result<Vec<String>> {
        self.get().names()
    }
    fn open(&mut self, name: &str) -> Result<Self::File> {
        self.get().open(name)
    }
    fn create(&mut self, name: &str) -> Result<Self::File> {
        self.get().create(name)
    }
    fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        self.get().rename(from, to)
    }
    fn remove(&mut self, name: &str) -> Result<()> {
        self.get().remove(name)
    }
    fn sync_directory(&mut self) -> Result<()> {
        self.get().sync_directory()
    }
    fn capacity(&self) -> Capacity {
        self.get().capacity()
    }
}

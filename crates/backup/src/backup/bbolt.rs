//! Reads a bbolt file, the format of etcd's backend. The file consists of named buckets, each of
//! which is a B+tree of sorted entries.
//!
//! The file is untrusted input. So every offset is checked, and only the pages on one path from the
//! root are kept in memory. A walk never reads more pages than the file has, even if the pages
//! refer to each other in a cycle.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use bytes::Bytes;

const MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
/// The number of bytes at the start of a file that identify it as a bbolt file.
pub(super) const SIGNATURE_BYTES: usize = PAGE_HEADER_BYTES + MAGIC.len();
/// Size of a page's header.
const PAGE_HEADER_BYTES: usize = 16;
/// Size of the element that describes one entry of a page.
const ELEMENT_BYTES: usize = 16;
/// Size of the header of a bucket's value: the number of the root page, and a counter. If the page
/// number is 0, the bucket's only page follows the header.
const BUCKET_HEADER_BYTES: usize = 16;
/// Size of a meta page's body, without its checksum.
const META_BYTES: usize = 56;
const BRANCH_PAGE: u64 = 0x01;
const LEAF_PAGE: u64 = 0x02;
/// Limit on the total size of the pages on one path from the root to a leaf. That is ample for a
/// valid file: a leaf holds at most four large values, and etcd allows 10 MiB for each value.
const MAX_PATH_BYTES: u64 = 256 << 20;
/// Limit on a tree's depth. No valid tree reaches it, because each branch has at least two
/// children.
const MAX_DEPTH: u32 = 48;

pub(super) fn is_bbolt(start: &[u8]) -> bool {
    start.get(PAGE_HEADER_BYTES..SIGNATURE_BYTES) == Some(&MAGIC)
}

/// The error for a corrupt file.
pub(super) fn damaged(what: impl std::fmt::Display) -> io::Error {
    let text = format!("etcd's file is corrupt ({what}); save another snapshot, or use another copy");
    io::Error::new(ErrorKind::InvalidData, text)
}

/// Reads the little-endian integer of `size` bytes at `offset`.
fn number(bytes: &[u8], offset: usize, size: usize) -> io::Result<u64> {
    let field = bytes.get(offset..offset + size).ok_or_else(|| damaged("a page is too short"))?;
    Ok(field.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// A meta page, which describes one committed state of the file.
#[derive(Clone, Copy, Debug)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn read(file: &File, offset: u64) -> Option<Meta> {
        let mut page = [0; PAGE_HEADER_BYTES + META_BYTES + 8];
        file.read_exact_at(&mut page, offset).ok()?;
        let body = &page[PAGE_HEADER_BYTES..];
        let field = |offset, size| number(body, offset, size).ok();

        // FNV-1a.
        let checksum = body[..META_BYTES].iter().fold(0xcbf2_9ce4_8422_2325_u64, |checksum, byte| {
            (checksum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
        });

        let meta = Meta {
            page_bytes: field(8, 4)?,
            root: field(16, 8)?,
            pages: field(40, 8)?,
            transaction: field(48, 8)?,
        };
        let has_page_size = meta.page_bytes.is_power_of_two() && meta.page_bytes >= 512;
        (is_bbolt(&page) && field(4, 4)? == 2 && field(META_BYTES, 8)? == checksum && has_page_size)
            .then_some(meta)
    }
}

/// An entry of a bucket.
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The value's offset in the file.
    pub(super) offset: u64,
}

#[derive(Debug)]
pub(super) struct Database {
    file: File,
    meta: Meta,
}

impl Database {
    /// Opens the last committed state. If a meta page is corrupt, bbolt falls back to the previous
    /// state. This function fails instead, because a migration must not start from an outdated
    /// state.
    pub(super) fn open(file: File) -> io::Result<Database> {
        let read =
            |offset| Meta::read(&file, offset).ok_or_else(|| damaged("a meta page is invalid or missing"));
        let first = read(0)?;
        let second = read(first.page_bytes)?;
        // Commits write the two meta pages in turn, so use the newer one.
        let meta = if second.transaction > first.transaction { second } else { first };

        let found = file.metadata()?.len();
        let needed = meta.pages.saturating_mul(meta.page_bytes);
        if found < needed {
            let text = format!("etcd's file is truncated: it has {found} of {needed} bytes");
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        Ok(Database { file, meta })
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// The number of bytes at the start of the file that are in use.
    pub(super) fn used_bytes(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    /// Visits the entries of the bucket `name` in key order. Returns whether the bucket exists.
    pub(super) fn scan(
        &self,
        name: &str,
        mut visit: impl FnMut(Entry) -> io::Result<()>,
    ) -> io::Result<bool> {
        let mut bucket = None;
        Walk::new(self, &mut |entry| {
            if entry.key == name {
                bucket = Some(entry);
            }
            Ok(())
        })
        .tree(self.meta.root, 0)?;
        let Some(Entry { value, offset, .. }) = bucket else { return Ok(false) };

        let mut walk = Walk::new(self, &mut visit);
        match number(&value, 0, 8)? {
            // A small bucket has no root page: its only leaf follows its header.
            0 => {
                let page = value.slice(BUCKET_HEADER_BYTES.min(value.len())..);
                walk.leaf(&page, offset + BUCKET_HEADER_BYTES as u64)?;
            }
            root => walk.tree(root, 0)?,
        }
        Ok(true)
    }
}

/// A depth-first walk of one tree.
struct Walk<'a> {
    database: &'a Database,
    visit: &'a mut dyn FnMut(Entry) -> io::Result<()>,
    /// How many more pages the walk may read. It starts at the number of pages in the file, because
    /// a valid tree contains no page twice.
    pages_left: u64,
    path_bytes: u64,
    last_key: Option<Bytes>,
}

impl<'a> Walk<'a> {
    fn new(database: &'a Database, visit: &'a mut dyn FnMut(Entry) -> io::Result<()>) -> Walk<'a> {
        Walk { database, visit, pages_left: database.meta.pages, path_bytes: 0, last_key: None }
    }

    fn tree(&mut self, root: u64, depth: u32) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(damaged(format_args!("page {root} is nested too deeply, or is part of a cycle")));
        }
        let page = self.read_page(root)?;
        if number(&page, 8, 2)? != BRANCH_PAGE {
            return self.leaf(&page, root * self.database.meta.page_bytes);
        }

        self.path_bytes += page.len() as u64;
        for index in 0..number(&page, 10, 2)? as usize {
            self.tree(number(&page, PAGE_HEADER_BYTES + index * ELEMENT_BYTES + 8, 8)?, depth + 1)?;
        }
        self.path_bytes -= page.len() as u64;
        Ok(())
    }

    /// Reads a page, including its overflow pages.
    fn read_page(&mut self, id: u64) -> io::Result<Bytes> {
        let Database { file, meta: Meta { page_bytes, pages, .. } } = self.database;
        let wrong = || damaged(format_args!("page {id} is invalid or missing"));
        // The first two pages are the meta pages.
        if !(2..*pages).contains(&id) {
            return Err(wrong());
        }

        let mut header = [0; PAGE_HEADER_BYTES];
        file.read_exact_at(&mut header, id * page_bytes)?;
        let count = number(&header, 12, 4)? + 1;
        let bytes = count.saturating_mul(*page_bytes);
        if number(&header, 0, 8)? != id || count > pages - id || bytes > MAX_PATH_BYTES - self.path_bytes {
            return Err(wrong());
        }

        // If pages refer to each other in a cycle, this budget runs out and ends the walk.
        self.pages_left = self.pages_left.checked_sub(count).ok_or_else(wrong)?;
        let mut page = vec![0; bytes as usize];
        file.read_exact_at(&mut page, id * page_bytes)?;
        Ok(page.into())
    }

    /// Visits the entries of the leaf `page`, which begins at `offset` in the file.
    fn leaf(&mut self, page: &Bytes, offset: u64) -> io::Result<()> {
        let wrong = || damaged(format_args!("the page at byte {offset} is invalid"));
        if number(page, 8, 2)? != LEAF_PAGE {
            return Err(wrong());
        }

        let mut previous_end = 0;
        for index in 0..number(page, 10, 2)? as usize {
            let element = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
            let start = element as u64 + number(page, element + 4, 4)?;
            let middle = start + number(page, element + 8, 4)?;
            let end = middle + number(page, element + 12, 4)?;
            if start < previous_end || end > page.len() as u64 {
                return Err(wrong());
            }
            previous_end = end;

            let key = page.slice(start as usize..middle as usize);
            if self.last_key.replace(key.clone()).is_some_and(|last| last >= key) {
                return Err(wrong());
            }

            (self.visit)(Entry {
                key,
                value: page.slice(middle as usize..end as usize),
                offset: offset + middle,
            })?;
        }
        Ok(())
    }
}

//! Writes a file in the format of bbolt, which is etcd's storage backend. The file consists of
//! named buckets, and each bucket is a B+tree of sorted entries in pages of 4 KiB.
//!
//! The trees are bulk-loaded from the leaves up, and the pages are streamed out. Only the last few
//! pages of each level are in memory.

use bytes::{BufMut, Bytes};

const PAGE_SIZE: usize = 4_096;
/// The size of a page's header.
const PAGE_HEADER_BYTES: usize = 16;
/// The size of an *element*, the fixed-size header of one entry in a page.
const ELEMENT_BYTES: usize = 16;
/// Size of a meta page's body, without its checksum.
const META_BYTES: usize = 56;

const BRANCH_PAGE: u16 = 0x01;
const LEAF_PAGE: u16 = 0x02;
const META_PAGE: u16 = 0x04;
const FREELIST_PAGE: u16 = 0x10;
/// Marks a leaf element whose value is a bucket.
const BUCKET_FLAG: u32 = 0x01;
/// The number of pages in the file's *head*: two meta pages, and an empty freelist.
const HEAD_PAGES: usize = 3;
/// `take` replaces the buffer with an empty one, and preallocates at most this many bytes for it.
const MAX_SPARE_BYTES: usize = 384 << 10;

/// A key and its value.
pub(crate) type Entry = (Bytes, Bytes);

/// Writes the pages that follow a file's head, in order.
#[derive(Default)]
pub(crate) struct PageWriter {
    /// The pages that `take` hasn't returned yet.
    buffer: Vec<u8>,
    /// The total size of the pages that `take` has returned, or that a dry run has counted.
    taken_bytes: u64,
    /// Whether this is a dry run, which only counts the pages. A dry run needs only the lengths of
    /// the values.
    is_dry_run: bool,
}

impl PageWriter {
    /// Returns a writer for a dry run, which computes the file's layout without producing pages.
    pub(crate) fn dry() -> PageWriter {
        PageWriter { is_dry_run: true, ..PageWriter::default() }
    }

    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Removes and returns the pages that were written since the last call.
    pub(crate) fn take(&mut self) -> Bytes {
        self.taken_bytes += self.buffer.len() as u64;
        // Give the next buffer a quarter more capacity than this one has used, so that it rarely
        // has to grow and be copied.
        let next = Vec::with_capacity((self.buffer.len() / 4 * 5).min(MAX_SPARE_BYTES));
        std::mem::replace(&mut self.buffer, next).into()
    }

    /// The size of the file so far, including its head.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.taken_bytes + (HEAD_PAGES * PAGE_SIZE + self.buffer.len()) as u64
    }

    /// Writes a whole tree. Its entries must be sorted by key. Returns the number of its root page.
    pub(crate) fn write_tree(&mut self, entries: impl IntoIterator<Item = Entry>) -> u64 {
        TreeWriter::default().finish(self, entries)
    }

    /// Completes the file by writing the root bucket, which lists the name and the root page of
    /// each bucket. Returns the file's head, which the caller must place before all other pages.
    pub(crate) fn finish(&mut self, mut buckets: Vec<(&'static str, u64)>) -> Bytes {
        buckets.sort_unstable();
        let entry = |(name, root): (&'static str, u64)| {
            (name.into(), [root, 0].map(u64::to_le_bytes).concat().into())
        };
        let root = TreeWriter { flags: BUCKET_FLAG, levels: Vec::new() }
            .finish(self, buckets.into_iter().map(entry));

        let count = self.file_bytes() / PAGE_SIZE as u64;
        let mut head = Vec::new();
        for txid in 0..2 {
            let mut meta = Vec::with_capacity(META_BYTES + 8);
            // The magic number, the format's version, the page size and the flags.
            [0xED0C_DAED, 2, PAGE_SIZE as u32, 0].into_iter().for_each(|number| meta.put_u32_le(number));
            // The root bucket's page and sequence, the freelist's page, the page count, the txid.
            [root, 0, 2, count, txid].into_iter().for_each(|number| meta.put_u64_le(number));
            // The checksum is 64-bit FNV-1a.
            let checksum = meta.iter().fold(0xcbf2_9ce4_8422_2325_u64, |checksum, byte| {
                (checksum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
            });
            meta.put_u64_le(checksum);
            head.extend(page_header(txid, META_PAGE, 0, 0).into_iter().chain(meta));
            head.resize(head.len().next_multiple_of(PAGE_SIZE), 0);
        }

        head.extend(page_header(2, FREELIST_PAGE, 0, 0));
        head.resize(HEAD_PAGES * PAGE_SIZE, 0);
        head.into()
    }

    /// Writes `nodes` as a page, with overflow pages if they don't fit, and returns the page's
    /// number. `data` must begin with the keys and values of the nodes.
    fn write_page(&mut self, kind: u16, flags: u32, nodes: &[Node], data: &[u8]) -> u64 {
        let number = self.file_bytes() / PAGE_SIZE as u64;
        let bytes = nodes.iter().map(Node::bytes).sum::<usize>();
        let pages = (PAGE_HEADER_BYTES + bytes).div_ceil(PAGE_SIZE);
        if self.is_dry_run {
            self.taken_bytes += (pages * PAGE_SIZE) as u64;
            return number;
        }

        let end = self.buffer.len() + pages * PAGE_SIZE;
        let out = &mut self.buffer;
        out.extend(page_header(number, kind, nodes.len(), pages - 1));

        // Each element stores the distance from itself to its key and value. The keys and values
        // follow all the elements.
        let mut offset = nodes.len() * ELEMENT_BYTES;
        for &Node { key_bytes, value_bytes, child } in nodes {
            if kind == LEAF_PAGE {
                let numbers = [flags, offset as u32, key_bytes as u32, value_bytes as u32];
                numbers.into_iter().for_each(|number| out.put_u32_le(number));
            } else {
                [offset as u32, key_bytes as u32].into_iter().for_each(|number| out.put_u32_le(number));
                out.put_u64_le(child);
            }
            offset = offset + key_bytes + value_bytes - ELEMENT_BYTES;
        }

        out.extend_from_slice(&data[..bytes - nodes.len() * ELEMENT_BYTES]);
        out.resize(end, 0);
        number
    }
}

fn page_header(page: u64, kind: u16, entries: usize, overflow_pages: usize) -> [u8; PAGE_HEADER_BYTES] {
    let mut page_header = [0; PAGE_HEADER_BYTES];
    let mut rest = &mut page_header[..];
    rest.put_u64_le(page);
    rest.put_u16_le(kind);
    rest.put_u16_le(entries as u16);
    rest.put_u32_le(overflow_pages as u32);
    page_header
}

/// An entry of a page. In a leaf page, it describes a key and a value. In a branch page, it
/// describes a child page by the child's first key and page number.
struct Node {
    key_bytes: usize,
    value_bytes: usize,
    child: u64,
}

impl Node {
    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.key_bytes + self.value_bytes
    }
}

/// The nodes of one level of a tree that aren't written yet.
#[derive(Default)]
struct Level {
    nodes: Vec<Node>,
    /// The keys and values of the nodes, concatenated. It is empty in a dry run.
    data: Vec<u8>,
    /// The space that the nodes need in a page, including their elements.
    bytes: usize,
}

impl Level {
    /// Returns how many nodes to write as the next page. Returns `None` if the level has fewer than
    /// four nodes, or if they fit into `min_bytes`.
    ///
    /// A page takes as many nodes as fit. But it takes at least two, and leaves at least two for
    /// the following page. Otherwise a branch page could have only one child. bbolt would panic
    /// when it rebalances the tree, because it expects each child to have a sibling.
    fn next_page_nodes(&self, min_bytes: usize) -> Option<usize> {
        if self.nodes.len() < 4 || PAGE_HEADER_BYTES + self.bytes <= min_bytes {
            return None;
        }
        let ends = self.nodes.iter().scan(PAGE_HEADER_BYTES, |end, node| {
            *end += node.bytes();
            Some(*end)
        });
        Some(ends.take_while(|end| *end <= PAGE_SIZE).count().clamp(2, self.nodes.len() - 2))
    }
}

/// A tree that is being written.
#[derive(Default)]
pub(crate) struct TreeWriter {
    /// The flags of the tree's leaf entries.
    flags: u32,
    /// The levels of the tree, starting with the leaves.
    levels: Vec<Level>,
}

impl TreeWriter {
    /// Appends an entry, whose key must be greater than all earlier keys. `write` receives a
    /// buffer, and must append the entry's value to it. The value must be `value_bytes` long.
    pub(crate) fn push_with(
        &mut self,
        pages: &mut PageWriter,
        key: &[u8],
        value_bytes: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let data = self.add(0, Node { key_bytes: key.len(), value_bytes, child: 0 });
        if !pages.is_dry_run {
            data.extend_from_slice(key);
            write(data);
        }
        self.write_full_pages(pages, 0, 2 * PAGE_SIZE);
    }

    fn push(&mut self, pages: &mut PageWriter, (key, value): Entry) {
        self.push_with(pages, &key, value.len(), |data| data.extend_from_slice(&value));
    }

    /// Appends the last entries, and writes all remaining pages. Returns the number of the root
    /// page.
    pub(crate) fn finish(&mut self, pages: &mut PageWriter, entries: impl IntoIterator<Item = Entry>) -> u64 {
        entries.into_iter().for_each(|entry| self.push(pages, entry));
        self.levels.resize_with(self.levels.len().max(1), Level::default);

        let mut depth = 0;
        loop {
            self.write_full_pages(pages, depth, PAGE_SIZE);
            let is_root = depth + 1 == self.levels.len();
            let page = self.write_page(pages, depth, self.levels[depth].nodes.len());
            if is_root {
                return page;
            }
            depth += 1;
        }
    }

    /// Adds a node to the level `depth`. Returns the buffer to which its key and value must be
    /// appended.
    fn add(&mut self, depth: usize, node: Node) -> &mut Vec<u8> {
        self.levels.resize_with(self.levels.len().max(depth + 1), Level::default);
        let level = &mut self.levels[depth];
        level.bytes += node.bytes();
        level.nodes.push(node);
        &mut level.data
    }

    fn write_full_pages(&mut self, pages: &mut PageWriter, depth: usize, min_bytes: usize) {
        while let Some(count) = self.levels[depth].next_page_nodes(min_bytes) {
            self.write_page(pages, depth, count);
        }
    }

    /// Writes the first `count` nodes of a level as a page, and adds that page to the level above.
    /// Returns the page's number.
    fn write_page(&mut self, pages: &mut PageWriter, depth: usize, count: usize) -> u64 {
        let Level { nodes, data, bytes } = &mut self.levels[depth];
        let child = pages.write_page(
            if depth == 0 { LEAF_PAGE } else { BRANCH_PAGE },
            self.flags,
            &nodes[..count],
            data,
        );

        let key_bytes = nodes.first().map_or(0, |first| first.key_bytes);
        let key = data.get(..key_bytes).unwrap_or_default().to_vec();
        let written: usize = nodes.drain(..count).map(|node| node.bytes()).sum();
        *bytes -= written;
        data.drain(..data.len().min(written - count * ELEMENT_BYTES));

        self.add(depth + 1, Node { key_bytes, value_bytes: 0, child }).extend(key);
        self.write_full_pages(pages, depth + 1, 2 * PAGE_SIZE);
        child
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;

    use super::*;

    /// Collects the entries below a page. Returns the page's height.
    fn walk(file: &[u8], page: u64, is_root: bool, found: &mut Vec<Entry>) -> usize {
        let page = &file[(page as usize - HEAD_PAGES) * PAGE_SIZE..];
        let (kind, count) = ((&page[8..]).get_u16_le(), usize::from((&page[10..]).get_u16_le()));
        assert!(count >= 2 || is_root && kind == LEAF_PAGE, "a page of kind {kind} has {count} entries");
        let mut heights = Vec::new();
        for element in (0..count).map(|index| &page[PAGE_HEADER_BYTES + index * ELEMENT_BYTES..]) {
            let number = |at: usize| (&element[4 * at..]).get_u32_le() as usize;
            let part = |offset: usize, length: usize| Bytes::copy_from_slice(&element[offset..][..length]);
            if kind == LEAF_PAGE {
                found.push((part(number(1), number(2)), part(number(1) + number(2), number(3))));
            } else {
                let first = found.len();
                heights.push(1 + walk(file, number(2) as u64, false, found));
                assert_eq!(found[first].0, part(number(0), number(1)));
            }
        }
        heights.dedup();
        assert!(heights.len() <= 1, "leaves at different depths");
        heights.pop().unwrap_or(0)
    }

    #[test]
    fn a_streamed_tree_is_balanced_and_each_page_has_two_entries() {
        for (count, key_bytes, value_bytes) in
            (0..70).flat_map(|count| [(count, 1_000, 1), (count, 2_000, 5_000), (count * 9, 1, 9)])
        {
            let key = |number: u16| Bytes::from(number.to_be_bytes().repeat(key_bytes / 2 + 1));
            let entries = Vec::from_iter((0..count).map(|number| (key(number), vec![7; value_bytes].into())));
            let (mut pages, mut tree, mut file) = (PageWriter::default(), TreeWriter::default(), Vec::new());
            for entry in &entries {
                tree.push(&mut pages, entry.clone());
                file.extend_from_slice(&pages.take());
                assert!(tree.levels.iter().all(|level| level.nodes.len() < 4 || level.bytes < 2 * PAGE_SIZE));
            }
            let (root, mut found) = (tree.finish(&mut pages, []), Vec::new());
            file.extend_from_slice(&pages.take());
            walk(&file, root, true, &mut found);
            assert!(found == entries, "{count} entries of {key_bytes} and {value_bytes} bytes");
        }
    }
}

//! Writes a bbolt file, the format of etcd's backend: named buckets, each a B+tree of sorted
//! entries in pages of 4 KiB. The trees are bulk-loaded from their leaves up, as a stream: only the
//! last pages of each level are in memory.

use bytes::{BufMut, Bytes};

const PAGE_SIZE: usize = 4_096;
/// Size of a page's header, and of the element that describes each of its entries.
const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// Size of a meta page's body, without its checksum.
const META_BYTES: usize = 56;

const BRANCH_PAGE: u16 = 0x01;
const LEAF_PAGE: u16 = 0x02;
const META_PAGE: u16 = 0x04;
const FREELIST_PAGE: u16 = 0x10;
/// Marks a leaf element whose value is a bucket.
const BUCKET_FLAG: u32 = 0x01;
/// The pages that a file starts with: two meta pages, and the freelist, which is empty.
const HEAD_PAGES: usize = 3;

/// A key and its value.
pub(crate) type Entry = (Bytes, Bytes);

/// The pages of a file behind its head, in order.
#[derive(Default)]
pub(crate) struct PageWriter {
    /// The pages that weren't taken yet.
    buffer: Vec<u8>,
    /// Bytes of the pages that were taken.
    taken_bytes: u64,
}

impl PageWriter {
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Takes the pages that were written since the last call.
    pub(crate) fn take(&mut self) -> Bytes {
        self.taken_bytes += self.buffer.len() as u64;
        std::mem::take(&mut self.buffer).into()
    }

    /// Bytes of the file so far, with its head.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.taken_bytes + (HEAD_PAGES * PAGE_SIZE + self.buffer.len()) as u64
    }

    /// Writes a whole tree. Its entries must be sorted by key. Returns the number of its root page.
    pub(crate) fn write_tree(&mut self, entries: impl IntoIterator<Item = Entry>) -> u64 {
        TreeWriter::default().finish(self, entries)
    }

    /// Ends the file with the names and root pages of its buckets. Returns the file's head, which
    /// precedes all other pages.
    pub(crate) fn finish(&mut self, mut buckets: Vec<(&'static str, u64)>) -> Bytes {
        buckets.sort_unstable();
        let entry = |(name, root): (&'static str, u64)| {
            (name.into(), [root, 0].map(u64::to_le_bytes).concat().into())
        };
        let root = TreeWriter { flags: BUCKET_FLAG, levels: Vec::new() }
            .finish(self, buckets.into_iter().map(entry));
        let (count, mut head) = (self.file_bytes() / PAGE_SIZE as u64, Vec::new());
        for txid in 0..2 {
            let mut meta = Vec::with_capacity(META_BYTES + 8);
            [0xED0C_DAED, 2, PAGE_SIZE as u32, 0].into_iter().for_each(|number| meta.put_u32_le(number));
            [root, 0, 2, count, txid].into_iter().for_each(|number| meta.put_u64_le(number));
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

    /// Writes a page, with overflow pages if the nodes don't fit, and returns its number.
    fn write_page(&mut self, kind: u16, flags: u32, nodes: &[Node]) -> u64 {
        let number = self.file_bytes() / PAGE_SIZE as u64;
        let pages = (PAGE_HEADER_BYTES + nodes.iter().map(Node::bytes).sum::<usize>()).div_ceil(PAGE_SIZE);
        let (end, out) = (self.buffer.len() + pages * PAGE_SIZE, &mut self.buffer);
        out.extend(page_header(number, kind, nodes.len(), pages - 1));
        // From an element to its key and value, which follow all elements.
        let mut offset = nodes.len() * ELEMENT_BYTES;
        for Node { key, value, child } in nodes {
            if kind == LEAF_PAGE {
                let numbers = [flags, offset as u32, key.len() as u32, value.len() as u32];
                numbers.into_iter().for_each(|number| out.put_u32_le(number));
            } else {
                [offset as u32, key.len() as u32].into_iter().for_each(|number| out.put_u32_le(number));
                out.put_u64_le(*child);
            }
            offset = offset + key.len() + value.len() - ELEMENT_BYTES;
        }
        nodes.iter().flat_map(|node| [&node.key, &node.value]).for_each(|bytes| out.extend_from_slice(bytes));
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

/// An entry of a leaf page, or the first key and the number of a branch page's child.
struct Node {
    key: Bytes,
    value: Bytes,
    child: u64,
}

impl Node {
    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.key.len() + self.value.len()
    }
}

/// The nodes of one level of a tree that aren't written yet.
#[derive(Default)]
struct Level {
    nodes: Vec<Node>,
    bytes: usize,
}

impl Level {
    /// Takes the nodes of a page: as many as fit, but at least two, and two must remain. bbolt
    /// panics when it rebalances below a branch page that has only one child.
    fn take_page(&mut self, min_bytes: usize) -> Option<Vec<Node>> {
        if self.nodes.len() < 4 || PAGE_HEADER_BYTES + self.bytes <= min_bytes {
            return None;
        }
        let ends = self.nodes.iter().scan(PAGE_HEADER_BYTES, |end, node| {
            *end += node.bytes();
            Some(*end)
        });
        let count = ends.take_while(|end| *end <= PAGE_SIZE).count().clamp(2, self.nodes.len() - 2);
        let page: Vec<Node> = self.nodes.drain(..count).collect();
        self.bytes -= page.iter().map(Node::bytes).sum::<usize>();
        Some(page)
    }
}

/// A tree that is being written.
#[derive(Default)]
pub(crate) struct TreeWriter {
    /// The flags of its entries.
    flags: u32,
    /// The leaves come first.
    levels: Vec<Level>,
}

impl TreeWriter {
    /// Appends an entry, whose key must be greater than all before.
    pub(crate) fn push(&mut self, pages: &mut PageWriter, (key, value): Entry) {
        self.push_node(pages, 0, Node { key, value, child: 0 });
    }

    /// Appends the last entries. Returns the number of the root page.
    pub(crate) fn finish(&mut self, pages: &mut PageWriter, entries: impl IntoIterator<Item = Entry>) -> u64 {
        entries.into_iter().for_each(|entry| self.push(pages, entry));
        for depth in 0.. {
            let Some(level) = self.levels.get_mut(depth) else { break };
            let full: Vec<_> = std::iter::from_fn(|| level.take_page(PAGE_SIZE)).collect();
            let last = std::mem::take(&mut level.nodes);
            if full.is_empty() && depth + 1 == self.levels.len() {
                return self.write_page(pages, depth, &last).child;
            }
            for nodes in full.into_iter().chain([last]) {
                let parent = self.write_page(pages, depth, &nodes);
                self.push_node(pages, depth + 1, parent);
            }
        }
        self.write_page(pages, 0, &[]).child
    }

    fn push_node(&mut self, pages: &mut PageWriter, depth: usize, node: Node) {
        self.levels.resize_with(self.levels.len().max(depth + 1), Level::default);
        self.levels[depth].bytes += node.bytes();
        self.levels[depth].nodes.push(node);
        while let Some(nodes) = self.levels[depth].take_page(2 * PAGE_SIZE) {
            let parent = self.write_page(pages, depth, &nodes);
            self.push_node(pages, depth + 1, parent);
        }
    }

    /// Returns the page's node for the level above.
    fn write_page(&self, pages: &mut PageWriter, depth: usize, nodes: &[Node]) -> Node {
        let child = pages.write_page(if depth == 0 { LEAF_PAGE } else { BRANCH_PAGE }, self.flags, nodes);
        Node {
            key: nodes.first().map(|node| node.key.clone()).unwrap_or_default(),
            value: Bytes::new(),
            child,
        }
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

//! Writes a file as etcd keeps its data: named trees of sorted entries, in pages of 4 KiB. The form
//! is bbolt's.

use bytes::{BufMut, Bytes};

const PAGE: usize = 4_096;
/// Bytes of a page's head, and of what it says about each entry.
const HEAD: usize = 16;
const ENTRY: usize = 16;
/// Bytes of a description of the file, without its checksum.
const META: usize = 56;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const DESCRIPTION: u16 = 0x04;
const FREE: u16 = 0x10;
/// An entry whose value is a tree.
const TREE: u32 = 0x01;

/// An entry of a tree.
pub(crate) type Entry = (Bytes, Bytes);

/// Writes trees of these names, in the order of the names. The entries of each are sorted.
pub(crate) fn file(trees: Vec<(&'static str, Vec<Entry>)>) -> Vec<u8> {
    // Two descriptions and the list of free pages, which is empty, come first.
    let mut pages = Pages(vec![0; 3 * PAGE]);
    let named = trees.into_iter().map(|(name, entries)| {
        let mut place = Vec::with_capacity(ENTRY);
        place.put_u64_le(pages.tree(&entries, 0));
        place.put_u64_le(0);
        (Bytes::from_static(name.as_bytes()), Bytes::from(place))
    });
    let named: Vec<Entry> = named.collect();
    let root = pages.tree(&named, TREE);
    let Pages(mut file) = pages;
    let count = (file.len() / PAGE) as u64;
    for version in 0..2 {
        let mut meta = Vec::with_capacity(META + 8);
        [0xED0C_DAED, 2, PAGE as u32, 0].into_iter().for_each(|number| meta.put_u32_le(number));
        [root, 0, 2, count, version].into_iter().for_each(|number| meta.put_u64_le(number));
        let sum = meta.iter().fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| {
            (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
        });
        meta.put_u64_le(sum);
        let page = version as usize * PAGE;
        file[page..page + HEAD].copy_from_slice(&head(version, DESCRIPTION, 0, 0));
        file[page + HEAD..page + HEAD + meta.len()].copy_from_slice(&meta);
    }
    file[2 * PAGE..2 * PAGE + HEAD].copy_from_slice(&head(2, FREE, 0, 0));
    file
}

fn head(page: u64, kind: u16, entries: usize, more_pages: usize) -> [u8; HEAD] {
    let mut head = [0; HEAD];
    let mut rest = &mut head[..];
    rest.put_u64_le(page);
    rest.put_u16_le(kind);
    rest.put_u16_le(entries as u16);
    rest.put_u32_le(more_pages as u32);
    head
}

struct Pages(Vec<u8>);

impl Pages {
    /// Writes a tree from its leaves up. Returns its first page.
    fn tree(&mut self, entries: &[Entry], flags: u32) -> u64 {
        let mut level: Vec<(Bytes, u64)> = Vec::new();
        for part in parts(entries, |(key, value)| key.len() + value.len()) {
            let page = self.page(LEAF, part, |(key, value), at| {
                let numbers = [flags, at, key.len() as u32, value.len() as u32];
                (numbers.map(u32::to_le_bytes).concat(), [key, value])
            });
            level.push((part.first().map(|(key, _)| key.clone()).unwrap_or_default(), page));
        }
        while level.len() > 1 {
            let below = std::mem::take(&mut level);
            for part in parts(&below, |(key, _)| key.len()) {
                let page = self.page(BRANCH, part, |(key, page), at| {
                    let numbers = [at, key.len() as u32].map(u32::to_le_bytes).concat();
                    ([&numbers[..], &page.to_le_bytes()].concat(), [key, &EMPTY])
                });
                level.push((part[0].0.clone(), page));
            }
        }
        level[0].1
    }

    /// Writes a page, over several if the entries don't fit one. What is said about each entry
    /// names the distance from there to its bytes.
    fn page<T>(
        &mut self,
        kind: u16,
        entries: &[T],
        write: impl Fn(&T, u32) -> (Vec<u8>, [&Bytes; 2]),
    ) -> u64 {
        let begin = self.0.len();
        let number = (begin / PAGE) as u64;
        self.0.resize(begin + HEAD + entries.len() * ENTRY, 0);
        for (index, entry) in entries.iter().enumerate() {
            let said = begin + HEAD + index * ENTRY;
            let (about, bytes) = write(entry, (self.0.len() - said) as u32);
            self.0[said..said + ENTRY].copy_from_slice(&about);
            bytes.into_iter().for_each(|bytes| self.0.extend_from_slice(bytes));
        }
        let pages = (self.0.len() - begin).div_ceil(PAGE);
        self.0.resize(begin + pages * PAGE, 0);
        self.0[begin..begin + HEAD].copy_from_slice(&head(number, kind, entries.len(), pages - 1));
        number
    }
}

static EMPTY: Bytes = Bytes::new();

/// Cuts entries into parts that fit a page, or have two entries: so each level of a tree is
/// smaller than the one below it. There is at least one part.
fn parts<T>(entries: &[T], size: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let (mut parts, mut begin, mut bytes) = (Vec::new(), 0, HEAD);
    for (index, entry) in entries.iter().enumerate() {
        bytes += ENTRY + size(entry);
        if bytes > PAGE && index > begin + 1 {
            parts.push(&entries[begin..index]);
            (begin, bytes) = (index, HEAD + ENTRY + size(entry));
        }
    }
    parts.push(&entries[begin..]);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_filled_and_long_keys_share_one() {
        let lengths =
            |count, bytes| Vec::from_iter(parts(&vec![(); count], |()| bytes).iter().map(|part| part.len()));
        assert_eq!(lengths(0, 0), [0]);
        assert_eq!(lengths(600, 0), [255, 255, 90]);
        assert_eq!(lengths(5, PAGE), [2, 2, 1]);
    }
}

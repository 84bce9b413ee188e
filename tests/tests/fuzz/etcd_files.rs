//! Damaged files of etcd.

use std::io::{Read, Seek, Write};

use bolero::check;
use flate2::read::GzDecoder;
use synod_backup::backup::{ReadError, Reader};

use crate::{RANDOM_INPUTS, within};

/// The database of an etcd 3.4 with 25 keys, a lease, a user and a role. It has no checksum, so
/// damage reaches every part of the reader.
const DATABASE: &[u8] = include_bytes!("etcd.db.gz");
const PAGE_BYTES: usize = 4_096;
const MAX_MEMORY: usize = 512 << 10;

/// The number of keys, which must come in order.
fn read(bytes: &[u8]) -> Result<u64, ReadError> {
    let mut file = tempfile::tempfile_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    file.write_all(bytes).unwrap();
    file.rewind().unwrap();
    within(MAX_MEMORY, || {
        let (mut reader, mut last) = (Reader::of_file(file)?, None);
        while let Some(records) = reader.records()? {
            for (key, _) in records {
                assert!(last.replace(key.to_vec()).is_none_or(|last| last < key));
            }
        }
        Ok(reader.finish()?.summary.keys)
    })
}

/// Each edit has a page, an offset that is mostly in its header and its elements, and a byte.
#[test]
fn damaged() {
    let mut sound = Vec::new();
    GzDecoder::new(DATABASE).read_to_end(&mut sound).unwrap();
    assert_eq!(read(&sound).unwrap(), 25);
    for length in (100..sound.len() / 2).step_by(512) {
        assert!(read(&sound[..length]).is_err() && read(&sound[..length - 100]).is_err(), "cut at {length}");
    }
    check!().with_iterations(4 * RANDOM_INPUTS).with_type::<Vec<(u8, u16, u8)>>().for_each(|edits| {
        let mut bytes = sound.clone();
        for (page, offset, byte) in edits.iter().take(4) {
            let page = usize::from(*page) % (sound.len() / PAGE_BYTES);
            let offset = usize::from(*offset >> 2) % [16, 64, 512, PAGE_BYTES][usize::from(offset % 4)];
            bytes[page * PAGE_BYTES + offset] = *byte;
        }
        if let Err(error) = read(&bytes) {
            assert!(!error.to_string().is_empty());
        }
    });
}

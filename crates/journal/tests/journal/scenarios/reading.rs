//! Batches are read back one by one, from the segment in use and from older ones, after one of
//! their bits has flipped.

use bytes::Bytes;
use synod_journal::Error;
use synod_journal::memory::MemoryDisk;

use super::count_run;
use super::oracle::{blob, open, options};

/// I12: wherever a bit has flipped under the running process, a batch read back is exact, or
/// refused.
pub(crate) fn every_bit_read_back() {
    let (disk, options) = (MemoryDisk::new(), options(1024, 64));
    let (_, mut journal) = open(&disk, &options).unwrap();
    let mut written = Vec::new();
    for batch in 1..=8 {
        let records = [vec![batch; 130], vec![], vec![batch; 3]];
        records.iter().for_each(|record| {
            journal.append(&record[..record.len() / 2], [record[record.len() / 2..].to_vec().into()])
        });
        journal.commit(|| blob(u64::from(batch) - 1)).unwrap();
        let location = journal.last_location().unwrap();
        assert_eq!(location.batch(), u64::from(batch));
        written.push((location, records.map(Bytes::from).to_vec()));
    }
    assert!(journal.segment() > 2);
    for (location, records) in written.iter().chain(written.iter().rev()) {
        assert_eq!(journal.read(*location).unwrap(), *records, "in any order");
    }
    journal.seal().unwrap();
    let (mut exact, mut refused) = (0, 0);
    for (location, records) in [written.first(), written.last()].into_iter().flatten() {
        let name = format!("segment-{:016x}", location.segment());
        for bit in location.offset() * 8..(location.offset() + 64 + 192) * 8 {
            count_run();
            let rotten = disk.copy();
            let (_, mut journal) = open(&rotten, &options).unwrap();
            rotten.flip_bit(&name, bit);
            match journal.read(*location) {
                Ok(found) => {
                    assert_eq!(found, *records, "bit {bit} of {name} flipped, read back as if it were sound");
                    exact += 1;
                }
                Err(Error::Damaged { offset, .. }) if offset == location.offset() => {
                    assert!(journal.read(*location).is_err(), "the process has to end");
                    refused += 1;
                }
                Err(error) => panic!("bit {bit} of {name}: {error}"),
            }
        }
    }
    assert!(exact > 0 && refused > exact, "padding is harmless, all else isn't: {exact}, {refused}");
}

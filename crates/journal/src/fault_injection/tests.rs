//! Compares the fault-injecting disk with the in-memory disk, which models a power loss: after the
//! same steps, both must have the same files.

use super::*;
use crate::memory::MemoryDisk;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// A random number generator (Knuth's MMIX constants).
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }
}

fn with(faults: DiskFaults, disk: &MemoryDisk) -> FaultyDisk<MemoryDisk> {
    FaultyDisk::over(disk.clone(), Arc::new(move || faults)).unwrap()
}

/// Every file with its content.
fn files<D: Disk>(disk: &mut D) -> Vec<(String, Vec<u8>)> {
    let mut names = disk.names().unwrap();
    names.sort();
    let content = |name: String| {
        let file = disk.open(&name).unwrap();
        let mut content = vec![0; file.size().unwrap() as usize];
        file.read_at(0, &mut content).unwrap();
        (name, content)
    };
    names.into_iter().map(content).collect()
}

/// One step on any disk. True if it worked. Writes are whole blocks: disks differ in what becomes
/// of two writes that overlap in part.
fn step<D: Disk>(disk: &mut D, [what, one, other, block, byte]: [u64; 5]) -> bool {
    let (name, to) = (NAMES[one as usize], NAMES[other as usize]);
    let (at, bytes) = (4 * block, [byte as u8; 4]);
    let mut parts = [IoSlice::new(&bytes)];
    let done = match what {
        0 => disk.create(name).map(drop),
        1 if one != other => disk.rename(name, to),
        2 => disk.remove(name),
        3 => disk.sync_directory(),
        4 | 5 => disk.open(name).and_then(|mut file| file.write_at(at, &mut parts)),
        6 => disk.open(name).and_then(|mut file| file.write_synced_at(at, &mut parts)),
        7 => disk.open(name).and_then(|mut file| file.sync()),
        _ => Ok(()),
    };
    done.is_ok()
}

#[test]
fn s2_a_killed_process_loses_what_a_loss_of_power_would_take() {
    for seed in 0..500 {
        let mut random = Random(seed);
        let (mut plain, below) = (MemoryDisk::with_sectors(1), MemoryDisk::new());
        for incarnation in 0..4 {
            let mut faulty = with(DiskFaults::default(), &below);
            for count in 0..random.below(40) {
                let drawn = [8, 3, 3, 4, 256].map(|limit| random.below(limit));
                let context = format!("seed {seed}, incarnation {incarnation}, step {count}: {drawn:?}");
                assert_eq!(step(&mut plain, drawn), step(&mut faulty, drawn), "{context}");
                assert_eq!(files(&mut plain), files(&mut faulty), "{context}");
            }
            plain.power_loss(|| false);
            drop(faulty);
            let left = files(&mut with(DiskFaults::default(), &below));
            assert_eq!(files(&mut plain), left, "seed {seed}, incarnation {incarnation}: after the kill");
        }
    }
}

#[test]
fn a_disk_that_lies_loses_what_was_synced() {
    let below = MemoryDisk::new();
    let mut disk = with(DiskFaults::default(), &below);
    disk.create("a").unwrap().write_synced_at(0, &mut [IoSlice::new(b"one")]).unwrap();
    disk.sync_directory().unwrap();
    let mut lying = with(DiskFaults::read("lies"), &below);
    let mut file = lying.open("a").unwrap();
    file.write_synced_at(0, &mut [IoSlice::new(b"two")]).unwrap();
    file.sync().unwrap();
    assert_eq!(files(&mut lying), [("a".to_string(), b"two".to_vec())]);
    assert_eq!(files(&mut with(DiskFaults::default(), &below)), [("a".to_string(), b"one".to_vec())]);
}

#[test]
fn no_file_grows_on_a_full_disk() {
    let below = MemoryDisk::new();
    let mut file = with(DiskFaults::default(), &below).create("a").unwrap();
    file.write_at(0, &mut [IoSlice::new(b"four")]).unwrap();
    file.unsynced.as_mut().unwrap().1 = Arc::new(|| DiskFaults::read("slow=1 full"));
    file.write_synced_at(1, &mut [IoSlice::new(b"ive")]).unwrap();
    let refused = file.write_synced_at(2, &mut [IoSlice::new(b"ive")]).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::StorageFull);
    assert_eq!(DiskFaults::read("slow=1 full"), DiskFaults { is_full: true, lies: false, slow_ms: 1 });
}

//! A peer's pages before the own ones: their room, their age, and restarts.

use synod_protocol::command::{BatchHeader, BatchVersion};

use super::*;

/// A peer with 100 updates in each of the minutes 1 to 5, and a learner with its last snapshot.
fn peer_and_joiner(name: &str, capacity: Capacity) -> (Fixture, Fixture) {
    let mut peer = Fixture::new(&format!("{name}-peer"), LARGE_DISK);
    for now_s in (1..=5).map(|minute| 60 * minute) {
        let header = BatchHeader { time_us: now_s * 1_000_000, rules: BatchVersion::NEWEST };
        peer.history.begin_slot(header.prepend_to(&[], &mut Default::default()).bytes());
        peer.update(100, now_s);
    }

    let mut joiner = Fixture::new(name, capacity);
    joiner.update(3, 0);
    joiner.history.reset(peer.history.end_position());
    joiner.events.clone_from(&peer.events);
    joiner.update(0, 300);
    (peer, joiner)
}

/// Hands over the next pages. Returns false if none are wanted, or left.
fn offer(peer: &Fixture, joiner: &Fixture) -> bool {
    let Some(end) = joiner.history.older_end() else { return false };
    let Ok(pages) = peer.history.pages_before(end.position.spot, Revision::ZERO, 50_000) else {
        return false;
    };
    joiner.history.prepend(pages);
    true
}

fn fill(peer: &Fixture, joiner: &Fixture, now_s: u64) {
    while offer(peer, joiner) {
        joiner.files.write_older(now_s).unwrap();
    }
}

#[test]
fn i22_a_backfill_outlives_restarts_and_errors_in_either_format() {
    let (peer, mut joiner) = peer_and_joiner("resumed", LARGE_DISK);
    let unfinished = joiner.disk.0.0.join("older.new");
    let mut versions = [ClusterVersion::V2, ClusterVersion::V3].into_iter().cycle();
    while offer(&peer, &joiner) {
        let before = joiner.history.watchable_after();
        fs::create_dir(&unfinished).unwrap();
        assert!(joiner.files.write_older(300).is_err());
        fs::remove_dir(&unfinished).unwrap();
        assert_eq!(joiner.history.watchable_after(), before);

        joiner.files.set_cluster_version(versions.next());
        joiner.files.write_older(300).unwrap();
        let after = joiner.history.watchable_after();
        fs::write(&unfinished, "a kill has left this").unwrap();
        joiner.restart();
        assert!(after < before && joiner.has(after.0), "I22: after {after}");
    }
    assert!(joiner.has(0));
}

#[test]
fn fetched_changes_expire_by_their_own_age() {
    for restarts in [false, true] {
        let (peer, mut joiner) = peer_and_joiner("aged", LARGE_DISK);
        fill(&peer, &joiner, 690);
        assert!(joiner.has(100) && !joiner.has(99), "only the last ten minutes are fetched");
        if restarts {
            joiner.restart();
        }
        joiner.update(0, 810);
        assert!(joiner.has(300) && !joiner.has(250), "they count as new");
    }
}

#[test]
fn a_backfill_keeps_within_the_budget_and_its_share_of_the_disk() {
    let small = Capacity { total_bytes: 2_400_000, free_bytes: 2_400_000 };
    let crowded = Capacity { total_bytes: u64::MAX, free_bytes: 300_000 };
    for (capacity, now_s, room) in
        [(LARGE_DISK, 9_000, BUDGET), (small, 300, 300_000), (crowded, 300, 300_000)]
    {
        let (peer, joiner) = peer_and_joiner("room", capacity);
        fill(&peer, &joiner, now_s);
        let bytes = joiner.disk_bytes();
        assert!((room * 2 / 3..=room).contains(&bytes), "{bytes} bytes in a room of {room}");
        assert!(joiner.has(joiner.history.watchable_after().0));
    }
}

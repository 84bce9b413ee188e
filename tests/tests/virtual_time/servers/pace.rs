//! The election timeout and the disks of a run, and the time that tests allow for them.

use std::cell::Cell;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::etcds::Etcd;
use crate::parameters::{choose, each_of};
use crate::seed;

#[derive(Clone, Copy, Debug)]
struct Pace {
    /// Without it, members get no flag.
    election_timeout_ms: Option<u64>,
    /// That of the slowest disk so far.
    sync: Duration,
}

thread_local! {
    static PACE: Cell<Pace> = const { Cell::new(Pace { election_timeout_ms: None, sync: Duration::ZERO }) };
}

#[derive(Clone, Copy, Debug)]
enum SlowDisks {
    None,
    All,
    One,
    Most,
}

/// Draws an election timeout of 100 ms to 10 s.
pub(super) fn draw_election_timeout() {
    let share = StdRng::seed_from_u64(!seed()).random();
    let shortest_ms: f64 = if each_of("LONG_TIMEOUT", &[true, false]) { 5_000.0 } else { 100.0 };
    set_election_timeout((shortest_ms * (10_000.0 / shortest_ms).powf(share)) as u64);
}

/// Draws an election timeout, and syncs of up to 2 s on none, one, most or all of these hosts.
pub(super) fn draw(all: &[Etcd]) {
    draw_election_timeout();

    let slow_disks =
        choose("SLOW_DISKS", &[SlowDisks::None, SlowDisks::All], &[SlowDisks::One, SlowDisks::Most]);
    let count = match slow_disks {
        SlowDisks::None => 0,
        SlowDisks::One => 1,
        SlowDisks::Most => all.len() / 2 + 1,
        SlowDisks::All => all.len(),
    };
    let mut random = StdRng::seed_from_u64(seed().rotate_left(32));
    let sync_ms =
        if each_of("SLOWEST_SYNC", &[false, true]) { 2_000 } else { random.random_range(1..=2_000) };

    let mut slow = Vec::from_iter(all);
    slow.shuffle(&mut random);
    slow_down(slow.into_iter().take(count), Duration::from_millis(sync_ms));
    eprintln!("seed {}: {:?} with {count} slow disks of {}", seed(), PACE.get(), all.len());
}

/// It counts for all later starts.
pub(super) fn set_election_timeout(ms: u64) {
    PACE.set(Pace { election_timeout_ms: Some(ms), ..PACE.get() });
}

pub(super) fn slow_down<'a>(members: impl IntoIterator<Item = &'a Etcd>, sync: Duration) {
    for member in members {
        tracing::info!("a sync of {} takes {sync:?}", member.name);
        member.host.set_sync_time(sync);
        PACE.set(Pace { sync: sync.max(syncs(1)), ..PACE.get() });
    }
}

pub(super) fn flag() -> String {
    PACE.get().election_timeout_ms.map(|ms| format!("--election-timeout {ms}")).unwrap_or_default()
}

/// The time of so many syncs of the slowest disk.
pub(super) fn syncs(count: u32) -> Duration {
    count * PACE.get().sync
}

/// So many election timeouts. Allow them only where a silent leader must be found out.
pub(super) fn timeouts(count: u32) -> Duration {
    count * Duration::from_millis(PACE.get().election_timeout_ms.unwrap_or(250))
}

/// The time in which health tells of a vote that doesn't count.
pub(super) fn notice_time() -> Duration {
    Duration::from_secs(3) + timeouts(2)
}

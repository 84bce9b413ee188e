//! The role and its vote log together: values that are on disk only are served, and a full disk
//! refuses only votes.

mod corruption;

use bytes::Bytes;
use synod_acceptor::{Acceptor, Config, VoteLog};
use synod_journal::Options;
use synod_journal::memory::MemoryDisk;
use synod_protocol::cluster::Limits;
use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::message::{
    Accept, Accepted, Fetch, FormStep, Message, Promise, Status, ToAcceptor, ToClient, ToProposer,
};
use synod_protocol::role::{Effects, Role};
use synod_protocol::value::Entry;
use synod_protocol::{AcceptorId, Ballot, ClientId, DiskId, NodeId, ProposerId, Slot, Value};

use crate::scenarios::{first, limits};

const P1: NodeId = NodeId::Proposer(ProposerId(1));
const ADMIN: NodeId = NodeId::Client(ClientId(9));
const CHUNK_BYTES: u64 = 1_000;
const SEGMENT_BYTES: u64 = 16 << 10;

/// An acceptor on a disk in memory.
struct World {
    disk: MemoryDisk,
    role: Acceptor,
    vote_log: VoteLog<MemoryDisk>,
}

fn ballot(round: u64) -> Ballot {
    Ballot { round, proposer: ProposerId(1), life: 1 }
}

fn value(slot: u64, bytes: usize) -> Value {
    Value::new(Bytes::from(vec![slot as u8; bytes]))
}

fn accept(
    round: u64,
    chosen: u64,
    floor: u64,
    slots: impl IntoIterator<Item = u64>,
    bytes: usize,
) -> ToAcceptor {
    let entries =
        slots.into_iter().map(|slot| Entry { slot: Slot(slot), value: value(slot, bytes) }).collect();
    ToAcceptor::Accept(Accept { ballot: ballot(round), chosen: Slot(chosen), floor: Slot(floor), entries })
}

impl World {
    fn open(disk: &MemoryDisk, cache_bytes: u64) -> World {
        World::with_steps(disk, cache_bytes, 2 << 10)
    }

    /// Sets how many bytes of a segment are prepared in one step.
    fn with_steps(disk: &MemoryDisk, cache_bytes: u64, prepare_step_bytes: u64) -> World {
        let options = Options { segment_bytes: SEGMENT_BYTES, block_bytes: 64, prepare_step_bytes };
        let config = Config {
            id: AcceptorId(1),
            limits: Limits::default(),
            election_timeout_ms: 100,
            chunk_bytes: CHUNK_BYTES,
            cache_bytes,
        };
        let opened = VoteLog::open(disk.clone(), options, config.id, limits(), cache_bytes);
        let (mut vote_log, durable) = opened.unwrap();
        while vote_log.idle().unwrap() {}
        World { disk: disk.clone(), role: Acceptor::new(config, durable), vote_log }
    }

    fn formed(cache_bytes: u64) -> World {
        let mut world = World::open(&MemoryDisk::new(), cache_bytes);
        let disk = DiskId(11);
        for step in
            [FormStep::Prepare { formation: 5, disk }, FormStep::Open { formation: 5, first: first().into() }]
        {
            world.step(ADMIN, ToAcceptor::Form { request: 1, step });
        }
        world
    }

    /// One event-loop step of a daemon: a message, its release, and the vote log's work after the
    /// batch.
    fn step(&mut self, from: NodeId, message: ToAcceptor) -> Message {
        let answer = self.answer(from, message);
        answer.expect("one answer")
    }

    fn answer(&mut self, from: NodeId, message: ToAcceptor) -> Option<Message> {
        let mut effects = Effects::default();
        self.role.on_message(from, message, &mut effects).unwrap();
        self.role.end_of_batch(&mut effects);
        // The timer for disk space is left out: an Accept that waits for it counts as lost.
        let released = effects.release(&mut self.vote_log).unwrap();
        self.vote_log.after_batch().unwrap();
        self.vote_log.update_acceptor(&mut self.role).unwrap();
        assert!(released.messages.len() <= 1 && released.halt.is_none(), "{released:?}");
        released.messages.into_iter().next().map(|(_, answer)| answer)
    }

    fn accepted(&mut self, message: ToAcceptor) -> Accepted {
        match self.step(P1, message) {
            Message::Proposer(ToProposer::Accepted(accepted)) => accepted,
            other => panic!("not an accepted: {other:?}"),
        }
    }

    fn is_full(&mut self) -> bool {
        match self.step(ADMIN, ToAcceptor::Status { request: 1 }) {
            Message::Client(ToClient::Status { status: Status::Acceptor(status), .. }) => status.full,
            other => panic!("not a status: {other:?}"),
        }
    }

    /// Votes on one slot after the other until a vote is refused. Returns the last slot voted on.
    fn fill(&mut self, first: u64, floor: u64) -> u64 {
        for slot in first.. {
            assert!(slot < first + 1_000, "the disk is never full");
            if self.accepted(accept(1, slot - 1, floor, slot..=slot, 500)).slots.is_empty() {
                return slot - 1;
            }
        }
        unreachable!("a disk is full at some time")
    }
}

#[test]
fn s4_s6_values_that_are_on_disk_only_are_promised_and_fetched() {
    for cache_bytes in [u64::MAX, 0, 700, 10_000] {
        let mut world = World::formed(cache_bytes);
        for slot in 1..=40 {
            world.accepted(accept(1, slot - 1, 1, slot..=slot, 300));
            assert!(world.role.durable().memory_bytes() <= cache_bytes, "slot {slot}");
        }
        // Three more votes in one batch, not known to be chosen. One slot is voted on twice: its
        // noop stays in memory, between values that don't.
        world.accepted(accept(1, 39, 1, 41..=43, 310));
        world.accepted(accept(2, 39, 1, 42..=42, 0));
        world.accepted(accept(2, 39, 1, 44..=44, 310));
        for restarted in [false, true] {
            if restarted {
                world = World::open(&world.disk.copy(), cache_bytes);
            }
            let mut next = Slot(1);
            while next <= Slot(39) {
                let fetch = ToAcceptor::Fetch(Fetch { first: next, last: Slot(60) });
                let Message::Proposer(ToProposer::Fetched(fetched)) = world.step(P1, fetch) else { panic!() };
                assert!(!fetched.values.is_empty() && fetched.values.len() <= 4, "chunks are bounded");
                for found in fetched.values {
                    assert_eq!(found, value(next.0, 300), "slot {next}, cache {cache_bytes}");
                    next = next.next();
                }
            }
            let (mut reported, mut after) = (Vec::new(), Slot::ZERO);
            loop {
                let prepare = ToAcceptor::Prepare { ballot: ballot(7), after };
                let Message::Proposer(ToProposer::Promise(promise)) = world.step(P1, prepare) else {
                    panic!()
                };
                let Promise { upto, complete, votes, .. } = promise;
                reported.extend(votes);
                after = upto;
                if complete {
                    break;
                }
            }
            let found: Vec<_> = reported.iter().map(|vote| (vote.slot.0, vote.ballot.round)).collect();
            assert_eq!(found, [(40, 1), (41, 1), (42, 2), (43, 1), (44, 2)]);
            for vote in reported {
                let bytes = [300, 310, 0, 310, 310][vote.slot.0 as usize - 40];
                assert_eq!(vote.value, value(vote.slot.0, bytes), "slot {}", vote.slot);
            }
        }
    }
}

#[test]
fn s1_a_second_value_is_refused_though_the_first_is_on_disk_only() {
    let mut world = World::formed(0);
    world.accepted(accept(1, 0, 1, 5..=5, 300));
    assert_eq!(world.role.durable().memory_bytes(), 0);
    let mut effects = Effects::default();
    world.role.on_message(P1, accept(1, 0, 1, 5..=5, 301), &mut effects).unwrap();
    world.role.end_of_batch(&mut effects);
    assert!(effects.is_empty(), "refused without a word");
    assert_eq!(
        world.accepted(accept(1, 0, 1, 5..=5, 300)).slots.len(),
        1,
        "a repeated Accept is answered again"
    );
}

#[test]
fn s2_a_full_disk_refuses_votes_cleanly_and_takes_them_again_when_there_is_space() {
    let mut world = World::formed(0);
    world.disk.limit(Some(4 * SEGMENT_BYTES + 5_000));
    let last = world.fill(1, 1);
    assert!(last > 50, "two segments and more were filled: {last}");
    assert!(world.is_full());
    // It still promises, and repeats the votes that it has. All of them are there after a restart.
    let answer = world.step(P1, ToAcceptor::Prepare { ballot: ballot(2), after: Slot::ZERO });
    assert!(matches!(answer, Message::Proposer(ToProposer::Promise(_))), "{answer:?}");
    let again = world.accepted(accept(2, last - 1, 1, last + 1..=last + 1, 500));
    assert!(again.slots.is_empty() && again.is_full());
    let left = World::open(&world.disk.after_power_loss(|| false), 0);
    assert_eq!(left.role.durable(), world.role.durable(), "memory isn't ahead of the disk");
    // The disk gets space again.
    world.disk.limit(None);
    let heartbeats = (0..200).take_while(|_| world.accepted(accept(2, last - 1, 1, [], 0)).is_full()).count();
    assert!(heartbeats < 200 && !world.is_full(), "it asks for space again within 200 heartbeats");
    let voted = world.accepted(accept(2, last - 1, 1, last + 1..=last + 1, 500));
    assert!(!voted.slots.is_empty() && !voted.is_full());
}

/// A vote that doesn't fit yet waits for the leader's next resend round, and nothing is chosen
/// until then.
#[test]
fn the_next_segment_is_ready_in_time_however_much_is_written_at_once() {
    for prepare_step_bytes in [64, 2 << 10, SEGMENT_BYTES, 16 * SEGMENT_BYTES] {
        for bytes in [500, 2_000, 4_000] {
            let formed = World::formed(0);
            let mut world = World::with_steps(&formed.disk.copy(), 0, prepare_step_bytes);
            for slot in 1..=100 {
                let voted = world.accepted(accept(1, slot - 1, 1, slot..=slot, bytes));
                assert_eq!(
                    voted.slots.len(),
                    1,
                    "slot {slot} of {bytes} bytes, steps of {prepare_step_bytes}"
                );
            }
        }
    }
}

/// The step size decides how long a client waits for one step, not how long an acceptor refuses
/// votes.
#[test]
fn a_disk_that_has_space_again_is_voted_on_after_as_many_batches_with_the_smallest_steps() {
    for prepare_step_bytes in [64, 2 << 10, SEGMENT_BYTES] {
        let formed = World::formed(0);
        let mut world = World::with_steps(&formed.disk.copy(), 0, prepare_step_bytes);
        world.disk.limit(Some(4 * SEGMENT_BYTES + 5_000));
        let mut last = world.fill(1, 1);
        while !world.accepted(accept(1, last, 1, last + 1..=last + 1, 500)).is_full() {
            last = world.fill(last + 1, 1);
        }
        world.disk.limit(None);
        let heartbeats =
            (0..200).take_while(|_| world.accepted(accept(1, last - 1, 1, [], 0)).is_full()).count();
        assert!(heartbeats <= 40, "steps of {prepare_step_bytes} bytes: full for {heartbeats} batches");
    }
}

/// Batches larger than the rest of the segment in use, while the disk has no space for the next
/// segment: the vote isn't cast, and the process goes on.
#[test]
fn s3_a_batch_larger_than_the_free_space_waits_or_is_refused() {
    for (free, bytes) in
        [(0, 9_000), (0, 15_000), (0, 40_000), (30_000, 15_000), (30_000, 80_000), (90_000, 40_000)]
    {
        let case = format!("{bytes} bytes at once, {free} free");
        let mut world = World::formed(0);
        world.disk.limit(None);
        (1..=2).for_each(|slot| drop(world.accepted(accept(1, slot - 1, 1, slot..=slot, 4_000))));
        let used: u64 = world.disk.sizes().iter().map(|(_, bytes)| bytes).sum();
        world.disk.limit(Some(used + free));
        let mut tries = (0..10).map(|_| world.accepted(accept(1, 2, 1, 3..=3, bytes))).collect::<Vec<_>>();
        let last = tries.pop().unwrap();
        let is_there = bytes < 15_000 || free > bytes as u64;
        assert_eq!((last.is_full(), last.slots.len()), (!is_there, usize::from(is_there)), "{case}");
        if !is_there {
            assert_eq!(world.role.durable().vote(Slot(3)), None, "{case}");
        }
        let left = World::open(&world.disk.after_power_loss(|| false), 0);
        assert_eq!(left.role.durable(), world.role.durable(), "{case}: memory isn't ahead of the disk");
        world.disk.limit(None);
        let tries = (0..40)
            .map(|_| world.accepted(accept(1, 2, 1, 3..=3, bytes)))
            .take_while(|reported| reported.slots.is_empty());
        assert!(tries.count() < 40, "{case}: there is space again");
    }
}

/// The record is long gone with its segment, but the heads of newer segments have the position.
#[test]
fn s12_positions_of_other_disks_outlive_restarts_and_truncation() {
    let mut world = World::formed(0);
    world.accepted(accept(1, 0, 1, 1..=1, 500));
    let mut positions = DiskPositions::default();
    positions.record(DiskPosition::new(DiskId(22), 700));
    let reported = ToAcceptor::Reached { ballot: ballot(1), positions: positions.clone() };
    assert_eq!(world.answer(P1, reported), None);
    let segment =
        |world: &World| world.disk.files().into_iter().filter(|name| name.starts_with("segment-")).min();
    let (first, mut slot) = (segment(&world), 1);
    while segment(&world) == first {
        slot += 1;
        assert!(slot < 1_000, "the first segment stays");
        world.accepted(accept(1, slot - 1, slot, slot..=slot, 500));
    }
    for disk in [world.disk.copy(), world.disk.after_power_loss(|| false)] {
        let again = World::open(&disk, 0);
        assert_eq!(again.role.durable().head().positions, positions);
        assert!(
            again.role.identity().position >= world.role.identity().position,
            "S2: what was reported was synced"
        );
    }
}

/// On disks of all sizes, so that the last segment has any amount of space left.
#[test]
fn s11_a_floor_frees_space_on_a_full_disk() {
    for bytes in (4 * SEGMENT_BYTES..12 * SEGMENT_BYTES).step_by(3_000) {
        let mut world = World::formed(0);
        world.disk.limit(Some(bytes));
        let mut last = world.fill(1, 1);
        for round in 0..5 {
            let case = format!("{bytes} bytes, round {round}");
            let is_full = |world: &mut World| world.accepted(accept(1, last - 1, last, [], 0)).is_full();
            assert!((0..200).any(|_| !is_full(&mut world)), "{case}: nothing was let go");
            let filled = world.fill(last + 1, last);
            assert!(filled > last + 20, "{case}: {last} to {filled}");
            last = filled;
        }
        let left = World::open(&world.disk.after_power_loss(|| false), 0);
        assert_eq!(left.role.durable(), world.role.durable());
    }
}

#[test]
fn a_small_disk_gets_short_segments_and_one_that_is_too_small_is_refused() {
    let open = |bytes| {
        let disk = MemoryDisk::new();
        disk.limit(Some(bytes));
        let options = Options { segment_bytes: 64 << 10, block_bytes: 64, prepare_step_bytes: 2 << 10 };
        let opened = VoteLog::open(disk.clone(), options, AcceptorId(1), limits(), 0);
        opened.map(|_| disk.content("segment-0000000000000001").len()).map_err(|error| error.to_string())
    };
    assert_eq!([128 << 10, 512 << 10, 16 << 20].map(open), [Ok(16 << 10), Ok(32 << 10), Ok(64 << 10)]);
    assert!(open(127 << 10).unwrap_err().contains("it holds 127 KiB, but at least 128 KiB are needed"));
}

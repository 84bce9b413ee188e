//! I10, I14: the disk is full while a snapshot is received.

use bytes::Bytes;
use synod_protocol::message::SnapshotFetch;
use synod_store::{MemorySnapshot, Snapshot as _};

use super::small_storage::{HAS_SPACE, SmallStorage};
use super::*;

/// Learner l1 on a full disk, which fetches a state of 40 keys from l2.
struct World {
    learner: Learner<SmallStorage<5>>,
    sender: Driver,
    transfer_ms: Option<u64>,
}

impl World {
    fn new() -> World {
        let tune = |tuning: &mut Tuning| (tuning.chunk_bytes, tuning.learner_tail_bytes) = (100, 1);
        let mut sender = Driver::of(2, tune);
        let session = sender.open(5);
        for number in 1..=40 {
            let key = format!("key-{number}");
            sender.choose(1 + number, &[batch(&[put(session, number, key.as_bytes(), &[7; 20])])]);
        }
        let mut config = Config::new(LearnerId(1), INCARNATION, &cluster());
        tune(&mut config.tuning);
        config.tuning.join_bytes_per_s = 1 << 40;
        let learner = Learner::new(config, SmallStorage::<5>::default());
        let mut world = World { learner, sender, transfer_ms: None };
        world.run(|learner, effects| {
            learner.on_rosters(&Rosters::formed(roster()), effects);
            learner.on_link(LearnerId(2).into(), true, effects);
            learner.on_link(AcceptorId(2).into(), true, effects);
            let heartbeat = chosen(5, 2, 41, 42, &[]);
            learner.on_link(ProposerId(2).into(), true, effects);
            learner.on_message(ProposerId(2).into(), heartbeat, effects).unwrap();
        });
        let mut asked = world.run(|learner, effects| learner.on_timer(Timer::CatchUp, effects));
        for source in [NodeId::from(AcceptorId(2)), LearnerId(2).into()] {
            assert_eq!(sent_to(&asked, source).len(), 1, "{asked:?}");
            let lacking = Fetched { first: Slot(1), values: Vec::new(), held: Slot(41), floor: Slot(40) };
            asked = world.run(|learner, effects| {
                learner.on_message(source, ToLearner::Fetched(lacking), effects).unwrap()
            });
        }
        world
    }

    fn run(&mut self, batch: impl FnOnce(&mut Learner<SmallStorage<5>>, &mut Out)) -> Sent {
        let released = role::step(&mut self.learner, &mut NothingToPersist, batch).unwrap();
        for order in released.timers {
            match order {
                TimerCommand::Set(Timer::Transfer, delay) => self.transfer_ms = Some(delay.most_ms),
                TimerCommand::Set(..) | TimerCommand::Cancel(_) => {}
            }
        }
        released.messages
    }

    /// Fires the transfer's timer.
    fn fire(&mut self) -> Sent {
        assert!(self.transfer_ms.take().is_some(), "the timer isn't set");
        self.run(|learner, effects| learner.on_timer(Timer::Transfer, effects))
    }

    /// Answers l1's requests until it stops asking.
    fn send_chunks(&mut self, mut sent: Sent) -> u64 {
        let mut chunks = 0;
        loop {
            let asked = sent.into_iter().find_map(|(_, message)| match message {
                Message::Learner(ToLearner::SnapshotFetch(fetch)) => Some(fetch),
                _ => None,
            });
            let Some(fetch) = asked else { return chunks };
            sent = self.answer(fetch);
            chunks += 1;
        }
    }

    fn answer(&mut self, fetch: SnapshotFetch) -> Sent {
        let answers = self.sender.receive(LearnerId(1), ToLearner::SnapshotFetch(fetch));
        let Some((_, Message::Learner(answer))) = answers.into_iter().next() else { panic!("no answer") };
        self.run(|learner, effects| learner.on_message(LearnerId(2).into(), answer, effects).unwrap())
    }

    /// Fetches until the disk is full.
    fn full() -> World {
        HAS_SPACE.set(false);
        let mut world = World::new();
        assert!(world.learner.needs_storage());
        world.learner.on_storage(SmallStorage::<5>::default());
        let sent = world.fire();
        assert!(world.send_chunks(sent) > 1);
        assert!(world.learner.status().full, "it says so");
        world
    }
}

#[test]
fn i14_a_transfer_pauses_while_the_disk_is_full_and_then_resumes() {
    let mut world = World::full();
    let mut waits = Vec::new();
    for _ in 0..9 {
        waits.extend(world.transfer_ms);
        let sent = world.fire();
        assert!(
            world.send_chunks(sent) == 0 && world.learner.status().full,
            "it asks for more than it has room for"
        );
        world.run(|learner, effects| learner.on_timer(Timer::Pace, effects));
    }
    assert_eq!(waits, [1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000, 60_000]);
    HAS_SPACE.set(true);
    for _ in 0..20 {
        let sent = world.fire();
        world.send_chunks(sent);
        if world.learner.status().transfer.is_none() {
            break;
        }
    }
    assert_eq!(world.learner.state.machine.applied(), Slot(41));
    let whole = |image: synod_store::StateSnapshot<MemorySnapshot>| -> Bytes {
        image.chunk(&synod_store::Cursor::start(), u64::MAX).bytes
    };
    assert_eq!(
        whole(world.learner.state.machine.snapshot()),
        whole(world.sender.learner.state.machine.snapshot())
    );
    assert!(!world.learner.status().full && world.learner.state.machine.storage().snapshot().len() == 40);
}

#[test]
fn i10_a_snapshot_that_was_dropped_while_the_disk_was_full_is_fetched_again() {
    let mut world = World::full();
    for _ in 0..2 {
        world.sender.fire(Timer::Give);
    }
    assert_eq!(world.sender.learner.pinned(), None, "S11: nobody waits for a learner whose disk is full");
    HAS_SPACE.set(true);
    for _ in 0..40 {
        let sent = world.fire();
        world.send_chunks(sent);
        if world.learner.needs_storage() {
            world.learner.on_storage(SmallStorage::<5>::default());
        }
        if world.learner.status().transfer.is_none() {
            break;
        }
    }
    assert_eq!(world.learner.state.machine.applied(), Slot(41));
}

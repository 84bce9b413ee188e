//! Corruption that a running acceptor finds.

use synod_process::Maintenance;

use super::*;

/// Votes for five slots, of which four are known to be chosen. The last batch has no seal.
fn voted() -> World {
    let mut world = World::formed(0);
    for slot in 1..=5 {
        world.accepted(accept(1, slot - 1, 1, [slot], 40));
    }
    world
}

impl World {
    fn corrupt_vote(&self, slot: u64) -> String {
        let location = self.vote_log.location(Slot(slot)).unwrap();
        let name = format!("segment-{:016x}", location.segment());
        self.disk.flip_bit(&name, 8 * (location.offset() + 70));
        name
    }

    fn can_restart(&self) -> bool {
        let options = Options { segment_bytes: SEGMENT_BYTES, block_bytes: 64, prepare_step_bytes: 1 << 14 };
        VoteLog::open(self.disk.copy(), options, AcceptorId(1), limits(), 0).is_ok()
    }

    fn fetch_from(&mut self, first: u64) -> Option<Vec<Value>> {
        match self.answer(P1, ToAcceptor::Fetch(Fetch { first: Slot(first), last: Slot(4) }))? {
            Message::Proposer(ToProposer::Fetched(fetched)) => Some(fetched.values),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn i12_a_corrupt_chosen_vote_is_withheld_until_truncation_drops_it() {
    let mut world = voted();
    let name = world.corrupt_vote(3);
    assert_eq!(world.fetch_from(1), None);
    assert_eq!(world.fetch_from(1), Some(vec![value(1, 40), value(2, 40)]));
    assert_eq!(world.fetch_from(3), None);
    assert_eq!(world.fetch_from(4), Some(vec![value(4, 40)]));
    assert_eq!(world.vote_log.take_corrupt_files(&mut world.role), [name.as_str()], "it isn't reported");

    world.accepted(accept(1, 5, 5, [6], 40));
    assert!(!world.vote_log.unrepaired(&world.role).is_empty() && !world.can_restart());
    world.accepted(accept(1, 6, 6, [7], 40));
    assert!(world.vote_log.unrepaired(&world.role).is_empty() && world.can_restart());
    assert!(!world.vote_log.on_corrupt_file(&mut world.role, &name).unwrap(), "a dropped segment counts");
}

#[test]
fn s4_a_corrupt_vote_that_may_not_be_chosen_stops_the_acceptor_permanently() {
    let mut scrubbed = voted();
    let name = scrubbed.corrupt_vote(5);
    assert!(scrubbed.vote_log.on_corrupt_file(&mut scrubbed.role, &name).is_err());
    assert!(!scrubbed.can_restart(), "the vote passes for a torn write");

    // A corruption that is tolerated doesn't excuse this one.
    let mut asked = voted();
    asked.corrupt_vote(1);
    asked.corrupt_vote(5);
    assert_eq!(asked.fetch_from(1), None);
    let mut effects = Effects::default();
    asked
        .role
        .on_message(P1, ToAcceptor::Prepare { ballot: ballot(2), after: Slot(0) }, &mut effects)
        .unwrap();
    assert!(effects.release(&mut asked.vote_log).is_err());
}

#[test]
fn i12_a_scrub_rejects_exactly_what_a_restart_would() {
    let mut world = voted();
    world.vote_log.seal().unwrap();
    let target = world.vote_log.scrub_targets(&world.role).pop().unwrap();
    world.accepted(accept(1, 5, 1, [6], 40));

    for byte in 0..world.vote_log.location(Slot(6)).unwrap().offset() {
        world.disk.flip_bit(&target.name, 8 * byte + byte % 8);
        let content = world.disk.content(&target.name);
        let is_intact = (target.verify)(&mut content.as_slice(), content.len() as u64).is_ok();
        assert_eq!(is_intact, world.can_restart(), "byte {byte}");
        world.disk.flip_bit(&target.name, 8 * byte + byte % 8);
    }
}

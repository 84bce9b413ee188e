//! Rules of one role that matter only for progress, or when learners die, pin slots, or disks are
//! full.

use bytes::Bytes;
use synod_acceptor::{Acceptor, Config, Durable, Record, Space};
use synod_proposer::LearnerReports;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Command};
use synod_protocol::message::{
    Accept, Accepted, Message, PhaseName, Propose, ToAcceptor, ToClient, ToProposer,
};
use synod_protocol::role::{Persist, Role};
use synod_protocol::tuning::Tuning;
use synod_protocol::value::Entry;
use synod_protocol::{
    AcceptorId, Ballot, ClientId, ClusterId, LearnerId, ProposerId, QuorumSystem, Rosters, Slot, Value,
};

use super::proposer::{campaigning, disk, hear, phase, probed, promise, roster};

use crate::host;

/// S11: whatever three learners and two observers report, in any order, the floor is what two
/// configured learners have synced, within pins and the chosen prefix.
#[test]
fn s11_the_floor_follows_enough_learners() {
    let learners: Vec<LearnerId> = (1..=5).map(LearnerId).collect();
    let rosters = Rosters::formed(roster(1, QuorumSystem::majority([AcceptorId(1)]).unwrap(), 3));
    for case in 0..5_u64.pow(5) {
        let slots: Vec<u64> = (0..5).map(|digit| case / 5_u64.pow(digit) % 5 * 10).collect();
        let mut reports = LearnerReports::default();
        for (learner, slot) in learners.iter().zip(&slots) {
            reports.record(*learner, Slot(*slot), (learner.0 == 1).then_some(Slot(25)));
        }
        let mut synced = slots[..3].to_vec();
        synced.sort_unstable();
        let floor = reports.max_floor(Slot(5), Slot(15), &rosters);
        assert_eq!(floor.0, (synced[1].min(15) + 1).max(5), "floor within the chosen prefix: {slots:?}");
        let floor = reports.max_floor(Slot(5), Slot(100), &rosters);
        assert_eq!(floor.0, (synced[1].min(25) + 1).max(5), "floor within the pin: {slots:?}");
        reports.unpin(LearnerId(1));
        let floor = reports.max_floor(Slot(5), Slot(100), &rosters);
        assert_eq!(floor.0, (synced[1] + 1).max(5), "floor without a pin: {slots:?}");
    }
}

struct Memory;

impl Persist<Record> for Memory {
    type Error = std::convert::Infallible;
    fn persist(&mut self, _records: Vec<Record>) -> Result<(), Self::Error> {
        Ok(())
    }
}

fn acceptor() -> Acceptor {
    let id = AcceptorId(1);
    let config = Config {
        id,
        limits: Limits::default(),
        election_timeout_ms: 100,
        chunk_bytes: 1 << 20,
        cache_bytes: u64::MAX,
    };
    let rosters = Rosters::formed(roster(1, QuorumSystem::majority([id]).unwrap(), 1));
    let mut durable = Durable::empty(id);
    durable.apply(&Record::Joined { disk: disk(id), cluster: ClusterId(1), limits: 1, rosters });
    Acceptor::new(config, durable)
}

fn accept(role: &mut Acceptor, round: u64, chosen: u64, floor: u64, slots: &[u64]) -> Option<Accepted> {
    let ballot = Ballot { round, proposer: ProposerId(1), life: 1 };
    let entry = |slot: &u64| Entry { slot: Slot(*slot), value: Value::new(Bytes::from(vec![7; 100])) };
    let entries = slots.iter().map(entry).collect();
    let accept = Accept { ballot, chosen: Slot(chosen), floor: Slot(floor), entries };
    let released = host::step(role, &mut Memory, |role, effects| {
        role.on_message(ProposerId(1).into(), ToAcceptor::Accept(accept), effects).unwrap()
    });
    match released.messages.into_iter().next() {
        Some((_, Message::Proposer(ToProposer::Accepted(accepted)))) => Some(accepted),
        _ => None,
    }
}

/// S11: floors in Accepts that an acceptor accepts, and in those that it refuses.
#[test]
fn s11_only_an_accepted_floor_counts() {
    let mut role = acceptor();
    accept(&mut role, 5, 0, 1, &[1, 2, 3]);
    assert_eq!(accept(&mut role, 4, 3, 3, &[]), None);
    assert_eq!(role.durable().head().floor, Slot(1), "the floor of a refused accept");
    let reply = accept(&mut role, 5, 9, 8, &[]).unwrap();
    assert_eq!((reply.floor, reply.held), (Slot(8), Slot(7)), "held prefix after the floor");
    let reply = accept(&mut role, 5, 9, 8, &[8, 9]).unwrap();
    assert_eq!(reply.held, Slot(9), "held prefix after the floor");
}

/// S2: an acceptor doesn't vote without free space for the vote.
#[test]
fn s2_no_vote_without_free_space() {
    let mut role = acceptor();
    role.set_free_space(Space::DiskFull(500));
    let reply = accept(&mut role, 5, 0, 1, &[1, 2, 3, 4]).unwrap();
    assert!(reply.is_full() && role.durable().head().highest == Slot(2), "voted on {:?}", reply.slots);
}

/// S9: a leader that steps down refuses only proposals that it hasn't begun: a client relies on a
/// refusal.
#[test]
fn s9_a_proposal_that_is_begun_is_not_refused() {
    let quorums = QuorumSystem::majority((1..=3).map(AcceptorId)).unwrap();
    let tuning = Tuning { batch_commands: 1, window_slots: 1, thrifty_ms: 0, ..Tuning::default() };
    let (mut leader, ballot) = campaigning(quorums, tuning);
    promise(&mut leader, 1, ballot, 0);
    promise(&mut leader, 2, ballot, 0);
    for tag in 1..=2 {
        let mut commands = BatchBuilder::default();
        (1..=2).for_each(|nonce| commands.push(&Command::Open { nonce }));
        let propose = Propose { tag, commands: commands.finish().0 };
        hear(&mut leader, ClientId(7), ToProposer::Propose(propose));
    }
    let promised = Ballot { round: 99, proposer: ProposerId(2), life: 1 };
    let sent = hear(&mut leader, AcceptorId(1), ToProposer::Nack { ballot, promised });
    let refused = sent.iter().filter_map(|(_, message)| match message {
        Message::Client(ToClient::Refused { tag, .. }) => Some(*tag),
        _ => None,
    });
    assert_eq!(refused.collect::<Vec<_>>(), [2], "S9: of proposal 1 one command is under way");
}

/// In a partial partition, proposers that reached a Phase-1 quorum but no Phase-2 quorum won every
/// election, and chose nothing.
#[test]
fn nobody_campaigns_without_a_phase_2_quorum() {
    let quorums = QuorumSystem::flexible((1..=5).map(AcceptorId), 2, 4).unwrap();
    let mut cut_off = probed(quorums.clone(), Tuning::default(), 3);
    assert_eq!(phase(&mut cut_off).0, PhaseName::Probing, "it stands without a Phase-2 quorum");
    campaigning(quorums, Tuning::default());
}

//! Draws the cluster file of a run: members, quorums, limits and tuning.

use synod_protocol::cluster::{Cluster, Limits, Protection};
use synod_protocol::tuning::Tuning;
use synod_protocol::{AcceptorId, LearnerId, ProposerId, QuorumSystem};

use super::SHORTEST_SESSION_MS;
use crate::random::Random;
use crate::surroundings::address_of;

/// Acceptors that are no members at first.
const SPARES: u16 = 2;

pub(super) fn draw(random: &mut Random) -> Cluster {
    let count = *random.pick(&[3, 3, 3, 4, 5, 5]);
    let acceptors: Vec<_> = (1..=count).map(AcceptorId).collect();
    let spares = (count + 1..=count + SPARES).map(AcceptorId);
    let sizes: Vec<(usize, usize)> = (1..=acceptors.len())
        .flat_map(|phase1| (1..=acceptors.len()).map(move |phase2| (phase1, phase2)))
        .filter(|(phase1, phase2)| phase1 + phase2 == acceptors.len() + 1)
        .collect();
    let quorums = if random.happens(250) {
        let (phase1, phase2) = *random.pick(&sizes);
        QuorumSystem::flexible(acceptors.clone(), phase1, phase2)
    } else {
        QuorumSystem::majority(acceptors.clone())
    };
    let proposers = random.between(1, 3) as u16;
    let learners = random.between(1, 3) as u16;
    Cluster {
        name: "simulated".to_string(),
        members: 1,
        acceptors: acceptors.into_iter().chain(spares).map(|id| (id, address_of(id, 0))).collect(),
        proposers: (1..=proposers).map(|id| (ProposerId(id), address_of(ProposerId(id), 0))).collect(),
        learners: (1..=learners).map(|id| (LearnerId(id), address_of(LearnerId(id), 0))).collect(),
        observers: Default::default(),
        gateways: Vec::new(),
        quorums: quorums.expect("sizes that add up to one more than there are meet"),
        limits: Limits {
            key_bytes: 64,
            value_bytes: 256,
            session_window: random.magnitude(1, 64),
            sessions: 1_000,
        },
        tuning: draw_tuning(random),
        retired: Vec::new(),
        gateway_tls: None,
        settings: Default::default(),
        identity: Default::default(),
        protection: if random.happens(400) { Protection::Tls("keys".into()) } else { Protection::OwnHost },
    }
}

/// Small limits: each is reached in some runs.
fn draw_tuning(random: &mut Random) -> Tuning {
    let usual = Tuning::default();
    let tight = random.happens(300);
    Tuning {
        chunk_bytes: random.magnitude(100, 100_000),
        heal_bytes: random.magnitude(1_000, 1_000_000),
        window_slots: random.magnitude(1, 32),
        window_bytes: if tight { random.magnitude(200, 20_000) } else { usual.window_bytes },
        batch_commands: random.magnitude(1, 64),
        queue_bytes: if tight { random.magnitude(500, 5_000) } else { usual.queue_bytes },
        retained_bytes: if tight { random.magnitude(20_000, 200_000) } else { usual.retained_bytes },
        learner_buffer_bytes: random.magnitude(500, 1_000_000),
        learner_tail_bytes: random.magnitude(500, 1_000_000),
        // Each client that watches has one read of its own, now and then.
        waiting_reads: if tight { random.between(9, 12) } else { usual.waiting_reads },
        session_ttl_ms: if random.happens(300) {
            random.between(SHORTEST_SESSION_MS, 3_000)
        } else {
            usual.session_ttl_ms
        },
        election_timeout_ms: random.between(150, 400),
        seal_ms: random.between(20, 200),
        thrifty_ms: if random.happens(200) { 0 } else { random.magnitude(1, 100) },
        history_bytes: if random.happens(300) { random.magnitude(200, 50_000) } else { usual.history_bytes },
        // The cache holds only a few values, so that most are read back from the journal.
        acceptor_cache_bytes: 2_000,
        ..usual
    }
}

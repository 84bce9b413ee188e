//! The bounded worlds. Each is about one danger.

use synod_learner::Timer::{CatchUp, Settle};
use synod_proposer::Timer::{Heal, Heartbeat, Resend, Thrifty};
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::tuning::Tuning;

use crate::world::{ANY, Config, Start, Voters, usual};

/// All reductions of the number of states, for worlds in which they are valid.
pub(crate) fn reduced() -> Config {
    Config { lazy: true, forget: true, symmetry: true, crashes: Some(0), ..Config::small() }
}

/// Two proposers, three acceptors, three ballots, two slots, one crash.
pub(crate) fn agreement() -> Config {
    Config { ballots: &[2, 1], slots: 2, offers: 2, crashes: Some(1), ..reduced() }
}

pub(crate) fn flexible_4_3_2() -> Config {
    Config { acceptors: 4, phase1: 3, phase2: 2, ballots: &[2, 1], crashes: Some(1), ..reduced() }
}

pub(crate) fn flexible_3_3_1() -> Config {
    Config { phase1: 3, phase2: 1, ballots: &[2, 1], slots: 2, offers: 2, crashes: Some(1), ..reduced() }
}

pub(crate) fn restarts() -> Config {
    Config { ballots: &[2, 1], restarts: 1, crashes: Some(1), ..reduced() }
}

/// Acceptors handle two messages before a sync, and a crash keeps any prefix of their records.
pub(crate) fn disk() -> Config {
    Config { batch: 2, crashes: Some(1), ..reduced() }
}

/// Promises in chunks of one vote, after p1 has led.
pub(crate) fn chunks() -> Config {
    let tuning = Tuning { chunk_bytes: 1, ..usual() };
    Config { start: Start::Led, ballots: &[2, 1], slots: 2, offers: 2, tuning, ..reduced() }
}

/// The same, but a2 holds slot 1 and reports two more votes in two chunks. So others may be asked
/// for fewer votes.
pub(crate) fn chunks_above_held() -> Config {
    Config {
        start: Start::Filled,
        ballots: &[1, 1],
        timers: &[(2, Resend, 1)],
        slots: 3,
        offers: 3,
        ..chunks()
    }
}

/// Two acceptors: a world small enough to be explored without any reduction. Refusals are
/// delivered.
pub(crate) fn unreduced() -> Config {
    Config { acceptors: 2, crashes: Some(0), ..Config::small() }
}

/// p2 catches acceptors up after p1 has led.
pub(crate) fn catch_up() -> Config {
    let tuning = Tuning {
        chunk_bytes: 1,
        heal_bytes: 1,
        times: Timeouts { heal_ms: 20, resend_ms: 20, election_timeout_ms: 20, ..Timeouts::default() },
        ..usual()
    };
    let timers = &[(1, Heartbeat, ANY), (2, Heartbeat, ANY), (2, Heal, 4)];
    Config { start: Start::Led, ballots: &[1, 1], timers, symmetry: false, tuning, ..reduced() }
}

/// p1 hands over to p2, whose priority is higher, while its slots are in flight.
pub(crate) fn handover() -> Config {
    Config { start: Start::Led, hands_over: true, slots: 2, ..reduced() }
}

pub(crate) fn resending() -> Config {
    Config { timers: &[(1, Resend, 2), (2, Resend, 2)], ..reduced() }
}

/// A leader asks two of the three acceptors at once, and the spare later. The spare replaces an
/// acceptor that doesn't keep up. Then another proposer leads.
pub(crate) fn thrifty() -> Config {
    let tuning = Tuning { thrifty_ms: 10, ..Config::small().tuning };
    let timers = &[(1, Thrifty, ANY)];
    Config { slots: 3, offers: 3, ballots: &[1, 1], timers, symmetry: false, tuning, ..reduced() }
}

/// Heartbeats state chosen prefixes, and acceptors hold them.
pub(crate) fn holding() -> Config {
    let timers = &[(1, Heartbeat, ANY), (2, Heartbeat, ANY)];
    Config { timers, slots: 2, offers: 2, ..reduced() }
}

/// One learner reads slots that a dead leader may have left unfinished.
pub(crate) fn settling() -> Config {
    let learner_timers = &[Settle];
    Config { start: Start::Led, learners: 1, reads: 1, learner_timers, ..reduced() }
}

/// Two learners: what one of them has replied to a client, reads at the other must see.
pub(crate) fn reading() -> Config {
    Config { learners: 2, reads: 2, proposers: 1, ballots: &[1], ..settling() }
}

/// A learner that misses slots, and fetches them from acceptors.
pub(crate) fn catching_up() -> Config {
    let timers = &[(1, Heartbeat, ANY)];
    let learner_timers = &[CatchUp];
    Config {
        learners: 1,
        reads: 0,
        slots: 2,
        offers: 2,
        timers,
        learner_timers,
        symmetry: false,
        ..reading()
    }
}

/// The same, but a3 voted for a value of p1's, and p2 has had another value chosen since.
pub(crate) fn overruled() -> Config {
    let timers = &[(2, Heartbeat, ANY)];
    Config { start: Start::Overruled, proposers: 2, ballots: &[1, 1], slots: 1, timers, ..catching_up() }
}

/// A learner restarts while its reads wait.
pub(crate) fn rereading() -> Config {
    Config { learner_restarts: 1, learner_timers: &[], ..reading() }
}

/// a4 has replaced a3, which goes on: reads must see what was chosen with a4, though a3 answers
/// too.
pub(crate) fn succeeded() -> Config {
    let next_rosters: &[Voters] = &[&[(1, 1), (2, 2), (4, 4)]];
    let base = Config { joins: &[(4, 4)], next_rosters, symmetry: false, ..reduced() };
    Config { start: Start::Succeeded, proposers: 1, ballots: &[2], learners: 2, reads: 1, ..base }
}

/// a4 replaces a3, which goes on, while p1 serves. p2 may lead with either.
pub(crate) fn replaced() -> Config {
    let next_rosters: &[Voters] = &[&[(1, 1), (2, 2), (4, 4)]];
    Config {
        start: Start::Counting,
        ballots: &[1, 1],
        joins: &[(4, 4)],
        next_rosters,
        symmetry: false,
        ordered: true,
        ..reduced()
    }
}

/// a3 gets a new disk, and its old one goes on under the same name.
pub(crate) fn renewed() -> Config {
    Config { joins: &[(3, 9)], next_rosters: &[&[(1, 1), (2, 2), (3, 9)]], ..replaced() }
}

/// p2 is asked to replace a3 with a5.
pub(crate) fn rivals() -> Config {
    let next_rosters: &[Voters] = &[&[(1, 1), (2, 2), (4, 4)], &[(1, 1), (2, 2), (5, 5)]];
    Config { joins: &[(4, 4), (5, 5)], next_rosters, ..replaced() }
}

/// Three acceptors become four, of which three must vote.
pub(crate) fn growing() -> Config {
    Config { next_rosters: &[&[(1, 1), (2, 2), (3, 3), (4, 4)]], ..replaced() }
}

/// Four acceptors, of which three must vote, become three.
pub(crate) fn shrinking() -> Config {
    let next_rosters: &[Voters] = &[&[(1, 1), (2, 2), (3, 3)]];
    Config { acceptors: 4, phase1: 3, phase2: 3, joins: &[], next_rosters, ..replaced() }
}

/// Three become two, and promises come in chunks.
pub(crate) fn shrinking_in_chunks() -> Config {
    let tuning = Tuning { chunk_bytes: 1, ..usual() };
    Config { joins: &[], next_rosters: &[&[(1, 1), (2, 2)]], tuning, slots: 2, offers: 2, ..replaced() }
}

/// A learner syncs what is chosen, and reports it. p1 announces the floor that follows. Acceptors
/// drop the slots below it before p2 leads.
pub(crate) fn truncating() -> Config {
    let timers = &[(1, Heartbeat, ANY), (2, Heartbeat, 1)];
    Config { start: Start::Led, timers, reports: true, slots: 2, offers: 1, crashes: Some(1), ..reduced() }
}

/// The same with one slot, and without crashes.
pub(crate) fn truncated() -> Config {
    Config { timers: &[(1, Heartbeat, ANY)], slots: 1, crashes: Some(0), ..truncating() }
}

/// p2 has had a value chosen for a slot in which a3 voted for another one, at p1's ballot. One of
/// three learners has synced p2's value, and reports that to p1.
pub(crate) fn overruled_and_reported() -> Config {
    Config { start: Start::Overruled, configured: 3, symmetry: false, ..truncated() }
}

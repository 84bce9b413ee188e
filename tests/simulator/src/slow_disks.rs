//! I27: on slow disks, a cluster is slow and nothing worse. While they are the only fault, the
//! leader keeps its ballot, calls are served, a lease lives as long as it is renewed, and ends when
//! it isn't. A minority of disks that hang holds up no call. If a whole quorum stalls for longer
//! than the election timeout, the ballot may change, but a renewed lease still lives (D24).
//!
//! The one exception: a leader that is near the slow disks, and far from the quick ones, may hand
//! over to a proposer that needn't wait for them. A handover to a higher priority (I24) that was
//! already due may also still happen.

use synod_protocol::{LeaseId, NodeId, ProposerId};

use crate::client::{ClientProcess, Service};
use crate::coverage::{Happening, Slowness};
use crate::lasting::clients;
use crate::node::{Running, Timer};
use crate::plan::{SlowDisks, Us, stream};
use crate::random::Random;
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::World;

/// The syncs that a call may wait for. It may open a session first, each of its slots waits for
/// the one before, and the journal may be sealed or begin a segment meanwhile.
const SYNCS_OF_A_CALL: u64 = 16;
/// The round trips that a call may take, with those for a new connection.
const TRIPS_OF_A_CALL: u64 = 16;
/// What timers may add to a call or an expiry, whatever the election timeout.
const TIMERS_US: Us = 2_000_000;
/// A sync that outlasts the run.
const HUNG_US: Us = 3_600_000_000;

/// Runs the checks, if the plan has slow disks. The promise assumes no change of members.
pub(crate) fn run<T: Tracer>(world: &mut World<T>) -> Check {
    let Some(disks) = world.plan.hosts.slow_disks.clone() else { return Ok(()) };
    if world.edit.is_some() {
        return Ok(());
    }
    let random = &mut Random::new(world.plan.seed, stream::SLOW_CHECKS);

    // Connections come back, priorities have their effect, and crashed clients lose their sessions.
    world.run(world.now + call_us(world) + world.sessions_us(), |_| false)?;
    world.await_preferred_leader()?;
    serve(world, &clients(world), 3 * world.timeout_us())?;

    let ballot = world.ballots.last().copied();
    let elections = world.ballots.len();
    let gave_way = world.coverage.count(Happening::SlowLeaderGaveWay);
    outlast(world, &disks, random)?;

    let latest = world.ballots.last().copied();
    let has_given_way = world.coverage.count(Happening::SlowLeaderGaveWay) > gave_way;
    let is_useful = |old: ProposerId, new: ProposerId| {
        // The wait for the preferred leader skips one that slow disks would delay. It may still
        // take over, because the leader ignores a small delay.
        let is_postponed = world.priority(new) > world.priority(old) && avoids_slow_disks(world, new, old);
        is_postponed || (has_given_way && avoids_slow_disks(world, old, new))
    };
    let is_useful_handover = world.ballots.len() == elections + 1
        && ballot.zip(latest).is_some_and(|(old, new)| is_useful(old.proposer, new.proposer));
    check(latest == ballot || is_useful_handover, "I27", || {
        format!("{:?} follows {ballot:?}, though disks are only slow", world.ballots.last())
    })?;

    let is_slow = |index: &usize| world.nodes[*index].slow_sync_us.is_some();
    let quick = voters(world).iter().filter(|index| !is_slow(index)).count();
    let is_longer = disks.sync_us > 1_000 * world.plan.times().step_down_ms;
    if quick >= world.ledger.newest().now.quorums.phase2() {
        world.coverage.note(Slowness::Minority);
    } else if is_longer {
        world.coverage.note(if disks.onset.is_some() { Slowness::Quorum } else { Slowness::SuddenQuorum });
    }

    recover(world)?;
    stall(world, random)?;
    hang(world, random)
}

/// Whether slow disks delay the `old` leader far more than the `new` one, which is also quicker.
pub(crate) fn avoids_slow_disks<T: Tracer>(world: &World<T>, old: ProposerId, new: ProposerId) -> bool {
    let total_us = |leader: ProposerId| quorum_us(world, leader, world.slow_sync_us());
    let delay_us = |leader: ProposerId| total_us(leader) - quorum_us(world, leader, 0);
    delay_us(old) > 3 * delay_us(new) && total_us(old) > total_us(new)
}

/// How long a leader waits for a quorum's votes, without jitter, if a slow sync takes `sync_us`.
fn quorum_us<T: Tracer>(world: &World<T>, leader: ProposerId, sync_us: Us) -> Us {
    let leader = world.index_of(leader.into());
    let vote_us = |index: usize| {
        let trip_us = 2 * world.plan.hosts.way(leader, index).least_us;
        if world.nodes[index].slow_sync_us.is_some() { trip_us + sync_us } else { trip_us }
    };
    let mut votes = Vec::from_iter(voters(world).into_iter().map(vote_us));
    votes.sort_unstable();
    votes.get(world.ledger.newest().now.quorums.phase2() - 1).copied().unwrap_or_default()
}

/// One client holds a lease, and later abandons it. The others call meanwhile.
fn outlast<T: Tracer>(world: &mut World<T>, disks: &SlowDisks, random: &mut Random) -> Check {
    // The next renewal reaches the leader in time, however long the last one took.
    let ttl_us = random.between(2_000_000, 5_000_000) + 6 * world.plan.longest_trip_us();
    world.plan.workload.think_us = random.magnitude(ttl_us / 30, ttl_us / 3);
    let holder = world.index_of(world.node_indexes.probe());
    let lease = take_lease(world, holder, ttl_us, SYNCS_OF_A_CALL * disks.sync_us)?;

    world.slow_down();
    let held_until = world.now + 2 * ttl_us + 2 * disks.sync_us;
    let others = Vec::from_iter(clients(world).into_iter().filter(|index| *index != holder));
    serve(world, &others, call_us(world))?;
    world.run(held_until.max(world.now), |_| false)?;
    let Some(lease) = lease else { return serve(world, &[holder], call_us(world)) };
    check(world.ledger.has_lease(lease), "I27", || format!("lease {lease} ends, though it is renewed"))?;
    world.coverage.note(Slowness::LeaseKept);

    // Writes go on, since the pauses that they cause must not extend the lease.
    world.story.note(world.now, || format!("lease {lease} is abandoned"));
    let timeout_us = call_us(world);
    order(world, holder, |client| client.begin_probe(u64::MAX, timeout_us));
    let end = world.now + ttl_us * 17 / 16 + timeout_us;
    let has_ended = world.run(end, |world| !world.ledger.has_lease(lease))?;
    check(has_ended, "I27", || format!("lease {lease} lives on, though nobody renews it"))?;
    world.coverage.note(Slowness::LeaseEnded);
    Ok(())
}

/// A client takes a lease, and keeps renewing it, even if disks delay a call by `delay_us`. `None`
/// if the limits of the plan refuse it.
fn take_lease<T: Tracer>(
    world: &mut World<T>,
    holder: usize,
    ttl_us: Us,
    delay_us: Us,
) -> Result<Option<LeaseId>, Violation> {
    let timeout_us = call_us(world) + delay_us;
    order(world, holder, |client| client.insist(Service::Lease { ttl_ms: ttl_us / 1_000 }, timeout_us));

    let lease = |world: &World<T>| {
        client(world, holder)?.granted_lease().filter(|lease| world.ledger.has_lease(*lease))
    };
    let is_granted = world.run(world.now + call_us(world), |world| lease(world).is_some())?;
    let may_be_refused = world.plan.has_users || world.plan.caps.is_some_and(|caps| caps.with_rules);
    check(is_granted || may_be_refused, "I27", || "no lease is granted".into())?;
    Ok(lease(world))
}

/// All disks become quick again, and the clients finish their calls.
fn recover<T: Tracer>(world: &mut World<T>) -> Check {
    let timeout_us = call_us(world);
    world.nodes.iter_mut().for_each(|node| node.slow_sync_us = None);
    let idle_at = world.nodes.iter().map(|node| node.busy_until).fold(world.now, Us::max);
    world.run(idle_at, |_| false)?;
    serve(world, &clients(world), timeout_us)
}

/// So many disks stall that no quorum is left, for longer than the election timeout. One client
/// renews a lease meanwhile, and the others fill the leader's window with writes.
fn stall<T: Tracer>(world: &mut World<T>, random: &mut Random) -> Check {
    let stall_us =
        world.plan.times().step_down_ms * random.between(1_000, 2_500) + random.between(0, 4_000_000);
    let ttl_us = random.between(2_000_000, 5_000_000) + 6 * world.plan.longest_trip_us();
    world.plan.workload.think_us = ttl_us / 8;
    let holder = world.index_of(world.node_indexes.probe());
    let delay_us = SYNCS_OF_A_CALL * stall_us + world.timeout_us();
    let Some(lease) = take_lease(world, holder, ttl_us, delay_us)? else { return recover(world) };
    let others = Vec::from_iter(clients(world).into_iter().filter(|index| *index != holder));
    for index in &others {
        order(world, *index, |client| client.begin_probe(u64::MAX, delay_us));
    }

    let mut stalled = voters(world);
    random.shuffle(&mut stalled);
    let spared = random.below(world.ledger.newest().now.quorums.phase2());
    for index in stalled.into_iter().skip(spared) {
        world.story.note(world.now, || format!("the disk of {} stalls", world.nodes[index].id));
        world.nodes[index].slow_sync_us = Some(stall_us);
    }
    world.run(world.now + stall_us, |_| false)?;

    world.nodes.iter_mut().for_each(|node| node.slow_sync_us = None);
    let idle_at = world.nodes.iter().map(|node| node.busy_until).fold(world.now, Us::max);
    world.run(idle_at + ttl_us, |_| false)?;
    serve(world, &others, delay_us)?;
    check(world.ledger.has_lease(lease), "I27", || {
        format!("a stall ends lease {lease}, though it is renewed")
    })?;
    world.coverage.note(Slowness::Stalled);

    // An election may follow the stall, and the next check allows no time for one.
    serve(world, &[holder], delay_us)?;
    world.await_preferred_leader()
}

/// As many disks hang as the quorums can spare.
fn hang<T: Tracer>(world: &mut World<T>, random: &mut Random) -> Check {
    let mut voters = voters(world);
    let quorums = &world.ledger.newest().now.quorums;
    let spare = voters.len().saturating_sub(quorums.phase1().max(quorums.phase2()));
    if spare == 0 {
        return Ok(());
    }

    // No time is allowed for the disks that hang.
    let timeout_us = call_us(world);
    random.shuffle(&mut voters);
    for index in voters.into_iter().take(spare) {
        world.story.note(world.now, || format!("the disk of {} hangs", world.nodes[index].id));
        world.nodes[index].slow_sync_us = Some(HUNG_US);
    }
    serve(world, &clients(world), timeout_us)?;
    world.coverage.note(Slowness::Hung);
    Ok(())
}

/// These clients write and read in turn. Each call must succeed within `timeout_us`.
fn serve<T: Tracer>(world: &mut World<T>, clients: &[usize], timeout_us: Us) -> Check {
    const CALLS: u64 = 4;
    for index in clients {
        order(world, *index, |client| client.begin_probe(CALLS, timeout_us));
    }

    let end = world.now + (CALLS + 1) * (timeout_us + world.plan.workload.think_us);
    let is_served = world.run(end, |world| {
        clients.iter().filter_map(|index| client(world, *index)).all(|it| it.is_idle() && !it.is_insisting())
    })?;
    check(is_served, "I27", || "calls don't end, though disks are only slow".into())
}

/// How long a call may take on the disks of this moment. It needs no election.
fn call_us<T: Tracer>(world: &World<T>) -> Us {
    TIMERS_US + TRIPS_OF_A_CALL * world.plan.longest_trip_us() + SYNCS_OF_A_CALL * world.slow_sync_us()
}

/// Tells a client what to call for, and wakes its first caller.
fn order<T: Tracer>(world: &mut World<T>, index: usize, tell: impl FnOnce(&mut ClientProcess)) {
    if let Some(Running::Client(client)) = &mut world.nodes[index].process {
        tell(client);
        world.set_timer(index, Timer::Think(0), 0);
    }
}

fn client<T: Tracer>(world: &World<T>, index: usize) -> Option<&ClientProcess> {
    match &world.nodes[index].process {
        Some(Running::Client(client)) => Some(client),
        _ => None,
    }
}

/// The acceptors that run, and whose votes count.
fn voters<T: Tracer>(world: &World<T>) -> Vec<usize> {
    let votes = |index: &usize| {
        let node = &world.nodes[*index];
        let is_member = matches!(node.id, NodeId::Acceptor(_)) && world.is_member(node.id);
        is_member && node.is_up() && !node.is_disk_lost() && !world.is_left_out(*index)
    };
    (0..world.nodes.len()).filter(votes).collect()
}

impl<T: Tracer> World<T> {
    /// The plan's slow disks turn slow.
    pub(crate) fn slow_down(&mut self) {
        let Some(disks) = &self.plan.hosts.slow_disks else { return };
        self.story.note(self.now, || disks.to_string());
        for node in &disks.nodes {
            self.nodes[self.node_indexes.index_of(*node)].slow_sync_us = Some(disks.sync_us);
        }
    }

    /// How long a sync takes on the disks that have turned slow for good; 0 if none has.
    pub(crate) fn slow_sync_us(&self) -> Us {
        self.nodes.iter().filter_map(|node| node.slow_sync_us).max().unwrap_or_default()
    }
}

//! I26: progress under faults that last. The processes are put at three sites, one of which may be
//! a witness. One site may be cut off for a while, so that its learners are left behind, and its
//! acceptors keep the votes of a deposed leader. Then links stay cut or choked for good.
//!
//! The ledger's [`Topology`] says who must lead and who must be served. Both must hold within the
//! promised time, and the lead must come to rest. TigerBeetle's simulator has such a liveness mode.

use synod_protocol::{NodeId, ProposerId};

use crate::client::Service;
use crate::coverage::Happening;
use crate::fault::Shift;
use crate::ledger::{Link, Topology};
use crate::node::{Running, Timer};
use crate::plan::{BACKLOG_VALUES, BULK_BYTES, Bandwidth, Lasting, Us, stream};
use crate::random::Random;
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::World;

const SITES: usize = 3;
/// The promise: service resumes within this many times ten election timeouts.
const PROMISE: u64 = 6;
/// Keepalives find a silent link within this time, after any number of false alarms.
const NOTICE_US: Us = 25_000_000;
/// The lead is at rest after this many times ten election timeouts without an election. A higher
/// priority waits for less.
const REST: u64 = 3;
/// The elections that it may take to get there.
const MAX_ELECTIONS: usize = 8;
/// Bytes that a choked link carries in an election timeout, or in [`MAX_PACE_MS`] if that is less.
const CHOKED_BYTES: u64 = BULK_BYTES / 4;
/// A longer election timeout makes heartbeats no rarer. They alone would fill a narrower link,
/// which then is as good as cut, while the [`Topology`] counts on it.
const MAX_PACE_MS: u64 = 1_000;
/// An overloaded link is offered this many times what it carries.
const OVERLOAD: u64 = 5;

/// The site of each node, by its index.
struct Sites(Vec<usize>);

impl Sites {
    /// Spreads the members of each role, and the clients.
    fn draw<T: Tracer>(world: &World<T>, random: &mut Random) -> Sites {
        let has_witness = random.happens(700);
        let count = if has_witness { SITES - 1 } else { SITES };
        let mut next = [(); 4].map(|()| random.below(count));
        let mut sites = Vec::from_iter(world.nodes.iter().map(|node| {
            let role = match node.id {
                NodeId::Client(_) => 0,
                server if !world.is_member(server) => return random.below(count),
                NodeId::Acceptor(_) => 1,
                NodeId::Proposer(_) => 2,
                NodeId::Learner(_) => 3,
            };
            next[role] += 1;
            next[role] % count
        }));
        if let Some(witness) = world.ledger.newest().now.quorums.acceptors().last().filter(|_| has_witness) {
            sites[world.index_of(witness.into())] = SITES - 1;
        }
        Sites(sites)
    }

    /// Of the first two sites, the one with fewer member learners.
    fn with_fewer_learners<T: Tracer>(&self, world: &World<T>) -> usize {
        let count = |site: usize| {
            let here = world.nodes.iter().zip(&self.0).filter(|(_, it)| **it == site);
            here.filter(|(node, _)| matches!(node.id, NodeId::Learner(_)) && world.is_member(node.id)).count()
        };
        usize::from(count(1) < count(0))
    }

    /// The directed pairs of nodes at different sites that pass `test`.
    fn pairs(&self, mut test: impl FnMut(usize, usize) -> bool) -> Vec<(usize, usize)> {
        let all = (0..self.0.len()).flat_map(|from| (0..self.0.len()).map(move |to| (from, to)));
        all.filter(|(from, to)| self.0[*from] != self.0[*to] && test(self.0[*from], self.0[*to])).collect()
    }
}

/// Runs the plan's lasting faults, if it has any. The promise assumes no change of members.
pub(crate) fn run<T: Tracer>(world: &mut World<T>) -> Check {
    let Some(lasting) = world.plan.lasting.filter(|_| world.edit.is_none()) else { return Ok(()) };
    world.see(Happening::LastingTopology);
    let random = &mut Random::new(world.plan.seed, stream::TOPOLOGY);
    let sites = Sites::draw(world, random);
    let names =
        Vec::from_iter(world.nodes.iter().zip(&sites.0).map(|(node, site)| format!("{}:{site}", node.id)));
    world.story.note(world.now, || format!("the sites are {}", names.join(" ")));
    if lasting != Lasting::AllChoked && random.happens(700) {
        let proposers = Vec::from_iter(world.plan.cluster.proposers.keys().copied());
        world.shift(Shift::Prioritize(*random.pick(&proposers), 9));
        pass(world, world.timeout_us() / 5)?;
    }
    match lasting {
        Lasting::Cuts => cut(world, &sites, random),
        Lasting::ChokedSite => choke_site(world, &sites, random),
        Lasting::ChokedLink => choke_link(world, &sites, random),
        Lasting::AllChoked => choke_all(world, &sites),
        Lasting::Backlog => pile_up(world),
    }
}

fn cut<T: Tracer>(world: &mut World<T>, sites: &Sites, random: &mut Random) -> Check {
    let is_quiet = random.happens(300);
    set_calling(world, true);
    pass(world, world.timeout_us() / 5)?;
    // The rarest story, told on purpose: a site stays away until the others have dropped the slots
    // that it lacks, and returns with a link to the third site only.
    let is_overtaken = world.plan.stores.checkpoints && random.happens(400);
    let is_quiet = is_quiet && !is_overtaken;
    let away = if is_overtaken { sites.with_fewer_learners(world) } else { random.below(SITES - 1) };
    let isolated = sites.pairs(|from, to| from == away || to == away);
    let isolated = if is_overtaken || random.happens(750) { isolated } else { Vec::new() };
    world.story.note(world.now, || format!("site {away} is away: {}", !isolated.is_empty()));
    world.network.cut(&isolated, true);
    if is_quiet {
        // Only the deposed leader gets further writes, so its votes stay the highest.
        pass(world, world.timeout_us() / 20)?;
        set_calling(world, false);
    }
    pass(world, random.between(world.timeout_us() / 2, 2 * world.timeout_us()))?;
    if is_overtaken {
        let deadline = world.now + 4 * world.timeout_us();
        until(world, deadline, |world| look(world, |now| now.has_overtaken_a_learner()))?;
    }
    let mut is_cut = [[false; SITES]; SITES];
    let is_bridge = is_overtaken || random.happens(300);
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        let ways = [(true, true), (true, true), (true, false), (false, true)];
        if if is_bridge { other == 1 } else { random.happens(400) } {
            (is_cut[one][other], is_cut[other][one]) = *random.pick(&ways);
        }
    }
    let strays = *random.pick(&[0, 0, 0, 50, 150]);
    let pairs = sites.pairs(|from, to| is_cut[from][to] || random.happens(strays));
    world.story.note(world.now, || {
        format!("cut for good: {is_cut:?}, and {strays} per thousand of the other pairs")
    });
    world.network.cut(&pairs, true);
    world.network.cut(&isolated, false);
    world.let_through();
    // Fewer calls show as much from here on.
    let workload = &mut world.plan.workload;
    workload.think_us = (world.plan.clients * workload.at_once * 100_000).max(workload.think_us);
    let deadline = world.now + NOTICE_US;
    until(world, deadline, has_noticed)?;
    // A leader that stays hides how an election would end in this topology.
    if let Some(leader) = leader(world).filter(|_| is_overtaken || random.happens(400)) {
        let index = world.index_of(leader.into());
        world.end(index, false);
        world.start(index)?;
    }
    await_leader(world, PROMISE, Link::Open)?;
    if !is_quiet {
        await_rest(world, Link::Open)?;
    }
    await_service(world)?;
    if is_quiet {
        await_rest(world, Link::Open)?;
    }
    let (has_left_behind, is_none_fit) =
        look(world, |now| (now.has_left_behind(), now.fit().is_empty() && now.leader.is_some()));
    world.coverage.add(Happening::LastingLeftBehind, u64::from(has_left_behind));
    world.coverage.add(Happening::LastingNoneFit, u64::from(is_none_fit));
    Ok(())
}

/// The leader's site keeps only a trickle of its uplink, and may lose its link to one site.
fn choke_site<T: Tracer>(world: &mut World<T>, sites: &Sites, random: &mut Random) -> Check {
    let Some(leader) = leader(world) else { return Ok(()) };
    let choked = sites.0[world.index_of(leader.into())];
    if random.happens(300) {
        let lost = (choked + 1 + random.below(SITES - 1)) % SITES;
        world
            .network
            .cut(&sites.pairs(|from, to| (from, to) == (choked, lost) || (from, to) == (lost, choked)), true);
    }
    choke(world, sites.pairs(|from, _| from == choked));
    // Once news of chosen slots is stuck in the choked link, no far learner looks current. So who
    // is fit is settled now. A leader that gets no large write is no bottleneck.
    let fit = look(world, |now| now.fit());
    let callers = clients(world).into_iter().map(|index| world.nodes[index].id);
    let callers = Vec::from_iter(callers.filter(|id| *id != world.node_indexes.probe()));
    let reaches = |one: NodeId, other: NodeId| link(world, one, other) > Link::Cut;
    let is_loaded = callers.iter().any(|id| reaches(*id, leader.into()));
    let learners = world.nodes.iter().map(|node| node.id).filter(|id| matches!(id, NodeId::Learner(_)));
    let mut relays = learners.filter(|learner| reaches(*learner, leader.into()));
    let may_be_loaded = is_loaded || relays.any(|relay| callers.iter().any(|id| reaches(*id, relay)));
    if is_loaded && !fit.is_empty() && !look(world, |now| now.serves(Link::Open)) {
        // Another proposer at that site may take the lead first, and the waits of each may have
        // doubled.
        let deadline = world.now + 3 * PROMISE * world.timeout_us();
        let has_moved = until(world, deadline, |world| look(world, |now| now.serves(Link::Open)))?;
        check(has_moved, "I26", || {
            format!("the lead stays behind a choked link, though these are fit: {fit:?}")
        })?;
        world.see(Happening::LastingChoked);
    }
    // A choked link carries all that a leader without load sends, so that leader is serving.
    await_rest(world, if may_be_loaded { Link::Open } else { Link::Choked })?;
    await_service(world)
}

/// The leader's site keeps only a trickle to one other site, and gets far more writes than that
/// carries. The learners there must get them through the third site.
fn choke_link<T: Tracer>(world: &mut World<T>, sites: &Sites, random: &mut Random) -> Check {
    let Some(leader) = leader(world) else { return Ok(()) };
    let near = sites.0[world.index_of(leader.into())];
    let far = (near + 1 + random.below(SITES - 1)) % SITES;
    let is_client = |index: usize| matches!(world.nodes[index].id, NodeId::Client(_));
    let pairs = sites.pairs(|from, to| (from, to) == (near, far) || (from, to) == (far, near));
    // Clients keep to their side, or their watches would fill the link too.
    let (of_clients, of_servers): (Vec<_>, Vec<_>) =
        pairs.into_iter().partition(|(from, to)| is_client(*from) || is_client(*to));
    world.network.cut(&of_clients, true);
    choke(world, of_servers);
    world.plan.workload.think_us /= OVERLOAD;
    pass(world, REST * world.timeout_us())?;

    // If every quorum needs that link, all these writes must cross it, and reads wait behind them.
    // The promise begins once it can carry a call in time again.
    if look(world, |now| !now.serves(Link::Open) && !now.would_another_choose_sooner()) {
        set_calling(world, false);
        pass(world, (OVERLOAD - 1) * REST * world.timeout_us())?;
    }
    await_service(world)
}

/// Unless a site has a quorum of its own, no proposer would do better than the leader, so it must
/// stay.
fn choke_all<T: Tracer>(world: &mut World<T>, sites: &Sites) -> Check {
    if world.plan.ending.cut.is_empty() {
        await_rest(world, Link::Open)?;
        world.await_preferred_leader()?;
        let elections = world.ballots.len();
        choke(world, sites.pairs(|_, _| true));
        if look(world, |now| now.would_another_choose_sooner()) {
            return Ok(());
        }
        pass(world, REST * world.timeout_us())?;
        world.see(Happening::LastingAllChoked);
        check(world.ballots.len() == elections, "I26", || {
            "the lead moves, though all links are narrow".into()
        })?;
    }
    Ok(())
}

/// All clients are one caller. One of them holds a lease, and the others put values that take
/// twice its time to live to cross the leader's uplink. Its renewals must overtake them (A8).
fn pile_up<T: Tracer>(world: &mut World<T>) -> Check {
    let Some(leader) = leader(world).filter(|_| world.plan.ending.cut.is_empty()) else { return Ok(()) };
    let (leader, elections) = (world.index_of(leader.into()), world.ballots.len());
    let ttl_us = 2 * world.timeout_us();
    let holder = world.index_of(world.node_indexes.probe());
    world.end(holder, false);
    world.start(holder)?;
    if let Some(Running::Client(client)) = &mut world.nodes[holder].process {
        client.insist(Service::Lease { ttl_ms: ttl_us / 1_000 }, ttl_us);
    }
    world.set_timer(holder, Timer::Think(0), 0);
    world.plan.workload.think_us = ttl_us / 50;
    let lease = |world: &World<T>| match &world.nodes[holder].process {
        Some(Running::Client(client)) => client.lease(world.now),
        _ => None,
    };
    until(world, world.now + ttl_us, |world| lease(world).is_some())?;
    let Some(held) = lease(world) else { return Ok(()) };

    let servers = (0..world.nodes.len()).filter(|index| !matches!(world.nodes[*index].id, NodeId::Client(_)));
    let bandwidth = Bandwidth::lasting(BACKLOG_VALUES * BULK_BYTES * 1_000_000 / (2 * ttl_us));
    world.choked = servers.map(|server| ((leader, server), bandwidth)).collect();
    world.weather.ordered = true;
    let writers = Vec::from_iter(clients(world).into_iter().filter(|index| *index != holder));
    let workload = &mut world.plan.workload;
    (workload.value_bytes, workload.puts) = (BULK_BYTES, 1_000);
    workload.deadline_us = (4 * ttl_us, 4 * ttl_us);
    // Each key has few calls at once, or the history couldn't be checked.
    workload.keys = 10 * BACKLOG_VALUES;
    world.is_calling = true;
    for (caller, index) in (0..BACKLOG_VALUES).zip(writers.iter().cycle()) {
        world.set_timer(*index, Timer::Think(caller), 0);
    }
    pass(world, ttl_us / 100)?;
    world.is_calling = false;
    until(world, world.now + 3 * ttl_us, |world| lease(world) != Some(held))?;
    if world.ballots.len() == elections {
        check(lease(world) == Some(held), "I26", || "a lease is lost to its own caller's writes".into())?;
        world.see(Happening::LastingBacklog);
    }
    Ok(())
}

/// Chokes these links, and has the clients put about as much as one of them carries.
fn choke<T: Tracer>(world: &mut World<T>, pairs: Vec<(usize, usize)>) {
    world.story.note(world.now, || format!("{} directed pairs are choked for good", pairs.len()));
    let timeout_ms = world.plan.cluster.tuning.election_timeout_ms;
    let pace_ms = timeout_ms.min(MAX_PACE_MS);
    let bandwidth = Bandwidth::lasting(CHOKED_BYTES * 1_000 / pace_ms);
    world.choked = pairs.into_iter().map(|pair| (pair, bandwidth)).collect();
    world.weather.ordered = true;
    let workload = &mut world.plan.workload;
    (workload.value_bytes, workload.puts, workload.at_once) = (BULK_BYTES, 1_000, 1);
    workload.think_us = 2 * world.plan.clients * pace_ms * 1_000 * BULK_BYTES / CHOKED_BYTES;
    workload.deadline_us = (30 * timeout_ms * 1_000, 30 * timeout_ms * 1_000);
    set_calling(world, true);
}

fn set_calling<T: Tracer>(world: &mut World<T>, is_calling: bool) {
    world.is_calling = is_calling;
    for index in clients(world).into_iter().filter(|_| is_calling) {
        for caller in 0..world.plan.workload.at_once {
            let us = world.random.workload.between(0, world.plan.workload.think_us);
            world.set_timer(index, Timer::Think(caller), us);
        }
    }
}

/// The clients that run.
pub(crate) fn clients<T: Tracer>(world: &World<T>) -> Vec<usize> {
    (0..world.nodes.len())
        .filter(|index| matches!(world.nodes[*index].process, Some(Running::Client(_))))
        .collect()
}

fn pass<T: Tracer>(world: &mut World<T>, us: Us) -> Check {
    world.run(world.now + us, |_| false).map(drop)
}

/// Like [`World::run`], for a condition that is too costly to test after each event.
fn until<T: Tracer>(
    world: &mut World<T>,
    deadline: Us,
    is_done: impl Fn(&World<T>) -> bool,
) -> Result<bool, Violation> {
    while !is_done(world) {
        if world.now >= deadline {
            return Ok(false);
        }
        pass(world, world.timeout_us() / 20)?;
    }
    Ok(true)
}

fn link<T: Tracer>(world: &World<T>, one: NodeId, other: NodeId) -> Link {
    // An acceptor's replies to the leader are short, so a choke holds up no write on their way.
    let are_replies_short =
        || matches!(other, NodeId::Acceptor(_)) && leader(world).map(NodeId::from) == Some(one);
    let (one, other) = (world.index_of(one), world.index_of(other));
    if world.network.is_cut(one, other) || world.network.is_cut(other, one) {
        Link::Cut
    } else if world.choked.contains_key(&(one, other))
        || (world.choked.contains_key(&(other, one)) && !are_replies_short())
    {
        Link::Choked
    } else {
        Link::Open
    }
}

/// Whether no proposer has a connection with a learner across a cut any more.
fn has_noticed<T: Tracer>(world: &World<T>) -> bool {
    let ids = || world.nodes.iter().map(|node| node.id);
    let pairs = ids().flat_map(|one| ids().map(move |other| (one, other)));
    pairs.filter(|pair| matches!(pair, (NodeId::Proposer(_), NodeId::Learner(_)))).all(|(one, other)| {
        link(world, one, other) > Link::Cut
            || world.network.end(world.index_of(one), world.index_of(other)).is_none()
    })
}

fn leader<T: Tracer>(world: &World<T>) -> Option<ProposerId> {
    let ballots = world.nodes.iter().filter_map(|node| match &node.process {
        Some(Running::Proposer(process)) => Some(process.role.leadership()?.0),
        _ => None,
    });
    ballots.max().map(|ballot| ballot.proposer)
}

/// Asks the topology of this moment.
fn look<T: Tracer, A>(world: &World<T>, ask: impl FnOnce(&Topology<'_>) -> A) -> A {
    let mut topology = Topology {
        ledger: &world.ledger,
        link: &|one, other| link(world, one, other),
        acceptors: Vec::new(),
        proposers: Vec::new(),
        learners: Default::default(),
        leader: leader(world),
    };
    for (index, node) in world.nodes.iter().enumerate().filter(|(_, node)| world.is_member(node.id)) {
        match (node.id, &node.process) {
            (NodeId::Acceptor(id), Some(_)) if !node.is_disk_lost() && !world.is_left_out(index) => {
                topology.acceptors.push(id);
            }
            (NodeId::Proposer(id), Some(_)) => topology.proposers.push(id),
            (NodeId::Learner(id), Some(Running::Learner(process))) => {
                topology.learners.insert(id, process.role.stored.applied());
            }
            _ => {}
        }
    }
    ask(&topology)
}

fn await_leader<T: Tracer>(world: &mut World<T>, promise: u64, least: Link) -> Check {
    let deadline = world.now + promise * world.timeout_us();
    let is_led = until(world, deadline, |world| look(world, |now| now.is_led_well(least)))?;
    check(is_led, "I26", || {
        look(world, |now| format!("{:?} leads for good, though these are fit: {:?}", now.leader, now.fit()))
    })
}

/// The lead comes to rest, and rests with a proposer whose links are at least `least`.
fn await_rest<T: Tracer>(world: &mut World<T>, least: Link) -> Check {
    let first = world.ballots.len();
    // The waits of a leader don't grow with its round trips.
    let rest_us = (REST - 1) * 10_000 * world.plan.cluster.tuning.election_timeout_ms + world.timeout_us();
    loop {
        let elections = world.ballots.len();
        check(elections <= first + MAX_ELECTIONS, "I26", || "the lead doesn't come to rest".into())?;
        world.run(world.now + rest_us, |world| world.ballots.len() > elections)?;
        await_leader(world, 3 * PROMISE, least)?;
        if world.ballots.len() == elections {
            return Ok(());
        }
    }
}

/// How long catch-up takes at its configured rate, since a learner may reach no other acceptor. The
/// leader fetches a chunk in one round, and sends it in the next.
fn catch_up_us<T: Tracer>(world: &World<T>) -> Us {
    let tuning = &world.plan.cluster.tuning;
    let chunks = look(world, |now| now.missed_bytes()).div_ceil(tuning.chunk_bytes.min(tuning.heal_bytes));
    chunks * 2 * world.plan.times().heal_ms * 1_000
}

/// The clients that have waited, and a new one, get what the topology owes them. Reads come first,
/// since a write would fill the slots that they wait for.
fn await_service<T: Tracer>(world: &mut World<T>) -> Check {
    set_calling(world, false);
    world.plan.workload.value_bytes = 0;
    world.plan.workload.think_us = world.timeout_us() / 10;
    for service in [Service::Read, Service::Write] {
        let newcomer = world.index_of(world.node_indexes.probe());
        world.end(newcomer, false);
        world.start(newcomer)?;
        world.story.note(world.now, || format!("the clients insist on a {service:?}"));
        let (all, timeout_us) = (clients(world), PROMISE * world.timeout_us());
        for index in &all {
            if let Some(Running::Client(client)) = &mut world.nodes[*index].process {
                client.insist(service, timeout_us);
            }
            world.set_timer(*index, Timer::Think(0), 0);
        }
        let unserved = |world: &World<T>| {
            let nodes = all.iter().map(|index| &world.nodes[*index]);
            let waiting =
                nodes.filter(|node| matches!(&node.process, Some(Running::Client(it)) if it.is_insisting()));
            look(world, |now| {
                let is_owed = |id: &NodeId| {
                    if service == Service::Read { now.owes_reads(*id) } else { now.owes_writes(*id) }
                };
                Vec::from_iter(waiting.map(|node| node.id).filter(is_owed))
            })
        };
        let seen = if service == Service::Read { Happening::LastingRead } else { Happening::LastingWrite };
        world.coverage.add(seen, unserved(world).len() as u64);
        let deadline = world.now + timeout_us + world.learning_us() + catch_up_us(world);
        let is_served = until(world, deadline, |world| unserved(world).is_empty())?;
        check(is_served, "I26", || {
            format!("{:?} get no {service:?}, while {:?} leads", unserved(world), leader(world))
        })?;
    }
    Ok(())
}

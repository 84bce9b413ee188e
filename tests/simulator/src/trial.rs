//! One run of one plan: first a phase with faults, then one without, in which the cluster must go
//! on, in some plans one with faults that last, then the verdict on everything that clients saw.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use synod_checker::{Rejected, certificate, search};
use synod_protocol::{LearnerId, NodeId, Slot};

use crate::client::{PROBES, Probe};
use crate::coverage::{Coverage, Happening, Slowness};
use crate::disaster;
use crate::lasting;
use crate::node::{Node, Running, Timer};
use crate::plan::{Plan, Us, Weather};
use crate::slow_disks;
use crate::story::{Story, Tracer};
use crate::violation::{Check, Violation, check};
use crate::world::{Event, World};

/// Minimum number of events in a run.
pub const MIN_EVENTS: u64 = 10_000;
/// After the faults, restarts and the catch-up of learners and acceptors must be done within this
/// many times ten election timeouts.
const SLACK: u64 = 40;
/// Maximum number of rounds of catch-up for one slot.
const ROUNDS_OF_A_SLOT: u64 = 4;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed of its plan.
    pub seed: u64,
    /// Number of events.
    pub events: u64,
    /// Virtual time that passed.
    pub virtual_us: Us,
    /// Counters of what was seen.
    pub coverage: Coverage,
    /// A hash of every event that a process handled and of everything that it synced. It is equal
    /// in every run of the same plan, and 0 if the run was neither printed nor hashed.
    pub trace_hash: u64,
    /// The first violation, if any.
    pub violation: Option<Violation>,
}

/// Runs a plan. Passes every line of its story to `print`, if given.
pub fn run(plan: &Plan, print: Option<&mut dyn FnMut(String)>) -> Outcome {
    run_story(plan, Story::new(print))
}

/// Runs a plan, and computes its [`Outcome::trace_hash`] without printing the story.
pub(crate) fn run_hashed(plan: &Plan) -> Outcome {
    run_story(plan, Story::hashed())
}

fn run_story(plan: &Plan, story: Story<&mut dyn FnMut(String)>) -> Outcome {
    silence_panics();
    let _caps = plan.caps.map(|small| small.in_thread());
    let mut world = World::new(plan.clone(), story);
    RUNS.set(true);
    let result = catch_unwind(AssertUnwindSafe(|| phases(&mut world)));
    RUNS.set(false);
    let violation = match result {
        Ok(result) => result.err(),
        Err(_) => {
            let what = PANIC.with_borrow_mut(std::mem::take);
            Some(Violation { rule: "panic", what })
        }
    };
    if let Some(violation) = &violation {
        let now = world.now;
        world.story.note(now, || format!("VIOLATION of {violation}"));
    }
    Outcome {
        seed: plan.seed,
        events: world.events,
        virtual_us: world.now,
        trace_hash: world.story.trace_hash(),
        coverage: world.coverage,
        violation,
    }
}

thread_local! {
    /// The last panic of a run on this thread.
    static PANIC: RefCell<String> = const { RefCell::new(String::new()) };
    static RUNS: RefCell<bool> = const { RefCell::new(false) };
}

/// A failed assertion in a run is a finding, so it is reported and not printed. Panics elsewhere
/// are printed as usual.
fn silence_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if RUNS.with_borrow(|runs| *runs) {
                PANIC.with_borrow_mut(|panic| *panic = info.to_string());
            } else {
                usual(info);
            }
        }));
    });
}

fn phases<T: Tracer>(world: &mut World<T>) -> Check {
    let faulty_us = world.plan.faulty_us;
    world.coverage.add(Happening::FarApart, u64::from(world.plan.longest_trip_us() >= 50_000));
    disaster::run_with_disasters(world, faulty_us)?;
    // A plan with few events runs longer, until enough has happened.
    world.run(20 * faulty_us, |world| world.events >= MIN_EVENTS)?;
    end_faults(world)?;
    if world.plan.cluster.tuning.election_timeout_ms >= 2_000 && world.ballots.len() > 1 {
        world.coverage.note(Slowness::LongTimeout);
    }
    let target = world.ledger.prefix();
    resume(world)?;
    go_round(world)?;
    hear(world)?;
    catch_up(world, target)?;
    lead_on(world)?;
    relearn(world, target)?;
    world.restore_archive()?;
    lasting::run(world)?;
    slow_disks::run(world)?;
    check_history(world)
}

/// Ends the faults, or makes them permanent for a minority.
fn end_faults<T: Tracer>(world: &mut World<T>) -> Check {
    world.story.note(world.now, || "the faults end".to_string());
    world.is_calm = true;
    world.is_calling = false;
    world.ambushes.clear();
    world.coverage.add(Happening::ChangeOutlastsFaults, u64::from(world.edit.is_some()));
    world.network.heal();
    world.let_through();
    world.weather = Weather { ordered: world.weather.ordered, ..Weather::FAIR };
    for index in 0..world.nodes.len() {
        if world.nodes[index].has_old_disk {
            world.swap_disk(index, false);
        }
    }
    let dead = lost_for_good(world);
    let cut: Vec<(usize, usize)> =
        world.plan.ending.cut.iter().map(|(from, to)| (world.index_of(*from), world.index_of(*to))).collect();
    world.network.cut(&cut, true);
    world.coverage.add(Happening::PermanentDead, u64::from(!dead.is_empty()));
    world.coverage.add(Happening::PermanentCut, u64::from(!cut.is_empty()));
    for index in 0..world.nodes.len() {
        let now = world.now;
        let node = &mut world.nodes[index];
        node.clock.set_rate(now, 1000);
        node.slowness = 1;
        node.free_space();
        node.is_failing = false;
        node.disk.iter().for_each(|disk| disk.clear_faults());
        if dead.contains(&index) {
            node.gone = true;
            world.end(index, false);
        } else if !node.is_up() && !node.gone && !matches!(node.id, NodeId::Client(_)) {
            world.start_later(index, 0, 1_000);
        }
    }
    world.ledger.watch();
    let probe = world.index_of(world.node_indexes.probe());
    let incarnation = world.nodes[probe].incarnation;
    world.after(1_000, Event::Start { index: probe, incarnation });
    Ok(())
}

/// The processes that never come back: those of the plan, but acceptors whose disk is lost count in
/// place of others.
fn lost_for_good<T: Tracer>(world: &World<T>) -> Vec<usize> {
    let is_acceptor = |index: &usize| matches!(world.nodes[*index].id, NodeId::Acceptor(_));
    let gone: Vec<usize> = (0..world.nodes.len())
        .filter(|index| is_acceptor(index) && world.is_member(world.nodes[*index].id))
        .filter(|index| world.nodes[*index].is_disk_lost())
        .collect();
    // The processes that a reconfiguration under way needs must come back.
    let spare = if world.edit.is_some() { 0 } else { world.spare_disks() };
    let mut spare = spare.saturating_sub(gone.len());
    let mut dead = Vec::new();
    for index in world.plan.ending.dead.iter().map(|node| world.index_of(*node)) {
        if !is_acceptor(&index) {
            dead.push(index);
        } else if spare > 0 && !gone.contains(&index) {
            spare -= 1;
            dead.push(index);
        }
    }
    dead
}

/// I15: after the faults, a new command is chosen within ten election timeouts, and calls succeed.
fn resume<T: Tracer>(world: &mut World<T>) -> Check {
    // The first calls may only read.
    let reads_us = PROBES * world.plan.workload.think_us;
    let end = world.now.max(world.held_until) + world.timeout_us() + reads_us + world.checkpoints_us();
    let resumed = world.run(end, |world| world.ledger.resumed)?;
    check(resumed, "I15", || "nothing was chosen within ten election timeouts after the faults".to_string())?;
    let end = world.now + SLACK * world.timeout_us();
    let answered = world.run(end, |world| {
        let probe = world.index_of(world.node_indexes.probe());
        let idle = |process: &Running| match process {
            Running::Client(client) => client.probe.is_some() || client.is_idle(),
            Running::Acceptor(..) | Running::Proposer(_) | Running::Learner(_) => true,
        };
        world.has_probed(probe) && world.nodes.iter().filter_map(|node| node.process.as_ref()).all(idle)
    })?;
    check(answered, "I15", || "calls don't end long after the faults".to_string())
}

/// I15: a client's connection to the leader goes silent. The client must find another way, and each
/// of its calls succeeds within ten election timeouts.
fn go_round<T: Tracer>(world: &mut World<T>) -> Check {
    let probe = world.index_of(world.node_indexes.probe());
    let Some(leader) = world.ballots.last().map(|ballot| world.index_of(ballot.proposer.into())) else {
        return Ok(());
    };
    world.coverage.add(Happening::SilentLeader, u64::from(world.network.end(probe, leader).is_some()));
    let ways = [(probe, leader), (leader, probe)];
    let cut = *world.random.network.pick(&[&ways[..], &ways[..1], &ways[1..]]);
    world.network.cut(cut, true);
    let timeout_us = world.timeout_us() + world.checkpoints_us();
    if let Some(Running::Client(client)) = &mut world.nodes[probe].process {
        client.probe = Some(Probe { left: PROBES, answered: 0, timeout_us, wanted: None });
    }
    world.set_timer(probe, Timer::Think(0), 0);
    let end = world.now + PROBES * (timeout_us + world.plan.workload.think_us);
    let answered = world.run(end, |world| world.has_probed(probe))?;
    world.network.cut(cut, false);
    world.let_through();
    check(answered, "I15", || "a client whose connection to the leader is silent calls in vain".to_string())
}

/// I20: in the end, every watcher has received every change.
fn hear<T: Tracer>(world: &mut World<T>) -> Check {
    let lacking = |world: &World<T>| {
        let lacks = |process: &Running| match process {
            Running::Client(client) => !world.has_heard_all(client),
            Running::Acceptor(..) | Running::Proposer(_) | Running::Learner(_) => false,
        };
        world.nodes.iter().find(|node| node.process.as_ref().is_some_and(lacks)).map(|node| node.id)
    };
    let end = world.now + SLACK * world.timeout_us();
    let done = world.run(end, |world| lacking(world).is_none())?;
    check(done, "I20", || format!("long after the faults, {:?} hasn't heard of all changes", lacking(world)))
}

/// Learners and acceptors catch up with what they missed.
fn catch_up<T: Tracer>(world: &mut World<T>, target: Slot) -> Check {
    // Catch-up is limited to a rate: with the smallest chunks, one slot takes several rounds.
    let round_us = world.plan.times().heal_ms * 1_000 + world.slow_sync_us();
    let catch_up_us = target.0 * ROUNDS_OF_A_SLOT * round_us;
    let end = world.now + SLACK * world.timeout_us() + catch_up_us;
    let lacking = |world: &World<T>| -> Option<(NodeId, Slot)> {
        let cut: Vec<NodeId> = world.plan.ending.cut.iter().flat_map(|(from, to)| [*from, *to]).collect();
        let counts = |node: &&Node| {
            let is_acceptor = matches!(node.id, NodeId::Acceptor(_));
            !cut.contains(&node.id) && (!is_acceptor || world.is_member(node.id))
        };
        world.nodes.iter().filter(counts).find_map(|node| match &node.process {
            Some(Running::Acceptor(process, _)) => {
                let held = process.role.durable().head().held;
                (held < target).then_some((node.id, held))
            }
            Some(Running::Learner(process)) => {
                let applied = process.role.stored.applied();
                (applied < target).then_some((node.id, applied))
            }
            Some(Running::Proposer(_) | Running::Client(_)) | None => None,
        })
    };
    let done = world.run(end, |world| lacking(world).is_none())?;
    check(done, "I15", || {
        format!("long after the faults one is still behind slot {target}: {:?}", lacking(world))
    })?;
    truncate(world)
}

/// I15: without faults and without calls, the leader stays the same. Takes long, so only some runs
/// do it, and none in which a lost disk isn't replaced yet.
fn lead_on<T: Tracer>(world: &mut World<T>) -> Check {
    if !world.plan.seed.is_multiple_of(4) || world.nodes.iter().any(|node| node.is_replaced) {
        return Ok(());
    }
    // The last connections that the faults broke are made again.
    world.run(world.now + world.timeout_us(), |_| false)?;
    world.test_succession()?;
    let elections = world.coverage.count(Happening::Election);
    world.run(world.now + world.timeout_us() / 2, |_| false)?;
    let more = world.coverage.count(Happening::Election) - elections;
    // One may have been under way.
    check(more <= 1, "I15", || format!("{more} elections, though nothing was wrong with the leader"))
}

/// The floor must rise to what all learners have synced. The dead hold it only within the budget.
fn truncate<T: Tracer>(world: &mut World<T>) -> Check {
    let alive: Vec<LearnerId> = world
        .nodes
        .iter()
        .filter(|node| node.is_up())
        .filter_map(|node| match node.id {
            NodeId::Learner(id) => Some(id),
            NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Client(_) => None,
        })
        .collect();
    let droppable = world.ledger.overdue(&alive, &world.plan.cluster.tuning);
    let end = world.now + SLACK * world.timeout_us();
    let done = world.run(end, |world| world.ledger.floor() > droppable)?;
    check(done, "I14", || {
        format!(
            "enough learners have synced slot {droppable}, but no acceptor's floor is above {}",
            world.ledger.floor()
        )
    })
}

/// I8: every chosen value can be learned again. If no acceptor has dropped a slot, learners without
/// any state must learn everything. Otherwise, learners continue from their checkpoints, an
/// observer joins, and then one learner loses its disk (I10).
fn relearn<T: Tracer>(world: &mut World<T>, target: Slot) -> Check {
    let latecomer = world.index_of(world.plan.latecomer().into());
    let mut learners: Vec<usize> = (0..world.nodes.len()).filter(|index| world.is_learning(*index)).collect();
    // The leader may know already that acceptors can drop slots.
    let (now, coming) = (world.plan.cluster.learners.keys(), world.plan.cluster.observers.keys());
    let ids: Vec<LearnerId> = now.chain(coming).copied().collect();
    let is_kept = world.ledger.floor() == Slot::FIRST && world.ledger.droppable(&ids) == Slot::ZERO;
    for index in learners.clone() {
        world.restart_learner(index, is_kept);
    }
    world.nodes[latecomer].gone = false;
    world.start_later(latecomer, 0, 1_000);
    learners.push(latecomer);
    learn(world, &learners, |_| target)?;
    if !is_kept && learners.len() > 2 {
        // With two configured learners, none may lose its disk (S8) while it alone has slots that
        // acceptors may drop.
        learn(world, &learners, |world| target.max(world.ledger.droppable(&ids)))?;
        world.restart_learner(learners[0], true);
        learn(world, &learners, |_| target)?;
    }
    for index in learners {
        let has_tombstones = |world: &World<T>| matches!(&world.nodes[index].process, Some(Running::Learner(it)) if !it.role.stored.has_no_tombstones());
        if has_tombstones(world) {
            world.run(world.now + SLACK * world.timeout_us(), |world| !has_tombstones(world))?;
        }
        check(!has_tombstones(world), "I15", || {
            format!("the tombstone collection of {} doesn't end", world.nodes[index].id)
        })?;
        let Some(Running::Learner(process)) = &world.nodes[index].process else { continue };
        world.ledger.is_state(world.nodes[index].id, &process.role.stored.state()?)?;
    }
    Ok(())
}

fn learn<T: Tracer>(world: &mut World<T>, learners: &[usize], target: impl Fn(&World<T>) -> Slot) -> Check {
    let end = world.now + SLACK * world.timeout_us();
    let lacks = |world: &World<T>, index: &usize| !matches!(&world.nodes[*index].process, Some(Running::Learner(process)) if process.role.stored.applied() >= target(world));
    let done = world.run(end, |world| !learners.iter().any(|index| lacks(world, index)))?;
    check(done, "I8", || {
        let lacking: Vec<_> =
            learners.iter().filter(|index| lacks(world, index)).map(|index| world.nodes[*index].id).collect();
        format!("{lacking:?} can't learn again the {} slots that were chosen", target(world))
    })
}

/// I9: what clients saw is linearizable. Two independent checkers must agree.
fn check_history<T: Tracer>(world: &mut World<T>) -> Check {
    let files = world
        .nodes
        .iter()
        .filter(|node| matches!(node.id, NodeId::Acceptor(_)))
        .filter_map(|node| node.disk.as_ref())
        .map(|disk| disk.files().len() as u64);
    world.coverage.add(Happening::SegmentMoved, files.map(|files| files.saturating_sub(2)).sum());
    world.count_dropped_segments();
    let reject = |rejected: Rejected| Violation { rule: "I9", what: rejected.to_string() };
    certificate(&world.history).map_err(reject)?;
    search(&world.history).map_err(reject)?;
    Ok(())
}

impl<T: Tracer> World<T> {
    /// Whether the probe has made all its calls.
    fn has_probed(&self, index: usize) -> bool {
        let Some(Running::Client(client)) = &self.nodes[index].process else { return false };
        client.probe.is_some_and(|probe| probe.answered >= PROBES)
    }

    fn is_learning(&self, index: usize) -> bool {
        matches!(self.nodes[index].process, Some(Running::Learner(_)))
    }

    fn restart_learner(&mut self, index: usize, without_disk: bool) {
        match self.nodes[index].id {
            NodeId::Learner(id) if without_disk => self.wipe_disk(id, 1_000),
            NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_) => {
                self.end(index, false);
                self.start_later(index, 0, 1_000);
            }
        }
    }

    /// The first segment of a journal has number 1, until it is dropped.
    fn count_dropped_segments(&mut self) {
        let acceptors = self.nodes.iter().filter(|node| matches!(node.id, NodeId::Acceptor(_)));
        let first_of = |files: Vec<String>| files.into_iter().find(|name| name.starts_with("segment-"));
        let firsts = acceptors.filter_map(|node| first_of(node.disk.as_ref()?.files()));
        let dropped = firsts.filter(|name| !name.ends_with("0000000000000001")).count();
        self.coverage.add(Happening::SegmentDropped, dropped as u64);
    }
}

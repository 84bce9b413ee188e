//! Handovers and priorities: what moves the lead on purpose, and the check that it ends up with a
//! preferred proposer (I24).

use synod_process::{Batch, Process};
use synod_protocol::role::{Event, Role};
use synod_protocol::{Control, Location, NodeId, Placement, ProposerId};

use crate::coverage::Happening;
use crate::fault::Shift;
use crate::node::{Input, Running};
use crate::node_indexes::OPERATOR;
use crate::plan::{Plan, Us};
use crate::slow_disks::avoids_slow_disks;
use crate::story::Tracer;
use crate::violation::{Check, check};
use crate::world::World;

/// A preferred proposer must lead after this many times ten election timeouts. That allows for
/// several doublings of its wait.
const SLACK: u64 = 200;

/// The priorities in the cluster file: in a third of the runs, 0 to 3 for each proposer.
pub(crate) fn placement(plan: &Plan) -> Placement {
    let priority =
        |id: ProposerId| plan.seed.is_multiple_of(3).then_some((plan.seed >> (2 * id.0)) as u32 & 3);
    plan.cluster.proposers.keys().map(|id| ((*id).into(), Location::new(None, priority(*id)))).collect()
}

/// A server gets an operator's request for a handover, or else SIGTERM.
pub(crate) fn obey<R: Role>(
    process: &mut Process<R>,
    request: Option<Control>,
    batch: &mut Batch<R>,
) -> Check {
    match request {
        Some(request) => process.role.on_control(OPERATOR.into(), request, batch)?,
        None => process.role.on_event(Event::Stop, batch),
    }
    Ok(())
}

impl<T: Tracer> World<T> {
    pub(crate) fn shift(&mut self, shift: Shift) {
        let Some(leader) = self.ballots.last().map(|ballot| ballot.proposer) else { return };
        let index = self.index_of(leader.into());
        match shift {
            Shift::Move(to) => self.put_in(index, Input::Order(Some(Control::MoveLeader(to).into()))),
            Shift::Terminate { down_us } if self.nodes[index].is_up() => {
                self.nodes[index].stops_for = Some(down_us);
                self.put_in(index, Input::Order(None));
            }
            Shift::Terminate { .. } => {}
            Shift::Starve { us } => {
                self.nodes[index].starved_until = (self.now + us).min(self.plan.faulty_us)
            }
            Shift::Prioritize(proposer, priority) => {
                // Only one acceptor is told. The others must learn it by gossip.
                let Some(network) = self.nodes[index].network() else { return };
                let mut edits = network.placement().1.clone();
                edits.set(proposer.into(), Location::new(None, Some(priority)));
                let mut acceptors = network.cluster().acceptors.keys().map(|id| NodeId::from(*id));
                let connected = acceptors.find(|acceptor| network.is_connected(*acceptor));
                if let Some(acceptor) = connected {
                    self.send_control(leader.into(), acceptor, Control::Placement(edits));
                }
            }
        }
    }

    /// The first moment from `at` on at which a process runs. A starved one runs once in a period.
    pub(crate) fn next_turn(&self, index: usize, at: Us) -> Us {
        let until = self.nodes[index].starved_until;
        if at < until {
            at.next_multiple_of(self.plan.cluster.tuning.election_timeout_ms * 300).min(until)
        } else {
            at
        }
    }

    /// Ends a proposer that got SIGTERM, unless it is still handing over.
    pub(crate) fn end_if_handed_over(&mut self, index: usize) {
        let node = &self.nodes[index];
        let (Some(down_us), Some(Running::Proposer(process))) = (node.stops_for, &node.process) else {
            return;
        };
        if !process.role.report().delays_stop {
            let down_us = if self.is_calm { 1_000 } else { down_us };
            self.end(index, false);
            self.start_later(index, down_us, down_us);
        }
    }

    /// Starves the leader in some seeds, and then waits for the preferred one.
    pub(crate) fn test_succession(&mut self) -> Check {
        if !self.plan.ending.cut.is_empty() {
            return Ok(());
        }
        // Amid other faults, a leader seldom lasts until it finds itself slow.
        if let Some(ballot) = self.ballots.last().filter(|_| self.plan.seed.is_multiple_of(8)) {
            let (index, until) = (self.index_of(ballot.proposer.into()), self.now + 2 * self.timeout_us());
            let elections = self.ballots.len();
            self.nodes[index].starved_until = until;
            self.run(until, |world| world.ballots.len() > elections)?;
            self.nodes[index].starved_until = 0;
        }
        self.await_preferred_leader()
    }

    /// I24: without faults, a proposer with the highest priority among those that run leads.
    pub(crate) fn await_preferred_leader(&mut self) -> Check {
        let (began, end) = (self.now, self.now + SLACK * self.timeout_us());
        let is_led = self.run(end, |world| world.overlooked().is_none())?;
        self.coverage.add(Happening::LeadTakenBack, u64::from(self.now > began));
        check(is_led, "I24", || {
            format!("long after the faults, the preferred {:?} doesn't lead", self.overlooked())
        })
    }

    /// A proposer that doesn't lead, although its priority is higher than the leader's. One that
    /// would have to wait for slow disks doesn't count, because I27 lets it hand over.
    fn overlooked(&self) -> Option<ProposerId> {
        let leader = self.ballots.last()?.proposer;
        let members = &self.nodes[self.index_of(leader.into())].network()?.cluster().proposers;
        members
            .keys()
            .copied()
            .find(|id| self.priority(*id) > self.priority(leader) && !avoids_slow_disks(self, *id, leader))
    }

    /// The priority that a proposer knows for itself, or `None` if it doesn't run.
    pub(crate) fn priority(&self, id: ProposerId) -> Option<u32> {
        let (file, edits) = self.nodes[self.index_of(id.into())].network()?.placement();
        edits.location(id.into()).or(&file.location(id.into())).priority.or(Some(0))
    }
}

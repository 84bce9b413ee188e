//! Crash faults (SIGKILL): one process, several or all; at once, one after the other, or repeatedly
//! during recovery.

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{FutureExt, LocalBoxFuture, join_all};
use futures::stream::FuturesUnordered;
use synod_console::println;
use synod_protocol::NodeId;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::chaos::Chaos;
use super::{Fault, inject, names, names_with_verb};
use crate::supervision::{ClusterState, Supervisor, Tolerance, serves};
use crate::timeline::Action;

/// Timeout for the election of the next leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Kills these processes at once.
#[derive(Debug)]
pub struct Kill {
    supervisor: Supervisor,
    nodes: Vec<NodeId>,
}

impl Kill {
    /// A fault that kills `nodes`.
    pub fn new(supervisor: &Supervisor, nodes: Vec<NodeId>) -> Kill {
        Kill { supervisor: supervisor.clone(), nodes }
    }
}

impl fmt::Display for Kill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} killed", names_with_verb(&self.nodes))
    }
}

impl Fault for Kill {
    fn action(&self) -> Option<(Action, &[NodeId])> {
        Some((Action::Kill, &self.nodes))
    }

    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        join_all(self.nodes.iter().map(|node| self.supervisor.kill(*node))).map(drop).boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async { self.nodes.iter().for_each(|node| self.supervisor.restart(*node)) }.boxed_local()
    }
}

/// Kills one process, and a little later others, for instance in the middle of an election.
#[derive(Debug)]
pub(crate) struct KillAfter {
    /// The processes that are killed first.
    pub first: Kill,
    /// Milliseconds between the two kills.
    pub after_ms: u64,
    /// The processes that are killed second.
    pub then: Kill,
}

impl fmt::Display for KillAfter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, and {} ms later {}", self.first, self.after_ms, names(&self.then.nodes))
    }
}

impl Fault for KillAfter {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            self.first.begin().await;
            sleep(Duration::from_millis(self.after_ms)).await;
            self.then.begin().await;
        }
        .boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            self.first.end().await;
            self.then.end().await;
        }
        .boxed_local()
    }
}

/// Kills a process, starts it, and kills it again before it has recovered.
#[derive(Debug)]
pub(crate) struct KillAgain {
    /// The process.
    pub kill: Kill,
    /// The process's uptime after each restart, in milliseconds.
    pub lives_ms: Vec<u64>,
}

impl fmt::Display for KillAgain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let uptimes: Vec<_> = self.lives_ms.iter().map(ToString::to_string).collect();
        write!(f, "{}, and again {} ms after its next starts", self.kill, uptimes.join(", "))
    }
}

impl Fault for KillAgain {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            self.kill.begin().await;
            for uptime_ms in self.lives_ms.clone() {
                self.kill.end().await;
                sleep(Duration::from_millis(uptime_ms)).await;
                self.kill.begin().await;
            }
        }
        .boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        self.kill.end()
    }
}

/// Kills the leader, then each newly elected leader, until one proposer is left.
#[derive(Debug)]
pub(crate) struct KillLeaders {
    supervisor: Supervisor,
    max_kills: usize,
    killed: Vec<NodeId>,
}

impl KillLeaders {
    /// A fault that kills up to `max_kills` leaders.
    pub(crate) fn new(supervisor: &Supervisor, max_kills: usize) -> KillLeaders {
        KillLeaders { supervisor: supervisor.clone(), max_kills, killed: Vec::new() }
    }
}

impl fmt::Display for KillLeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "each of {} leaders in a row is killed as soon as it is elected", self.max_kills)
    }
}

impl Fault for KillLeaders {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            while self.killed.len() < self.max_kills {
                let next = self.supervisor.wait_for(|state| {
                    let leader = NodeId::from(state.leader()?.proposer);
                    (!self.killed.contains(&leader)).then_some(leader)
                });
                let Ok(leader) = timeout(ELECTION_TIMEOUT, next).await else { return };
                self.supervisor.kill(leader).await;
                self.killed.push(leader);
            }
        }
        .boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async { self.killed.iter().for_each(|node| self.supervisor.restart(*node)) }.boxed_local()
    }
}

/// Kills the processes that `chaos` picks, for ever. Several may be down at once.
pub(crate) async fn run_chaos(supervisor: &Supervisor, mut chaos: Chaos) -> Infallible {
    let mut in_progress = FuturesUnordered::new();
    let mut next = Instant::now() + Duration::from_millis(chaos.next_ms());
    loop {
        tokio::select! {
            Some(()) = in_progress.next() => {}
            () = sleep_until(next) => {
                next = Instant::now() + Duration::from_millis(chaos.next_ms());
                let Some((node, downtime_ms)) = pick(&mut chaos, &supervisor.state()) else { continue };
                let mut kill = Kill::new(supervisor, vec![node]);
                let downtime = Duration::from_millis(downtime_ms);
                in_progress.push(async move {
                    inject(supervisor, &mut kill, downtime).await;
                    kill.end().await;
                });
            }
        }
    }
}

/// The next victim among the present members. Whatever the user has stopped or cut off counts as
/// down, and so does a member that runs elsewhere and doesn't serve.
fn pick(chaos: &mut Chaos, state: &ClusterState) -> Option<(NodeId, u64)> {
    let members = state.members();
    let at_once = chaos.at_once();
    chaos.follow(&members, |node| state.is_supervised(node));
    if chaos.at_once() != at_once {
        println!("chaos: the membership has changed; at most {} down at once", chaos.at_once());
    }

    let tolerance = Tolerance::of(state);
    let is_up = |node: &NodeId| tolerance.counts_on(*node) && state.statuses.get(node).is_some_and(serves);
    chaos.pick(&members.nodes().map(|(node, _)| node).filter(|node| !is_up(node)).collect())
}

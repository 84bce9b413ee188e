//! Carries out the user's requests with the torture's faults, one request at a time. All names are
//! checked before anything is done, and a request may be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use synod_protocol::NodeId;
use synod_protocol::message::Status;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::process_table::process_table;
use super::request::Request;
use crate::fault::kill::Kill;
use crate::fault::pause::Pause;
use crate::fault::{Fault, names, names_with_verb};
use crate::local_cluster::LocalCluster;
use crate::network::Partition;
use crate::supervision::{ClusterState, Hold, MemberTracker, Supervisor, Tolerance, serves};
use crate::timeline::Notice;

/// Time that the name `leader` waits for an election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a process to answer after its start, or to stop after SIGSTOP.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Time that a fault by hand waits for the victims of chaos to answer again.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

/// Acts on a supervised cluster for its user.
pub(crate) struct Executor<'a> {
    supervisor: &'a Supervisor,
    local: &'a LocalCluster,
    members: &'a MemberTracker,
    has_relays: bool,
    turn: Mutex<()>,
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        supervisor: &'a Supervisor,
        local: &'a LocalCluster,
        members: &'a MemberTracker,
        has_relays: bool,
    ) -> Self {
        Executor { supervisor, local, members, has_relays, turn: Mutex::new(()) }
    }

    /// Returns what has happened, and what the cluster can still bear.
    pub(super) async fn execute(&self, request: Request) -> Result<String> {
        // `ps` changes nothing, and so doesn't wait for a slow start.
        let _turn = match request {
            Request::Ps => None,
            _ => Some(self.turn.lock().await),
        };
        self.members.refresh().await;
        self.supervisor.wait_for(|state| state.has_polled_all().then_some(())).await;

        // What the user is told would be untrue a moment later, when chaos brings its victims back.
        if matches!(request, Request::Kill(_) | Request::Pause(_) | Request::Cut(_)) {
            self.end_random_kills().await;
        }

        let done = match request {
            Request::Ps => {
                let tolerance = Tolerance::ask(self.supervisor).await;
                return Ok(format!("{}{tolerance}", process_table(&self.supervisor.state(), self.local)));
            }
            Request::Kill(names) => self.kill(&self.resolve(&names).await?).await,
            Request::Start(names) => self.start(&self.resolve_held(&names, Hold::Killed).await?).await?,
            Request::Restart(names) => self.restart(&self.resolve(&names).await?).await?,
            Request::Pause(names) => self.pause(&self.resolve(&names).await?).await?,
            Request::Resume(names) => self.resume(&self.resolve_held(&names, Hold::Paused).await?).await?,
            Request::Cut(names) => self.cut(&self.resolve(&names).await?)?,
            Request::Heal => self.heal(),
        };

        let tolerance = Tolerance::ask(self.supervisor).await;
        let what = format!("{done}; {tolerance}");
        self.supervisor.notice(&Notice::ByHand { what: what.clone() });
        Ok(what)
    }

    /// Starts what chaos has killed, and waits for it.
    async fn end_random_kills(&self) {
        let is_victim = |state: &ClusterState, node| {
            state.is_supervised(node)
                && state.fleet.hold(node).is_none()
                && state.fleet.failure(node).is_none()
                && !(state.fleet.is_up(node) && state.statuses.contains_key(&node))
        };
        let victims = {
            let state = self.supervisor.state();
            Vec::from_iter(state.fleet.nodes().filter(|node| is_victim(&state, *node)))
        };
        victims.iter().for_each(|node| self.supervisor.restart(*node));

        // One that doesn't come back is counted as down, and must not hold up the user's fault.
        let _ = timeout(RETURN_TIMEOUT, self.wait_for_answers(&victims)).await;
    }

    /// For a command that undoes `hold`, `leader` names the proposers that are held so: by then
    /// another one leads.
    async fn resolve_held(&self, typed: &[String], hold: Hold) -> Result<Vec<NodeId>> {
        let held = {
            let fleet = &self.supervisor.state().fleet;
            let is_held =
                |node: &NodeId| matches!(node, NodeId::Proposer(_)) && fleet.hold(*node) == Some(hold);
            Vec::from_iter(fleet.nodes().filter(is_held).map(|node| node.to_string()))
        };
        let expand = |name: &String| {
            if name.trim() == "leader" && !held.is_empty() { held.clone() } else { vec![name.clone()] }
        };
        let typed = Vec::from_iter(typed.iter().flat_map(expand));
        self.resolve(&typed).await
    }

    /// The supervisor's processes with these names.
    async fn resolve(&self, typed: &[String]) -> Result<Vec<NodeId>> {
        let own = Vec::from_iter(self.supervisor.state().fleet.nodes());
        let members = self.supervisor.state().members();
        let known = || members.nodes().map(|(node, _)| node).chain(own.iter().copied());

        let mut nodes = BTreeSet::new();
        // `a1, a2` comes with an empty name in the middle.
        for name in typed.iter().map(|name| name.trim()).filter(|name| !name.is_empty()) {
            let node = match name {
                "leader" => self.leader().await?,
                "gateway" => {
                    bail!("a gateway is a client of the cluster, and takes no faults; nothing was done")
                }
                _ => known().find(|node| node.to_string() == name).with_context(|| {
                    format!(
                        "no process is called {name:?}; nothing was done; there are `leader`, {}",
                        names(&own)
                    )
                })?,
            };
            ensure!(own.contains(&node), "{node} wasn't started by this supervisor; nothing was done");
            nodes.insert(node);
        }
        ensure!(!nodes.is_empty(), "no process is named; nothing was done");
        Ok(nodes.into_iter().collect())
    }

    /// Asks the proposers, because the last poll of an idle supervisor may be seconds old.
    async fn leader(&self) -> Result<NodeId> {
        let mut cluster = self.supervisor.state().members();
        cluster.proposers.retain(|id, _| !is_paused(&self.supervisor.state(), (*id).into()));
        match (LocalCluster { cluster, ..self.local.clone() }).wait_for_leader(ELECTION_TIMEOUT).await {
            Ok((leader, _)) => Ok(leader.into()),
            Err(_) => {
                bail!("no proposer leads; nothing was done; {}", Tolerance::of(&self.supervisor.state()))
            }
        }
    }

    async fn kill(&self, nodes: &[NodeId]) -> String {
        self.hold(nodes, Some(Hold::Killed));
        let mut kill = Kill::new(self.supervisor, nodes.to_vec());
        kill.begin().await;
        kill.to_string()
    }

    async fn start(&self, nodes: &[NodeId]) -> Result<String> {
        self.refuse(nodes, is_paused, "paused; nothing was done; use `resume` or `restart`")?;
        let were_up = nodes.iter().all(|node| self.supervisor.state().fleet.is_up(*node));

        self.hold(nodes, None);
        Kill::new(self.supervisor, nodes.to_vec()).end().await;
        self.wait_for_answers(nodes).await?;

        let done = if were_up { "up already" } else { "started" };
        Ok(format!("{} {done}{}", names_with_verb(nodes), self.caveats(nodes)))
    }

    /// Why some of these processes are of no use, although they run.
    fn caveats(&self, nodes: &[NodeId]) -> String {
        let state = self.supervisor.state();
        let caveat = |node: &NodeId| match state.statuses.get(node) {
            _ if !state.is_supervised(*node) => {
                Some(format!(", but {node} is no member, and exits if it was removed"))
            }
            Some(status @ Status::Acceptor(_)) if !serves(status) => {
                Some(format!(", but {node} has no vote (see `synod status`)"))
            }
            Some(_) | None => None,
        };
        nodes.iter().filter_map(caveat).collect()
    }

    async fn restart(&self, nodes: &[NodeId]) -> Result<String> {
        self.kill(nodes).await;
        self.start(nodes).await?;
        Ok(format!("{} restarted{}", names_with_verb(nodes), self.caveats(nodes)))
    }

    async fn pause(&self, nodes: &[NodeId]) -> Result<String> {
        self.refuse(nodes, stays_down, "down; nothing was done; use `start`")?;
        // Chaos may have killed one a moment ago, which the user can't know.
        Kill::new(self.supervisor, nodes.to_vec()).end().await;
        self.wait_for_all(nodes, |state, node| state.fleet.is_up(node)).await?;

        self.hold(nodes, Some(Hold::Paused));
        let mut pause = Pause::new(self.supervisor, nodes.to_vec());
        pause.begin().await;
        self.wait_for_all(nodes, |state, node| state.fleet.pid(node).is_some_and(is_stopped)).await?;
        Ok(pause.to_string())
    }

    async fn resume(&self, nodes: &[NodeId]) -> Result<String> {
        self.refuse(nodes, stays_down, "down; nothing was done; use `start`")?;
        let were_paused = nodes.iter().any(|node| is_paused(&self.supervisor.state(), *node));

        self.hold(nodes, None);
        Pause::new(self.supervisor, nodes.to_vec()).end().await;
        self.wait_for_answers(nodes).await?;
        Ok(format!("{} {}", names_with_verb(nodes), if were_paused { "resumed" } else { "not paused" }))
    }

    fn cut(&self, nodes: &[NodeId]) -> Result<String> {
        ensure!(
            self.has_relays,
            "a cut needs relays; nothing was done; stop the supervisor, and start it again with --relays, which keeps the data"
        );
        let members = Vec::from_iter(self.supervisor.state().members().nodes().map(|(node, _)| node));
        self.refuse(
            &members,
            |state, node| !state.is_supervised(node),
            "not behind a relay, and would bridge the cut; nothing was done; start the supervisor with the file that `synod \
             admin members --toml` prints",
        )?;
        ensure!(
            members.iter().any(|node| !nodes.contains(node)),
            "these are all members, so there is no other side; nothing was done"
        );

        self.supervisor.state().partition().send_modify(|partition| partition.cut(nodes));
        Ok(format!("{} cut off from the rest", names_with_verb(nodes)))
    }

    fn heal(&self) -> String {
        let before = self.supervisor.state().partition().send_replace(Partition::default());
        if before.is_whole() { "nothing is cut" } else { "all cuts are healed" }.into()
    }

    fn hold(&self, nodes: &[NodeId], hold: Option<Hold>) {
        nodes.iter().for_each(|node| self.supervisor.set_hold(*node, hold));
    }

    /// Fails with "a1 is `what`" if one of the nodes is unfit.
    fn refuse(
        &self,
        nodes: &[NodeId],
        is_unfit: fn(&ClusterState, NodeId) -> bool,
        what: &str,
    ) -> Result<()> {
        let state = self.supervisor.state();
        let unfit = Vec::from_iter(nodes.iter().copied().filter(|node| is_unfit(&state, *node)));
        ensure!(unfit.is_empty(), "{} {what}", names_with_verb(&unfit));
        Ok(())
    }

    async fn wait_for_answers(&self, nodes: &[NodeId]) -> Result<()> {
        for node in nodes {
            if self.supervisor.state().is_supervised(*node) {
                self.wait_for_all(&[*node], |state, node| {
                    state.fleet.is_up(node) && state.statuses.contains_key(&node)
                })
                .await?;
                continue;
            }

            // Only members are polled. This one waits to be added, or exits because it was removed.
            let answer = self.local.wait_for("its answer", PROCESS_TIMEOUT, || self.local.status(*node));
            tokio::select! {
                answer = answer => drop(answer?),
                failure = self.supervisor.wait_for(|state| failure(state, *node)) => return Err(failure),
            }
        }
        Ok(())
    }

    /// Waits until `is_done` holds for all nodes at once, or one of them fails.
    async fn wait_for_all(&self, nodes: &[NodeId], is_done: fn(&ClusterState, NodeId) -> bool) -> Result<()> {
        let outcome =
            self.supervisor.wait_for(|state| match nodes.iter().find_map(|node| failure(state, *node)) {
                Some(failure) => Some(Err(failure)),
                None => nodes.iter().all(|node| is_done(state, *node)).then_some(Ok(())),
            });
        timeout(PROCESS_TIMEOUT, outcome).await.unwrap_or_else(|_| {
            bail!("waited {PROCESS_TIMEOUT:?} for {}; `ps` shows the state and the log", names(nodes))
        })
    }
}

fn failure(state: &ClusterState, node: NodeId) -> Option<anyhow::Error> {
    Some(anyhow!("{node} doesn't start: {}", state.fleet.failure(node)?))
}

fn is_paused(state: &ClusterState, node: NodeId) -> bool {
    state.fleet.hold(node) == Some(Hold::Paused)
}

fn stays_down(state: &ClusterState, node: NodeId) -> bool {
    state.fleet.hold(node) == Some(Hold::Killed) || state.fleet.failure(node).is_some()
}

/// Whether SIGSTOP has taken effect.
fn is_stopped(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['T', 't']))
}

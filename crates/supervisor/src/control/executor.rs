//! Executes control requests, such as `kill a1` or `cut p1`, inside the running supervisor.
//! Processes are killed and paused with the same fault types that the torture test uses.
//!
//! Requests that inject or undo a fault run one at a time. A request validates all process names
//! before it acts on any process. The user may safely repeat a request.
//!
//! A supervisor that was started with `chaos` also kills random processes by itself, and restarts
//! them soon afterwards. In contrast, a process that the user has killed or paused stays in that
//! state until the user undoes it. The supervisor marks such a process with a *hold*.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use synod_protocol::NodeId;
use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::message::Status;
use tokio::sync::{Mutex, MutexGuard, Notify, watch};
use tokio::time::timeout;

use super::data_faults::{Corruptions, Survey, Target};
use super::process_table::{process_json, process_table};
use super::request::{Request, Victim};
use crate::fault::kill::Kill;
use crate::fault::pause::Pause;
use crate::fault::{Fault, names, names_with_verb};
use crate::local_cluster::{LocalCluster, ProcessStat};
use crate::network::{Guests, Partition};
use crate::supervision::{ClusterState, Hold, MemberTracker, Supervisor, Tolerance, serves};
use crate::timeline::{Action, Event, wall_clock};

/// How long to wait for a leader to be elected, when the user has typed the name `leader`.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a process may take to answer after it was started, or to stop after SIGSTOP.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Before a user's fault is injected, the processes that `chaos` has killed are restarted. This is
/// how long to wait for them to answer.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long `ps` waits for the cluster to be formed, before it shows the unformed cluster.
const PS_FORMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request that injects or undoes a fault waits for the cluster to be formed. Formation
/// needs every acceptor.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(45);

/// Executes the user's control requests on a supervised cluster.
pub(crate) struct Executor<'a> {
    supervisor: &'a Supervisor,
    local: &'a LocalCluster,
    members: &'a MemberTracker,
    has_relays: bool,
    guests: Guests,
    is_formed: watch::Sender<bool>,
    /// Notified when the user runs `down`.
    down: Notify,
    /// Held while a request injects or undoes a fault, so that these requests don't overlap.
    fault_lock: Mutex<()>,
    corruptions: Mutex<Corruptions>,
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        supervisor: &'a Supervisor,
        local: &'a LocalCluster,
        members: &'a MemberTracker,
        has_relays: bool,
        guests: Guests,
    ) -> Self {
        Executor {
            supervisor,
            local,
            members,
            has_relays,
            guests,
            is_formed: watch::Sender::new(false),
            down: Notify::new(),
            fault_lock: Mutex::new(()),
            corruptions: Mutex::default(),
        }
    }

    /// Unblocks the requests that wait for the cluster to be formed.
    pub(crate) fn on_formed(&self) {
        self.is_formed.send_replace(true);
    }

    /// Completes when the user runs `down`.
    pub(crate) async fn down_requested(&self) {
        self.down.notified().await;
    }

    /// Executes `request`, and returns the text of the reply. `sender` is the process that sent the
    /// request, if it is visible in `/proc`.
    pub(super) async fn execute(&self, request: Request, sender: Option<ProcessStat>) -> Result<String> {
        let _fault_lock = self.prepare(&request).await?;
        let cluster = format!("cluster {:?} in {}", self.local.cluster.name, self.local.data_dir.display());

        let (action, nodes) = match &request {
            Request::Ps => {
                let tolerance = Tolerance::ask(self.supervisor).await;
                return Ok(format!("{}{tolerance}", process_table(&self.supervisor.state(), self.local)));
            }
            Request::PsJson => return Ok(process_json(&self.supervisor.state(), self.local)?),
            Request::Down => {
                self.down.notify_one();
                return Ok(cluster);
            }
            Request::Place(name) => return self.place(name, sender).await,
            Request::Kill(names) => (Action::Kill, self.resolve(names).await?),
            Request::Start(names) => {
                (Action::Start, self.resolve_held(&self.expand_all(names, is_paused), Hold::Killed).await?)
            }
            Request::Restart(names) => (Action::Restart, self.resolve(names).await?),
            Request::Pause(names) => {
                (Action::Pause, self.resolve(&self.expand_all(names, stays_down)).await?)
            }
            Request::Resume(names) => {
                (Action::Resume, self.resolve_held(&self.expand_all(names, stays_down), Hold::Paused).await?)
            }
            Request::Cut(names) => (Action::Cut, self.resolve(names).await?),
            Request::Corrupt(victim) => (Action::Corrupt, vec![self.resolve_victim(victim).await?]),
            Request::Wipe(victim) => (Action::Wipe, vec![self.resolve_victim(victim).await?]),
            Request::Heal => (Action::Heal, Vec::new()),
        };

        let began = wall_clock();
        let mut details = String::new();
        let done = match action {
            Action::Kill => self.kill(&nodes).await,
            Action::Start => self.start(&nodes).await?,
            Action::Restart => self.restart(&nodes).await?,
            Action::Pause => self.pause(&nodes).await?,
            Action::Resume => self.resume(&nodes).await?,
            Action::Cut => {
                let done = self.cut(&nodes)?;
                details = self.describe_sides();
                done
            }
            Action::Corrupt => {
                let node = nodes[0];
                let target = Target::wait_for(node, &self.local.data_dir_of(node)).await?;
                let members = self.supervisor.state().members();
                let survey = Survey::take(members).await;
                let is_down = stays_down(&self.supervisor.state(), node);
                details = self.corruptions.lock().await.corrupt(node, target, &survey, is_down)?;
                format!("{node} has a corrupt file")
            }
            Action::Wipe => {
                details = self.wipe(nodes[0]).await?;
                format!("{} is restarted without its data", nodes[0])
            }
            Action::Heal => self.heal(),
        };

        // Add to the reply how many more failures the cluster tolerates. After `corrupt`, leave
        // that number out. It would be too high, because the corrupt data counts as intact until
        // the process has detected the corruption.
        let tolerance = Tolerance::ask(self.supervisor).await;
        let what = if action == Action::Corrupt { done } else { format!("{done}; {tolerance}") };
        self.supervisor.record(&Event::ByHand {
            what: what.clone(),
            action,
            nodes: nodes.iter().map(NodeId::to_string).collect(),
            began,
            voters: tolerance.voters(),
            quorum: tolerance.has_quorum(),
        });

        Ok(format!("{what} ({cluster}){details}"))
    }

    /// Waits until `request` can be executed. If the request injects or undoes a fault, this also
    /// acquires `fault_lock`. The caller must keep the returned guard until the request is done.
    async fn prepare(&self, request: &Request) -> Result<Option<MutexGuard<'_, ()>>> {
        let is_formed_within = async |limit| {
            timeout(limit, self.is_formed.subscribe().wait_for(|is_formed| *is_formed)).await.is_ok()
        };
        let fault_lock = match request {
            Request::Down | Request::Place(_) => return Ok(None),
            // `ps` changes nothing, so it goes ahead even if the cluster is slow to form.
            Request::Ps | Request::PsJson => {
                is_formed_within(PS_FORMATION_TIMEOUT).await;
                None
            }
            _ => {
                ensure!(
                    is_formed_within(FORMATION_TIMEOUT).await,
                    "the cluster isn't formed yet; nothing was done\n\
                     hint: check its progress with `synod-supervisor ps` and `synod-supervisor logs`"
                );
                Some(self.fault_lock.lock().await)
            }
        };

        self.members.refresh().await;
        self.supervisor.wait_for(|state| state.has_polled_all().then_some(())).await;

        // Restart the processes that `chaos` has killed. Otherwise the reply would count them as
        // down when it says how many more failures the cluster tolerates. That would be wrong a
        // moment later, when `chaos` restarts them.
        if matches!(
            request,
            Request::Kill(_) | Request::Pause(_) | Request::Cut(_) | Request::Corrupt(_) | Request::Wipe(_)
        ) {
            self.end_random_kills().await;
        }
        Ok(fault_lock)
    }

    /// Implements `exec`: places the process `sender` on the same side of every network partition
    /// as the member `name`. Returns the path of the cluster file.
    async fn place(&self, name: &str, sender: Option<ProcessStat>) -> Result<String> {
        let [node] = self.resolve(&[name.into()]).await?[..] else {
            bail!("`exec` needs the name of exactly one process; nothing was done")
        };
        let sender = sender.context("the supervisor can't see this process in /proc; nothing was done")?;
        self.guests.place(sender, node);
        Ok(self.supervisor.state().cluster_file().display().to_string())
    }

    /// The groups of members that can reach each other under the current partition.
    fn sides(&self) -> BTreeSet<Vec<NodeId>> {
        let state = self.supervisor.state();
        let members = Vec::from_iter(state.members().nodes().map(|(node, _)| node));
        state.partition().borrow().sides(&members)
    }

    /// Formats one line for each side of the partition. The line shows how to run a client on that
    /// side.
    fn describe_sides(&self) -> String {
        let exec = format!("synod-supervisor exec --data-dir {}", self.local.data_dir.display());
        let line =
            |side: &Vec<NodeId>| format!("\n  a client beside {}: {exec} {} COMMAND", names(side), side[0]);
        self.sides().iter().map(line).collect()
    }

    /// Replaces the name `all` in the user's arguments (`typed`) with the names of the members that
    /// this supervisor runs.
    ///
    /// `is_unfit` tells which members the command would refuse, and those are left out. For
    /// example, `pause all` skips a killed process. If every member is unfit, none is left out, so
    /// that the user sees the reason for the refusal.
    fn expand_all(&self, typed: &[String], is_unfit: fn(&ClusterState, NodeId) -> bool) -> Vec<String> {
        let state = self.supervisor.state();
        let mut all = Vec::from_iter(state.fleet.nodes().filter(|node| state.is_supervised(*node)));
        if !all.iter().all(|node| is_unfit(&state, *node)) {
            all.retain(|node| !is_unfit(&state, *node));
        }

        let expand = |name: &String| {
            if name.trim() == "all" {
                all.iter().map(NodeId::to_string).collect()
            } else {
                vec![name.clone()]
            }
        };
        typed.iter().flat_map(expand).collect()
    }

    /// Builds a reply such as "a1 is killed; a2 is down already". Call this before the command
    /// acts. The nodes for which `changes` is true get the text `done` ("killed"), and the rest get
    /// the text `otherwise` ("down already").
    fn describe(
        &self,
        nodes: &[NodeId],
        changes: fn(&ClusterState, NodeId) -> bool,
        done: &str,
        otherwise: &str,
    ) -> String {
        let state = self.supervisor.state();
        let (changed, unchanged): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| changes(&state, **node));
        let groups =
            [(changed, done), (unchanged, otherwise)].into_iter().filter(|(group, _)| !group.is_empty());
        Vec::from_iter(groups.map(|(group, what)| format!("{} {what}", names_with_verb(&group)))).join("; ")
    }

    /// Restarts the processes that `chaos` has killed, and waits briefly for them to answer. It
    /// selects every supervised member that is down or hasn't answered, unless the member has a
    /// hold or keeps failing to start.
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

        // A process that doesn't answer in time counts as down. It must not delay the user's fault
        // any further.
        let _ = timeout(RETURN_TIMEOUT, self.wait_for_answers(&victims)).await;
    }

    /// Resolves the names for a command that undoes `hold`, such as `start` or `resume`.
    ///
    /// After `kill leader`, another proposer leads, but `start leader` should start the proposer
    /// that was killed. So if any proposers have this hold, the name `leader` refers to those
    /// proposers.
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

    /// Resolves the names that the user has typed. Fails unless each of them names a process of
    /// this supervisor.
    async fn resolve(&self, typed: &[String]) -> Result<Vec<NodeId>> {
        let typed = self.expand_all(typed, |_, _| false);
        let own = Vec::from_iter(self.supervisor.state().fleet.nodes());
        let members = self.supervisor.state().members();
        let known = || members.nodes().map(|(node, _)| node).chain(own.iter().copied());

        let mut nodes = BTreeSet::new();
        // The arguments `a1, a2` are split into three names, of which the second is empty.
        for name in typed.iter().map(|name| name.trim()).filter(|name| !name.is_empty()) {
            let node = match name {
                "leader" => self.leader().await?,
                "gateway" => {
                    bail!(
                        "faults can't be injected into a gateway, only into acceptors, proposers and \
                         learners; nothing was done"
                    )
                }
                _ => known().find(|node| node.to_string() == name).with_context(|| {
                    format!(
                        "no process is called {name:?}; nothing was done\n\
                         hint: the valid names are `all`, `leader`, {}",
                        names(&own)
                    )
                })?,
            };
            ensure!(own.contains(&node), "{node} wasn't started by this supervisor; nothing was done");
            nodes.insert(node);
        }

        ensure!(!nodes.is_empty(), "no process name was given; nothing was done");
        Ok(nodes.into_iter().collect())
    }

    /// Resolves the name of the acceptor or learner whose data is to be destroyed. Without
    /// `--force`, fails if the other members couldn't replace that data.
    async fn resolve_victim(&self, victim: &Victim) -> Result<NodeId> {
        let nodes = self.resolve(std::slice::from_ref(&victim.name)).await?;
        let [node @ (NodeId::Acceptor(_) | NodeId::Learner(_))] = nodes[..] else {
            bail!(
                "this command needs exactly one acceptor or learner, because only those store data; \
                 nothing was done"
            )
        };

        if !victim.is_forced {
            let members = self.supervisor.state().members();
            let survey = Survey::take(members).await;
            self.corruptions.lock().await.ensure_recoverable(node, &survey)?;
        }
        Ok(node)
    }

    /// Restarts `node` with an empty data directory. Returns text for the user that says what
    /// happens next.
    async fn wipe(&self, node: NodeId) -> Result<String> {
        self.kill(&[node]).await;
        let directory = self.local.data_dir_of(node);
        if directory.exists() {
            std::fs::remove_dir_all(&directory)
                .with_context(|| format!("killed {node}, but cannot delete {}", directory.display()))?;
        }
        self.start(&[node]).await?;

        if !matches!(node, NodeId::Acceptor(_)) {
            return Ok(format!(
                "\n  {node} fetches the keys from the acceptors' log or from another learner\n  to watch that: synod status"
            ));
        }

        let next = if Tolerance::of(&self.supervisor.state()).has_quorum() {
            format!("to admit its empty disk: synod admin change --replace {node}")
        } else {
            format!(
                "an empty disk can't be admitted without a quorum: bring back the other acceptors, and see \
                 `synod status`\n  if too many of them have lost their data, {}",
                Remedy::Recover.worded(Deployment::Daemons)
            )
        };
        Ok(format!("\n  {node} has forgotten its promises, so it doesn't vote\n  {next}"))
    }

    /// Finds the current leader by querying the proposers that aren't paused. The supervisor's
    /// cached statuses may be seconds old, because it polls less often while the cluster is
    /// healthy.
    async fn leader(&self) -> Result<NodeId> {
        let mut cluster = self.supervisor.state().members();
        cluster.proposers.retain(|id, _| !is_paused(&self.supervisor.state(), (*id).into()));
        match (LocalCluster { cluster, ..self.local.clone() }).wait_for_leader(ELECTION_TIMEOUT).await {
            Ok((leader, _)) => Ok(leader.into()),
            Err(_) => {
                bail!(
                    "the cluster has no leader, so nothing was done ({})",
                    Tolerance::of(&self.supervisor.state())
                )
            }
        }
    }

    async fn kill(&self, nodes: &[NodeId]) -> String {
        let done = self.describe(nodes, |state, node| state.fleet.is_up(node), "killed", "down already");
        self.hold(nodes, Some(Hold::Killed));
        Kill::new(self.supervisor, nodes.to_vec()).begin().await;
        done
    }

    async fn start(&self, nodes: &[NodeId]) -> Result<String> {
        self.refuse_if_any(nodes, is_paused, "paused; nothing was done\nhint: use `resume` or `restart`")?;
        let done = self.describe(nodes, |state, node| !state.fleet.is_up(node), "started", "up already");

        self.hold(nodes, None);
        Kill::new(self.supervisor, nodes.to_vec()).end().await;
        self.wait_for_answers(nodes).await?;

        Ok(format!("{done}{}", self.caveats(nodes)))
    }

    /// Returns text to append to the reply, such as ", but a1 has no vote". The text names each of
    /// `nodes` that isn't a member, or is an acceptor that can't vote.
    fn caveats(&self, nodes: &[NodeId]) -> String {
        let state = self.supervisor.state();
        let caveat = |node: &NodeId| match state.statuses.get(node) {
            _ if !state.is_supervised(*node) => Some(format!(
                ", but {node} is not a member, and will exit if it was removed from the cluster"
            )),
            Some(status @ Status::Acceptor(_)) if !serves(status) => {
                Some(format!(", but {node} can't vote (see `synod status`)"))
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
        self.refuse_if_any(nodes, stays_down, "down; nothing was done\nhint: use `start`")?;
        // Only a running process can be paused, and `chaos` may have just killed one of `nodes`. So
        // restart any that are down.
        Kill::new(self.supervisor, nodes.to_vec()).end().await;
        self.wait_for_all(nodes, |state, node| state.fleet.is_up(node)).await?;

        let done = self.describe(nodes, |state, node| !is_paused(state, node), "paused", "paused already");
        self.hold(nodes, Some(Hold::Paused));
        Pause::new(self.supervisor, nodes.to_vec()).begin().await;
        self.wait_for_all(nodes, |state, node| state.fleet.pid(node).is_some_and(is_stopped)).await?;
        Ok(done)
    }

    async fn resume(&self, nodes: &[NodeId]) -> Result<String> {
        self.refuse_if_any(nodes, stays_down, "down; nothing was done\nhint: use `start`")?;
        let done = self.describe(nodes, is_paused, "resumed", "not paused");

        self.hold(nodes, None);
        Pause::new(self.supervisor, nodes.to_vec()).end().await;
        self.wait_for_answers(nodes).await?;
        Ok(done)
    }

    fn cut(&self, nodes: &[NodeId]) -> Result<String> {
        ensure!(
            self.has_relays,
            "`cut` needs a supervisor that was started with --relays; nothing was done\n\
             hint: run `synod-supervisor down`, which keeps the data, and start the cluster again with \
             --relays"
        );
        let members = Vec::from_iter(self.supervisor.state().members().nodes().map(|(node, _)| node));
        self.refuse_if_any(
            &members,
            |state, node| !state.is_supervised(node),
            "not behind a relay, and would bridge the partition; nothing was done\n\
             hint: restart the supervisor with the cluster file that `synod admin members --toml` prints",
        )?;
        ensure!(
            members.iter().any(|node| !nodes.contains(node)),
            "cannot partition all members from the rest, because none would be on the other side; \
             nothing was done"
        );

        let before = self.sides();
        self.supervisor.state().partition().send_modify(|partition| partition.cut(nodes));
        let already = if self.sides() == before { " already" } else { "" };
        Ok(format!("{} cut off from the rest{already}", names_with_verb(nodes)))
    }

    fn heal(&self) -> String {
        let before = self.supervisor.state().partition().send_replace(Partition::default());
        if before.is_whole() { "nothing is cut" } else { "all cuts are healed" }.into()
    }

    fn hold(&self, nodes: &[NodeId], hold: Option<Hold>) {
        nodes.iter().for_each(|node| self.supervisor.set_hold(*node, hold));
    }

    /// Fails if `is_unfit` is true for any of `nodes`. The message names those nodes and ends with
    /// `what`, as in "a1 is paused; nothing was done".
    fn refuse_if_any(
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

    /// Waits until each of `nodes` answers status requests. Fails if a process doesn't start.
    async fn wait_for_answers(&self, nodes: &[NodeId]) -> Result<()> {
        for node in nodes {
            if self.supervisor.state().is_supervised(*node) {
                self.wait_for_all(&[*node], |state, node| {
                    state.fleet.is_up(node) && state.statuses.contains_key(&node)
                })
                .await?;
                continue;
            }

            // This process isn't a member, so the supervisor doesn't poll it. Query it directly. It
            // is either waiting to be added to the cluster, or will exit because it was removed.
            let answer = self.local.wait_for("its answer", PROCESS_TIMEOUT, || self.local.status(*node));
            tokio::select! {
                answer = answer => drop(answer?),
                failure = self.supervisor.wait_for(|state| failure(state, *node)) => return Err(failure),
            }
        }
        Ok(())
    }

    /// Waits until `is_done` is true for all `nodes` at the same time. Fails if one of them doesn't
    /// start, or after `PROCESS_TIMEOUT`.
    async fn wait_for_all(&self, nodes: &[NodeId], is_done: fn(&ClusterState, NodeId) -> bool) -> Result<()> {
        let outcome =
            self.supervisor.wait_for(|state| match nodes.iter().find_map(|node| failure(state, *node)) {
                Some(failure) => Some(Err(failure)),
                None => nodes.iter().all(|node| is_done(state, *node)).then_some(Ok(())),
            });
        timeout(PROCESS_TIMEOUT, outcome).await.unwrap_or_else(|_| {
            bail!(
                "timed out after {PROCESS_TIMEOUT:?} while waiting for {}\n\
                 hint: `synod-supervisor ps` shows the state and the log file of each process",
                names(nodes)
            )
        })
    }
}

fn failure(state: &ClusterState, node: NodeId) -> Option<anyhow::Error> {
    Some(anyhow!("{node} doesn't start: {}", state.fleet.failure(node)?))
}

fn is_paused(state: &ClusterState, node: NodeId) -> bool {
    state.fleet.hold(node) == Some(Hold::Paused)
}

/// Whether `node` is expected to stay down: either the user has killed it, or it has failed and a
/// restart is unlikely to help.
fn stays_down(state: &ClusterState, node: NodeId) -> bool {
    state.fleet.hold(node) == Some(Hold::Killed) || state.fleet.failure(node).is_some()
}

/// Whether SIGSTOP has taken effect.
fn is_stopped(pid: u32) -> bool {
    ProcessStat::read(pid).is_some_and(|process| process.is_stopped)
}

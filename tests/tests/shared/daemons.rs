//! What a test does with its cluster, whether the members are processes or run on virtual hosts.
//! Each kind of `Daemons` adds only how its members are laid out, started and ended.

use std::time::Duration;

use synod_admin::membership::{self, Edit};
use synod_client::{Client, Options};
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::{Ballot, NodeId, ProposerId};
use tokio::time::{Instant, sleep};

use super::{DEADLINE, Daemons, status};

/// Time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[allow(unreachable_pub, reason = "only the library exports its `Daemons`")]
impl Daemons {
    /// A formed cluster with a leader, in which every member takes part.
    pub async fn formed(name: &str, sizes: (u16, u16, u16)) -> Daemons {
        Daemons::prepare(name, sizes, "").serving().await
    }

    /// This cluster, once it has been [brought up](Daemons::bring_up).
    pub async fn serving(mut self) -> Daemons {
        self.bring_up().await;
        self
    }

    /// Starts all members, forms the cluster, and waits until it serves.
    pub async fn bring_up(&mut self) {
        self.start_all();
        self.form().await;
        self.wait_until_serving().await;
    }

    /// A client with a long deadline, on the test's own host.
    pub fn client(&self) -> Client {
        Client::connect(self.cluster.clone(), Options { deadline: DEADLINE })
    }

    /// Every node of the cluster.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.cluster.nodes().map(|(node, _)| node).collect()
    }

    /// Starts every node that isn't running.
    pub fn start_all(&mut self) {
        for node in self.nodes() {
            if !self.is_running(node) {
                self.start(node);
            }
        }
    }

    /// Changes the members, like `synod admin change`. The cluster file stays as it is.
    pub async fn change(&mut self, edit: &Edit) {
        let (rosters, _) = membership::reconfigure(&self.cluster, edit, DEADLINE, |_| {}).await.unwrap();
        self.cluster = self.cluster.with_rosters(&rosters, None);
    }

    /// A node's status; `None` if it doesn't answer.
    pub async fn status(&self, node: impl Into<NodeId>) -> Option<Status> {
        status(&self.cluster, node.into()).await
    }

    /// The leader and its ballot, if a proposer says that it leads.
    pub async fn leader(&self) -> Option<(ProposerId, Ballot)> {
        let ask = async |id: ProposerId| match self.status(id).await? {
            Status::Proposer(status) if status.phase == PhaseName::Leading => Some((id, status.ballot)),
            _ => None,
        };
        let leaders = futures::future::join_all(self.cluster.proposers.keys().copied().map(ask)).await;
        leaders.into_iter().flatten().max_by_key(|(_, ballot)| *ballot)
    }

    /// Waits until some proposer leads.
    pub async fn wait_for_leader(&self) -> (ProposerId, Ballot) {
        self.wait_for("a leader", Daemons::leader).await
    }

    /// Waits until a proposer leads and every running member answers.
    pub async fn wait_until_serving(&self) {
        self.wait_for_leader().await;
        for node in self.nodes().into_iter().filter(|node| self.is_running(*node)) {
            self.wait_for(&format!("{node} to answer"), async |daemons| daemons.status(node).await).await;
        }
    }

    /// Polls until `ask` returns a value. Panics if that takes longer than [`DEADLINE`].
    pub async fn wait_for<T>(&self, what: &str, ask: impl AsyncFn(&Daemons) -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            if let Some(answer) = ask(self).await {
                return answer;
            }
            assert!(began.elapsed() < DEADLINE, "waited {DEADLINE:?} for {what}");
            sleep(POLL_INTERVAL).await;
        }
    }
}

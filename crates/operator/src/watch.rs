//! Watches a cluster: asks every process how it is, four times a second, and remembers five
//! minutes.
//!
//! [`Watch::scene`] is the picture that `synod top` and the web page draw. Each process is asked by
//! a task of its own, so that nobody waits for one that is silent. Nothing but questions is
//! ever sent.

mod happened;
mod history;
mod picture;
mod scene;
mod verdict;
mod words;
mod work;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use synod_protocol::events::AskEvents;
use synod_protocol::message::Status;
use synod_protocol::{Cluster, NodeId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::ask::{self, AskError, Conversation};
use history::{Answer, History, LastAnswer, Silence};
pub use scene::*;
pub use words::milliseconds;

/// How often each process is asked.
const ROUND: Duration = Duration::from_millis(250);
/// How often proposers are asked while nobody leads: so exactly is it known for how long.
const ELECTION_ROUND: Duration = Duration::from_millis(50);
/// How long a connected process may be silent before it counts as down.
const PATIENCE: Duration = Duration::from_secs(1);

/// A watch over a cluster; it ends when this is dropped.
#[derive(Debug)]
pub struct Watch {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    cluster: Cluster,
    began: Instant,
    history: Mutex<History>,
}

impl Watch {
    /// Begins to ask. To be called inside a tokio runtime.
    pub fn start(cluster: Cluster) -> Watch {
        let history = Mutex::new(History::new(cluster.clone()));
        let shared = Arc::new(Shared { cluster, began: Instant::now(), history });
        let nodes = shared.cluster.nodes().chain(shared.cluster.observers());
        let tasks = nodes.map(|(node, _)| keep_asking(shared.clone(), node)).collect();
        Watch { shared, _tasks: tasks }
    }

    /// The cluster at this moment, and its last five minutes.
    pub fn scene(&self) -> Scene {
        self.shared.history().scene(self.shared.now_ms())
    }
}

impl Shared {
    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("nobody panics while holding it")
    }

    fn note(&self, node: NodeId, answer: Answer) {
        self.history().note(self.now_ms(), node, answer);
    }

    /// When `node` is to be asked again. All are asked at the same moments, so that their answers
    /// can be compared.
    fn next_round(&self, node: NodeId) -> Instant {
        let nobody_leads = matches!(node, NodeId::Proposer(_)) && self.history().leader().is_none();
        let round = if nobody_leads { ELECTION_ROUND } else { ROUND }.as_millis() as u64;
        self.began + Duration::from_millis((self.now_ms() / round + 1) * round)
    }
}

async fn keep_asking(shared: Arc<Shared>, node: NodeId) {
    let mut connected: Option<Conversation> = None;
    loop {
        match question(&shared.cluster, node, &mut connected).await {
            Ok(heard) => shared.note(node, Ok(heard)),
            Err(error) => {
                connected = None;
                shared.note(node, Err(error.into()));
            }
        }
        let next = sleep_until(shared.next_round(node));
        let Some(conversation) = &mut connected else {
            next.await;
            continue;
        };
        tokio::select! {
            () = next => {}
            // A process that dies between two questions is noticed at once.
            error = conversation.broken() => {
                connected = None;
                shared.note(node, Err(error.into()));
            }
        }
    }
}

/// Asks `node` how it is and what it has counted; connects first if need be.
async fn question(
    cluster: &Cluster,
    node: NodeId,
    connected: &mut Option<Conversation>,
) -> Result<LastAnswer, AskError> {
    let conversation = match connected {
        Some(conversation) => conversation,
        None => connected.insert(ask::begin(cluster, node, PATIENCE).await?),
    };
    let status = conversation.status().await?;
    let counts = match status {
        Status::Acceptor(_) => None,
        // No event has such a number: only the counts are told.
        Status::Proposer(_) | Status::Learner(_) => {
            let ask = AskEvents { after: u64::MAX, ..AskEvents::default() };
            let told = conversation.events(ask).await?;
            Some((told.life, told.counts))
        }
    };
    Ok(LastAnswer { status, namesake: conversation.namesake(), counts })
}

impl From<AskError> for Silence {
    fn from(error: AskError) -> Silence {
        Silence { why: error.to_string(), mismatch: error.is_mismatch() }
    }
}

#[cfg(test)]
mod tests;

//! Collects and prints the control messages that each process has recorded recently. Control
//! messages are those outside the Paxos protocol, such as the messages for handovers and upgrades.
//!
//! Each process reports how long ago it saw each message, so no synchronized clocks are needed. The
//! ages from different processes are comparable to within a round trip.

use std::cmp::Reverse;
use std::fmt::{self, Display, Formatter};

use serde::Serialize;
use synod_protocol::{ControlEvent, NodeId};

use super::{ExplainError, TIMEOUT};
use crate::rpc::Connection;
use crate::scoped_cluster::ScopedCluster;

/// The recent control messages of a cluster.
#[derive(Debug, Default, Serialize)]
pub struct ControlTrace {
    /// The recorded messages. Repeated messages form one `Run`. The list is sorted by the time of
    /// each run's last message, oldest first.
    messages: Vec<Run>,
    /// The processes that didn't reply, or whose release records no control messages.
    silent: Vec<String>,
}

/// One or more messages of the same kind that `node` has sent to `peer`, or received from `peer`.
#[derive(Debug, Serialize)]
struct Run {
    node: String,
    is_sent: bool,
    peer: String,
    what: String,
    count: u64,
    first_ago_us: u64,
    last_ago_us: u64,
}

/// Collects the control messages from every process.
pub async fn control_trace(cluster: &ScopedCluster) -> Result<ControlTrace, ExplainError> {
    let ask = |mut connection: Connection| async move { connection.control_trace().await };
    let answers = cluster.poller_of_all(TIMEOUT).once(ask).await;
    let is_unreachable = answers.iter().all(|(_, answer)| answer.is_err());

    let mut trace = ControlTrace::default();
    for (node, answer) in answers {
        match answer {
            Ok(events) => trace.messages.extend(events.into_iter().map(|event| run(node, event))),
            Err(error) if is_unreachable => return Err(ExplainError::Silent(error)),
            Err(_) => trace.silent.push(node.to_string()),
        }
    }
    trace.messages.sort_by_key(|run| Reverse(run.last_ago_us));
    Ok(trace)
}

fn run(node: NodeId, event: ControlEvent) -> Run {
    let ControlEvent { peer, is_sent, summary, count, first_ago_us, last_ago_us } = event;
    let peer = if let NodeId::Client(_) = peer { "client".into() } else { peer.to_string() };
    Run { node: node.to_string(), is_sent, peer, what: summary, count, first_ago_us, last_ago_us }
}

impl Display for ControlTrace {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let seconds = |us: u64| us as f64 / 1e6;
        writeln!(f, "{:>12}  {:<4} {:<11} MESSAGE", "SECONDS AGO", "NODE", "PEER")?;
        for Run { node, is_sent, peer, what, count, first_ago_us, last_ago_us } in &self.messages {
            let direction = if *is_sent { "to" } else { "from" };
            write!(f, "{:>12.3}  {node:<4} {direction:<4} {peer:<6} {what}", seconds(*last_ago_us))?;
            if *count > 1 {
                write!(f, " ({count} times in {:.1} s)", seconds(first_ago_us.saturating_sub(*last_ago_us)))?;
            }
            writeln!(f)?;
        }
        if !self.silent.is_empty() {
            writeln!(f, "missing: {} (no answer)", self.silent.join(", "))?;
        }
        Ok(())
    }
}

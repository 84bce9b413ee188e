//! Tells the user when the cluster serves, and of data that it has lost: what was found, what that
//! means, and the command that mends it.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_console::println;
use synod_protocol::NodeId;
use synod_protocol::message::{Formation, Status};
use tokio::time::{sleep, timeout};

use super::supervisor::{ClusterState, Supervisor};
use crate::local_cluster::LocalCluster;

/// How long a process may take to begin serving, and a finding must last to be told.
const GRACE: Duration = Duration::from_secs(3);

/// Whether calls are answered.
pub(super) fn is_serving(state: &ClusterState) -> bool {
    let is_learner = |node: &&NodeId| matches!(node, NodeId::Learner(_));
    state.leader().is_some()
        && state.statuses.keys().filter(is_learner).any(|node| super::serves(&state.statuses[node]))
}

/// Runs for ever, from the formation on. `synod` is that command with what it needs to find this
/// cluster.
pub async fn announce(supervisor: Supervisor, local: LocalCluster, synod: String) {
    let ready = async {
        let serving = || supervisor.wait_for(|state| is_serving(state).then(|| state.down()));
        serving().await;
        let _or_some_are_missing =
            timeout(2 * GRACE, supervisor.wait_for(|state| state.down().is_empty().then_some(()))).await;
        let down = Vec::from_iter(serving().await.iter().map(NodeId::to_string));
        if !down.is_empty() {
            println!("the cluster serves, so far without {}: `{synod} status` says why", down.join(", "));
        }
        println!("ready: {synod} put greeting hello");
    };
    let tell = async {
        let mut told = BTreeSet::new();
        loop {
            let found = supervisor
                .wait_for(|state| Some(losses(state, &local, &synod)).filter(|found| *found != told))
                .await;
            sleep(GRACE).await;
            let lasting = &found & &losses(&supervisor.state(), &local, &synod);
            lasting.difference(&told).for_each(|line| println!("{line}"));
            told = lasting;
        }
    };
    tokio::join!(ready, tell);
}

fn losses(state: &ClusterState, local: &LocalCluster, synod: &str) -> BTreeSet<String> {
    let is_empty =
        |status: &Status| matches!(status, Status::Acceptor(it) if it.formation == Formation::Empty);
    let empty = Vec::from_iter(
        state.statuses.iter().filter(|(_, status)| is_empty(status)).map(|(node, _)| node.to_string()),
    );
    let quorums = &local.cluster.quorums;
    let way_out = || {
        format!(
            "If directories were only moved, stop this, and move them back. Otherwise `{synod} admin recover --save rescue.backup` saves \
             what is left. Then stop this, remove {}, start it again, and run `{synod} restore rescue.backup`",
            local.data_dir.display()
        )
    };
    let mut lines = BTreeSet::new();
    if quorums.count().saturating_sub(empty.len()) >= quorums.phase1().max(quorums.phase2()) {
        let all = Vec::from_iter(empty.iter().map(|id| format!("--replace {id}"))).join(" ");
        lines.extend(empty.iter().map(|id| {
            format!("{id} has an empty directory, so it has forgotten its votes, and doesn't vote: `{synod} admin change {all}` lets it in again")
        }));
    } else if local.only.is_some() && empty.len() == quorums.count() {
        lines.insert("all acceptors are empty: a new cluster is formed by the first acceptor's host".into());
    } else {
        lines.insert(format!(
            "the directories of {} are empty, so no quorum is left, and nothing is served. {}",
            empty.join(", "),
            way_out()
        ));
    }
    let fetching = state
        .learners()
        .filter(|(id, status)| local.cluster.learners.contains_key(id) && status.transfer.is_some());
    if fetching.count() == local.cluster.learners.len() {
        lines.insert(format!(
            "every learner lacks keys that the acceptors have dropped, so nothing is served; name any backup in the recovery. {}",
            way_out()
        ));
    }
    lines
}

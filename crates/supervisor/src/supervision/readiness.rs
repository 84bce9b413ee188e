//! Tells the user when the cluster serves, and of data that it has lost: what was found, what that
//! means, and the command that mends it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use synod_console::println;
use synod_protocol::message::{Formation, Status};
use synod_protocol::{Cluster, NodeId, Slot};
use tokio::time::{sleep, timeout};

use super::supervisor::{ClusterState, Supervisor};
use crate::local_cluster::LocalCluster;

/// How long a process may take to begin serving, and a finding must last to be told.
const GRACE: Duration = Duration::from_secs(3);

/// Whether calls are answered.
pub(super) fn is_serving(state: &ClusterState) -> bool {
    let Some(leader) = state.leader() else { return false };
    let Some(Status::Proposer(leader)) = state.statuses.get(&leader.proposer.into()) else { return false };

    let floor = highest_floor(state).max(leader.floor);
    state
        .learners()
        .any(|(id, learner)| super::serves(&state.statuses[&id.into()]) && learner.applied.next() >= floor)
}

/// Acceptors have dropped the slots below this. A learner that lacks them looks healthy until it
/// finds that out.
pub(super) fn highest_floor(state: &ClusterState) -> Slot {
    let floors = state.statuses.values().filter_map(|status| match status {
        Status::Acceptor(acceptor) => Some(acceptor.floor),
        Status::Proposer(_) | Status::Learner(_) => None,
    });
    floors.max().unwrap_or_default()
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
            println!(
                "the cluster serves, so far without {}: see the log, and `{synod} status`",
                down.join(", ")
            );
        }
        println!("ready: {synod} put greeting hello");
    };
    let tell = async {
        let mut told = BTreeSet::new();
        loop {
            let found =
                supervisor.wait_for(|state| Some(without_data(state)).filter(|found| *found != told)).await;
            sleep(GRACE).await;
            let state = supervisor.state();
            if found != without_data(&state) {
                continue;
            }
            if !found.is_subset(&told)
                && let Some(text) = advice(&found, &state, &state.members(), &local.data_dir, &synod)
            {
                println!("{text}");
            }
            told = found;
        }
    };
    tokio::join!(ready, tell);
}

/// The acceptors that are empty, and the learners that need a peer's state.
fn without_data(state: &ClusterState) -> BTreeSet<NodeId> {
    let lacks = |status: &Status| match status {
        Status::Acceptor(acceptor) => acceptor.formation == Formation::Empty,
        Status::Learner(learner) => learner.transfer.is_some(),
        Status::Proposer(_) => false,
    };
    state.statuses.iter().filter(|(_, status)| lacks(status)).map(|(node, _)| *node).collect()
}

/// What to do about the `lost` ones among the present `members`, unless time mends it.
fn advice(
    lost: &BTreeSet<NodeId>,
    state: &ClusterState,
    members: &Cluster,
    data_dir: &Path,
    synod: &str,
) -> Option<String> {
    let quorums = &members.quorums;
    let empty = Vec::from_iter(
        quorums.acceptors().filter(|id| lost.contains(&(*id).into())).map(|id| id.to_string()),
    );
    let has_quorum = quorums.count() - empty.len() >= quorums.phase1().max(quorums.phase2());
    let (names, dir) = (empty.join(", "), data_dir.display());
    let finding = if empty.len() == quorums.count()
        && state.learners().all(|(_, it)| it.applied == Slot::ZERO)
    {
        return Some(format!(
            "all acceptors are empty: are their disks mounted? If the cluster is new, run `{synod} admin form`. If its data was \
             deleted: stop this, remove {dir}, and start it again for a new, empty cluster"
        ));
    } else if !has_quorum && !is_serving(state) {
        format!("the directories of {names} are empty, so no quorum is left")
    } else if members.learners.keys().all(|id| lost.contains(&(*id).into())) {
        "every learner lacks keys that the acceptors have dropped".into()
    } else {
        let flags = Vec::from_iter(empty.iter().map(|id| format!("--replace {id}"))).join(" ");
        return (!empty.is_empty()).then(|| format!("{names}: empty, with all votes forgotten, and so without a vote; `{synod} admin change {flags}` mends that"));
    };
    let old = (1..).map(|number| format!("{dir}.old{number}")).find(|old| !Path::new(old).exists())?;
    Some(format!(
        "{finding}, and nothing is served. If directories were only moved: stop this, remove the new ones that it has made in their \
         place, and move them back. Otherwise stop this and all clients, run `mv {dir} {old}`, and start it again. BEFORE ANY WRITE, this brings back what is \
         left, and takes any backup as a further path: `{synod} admin recover {old}/[al][0-9]*`"
    ))
}

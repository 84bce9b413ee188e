//! The table that `ps` prints.

use std::path::Path;

use synod_protocol::NodeId;
use synod_protocol::message::Status;

use crate::local_cluster::LocalCluster;
use crate::supervision::{ClusterState, Hold, serves};

/// A row for each process and each other member.
pub(super) fn process_table(state: &ClusterState, local: &LocalCluster) -> String {
    let mut rows = vec![["id", "pid", "state", "restarts", "log"].map(String::from)];
    let mut add = |id: String, pid: Option<u32>, state: String, restarts: u64, log: &Path| {
        // A process goes on writing to a deleted log, and this path leads there.
        let log = match pid {
            Some(pid) if !log.exists() => format!("/proc/{pid}/fd/2"),
            _ => log.display().to_string(),
        };
        rows.push([id, pid.map_or("-".into(), |pid| pid.to_string()), state, restarts.to_string(), log]);
    };

    for node in state.fleet.nodes() {
        let cut = if state.partition().borrow().names(node) { ", cut off" } else { "" };
        let condition = format!("{}{cut}", condition(state, node));
        add(
            node.to_string(),
            state.fleet.pid(node),
            condition,
            state.fleet.restarts(node),
            &local.log_of(node),
        );
    }
    for gateway in state.gateways().values() {
        let condition = if gateway.pid.is_some() { "up" } else { "restarting" };
        add("gateway".into(), gateway.pid, condition.into(), gateway.starts - 1, &local.gateway_log());
    }
    for (node, _) in state.members().nodes().filter(|(node, _)| !state.is_supervised(*node)) {
        let condition = format!("{}, not supervised", service(state, node));
        rows.push([node.to_string(), "-".into(), condition, "-".into(), "-".into()]);
    }

    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let [ids, pids, states] = [0, 1, 2].map(width);
    let line = |[id, pid, state, restarts, log]: &[String; 5]| {
        format!("{id:<ids$}  {pid:<pids$}  {state:<states$}  {restarts:<8}  {log}\n")
    };
    rows.iter().map(line).collect()
}

/// The state of one of the supervisor's own processes.
fn condition(state: &ClusterState, node: NodeId) -> &'static str {
    match state.fleet.hold(node) {
        _ if !state.is_supervised(node) => "no member",
        Some(Hold::Killed) => "killed",
        Some(Hold::Paused) => "paused",
        None if state.fleet.is_up(node) => service(state, node),
        None if state.fleet.failure(node).is_some() => "failed",
        None => "restarting",
    }
}

/// What a member's status says.
fn service(state: &ClusterState, node: NodeId) -> &'static str {
    match state.statuses.get(&node) {
        None => "silent",
        Some(_) if state.leader().is_some_and(|ballot| node == ballot.proposer.into()) => "leader",
        Some(status) if serves(status) => "up",
        Some(Status::Acceptor(_)) => "no vote",
        Some(Status::Learner(_) | Status::Proposer(_)) => "behind",
    }
}

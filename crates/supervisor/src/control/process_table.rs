//! The output of the `ps` command: one row for each process, as a table or as JSON lines.

use std::path::Path;

use serde::Serialize;
use synod_protocol::NodeId;
use synod_protocol::message::Status;

use crate::local_cluster::LocalCluster;
use crate::supervision::{ClusterState, Hold, serves};

/// The row of one process. Its fields are those of `ps --output json`.
#[derive(Serialize)]
struct Row {
    id: String,
    pid: Option<u32>,
    state: &'static str,
    cut_off: bool,
    supervised: bool,
    restarts: Option<u64>,
    address: String,
    log: Option<String>,
}

impl Row {
    fn columns(self) -> [String; 5] {
        let cut = if self.cut_off { ", cut off" } else { "" };
        let foreign = if self.supervised { "" } else { ", not supervised" };
        [
            self.id,
            or_dash(self.pid),
            format!("{}{cut}{foreign}", self.state),
            or_dash(self.restarts),
            or_dash(self.log),
        ]
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}

/// A row for each of the supervisor's daemons and gateways, and for each member that this
/// supervisor doesn't run.
fn rows(state: &ClusterState, local: &LocalCluster) -> Vec<Row> {
    // A process keeps writing to its log after the file was deleted. The log can then still be read
    // through `/proc`.
    let log = |pid: Option<u32>, log: &Path| match pid {
        Some(pid) if !log.exists() => format!("/proc/{pid}/fd/2"),
        _ => log.display().to_string(),
    };

    let daemons = state.fleet.nodes().map(|node| Row {
        id: node.to_string(),
        pid: state.fleet.pid(node),
        state: own_process_state(state, node),
        cut_off: state.partition().borrow().names(node),
        supervised: true,
        restarts: Some(state.fleet.restarts(node)),
        address: local.cluster.address(node).unwrap_or_default().into(),
        log: Some(log(state.fleet.pid(node), &local.log_of(node))),
    });

    let gateways = state.gateways().iter().map(|(address, gateway)| Row {
        id: "gateway".into(),
        pid: gateway.pid,
        state: if gateway.pid.is_some() { "up" } else { "restarting" },
        cut_off: false,
        supervised: true,
        restarts: Some(gateway.starts - 1),
        address: address.clone(),
        log: Some(log(gateway.pid, &local.gateway_log())),
    });

    let members = state.members();
    let others = members.nodes().filter(|(node, _)| !state.is_supervised(*node)).map(|(node, address)| Row {
        id: node.to_string(),
        pid: None,
        state: state_from_status(state, node),
        cut_off: false,
        supervised: false,
        restarts: None,
        address: address.into(),
        log: None,
    });

    daemons.chain(gateways).chain(others).collect()
}

/// The rows as JSON lines.
pub(super) fn process_json(state: &ClusterState, local: &LocalCluster) -> serde_json::Result<String> {
    let lines: Result<Vec<_>, _> = rows(state, local).iter().map(serde_json::to_string).collect();
    Ok(lines?.join("\n"))
}

/// The rows in aligned columns.
pub(super) fn process_table(state: &ClusterState, local: &LocalCluster) -> String {
    let heading = ["id", "pid", "state", "restarts", "log"].map(String::from);
    let rows = Vec::from_iter([heading].into_iter().chain(rows(state, local).into_iter().map(Row::columns)));

    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let [ids, pids, states] = [0, 1, 2].map(width);
    let line = |[id, pid, state, restarts, log]: &[String; 5]| {
        format!("{id:<ids$}  {pid:<pids$}  {state:<states$}  {restarts:<8}  {log}\n")
    };
    rows.iter().map(line).collect()
}

/// The value of the `state` column for one of the supervisor's own processes.
fn own_process_state(state: &ClusterState, node: NodeId) -> &'static str {
    match state.fleet.hold(node) {
        _ if !state.is_supervised(node) => "no member",
        Some(Hold::Killed) => "killed",
        Some(Hold::Paused) => "paused",
        None if state.fleet.is_up(node) => state_from_status(state, node),
        None if state.fleet.failure(node).is_some() => "failed",
        None => "restarting",
    }
}

/// Derives the `state` column from a member's latest status reply.
fn state_from_status(state: &ClusterState, node: NodeId) -> &'static str {
    match state.statuses.get(&node) {
        None => "silent",
        Some(_) if state.leader().is_some_and(|ballot| node == ballot.proposer.into()) => "leader",
        Some(status) if serves(status) => "up",
        Some(Status::Acceptor(_)) => "no vote",
        Some(Status::Learner(_) | Status::Proposer(_)) => "behind",
    }
}

//! The command line that starts a member's daemon, for supervisor, benchmark and tests.

use std::ffi::OsString;
use std::path::Path;

use synod_protocol::{Cluster, NodeId};

/// The name of the program that runs `node`, and its arguments without `--cluster`. The daemon
/// ends when its standard input does. A proposer doesn't use `data_dir`.
///
/// # Panics
/// If `node` is a client.
pub fn daemon(cluster: &Cluster, node: NodeId, data_dir: &Path) -> (&'static str, Vec<OsString>) {
    let (program, flag, id) = match node {
        NodeId::Acceptor(id) => ("synod-acceptor", "--id", id.0),
        NodeId::Proposer(id) => ("synod-proposer", "--id", id.0),
        NodeId::Learner(id) if cluster.observers.contains_key(&id) => ("synod-learner", "--observer", id.0),
        NodeId::Learner(id) => ("synod-learner", "--id", id.0),
        NodeId::Client(_) => panic!("{node} is no daemon"),
    };
    let mut arguments = vec![flag.into(), id.to_string().into(), "--lifeline".into()];
    if !matches!(node, NodeId::Proposer(_)) {
        arguments.extend(["--data-dir".into(), data_dir.into()]);
    }
    (program, arguments)
}

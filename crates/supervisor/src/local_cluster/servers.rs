//! Tracks which roles of a local cluster share a process. A role (also called a *node*) is one
//! acceptor, proposer or learner. A server (`synod-server`) runs all roles that have the same
//! number, such as a1, p1 and l1. The supervisor identifies that process by its first role, here
//! a1. A role that belongs to no server runs as a separate daemon.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, ensure};
use synod_protocol::NodeId;

use super::layout::{LocalCluster, runs_here};
use super::program::Program;

/// The name of the server's executable.
const SERVER_PROGRAM: &str = "synod-server";

/// The roles of each server. The default has no servers, so every node is a separate daemon.
#[derive(Clone, Debug, Default)]
pub(crate) struct Servers(Vec<Vec<NodeId>>);

impl Servers {
    /// Groups the roles into one server for each of `ids`. Starts no process. A server writes to
    /// the log of its first role, so the logs of its other roles are created as symbolic links to
    /// that file.
    pub(crate) fn prepare(local: &LocalCluster, ids: &[u16]) -> Result<Servers> {
        ensure!(
            ids.is_empty() || local.bin_dir.join(SERVER_PROGRAM).is_file(),
            "{SERVER_PROGRAM} is not in {}\nhint: build it, or pass its directory with --bin-dir",
            local.bin_dir.display()
        );

        let mut servers = Vec::new();
        for id in BTreeSet::from_iter(ids) {
            let nodes = local.cluster.nodes().map(|(node, _)| node);
            let roles = Vec::from_iter(nodes.filter(|node| runs_here(*node, Some(*id))));
            let (first, others) = roles
                .split_first()
                .with_context(|| format!("the cluster file has no role with the id {id}"))?;
            for role in others {
                symlink(local.log_of(*first), local.log_of(*role))
                    .context("cannot create a link to a server's log file")?;
            }
            servers.push(roles);
        }
        Ok(Servers(servers))
    }

    fn server_of(&self, node: NodeId) -> Option<&Vec<NodeId>> {
        self.0.iter().find(|roles| roles.contains(&node))
    }

    /// The node that identifies the process of `node`: the first role of its server, or else `node`
    /// itself.
    pub(crate) fn process_of(&self, node: NodeId) -> NodeId {
        self.server_of(node).map_or(node, |roles| roles[0])
    }

    /// All nodes of the process that runs `node`.
    pub(crate) fn roles_with(&self, node: NodeId) -> Vec<NodeId> {
        self.server_of(node).cloned().unwrap_or_else(|| vec![node])
    }

    /// Whether two nodes run in different processes.
    pub(crate) fn are_apart(&self, one: NodeId, other: NodeId) -> bool {
        self.process_of(one) != self.process_of(other)
    }

    /// The program of each process. A server uses the same data directories that separate daemons
    /// for its roles would use.
    pub(crate) fn programs(&self, local: &LocalCluster) -> Vec<Program> {
        let mut programs = local.programs();
        programs.retain(|program| self.process_of(program.node) == program.node);
        for program in &mut programs {
            let Some(roles) = self.server_of(program.node) else { continue };
            let roles = Vec::from_iter(roles.iter().map(NodeId::to_string)).join(",");
            program.binary = local.bin_dir.join(SERVER_PROGRAM);
            program.arguments = ["--roles", &roles, "--gateway", "none", "--lifeline"].map(Into::into).into();
            program.arguments.extend(["--data-dir".into(), local.data_dir.clone().into()]);
        }
        programs
    }
}

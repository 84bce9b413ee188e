//! The torture test's final check for resource leaks. It tests the invariant that queues and memory
//! stay bounded (I14 in `specification.md`).
//!
//! The check runs after all clients have disconnected and all keys are deleted. Each process must
//! then be within fixed limits on memory, disk space, files, descriptors and threads. The limits
//! don't depend on how long the test has run. Also, no learner may have an open session, a waiting
//! read, or a snapshot that it is still serving to a peer.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::targets::Targets;
use crate::resource_usage::ResourceUsage;
use crate::scenario::RECOVERY_TIMEOUT;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_millis(200);

/// Waits until every process is within its limits. If that times out, returns one sentence for each
/// leak.
pub(super) async fn find_leaks(targets: &Targets) -> Vec<String> {
    let started_at = Instant::now();
    loop {
        let leaks = current_leaks(targets);
        if leaks.is_empty() || started_at.elapsed() > RECOVERY_TIMEOUT {
            return leaks;
        }
        sleep(INTERVAL).await;
    }
}

fn current_leaks(targets: &Targets) -> Vec<String> {
    let (state, daemons) = (targets.supervisor.state(), targets.daemons());
    let sockets = 2 * daemons.len() as u64 + 8;
    let limits = ResourceUsage {
        memory_bytes: 256 << 20,
        disk_bytes: 64 << 20,
        files: 100,
        open_files: 80,
        sockets,
        threads: 32,
    };

    let mut leaks = Vec::new();
    for (node, pid) in daemons.into_iter().filter_map(|node| Some((node, state.fleet.pid(node)?))) {
        let usage = ResourceUsage::of(pid, &targets.local.data_dir.join(node.to_string()));
        // A server runs several roles, and each role has its own connections. So multiply the
        // socket limit by the number of roles. The disk limits apply to each role's directory, and
        // the limits on memory, threads and open files apply to the whole process.
        let roles = targets.servers.roles_with(node).len() as u64;
        let limits = ResourceUsage { sockets: roles * sockets, ..limits };
        leaks.extend(usage.excess_over(&limits).map(|excess| format!("{node} has {excess}")));
    }

    for (id, status) in state.learners() {
        let tables = [
            ("sessions", status.sessions),
            ("waiting reads", status.waiting_reads),
            ("snapshot", status.serving.is_some().into()),
        ];
        leaks.extend(
            tables
                .iter()
                .filter(|(_, count)| *count > 0)
                .map(|(what, count)| format!("{id} has {count} {what}")),
        );
    }
    leaks
}

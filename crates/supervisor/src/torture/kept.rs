//! What processes still hold when all clients have gone and all keys are deleted (I14). The limits
//! are the same however long the torture has run.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::scene::Scene;
use crate::meter::Holdings;
use crate::trial::PATIENCE;

/// Time between two counts.
const INTERVAL: Duration = Duration::from_millis(200);

/// Waits until everything has come back. Otherwise tells what hasn't, as sentences.
pub(super) async fn for_good(scene: &Scene) -> Vec<String> {
    let began = Instant::now();
    loop {
        let kept = now(scene);
        if kept.is_empty() || began.elapsed() > PATIENCE {
            return kept;
        }
        sleep(INTERVAL).await;
    }
}

fn now(scene: &Scene) -> Vec<String> {
    let (state, daemons) = (scene.session.see(), scene.daemons());
    let sockets = 2 * daemons.len() as u64 + 8;
    let most = Holdings {
        memory_bytes: 256 << 20,
        disk_bytes: 64 << 20,
        files: 100,
        open_files: 80,
        sockets,
        threads: 32,
    };
    let mut kept = Vec::new();
    for (node, pid) in daemons.into_iter().filter_map(|node| Some((node, state.fleet.pid(node)?))) {
        let holdings = Holdings::of(pid, &scene.layout.data_dir.join(node.to_string()));
        kept.extend(holdings.beyond(&most).map(|excess| format!("{node} has {excess}")));
    }
    for (id, status) in state.learners() {
        let tables = [
            ("sessions", status.sessions),
            ("waiting reads", status.waiting_reads),
            ("snapshot", status.serving.is_some().into()),
        ];
        kept.extend(
            tables
                .iter()
                .filter(|(_, count)| *count > 0)
                .map(|(what, count)| format!("{id} has {count} {what}")),
        );
    }
    kept
}

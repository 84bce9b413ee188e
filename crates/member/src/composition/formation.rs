//! `--new-cluster`: a server forms its cluster as `synod admin form` would, if that is new (S12).

use std::fmt::Display;
use std::time::Duration;

use synod_operator::StatusPoller;
use synod_operator::bootstrap::{FormError, UnattendedFormation};
use synod_protocol::cluster::Settings;
use synod_protocol::message::{Formation, Status};
use synod_protocol::{Cluster, Profile, Roster, Slot, wire};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::twin::{Calls, REPLY_TIMEOUT};

/// How long a wait lasts before it is logged, and the time between two such lines.
const QUIET_TIME: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A wait for other servers, which may start much later.
pub(crate) struct Waiting {
    began: Instant,
    log_at: Instant,
}

impl Waiting {
    pub(crate) fn begin() -> Waiting {
        Waiting { began: Instant::now(), log_at: Instant::now() + QUIET_TIME }
    }

    /// Pauses before the next attempt, and logs the reason from time to time.
    pub(crate) async fn pause(&mut self, why: impl Display) {
        if Instant::now() >= self.log_at {
            self.log_at = Instant::now() + LOG_INTERVAL;
            warn!("waits: {why}");
        }
        sleep((self.began.elapsed() / 8).clamp(Duration::from_millis(5), Duration::from_millis(500))).await;
    }

    /// Pauses after a step of formation that wasn't the last.
    pub(crate) async fn after_step(&mut self, error: Option<FormError>) {
        let why = match error {
            Some(FormError::NoAnswer(silent)) => {
                format!("a new cluster forms once all its acceptors answer, and these don't: {silent}")
            }
            Some(error) => error.to_string(),
            None => "the cluster is being formed".into(),
        };
        self.pause(why).await;
    }
}

/// Whether [`form_new_cluster`] has made `own`: its id then follows from its name and its founders.
/// Those are in its roster, or else in the `file` of its first day.
pub(crate) fn is_unattended(file: &Cluster, own: &Profile) -> bool {
    let mut disks = own.rosters.now.disks.clone();
    disks.retain(|id, _| file.acceptors.contains_key(id));
    let is_first = |roster: &Roster| roster.cluster(wire::hash_of(&file.name), &file.limits) == own.id;
    is_first(&own.rosters.now) || is_first(&Roster::first(file, disks))
}

/// Forms the cluster, unless it exists.
pub(crate) async fn form_new_cluster(cluster: &Cluster, settings: &Settings, mut calls: Calls<'_>) {
    let formation = UnattendedFormation { formation: wire::hash_of(&cluster.name), ..Default::default() };
    let mut waiting = Waiting::begin();
    let mut exists = false;
    loop {
        let members = StatusPoller::members(cluster, REPLY_TIMEOUT);
        let mut formations = Vec::new();
        let mut used = None;
        for (node, status) in members.once(|mut connection| async move { connection.status().await }).await {
            match status {
                Ok(Status::Acceptor(status)) => formations.push(status.formation),
                Ok(Status::Learner(status)) if status.applied > Slot::ZERO => used = Some(node),
                Ok(_) | Err(_) => {}
            }
        }
        let is_open = formations.iter().any(|formation| matches!(formation, Formation::Open { .. }));
        let is_unfinished =
            formations.iter().any(|formation| matches!(formation, Formation::Prepared { .. }));
        // The processes are asked one by one, so only a second look shows that a disk stays empty.
        if std::mem::replace(&mut exists, is_open || used.is_some()) && !is_unfinished {
            if formations.contains(&Formation::Empty) {
                warn!(
                    "forms no new cluster, because one exists; an empty acceptor doesn't vote, and `synod status` says what to do"
                );
            }
            return;
        }
        if !exists
            && !is_unfinished
            && let Some(why) = calls.objection().await
        {
            waiting.pause(format!("{why}. Give it its own directory back, or run `synod admin change --replace` for its acceptor, with a current cluster file. To begin anew, stop the other members")).await;
            continue;
        }
        let step = if exists && !is_unfinished { Ok(None) } else { formation.step(cluster, settings).await };
        match step {
            Ok(Some(id)) => {
                return warn!(%id, "the cluster is formed, and serves an empty store; to restore a backup instead, do that before a client writes");
            }
            unfinished => waiting.after_step(unfinished.err()).await,
        }
    }
}

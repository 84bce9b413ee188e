//! `--auto-compaction-*`: the history is kept for a time or a number of revisions, and no longer.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use synod_client::{Client, Consistency};
use synod_operator::text::excerpt;
use synod_protocol::Revision;
use tokio::time::{Instant, sleep};

use super::flags::Flags;
use crate::gateway::Gateway;
use crate::syntax::interval;

/// The longest time between two compactions, which is etcd's for a number of revisions.
const MAX_INTERVAL: Duration = Duration::from_secs(300);
/// Stands for "until it is compacted".
const TEN_YEARS_S: u64 = 10 * 365 * 24 * 3_600;

/// How much history is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AutoCompaction {
    Periodic(Duration),
    Revisions(u64),
}

impl AutoCompaction {
    /// As in etcd, a plain number means hours or revisions, and 0 switches it off.
    pub(super) fn of(flags: &Flags) -> Result<Option<AutoCompaction>> {
        let flag = "auto-compaction-retention";
        let text = flags.get(flag).unwrap_or("0");
        if text.starts_with('0') && !text.contains(|digit| ('1'..='9').contains(&digit)) {
            return Ok(None);
        }
        Ok(match flags.get("auto-compaction-mode").unwrap_or("periodic") {
            "revision" => flags.number(flag)?.map(|count| AutoCompaction::Revisions(count as u64)),
            "periodic" => {
                let unit = if text.parse::<u64>().is_ok() { "h" } else { "" };
                Some(AutoCompaction::Periodic(
                    interval(&format!("{text}{unit}")).map_err(|why| anyhow!("--{flag}: {why}"))?,
                ))
            }
            other => bail!("--auto-compaction-mode is `periodic` or `revision`, not {:?}", excerpt(other)),
        })
    }

    /// Seconds for which learners keep changes that aren't compacted, however large they are.
    pub(super) fn history_s(self) -> u64 {
        match self {
            AutoCompaction::Periodic(time) => (time + MAX_INTERVAL).as_secs(),
            AutoCompaction::Revisions(_) => TEN_YEARS_S,
        }
    }

    /// Compacts from time to time, while this member is reported as the leader.
    pub(super) async fn run(self, client: &Client, gateway: &dyn Gateway) -> Infallible {
        let (age, revisions, pause) = match self {
            AutoCompaction::Periodic(time) => (time, 0, MAX_INTERVAL.min(time / 10)),
            AutoCompaction::Revisions(count) => (Duration::ZERO, count, MAX_INTERVAL),
        };
        let mut samples: VecDeque<(Instant, Revision)> = VecDeque::new();
        let mut compacted = Revision::ZERO;
        loop {
            sleep(pause).await;
            let Ok(read) = client.record("", Consistency::Stale).await else { continue };
            samples.push_back((Instant::now(), Revision(read.value.revision.0.saturating_sub(revisions))));
            let due = samples.iter().take_while(|(at, _)| at.elapsed() >= age).count();
            let Some((_, revision)) = samples.drain(..due).next_back() else { continue };
            // After a failure, the next sample is tried.
            if revision > compacted && gateway.is_leader() && client.compact(revision).await.is_ok() {
                compacted = revision;
            }
        }
    }
}

//! Implements etcd's `--auto-compaction-*` flags, which compact the history once it exceeds a given
//! age or number of revisions.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, bail};
use synod_client::{Client, Consistency};
use synod_gateway::Server as Gateway;
use synod_protocol::Revision;
use tokio::time::{Instant, sleep};

use super::flag_types::{CompactionMode, Retention};
use super::flags::Flags;

/// The maximum interval between two compactions. etcd uses this interval in revision mode.
const MAX_INTERVAL: Duration = Duration::from_secs(300);
const HOUR_NS: u64 = 3_600_000_000_000;
/// A retention time that is long enough to mean "forever", so that only compaction discards
/// history.
const TEN_YEARS_S: u64 = 10 * 365 * 24 * 3_600;

/// How much history is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AutoCompaction {
    Periodic(Duration),
    Revisions(u64),
}

impl AutoCompaction {
    /// Reads the compaction flags. As in etcd, a plain number means hours or revisions, depending
    /// on the mode, and 0 disables compaction.
    pub(super) fn of(flags: &Flags) -> Result<Option<AutoCompaction>> {
        let counts_revisions =
            || flags.auto_compaction_mode.checked().map(|mode| mode == Some(CompactionMode::Revision));
        Ok(Some(match flags.auto_compaction_retention {
            Retention::All => return Ok(None),
            Retention::Count(count) if counts_revisions()? => AutoCompaction::Revisions(count),
            Retention::Count(hours) => {
                AutoCompaction::Periodic(Duration::from_nanos(hours.saturating_mul(HOUR_NS)))
            }
            Retention::Time(_) if counts_revisions()? => {
                bail!(
                    flags.cite("auto-compaction-retention", "--auto-compaction-retention is a duration, but revision mode needs a number of revisions; for a \
                     duration, use --auto-compaction-mode periodic")
                )
            }
            Retention::Time(time) => AutoCompaction::Periodic(time),
        }))
    }

    /// The minimum time for which learners must keep their history, in seconds. It overrides the
    /// history's size limit, so that learners don't discard revisions that the flags say to keep.
    pub(super) fn history_s(self) -> u64 {
        match self {
            AutoCompaction::Periodic(time) => (time + MAX_INTERVAL).as_secs(),
            AutoCompaction::Revisions(_) => TEN_YEARS_S,
        }
    }

    /// Compacts the history periodically. Every member keeps samples of the current revision, to
    /// know which revision is old enough. Only the member that etcd's clients see as the leader
    /// compacts.
    pub(super) async fn run(self, client: &Client, gateway: &Gateway) -> Infallible {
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
            // If the compaction fails, the next sample is tried in a later round.
            if revision > compacted && gateway.is_leader() && client.compact(revision).await.is_ok() {
                compacted = revision;
            }
        }
    }
}

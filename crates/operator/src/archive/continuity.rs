//! Whether the cluster still has the history that the archive holds (I23).
//!
//! A cluster whose hosts are all reverted keeps its id, and uses slots and revisions a second time.
//! So numbers can refute that a page continues the archive, but only content can confirm it.
//!
//! As in Raft's log matching, the archive's last entry stands for all before it: it has its slot's
//! time in microseconds, which no second history repeats. A revert breaks connections, so that
//! entry is compared after each new one. If the archive or the learners lack it, the states are.

use std::path::PathBuf;

use synod_client::{CallError, Consistency, Failure};
use synod_protocol::message::HistoryReply;
use synod_protocol::{Revision, Slot};
use synod_store::history::{EntryOffset, Page, Replay};

use super::files;
use super::last_moment::{self, CompareError};
use super::page_fetch::{PageFetch, page_of};
use super::{ArchiveError, Archiver};
use crate::backup::{StateFetch, StateFetchError};
use crate::history::HistoryUnavailable;
use crate::source::Source;

/// What shows that the cluster has another history.
#[derive(Debug, thiserror::Error)]
enum Difference {
    #[error("its log ends at slot {0}, before the archive's end")]
    Shorter(Slot),
    #[error("it has revision {0} where the archive ends")]
    Revision(Revision),
    #[error("it has other changes in slot {0}")]
    Entry(Slot),
    #[error("it had other keys or values where the archive ends")]
    Keys,
    #[error("it had other leases, users or roles where the archive ends")]
    LeasesOrRights,
}

/// The checks that stand between the cluster and the archive. Each is cancel-safe.
pub(super) struct Continuity<'a> {
    archiver: &'a Archiver<'a>,
    /// The archive's last page with entries, unless a gap follows it.
    last_changes: Option<Page>,
    /// How many connections to learners had been opened when the content was last compared.
    compared_connections: u64,
}

impl<'a> Continuity<'a> {
    pub(super) fn resume(archiver: &'a Archiver<'a>) -> Result<Continuity<'a>, ArchiveError> {
        // A damaged file counts as a gap.
        let read = |(_, path): (_, PathBuf)| files::pages(&path).unwrap_or_default().0;
        let backwards = archiver.files()?.changes.into_iter().flat_map(read).rev();

        let mut end = archiver.reached.get().spot;
        let mut last_changes = None;
        for page in backwards {
            if page.head.to.spot != end {
                break;
            }
            if !page.body.is_empty() {
                last_changes = Some(page);
                break;
            }
            end = page.head.from.spot;
        }
        Ok(Continuity { archiver, last_changes, compared_connections: 0 })
    }

    /// A page with entries was appended.
    pub(super) fn on_archived(&mut self, page: &Page) {
        self.last_changes = Some(page.clone());
    }

    /// The open connections are known to lead to the archive's history.
    pub(super) fn trust(&mut self, learners: &Source) {
        self.compared_connections = learners.connections();
    }

    /// Checks the slot of a linearizable read, which includes every slot that was ever chosen
    /// (S10).
    pub(super) fn check_end(&self, newest: Slot) -> Result<(), ArchiveError> {
        if (newest.next(), 0) < self.archiver.reached.get().spot {
            return Err(self.refuse(&Difference::Shorter(newest)));
        }
        Ok(())
    }

    /// Checks a page that `learners` have just sent for the archive's end.
    pub(super) async fn check_page(
        &mut self,
        page: &Page,
        learners: &mut Source,
    ) -> Result<(), ArchiveError> {
        if page.head.from.revision != self.archiver.reached.get().revision {
            return Err(self.refuse(&Difference::Revision(page.head.from.revision)));
        }
        if learners.connections() != self.compared_connections {
            self.check_last_entry(learners).await?;
            self.trust(learners);
        }
        Ok(())
    }

    /// Checks the cluster before it gives a base to which no changes lead.
    pub(super) async fn check_gap(&mut self) -> Result<(), ArchiveError> {
        self.last_changes = None;
        self.check_keys().await.map(drop)
    }

    async fn check_last_entry(&self, learners: &mut Source) -> Result<(), ArchiveError> {
        let Some((position, entry)) = self.last_changes.iter().flat_map(Page::entries).last() else {
            return self.check_state(learners).await;
        };
        let (slot, index) = position.spot;
        let end = self.archiver.reached.get().spot;

        let Some(page) = fetch(position.spot, end, learners).await? else {
            return self.check_state(learners).await;
        };
        if page.entries().next() != Some((position, entry)) {
            return Err(self.refuse(&Difference::Entry(slot)));
        }

        // The archive's later slots have changed nothing, and so must the cluster's.
        let Some(rest) = fetch((slot, index + 1), end, learners).await? else {
            return self.check_state(learners).await;
        };
        match rest.entries().next() {
            Some((next, _)) if next.spot < end => Err(self.refuse(&Difference::Entry(next.spot.0))),
            Some(_) | None => Ok(()),
        }
    }

    async fn check_state(&self, learners: &mut Source) -> Result<(), ArchiveError> {
        let Some(replay) = self.check_keys().await? else { return Ok(()) };
        let state = async {
            StateFetch::begin(self.archiver.client, Consistency::Linearizable).await?.0.finish().await
        };
        let state = state.await.map_err(|error| match error {
            StateFetchError::Call(error) => error,
            _ => CallError::Failed(Failure::Busy),
        })?;

        let end = (state.slot.next(), 0);
        let mut from = replay.reached.spot;
        let mut replay = replay.up_to_slot(state.slot);
        while from < end {
            // The stream meets the same gap, and reports it.
            let Some(page) = fetch(from, end, learners).await? else { return Ok(()) };
            from = page.head.to.spot;
            replay.push_page(page).map_err(|_| self.refuse(&Difference::LeasesOrRights))?;
            // The changed keys would only fill the memory.
            replay.merge_records(None);
        }

        if last_moment::has_led_to(&replay, &state) {
            Ok(())
        } else {
            Err(self.refuse(&Difference::LeasesOrRights))
        }
    }

    /// Returns the rest of the archive's last moment, if it has one that can be read.
    async fn check_keys(&self) -> Result<Option<Replay>, ArchiveError> {
        match last_moment::with_same_keys(&self.archiver.settings.directory, self.archiver.client).await {
            Ok(Some(rest)) => Ok(Some(rest)),
            Ok(None) => Err(self.refuse(&Difference::Keys)),
            Err(CompareError::Archive(ArchiveError::NoBase)) => Ok(None),
            Err(CompareError::Cluster(error)) => Err(error.into()),
            // Nothing is replayed across an unreadable end, and the next base needs the changes.
            Err(error @ (CompareError::Archive(_) | CompareError::Base(_))) => {
                (self.archiver.report)(&format!("can't compare the archive's end with the cluster: {error}"));
                Ok(None)
            }
        }
    }

    fn refuse(&self, difference: &Difference) -> ArchiveError {
        let revision = self.archiver.reached.get().revision;
        (self.archiver.report)(&format!(
            "the cluster was rolled back or restored: {difference}. The archive keeps the earlier history, up to revision \
             {revision}. After a rollback, restart clients and gateways too"
        ));
        ArchiveError::OtherCluster
    }
}

/// A page with the cluster's first entry at or after `from`, or one that shows that there is
/// none up to `end`. `None` if learners have discarded that part.
async fn fetch(
    from: EntryOffset,
    end: EntryOffset,
    learners: &mut Source,
) -> Result<Option<Page>, ArchiveError> {
    let take = |reply: &HistoryReply| {
        page_of(reply).filter(|page| !page.body.is_empty() || page.head.to.spot >= end)
    };
    match learners.fetch(&mut PageFetch { from, is_behind: false }, end.0, take).await {
        Ok(page) => Ok(Some(page)),
        Err(replies) if replies.values().any(|it| matches!(it, Ok(HistoryReply::Forgotten))) => Ok(None),
        Err(replies) => Err(HistoryUnavailable::new(&replies, |it| learners.obstacle(it)).into()),
    }
}

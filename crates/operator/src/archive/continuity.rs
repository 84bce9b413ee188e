//! Lets the archiver verify that the cluster still has the history that the archive holds (I23: an
//! archive holds a single history).
//!
//! If all hosts are reverted to an earlier disk image, the cluster keeps its ID, and reuses slots
//! and revisions. So slot and revision numbers can show that a page doesn't continue the archive,
//! but only a comparison of content can show that it does.
//!
//! As in Raft's log matching, a match of the archive's last entry implies a match of all earlier
//! entries: the entry has its slot's time in microseconds, which a second history won't repeat. A
//! revert breaks all connections, so the entry is compared after each new connection. If the
//! archive or the learners lack the entry, the keys, leases and users are compared instead.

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

/// The evidence that the cluster's history differs from the archive's.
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

/// The checks that the cluster must pass before its data is added to the archive. Each check is
/// cancel-safe.
pub(super) struct Continuity<'a> {
    archiver: &'a Archiver<'a>,
    /// The archive's last page with entries, unless a gap follows it.
    last_changes: Option<Page>,
    /// How many connections to learners had been opened when the content was last compared.
    compared_connections: u64,
}

impl<'a> Continuity<'a> {
    /// Finds the last page with entries in the archive's files.
    pub(super) fn resume(archiver: &'a Archiver<'a>) -> Result<Continuity<'a>, ArchiveError> {
        // A file that can't be read counts as a gap.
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

    /// Records that `page`, which has entries, was appended to the archive.
    pub(super) fn on_archived(&mut self, page: &Page) {
        self.last_changes = Some(page.clone());
    }

    /// Records that the learners behind the open connections have the archive's history.
    pub(super) fn trust(&mut self, learners: &Source) {
        self.compared_connections = learners.connections();
    }

    /// Checks that the cluster's log doesn't end before the archive. `newest` is the slot of a
    /// linearizable read, so it covers every slot that was ever chosen (S10: a read sees every
    /// acknowledged write).
    pub(super) fn check_end(&self, newest: Slot) -> Result<(), ArchiveError> {
        if (newest.next(), 0) < self.archiver.reached.get().spot {
            return Err(self.refuse(&Difference::Shorter(newest)));
        }
        Ok(())
    }

    /// Checks that a page that `learners` have just sent continues the archive.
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

    /// Checks the cluster's keys before a base is added that no archived changes lead up to.
    pub(super) async fn check_gap(&mut self) -> Result<(), ArchiveError> {
        self.last_changes = None;
        self.check_keys().await.map(drop)
    }

    /// Compares the archive's last entry with the cluster's. If either side lacks that entry,
    /// compares the states instead.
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

        // The archive has no entries between its last entry and its end, so the cluster must have
        // none there either.
        let Some(rest) = fetch((slot, index + 1), end, learners).await? else {
            return self.check_state(learners).await;
        };
        match rest.entries().next() {
            Some((next, _)) if next.spot < end => Err(self.refuse(&Difference::Entry(next.spot.0))),
            Some(_) | None => Ok(()),
        }
    }

    /// Compares the keys at the archive's end. Then replays the cluster's later pages on top of the
    /// archive, and compares the resulting leases, users and roles with the cluster's.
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
            // The history stream will run into the same gap, and report it.
            let Some(page) = fetch(from, end, learners).await? else { return Ok(()) };
            from = page.head.to.spot;
            replay.push_page(page).map_err(|_| self.refuse(&Difference::LeasesOrRights))?;
            // Discard the changed keys, which would only fill the memory.
            replay.merge_records(None);
        }

        if last_moment::has_led_to(&replay, &state) {
            Ok(())
        } else {
            Err(self.refuse(&Difference::LeasesOrRights))
        }
    }

    /// Compares the keys at the archive's end with the cluster's. Returns the archive's last state
    /// without its keys, or `None` if the archive has no base or can't be read.
    async fn check_keys(&self) -> Result<Option<Replay>, ArchiveError> {
        match last_moment::with_same_keys(&self.archiver.settings.directory, self.archiver.client).await {
            Ok(Some(rest)) => Ok(Some(rest)),
            Ok(None) => Err(self.refuse(&Difference::Keys)),
            Err(CompareError::Archive(ArchiveError::NoBase)) => Ok(None),
            Err(CompareError::Cluster(error)) => Err(error.into()),
            // Continue without the comparison. No restore can replay across the unreadable part
            // anyway, and the next base needs the changes that lead up to it.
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

/// Fetches a page that has the cluster's first entry at or after `from`, or that shows that there
/// is no entry up to `end`. Returns `None` if the learners have discarded that part of the history.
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

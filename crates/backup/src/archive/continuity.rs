//! Stops the archiver from appending to an archive after the cluster was rolled back. The archive
//! would then mix two histories, which rule I23 of the specification forbids.
//!
//! An archive consists of *bases* (full backups) and *pages*. A page is a block of consecutive
//! *entries*, and an entry is one change to a key, a lease, a user or a role.
//!
//! If all hosts are reverted to an earlier disk image, the cluster keeps its ID, and reuses slot
//! and revision numbers for new writes. So matching numbers don't prove that a page continues the
//! archive. The content must be compared too.
//!
//! It is enough to compare the archive's last entry with the cluster's entry at the same position,
//! as in Raft's log matching. An entry includes the time of its slot in microseconds, which a
//! second history won't repeat. A revert breaks all connections, so the comparison is repeated
//! after each new connection. If the archive has no such entry, or the learners have discarded it,
//! the keys, leases, users and roles are compared instead. If that isn't possible either, the
//! archiver leaves a gap and takes a new base, so that no restore can join the two parts.

use std::path::PathBuf;

use synod_admin::history::HistoryUnavailable;
use synod_admin::snapshot::{StateFetch, StateFetchError};
use synod_client::{CallError, Consistency, Failure};
use synod_protocol::message::HistoryReply;
use synod_protocol::{Revision, Slot};
use synod_store::history::{EntryOffset, Page, Replay};

use super::files;
use super::last_moment::{self, CompareError, Keys};
use super::page_fetch::{PageFetch, page_of};
use super::{ArchiveError, Archiver};
use crate::source::Source;

/// The evidence that the cluster's history differs from the archive's.
#[derive(Debug, thiserror::Error)]
enum Difference {
    #[error("the cluster's log ends at slot {0}, before the end of the archive")]
    Shorter(Slot),
    #[error("at the slot where the archive ends, the cluster had a different revision ({0})")]
    Revision(Revision),
    #[error("the cluster and the archive have different changes in slot {0}")]
    Entry(Slot),
    #[error("at the slot where the archive ends, the cluster had different keys or values")]
    Keys,
    #[error("at the slot where the archive ends, the cluster had different leases, users or roles")]
    LeasesOrRights,
}

/// The result of a comparison that has found no difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Match {
    Proven,
    /// The learners have discarded what the archive ends with, or the archive is unreadable.
    Unknown,
}

/// The checks that the cluster must pass before its data is added to the archive. Each check is
/// cancel-safe.
pub(super) struct Continuity<'a> {
    archiver: &'a Archiver<'a>,
    /// The archive's last page that has entries. `None` if there is no such page, or if the archive
    /// has a gap after it.
    last_changes: Option<Page>,
    /// How many connections to learners had been opened when the content was last compared.
    compared_connections: u64,
}

impl<'a> Continuity<'a> {
    /// Finds the archive's last page with entries, unless a gap follows that page.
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

        let mut continuity = Continuity { archiver, last_changes: None, compared_connections: 0 };
        last_changes.iter().for_each(|page| continuity.on_archived(page));
        Ok(continuity)
    }

    /// Records that `page`, which has entries, was appended to the archive.
    pub(super) fn on_archived(&mut self, page: &Page) {
        self.archiver.last_entry.set(page.entries().last().map(|(position, _)| position.spot.0));
        self.last_changes = Some(page.clone());
    }

    /// Records that the currently connected learners have the same history as the archive. The
    /// content isn't compared again until a new connection is opened.
    pub(super) fn trust(&mut self, learners: &Source) {
        self.compared_connections = learners.connections();
    }

    /// Fails if the cluster's log ends before the archive does. `newest` must be the slot of a
    /// linearizable read, so that a lagging learner isn't mistaken for a rolled-back cluster.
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
    ) -> Result<Match, ArchiveError> {
        if page.head.from.revision != self.archiver.reached.get().revision {
            return Err(self.refuse(&Difference::Revision(page.head.from.revision)));
        }
        if learners.connections() != self.compared_connections {
            if self.check_last_entry(learners).await? == Match::Unknown {
                return Ok(Match::Unknown);
            }
            self.trust(learners);
        }
        Ok(Match::Proven)
    }

    /// Compares the cluster's keys with the archive's. Call this before adding a base that follows
    /// a gap, because no page connects that base with the archive's end.
    pub(super) async fn check_gap(&mut self) -> Result<(), ArchiveError> {
        self.last_changes = None;
        self.archiver.last_entry.set(None);
        self.check_keys().await.map(drop)
    }

    /// Compares the archive's last entry with the cluster's. If either side lacks that entry,
    /// compares the states instead.
    async fn check_last_entry(&self, learners: &mut Source) -> Result<Match, ArchiveError> {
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
            Some(_) | None => Ok(Match::Proven),
        }
    }

    /// Compares the archive's last state with the cluster's.
    ///
    /// The keys are compared at the archive's last revision. But the cluster can serve only its
    /// current leases, users and roles. So the archive's copy of those is first brought up to date,
    /// by replaying the cluster's later pages.
    async fn check_state(&self, learners: &mut Source) -> Result<Match, ArchiveError> {
        let Some(replay) = self.check_keys().await? else { return Ok(Match::Unknown) };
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
            let Some(page) = fetch(from, end, learners).await? else { return Ok(Match::Unknown) };
            from = page.head.to.spot;
            replay.push_page(page).map_err(|_| self.refuse(&Difference::LeasesOrRights))?;
            // Only leases, users and roles are compared here, so drop the changed keys to save
            // memory.
            replay.merge_records(None);
        }

        if last_moment::has_led_to(&replay, &state) {
            Ok(Match::Proven)
        } else {
            Err(self.refuse(&Difference::LeasesOrRights))
        }
    }

    /// Fails if the keys at the archive's end differ from the cluster's. Otherwise returns the
    /// archive's last leases, users and roles, or `None` if not all keys could be compared.
    async fn check_keys(&self) -> Result<Option<Replay>, ArchiveError> {
        match last_moment::compare_keys(&self.archiver.settings.directory, self.archiver.client).await {
            Ok(Keys::Same(rest)) => Ok(Some(*rest)),
            Ok(Keys::Different) => Err(self.refuse(&Difference::Keys)),
            Ok(Keys::Compacted) | Err(CompareError::Archive(ArchiveError::NoBase)) => Ok(None),
            Err(CompareError::Cluster(error)) => Err(error.into()),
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

/// Fetches the page that begins at `from`. An empty page is accepted only if it reaches `end`,
/// which proves that there is no entry in between. Returns `None` if the learners have discarded
/// that part of the history.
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

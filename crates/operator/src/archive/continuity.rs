//! Whether the cluster still has the history that the archive holds (I23).
//!
//! A cluster whose hosts are all reverted keeps its id, and uses slots and revisions a second time.
//! So numbers can refute that a page continues the archive, but only content can confirm it.
//!
//! As in Raft's log matching, the archive's last entry stands for all before it: it has its slot's
//! time in microseconds, which no second history repeats. A revert breaks connections, so that
//! entry is compared after each new one. If the archive or the learners lack it, all keys are.

use std::fs::File;
use std::path::PathBuf;

use bytes::Bytes;
use synod_client::{CallError, Failure, KeyRange};
use synod_protocol::command::Record;
use synod_protocol::message::HistoryReply;
use synod_protocol::{Revision, Slot};
use synod_store::history::{EntryOffset, Page, RecoveryTarget};

use super::files;
use super::page_fetch::{PageFetch, page_of};
use super::recovery::recover_to;
use super::{ArchiveError, Archiver};
use crate::backup::{ReadError, Reader};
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
    #[error("it had other keys or values at revision {0}")]
    Keys(Revision),
}

/// Why the keys weren't compared.
#[derive(Debug, thiserror::Error)]
enum CompareError {
    #[error(transparent)]
    Cluster(#[from] CallError),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Base(#[from] ReadError),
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
        self.check_keys().await
    }

    async fn check_last_entry(&self, learners: &mut Source) -> Result<(), ArchiveError> {
        let Some((position, entry)) = self.last_changes.iter().flat_map(Page::entries).last() else {
            return self.check_keys().await;
        };
        let (slot, index) = position.spot;

        let Some(page) = self.fetch(position.spot, learners).await? else { return self.check_keys().await };
        if page.entries().next() != Some((position, entry)) {
            return Err(self.refuse(&Difference::Entry(slot)));
        }

        // The archive's later slots have changed nothing, and so must the cluster's.
        let Some(rest) = self.fetch((slot, index + 1), learners).await? else {
            return self.check_keys().await;
        };
        match rest.entries().next() {
            Some((next, _)) if next.spot < self.archiver.reached.get().spot => {
                Err(self.refuse(&Difference::Entry(next.spot.0)))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// A page with the cluster's first entry at or after `from`, or one that shows that there is
    /// none up to the archive's end. `None` if learners have discarded that part.
    async fn fetch(&self, from: EntryOffset, learners: &mut Source) -> Result<Option<Page>, ArchiveError> {
        let end = self.archiver.reached.get().spot;
        let take = |reply: &HistoryReply| {
            page_of(reply).filter(|page| !page.body.is_empty() || page.head.to.spot >= end)
        };
        match learners.fetch(&mut PageFetch { from, is_behind: false }, end.0, take).await {
            Ok(page) => Ok(Some(page)),
            Err(replies) if replies.values().any(|it| matches!(it, Ok(HistoryReply::Forgotten))) => Ok(None),
            Err(replies) => Err(HistoryUnavailable::new(&replies, |it| learners.obstacle(it)).into()),
        }
    }

    async fn check_keys(&self) -> Result<(), ArchiveError> {
        match self.compare_keys().await {
            Ok(None) | Err(CompareError::Archive(ArchiveError::NoBase)) => Ok(()),
            Ok(Some(difference)) => Err(self.refuse(&difference)),
            Err(CompareError::Cluster(error)) => Err(error.into()),
            // Nothing can be replayed across an unreadable end, and the next base needs the
            // changes.
            Err(error @ (CompareError::Archive(_) | CompareError::Base(_))) => {
                (self.archiver.report)(&format!("can't compare the archive's end with the cluster: {error}"));
                Ok(())
            }
        }
    }

    /// Compares the archive's last moment with the cluster's keys at that revision.
    async fn compare_keys(&self) -> Result<Option<Difference>, CompareError> {
        let (base, replay) = recover_to(&self.archiver.settings.directory, RecoveryTarget::Latest)?;
        let revision = replay.reached.revision;
        let mut archived = ArchivedKeys {
            reader: Reader::of_file(base)?.with_replay(Some(replay)),
            chunk: Vec::new().into_iter(),
        };
        let differ = Ok(Some(Difference::Keys(revision)));

        // If that revision is compacted, the keys that haven't changed since can still be compared.
        let all = || self.archiver.client.list(KeyRange::all());
        let (mut list, is_complete) = match all().at(revision).limit(1).next().await {
            Ok(_) => (all().at(revision), true),
            Err(CallError::Failed(Failure::Compacted { .. })) => (all(), false),
            Err(CallError::Failed(Failure::Future)) => return differ,
            Err(error) => return Err(error.into()),
        };

        while let Some(found) = list.next().await? {
            if found.record.stamp.modified > revision {
                continue;
            }
            let mut own = archived.next()?;
            while !is_complete && own.as_ref().is_some_and(|(key, _)| *key < found.key) {
                own = archived.next()?;
            }
            if own != Some((found.key, found.record)) {
                return differ;
            }
        }
        if is_complete && archived.next()?.is_some() { differ } else { Ok(None) }
    }

    fn refuse(&self, difference: &Difference) -> ArchiveError {
        let revision = self.archiver.reached.get().revision;
        (self.archiver.report)(&format!(
            "the cluster was rolled back or restored: {difference}. The archive keeps the earlier history, up to revision {revision}"
        ));
        ArchiveError::OtherCluster
    }
}

/// The keys of one moment of the archive, in their order.
struct ArchivedKeys {
    reader: Reader<File>,
    chunk: std::vec::IntoIter<(Bytes, Record)>,
}

impl ArchivedKeys {
    fn next(&mut self) -> Result<Option<(Bytes, Record)>, ReadError> {
        while self.chunk.as_slice().is_empty() {
            let Some(records) = self.reader.records()? else { break };
            self.chunk = records.into_iter();
        }
        Ok(self.chunk.next())
    }
}

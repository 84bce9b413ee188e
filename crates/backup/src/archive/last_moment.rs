//! Compares the last state in an archive with the cluster's state. A difference shows that the
//! cluster was rolled back, so its changes must not be appended to this archive.
//!
//! The cluster can serve its keys at an earlier revision, so the keys are compared at the archive's
//! last revision. But the cluster has only its current leases and users. To compare those, the
//! caller first replays the cluster's later changes on top of the archive's state.

use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use synod_admin::snapshot::StateAtSlot;
use synod_client::{CallError, Client, Failure, KeyRange};
use synod_protocol::command::Record;
use synod_store::history::{RecoveryTarget, Replay};

use super::ArchiveError;
use super::recovery::recover_to;
use crate::backup::{ReadError, Reader};

/// Why the keys weren't compared.
#[derive(Debug, thiserror::Error)]
pub(super) enum CompareError {
    #[error(transparent)]
    Cluster(#[from] CallError),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Base(#[from] ReadError),
}

/// The result of comparing the keys.
pub(super) enum Keys {
    /// They match. This is the archive's newest state, without its keys.
    Same(Box<Replay>),
    Different,
    /// The cluster has compacted that revision. The keys that haven't changed since then match.
    Compacted,
}

/// Compares the keys of the archive's newest state with the cluster's keys at the same revision.
pub(super) async fn compare_keys(directory: &Path, client: &Client) -> Result<Keys, CompareError> {
    let (base, replay) = recover_to(directory, RecoveryTarget::Latest)?;
    let revision = replay.reached.revision;
    let keyless =
        Replay::new(replay.reached, replay.leases.clone(), replay.rights.clone(), RecoveryTarget::Latest);
    let reader = Reader::of_file(base)?.with_replay(Some(replay));
    let mut archived = ArchivedKeys { reader, chunk: Vec::new().into_iter() };

    // If the cluster has compacted that revision, list its current keys instead, and compare only
    // the keys that haven't changed since.
    let all = || client.list(KeyRange::all());
    let (mut list, is_complete) = match all().at(revision).limit(1).next().await {
        Ok(_) => (all().at(revision), true),
        Err(CallError::Failed(Failure::Compacted { .. })) => (all(), false),
        Err(CallError::Failed(Failure::Future)) => return Ok(Keys::Different),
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
            return Ok(Keys::Different);
        }
    }

    if !is_complete {
        return Ok(Keys::Compacted);
    }
    Ok(if archived.next()?.is_some() { Keys::Different } else { Keys::Same(keyless.into()) })
}

/// Whether `replay` has the same leases, users and roles as `state`.
pub(super) fn has_led_to(replay: &Replay, state: &StateAtSlot) -> bool {
    let [own, other] = [&replay.rights, &state.rights];
    let has_same_rights = own.login == other.login && own.users == other.users && own.roles == other.roles;
    let has_same_leases = replay.leases == state.leases;
    has_same_leases && has_same_rights
}

/// An iterator over the keys of an archived state, in key order.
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

//! Restoring a backup into a new cluster, through its log. A recovery loads its result so too,
//! and an import its first copy.
//!
//! The whole file is verified before anything is sent. Then the cluster is formed, if it isn't, and
//! `lineage` finds out whether this restore begins, resumes or has ended. `pipeline` sends the
//! leases and records. Users and roles come last.
//!
//! If a restore is interrupted, run it again with the same file. The calls name the backup by its
//! checksum, and the cluster refuses other backups, so that two are never mixed. Until the restore
//! has ended, the cluster serves no client.

mod absent;
mod bump;
mod first_copy;
mod formation;
mod lineage;
mod misfits;
mod pipeline;
mod retired_names;
mod value_limit;

use std::fs::File;
use std::io::Seek;

use synod_client::{CallError, Client};
use synod_link::host;
use synod_protocol::cluster::{Limits, Settings};
use synod_protocol::command::{AdminCommand, Refusal};
use synod_protocol::rights::{Rights, RightsChange, Secret};
use synod_protocol::{ClusterId, Lineage, Predecessors, Revision};
use synod_store::history::Replay;

use crate::backup::{ReadError, Reader, Verified};
use crate::bootstrap::Descent;
use crate::bootstrap::FormError;
pub use crate::compat::restore_aliases::*;
use crate::report::{Level, Report};
use crate::waiter::STALL_TIMEOUT;
#[doc(hidden)]
pub use absent::absent_founders;
#[doc(hidden)]
pub use bump::later_bump_advice;
#[doc(hidden)]
pub use first_copy::FirstCopy;
#[doc(hidden)]
pub use formation::claimants;
#[doc(hidden)]
pub use lineage::RECOVERY_SKIP;
pub(crate) use lineage::how_to_finish;
use lineage::{Content, Start};
use misfits::Misfits;
use pipeline::Progress;

/// So many second hashes of passwords fit a command in every cluster.
const PASSWORDS_PER_CALL: usize = 256;

/// Why a backup wasn't restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file can't be used.
    #[error("{error}; nothing was sent to the cluster")]
    Unusable {
        /// The read error.
        error: ReadError,
    },
    /// The input can't be read twice.
    #[error(
        "cannot restore from a pipe, because the backup must be read twice ({0}); nothing was sent to the \
         cluster\n\
         hint: save the backup to a file first"
    )]
    Pipe(std::io::Error),
    /// The file has changed since it was checked.
    #[error(
        "the file changed while it was being restored ({0}), and the cluster accepts no writes\n\
         hint: form a new cluster, and restore an intact copy into it"
    )]
    Changed(String),
    /// A key or value is too long for this cluster.
    #[error(
        "the backup has a {what} of {found} bytes, but this cluster's limit is {limit} bytes; nothing was \
         sent to the cluster\n\
         hint: restore into a cluster formed with higher [limits]. From cluster version 6 on, `synod admin \
         limit --value-bytes` can also raise the limit for values"
    )]
    TooLong {
        /// `key` or `value`.
        what: &'static str,
        /// The size of the longest key or value, in bytes.
        found: u64,
        /// Bytes allowed.
        limit: u64,
    },
    /// The cluster refuses a call.
    #[error("the cluster refused the restore: {0}")]
    Refused(Refusal),
    /// The cluster file belongs to another cluster.
    #[error("{0}")]
    Mismatch(#[source] CallError),
    /// The cluster skips the calls that restore leases.
    #[error(
        "leases can be restored only when all proposers and learners run this release, and each learner has \
         been started\n\
         hint: upgrade or start them and run this command again, or add --without-leases"
    )]
    EarlierRelease,
    /// The cluster doesn't answer.
    #[error(
        "the restore stopped, because no request was answered for {STALL_TIMEOUT:?}. The cluster serves no \
         clients until the restore is finished. Check `synod status`, then resume by running this command \
         again with the same file"
    )]
    NoAnswer(#[source] CallError),
}

/// Why a cluster wasn't loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The backup can't be used, or the cluster doesn't take it.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The cluster can't be formed.
    #[error(transparent)]
    Form(#[from] FormError),
    /// No acceptor is open, but these learners have the state of an earlier cluster.
    #[error(
        "an earlier cluster's data is still at {0}, and may be newer than the backup; nothing was changed\n\
         hint: use that data with `synod admin recover`, or discard it by restarting those learners with \
         empty data directories"
    )]
    OldLearners(String),
    /// The cluster was loaded from this backup, and has gone on to this revision.
    #[error(
        "this cluster was already restored from this backup, and has been written to since (it is at \
         revision {0}); nothing was rolled back\n\
         hint: to return to the backup, restore it into a new cluster"
    )]
    WrittenSince(Revision),
    /// The cluster was loaded from this backup, but has skipped fewer revisions.
    #[error(
        "this cluster was already restored from this backup, but with a smaller revision bump (at revision \
         {0}); nothing was changed\n\
         hint: to apply the larger bump, restore the backup into a new cluster"
    )]
    SmallerSkip(Revision),
    /// Another backup is being restored.
    #[error("another backup is being restored into this cluster; nothing was changed\nhint: {}; or restore into another new cluster", how_to_finish(Some(*.0)))]
    OtherLineage(Lineage),
}

/// The options of [`load`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LoadOptions {
    /// What is restored.
    pub restore: RestoreOptions,
    /// With the settings of the cluster file, a cluster that isn't formed yet is formed first.
    pub settings: Option<Settings>,
    /// Whether it is a recovery, as it always is with a backup that a recovery has saved.
    pub is_recovery: bool,
    /// The cluster that a recovery replaces, if the backup doesn't name it.
    pub replaces: Option<ClusterId>,
    /// The clusters that had led to that one.
    #[doc(hidden)]
    pub predecessors: Predecessors,
    /// The same from a recovery's report, which count only for the backup with this checksum.
    #[doc(hidden)]
    pub reported_predecessors: Option<(u64, Predecessors)>,
    /// Whether the file is the database that `etcdutl snapshot restore` has just made.
    #[doc(hidden)]
    pub has_empty_wal: bool,
}

/// The result of [`load`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Loaded {
    /// The backup, with the key count and the revision of the restored cluster.
    pub backup: Verified,
    /// Whether an earlier run had finished, so that nothing was changed.
    pub was_finished: bool,
}

/// The options of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The archived changes to apply on top of the backup.
    pub replay: Option<Replay>,
    /// Whether to leave out the leases, and the keys that have one.
    pub without_leases: bool,
    /// The number of revisions that the new cluster skips after the restored revision.
    pub skipped_revisions: u64,
}

/// Restores the backup in `file` through `client`. `limits` are those of the client's cluster.
/// `report` gets lines about the progress.
pub async fn restore(
    client: &Client,
    limits: &Limits,
    file: File,
    report: impl FnMut(&str),
) -> Result<Verified, RestoreError> {
    restore_with(client, limits, file, RestoreOptions::default(), report).await
}

/// Like [`restore`], with options. The returned summary has the key count and the revision of the
/// restored cluster.
pub async fn restore_with(
    client: &Client,
    limits: &Limits,
    file: File,
    options: RestoreOptions,
    report: impl FnMut(&str),
) -> Result<Verified, RestoreError> {
    let options = LoadOptions { restore: options, ..LoadOptions::default() };
    load(client, limits, file, options, report).await.map(|loaded| loaded.backup).map_err(|error| match error
    {
        LoadError::Restore(error) => error,
        LoadError::WrittenSince(revision) | LoadError::SmallerSkip(revision) => {
            RestoreError::Refused(Refusal::NotEmpty { revision })
        }
        LoadError::OtherLineage(other) => {
            RestoreError::Refused(Refusal::OtherBackup { backup: other.checksum })
        }
        LoadError::Form(_) | LoadError::OldLearners(_) => unreachable!("without settings, nothing is formed"),
    })
}

/// Like [`restore_with`], as `synod restore` does it: it can form the cluster too, and says whether
/// an earlier run had finished.
pub async fn load(
    client: &Client,
    limits: &Limits,
    file: File,
    options: LoadOptions,
    report: impl FnMut(&str),
) -> Result<Loaded, LoadError> {
    load_reporting(client, limits, file, options, report).await
}

/// [`load`] for a caller that tells warnings from progress.
#[doc(hidden)]
pub async fn load_reporting(
    client: &Client,
    limits: &Limits,
    file: File,
    options: LoadOptions,
    mut report: impl Report,
) -> Result<Loaded, LoadError> {
    let RestoreOptions { replay, without_leases, skipped_revisions } = options.restore;
    let unusable = |error| RestoreError::Unusable { error };
    // The first pass only verifies, so that a bad file changes nothing.
    let mut reader = Reader::of_file(rewound(&file)?).map_err(unusable)?.with_replay(replay.clone());
    if options.has_empty_wal {
        reader.assume_empty_wal();
    }

    let mut misfits = Misfits::new(limits);
    while let Some(records) = reader.records().map_err(unusable)? {
        misfits.allow(reader.raised_value_bytes());
        // A cluster that isn't formed yet doesn't answer, and will have the limits of its file.
        let _ = misfits.look_up_limit(client, &records).await;
        misfits.name(&records, |line| report.line(Level::Info, line));
    }
    reader.leveled_notes().iter().for_each(|(level, note)| report.line(*level, note));

    let known_term = reader.etcd_term().max(reader.lineage().map(|it| it.base_round)).unwrap_or(0);
    let files_bump = reader.bump();
    let sources = reader.sources();
    let etcd_passwords = reader.etcd_passwords();
    let leases = Vec::from_iter(reader.leases());
    let total_bytes = reader.total_bytes();
    let raised_value_bytes = reader.raised_value_bytes();
    let origin = reader.origin();
    let rights = reader.rights().clone();

    let verified = reader.finish().map_err(unusable)?;
    misfits.check(&rights, if without_leases { 0 } else { leases.len() })?;
    let mut summary = verified.summary;
    report.line(
        Level::Info,
        &format!(
            "the file is intact: {} keys, revision {}, which etcd's clients see as {}",
            summary.keys,
            summary.revision,
            summary.revision.next()
        ),
    );

    // The option is part of the restore's id: one that began with leases must not end without them.
    let checksum = verified.checksum ^ u64::from(without_leases && !leases.is_empty());
    let mut wanted = Lineage::of_etcd(checksum, summary.revision, known_term);

    // No file knows the terms of the clusters that were restored since it was made. The clock is
    // above them all, since no cluster elects a leader each millisecond.
    let now_ms = host::unix_time().as_millis() as u64;
    if known_term < now_ms {
        wanted.base_round = now_ms;
    }

    wanted.source = origin.cluster_id;
    wanted.is_recovery = options.is_recovery || origin.is_rescued;
    wanted.skip = skipped_revisions.max(origin.skip).max(if wanted.is_recovery { RECOVERY_SKIP } else { 0 });

    if let Some(settings) = &options.settings {
        // Only a recovery stops the old members: a restored cluster may be a copy of one that goes
        // on.
        let old = options.replaces.or(origin.cluster_id).filter(|_| wanted.is_recovery);
        let earlier = match &options.reported_predecessors {
            Some((checksum, reported)) if *checksum == wanted.checksum && wanted.is_recovery => reported,
            Some(_) | None => {
                if origin.is_rescued && !options.is_recovery {
                    report.line(
                        Level::Warning,
                        "this backup's .report file is missing, corrupt or from a newer release, so members that an earlier \
                         recovery has dropped won't stop automatically",
                    );
                }
                &options.predecessors
            }
        };
        let descent = Descent { replaces: old, predecessors: earlier.clone(), sources };
        formation::form_if_new(client.cluster(), settings, &wanted, &descent, &mut report).await?;
    }

    let mut progress = Progress::begin(client, report).await;
    value_limit::check_version(client, limits, verified.longest_value, &mut progress).await?;
    let content = Content { rights: &rights, leases: &leases };
    let (backup, lineage) = match lineage::begin(client, wanted, content, &mut progress).await? {
        Start::Load { backup, lineage } => (backup, lineage),
        Start::Finished(revision) => {
            summary.revision = revision;
            return Ok(Loaded { backup: Verified { summary, checksum, ..verified }, was_finished: true });
        }
    };
    for line in bump::advice(lineage.skip.saturating_add(files_bump), lineage.loaded_revision()) {
        progress.warn(&line);
    }

    if raised_value_bytes > limits.value_bytes {
        value_limit::raise(client, raised_value_bytes, &mut progress).await?;
    }

    // The backup's size quota takes the place of the cluster's at the end. It may be too small for
    // the keys, if an earlier run has set it.
    if total_bytes.is_some() {
        progress.retry(|| client.limit_total_bytes(0)).await?;
    }
    if !without_leases {
        pipeline::grant(client, backup, &leases, &mut progress).await?;
    }

    // If the file was replaced after verification, that is noticed below, and the restore is left
    // unfinished.
    let changed = |error: ReadError| RestoreError::Changed(error.to_string());
    let mut reader = Reader::of_file(rewound(&file)?).map_err(changed)?.with_replay(replay);
    let next_chunk = || {
        let mut records = reader.records().map_err(changed)?;
        if let Some(records) = records.as_mut().filter(|_| without_leases) {
            records.retain(|(_, record)| record.lease.is_none());
        }
        Ok(records)
    };
    pipeline::send(client, backup, next_chunk, &mut progress).await?;
    if reader.finish().map_err(changed)? != verified {
        return Err(RestoreError::Changed("its contents differ from those that were verified".into()).into());
    }

    if rights != Rights::default() {
        let rights = without_tokens(rights);
        progress.retry(|| client.change_rights(RightsChange::Restore(rights.clone()))).await?;
        retired_names::restore(client, &rights.retired, &mut progress).await?;
    }
    for some in etcd_passwords.chunks(PASSWORDS_PER_CALL) {
        let command = AdminCommand::KeepEtcdPasswords(some.into());
        match progress.retry(|| client.administer(&command)).await {
            // Below cluster version 5, there are none.
            Err(RestoreError::Refused(Refusal::Unsound)) => break,
            kept => kept?,
        }
    }

    if let Some(bytes) = total_bytes {
        progress.retry(|| client.limit_total_bytes(bytes)).await?;
    }
    pipeline::end(client, backup, lineage.loaded_revision(), &mut progress).await?;

    let (keys, bytes) = progress.restored();
    if let Some(limit) = total_bytes.filter(|limit| bytes > *limit) {
        progress.report(&format!(
            "the keys take {bytes} bytes, but the restored storage quota is {limit} bytes, so puts are refused \
             until you raise it with `synod admin limit`"
        ));
    }
    if without_leases {
        progress.report(&format!(
            "left out {} keys that are attached to leases, and {} leases (--without-leases)",
            summary.keys - keys,
            leases.len()
        ));
    } else if !leases.is_empty() {
        progress.report(&format!("{} leases were restored with their full TTL", leases.len()));
    }
    if lineage.skip > skipped_revisions && !options.is_recovery {
        let why = if lineage.is_recovery {
            "as a recovery does"
        } else {
            "as requested when this restore was first started"
        };
        progress.report(&format!("skipped {} revisions, {why}", lineage.skip));
    }

    summary.keys = keys;
    summary.revision = lineage.loaded_revision();
    Ok(Loaded { backup: Verified { summary, checksum, ..verified }, was_finished: false })
}

/// Another handle on the file, at its start.
fn rewound(file: &File) -> Result<File, RestoreError> {
    file.try_clone().and_then(|mut file| file.rewind().map(|()| file)).map_err(RestoreError::Pipe)
}

/// The users and roles, with none of the backed-up cluster's tokens valid.
fn without_tokens(mut rights: Rights) -> Rights {
    // Tokens are bound to the seal.
    if let Some(seal) = &mut rights.seal {
        *seal = Secret(format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>()));
        // A gateway of release 0.1.0 may keep the old seal, so each `since` advances too. The step
        // is random, because tokens from after the backup have the next few numbers.
        rights.changes += 1 + u64::from(host::random::<u32>());
        rights.users.values_mut().for_each(|user| user.since = rights.changes);
    }
    rights
}

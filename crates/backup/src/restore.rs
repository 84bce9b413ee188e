//! Loads a backup into a new cluster, through its log. `synod restore`, `synod admin recover` and a
//! starting member in etcd mode all describe their load in a [`Plan`], and call [`load`].
//!
//! The whole file is verified before anything is sent. `revisions` chooses where the new cluster
//! continues. `formation` forms the cluster, and records which clusters it replaces. `lineage`
//! finds out whether this restore begins, resumes or has ended. `pipeline` sends the leases and
//! records. Users and roles come last.
//!
//! If a restore is interrupted, run it again with the same file. The calls name the backup by its
//! checksum, and the cluster refuses other backups, so that two are never mixed. Until the restore
//! has ended, the cluster serves no client.

mod absent;
mod first_copy;
mod formation;
mod lineage;
mod misfits;
mod pipeline;
mod plan;
mod retired_names;
mod revisions;

use std::fs::File;
use std::io::Seek;

use synod_admin::bootstrap::FormError;
use synod_admin::membership::ReconfigurationError;
use synod_admin::status::how_to_finish;
use synod_admin::waiter::STALL_TIMEOUT;
use synod_client::{CallError, Client};
use synod_link::host;
use synod_protocol::command::{AdminCommand, Refusal};
use synod_protocol::rights::{Rights, RightsChange, Secret};
use synod_protocol::{ClusterId, ClusterVersion, Lineage, Revision};

use crate::backup::{Flaw, ReadError, Reader, Verified};
use crate::report::{Level, Report};
pub use absent::absent_founders;
pub use first_copy::FirstCopy;
use lineage::{Content, Start};
use misfits::Misfits;
use pipeline::Progress;
use plan::Provenance;
pub use plan::{Plan, Purpose};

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
    /// The file is known to be incomplete, and the operator hasn't accepted that.
    #[error("{0}; nothing was changed\nhint: {better}, or add --allow-incomplete", better = .0.remedy())]
    Incomplete(Flaw),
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
         hint: restore into a cluster formed with higher [limits]. For values, `synod admin limit \
         --value-bytes` can also raise the limit"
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
    /// The cluster's version is too low for a restore.
    #[error(
        "a restore needs cluster version 6 or later; nothing was changed\n\
         hint: run `synod admin upgrade`, and then this command again. If an earlier release has begun \
         this restore, finish it with that release"
    )]
    OldVersion,
    /// The cluster doesn't answer.
    #[error(
        "the restore stopped, because no request was answered for {STALL_TIMEOUT:?}. The cluster serves no \
         clients until the restore is finished. Check `synod status`, then resume by running this command \
         again with the same files"
    )]
    NoAnswer(#[source] CallError),
    /// The cluster can't be formed.
    #[error(transparent)]
    Form(#[from] FormError),
    /// A cluster that has a quorum lists one of the new cluster's addresses as a member.
    #[error(
        "cluster {0} is still running with a quorum, and has a member at one of these addresses; nothing was \
         changed\n\
         hint: to replace that cluster, stop all its members first. For a test restore, use other addresses"
    )]
    Claimed(ClusterId),
    /// The roster of a cluster that was formed earlier can't be changed.
    #[error(
        "cannot record which cluster this one replaces\n\
         hint: check `synod status`, then resume by running this command again with the same files"
    )]
    Unrecorded(#[source] Box<ReconfigurationError>),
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

/// The result of [`load`].
#[derive(Clone, Copy, Debug)]
pub struct Loaded {
    /// The backup, with the key count and the revision of the restored cluster.
    pub backup: Verified,
    /// Whether an earlier run had finished, so that nothing was changed.
    pub was_finished: bool,
}

/// Loads the backup in `file` into the cluster of `client`. `report` gets lines about the progress.
pub async fn load(
    client: &Client,
    file: File,
    mut plan: Plan,
    mut report: impl Report,
) -> Result<Loaded, RestoreError> {
    let limits = &client.cluster().limits;
    let without_leases = plan.without_leases;
    let replay = plan.replay.take();
    let unusable = |error| RestoreError::Unusable { error };

    // The first pass only verifies, so that a bad file changes nothing.
    let mut reader = Reader::of_file(rewound(&file)?).map_err(unusable)?.with_replay(replay.clone());
    for flaw in reader.flaws() {
        match plan.purpose {
            // `etcdutl` has just made this database from a snapshot, so its WAL has no writes.
            Purpose::MemberStart if *flaw == Flaw::Database => {}
            Purpose::Restore | Purpose::Recovery if !plan.allows_incomplete => {
                return Err(RestoreError::Incomplete(*flaw));
            }
            _ => report.line(Level::Warning, &flaw.to_string()),
        }
    }

    let mut misfits = Misfits::new(limits);
    while let Some(records) = reader.records().map_err(unusable)? {
        misfits.allow(reader.raised_value_bytes());
        // A cluster that isn't formed yet doesn't answer, and will have the limits of its file.
        let _ = misfits.look_up_limit(client, &records).await;
        misfits.name(&records, |line| report.line(Level::Info, line));
    }
    reader.leveled_notes().iter().for_each(|(level, note)| report.line(*level, note));

    let provenance = Provenance::of(&reader);
    let etcd_passwords = reader.etcd_passwords();
    let leases = Vec::from_iter(reader.leases());
    let total_bytes = reader.total_bytes();
    let raised_value_bytes = reader.raised_value_bytes();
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
    let now_ms = host::unix_time().as_millis() as u64;
    let wanted = plan.lineage(&provenance, checksum, summary.revision, now_ms);
    let min_skip = plan.min_skip(&provenance);
    let descent = plan.descent(provenance, &wanted, now_ms);
    if plan.purpose != Purpose::MemberStart {
        formation::form_if_new(client.cluster(), &wanted, &descent, &mut report).await?;
    }

    let mut progress = Progress::begin(client, report).await;
    require_version(client, &mut progress).await?;
    let content = Content { rights: &rights, leases: &leases };
    let lineage = match lineage::begin(client, wanted, min_skip, content, &mut progress).await? {
        Start::Load(lineage) => lineage,
        Start::Finished(revision) => {
            summary.revision = revision;
            return Ok(Loaded { backup: Verified { summary, checksum, ..verified }, was_finished: true });
        }
    };
    if plan.purpose != Purpose::MemberStart {
        formation::record(client.cluster(), &descent).await?;
    }
    if lineage.skip == 0 {
        progress.warn(
            "no revisions are skipped. If clients have seen later revisions than this file has, fencing tokens \
             go backwards and watches miss changes; in that case, restore it again with a revision bump",
        );
    } else if min_skip > 0 && revisions::is_ahead_of_clock(lineage.loaded_revision(), now_ms) {
        progress.warn(
            "the bump puts the revisions ahead of the clock. A later restore of this file or of an older one \
             needs at least the same bump, or it reuses revisions",
        );
    }

    if raised_value_bytes > limits.value_bytes {
        let bytes = progress.retry(|| client.raise_value_limit(raised_value_bytes)).await?;
        progress.report(&format!("raised the value size limit to {bytes} bytes"));
    }

    // The backup's size quota takes the place of the cluster's at the end. It may be too small for
    // the keys, if an earlier run has set it.
    if total_bytes.is_some() {
        progress.retry(|| client.limit_total_bytes(0)).await?;
    }
    if !without_leases {
        pipeline::grant(client, checksum, &leases, &mut progress).await?;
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
    pipeline::send(client, checksum, next_chunk, &mut progress).await?;
    if reader.finish().map_err(changed)? != verified {
        return Err(RestoreError::Changed("its contents differ from those that were verified".into()));
    }

    if rights != Rights::default() {
        let rights = without_tokens(rights);
        progress.retry(|| client.change_rights(RightsChange::Restore(rights.clone()))).await?;
        retired_names::restore(client, &rights.retired, &mut progress).await?;
    }
    for some in etcd_passwords.chunks(PASSWORDS_PER_CALL) {
        let command = AdminCommand::KeepEtcdPasswords(some.into());
        progress.retry(|| client.administer(&command)).await?;
    }

    if let Some(bytes) = total_bytes {
        progress.retry(|| client.limit_total_bytes(bytes)).await?;
    }
    pipeline::end(client, checksum, lineage.loaded_revision(), &mut progress).await?;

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

    summary.keys = keys;
    summary.revision = lineage.loaded_revision();
    Ok(Loaded { backup: Verified { summary, checksum, ..verified }, was_finished: false })
}

/// Fails unless the cluster has all the commands of a restore. A loading cluster can't be upgraded.
async fn require_version(client: &Client, progress: &mut Progress<impl Report>) -> Result<(), RestoreError> {
    let command = AdminCommand::ConfirmVersion(ClusterVersion::V6);
    match progress.retry(|| client.administer(&command)).await {
        Err(RestoreError::Refused(Refusal::Unsound)) => Err(RestoreError::OldVersion),
        confirmed => confirmed,
    }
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

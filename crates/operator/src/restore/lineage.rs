//! Determines whether a restore is new, resumes an interrupted run, or has already finished. Also
//! determines its *skip*: the number of revisions that the restored cluster jumps ahead, so that it
//! reuses no revision that clients have seen.
//!
//! From cluster version 4 on, the cluster records the backup's checksum and the skip in its
//! lineage. Below version 4, it records only an ID for the restore in progress. That ID is
//! therefore derived from both the checksum and the skip. A second run must find the first run's
//! skip to match the ID, and then skips at least as many revisions.

use synod_client::Client;
use synod_protocol::command::{AdminCommand, Refusal};
use synod_protocol::message::Consistency;
use synod_protocol::rights::Rights;
use synod_protocol::{LeaseId, Lineage, Revision, Stage, wire};

use super::pipeline::Progress;
use super::{LoadError, RestoreError};
use crate::report::Report;

/// The minimum number of revisions that a recovered cluster skips.
pub const RECOVERY_SKIP: u64 = 1_000_000_000_000;

/// The work that remains for this run.
pub(super) enum Start {
    /// The whole backup must be sent, under the restore ID `backup`.
    Load { backup: u64, lineage: Lineage },
    /// Nothing remains, because the restore has already ended at this revision.
    Finished(Revision),
}

/// The leases, users and roles of a backup. They can change without a new revision, so an unchanged
/// revision doesn't prove that a restored cluster still matches its backup.
#[derive(Clone, Copy)]
pub(super) struct Content<'a> {
    pub(super) rights: &'a Rights,
    /// Each lease with its time to live in milliseconds, ordered by ID.
    pub(super) leases: &'a [(LeaseId, u64)],
}

impl Content<'_> {
    /// Whether the cluster still has these users and roles, and no additional lease. Missing leases
    /// don't count as a change, because leases expire by themselves.
    async fn is_unchanged(
        self,
        client: &Client,
        progress: &mut Progress<impl Report>,
    ) -> Result<bool, RestoreError> {
        let is_restored = |lease| self.leases.binary_search_by_key(&lease, |(id, _)| *id).is_ok();
        Ok(has_same_users_and_roles(&progress.retry(|| client.rights()).await?, self.rights)
            && progress.retry(|| client.leases()).await?.iter().all(|found| is_restored(found.lease)))
    }
}

/// Begins or resumes a restore. `wanted` has the backup's checksum and revision, and the requested
/// skip.
pub(super) async fn begin(
    client: &Client,
    wanted: Lineage,
    content: Content<'_>,
    progress: &mut Progress<impl Report>,
) -> Result<Start, LoadError> {
    let read = progress.retry(|| client.record("", Consistency::Linearizable)).await?;
    let found = progress.freshness(read.slot).await;
    let recorded = found.and_then(|found| found.lineage);
    let own = recorded.filter(|recorded| recorded.checksum == wanted.checksum);
    let revision = found.map_or(read.value.revision, |found| found.revision);

    // An earlier run with this backup has finished.
    if let Some(own) = own
        && found.is_some_and(|found| found.stage == Some(Stage::Serving))
    {
        if revision > own.loaded_revision() || !content.is_unchanged(client, progress).await? {
            return Err(LoadError::WrittenSince(revision));
        }
        return if revision < wanted.loaded_revision() {
            Err(LoadError::SmallerSkip(revision))
        } else {
            Ok(Start::Finished(revision))
        };
    }

    if revision > Revision::ZERO {
        return Err(RestoreError::Refused(Refusal::NotEmpty { revision }).into());
    }
    if wanted.revision > Revision::ZERO && found.is_some_and(|found| found.stage == Some(Stage::New)) {
        progress.warn(
            "this cluster served an empty store before the restore; restart any clients that may have read from it",
        );
    }

    let command = AdminCommand::BeginLoad(wanted);
    let under_way = match progress.retry(|| client.administer(&command)).await {
        Ok(()) => {
            let lineage = own.map_or(wanted, |own| own.resumed_by(wanted));
            return Ok(Start::Load { backup: wanted.checksum, lineage });
        }
        Err(RestoreError::Refused(Refusal::OtherBackup { backup })) => backup,
        Err(RestoreError::Refused(Refusal::Unsound)) => {
            progress.warn("below cluster version 4, client writes can interfere with a restore; keep applications stopped until it has finished");
            id_under_way(client, id_of(wanted.checksum, wanted.skip), progress).await?
        }
        Err(error) => return Err(error.into()),
    };

    // A restore is in progress under the ID `under_way`. The skip can't be read back from that
    // hash, so try the likely ones: no skip, this run's skip, and a recovery's skip. A match shows
    // that the restore in progress is of this backup.
    match [0, wanted.skip, RECOVERY_SKIP].into_iter().find(|skip| id_of(wanted.checksum, *skip) == under_way)
    {
        Some(skip) => {
            let mut lineage = wanted;
            lineage.skip = wanted.skip.max(skip);
            Ok(Start::Load { backup: under_way, lineage })
        }
        None => Err(recorded.map_or(
            RestoreError::Refused(Refusal::OtherBackup { backup: under_way }).into(),
            LoadError::OtherLineage,
        )),
    }
}

/// The id of a restore in a cluster that records no lineage.
fn id_of(checksum: u64, skip: u64) -> u64 {
    if skip == 0 { checksum } else { wire::hash_of(&(checksum, skip)) as u64 }
}

/// Returns the ID of the restore in progress, or `own` if there is none.
///
/// Old releases have no query for this. So the function tries to end the restore `own` at an
/// impossible revision, which every release refuses. If another restore is in progress, the refusal
/// has its ID.
async fn id_under_way(
    client: &Client,
    own: u64,
    progress: &mut Progress<impl Report>,
) -> Result<u64, RestoreError> {
    match progress.retry(|| client.restore_end(Revision(u64::MAX), own)).await {
        Err(RestoreError::Refused(Refusal::OtherBackup { backup })) => Ok(backup),
        Ok(_) | Err(RestoreError::Refused(Refusal::BadRevision)) => Ok(own),
        Err(error) => Err(error),
    }
}

/// Whether the users and roles are the same. The fields that determine which authentication tokens
/// are valid are ignored, because a restore changes them.
fn has_same_users_and_roles(one: &Rights, other: &Rights) -> bool {
    let users = |rights: &Rights| {
        Vec::from_iter(
            rights.users.iter().map(|(name, user)| (name.clone(), user.password.clone(), user.roles.clone())),
        )
    };
    one.login == other.login && one.roles == other.roles && users(one) == users(other)
}

/// A message for the operator, with the command that finishes the restore in progress.
pub(crate) fn how_to_finish(lineage: Option<Lineage>) -> String {
    match lineage {
        Some(Lineage { is_import: true, .. }) => "to finish it, run `synod-gateway import` again".into(),
        Some(Lineage { is_recovery: true, revision, .. }) => {
            format!(
                "to finish it, run `synod admin recover` again with exactly the same survivors and files (their \
                 result had revision {revision})"
            )
        }
        Some(Lineage { checksum, revision, .. }) => format!(
            "to finish it, run `synod restore` again with the same backup or archive and the same flags (revision {revision}; a backup file has checksum {checksum:016x})"
        ),
        None => "to finish it, run the same `synod restore` or `synod admin recover` again".into(),
    }
}

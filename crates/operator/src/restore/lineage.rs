//! Whether a restore begins, resumes or has ended, and how many revisions it skips.
//!
//! From cluster version 4 on, the cluster's lineage says so. Below that, the cluster only knows the
//! id of the restore under way. So there the id is made of the backup's checksum and of the skip,
//! and no run that would skip less can finish the restore.

use synod_client::Client;
use synod_protocol::command::{AdminCommand, Refusal};
use synod_protocol::message::Consistency;
use synod_protocol::rights::Rights;
use synod_protocol::{LeaseId, Lineage, Revision, Stage, wire};

use super::pipeline::Progress;
use super::{LoadError, RestoreError};
use crate::report::Report;

/// The revisions that a recovered cluster skips at least.
pub const RECOVERY_SKIP: u64 = 1_000_000_000_000;

/// What is left to do.
pub(super) enum Start {
    /// Send everything, under the id `backup`.
    Load { backup: u64, lineage: Lineage },
    /// Nothing: the restore has ended at this revision.
    Finished(Revision),
}

/// The part of a backup that changes without taking a revision.
#[derive(Clone, Copy)]
pub(super) struct Content<'a> {
    pub(super) rights: &'a Rights,
    /// Each with its time to live in milliseconds, in the order of their ids.
    pub(super) leases: &'a [(LeaseId, u64)],
}

impl Content<'_> {
    /// Whether nobody has changed users or roles, or granted a lease. Leases end by themselves.
    async fn is_unchanged(
        self,
        client: &Client,
        progress: &mut Progress<impl Report>,
    ) -> Result<bool, RestoreError> {
        let is_restored = |lease| self.leases.binary_search_by_key(&lease, |(id, _)| *id).is_ok();
        Ok(is_same(&progress.retry(|| client.rights()).await?, self.rights)
            && progress.retry(|| client.leases()).await?.iter().all(|found| is_restored(found.lease)))
    }
}

/// Begins or resumes the restore of the backup with the lineage `wanted` and this `content`.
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
            "this cluster was formed before the restore, and has served its empty store: restart \
             the clients that may have read that",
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
            progress.warn("below cluster version 4, clients can disturb a restore: keep the applications stopped until it ends");
            id_under_way(client, id_of(wanted.checksum, wanted.skip), progress).await?
        }
        Err(error) => return Err(error.into()),
    };

    // An id doesn't show its skip, so try those that an earlier run may have had.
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

/// The id of the restore under way, or `own` if there is none. Every release refuses an end at an
/// impossible revision, and names another restore first.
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

/// Whether users and roles are the same, apart from their tokens.
fn is_same(one: &Rights, other: &Rights) -> bool {
    let users = |rights: &Rights| {
        Vec::from_iter(
            rights.users.iter().map(|(name, user)| (name.clone(), user.password.clone(), user.roles.clone())),
        )
    };
    one.login == other.login && one.roles == other.roles && users(one) == users(other)
}

/// Tells the operator which command finishes the restore under way.
pub(crate) fn how_to_finish(lineage: Option<Lineage>) -> String {
    match lineage {
        Some(Lineage { is_import: true, .. }) => "to finish it, run `synod-gateway import` again".into(),
        Some(Lineage { is_recovery: true, revision, .. }) => {
            format!(
                "to finish it, run `synod admin recover` again with just the survivors and files that it began with (their result had revision {revision})"
            )
        }
        Some(Lineage { checksum, revision, .. }) => format!(
            "to finish it, run `synod restore` again with the same backup or archive and the same flags (revision {revision}; a backup file has checksum {checksum:016x})"
        ),
        None => "to finish it, run the same `synod restore` or `synod admin recover` again".into(),
    }
}

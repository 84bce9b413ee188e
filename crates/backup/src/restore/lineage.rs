//! Determines whether a restore is new, resumes an interrupted run, or has already finished.
//!
//! From cluster version 4 on, the cluster records the backup's checksum in its lineage, together
//! with the *skip*: the number of revisions that the restored cluster jumps ahead.

use synod_client::Client;
use synod_protocol::command::{AdminCommand, Refusal};
use synod_protocol::message::Consistency;
use synod_protocol::rights::Rights;
use synod_protocol::{LeaseId, Lineage, Revision, Stage};

use super::RestoreError;
use super::pipeline::Progress;
use crate::report::Report;

/// The work that remains for this run.
pub(super) enum Start {
    /// The whole backup must be sent.
    Load(Lineage),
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

/// Begins or resumes a restore. `wanted` has the backup's checksum and revision, and this run's
/// skip, of which the operator has asked for `min_skip`.
pub(super) async fn begin(
    client: &Client,
    mut wanted: Lineage,
    min_skip: u64,
    content: Content<'_>,
    progress: &mut Progress<impl Report>,
) -> Result<Start, RestoreError> {
    let read = progress.retry(|| client.record("", Consistency::Linearizable)).await?;
    let found = progress.freshness(read.slot).await;
    let recorded = found.and_then(|found| found.lineage);
    let own = recorded.filter(|recorded| recorded.checksum == wanted.checksum);
    let revision = found.map_or(read.value.revision, |found| found.revision);

    // The clock has advanced since an earlier run, which is no reason to change that run's skip.
    if let Some(own) = own.filter(|own| own.skip >= min_skip.max(1)) {
        wanted.skip = own.skip;
    }

    // An earlier run with this backup has finished.
    if let Some(own) = own
        && found.is_some_and(|found| found.stage == Some(Stage::Serving))
    {
        if revision > own.loaded_revision() || !content.is_unchanged(client, progress).await? {
            return Err(RestoreError::WrittenSince(revision));
        }
        return if revision < wanted.loaded_revision() {
            Err(RestoreError::SmallerSkip(revision))
        } else {
            Ok(Start::Finished(revision))
        };
    }

    if revision > Revision::ZERO {
        return Err(RestoreError::Refused(Refusal::NotEmpty { revision }));
    }
    if wanted.revision > Revision::ZERO && found.is_some_and(|found| found.stage == Some(Stage::New)) {
        progress.warn(
            "this cluster served an empty store before the restore; restart any clients that may have read from it",
        );
    }

    let command = AdminCommand::BeginLoad(wanted);
    match progress.retry(|| client.administer(&command)).await {
        Ok(()) => Ok(Start::Load(own.map_or(wanted, |own| own.resumed_by(wanted)))),
        Err(error @ RestoreError::Refused(Refusal::OtherBackup { .. })) => {
            Err(recorded.map_or(error, RestoreError::OtherLineage))
        }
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

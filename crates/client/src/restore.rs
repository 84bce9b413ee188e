//! The calls that bring a backup into a new cluster.

use bytes::Bytes;
use synod_protocol::command::{Operation, Record};
use synod_protocol::{LeaseId, Revision};

use crate::client::Client;
use crate::outcome::{At, CallError};

impl Client {
    /// Restores one key of a backup into a cluster that has never taken a write. `backup` is the
    /// backup's checksum. From the first such call until [`Client::restore_end`], the cluster
    /// refuses other writes and other backups.
    ///
    /// ```no_run
    /// # use synod_client::{CallError, Client};
    /// # async fn example(old: Client, new: Client) -> Result<(), CallError> {
    /// use synod_client::Keys;
    ///
    /// // Copies all keys into a new cluster. `synod restore` does it with a backup's checksum.
    /// let (mut list, checksum) = (old.list(Keys::prefix("")), 1);
    /// while let Some(found) = list.next().await? {
    ///     new.restore(found.key, found.record, checksum).await?;
    /// }
    /// if let Some(revision) = list.revision() {
    ///     new.restore_end(revision, checksum).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn restore(
        &self,
        key: impl Into<Bytes>,
        record: Record,
        backup: u64,
    ) -> Result<At<()>, CallError> {
        let Record { stamp, value, lease: _ } = record;
        let ended = self.operate(Operation::Restore { key: key.into(), value, stamp, backup }).await?;
        Ok(At { value: (), slot: ended.slot })
    }

    /// Ends a restore: the cluster's next write takes the revision after this one. The
    /// [example](Client::restore) of a restore ends with it.
    pub async fn restore_end(&self, revision: Revision, backup: u64) -> Result<At<()>, CallError> {
        let ended = self.operate(Operation::RestoreEnd { revision, backup }).await?;
        Ok(At { value: (), slot: ended.slot })
    }

    /// Restores a lease, before the end of the [example](Client::restore). Its time begins at that
    /// end. No answer comes while the leader or a learner is of an earlier release.
    pub async fn restore_lease(&self, lease: LeaseId, ttl_ms: u64, backup: u64) -> Result<(), CallError> {
        self.operate(Operation::RestoreLease { lease, ttl_ms, backup }).await.map(drop)
    }

    /// Attaches a key that was restored, as in the [example](Client::restore), to a restored lease.
    pub async fn restore_attached(
        &self,
        key: impl Into<Bytes>,
        lease: LeaseId,
        backup: u64,
    ) -> Result<(), CallError> {
        self.operate(Operation::RestoreAttached { key: key.into(), lease, backup }).await.map(drop)
    }
}

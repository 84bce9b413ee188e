//! The initial copy of a live migration from etcd (`synod-gateway import`). It is a restore whose
//! records come from a running etcd, one page at a time.
//!
//! An interrupted copy never resumes, because etcd may have compacted the revision that the copy
//! was reading. Instead, the next attempt removes the data that was loaded, and starts over.

use std::time::Duration;

use bytes::Bytes;
use synod_client::Client;
use synod_protocol::command::{AdminCommand, Record};
use synod_protocol::rights::Rights;
use synod_protocol::{Cluster, LeaseId, Lineage, Revision};

use super::misfits::Misfits;
use super::pipeline::{self, Progress};
use super::{RestoreError, formation};

/// An initial copy in progress. Until the copy ends, the cluster is loading and serves no clients.
pub struct FirstCopy {
    client: Client,
    lineage: Lineage,
    progress: Progress<fn(&str)>,
}

impl std::fmt::Debug for FirstCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("FirstCopy").field(&self.lineage).finish()
    }
}

impl FirstCopy {
    /// Forms the cluster, unless it is already formed. A cluster that is formed here serves nothing
    /// until the copy has ended.
    pub async fn form(cluster: &Cluster, mut report: fn(&str)) -> Result<(), RestoreError> {
        formation::form_if_new(cluster, &Lineage::new(0, Revision(1)), &Default::default(), &mut report).await
    }

    /// Begins the copy. `lineage` identifies the etcd state that is copied.
    pub async fn begin(
        client: &Client,
        lineage: Lineage,
        report: fn(&str),
    ) -> Result<FirstCopy, RestoreError> {
        let mut progress = Progress::begin(client, report).await;
        let command = AdminCommand::BeginImport(lineage);

        // Repeat the command until it returns 0. Each time, it removes a part of an earlier
        // attempt's data, and returns how much it has removed.
        while progress.retry(|| client.administer_for_number(&command)).await?.value > 0 {}
        Ok(FirstCopy { client: client.clone(), lineage, progress })
    }

    /// Loads `leases`, and then `records`. If a record has a lease, that lease must be in `leases`,
    /// or have been loaded by an earlier call.
    pub async fn load(
        &mut self,
        leases: &[(LeaseId, Duration)],
        records: Vec<(Bytes, Record)>,
    ) -> Result<(), RestoreError> {
        let FirstCopy { client, lineage, progress } = self;
        let mut misfits = Misfits::new(&client.cluster().limits);
        misfits.look_up_limit(client, &records).await.map_err(RestoreError::NoAnswer)?;
        misfits.name(&records, |line| progress.report(line));
        misfits.check(&Rights::default(), 0)?;

        let in_ms =
            |(lease, ttl): &(LeaseId, Duration)| (*lease, u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        pipeline::grant(client, lineage.checksum, &Vec::from_iter(leases.iter().map(in_ms)), progress)
            .await?;
        let mut records = Some(records);
        pipeline::send(client, lineage.checksum, || Ok(records.take()), progress).await
    }

    /// Ends the copy, so that the cluster starts to serve clients.
    pub async fn end(mut self) -> Result<(), RestoreError> {
        pipeline::end(&self.client, self.lineage.checksum, self.lineage.revision, &mut self.progress).await
    }
}

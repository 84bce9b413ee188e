//! The first copy of an import: a restore whose records come from a running etcd, a page at a time.
//!
//! That etcd may have forgotten the revision of an earlier attempt. So a copy never resumes: it
//! removes what was loaded, and starts over.

use std::time::Duration;

use bytes::Bytes;
use synod_client::Client;
use synod_protocol::cluster::Settings;
use synod_protocol::command::{AdminCommand, Record};
use synod_protocol::rights::Rights;
use synod_protocol::{Cluster, LeaseId, Lineage, Revision};

use super::misfits::Misfits;
use super::pipeline::{self, Progress};
use super::{LoadError, RestoreError, formation};

/// A first copy that has begun. Until it ends, the cluster is loading.
#[doc(hidden)]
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
    /// Forms the cluster, unless it is formed, so that it serves nothing before the copy has ended.
    pub async fn form(cluster: &Cluster, settings: &Settings, mut report: fn(&str)) -> Result<(), LoadError> {
        formation::form_if_new(
            cluster,
            settings,
            &Lineage::new(0, Revision(1)),
            &Default::default(),
            &mut report,
        )
        .await
    }

    /// Begins the copy of the state with this lineage.
    pub async fn begin(
        client: &Client,
        lineage: Lineage,
        report: fn(&str),
    ) -> Result<FirstCopy, RestoreError> {
        let mut progress = Progress::begin(client, report).await;
        let command = AdminCommand::BeginImport(lineage);
        while progress.retry(|| client.administer_for_number(&command)).await?.value > 0 {}
        Ok(FirstCopy { client: client.clone(), lineage, progress })
    }

    /// Loads records, and before them the leases that no earlier record had.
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

    /// Ends the copy: the cluster serves.
    pub async fn end(mut self) -> Result<(), RestoreError> {
        pipeline::end(&self.client, self.lineage.checksum, self.lineage.revision, &mut self.progress).await
    }
}

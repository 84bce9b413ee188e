//! Reads a cluster's whole state as of one slot. A gateway uses this to write a snapshot in etcd's
//! format, and the archiver to compare its leases and users with the cluster's.
//!
//! The state is read in two parts:
//!
//! - The leases and users come from a learner's snapshot, which has them before its first key. A
//!   query can't read them as of an earlier moment, because they change without a new revision.
//! - The keys come from a `List` (a paginated range query) at the snapshot's revision. They could
//!   be read from the snapshot too. But a list can omit the values, and can fail over to a learner
//!   that has no snapshot of the same slot.
//!
//! A list has one drawback: if it reads a corrupt block, the learner stops running, whereas a
//! snapshot transfer would merely fail. So if the learner reports a corrupt file, this module first
//! fetches and discards a whole snapshot, to prove that all records are readable.

use std::collections::BTreeMap;

use synod_client::{CallError, Client, List};
use synod_link::{Frame, Received};
use synod_protocol::message::{
    Consistency, KeyRange, Message, QueryKind, QueryReply, QueryResult, RangePage, RangeQuery, ToClient,
    ToLearner,
};
use synod_protocol::rights::{EtcdPassword, Rights};
use synod_protocol::{ClusterId, Control, LearnerId, LeaseId, Lineage, Revision, Slot, StallReport};
use synod_store::{SnapshotError, SnapshotReader};

use super::transfer::{ChunkReply, SnapshotTransfer};
use crate::rpc::{Connection, RpcError, STATUS_TIMEOUT, ignore_unrelated};
use crate::scoped_cluster::ScopedCluster;

/// All parts of a backup other than the keys.
#[derive(Debug)]
pub struct StateAtSlot {
    /// The cluster that the state belongs to.
    pub cluster: Option<ClusterId>,
    /// The last slot that the state includes.
    pub slot: Slot,
    /// The revision at that slot.
    pub revision: Revision,
    /// Each lease with its time to live in milliseconds.
    pub leases: BTreeMap<LeaseId, u64>,
    /// Users and roles.
    pub rights: Rights,
    /// The additional bcrypt hashes of users' passwords. etcd can't verify Synod's own hashes.
    pub etcd_passwords: Vec<EtcdPassword>,
    /// The storage quota in bytes.
    pub quota_bytes: Option<u64>,
    /// The limit on the size of a value in bytes, if an operator has raised it above the cluster's
    /// initial limit. Otherwise 0.
    pub raised_value_bytes: u64,
    /// The source from which the cluster was restored or recovered.
    pub lineage: Option<Lineage>,
}

/// Why the state couldn't be fetched.
#[derive(Debug, thiserror::Error)]
pub enum StateFetchError {
    /// A request of the client has failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The learner doesn't answer.
    #[error("the request to the learner failed: {0}")]
    Rpc(#[from] RpcError),
    /// The learner can't send its state at the moment.
    #[error("the learner is lagging, or is busy with other backups")]
    NoSnapshot,
    /// The learner can't read a record, for this reason.
    #[error("the learner cannot read its data: {0}")]
    Unreadable(String),
    /// The learner has sent an invalid snapshot.
    #[error(transparent)]
    Content(#[from] SnapshotError),
}

/// The transfer of a learner's snapshot, up to its first key.
#[derive(Debug)]
pub struct StateFetch {
    connection: Connection,
    transfer: SnapshotTransfer,
    contents: SnapshotReader,
    /// The first page of the list of all keys, once that page has arrived.
    page: Option<RangePage>,
    is_complete: bool,
}

/// Checks that the learner to which `client` is attached can read all its records. If it can't,
/// attaches the client to a learner that can, and fails so that the caller tries again.
async fn avoid_unreadable_records(client: &Client) -> Result<(), StateFetchError> {
    let Some((cluster, attached)) = client.attachment().await else { return Ok(()) };
    let file = ScopedCluster::of(client.cluster());
    let check = |learner: LearnerId| {
        let connecting = file.connect_member(&cluster, learner.into(), STATUS_TIMEOUT);
        async move { StateFetch::new(connecting.await?, Slot::FIRST).check_records().await }
    };

    let why = match check(attached).await {
        Err(StateFetchError::Unreadable(why)) => why,
        // Ignore an unreachable learner. The client will fail over by itself, and it gives a better
        // error message if the cluster is down.
        Ok(()) | Err(StateFetchError::Rpc(_)) => return Ok(()),
        Err(error) => return Err(error),
    };

    for other in cluster.learners.keys().copied().filter(|other| *other != attached) {
        if check(other).await.is_ok() {
            // The caller's next attempt checks whether the client has really moved.
            client.attach_to(&cluster, other);
            return Err(StateFetchError::NoSnapshot);
        }
    }
    Err(StateFetchError::Unreadable(why))
}

impl StateFetch {
    fn new(connection: Connection, min_slot: Slot) -> StateFetch {
        StateFetch {
            connection,
            transfer: SnapshotTransfer::new(min_slot),
            contents: SnapshotReader::new(),
            page: None,
            is_complete: false,
        }
    }

    /// If the learner has a corrupt file, fetches and discards its whole snapshot.
    async fn check_records(mut self) -> Result<(), StateFetchError> {
        if self.connection.corruption().await?.is_none() {
            return Ok(());
        }

        loop {
            match self.next_chunk().await {
                Ok(ChunkReply::Chunk(chunk)) if chunk.next.is_none() => return Ok(()),
                Ok(ChunkReply::Chunk(_)) => {}
                Err(error @ StateFetchError::Unreadable(_)) => return Err(error),
                Ok(_) | Err(_) => return Err(StateFetchError::NoSnapshot),
            }
        }
    }

    /// Begins the transfer, which determines the slot. Also returns a list of all keys at that
    /// slot. The snapshot is requested with this process's own permissions, even if `client` acts
    /// on behalf of a user.
    pub async fn begin(
        client: &Client,
        consistency: Consistency,
    ) -> Result<(StateFetch, List), StateFetchError> {
        Box::pin(avoid_unreadable_records(client)).await?;

        // Read one key first. The snapshot must be at least as new as this read's slot, and the
        // learner that has answered the read is known to have reached that slot.
        let all_keys = || client.list(KeyRange::all()).with(consistency);
        let mut probe = all_keys().keys_only().limit(1);
        probe.next().await?;
        let (cluster, learner) = client.attachment().await.ok_or(StateFetchError::NoSnapshot)?;

        // Request the list's first page just before the snapshot, so that both nearly always see
        // the same revision. The learner keeps the state at that revision for the list's later
        // pages, so a compaction can't break the list. If the revisions differ, the page is
        // discarded, and a new list reads the snapshot's revision from the learner's history.
        let file = ScopedCluster::of(client.cluster());
        let mut connection = file.connect_member(&cluster, learner.into(), STATUS_TIMEOUT).await?;
        connection.push(&Message::Learner(ToLearner::Look(RangeQuery {
            id: 0,
            consistency: Consistency::Stale,
            revision: None,
            keys: KeyRange::all(),
            limit: u64::MAX,
            want: QueryKind::Records,
        })));

        let mut fetch = StateFetch::new(connection, probe.slot());
        match fetch.next_chunk().await? {
            // A cluster that hasn't applied any slot is empty, and has no snapshot to send.
            ChunkReply::NoSnapshot(Slot::ZERO) if probe.slot() == Slot::ZERO => fetch.is_complete = true,
            reply => fetch.read(reply)?,
        }

        let revision = fetch.contents.revision();
        let list = match fetch.page.take() {
            Some(page) if page.revision == revision => all_keys().beginning_with(page),
            Some(_) | None => all_keys().at(revision),
        };
        Ok((fetch, list))
    }

    /// Fetches the rest of the snapshot, up to its first key. That may take long, so the caller
    /// must keep the list from `begin` from expiring in the meantime.
    pub async fn finish(mut self) -> Result<StateAtSlot, StateFetchError> {
        while !self.is_complete {
            let reply = self.next_chunk().await?;
            self.read(reply)?;
        }

        let contents = self.contents;
        Ok(StateAtSlot {
            cluster: contents.origin().cluster_id.or(self.connection.cluster()),
            slot: contents.applied().unwrap_or_default(),
            revision: contents.revision(),
            leases: contents.leases(),
            rights: contents.rights().clone(),
            etcd_passwords: contents.etcd_passwords(),
            quota_bytes: contents.quota_bytes(),
            raised_value_bytes: contents.raised_value_bytes(),
            lineage: contents.lineage(),
        })
    }

    async fn next_chunk(&mut self) -> Result<ChunkReply, StateFetchError> {
        self.connection.push(&Message::Learner(ToLearner::SnapshotFetch(self.transfer.request())));
        let reply = self.connection.receive(STATUS_TIMEOUT, |received| match received {
            Received::Frame(Frame::Message(reply, _)) => match reply {
                ToClient::SnapshotChunk(_) | ToClient::NoSnapshot(_) => Some(Ok(reply)),
                ToClient::Seen(QueryReply { sight: QueryResult::Part(page), .. }) => {
                    self.page = Some(page);
                    None
                }
                other => ignore_unrelated(&other),
            },
            Received::Control(control, _) => {
                let Control::Stall(report) = *control else { return None };
                (report.name == StallReport::UNREADABLE).then_some(Err(report.reason))
            }
            _ => None,
        });

        let reply = reply.await?.map_err(StateFetchError::Unreadable)?;
        Ok(self.transfer.on_reply(reply))
    }

    fn read(&mut self, reply: ChunkReply) -> Result<(), StateFetchError> {
        let ChunkReply::Chunk(chunk) = reply else { return Err(StateFetchError::NoSnapshot) };
        let has_keys = !self.contents.read_chunk(&chunk.bytes)?.is_empty();
        self.is_complete = has_keys || chunk.next.is_none();
        Ok(())
    }
}

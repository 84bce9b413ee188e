//! The Snapshot call: all keys, leases and users in a file that `etcdctl snapshot restore` accepts.
//! For Synod it is a whole backup too. It has every acknowledged write (S10), unless this member
//! is cut off: that may be the last survivor, and its file is marked as stale. Either way, all of
//! it is the state of one slot.
//!
//! The file is streamed, so its size doesn't matter. Its head names its last pages, so a first pass
//! lays it out from the keys and the sizes of their values, and only the second reads the values.
//! Both continue one list, which outlasts a compaction.
//!
//! etcd sorts its records by the revision that wrote them, but takes a key's revisions from the
//! record itself. The file is compacted, so a record's place only tells a watch whether it changed
//! at the last revision. All other records are filed under the revision before, in the order of
//! their keys, and nothing has to be sorted.

mod contents;
mod moment;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, stream};
use prost::Message;
use sha2::{Digest, Sha256};
use synod_client::{CallError, Consistency, List};
use synod_protocol::metamorphic::Cap;
use tokio::time::sleep;
use tonic::Status;

use crate::api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use crate::context::CallContext;
use crate::convert::{etcd_revision, key_value};
use crate::error::EtcdError;
use crate::limits::memory_quota::DownloadReservation;
use crate::list_keeper::ListKeeper;
use crate::maintenance::bbolt::{PageWriter, TreeWriter};
use crate::membership::poller::POLL_INTERVAL;
use crate::version::CLUSTER_VERSION;
use contents::{Contents, revision_key};
use moment::Moment;

/// How long a member must have reached neither a leader nor a quorum to give a stale snapshot.
const CUT_OFF_TIME: Duration = Duration::from_secs(5);
/// Bytes of the file in one response, as in etcd.
const CHUNK_BYTES: Cap<usize> = Cap::size(32 << 10, 1_000..=9_000);

/// Streams the file, and then its checksum.
pub(crate) async fn snapshot(
    ctx: Arc<CallContext>,
    SnapshotRequest {}: SnapshotRequest,
) -> Result<impl Stream<Item = Result<SnapshotResponse, Status>>, EtcdError> {
    let consistency = check_root(&ctx).await?;
    Ok(stream::try_unfold(Sender::begin(ctx, consistency).await?, |mut sender| async {
        Ok(sender.next().await?.map(|response| (response, sender)))
    }))
}

/// Fails unless the caller has root's rights. Returns how the state can be read.
async fn check_root(ctx: &CallContext) -> Result<Consistency, EtcdError> {
    let is_cut_off = || ctx.membership.poller().is_cut_off_for(CUT_OFF_TIME);
    let cut_off = async {
        // A quorum gets its chance, even if no proposer runs.
        sleep(POLL_INTERVAL).await;
        while !is_cut_off() {
            sleep(POLL_INTERVAL / 4).await;
        }
    };

    tokio::select! {
        biased;
        checked = ctx.check_root() => match checked {
            Err(error) if error.is_outage() && is_cut_off() => {}
            checked => return checked.map(|_| Consistency::Linearizable),
        },
        () = cut_off => {}
    }

    let (_, is_root) = ctx.rights_with(Consistency::Stale).await?;
    if is_root { Ok(Consistency::Stale) } else { Err(EtcdError::Denied) }
}

/// One pass over the keys, which yields the pages behind the file's head.
struct Pass {
    contents: Arc<Contents>,
    list: List,
    pages: PageWriter,
    tree: TreeWriter,
    /// The number of records in the tree.
    count: i64,
    /// The records that the last revision wrote, which come last. One transaction bounds them.
    latest: Vec<Bytes>,
    /// The file's head, once all pages are written.
    head: Option<Bytes>,
}

impl Pass {
    /// A pass over the key `first`, and the rest of its list.
    fn new(
        contents: Arc<Contents>,
        first: Option<synod_client::KeyValue>,
        list: List,
        pages: PageWriter,
    ) -> Pass {
        let tree = TreeWriter::default();
        let mut pass = Pass { contents, list, pages, tree, count: 0, latest: Vec::new(), head: None };
        first.into_iter().for_each(|found| pass.push(found));
        pass
    }

    fn push(&mut self, found: synod_client::KeyValue) {
        let kv = key_value(found);
        let revision = etcd_revision(self.contents.revision);
        if kv.mod_revision == revision {
            return self.latest.push(kv.encode_to_vec().into());
        }
        let key = revision_key(revision - 1, self.count);
        self.tree.push_with(&mut self.pages, &key, kv.encoded_len(), |data| kv.encode_raw(data));
        self.count += 1;
    }

    /// The next pages, of about one chunk. Returns `None` after the last.
    async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        if self.head.is_some() {
            return Ok(None);
        }
        while self.pages.buffered_bytes() < CHUNK_BYTES.get() && self.head.is_none() {
            match self.list.next().await? {
                Some(found) => self.push(found),
                None => self.head = Some(self.finish()),
            }
        }
        Ok(Some(self.pages.take()))
    }

    fn finish(&mut self) -> Bytes {
        let Pass { contents, pages, tree, latest, .. } = self;
        let keys = (0..).map(|number| revision_key(etcd_revision(contents.revision), number).to_vec().into());
        let mut roots = vec![("key", tree.finish(pages, keys.zip(latest.drain(..))))];
        let others = contents.buckets.iter();
        roots.extend(others.map(|(name, entries)| (*name, pages.write_tree(entries.iter().cloned()))));
        pages.finish(roots)
    }
}

/// A file that is being sent.
struct Sender {
    ctx: Arc<CallContext>,
    /// The next bytes of the file.
    buffered: BytesMut,
    /// The pass that yields the rest.
    pass: Pass,
    /// The head that was sent. The pass must end with the same.
    head: Option<Bytes>,
    /// `None` once it is sent.
    checksum: Option<Sha256>,
    /// Bytes of the file that weren't sent yet, without the checksum.
    remaining_bytes: u64,
    keeper: ListKeeper,
    /// Covers all buffers of the download.
    _reservation: DownloadReservation,
}

impl Sender {
    /// Waits for memory, and lays out the file for the current revision.
    async fn begin(ctx: Arc<CallContext>, consistency: Consistency) -> Result<Sender, EtcdError> {
        let mut reservation = ctx.limiter.download_reservation();
        reservation.grow(ctx.streamed_list_bytes()).await?;

        let Moment { state, first, list, keeper } = Moment::read(&ctx, consistency).await?;
        let second_list = list.fork();
        let contents = Contents::of(&ctx, state, consistency);
        reservation.grow(contents.memory_bytes()).await?;

        let mut layout =
            Pass::new(contents.into(), first.clone(), list.needing_only_sizes(), PageWriter::dry());
        while layout.next().await?.is_some() {}
        Ok(Sender {
            ctx,
            buffered: BytesMut::from(layout.head.as_deref().unwrap_or_default()),
            pass: Pass::new(layout.contents, first, second_list, PageWriter::default()),
            head: layout.head,
            checksum: Some(Sha256::new()),
            remaining_bytes: layout.pages.file_bytes(),
            keeper,
            _reservation: reservation,
        })
    }

    /// The next response. Returns `None` after the last.
    async fn next(&mut self) -> Result<Option<SnapshotResponse>, EtcdError> {
        while self.buffered.len() < CHUNK_BYTES.get()
            && let Some(pages) = self.pass.next().await?
        {
            self.buffered.extend_from_slice(&pages);
        }
        self.keeper.follow(&self.pass.list);

        let Some(mut checksum) = self.checksum.take() else { return Ok(None) };
        let mut blob = self.buffered.split_to(self.buffered.len().min(CHUNK_BYTES.get())).freeze();
        // Only a restore of the cluster gives one revision two states.
        self.remaining_bytes =
            self.remaining_bytes.checked_sub(blob.len() as u64).ok_or(EtcdError::Compacted)?;

        if !blob.is_empty() {
            self.ctx.limiter.take_turn(blob.len()).await;
            checksum.update(&blob);
            self.checksum = Some(checksum);
        } else if self.pass.head == self.head {
            blob = Bytes::copy_from_slice(&checksum.finalize());
        } else {
            return Err(EtcdError::Compacted);
        }

        let header = self.ctx.header(self.pass.contents.revision);
        let remaining_bytes = self.remaining_bytes;
        Ok(Some(SnapshotResponse { header, remaining_bytes, blob, version: CLUSTER_VERSION.into() }))
    }
}

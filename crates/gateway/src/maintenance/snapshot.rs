//! The Snapshot call: all keys, leases and users in a file that `etcdctl snapshot restore` accepts.
//! For Synod it is a whole backup too. It has every acknowledged write (S10), unless this member
//! is cut off: that may be the last survivor, and its file is marked as stale. Either way, all of
//! it is the state of one slot.
//!
//! The file is streamed, so its size doesn't matter. Its head names its last pages, so a first pass
//! lays it out from the keys and the sizes of their values, and only the second reads the values.
//! Both continue one list, which outlasts a compaction. The learner's reading, the gateway's
//! writing and the checksum overlap, as the stages of a pipeline.
//!
//! etcd sorts its records by the revision that wrote them, but takes a key's revisions from the
//! record itself. The file is compacted, so a record's place only tells a watch whether it changed
//! at the last revision. All other records are filed under the revision before, in the order of
//! their keys, and nothing has to be sorted.

mod checksum;
mod contents;
mod moment;
mod read_ahead;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, stream};
use prost::Message;
use synod_client::{CallError, Consistency, KeyValue, List};
use synod_protocol::metamorphic::Cap;
use tokio::task::yield_now;
use tokio::time::sleep;
use tonic::Status;

use crate::api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use crate::context::CallContext;
use crate::convert::{etcd_revision, key_value};
use crate::error::EtcdError;
use crate::limits::memory_quota::DownloadReservation;
use crate::limits::response_budget::Share;
use crate::list_keeper::ListKeeper;
use crate::maintenance::bbolt::{PageWriter, TreeWriter};
use crate::membership::poller::POLL_INTERVAL;
use crate::version::CLUSTER_VERSION;
use checksum::Checksum;
use contents::{Contents, revision_key};
use moment::Moment;
use read_ahead::ReadAhead;

/// How long a member must have reached neither a leader nor a quorum to give a stale snapshot.
const CUT_OFF_TIME: Duration = Duration::from_secs(5);
/// Bytes of the file in one response, as in etcd.
const CHUNK_BYTES: Cap<usize> = Cap::size(32 << 10, 1_000..=9_000);
/// About so many bytes of the file are made, hashed and sent together.
const BATCH_BYTES: Cap<usize> = Cap::size(256 << 10, 1_000..=30_000);
/// After so many records, the thread's other tasks have their turn.
const RECORDS_PER_TURN: usize = 256;

/// Streams the file, and then its checksum, in batches of responses.
pub(crate) async fn snapshot(
    ctx: Arc<CallContext>,
    SnapshotRequest {}: SnapshotRequest,
) -> Result<impl Stream<Item = Result<Vec<SnapshotResponse>, Status>>, EtcdError> {
    let consistency = check_root(&ctx).await?;
    Ok(stream::try_unfold(Sender::begin(ctx, consistency).await?, |mut sender| async {
        Ok(sender.next().await?.map(|batch| (batch, sender)))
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

/// The rest of a list, page by page.
type Listed = ReadAhead<Result<VecDeque<KeyValue>, CallError>>;

/// Begins to read a list. The keeper follows what is fetched, not what is sent: that is where the
/// list continues after a client has stalled.
fn read_list(list: List, keeper: Option<ListKeeper>) -> Listed {
    ReadAhead::new(stream::try_unfold((list, keeper), |(mut list, keeper)| async move {
        let page = list.next_page().await?;
        if let Some(keeper) = &keeper {
            keeper.follow(&list);
        }
        Ok::<_, CallError>(page.map(|page| (page, (list, keeper))))
    }))
}

/// One pass over the keys, which yields the pages behind the file's head.
struct Pass {
    contents: Arc<Contents>,
    /// The next records, and those behind them.
    records: VecDeque<KeyValue>,
    listed: Listed,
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
    fn new(contents: Arc<Contents>, first: Option<KeyValue>, listed: Listed, pages: PageWriter) -> Pass {
        let records = VecDeque::from_iter(first);
        let tree = TreeWriter::default();
        Pass { contents, records, listed, pages, tree, count: 0, latest: Vec::new(), head: None }
    }

    fn push(&mut self, found: KeyValue) {
        let kv = key_value(found);
        let revision = etcd_revision(self.contents.revision);
        if kv.mod_revision == revision {
            return self.latest.push(kv.encode_to_vec().into());
        }
        let key = revision_key(revision - 1, self.count);
        self.tree.push_with(&mut self.pages, &key, kv.encoded_len(), |data| kv.encode_raw(data));
        self.count += 1;
    }

    /// The next pages, of about one batch. Returns `None` after the last.
    async fn next(&mut self) -> Result<Option<Bytes>, EtcdError> {
        if self.head.is_some() {
            return Ok(None);
        }

        let batch_bytes = BATCH_BYTES.get();
        while self.pages.buffered_bytes() < batch_bytes && self.head.is_none() {
            if let Some(found) = self.records.pop_front() {
                self.push(found);
                if self.records.len().is_multiple_of(RECORDS_PER_TURN) {
                    yield_now().await;
                }
            } else if let Some(records) = self.listed.next().await? {
                self.records = records?;
                // This lets the request for the following records leave.
                yield_now().await;
            } else {
                self.head = Some(self.finish());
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
    /// The file's head, until it is sent.
    unsent_head: Option<Bytes>,
    /// The pass that yields the rest.
    pass: Pass,
    /// The head that was sent. The pass must end with the same.
    head: Option<Bytes>,
    /// `None` once it is sent.
    checksum: Option<Checksum>,
    /// Bytes of the file that weren't sent yet, without the checksum.
    remaining_bytes: u64,
    /// Covers all buffers of the download.
    _reservation: DownloadReservation,
    _share: Share,
}

impl Sender {
    /// Waits for memory, and lays out the file for the current revision.
    async fn begin(ctx: Arc<CallContext>, consistency: Consistency) -> Result<Sender, EtcdError> {
        let mut reservation = ctx.limiter.download_reservation();
        // Beside a list's two pages, one is read ahead. One batch is made while another is hashed.
        let buffer_bytes = ctx.streamed_list_bytes() / 2 * 3 + 2 * BATCH_BYTES.get();
        reservation.grow(buffer_bytes).await?;
        // These sizes include the encoded copies, which the budget adds by itself.
        let mut share = Share::for_stream(&ctx.limiter, buffer_bytes / 2).await?;

        let Moment { state, first, list, keeper } = Moment::read(&ctx, consistency).await?;
        let second_list = list.fork();
        let contents = Contents::of(&ctx, state, consistency);
        share.add_buffer(contents.memory_bytes() / 2)?;
        reservation.grow(contents.memory_bytes()).await?;

        // Meanwhile the keeper stays where the second pass will begin.
        let sizes = read_list(list.needing_only_sizes(), None);
        let mut layout = Pass::new(contents.into(), first.clone(), sizes, PageWriter::dry());
        while layout.next().await?.is_some() {}

        let records = read_list(second_list, Some(keeper));
        Ok(Sender {
            ctx,
            unsent_head: layout.head.clone(),
            pass: Pass::new(layout.contents, first, records, PageWriter::default()),
            head: layout.head,
            checksum: Some(Checksum::new()),
            remaining_bytes: layout.pages.file_bytes(),
            _reservation: reservation,
            _share: share,
        })
    }

    /// The next responses. Returns `None` after the last.
    async fn next(&mut self) -> Result<Option<Vec<SnapshotResponse>>, EtcdError> {
        let Some(checksum) = self.checksum.take() else { return Ok(None) };
        let batch = match self.unsent_head.take() {
            Some(head) => Some(head),
            None => self.pass.next().await?,
        };

        // The passes differ only after a restore of the cluster: it gives one revision two states.
        let Some(batch) = batch else {
            if self.pass.head != self.head {
                return Err(EtcdError::Compacted);
            }
            let blob = checksum.finish().await?;
            return Ok(Some(vec![self.response(blob)]));
        };
        if batch.len() as u64 > self.remaining_bytes {
            return Err(EtcdError::Compacted);
        }

        self.ctx.limiter.take_turn(batch.len()).await;
        self.checksum = Some(checksum.append(batch.clone()).await?);

        let mut responses = Vec::new();
        for chunk in batch.chunks(CHUNK_BYTES.get()) {
            self.remaining_bytes -= chunk.len() as u64;
            responses.push(self.response(batch.slice_ref(chunk)));
        }
        Ok(Some(responses))
    }

    fn response(&self, blob: Bytes) -> SnapshotResponse {
        let header = self.ctx.header(self.pass.contents.revision);
        let remaining_bytes = self.remaining_bytes;
        SnapshotResponse { header, remaining_bytes, blob, version: CLUSTER_VERSION.into() }
    }
}

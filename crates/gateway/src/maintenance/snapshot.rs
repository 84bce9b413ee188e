//! Serves the Snapshot RPC, which downloads all keys, leases and users as a file that
//! `etcdctl snapshot restore` accepts. The file is also a complete backup for Synod.
//!
//! The file always shows the state at one slot. It normally contains every write that was
//! acknowledged before the request (rule S10). The exception is a member that is cut off from the
//! cluster. Such a member may be the last survivor, so it still provides a file, but marks the file
//! as stale.
//!
//! The file is streamed, so its size is unlimited. Its *head* (bbolt's meta pages) must be sent
//! first, but contains the numbers of the last pages. The keys are therefore read in two passes.
//! The first pass computes the layout from the keys and the sizes of their values, and the second
//! pass reads the values. Both passes continue the same *list* (a paginated read at a learner),
//! because a list that is in progress survives a compaction. Reading, writing pages and computing
//! the checksum overlap, as the stages of a pipeline.
//!
//! In etcd's backend, records are indexed and ordered by the revision that wrote them. But learners
//! return the records in key order. To avoid sorting, this module indexes all older records under
//! the snapshot's revision minus one. For example, in a snapshot at revision 900, a key that was
//! last modified at revision 17 is indexed under 899. Only the records of revision 900 are indexed
//! under 900.
//!
//! This is safe because the record itself contains the key's true revisions, and etcd reports
//! those. Only a watch would notice that a record is indexed under 899. But the file is marked as
//! compacted at 900, so etcd rejects a watch that starts before 900.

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
use crate::limits::response_budget::Share;
use crate::list_keeper::ListKeeper;
use crate::maintenance::bbolt::{PageWriter, TreeWriter};
use crate::membership::poller::POLL_INTERVAL;
use crate::version::CLUSTER_VERSION;
use checksum::Checksum;
use contents::{Contents, revision_key};
use moment::Moment;
use read_ahead::ReadAhead;

/// How long a member must have been without a leader and a quorum before it provides a stale
/// snapshot.
const CUT_OFF_TIME: Duration = Duration::from_secs(5);
/// The number of bytes of the file in one response, as in etcd.
const CHUNK_BYTES: Cap<usize> = Cap::size(32 << 10, 1_000..=9_000);
/// The approximate number of bytes of the file that are produced, hashed and sent together.
const BATCH_BYTES: Cap<usize> = Cap::size(256 << 10, 1_000..=30_000);
/// A pass yields to the thread's other tasks after this many records.
const RECORDS_PER_TURN: usize = 256;

/// Streams the file, and then its checksum, in batches of responses.
pub(crate) async fn snapshot(
    ctx: Arc<CallContext>,
    SnapshotRequest {}: SnapshotRequest,
) -> Result<impl Stream<Item = Result<Vec<SnapshotResponse>, Status>>, EtcdError> {
    let consistency = check_root(&ctx).await?;
    Ok(stream::try_unfold(Download::begin(ctx, consistency).await?, |mut download| async {
        Ok(download.next().await?.map(|batch| (batch, download)))
    }))
}

/// Fails unless the user has root's permissions. Returns the consistency with which the state can
/// be read, which is `Stale` if this member is cut off from the cluster.
async fn check_root(ctx: &CallContext) -> Result<Consistency, EtcdError> {
    let is_cut_off = || ctx.membership.poller().is_cut_off_for(CUT_OFF_TIME);
    let cut_off = async {
        // Wait before the first check, so that the quorum read in `ctx.check_root` gets a chance. A
        // member counts as cut off if it sees no leader, but a quorum read needs no leader.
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

/// The remaining pages of a list, which are fetched in the background.
type ListPages = ReadAhead<Result<VecDeque<KeyValue>, CallError>>;

/// Starts reading a list in the background. The `keeper` sends keep-alives for the list while the
/// client is stalled. It tracks the last page that was fetched, not the last page that was sent,
/// because the list will continue from there.
fn read_list(list: List, keeper: Option<ListKeeper>) -> ListPages {
    ReadAhead::new(stream::try_unfold((list, keeper), |(mut list, keeper)| async move {
        let page = list.next_page().await?;
        if let Some(keeper) = &keeper {
            keeper.follow(&list);
        }
        Ok::<_, CallError>(page.map(|page| (page, (list, keeper))))
    }))
}

/// One pass over the keys. It produces the pages of the file that follow the head.
struct Pass {
    contents: Arc<Contents>,
    /// The unprocessed records of the current page of the list.
    records: VecDeque<KeyValue>,
    /// The list's later pages.
    later_pages: ListPages,
    pages: PageWriter,
    tree: TreeWriter,
    /// The number of records in the tree.
    count: i64,
    /// The encoded records that were written at the snapshot's own revision. They are held back
    /// because they belong at the end of the tree. They come from a single transaction, so their
    /// size is bounded.
    latest_records: Vec<Bytes>,
    /// The file's head, once all pages are written.
    head: Option<Bytes>,
}

impl Pass {
    /// Starts a pass over the key `first` and the keys in `later_pages`.
    fn new(
        contents: Arc<Contents>,
        first: Option<KeyValue>,
        later_pages: ListPages,
        pages: PageWriter,
    ) -> Pass {
        let records = VecDeque::from_iter(first);
        let tree = TreeWriter::default();
        Pass { contents, records, later_pages, pages, tree, count: 0, latest_records: Vec::new(), head: None }
    }

    fn push(&mut self, found: KeyValue) {
        let kv = key_value(found);
        let revision = etcd_revision(self.contents.revision);
        if kv.mod_revision == revision {
            return self.latest_records.push(kv.encode_to_vec().into());
        }
        let key = revision_key(revision - 1, self.count);
        self.tree.push_with(&mut self.pages, &key, kv.encoded_len(), |data| kv.encode_raw(data));
        self.count += 1;
    }

    /// Returns the file's next pages, which amount to about one batch. Returns `None` after the
    /// last pages.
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
            } else if let Some(records) = self.later_pages.next().await? {
                self.records = records?;
                // Let the read-ahead task request the list's next page.
                yield_now().await;
            } else {
                self.head = Some(self.finish());
            }
        }
        Ok(Some(self.pages.take()))
    }

    /// Completes the bucket of keys, and writes the other buckets. Returns the file's head.
    fn finish(&mut self) -> Bytes {
        let Pass { contents, pages, tree, latest_records, .. } = self;
        let keys = (0..).map(|number| revision_key(etcd_revision(contents.revision), number).to_vec().into());
        let mut roots = vec![("key", tree.finish(pages, keys.zip(latest_records.drain(..))))];
        let others = contents.buckets.iter();
        roots.extend(others.map(|(name, entries)| (*name, pages.write_tree(entries.iter().cloned()))));
        pages.finish(roots)
    }
}

/// The state of one download.
struct Download {
    ctx: Arc<CallContext>,
    /// The file's head, until it is sent.
    unsent_head: Option<Bytes>,
    /// The second pass, which produces the rest of the file.
    pass: Pass,
    /// The head that the first pass computed. The second pass must arrive at the same head.
    head: Option<Bytes>,
    /// The checksum of the bytes so far. `None` once the checksum has been sent.
    checksum: Option<Checksum>,
    /// The number of bytes of the file that haven't been sent yet, excluding the checksum.
    remaining_bytes: u64,
    /// Counts the download's buffers against the response budget.
    _share: Share,
}

impl Download {
    /// Waits for memory, and runs the first pass, which computes the file's layout at the current
    /// revision.
    async fn begin(ctx: Arc<CallContext>, consistency: Consistency) -> Result<Download, EtcdError> {
        // A streamed list buffers two of the learner's replies, and the read-ahead adds a third.
        // There are also two batches: one is produced while the other is hashed.
        let buffer_bytes = ctx.streamed_list_bytes() / 2 * 3 + 2 * BATCH_BYTES.get();
        // The response budget sets aside two bytes for each byte that is charged: one for the data,
        // and one for its encoded copy. `buffer_bytes` already includes the encoded copies, so
        // charge only half.
        let mut share = Share::new(&ctx.limiter);
        let (contents, first, list, keeper) = loop {
            let attempt = async {
                share.add_buffer(buffer_bytes / 2)?;
                let Moment { state, first, list, keeper } = Moment::read(&ctx, consistency).await?;
                let contents = Contents::of(&ctx, state, consistency);
                share.add_buffer(contents.memory_bytes() / 2)?;
                Ok::<_, EtcdError>((contents, first, list, keeper))
            };
            let error = match attempt.await {
                Ok(begun) => break begun,
                Err(error) => error,
            };
            share.wait_after(error).await?;
        };
        share.trim();
        let second_list = list.fork();

        // The first pass gets no keeper. The keeper stays at the beginning of the list, so that the
        // second pass can still start there.
        let sizes = read_list(list.needing_only_sizes(), None);
        let mut layout = Pass::new(contents.into(), first.clone(), sizes, PageWriter::dry());
        while layout.next().await?.is_some() {
            ctx.limiter.note_progress();
        }

        let records = read_list(second_list, Some(keeper));
        Ok(Download {
            ctx,
            unsent_head: layout.head.clone(),
            pass: Pass::new(layout.contents, first, records, PageWriter::default()),
            head: layout.head,
            checksum: Some(Checksum::new()),
            remaining_bytes: layout.pages.file_bytes(),
            _share: share,
        })
    }

    /// Returns the next batch of responses, or `None` after the last batch.
    async fn next(&mut self) -> Result<Option<Vec<SnapshotResponse>>, EtcdError> {
        let Some(checksum) = self.checksum.take() else { return Ok(None) };
        let batch = match self.unsent_head.take() {
            Some(head) => Some(head),
            None => self.pass.next().await?,
        };

        // Check that the second pass matches the first in its head and its length. They can differ
        // only if the cluster was restored in between, so that the same revision has different
        // contents.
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

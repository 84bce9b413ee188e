//! The Snapshot call: all keys, leases and users in a file that `etcdctl snapshot restore` accepts,
//! for migrating back to etcd. Backups for Synod itself are made with `synod backup`.
//!
//! The file is streamed, so its size doesn't matter. Its head names its last pages, so a large
//! state is read twice at one revision: once to lay the file out, and once to send it.
//!
//! etcd sorts its records by the revision that wrote them, but takes a key's revisions from the
//! record itself. The file is compacted, so a record's place only tells a watch whether it changed
//! at the last revision. All other records are filed under the revision before, in the order of
//! their keys, and nothing has to be sorted.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use prost::Message;
use sha2::{Digest, Sha256};
use synod_client::rights::Rights;
use synod_client::{CallError, Failure, KeyRange, LeaseInfo, List};
use synod_link::host;
use synod_protocol::Revision;
use synod_protocol::metamorphic::Cap;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::api::authpb::{Role, User, UserAddOptions};
use crate::api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use crate::api::leasepb;
use crate::authentication::bcrypt_cache::BcryptCache;
use crate::context::CallContext;
use crate::convert::{etcd_lease_id, etcd_revision, key_value, permission};
use crate::error::EtcdError;
use crate::maintenance::bbolt::{Entry, PageWriter, TreeWriter};
use crate::version::VERSION;

/// Bytes of the file in one response.
const CHUNK_BYTES: Cap<usize> = Cap::size(1 << 20, 1_000..=9_000);
/// A file of at most this many bytes stays in memory, and is read only once.
const BUFFERED_BYTES: Cap<u64> = Cap::size(16 << 20, 1..=200_000);
/// How often a snapshot is begun, if its revision is compacted before the first response.
const ATTEMPTS: usize = 4;
/// How long a download may stall and keep its revision.
const MAX_STALL: Duration = Duration::from_secs(3_600);
/// Bytes of the checksum that ends the file.
const CHECKSUM_BYTES: u64 = 32;

/// Streams the file, which ends with its checksum.
pub(crate) fn snapshot(
    ctx: Arc<CallContext>,
    SnapshotRequest {}: SnapshotRequest,
) -> BoxStream<'static, Result<SnapshotResponse, Status>> {
    let responses = async move {
        ctx.check_root().await?;
        let mut sender = Sender::begin(&ctx).await;
        for _ in 1..ATTEMPTS {
            if let Err(CallError::Failed(Failure::Compacted { .. })) = sender {
                sender = Sender::begin(&ctx).await;
            }
        }
        let (responses, receiver) = mpsc::channel(1);
        host::spawn(sender?.run(ctx, responses));
        Ok::<_, EtcdError>(stream::unfold(receiver, |mut receiver| async {
            Some((receiver.recv().await?, receiver))
        }))
    };
    stream::once(responses).try_flatten().map_err(Status::from).boxed()
}

/// What a file has beside the keys.
struct Contents {
    revision: Revision,
    /// The ids of the leases. A key whose lease has ended since the revision is left out, since it
    /// would never expire in etcd.
    leases: BTreeSet<i64>,
    buckets: Vec<(&'static str, Vec<Entry>)>,
}

impl Contents {
    async fn read(ctx: &CallContext, revision: Revision) -> Result<Contents, CallError> {
        let (leases, rights) = (ctx.client.leases().await?, ctx.admin_client.rights().await?);
        let [auth, roles, users] = auth_buckets(ctx.logins.bcrypt_cache(), rights);
        let compacted = revision_key(etcd_revision(revision), 0);
        let meta = ["finishedCompactRev", "scheduledCompactRev"].map(|name| (name.into(), compacted.clone()));
        let buckets = vec![
            ("alarm", Vec::new()),
            ("auth", auth),
            ("authRoles", roles),
            ("authUsers", users),
            ("cluster", Vec::new()),
            ("lease", leases.iter().map(lease_entry).collect()),
            ("members", Vec::new()),
            ("members_removed", Vec::new()),
            ("meta", meta.into()),
        ];
        let leases = leases.iter().map(|info| etcd_lease_id(Some(info.lease))).collect();
        Ok(Contents { revision, leases, buckets })
    }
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
    fn new(contents: Arc<Contents>, list: List) -> Pass {
        let (pages, tree) = Default::default();
        Pass { contents, list, pages, tree, count: 0, latest: Vec::new(), head: None }
    }

    fn push(&mut self, found: synod_client::KeyValue) {
        let (kv, revision) = (key_value(found), etcd_revision(self.contents.revision));
        if kv.lease != 0 && !self.contents.leases.contains(&kv.lease) {
            return;
        }
        if kv.mod_revision == revision {
            return self.latest.push(kv.encode_to_vec().into());
        }
        self.tree.push(&mut self.pages, (revision_key(revision - 1, self.count), kv.encode_to_vec().into()));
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
        let keys = (0..).map(|number| revision_key(etcd_revision(contents.revision), number));
        let mut roots = vec![("key", tree.finish(pages, keys.zip(latest.drain(..))))];
        let others = contents.buckets.iter();
        roots.extend(others.map(|(name, entries)| (*name, pages.write_tree(entries.iter().cloned()))));
        pages.finish(roots)
    }
}

/// A file that is being sent.
struct Sender {
    revision: Revision,
    /// The next bytes of the file.
    buffered: VecDeque<Bytes>,
    /// The pass that yields the rest.
    pass: Pass,
    /// The head that was sent. The pass must end with the same.
    head: Option<Bytes>,
    checksum: Sha256,
    remaining_bytes: u64,
}

impl Sender {
    /// Lays out the file for the current revision.
    async fn begin(ctx: &CallContext) -> Result<Sender, CallError> {
        let mut list = ctx.client.list(KeyRange::all());
        let first = list.next().await?;
        let revision = list.revision().unwrap_or_default();
        let mut pass = Pass::new(Contents::read(ctx, revision).await?.into(), list);
        first.into_iter().for_each(|found| pass.push(found));
        let mut buffered = VecDeque::new();
        while let Some(pages) = pass.next().await? {
            buffered.push_back(pages);
            if pass.pages.file_bytes() > BUFFERED_BYTES.get() {
                buffered.clear();
            }
        }
        let (head, remaining_bytes) = (pass.head.clone(), pass.pages.file_bytes() + CHECKSUM_BYTES);
        if buffered.is_empty() {
            // Once this list has begun, a compaction doesn't end it.
            pass = Pass::new(pass.contents, ctx.client.list(KeyRange::all()).at(revision));
            buffered.extend(pass.next().await?);
        }
        buffered.push_front(head.clone().unwrap_or_default());
        Ok(Sender { revision, buffered, pass, head, checksum: Sha256::new(), remaining_bytes })
    }

    /// Sends all responses. While the download stalls, it keeps the learner's snapshot alive.
    async fn run(
        mut self,
        ctx: Arc<CallContext>,
        responses: mpsc::Sender<Result<SnapshotResponse, EtcdError>>,
    ) {
        let interval = Duration::from_millis(ctx.membership.cluster().tuning.snapshot_keep_ms.div_ceil(4));
        loop {
            let stalled_at = Instant::now();
            let permit = loop {
                match timeout(interval, responses.reserve()).await {
                    Ok(Ok(permit)) => break permit,
                    Ok(Err(_cancelled)) => return,
                    // If this fails, the next page comes from the history, or fails too.
                    Err(_) if stalled_at.elapsed() < MAX_STALL => drop(self.pass.list.keep_alive().await),
                    Err(_) => {}
                }
            };
            match self.next(&ctx).await {
                Ok(Some(response)) => permit.send(Ok(response)),
                Ok(None) => return,
                Err(error) => return permit.send(Err(error)),
            }
        }
    }

    /// The next response. Returns `None` after the last.
    async fn next(&mut self, ctx: &CallContext) -> Result<Option<SnapshotResponse>, EtcdError> {
        if self.remaining_bytes == 0 {
            return Ok(None);
        }
        if self.buffered.is_empty() {
            self.buffered.extend(self.pass.next().await?);
        }
        let mut checksum = std::mem::take(&mut self.checksum);
        let blob = match self.buffered.pop_front() {
            Some(mut blob) if blob.len() as u64 + CHECKSUM_BYTES <= self.remaining_bytes => {
                if blob.len() > CHUNK_BYTES.get() {
                    self.buffered.push_front(blob.split_off(CHUNK_BYTES.get()));
                }
                let hashed = blob.clone();
                let hash = move || {
                    checksum.update(hashed);
                    checksum
                };
                self.checksum = ctx.limiter.offload(blob.len(), hash).await?;
                blob
            }
            None if self.pass.head == self.head => Bytes::copy_from_slice(&checksum.finalize()),
            // Only a restore of the cluster gives one revision two states.
            Some(_) | None => return Err(EtcdError::compacted()),
        };
        self.remaining_bytes -= blob.len() as u64;
        let (header, remaining_bytes) = (ctx.header(self.revision), self.remaining_bytes);
        Ok(Some(SnapshotResponse { header, remaining_bytes, blob, version: VERSION.into() }))
    }
}

/// etcd's backend key for a change: its revision, and its index within that revision.
fn revision_key(revision: i64, number: i64) -> Bytes {
    let mut name = Vec::with_capacity(17);
    name.put_i64(revision);
    name.put_u8(b'_');
    name.put_i64(number);
    name.into()
}

fn lease_entry(granted: &LeaseInfo) -> Entry {
    let id = etcd_lease_id(Some(granted.lease));
    let lease = leasepb::Lease { id, ttl: (granted.ttl_ms / 1_000).cast_signed(), remaining_ttl: 0 };
    (Bytes::copy_from_slice(&id.to_be_bytes()), lease.encode_to_vec().into())
}

/// The buckets `auth`, `authRoles` and `authUsers`.
fn auth_buckets(cache: &BcryptCache, rights: Rights) -> [Vec<Entry>; 3] {
    let auth = vec![
        ("authEnabled".into(), vec![u8::from(rights.login)].into()),
        ("authRevision".into(), (rights.changes + 1).to_be_bytes().to_vec().into()),
    ];
    let roles = rights.roles.into_iter().map(|(name, grants)| {
        let key_permission = grants.iter().map(|(keys, access)| permission(keys, *access)).collect();
        (name.clone().into(), Role { name: name.into(), key_permission }.encode_to_vec().into())
    });
    let users = rights.users.into_iter().map(|(name, user)| {
        let options = Some(UserAddOptions { no_password: user.password.is_none() });
        let password = user
            .password
            .and_then(|cluster_hash| cache.get(&name, &cluster_hash))
            .unwrap_or_default()
            .0
            .into();
        let (name, roles) = (Bytes::from(name), user.roles.into_iter().collect());
        (name.clone(), User { name, password, roles, options }.encode_to_vec().into())
    });
    [auth, roles.collect(), users.collect()]
}

//! The Snapshot call: all keys, leases and users in a file that `etcdctl snapshot restore` accepts,
//! for migrating back to etcd. Backups for Synod itself are made with `synod backup`.
//!
//! The file is streamed, so its size doesn't matter. Its head names its last pages, so the
//! state is read twice at one revision: once to lay the file out, and once to send it. Both passes
//! continue one list, which outlasts a compaction.
//!
//! etcd sorts its records by the revision that wrote them, but takes a key's revisions from the
//! record itself. The file is compacted, so a record's place only tells a watch whether it changed
//! at the last revision. All other records are filed under the revision before, in the order of
//! their keys, and nothing has to be sorted.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, stream};
use prost::Message;
use sha2::{Digest, Sha256};
use synod_client::rights::Rights;
use synod_client::{CallError, KeyRange, LeaseInfo, List};
use synod_protocol::Revision;
use synod_protocol::metamorphic::Cap;
use tonic::Status;

use crate::api::authpb::{Role, User, UserAddOptions};
use crate::api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use crate::api::leasepb;
use crate::authentication::bcrypt_cache::BcryptCache;
use crate::context::CallContext;
use crate::convert::{etcd_lease_id, etcd_revision, key_value, permission};
use crate::error::EtcdError;
use crate::limits::memory_quota::DownloadReservation;
use crate::list_keeper::ListKeeper;
use crate::maintenance::bbolt::{Entry, PageWriter, TreeWriter};
use crate::version::CLUSTER_VERSION;

/// Bytes of the file in one response, as in etcd.
const CHUNK_BYTES: Cap<usize> = Cap::size(32 << 10, 1_000..=9_000);

/// Streams the file, and then its checksum.
pub(crate) async fn snapshot(
    ctx: Arc<CallContext>,
    SnapshotRequest {}: SnapshotRequest,
) -> Result<impl Stream<Item = Result<SnapshotResponse, Status>>, EtcdError> {
    ctx.check_root().await?;
    Ok(stream::try_unfold(Sender::begin(ctx).await?, |mut sender| async {
        Ok(sender.next().await?.map(|response| (response, sender)))
    }))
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
        let _job = ctx.limiter.begin_job().await;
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

    /// The memory that the buckets take, here and as pages.
    fn memory_bytes(&self) -> usize {
        let entries = self.buckets.iter().flat_map(|(_, entries)| entries);
        entries.map(|(key, value)| 2 * (size_of::<Entry>() + key.len() + value.len())).sum()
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
    /// A pass over the key `first`, and the rest of its list.
    fn new(contents: Arc<Contents>, first: Option<synod_client::KeyValue>, list: List) -> Pass {
        let (pages, tree) = Default::default();
        let mut pass = Pass { contents, list, pages, tree, count: 0, latest: Vec::new(), head: None };
        first.into_iter().for_each(|found| pass.push(found));
        pass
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
    async fn begin(ctx: Arc<CallContext>) -> Result<Sender, EtcdError> {
        let mut reservation = ctx.limiter.download_reservation();
        reservation.grow(ctx.streamed_list_bytes()).await?;
        let mut list = ctx.client.list(KeyRange::all());
        let first = list.next().await?;
        let second_list = list.fork();
        let keeper = ListKeeper::new(ctx.membership.cluster(), &second_list);
        let contents = Contents::read(&ctx, list.revision().unwrap_or_default()).await?;
        reservation.grow(contents.memory_bytes()).await?;
        let mut layout = Pass::new(contents.into(), first.clone(), list);
        while layout.next().await?.is_some() {}
        Ok(Sender {
            ctx,
            buffered: BytesMut::from(layout.head.as_deref().unwrap_or_default()),
            pass: Pass::new(layout.contents, first, second_list),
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

//! The binary format of a snapshot's items, and its encoder. Numbers are little-endian.
//!
//! A snapshot is a sequence of items, such as one session or one key, and is split into chunks. A
//! chunk is `[number of earlier items: u64][their digest: u64]`, followed by its own items. Each
//! item begins with its kind. The digest is a hash chain: xxh3-64 of an item's bytes, seeded with
//! the digest of the earlier items. The decoder trusts no length: it allocates only for bytes that
//! are present (I14: memory stays bounded).
//!
//! Older releases refuse unknown kinds of items, but they ignore an item that ends an unknown
//! session. So most data that was added to the format later is disguised as such items, and stored
//! in their session ids. A session id consists of a slot and a 32-bit position. The slot is one of
//! the `_SLOT` constants below, or an offset from one, and tells what kind of data this is. For
//! example, cluster version 4 is written as the end of the session with the slot `VERSION_SLOT` and
//! the position 4.

mod decoder;

use bytes::Bytes;
use serde::Serialize;
use synod_protocol::command::{KeyMetadata, SessionId};
use synod_protocol::rights::{EtcdPassword, RetiredNames, Rights};
use synod_protocol::{ClusterVersion, LeaseId, Revision, Slot, wire};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::SnapshotOrigin;
use crate::apply_state::{ApplyState, MAX_TIME_US, RestoreState};
use crate::lease::Lease;
use crate::outcome_codec;
use crate::quota::Quota;
use crate::session::{CachedReply, Session};
use crate::storage::RecordRef;
pub(crate) use decoder::Decoder;

/// The version of this format.
const FORMAT_VERSION: u32 = 1;
/// Items with this slot or a higher one hold the owner of a lease. No real log reaches such slots.
const OWNER_SLOT: u64 = 3 << 62;
/// The item with this slot holds the cluster version. It is written between the sessions and the
/// leases. Thanks to the disguise, clients and gateways of older releases can still read the
/// snapshots and backups of an upgraded cluster.
const VERSION_SLOT: u64 = 2 << 62;
/// This item follows the cluster version if the cluster began with a restore.
const RESTORED_SLOT: u64 = VERSION_SLOT + 1;
/// These two items carry parts of the [`SnapshotOrigin`].
const CLUSTER_SLOT: u64 = VERSION_SLOT + 2;
const RESCUED_SLOT: u64 = VERSION_SLOT + 3;
/// Disguised data that doesn't fit into one item is called a *long record* (unrelated to a key's
/// record). It is split into several items, each with four bytes in its position. Each kind of long
/// record has a range of [`RECORD_ITEMS`] slots, and the first range starts here. For example, a
/// record of 16 bytes uses the slots 0, 1, 2 and 255 of its range. The last item always uses the
/// last slot, which marks the end of the record.
const RECORD_SLOT: u64 = VERSION_SLOT + RECORD_ITEMS;
const RECORD_ITEMS: u64 = 256;
/// After the long records comes an item with the compacted revision. The item's slot is this
/// constant plus the revision's high 32 bits. Its position is the revision's low 32 bits.
const COMPACTED_SLOT: u64 = TIME_SLOT - (1 << 32);
/// The last item before the leases holds the state's time. The item's slot is this constant plus
/// the time in microseconds.
const TIME_SLOT: u64 = OWNER_SLOT - 1 - MAX_TIME_US;

/// Kinds of items.
mod kind {
    pub(super) const HEADER: u8 = 1;
    pub(super) const SESSION: u8 = 2;
    pub(super) const SESSION_ENDED: u8 = 3;
    pub(super) const KEY: u8 = 4;
    pub(super) const KEY_DELETED: u8 = 5;
    pub(super) const END: u8 = 6;
    pub(super) const LEASE: u8 = 7;
    pub(super) const ATTACHED: u8 = 8;
    pub(super) const RIGHTS: u8 = 9;
    /// A session that was opened for a user.
    pub(super) const USER_SESSION: u8 = 10;
    /// The storage quota. Only present if the cluster has one.
    pub(super) const QUOTA: u8 = 11;
}

/// Kinds of long records (see `RECORD_SLOT`). A reader skips unknown kinds.
pub(crate) mod record {
    pub(crate) const CLUSTER_ID: u64 = 0;
    pub(crate) const SKIP: u64 = 1;
    pub(crate) const LINEAGE: u64 = 2;
    pub(crate) const RAISED_VALUE_BYTES: u64 = 3;
    /// The bcrypt hashes of passwords, which etcd needs. Each hash is a separate long record: the
    /// first has the first kind in this range, the second has the next kind, and so on. A record
    /// holds an `EtcdPassword`: its `id`, followed by the text of the bcrypt hash.
    pub(crate) const ETCD_PASSWORDS: std::ops::Range<u64> = 1 << 16..1 << 17;
    /// The retired user names, oldest first. Like each bcrypt hash, each name is a separate record.
    pub(crate) const RETIRED_NAMES: std::ops::Range<u64> = 1 << 17..1 << 18;
}

/// The first item of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Header {
    /// A hash of the cluster's `[limits]` settings. A loader refuses a snapshot from a cluster with
    /// other limits.
    pub(crate) limits: u128,
    /// The scalar part of the replicated state.
    pub(crate) apply_state: ApplyState,
    /// For a delta (the changes since an older snapshot), the older state. `None` in a full
    /// snapshot.
    pub(crate) base: Option<Base>,
    /// The number of open sessions in the state.
    pub(crate) sessions: u64,
    /// The number of keys in the state.
    pub(crate) keys: u64,
}

/// Identifies the state on which a delta builds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Base {
    pub(crate) applied: Slot,
    pub(crate) state_hash: u64,
}

/// One item; keys and values are borrowed from the chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Item<'a> {
    Header(Header),
    Rights(Box<Rights>),
    Quota(Quota),
    ClusterVersion(ClusterVersion),
    /// The cluster began with a restore.
    Restored,
    /// The low bits of the cluster's id.
    Cluster(u32),
    /// A disaster recovery has assembled the snapshot.
    Rescued {
        lacks_sessions: bool,
    },
    /// Four bytes of the long [`record`] of this kind.
    RecordPart {
        kind: u64,
        bytes: [u8; 4],
        is_last: bool,
    },
    /// The revision of the latest compaction.
    Compacted(Revision),
    /// The state's time, in microseconds since 1970.
    Time(u64),
    /// The owner of the preceding lease, as an index into the list of [possible
    /// owners](crate::lease::owners::owner_candidates).
    Owner(u32),
    Session(SessionId, Session),
    SessionEnded(SessionId),
    /// A lease without its keys, which follow as `Attached` items.
    Lease(LeaseId, Lease),
    /// A key's lease.
    Attached(&'a [u8], LeaseId),
    Key(&'a [u8], RecordRef<'a>),
    KeyDeleted(&'a [u8]),
    /// The last item, with the number of items before it and their digest.
    End(u64, u64),
}

/// The digest of `item` and of all items before it.
pub(crate) fn digest(before: u64, item: &[u8]) -> u64 {
    xxh3_64_with_seed(item, before)
}

/// Splits a long record into items, and returns the slot and position of each. The last item is
/// padded with zeros.
fn record_items(kind: u64, bytes: &[u8]) -> Vec<(u64, u32)> {
    let (first, count) = (RECORD_SLOT + kind * RECORD_ITEMS, bytes.len().div_ceil(4) as u64);
    let item = |(index, part): (u64, &[u8])| {
        let offset = if index + 1 == count { RECORD_ITEMS - 1 } else { index };
        (first + offset, part.iter().rfold(0, |word, byte| word << 8 | u32::from(*byte)))
    };
    (0..).zip(bytes.chunks(4)).map(item).collect()
}

/// The maximum initial capacity of the buffer for a chunk, in bytes.
const MAX_PREALLOCATED_BYTES: u64 = 1 << 20;

/// Writes one chunk. A method that writes one item returns whether the item fitted. The first item
/// always fits.
pub(crate) struct Encoder {
    out: Vec<u8>,
    /// Whether the next item is written even if it exceeds `max_bytes`. Set for the first item of a
    /// chunk, and for items that must stay in the chunk of their predecessor.
    may_overflow: bool,
    items: u64,
    digest: u64,
    max_bytes: u64,
}

impl Encoder {
    /// Begins a chunk that follows `items` earlier items, whose digest is `digest`.
    pub(crate) fn new(items: u64, digest: u64, max_bytes: u64) -> Encoder {
        // Allocate up front. Most chunks are filled, and a growing one would be copied
        // several times.
        let capacity = max_bytes.min(MAX_PREALLOCATED_BYTES);
        let out = Vec::with_capacity((capacity + capacity / 16) as usize);
        let mut encoder = Encoder { out, may_overflow: true, items, digest, max_bytes };
        encoder.number(items);
        encoder.number(digest);
        encoder
    }

    pub(crate) fn header(&mut self, header: &Header) -> bool {
        self.item(kind::HEADER, |encoder| {
            let Header { limits, apply_state, base, sessions, keys } = *header;
            let ApplyState { applied, state_hash, revision, restoring, .. } = apply_state;
            encoder.out.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
            encoder.out.extend_from_slice(&limits.to_le_bytes());
            [applied.0, state_hash, revision.0].into_iter().for_each(|number| encoder.number(number));
            encoder.optional(restoring.map(|RestoreState { backup, highest }| [backup, highest.0]));
            encoder.optional(base.map(|base| [base.applied.0, base.state_hash]));
            encoder.number(sessions);
            encoder.number(keys);
        })
    }

    pub(crate) fn rights(&mut self, rights: &Rights) -> bool {
        self.item(kind::RIGHTS, |encoder| encoder.encoded(rights))
    }

    /// Writes the quota into the same chunk as the users and roles, even if that chunk is full.
    pub(crate) fn quota(&mut self, quota: &Quota) -> bool {
        self.may_overflow = true;
        self.item(kind::QUOTA, |encoder| encoder.encoded(quota))
    }

    /// Writes the items that are disguised as ended sessions: the origin, the bcrypt hashes, the
    /// retired names, and the fields of `state` that the header lacks. They follow the real
    /// sessions, and go into the current chunk even if it is full.
    pub(crate) fn header_extensions(
        &mut self,
        state: ApplyState,
        origin: SnapshotOrigin,
        passwords: impl Iterator<Item = EtcdPassword>,
        retired: &RetiredNames,
    ) {
        let version = state.version.map(|version| (VERSION_SLOT, version.number()));
        let restored = state.is_restored.then_some((RESTORED_SLOT, 0));
        let cluster = origin.cluster.map(|digits| (CLUSTER_SLOT, digits));
        let compacted = state.compacted.map(|Revision(it)| (COMPACTED_SLOT + (it >> 32), it as u32));
        let rescued = origin.is_rescued.then_some((RESCUED_SLOT, origin.lacks_sessions.into()));
        let time = state.time().map(|time_us| (TIME_SLOT + time_us, 0));

        let records = [
            origin.cluster_id.map(|id| record_items(record::CLUSTER_ID, &id.0.to_le_bytes())),
            (origin.skip > 0).then(|| record_items(record::SKIP, &origin.skip.to_le_bytes())),
            state.lineage.map(|lineage| record_items(record::LINEAGE, &wire::encode_opaque(&lineage))),
            (state.raised_value_bytes > 0)
                .then(|| record_items(record::RAISED_VALUE_BYTES, &state.raised_value_bytes.to_le_bytes())),
        ];
        let passwords =
            record::ETCD_PASSWORDS.zip(passwords).flat_map(|(kind, EtcdPassword { id, hash })| {
                record_items(kind, &[&id.to_le_bytes(), hash.0.as_bytes()].concat())
            });
        let retired = record::RETIRED_NAMES.zip(retired.iter());
        let retired = retired.flat_map(|(kind, name)| record_items(kind, name.as_bytes()));
        let records = records.into_iter().flatten().flatten().chain(passwords).chain(retired);

        let marks = [version, restored, cluster, rescued].into_iter().flatten();
        for (slot, position) in marks.chain(records).chain(compacted).chain(time) {
            self.may_overflow = true;
            self.session_ended(SessionId { slot: Slot(slot), position });
        }
    }

    /// Writes a lease's owner into the same chunk as the lease, even if that chunk is full.
    /// `position` is the owner's index among the possible owners.
    pub(crate) fn owner(&mut self, position: u32) -> bool {
        self.may_overflow = true;
        self.session_ended(SessionId { slot: Slot(OWNER_SLOT | self.items), position })
    }

    pub(crate) fn session(&mut self, id: SessionId, session: &Session) -> bool {
        let kind = if session.actor.is_some() { kind::USER_SESSION } else { kind::SESSION };
        self.item(kind, |encoder| {
            encoder.session_id(id);
            session.actor.iter().for_each(|actor| encoder.encoded(&**actor));
            encoder.out.extend_from_slice(&session.nonce.to_le_bytes());
            encoder.number(session.renewed.0);
            encoder.number(session.lowest);
            encoder.number(session.replies.len());
            for (sequence, CachedReply { slot, outcome }) in session.replies.iter() {
                let (kind, detail) = outcome_codec::parts(outcome);
                encoder.number(sequence);
                encoder.number(slot.0);
                encoder.out.push(kind);
                encoder.number(detail);
            }
        })
    }

    pub(crate) fn session_ended(&mut self, id: SessionId) -> bool {
        self.item(kind::SESSION_ENDED, |encoder| encoder.session_id(id))
    }

    pub(crate) fn lease(&mut self, id: LeaseId, lease: Lease) -> bool {
        let numbers = [id.0.get(), lease.ttl_ms, lease.renewed.0];
        self.item(kind::LEASE, |encoder| numbers.into_iter().for_each(|number| encoder.number(number)))
    }

    pub(crate) fn attached(&mut self, key: &[u8], lease: LeaseId) -> bool {
        self.item(kind::ATTACHED, |encoder| {
            encoder.number(lease.0.get());
            encoder.length(key);
            encoder.out.extend_from_slice(key);
        })
    }

    pub(crate) fn key(&mut self, key: &[u8], record: RecordRef<'_>) -> bool {
        self.item(kind::KEY, |encoder| {
            let KeyMetadata { created, modified, version } = record.stamp;
            encoder.length(key);
            encoder.length(record.value);
            [created.0, modified.0, version].into_iter().for_each(|number| encoder.number(number));
            encoder.out.extend_from_slice(key);
            encoder.out.extend_from_slice(record.value);
        })
    }

    pub(crate) fn key_deleted(&mut self, key: &[u8]) -> bool {
        self.item(kind::KEY_DELETED, |encoder| {
            encoder.length(key);
            encoder.out.extend_from_slice(key);
        })
    }

    pub(crate) fn end(&mut self) -> bool {
        let (items, digest) = (self.items, self.digest);
        self.item(kind::END, |encoder| {
            encoder.number(items);
            encoder.number(digest);
        })
    }

    /// Copies an item of another snapshot.
    pub(crate) fn copy(&mut self, item: &[u8]) -> bool {
        self.item(item[0], |encoder| encoder.out.extend_from_slice(&item[1..]))
    }

    /// Returns the chunk, and begins the next one.
    pub(crate) fn take_chunk(&mut self) -> Bytes {
        let next = Encoder::new(self.items, self.digest, self.max_bytes);
        std::mem::replace(self, next).out.into()
    }

    /// The chunk, the number of items before the next chunk, and their digest.
    pub(crate) fn finish(self) -> (Bytes, u64, u64) {
        (self.out.into(), self.items, self.digest)
    }

    fn item(&mut self, kind: u8, write: impl FnOnce(&mut Self)) -> bool {
        let start = self.out.len();
        self.out.push(kind);
        write(self);
        if self.out.len() as u64 > self.max_bytes && !self.may_overflow {
            self.out.truncate(start);
            return false;
        }
        self.may_overflow = false;
        self.items += 1;
        self.digest = digest(self.digest, &self.out[start..]);
        true
    }

    fn number(&mut self, number: u64) {
        self.out.extend_from_slice(&number.to_le_bytes());
    }

    fn length(&mut self, bytes: &[u8]) {
        let length = u32::try_from(bytes.len()).expect("limits keep keys and values under 4 GiB");
        self.out.extend_from_slice(&length.to_le_bytes());
    }

    /// Writes a value in the wire encoding, preceded by its length.
    fn encoded(&mut self, what: &impl Serialize) {
        let bytes = wire::encode_opaque(what);
        self.length(&bytes);
        self.out.extend_from_slice(&bytes);
    }

    fn optional<const N: usize>(&mut self, numbers: Option<[u64; N]>) {
        self.out.push(u8::from(numbers.is_some()));
        numbers.into_iter().flatten().for_each(|number| self.number(number));
    }

    fn session_id(&mut self, id: SessionId) {
        self.number(id.slot.0);
        self.out.extend_from_slice(&id.position.to_le_bytes());
    }
}

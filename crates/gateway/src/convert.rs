//! Conversions between Synod's revisions, leases and key ranges and those in etcd's messages.

use std::num::NonZeroU64;

use bytes::Bytes;
use synod_client::rights::Access;
use synod_client::{KeyRange, KeyValue as StoredKeyValue, LeaseId};
use synod_protocol::Revision;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::message::LearnerStatus;

use crate::api::authpb::Permission;
use crate::api::authpb::permission::Type;
use crate::api::etcdserverpb::KeyValue;
use crate::error::EtcdError;

/// The value of an enum field. The generated getters would take an unknown number for the default.
pub(crate) fn parse_enum<E: TryFrom<i32>>(field: &str, number: i32) -> Result<E, EtcdError> {
    E::try_from(number)
        .map_err(|_| EtcdError::invalid(&format!("{number} is not a valid value for `{field}`")))
}

/// A revision in etcd's numbering, where an empty store is at 1.
pub fn etcd_revision(revision: Revision) -> i64 {
    i64::try_from(revision.0).unwrap_or(i64::MAX).saturating_add(1)
}

/// The revision in a request. Zero and negative numbers mean none.
pub fn parse_revision(revision: i64) -> Option<Revision> {
    u64::try_from(revision).ok()?.checked_sub(1).map(Revision)
}

/// The lease in a request. Zero means none.
pub fn parse_lease_id(id: i64) -> Option<LeaseId> {
    NonZeroU64::new(id.cast_unsigned()).map(LeaseId)
}

/// A lease id for etcd's messages. Zero means none.
pub fn etcd_lease_id(lease: Option<LeaseId>) -> i64 {
    lease.map_or(0, |lease| lease.0.get().cast_signed())
}

/// The key range in a request: one key if `end` is empty, else from `key` up to `end`. An `end` of
/// one zero byte means that the range is unbounded.
pub(crate) fn key_range(key: &Bytes, end: &Bytes) -> KeyRange {
    match &end[..] {
        [] => KeyRange::one(key.clone()),
        [0] => KeyRange { first: key.clone(), end: None },
        _ => KeyRange::range(key.clone(), end.clone()),
    }
}

/// A role's grant as etcd's `Permission`.
pub(crate) fn permission(keys: &KeyRange, access: Access) -> Permission {
    let perm_type = match access {
        Access::Read => Type::Read,
        Access::Write => Type::Write,
        Access::ReadWrite => Type::Readwrite,
    };
    let range_end = match (&keys.end, keys.single()) {
        (_, Some(_)) => Bytes::new(),
        (None, None) => Bytes::from_static(&[0]),
        (Some(end), None) => end.clone(),
    };
    Permission { perm_type: perm_type.into(), key: keys.first.clone(), range_end }
}

/// Converts a stored key into etcd's message.
pub fn key_value(StoredKeyValue { key, record }: StoredKeyValue) -> KeyValue {
    let Record { stamp: KeyMetadata { created, modified, version }, value, lease } = record;
    KeyValue {
        key,
        create_revision: etcd_revision(created),
        mod_revision: etcd_revision(modified),
        version: i64::try_from(version).unwrap_or(i64::MAX),
        value,
        lease: etcd_lease_id(lease),
    }
}

/// The inverse of [`key_value`].
pub fn stored_key_value(kv: KeyValue) -> StoredKeyValue {
    let [created, modified] =
        [kv.create_revision, kv.mod_revision].map(|it| parse_revision(it).unwrap_or_default());
    let stamp = KeyMetadata { created, modified, version: kv.version.unsigned_abs() };
    StoredKeyValue { key: kv.key, record: Record { stamp, value: kv.value, lease: parse_lease_id(kv.lease) } }
}

/// A count as the signed integer of etcd's messages.
pub fn to_i64(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Refuses a request without a key. It would otherwise name the empty key, which Synod has.
pub(crate) fn require_key(key: &[u8]) -> Result<(), EtcdError> {
    if key.is_empty() { Err(EtcdError::invalid("key is not provided")) } else { Ok(()) }
}

/// The size of etcd's database. Its alerts compare that with the quota, which counts bytes before
/// compression.
pub(crate) fn database_bytes(learner: &LearnerStatus) -> u64 {
    let charged_bytes = learner.total.as_ref().map_or(0, |quota| quota.bytes);
    learner.bytes.max(charged_bytes)
}

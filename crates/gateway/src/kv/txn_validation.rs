//! Static validation of a transaction, before any key is read. The checks and their errors follow
//! etcd's.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use synod_client::KeyRange;

use crate::api::etcdserverpb::compare::{CompareResult, CompareTarget};
use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use crate::convert::{key_range, parse_enum, require_key};
use crate::error::EtcdError;
use crate::kv::range_options::validate_range;

/// Rejects a transaction that etcd would reject. Each list of conditions or operations may have up
/// to `max_ops` entries.
pub(crate) fn validate_txn(request: &TxnRequest, max_ops: usize) -> Result<(), EtcdError> {
    validate_lists(request, max_ops)?;
    write_set(&request.success)?;
    write_set(&request.failure)?;
    Ok(())
}

/// Rejects malformed operations, and lists that are too long. The limit for a nested transaction is
/// `max_ops` minus the length of its parent's longest list. For example, if `max_ops` is 128 and
/// the parent has 100 operations, the nested lists may have 28 entries.
fn validate_lists(request: &TxnRequest, max_ops: usize) -> Result<(), EtcdError> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(remaining_ops) = max_ops.checked_sub(longest) else {
        return Err(EtcdError::invalid("too many operations in txn request"));
    };

    for compare in &request.compare {
        require_key(&compare.key)?;
        parse_enum::<CompareResult>("result", compare.result)?;
        parse_enum::<CompareTarget>("target", compare.target)?;
    }

    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestRange(range)) => validate_range(range)?,
            Some(Request::RequestPut(put)) => {
                let PutRequest { key, value, lease, ignore_value, ignore_lease, .. } = put;
                let reason = match () {
                    () if key.is_empty() => "key is not provided",
                    () if *ignore_value && !value.is_empty() => "value is provided",
                    () if *ignore_lease && *lease != 0 => "lease is provided",
                    () => continue,
                };
                return Err(EtcdError::invalid(reason));
            }
            Some(Request::RequestDeleteRange(delete)) => require_key(&delete.key)?,
            Some(Request::RequestTxn(inner)) => validate_lists(inner, remaining_ops)?,
            None => return Err(EtcdError::KeyNotFound),
        }
    }
    Ok(())
}

/// Returns the keys that a list of operations may put, and the ranges that it may delete. Rejects a
/// list that may put a key twice, or put a key in a deleted range. As in etcd, a put in a nested
/// transaction isn't checked against the deletes of later nested transactions.
fn write_set(operations: &[RequestOp]) -> Result<(BTreeSet<&Bytes>, DeletedRanges), EtcdError> {
    let duplicate_key = || EtcdError::invalid("duplicate key given in txn request");
    let (mut put, mut deleted) = (BTreeSet::new(), DeletedRanges::default());
    let requests = || operations.iter().filter_map(|operation| operation.request.as_ref());
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request {
            deleted.add(key_range(&delete.key, &delete.range_end));
        }
    }

    let is_unwritten = |put: &BTreeSet<&Bytes>, deleted: &DeletedRanges, key: &Bytes| {
        !put.contains(key) && deleted.containing(key).is_none()
    };
    for request in requests() {
        let Request::RequestTxn(inner) = request else { continue };
        let (then, otherwise) = (write_set(&inner.success)?, write_set(&inner.failure)?);
        // Only one of the two branches runs, so they may overlap each other.
        if !then.0.iter().chain(&otherwise.0).all(|key| is_unwritten(&put, &deleted, key)) {
            return Err(duplicate_key());
        }

        // Merge the smaller set into the larger one. Otherwise the keys of a deeply nested
        // transaction would be inserted again at each level of nesting.
        for mut branch in [then, otherwise] {
            if branch.0.len() + branch.1.0.len() > put.len() + deleted.0.len() {
                (branch, (put, deleted)) = ((put, deleted), branch);
            }
            put.extend(branch.0);
            branch.1.0.into_values().for_each(|keys| deleted.add(keys));
        }
    }

    for request in requests() {
        if let Request::RequestPut(PutRequest { key, .. }) = request {
            if !is_unwritten(&put, &deleted, key) {
                return Err(duplicate_key());
            }
            put.insert(key);
        }
    }
    Ok((put, deleted))
}

/// Disjoint key ranges, indexed by their first keys.
#[derive(Default)]
struct DeletedRanges(BTreeMap<Bytes, KeyRange>);

impl DeletedRanges {
    fn containing(&self, key: &Bytes) -> Option<&KeyRange> {
        self.0.range::<Bytes, _>(..=key).next_back().map(|(_, keys)| keys).filter(|keys| keys.contains(key))
    }

    /// Adds a range, and merges it with the ranges that it overlaps.
    fn add(&mut self, mut keys: KeyRange) {
        if keys.is_empty() {
            return;
        }

        keys.first = self.containing(&keys.first).unwrap_or(&keys).first.clone();
        while let Some((_, next)) =
            self.0.range::<Bytes, _>(&keys.first..).next().filter(|(first, _)| keys.contains(first))
        {
            let KeyRange { first, end } = next.clone();
            keys.end = keys.end.zip(end).map(|(one, other)| one.max(other));
            self.0.remove(&first);
        }
        self.0.insert(keys.first.clone(), keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_ranges_contain_exactly_the_keys_of_their_parts() {
        let key = |number: u32| Bytes::from(vec![number as u8]);
        for choice in 0..20 * 20 * 20 {
            let range =
                |code: u32| KeyRange { first: key(code % 4), end: (code / 4 > 0).then(|| key(code / 4)) };
            let (parts, mut all) =
                ([choice % 20, choice / 20 % 20, choice / 400].map(range), DeletedRanges::default());
            parts.iter().for_each(|keys| all.add(keys.clone()));
            for key in (0..5).map(key) {
                assert_eq!(
                    all.containing(&key).is_some(),
                    parts.iter().any(|keys| keys.contains(&key)),
                    "{parts:?}"
                );
            }
        }
    }
}

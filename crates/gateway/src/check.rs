//! What a transaction is refused for before any key is looked at.

use std::collections::BTreeSet;

use bytes::Bytes;
use synod_client::Keys;

use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use crate::convert::keys;
use crate::failed::Failed;
use crate::range;

/// Refuses what can't be done, as etcd does. A list may have `most` conditions or operations.
pub(crate) fn check(request: &TxnRequest, most: usize) -> Result<(), Failed> {
    check_lists(request, most)?;
    changed(&request.success)?;
    changed(&request.failure)?;
    Ok(())
}

/// Refuses a transaction with mistakes, or with too much in a list.
fn check_lists(request: &TxnRequest, most: usize) -> Result<(), Failed> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(rest) = most.checked_sub(longest) else {
        return Err(Failed::invalid("too many operations in txn request"));
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Failed::invalid("key is not provided"));
    }
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestRange(range)) => range::check(range)?,
            Some(Request::RequestPut(put)) => {
                let PutRequest { key, value, lease, ignore_value, ignore_lease, .. } = put;
                let mistake = match () {
                    () if key.is_empty() => "key is not provided",
                    () if *ignore_value && !value.is_empty() => "value is provided",
                    () if *ignore_lease && *lease != 0 => "lease is provided",
                    () => continue,
                };
                return Err(Failed::invalid(mistake));
            }
            Some(Request::RequestDeleteRange(delete)) if delete.key.is_empty() => {
                return Err(Failed::invalid("key is not provided"));
            }
            Some(Request::RequestDeleteRange(_)) => {}
            Some(Request::RequestTxn(inner)) => check_lists(inner, rest)?,
            None => return Err(Failed::invalid("key not found")),
        }
    }
    Ok(())
}

/// What a list of operations may put, and what it may delete. Refuses a list that may change a key
/// twice.
fn changed(operations: &[RequestOp]) -> Result<(BTreeSet<&Bytes>, Vec<Keys>), Failed> {
    let twice = || Failed::invalid("duplicate key given in txn request");
    let (mut put, mut deleted) = (BTreeSet::new(), Vec::new());
    let requests = || operations.iter().filter_map(|operation| operation.request.as_ref());
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request {
            deleted.push(keys(&delete.key, &delete.range_end));
        }
    }
    let is_free = |put: &BTreeSet<&Bytes>, deleted: &[Keys], key: &Bytes| {
        !put.contains(key) && !deleted.iter().any(|keys| keys.contains(key))
    };
    for request in requests() {
        let Request::RequestTxn(inner) = request else { continue };
        let (then, otherwise) = (changed(&inner.success)?, changed(&inner.failure)?);
        // Only one of the two is done.
        if !then.0.iter().chain(&otherwise.0).all(|key| is_free(&put, &deleted, key)) {
            return Err(twice());
        }
        put.extend(then.0.into_iter().chain(otherwise.0));
        deleted.extend(then.1.into_iter().chain(otherwise.1));
    }
    for request in requests() {
        if let Request::RequestPut(PutRequest { key, .. }) = request {
            if !is_free(&put, &deleted, key) {
                return Err(twice());
            }
            put.insert(key);
        }
    }
    Ok((put, deleted))
}

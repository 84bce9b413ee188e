//! Limits on the size of requests. They are checked before a request is decoded, so that a small
//! request can't make the gateway allocate a lot of memory (rule A8: no user can take all memory).
//!
//! Before the gateway buffers a large request, it rejects clients that have no permission for any
//! key. The cluster checks the permissions for the individual keys later.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use synod_client::txn::{MAX_TXN_DEPTH, MAX_TXN_OPS};
use tonic::Status;

use crate::error::{EtcdError, too_large};

/// The default of etcd's `--max-request-bytes`.
const DEFAULT_REQUEST_BYTES: usize = 3 << 19;
/// The allowance by which a request may exceed its base limit. The base limit is the larger of the
/// maximum value size and `DEFAULT_REQUEST_BYTES`. A request beyond this allowance is rejected
/// without being read.
const GRPC_OVERHEAD_BYTES: usize = 1 << 19;
/// A request above this size counts as large. Before buffering it, the gateway asks the cluster
/// whether the client has permission for any key. For a smaller request, that round trip isn't
/// worth its cost.
pub(crate) const LARGE_MESSAGE_BYTES: usize = 16 << 10;
/// Memory that a condition or operation takes while its transaction runs.
const ENTRY_BYTES: usize = 1 << 10;

/// Estimates the memory that an encoded transaction will take while it runs. Rejects a transaction
/// that has more operations or deeper nesting than any cluster allows.
pub(crate) fn txn_memory_bytes(txn: &[u8]) -> Result<usize, EtcdError> {
    let mut entries = 0;
    let is_within_limits = count_entries(txn, MAX_TXN_DEPTH, &mut entries);
    if is_within_limits {
        Ok(entries * ENTRY_BYTES)
    } else {
        Err(EtcdError::invalid("too many operations in txn request"))
    }
}

/// Adds the conditions and operations of an encoded transaction to `entries`, and returns whether
/// they are within the limits. In protobuf, fields 2 and 3 of a transaction hold its operations,
/// and field 4 of an operation holds a nested transaction.
fn count_entries(txn: &[u8], depth: u8, entries: &mut usize) -> bool {
    fields(txn).all(|(number, entry)| {
        *entries += 1;
        let mut inner = fields(entry).filter(|(kind, _)| matches!((number, kind), (2 | 3, 4)));
        *entries <= 2 * MAX_TXN_OPS
            && inner.all(|(_, txn)| depth > 0 && count_entries(txn, depth - 1, entries))
    })
}

/// Iterates over the length-delimited fields of a protobuf message, as pairs of field number and
/// contents. Stops at the first malformed field, where decoding would stop too.
fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let (number, kind) = decode_key(&mut rest).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                return Some((number, rest.split_off(..length)?));
            }
            skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
        }
        None
    })
}

/// The size of the largest request message that the gateway reads, if the maximum size of a value
/// is `value_limit`.
pub(crate) fn max_message_bytes(value_limit: u64) -> usize {
    DEFAULT_REQUEST_BYTES.max(value_limit as usize) + GRPC_OVERHEAD_BYTES
}

/// Rejects a message larger than `max_bytes`, with the error that other gRPC servers return.
pub(crate) fn check_length(bytes: usize, max_bytes: usize) -> Result<(), Status> {
    if bytes <= max_bytes {
        return Ok(());
    }
    Err(too_large(Status::resource_exhausted(format!(
        "grpc: received message larger than max ({bytes} vs. {max_bytes})"
    ))))
}

//! Encodes a range response that consists mostly of large values, without copying those values.
//! Each becomes a frame of its own, between frames with the other fields.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use synod_protocol::metamorphic::Cap;
use tonic::Status;

use crate::api::etcdserverpb::RangeResponse;
use crate::grpc;
use crate::kv::pagination::PAGE_BYTES;

/// A smaller value is cheaper to copy than to send as a frame.
const LARGE_VALUE_BYTES: Cap<usize> = Cap::size(64 << 10, 50..=200);
/// The field numbers of `RangeResponse::kvs` and `KeyValue::value`.
const KVS_FIELD: u32 = 2;
const VALUE_FIELD: u32 = 5;

/// The memory that `response` holds while it is sent by [`frames`], or `None` if the response
/// should be copied instead.
///
/// A value keeps the buffer in memory into which the learner's reply was read (rule I14: memory
/// stays within its limits). So everything that is copied counts twice. Two kinds of response must
/// be copied, because that buffer could be far larger than they are:
///
/// - A response of less than two pages, whose reply may share the buffer with many others.
/// - A response that ends at its limit, whose reply also has the next record.
pub(super) fn held_bytes(response: &RangeResponse) -> Option<usize> {
    let sizes = response.kvs.iter().map(|kv| kv.value.len());
    let large_bytes: usize = sizes.filter(|bytes| *bytes >= LARGE_VALUE_BYTES.get()).sum();
    if large_bytes < 2 * PAGE_BYTES.get() || response.more {
        return None;
    }

    let copied_bytes = response.encoded_len() - large_bytes;
    (copied_bytes <= large_bytes / 8).then_some(large_bytes + 2 * copied_bytes)
}

/// Encodes `response` as one gRPC message. Protobuf allows fields in any order, so the entries come
/// last in the response, and a large value comes last in its entry.
pub(super) fn frames(mut response: RangeResponse) -> Result<Vec<Bytes>, Status> {
    let kvs = std::mem::take(&mut response.kvs);
    let mut copied = grpc::encode_frame(&response, message::encoded_len_repeated(KVS_FIELD, &kvs))?.to_vec();

    let mut frames = Vec::new();
    for mut kv in kvs {
        if kv.value.len() < LARGE_VALUE_BYTES.get() {
            message::encode(KVS_FIELD, &kv, &mut copied);
            continue;
        }

        begin_field(KVS_FIELD, kv.encoded_len(), &mut copied);
        let value = std::mem::take(&mut kv.value);
        kv.encode_raw(&mut copied);
        begin_field(VALUE_FIELD, value.len(), &mut copied);
        frames.extend([Bytes::copy_from_slice(&copied), value]);
        copied.clear();
    }

    if !copied.is_empty() {
        frames.push(Bytes::copy_from_slice(&copied));
    }
    Ok(frames)
}

fn begin_field(number: u32, length: usize, bytes: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, bytes);
    encode_varint(length as u64, bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::etcdserverpb::{KeyValue, ResponseHeader};

    fn response(value_sizes: &[usize]) -> RangeResponse {
        let kv = |(number, bytes): (u8, &usize)| KeyValue {
            key: vec![b'k', number].into(),
            value: vec![number; *bytes].into(),
            create_revision: 2,
            mod_revision: 300,
            version: 4,
            lease: -5,
        };
        let kvs = Vec::from_iter((1..).zip(value_sizes).map(kv));
        let header = Some(ResponseHeader { revision: 300, ..ResponseHeader::default() });
        RangeResponse { header, count: kvs.len() as i64, kvs, more: false }
    }

    #[test]
    fn the_frames_of_a_range_decode_to_the_same_response() {
        for sizes in [&[100_000][..], &[0, 100_000, 3, 70_000, 200_000, 9], &[100_000, 0]] {
            let response = response(sizes);
            let mut bytes = frames(response.clone()).unwrap().concat()[..].into();
            let message = grpc::take_frame(&mut bytes).expect("the prefix has the wrong length");
            assert!(bytes.is_empty() && RangeResponse::decode(message) == Ok(response), "{sizes:?}");
        }
    }

    #[test]
    fn i14_a_range_is_copied_if_its_values_would_keep_much_else_in_memory() {
        assert!(held_bytes(&response(&[3_000_000, 10])).is_some_and(|bytes| bytes > 3_000_000));
        let limited = RangeResponse { more: true, ..response(&[3_000_000]) };
        assert_eq!(held_bytes(&limited), None, "I14: the record after the limit isn't counted");
        assert_eq!(held_bytes(&response(&[100_000])), None, "I14: other replies aren't counted");

        let many_small = [&[3_000_000][..], &[50_000; 10]].concat();
        assert_eq!(held_bytes(&response(&many_small)), None);
    }
}

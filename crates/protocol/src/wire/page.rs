//! Encodes and decodes a large page of a range query without copying its values.
//!
//! A frame's *head* is its encoded message. Earlier releases expect the page's keys and values
//! inside the head, so the layout can't change. Instead, each side avoids the copy as follows:
//!
//! - The sender leaves gaps in the head, and fills them with the values in a vectored write.
//! - The receiver decodes the head into borrowed types that have the same encoding, and turns the
//!   keys and values into slices of the frame.

use bytes::Bytes;
use serde::Deserialize;

use crate::codec;
use crate::command::{KeyMetadata, Record};
use crate::message::{KeyValue, QueryReply, QueryResult, RangePage, ToClient};
use crate::{LeaseId, Revision, Slot};

/// Smaller pages are copied when they are decoded. Otherwise their slices would keep alive a read
/// buffer that is many times the size of the page.
pub(super) const MIN_SHARED_BYTES: usize = 32 << 10;
/// The minimum size of a value that gets a gap. Copying a smaller value is faster than passing one
/// more slice to the kernel.
const MIN_GAP_BYTES: usize = 1 << 10;
/// The indexes of the variants [`ToClient::Seen`] and [`QueryResult::Part`].
const SEEN: u32 = 10;
const PART: u32 = 0;

/// The fields of an encoded `ToClient::Seen` that precede its page.
#[derive(Deserialize)]
struct Envelope {
    message: u32,
    id: u64,
    slot: Slot,
    result: u32,
}

/// A `RangePage` that borrows from the frame.
#[derive(Deserialize)]
struct Page<'a> {
    revision: Revision,
    count: u64,
    #[serde(borrow)]
    found: Vec<Entry<'a>>,
    next: Option<&'a [u8]>,
}

/// A `KeyValue` that borrows from the frame.
#[derive(Deserialize)]
struct Entry<'a> {
    key: &'a [u8],
    stamp: KeyMetadata,
    value: &'a [u8],
    lease: Option<LeaseId>,
}

/// Like [`encode_frame`](super::encode_frame), for the reply to query `id` with this page. Leaves
/// out the page's large values, and returns each of them with the offset in `out` at which it
/// belongs.
pub fn encode_page<'a>(
    id: u64,
    slot: Slot,
    page: &'a RangePage,
    out: &mut Vec<u8>,
) -> Vec<(usize, &'a Bytes)> {
    let RangePage { revision, count, found, next } = page;
    let start = out.len();
    out.extend_from_slice(&[0; 8]);
    codec::encode(&(SEEN, id, slot, PART, revision, count, found.len() as u64), out);

    let mut gaps = Vec::new();
    for KeyValue { key, record: Record { stamp, value, lease } } in found {
        codec::encode(&(key, stamp, value.len() as u64), out);
        if value.len() < MIN_GAP_BYTES {
            out.extend_from_slice(value);
        } else {
            gaps.push((out.len(), value));
        }
        codec::encode(lease, out);
    }
    codec::encode(next, out);

    // Fill in the frame's length and the head's length, which both include the gaps.
    let length = out.len() - start - 4 + gaps.iter().map(|(_, value)| value.len()).sum::<usize>();
    let length = u32::try_from(length).expect("chunk limits keep frames far under 4 GiB");
    out[start..start + 8].copy_from_slice([length, length - 4].map(u32::to_le_bytes).as_flattened());
    gaps
}

/// Decodes the message in this frame head. Returns `None` unless it is a well-formed page.
pub(super) fn decode_page(head: &Bytes) -> Option<ToClient> {
    let (Envelope { message: SEEN, id, slot, result: PART }, read) =
        codec::decode_borrowed_prefix(head).ok()?
    else {
        return None;
    };

    let Page { revision, count, found, next } = codec::decode_borrowed(&head[read..])?;
    let found = found.into_iter().map(|Entry { key, stamp, value, lease }| KeyValue {
        key: head.slice_ref(key),
        record: Record { stamp, value: head.slice_ref(value), lease },
    });
    let page = RangePage { revision, count, found: found.collect(), next: next.map(Bytes::copy_from_slice) };
    Some(ToClient::Seen(QueryReply { id, slot, sight: QueryResult::Part(page) }))
}

#[test]
fn a_large_page_is_decoded_alike_and_shares_its_frame() {
    let entry = |number: u64| KeyValue {
        key: vec![1; number as usize].into(),
        record: Record {
            stamp: KeyMetadata { created: Revision(2), modified: Revision(3), version: 4 },
            value: vec![5; number as usize * MIN_SHARED_BYTES].into(),
            lease: std::num::NonZeroU64::new(number).map(LeaseId),
        },
    };
    let page = RangePage {
        revision: Revision(6),
        count: 2,
        found: vec![entry(0), entry(1)],
        next: Some("z".into()),
    };
    let sent = ToClient::Seen(QueryReply { id: 7, slot: Slot(8), sight: QueryResult::Part(page) });
    let mut body = Vec::new();
    super::encode_body(&sent, &mut body, &mut |_| {});
    let body = Bytes::from(body);
    let received: ToClient = super::decode_frame(body.clone()).unwrap();
    assert_eq!(received, sent);
    assert!(!body.is_unique(), "the page is a copy");
    assert!(super::decode_frame::<ToClient>([&body[..], &[0]].concat().into()).is_err());
}

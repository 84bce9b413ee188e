//! HTTP/2 from strangers, through the gateway's filter of `:authority` headers.

use bolero::check;
use futures::FutureExt;
use hyper::http::uri::Authority;
use synod_gateway::filter_authorities;
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

use crate::corpus::fuzz;
use crate::{RANDOM_INPUTS, within};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// What comes out of the filter, if `sent` arrives in pieces of this size.
fn filter(sent: &[u8], piece: usize) -> Vec<u8> {
    let pieces = futures::stream::iter(sent.chunks(piece).map(std::io::Result::Ok));
    within(4_096 + 16 * sent.len(), || {
        let mut passed = Vec::new();
        let mut filter = filter_authorities(StreamReader::new(pieces));
        // The filter yields after many frames.
        while filter.read_to_end(&mut passed).now_or_never().transpose().unwrap().is_none() {}
        passed
    })
}

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
}

/// Bytes keep their places, and are only blanked or lose the Huffman bit, however they arrive.
#[test]
fn of_any_bytes() {
    fuzz!("headers__of_any_bytes", |bytes: &[u8]| {
        let whole = [PREFACE, &frame(HEADERS, 0, bytes)].concat();
        assert_eq!(filter(&whole, usize::MAX).len(), whole.len());

        for sent in [whole, [PREFACE, bytes].concat(), bytes.to_vec()] {
            let passed = filter(&sent, usize::MAX);
            assert!(passed.len() <= sent.len());
            assert!(sent.iter().zip(&passed).all(|(old, new)| [*old, old & 0x7f, b'~'].contains(new)));
            assert_eq!(filter(&sent, 1 + bytes.len() % 31), passed);
            assert_eq!(filter(&passed, usize::MAX), passed, "a blanked authority is valid");
        }
    });
}

/// Among any other headers, only an invalid authority changes.
#[test]
fn of_requests() {
    check!().with_iterations(RANDOM_INPUTS).with_type::<(Vec<u8>, [u8; 4], u8)>().for_each(
        |(other, letters, flags)| {
            let other = &other[..other.len().min(126)];
            let request = |authority: &[u8]| {
                let before =
                    vec![0; usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0)];
                let header = [b"\x83\x00\x01x", &[other.len() as u8][..], other].concat();
                let block = [&before[..], &header, b"\x41\x04", authority, &header].concat();
                [PREFACE, &frame(DATA, 0, b"\x41\x01#"), &frame(HEADERS, *flags, &block)].concat()
            };

            let authority = letters.map(|letter| b"ab1.:/#["[usize::from(letter % 8)]);
            let expected = if Authority::try_from(&authority[..]).is_ok() { authority } else { *b"~~~~" };
            assert_eq!(
                filter(&request(&authority), 1 + other.len()),
                request(&expected),
                "wrongly rewritten"
            );
        },
    );
}

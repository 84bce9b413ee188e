//! Tolerates clients that send an invalid `:authority` header in HTTP/2.
//!
//! etcdctl 3.4 sends `http://10.0.0.1:2379`, and etcd's Go client 3.5.0 sends `#initially=[...]`.
//! gRPC's C core sends its list of endpoints, or the path of a socket. The h2 crate rejects all of
//! these. A filter therefore scans the header blocks before h2 sees them, and overwrites each byte
//! of an invalid authority with `~`. The number of bytes stays the same, so no length field has to
//! be rewritten, either in the frame (RFC 9113, 6.2) or in HPACK, HTTP/2's header compression (RFC
//! 7541, 5 and 6).
//!
//! The filter also limits h2's memory. h2 reads all available frames before any request handler can
//! run, and needs a few hundred bytes for each. The filter therefore counts the frames, and makes
//! the connection's task yield after `FRAMES_PER_TURN` of them.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use hyper::http::uri::Authority;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

/// The byte with which an invalid authority is overwritten.
pub(crate) const BLANK: u8 = b'~';
/// The bytes with which every HTTP/2 connection begins, before its first frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// Maximum size of a frame. h2 rejects longer frames.
pub(super) const MAX_FRAME_BYTES: usize = 16 << 10;
/// After this many frames, the connection's task yields, so that the request handlers can run.
const FRAMES_PER_TURN: usize = 512;
/// Frame types.
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
/// Frame flags.
const ACK: u8 = 0x01;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// The name `:authority` as an HPACK literal, first in plain text and then Huffman-coded.
const AUTHORITY_NAMES: [&[u8]; 2] = [b":authority", b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];
/// The symbols that take 5, 6, 7 and 8 bits in HPACK's Huffman code, in the order of their codes.
const HUFFMAN_SYMBOLS: [&[u8]; 4] =
    [b"012aceiost", b" %-./3456789=A_bdfghlmnpru", b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz", b"&*,;XZ"];

/// A reader that passes on a client's bytes, with invalid authorities overwritten.
#[derive(Debug)]
pub(crate) struct AuthorityFilter<R> {
    reader: R,
    /// Received bytes that weren't passed on yet.
    bytes: BytesMut,
    /// How many of the next bytes may be passed on without scanning. `None` until the protocol is
    /// known.
    scanned: Option<usize>,
    /// The number of frames scanned since the task last yielded or waited for input.
    frames: usize,
    /// Set once the client has acknowledged the server's HTTP/2 settings.
    is_established: Arc<AtomicBool>,
    /// Set whenever bytes arrive. The keepalive check uses it as a sign of life.
    was_heard: Arc<AtomicBool>,
}

impl<R> AuthorityFilter<R> {
    pub(crate) fn new(reader: R, is_established: Arc<AtomicBool>) -> AuthorityFilter<R> {
        AuthorityFilter {
            reader,
            bytes: BytesMut::new(),
            scanned: None,
            frames: 0,
            is_established,
            was_heard: Arc::default(),
        }
    }

    /// Returns a flag that is set whenever bytes arrive from the client.
    pub(crate) fn was_heard(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.was_heard)
    }

    /// Scans the frames that have arrived, and overwrites invalid authorities in their headers.
    fn scan(&mut self) {
        let scanned = match &mut self.scanned {
            Some(scanned) => scanned,
            none if self.bytes.starts_with(PREFACE) => none.insert(PREFACE.len()),
            None if PREFACE.starts_with(&self.bytes) => return,
            // This isn't HTTP/2, so all bytes pass unscanned.
            none => none.insert(usize::MAX),
        };

        while let Some((header, rest)) =
            self.bytes.get_mut(*scanned..).and_then(|frame| frame.split_at_mut_checked(FRAME_HEADER_BYTES))
        {
            let (length, kind, flags) = ((&header[..]).get_uint(3) as usize, header[3], header[4]);
            if kind == HEADERS && length <= MAX_FRAME_BYTES {
                let Some(frame) = rest.get_mut(..length) else { return };
                blank_invalid_authority(
                    frame,
                    usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0),
                );
            } else if (kind, flags) == (SETTINGS, ACK) {
                self.is_established.store(true, Ordering::Relaxed);
            }
            *scanned += FRAME_HEADER_BYTES + length;
            self.frames += 1;
        }
    }
}

impl<R: AsyncRead + Unpin> AuthorityFilter<R> {
    /// Waits until the first bytes reveal the protocol, and returns whether it is HTTP/2.
    pub(crate) async fn is_http2(&mut self) -> io::Result<bool> {
        while self.scanned.is_none() && self.reader.read_buf(&mut self.bytes).await? > 0 {
            self.scan();
        }
        Ok(self.bytes.starts_with(PREFACE))
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for AuthorityFilter<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filter = self.get_mut();
        loop {
            if let Some(scanned @ 1..) = &mut filter.scanned
                && !filter.bytes.is_empty()
            {
                let count = filter.bytes.len().min(*scanned).min(buffer.remaining());
                buffer.put_slice(&filter.bytes[..count]);
                filter.bytes.advance(count);
                *scanned -= count;
                return Poll::Ready(Ok(()));
            }

            let frames = std::mem::take(&mut filter.frames);
            if frames >= FRAMES_PER_TURN {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }

            filter.bytes.reserve(buffer.remaining());
            if ready!(pin!(filter.reader.read_buf(&mut filter.bytes)).poll(context))? == 0 {
                return Poll::Ready(Ok(()));
            }
            filter.frames = frames;
            filter.was_heard.store(true, Ordering::Relaxed);
            filter.scan();
        }
    }
}

/// Wraps a client's byte stream in the filter that overwrites invalid `:authority` headers. This is
/// the entry point for the fuzz target.
pub fn filter_authorities(reader: impl AsyncRead + Unpin) -> impl AsyncRead + Unpin {
    AuthorityFilter::new(reader, Arc::default())
}

/// Overwrites the authority in the header block that starts at `at`, if the authority is invalid or
/// `huffman_decode` can't decode it.
fn blank_invalid_authority(headers: &mut [u8], mut at: usize) -> Option<()> {
    loop {
        // The first bits give the kind of the HPACK field, and thus the number of `bits` that
        // remain for its index. The arms below are, in order: an indexed field, a literal with
        // indexing, a table size update, and any other literal.
        let (bits, is_literal) = match headers.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = read_integer(headers, &mut at, bits)?;
        if !is_literal {
            continue;
        }

        let mut is_authority = name == AUTHORITY_INDEX;

        // Index 0 means that the header's name follows as a string. The top bit of a string's first
        // byte is set if the string is Huffman-coded.
        if name == 0 {
            let (first, length) = (at, read_integer(headers, &mut at, 7)?);
            is_authority =
                AUTHORITY_NAMES[usize::from(headers[first] >> 7)] == headers.get(at..at + length)?;
            at += length;
        }

        let (first, length) = (at, read_integer(headers, &mut at, 7)?);
        if is_authority {
            let text = headers.get(at..at + length)?;
            let text = if headers[first] < 0x80 { Some(text.to_vec()) } else { huffman_decode(text) };
            if text.is_none_or(|text| Authority::try_from(text).is_err()) {
                headers[first] &= 0x7f;
                headers[at..at + length].fill(BLANK);
            }
            return Some(());
        }
        at += length;
    }
}

/// Reads an HPACK integer whose prefix is the lowest `bits` bits of its first byte.
fn read_integer(bytes: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut next = || bytes.get(*at).map(|byte| usize::from(*byte)).inspect(|_| *at += 1);
    let full = (1 << bits) - 1;
    let mut number = next()? & full;
    if number < full {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Decodes a Huffman-coded string. Returns `None` if the string has a symbol of more than 8 bits.
/// Such symbols don't occur in host names or IPv4 addresses, but the brackets around an IPv6
/// address are among them.
fn huffman_decode(encoded: &[u8]) -> Option<Vec<u8>> {
    let (mut text, mut code, mut bits) = (Vec::new(), 0, 0_usize);
    for bit in encoded.iter().flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1)) {
        (code, bits) = (2 * code + usize::from(bit), bits + 1);
        let Some(row) = bits.checked_sub(5) else { continue };
        if let Some(symbol) = HUFFMAN_SYMBOLS.get(row)?.get(code) {
            text.push(*symbol);
            (code, bits) = (0, 0);
        } else {
            code -= HUFFMAN_SYMBOLS[row].len();
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::Empty;
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use hyper::{Request, Response};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// What `etcdctl --endpoints http://127.0.0.1:3999 endpoint status` sends, in three parts.
    const CAPTURE: [&str; 3] = [
        "505249202a20485454502f322e300d0a0d0a534d0d0a0d0a",
        "000000040000000000",
        "0000000401000000000000770104000000018386459760a924882d9dcb6571afa066a925a87510ac6e48d36a3f41909d29aee30c044eae05\
         c0b86e32fbefff5f8b1d75d0620d263d4c4d65647a8b9acac8b4c7602bb2caecff40027465864d833505b11f40899acac8b24d494f6a7f86\
         69f7df69b6ed408d25062d495875996ee5b1063d5f03332e340000050001000000010000000000",
    ];

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<u32> = hex.chars().filter_map(|digit| digit.to_digit(16)).collect();
        digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect()
    }

    /// Whether hyper accepts the call.
    async fn is_served(capture: [Vec<u8>; 3], is_filtered: bool) -> bool {
        let (mut client, server) = tokio::io::duplex(4_096);
        let (reader, writer) = tokio::io::split(server);
        let filter = AuthorityFilter {
            scanned: (!is_filtered).then_some(usize::MAX),
            ..AuthorityFilter::new(reader, Arc::default())
        };
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
        let service = service_fn(move |request: Request<Incoming>| {
            let sender = sender.clone();
            async move {
                let _sent = sender.send(request.uri().clone()).await;
                Ok::<_, Infallible>(Response::new(Empty::<bytes::Bytes>::new()))
            }
        });
        let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let serving =
            tokio::spawn(http.serve_connection(TokioIo::new(tokio::io::join(filter, writer)), service));
        for part in capture {
            client.write_all(&part).await.unwrap();
            tokio::task::yield_now().await;
        }
        let reset = async {
            let mut received = Vec::new();
            // A frame of type 3 is RST_STREAM.
            while !received.windows(9).any(|frame| frame == [0, 0, 4, 3, 0, 0, 0, 0, 1]) {
                assert!(client.read_buf(&mut received).await.unwrap() > 0);
            }
        };
        let is_served = tokio::select! {
            receiver = receiver.recv() => receiver.is_some(),
            () = reset => false,
        };
        serving.abort();
        is_served
    }

    #[test]
    fn integers_go_on_behind_a_full_prefix() {
        for (hex, bits, number) in
            [("ea", 5, 10), ("1f00", 5, 31), ("1f9a0a", 5, 1_337), ("ff808001", 7, 16_511)]
        {
            let (encoded, mut at) = (bytes(hex), 0);
            assert_eq!(read_integer(&encoded, &mut at, bits), Some(number), "{hex} is misread");
            assert_eq!(at, encoded.len());
            assert_eq!(read_integer(&encoded[..at - 1], &mut 0, bits), None);
        }
    }

    #[test]
    fn an_authority_may_have_a_literal_name() {
        assert_eq!(huffman_decode(AUTHORITY_NAMES[1]).unwrap(), AUTHORITY_NAMES[0]);
        for (name, length) in AUTHORITY_NAMES.into_iter().zip([10, 0x88]) {
            let block = |value: &[u8]| [b"\x40\x05:path\x01/\x40", &[length][..], name, &[7], value].concat();
            let mut headers = block(b"a:1,b:2");
            blank_invalid_authority(&mut headers, 0);
            assert_eq!(headers, block(b"~~~~~~~"));
        }
    }

    #[tokio::test]
    async fn a_url_is_accepted_as_authority() {
        let capture = CAPTURE.map(bytes);
        assert!(!is_served(capture.clone(), false).await, "hyper takes it by itself: this module can go");
        assert!(is_served(capture.clone(), true).await);
        // All in one piece, too.
        assert!(is_served([capture.concat(), Vec::new(), Vec::new()], true).await);
    }

    #[tokio::test]
    async fn only_invalid_authorities_change_wherever_the_input_is_split() {
        // Requests with a Huffman-coded `www.example.com`, a plain `#[x]` and a Huffman-coded `#`;
        // then data.
        let capture = |second: &str, third: &str| {
            let first = "00000f01040000000183418cf1e3c2e5f23a6ba0ab90f4ff";
            let data = "0000030001000000054101ff";
            bytes(&format!(
                "{}{first}0000070104000000038301{second}00000401040000000541{third}{data}",
                CAPTURE[0]
            ))
        };
        assert_eq!(huffman_decode(&bytes("f1e3c2e5f23a6ba0ab90f4ff")).unwrap(), b"www.example.com");
        let all = capture("04235b785d", "82ffaf");
        for cut in 0..all.len() {
            let mut received = Vec::new();
            let parts = AsyncReadExt::chain(&all[..cut], &all[cut..]);
            AuthorityFilter::new(parts, Arc::default()).read_to_end(&mut received).await.unwrap();
            assert_eq!(received, capture("047e7e7e7e", "027e7e"), "cut at {cut}");
        }
    }
}

//! Lets in callers that name something else where HTTP/2 wants a host.
//!
//! etcdctl 3.4 calls `http://10.0.0.1:2379` a host, and etcd's Go client 3.5.0 sends
//! `#initially=[...]`. hyper refuses both. So requests are looked at before hyper sees them, and
//! such a host is blanked out. Every length stays as it is (RFC 9113, 6.2; RFC 7541, 5 and 6).

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use hyper::http::uri::Authority;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

/// The letter of a host that was blanked out.
pub(crate) const BLANK: u8 = b'~';
/// What an HTTP/2 connection begins with, before its first frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD: usize = 9;
/// Most bytes of a frame. hyper refuses longer ones.
const FRAME_BYTES: usize = 16 << 10;
/// Kinds of frames.
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
/// Flags of frames.
const ACK: u8 = 0x01;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The number of the header `:authority`.
const HOST: usize = 1;
/// The letters that take 5, 6, 7 and 8 bits in HTTP/2's code for text, in the order of their codes.
const LETTERS: [&[u8]; 4] =
    [b"012aceiost", b" %-./3456789=A_bdfghlmnpru", b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz", b"&*,;XZ"];

/// What a caller says.
#[derive(Debug)]
pub(crate) struct Hosts<R> {
    reader: R,
    /// Bytes that have come and weren't passed on.
    bytes: BytesMut,
    /// So many of the next bytes need no further look. Absent until the protocol is known.
    ahead: Option<usize>,
    /// Set once the caller has agreed on HTTP/2.
    has_agreed: Arc<AtomicBool>,
}

impl<R> Hosts<R> {
    pub(crate) fn new(reader: R, has_agreed: Arc<AtomicBool>) -> Hosts<R> {
        Hosts { reader, bytes: BytesMut::new(), ahead: None, has_agreed }
    }

    /// Mends the requests that have come.
    fn look(&mut self) {
        let ahead = match &mut self.ahead {
            Some(ahead) => ahead,
            none if self.bytes.starts_with(PREFACE) => none.insert(PREFACE.len()),
            None if PREFACE.starts_with(&self.bytes) => return,
            none => none.insert(usize::MAX),
        };
        while let Some((head, rest)) =
            self.bytes.get_mut(*ahead..).and_then(|frame| frame.split_at_mut_checked(FRAME_HEAD))
        {
            let (length, kind, flags) = ((&head[..]).get_uint(3) as usize, head[3], head[4]);
            if kind == HEADERS && length <= FRAME_BYTES {
                let Some(frame) = rest.get_mut(..length) else { return };
                mend(frame, usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0));
            } else if (kind, flags) == (SETTINGS, ACK) {
                self.has_agreed.store(true, Ordering::Relaxed);
            }
            *ahead += FRAME_HEAD + length;
        }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Hosts<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let hosts = self.get_mut();
        loop {
            if let Some(ahead @ 1..) = &mut hosts.ahead
                && !hosts.bytes.is_empty()
            {
                let count = hosts.bytes.len().min(*ahead).min(buffer.remaining());
                buffer.put_slice(&hosts.bytes[..count]);
                hosts.bytes.advance(count);
                *ahead -= count;
                return Poll::Ready(Ok(()));
            }
            hosts.bytes.reserve(buffer.remaining());
            if ready!(pin!(hosts.reader.read_buf(&mut hosts.bytes)).poll(context))? == 0 {
                return Poll::Ready(Ok(()));
            }
            hosts.look();
        }
    }
}

/// Blanks out the host in the headers from `at` on, unless it is one.
fn mend(headers: &mut [u8], mut at: usize) -> Option<()> {
    loop {
        let (bits, has_text) = match headers.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = number(headers, &mut at, bits)?;
        if !has_text {
            continue;
        }
        if name == 0 {
            let length = number(headers, &mut at, 7)?;
            at += length;
        }
        let (first, length) = (at, number(headers, &mut at, 7)?);
        if name == HOST {
            let text = headers.get(at..at + length)?;
            let text = if headers[first] < 0x80 { Some(text.to_vec()) } else { decode(text) };
            if text.is_none_or(|text| Authority::try_from(text).is_err()) {
                headers[first] &= 0x7f;
                headers[at..at + length].fill(BLANK);
            }
            return Some(());
        }
        at += length;
    }
}

/// Reads a number that begins in the lowest `bits` of a byte.
fn number(bytes: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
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

/// Decodes a text. Nothing if it has rare letters, which no name has.
fn decode(coded: &[u8]) -> Option<Vec<u8>> {
    let (mut text, mut code, mut bits) = (Vec::new(), 0, 0_usize);
    for bit in coded.iter().flat_map(|byte| (0..8).rev().map(move |place| byte >> place & 1)) {
        (code, bits) = (2 * code + usize::from(bit), bits + 1);
        let Some(row) = bits.checked_sub(5) else { continue };
        if let Some(letter) = LETTERS.get(row)?.get(code) {
            text.push(*letter);
            (code, bits) = (0, 0);
        } else {
            code -= LETTERS[row].len();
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

    /// What `etcdctl --endpoints http://127.0.0.1:3999 endpoint status` says, in three parts.
    const SAID: [&str; 3] = [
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

    /// Whether hyper takes the call.
    async fn is_served(said: [Vec<u8>; 3], is_mended: bool) -> bool {
        let (mut caller, server) = tokio::io::duplex(4_096);
        let (reader, writer) = tokio::io::split(server);
        let hosts = Hosts { ahead: (!is_mended).then_some(usize::MAX), ..Hosts::new(reader, Arc::default()) };
        let (told, mut asked) = tokio::sync::mpsc::channel(1);
        let answer = service_fn(move |request: Request<Incoming>| {
            let told = told.clone();
            async move {
                let _heard = told.send(request.uri().clone()).await;
                Ok::<_, Infallible>(Response::new(Empty::<bytes::Bytes>::new()))
            }
        });
        let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let serving =
            tokio::spawn(http.serve_connection(TokioIo::new(tokio::io::join(hosts, writer)), answer));
        for part in said {
            caller.write_all(&part).await.unwrap();
            tokio::task::yield_now().await;
        }
        let reset = async {
            let mut heard = Vec::new();
            // A frame of kind 3 gives up a stream.
            while !heard.windows(9).any(|frame| frame == [0, 0, 4, 3, 0, 0, 0, 0, 1]) {
                assert!(caller.read_buf(&mut heard).await.unwrap() > 0);
            }
        };
        let is_served = tokio::select! {
            asked = asked.recv() => asked.is_some(),
            () = reset => false,
        };
        serving.abort();
        is_served
    }

    #[tokio::test]
    async fn a_whole_address_is_taken_for_a_host() {
        let said = SAID.map(bytes);
        assert!(!is_served(said.clone(), false).await, "hyper takes it by itself: this module can go");
        assert!(is_served(said.clone(), true).await);
        // All in one piece, too.
        assert!(is_served([said.concat(), Vec::new(), Vec::new()], true).await);
    }

    #[tokio::test]
    async fn nothing_else_is_changed_however_it_is_cut() {
        // Requests with `www.example.com` in code, with `#[x]`, and with `#` in code; then data.
        let said = |second: &str, third: &str| {
            let first = "00000f01040000000183418cf1e3c2e5f23a6ba0ab90f4ff";
            let data = "0000030001000000054101ff";
            bytes(&format!(
                "{}{first}0000070104000000038301{second}00000401040000000541{third}{data}",
                SAID[0]
            ))
        };
        assert_eq!(decode(&bytes("f1e3c2e5f23a6ba0ab90f4ff")).unwrap(), b"www.example.com");
        let all = said("04235b785d", "82ffaf");
        for cut in 0..all.len() {
            let mut heard = Vec::new();
            let parts = AsyncReadExt::chain(&all[..cut], &all[cut..]);
            Hosts::new(parts, Arc::default()).read_to_end(&mut heard).await.unwrap();
            assert_eq!(heard, said("047e7e7e7e", "027e7e"), "cut at {cut}");
        }
    }
}

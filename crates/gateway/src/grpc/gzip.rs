//! Decompresses gzip requests in small steps (rule A8: no user can take all time or memory). The
//! size and memory limits are checked after each step, and the task regularly yields so that its
//! thread can serve other requests.

use std::io::{self, Write};
use std::sync::Arc;

use flate2::write::MultiGzDecoder;
use tonic::Status;

use crate::context::CallContext;
use crate::limits::CallerLimiter;
use crate::limits::memory_quota::Reservation;
use crate::limits::request_size::{LARGE_MESSAGE_BYTES, check_length};

/// Maximum number of compressed bytes that are fed to the decoder in one step. The decoder outputs
/// at most 32 KiB per step.
const STEP_BYTES: usize = 1 << 10;
/// The amount of work, in bytes, after which the task yields. A step counts as `STEP_BYTES` plus
/// the size of its output, so that steps without any output count too.
const SLICE_BYTES: usize = 16 << 10;

/// Decompresses a request, and fails if the output exceeds `max_bytes`. The output counts against
/// the tenant's memory quota until the [`Reservation`] is dropped.
///
/// If `authorizer` is given, the client's permissions are checked as soon as the output exceeds
/// `LARGE_MESSAGE_BYTES`. A client that has no permission for any key is then rejected.
pub(crate) async fn decompress(
    mut compressed: &[u8],
    max_bytes: usize,
    limiter: &Arc<CallerLimiter>,
    mut authorizer: Option<&CallContext>,
) -> Result<(Vec<u8>, Reservation), Status> {
    let invalid_gzip =
        |error: io::Error| Status::invalid_argument(format!("the request is not valid gzip data: {error}"));

    let mut decoder = MultiGzDecoder::new(Vec::new());
    let mut reservation = limiter.empty_reservation();
    let mut work = 0;
    loop {
        let before = decoder.get_ref().len();
        let step = &compressed[..compressed.len().min(STEP_BYTES)];
        match step {
            [] => decoder.try_finish().map_err(invalid_gzip)?,
            step => match decoder.write(step).map_err(invalid_gzip)? {
                0 => return Err(invalid_gzip(io::ErrorKind::InvalidData.into())),
                consumed => compressed = &compressed[consumed..],
            },
        }

        let bytes = decoder.get_ref().len();
        check_length(bytes, max_bytes)?;
        if let Some(ctx) = authorizer.take_if(|_| bytes > LARGE_MESSAGE_BYTES) {
            ctx.authorize_large_request().await?;
        }
        reservation.grow(bytes - before)?;

        work += STEP_BYTES + bytes - before;
        if step.is_empty() {
            limiter.charge(work);
            return Ok((decoder.finish().map_err(invalid_gzip)?, reservation));
        }
        if work > SLICE_BYTES {
            limiter.charge(std::mem::take(&mut work));
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use flate2::write::GzEncoder;
    use futures::FutureExt;
    use synod_protocol::tuning::Tuning;
    use tonic::Code;

    use super::*;
    use crate::limits::{Caller, Limiters};

    fn compressed(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Default::default());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    /// The result, and how often the task yielded.
    fn run(compressed: &[u8], max_bytes: usize, held_bytes: u64) -> (Result<Vec<u8>, Code>, usize) {
        let limiter =
            Limiters::new(&Tuning { held_bytes, ..Tuning::default() }, u64::MAX).of(Caller::User("u".into()));
        let mut work = std::pin::pin!(decompress(compressed, max_bytes, &limiter, None));
        let (yields, result) =
            (0..).find_map(|yields| Some((yields, work.as_mut().now_or_never()?))).unwrap();
        (result.map(|(bytes, _)| bytes).map_err(|status| status.code()), yields)
    }

    #[test]
    fn a8_decompression_yields_and_stops_at_the_first_limit() {
        let (plain, all) = (vec![7; 1 << 20], 1 << 30);
        let large = compressed(&plain);
        assert!(matches!(run(&large, 1 << 20, all), (Ok(bytes), 16..) if bytes == plain));
        assert!(matches!(run(&large, 100_000, all), (Err(Code::ResourceExhausted), ..8)));
        assert!(matches!(run(&large, 1 << 20, 100_000), (Err(Code::ResourceExhausted), ..8)));
        let members = [compressed(b"a"), compressed(b"").repeat(1_000), compressed(b"b")].concat();
        assert!(matches!(run(&members, 2, all), (Ok(bytes), 50..) if bytes == b"ab"));
    }

    #[test]
    fn a_truncated_or_corrupt_request_is_refused() {
        let whole = compressed(b"hello");
        for cut in 0..whole.len() {
            assert_eq!(run(&whole[..cut], 9, 99).0, Err(Code::InvalidArgument), "cut at {cut}");
        }
        assert_eq!(run(&[&whole[..], b"no gzip follows"].concat(), 9, 99).0, Err(Code::InvalidArgument));
    }
}

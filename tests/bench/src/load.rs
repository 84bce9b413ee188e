//! A closed-loop load generator: each caller begins a call when its previous one has ended. Calls
//! are measured after a warm-up.
//!
//! Callers are tasks in the same queue as the client's own tasks. So when the client runs, it finds
//! the next calls of all callers that were just answered. The load shares its cores with the
//! measured system, so each call reads the clock only once.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use futures::future::join_all;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::case::{Case, RequestKind};
use crate::system::Service;

/// The upper bound of the latency histogram, in microseconds.
pub(crate) const MAX_LATENCY_US: u64 = 600_000_000;
/// Concurrent puts while a cluster is filled.
const FILL_CONCURRENCY: usize = 512;

/// The result of a load.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    /// Calls answered in the measured time.
    pub(crate) ok: u64,
    /// Calls that failed or have an unknown outcome, since the beginning.
    pub(crate) failed: u64,
    /// Why the first of these calls failed.
    pub(crate) first_failure: Option<String>,
    /// Length of the measured time.
    pub(crate) elapsed: Duration,
    /// Latency of each call, in microseconds.
    pub(crate) latencies: Histogram<u64>,
}

/// The 16 bytes of a key.
pub(crate) fn key(number: usize) -> Bytes {
    let mut key = *b"key-000000000000";
    let mut rest = number;
    for digit in key[4..].iter_mut().rev() {
        *digit += (rest % 10) as u8;
        rest /= 10;
    }
    Bytes::copy_from_slice(&key)
}

/// Random bytes.
pub(crate) fn value(random: &mut SmallRng, bytes: usize) -> Bytes {
    let mut value = BytesMut::with_capacity(bytes + 8);
    while value.len() < bytes {
        value.put_u64_le(random.random());
    }
    value.truncate(bytes);
    value.freeze()
}

/// Puts every key once.
///
/// # Errors
/// If a put fails.
pub(crate) async fn fill(services: &[Service], keys: usize, value_bytes: usize) -> Result<()> {
    let next = Rc::new(RefCell::new(0..keys));
    let fill = |filler: usize| {
        let (service, next) = (services[filler % services.len()].clone(), Rc::clone(&next));
        async move {
            let mut random = SmallRng::seed_from_u64(filler as u64);
            loop {
                let Some(number) = next.borrow_mut().next() else { return Ok(()) };
                service.put(key(number), value(&mut random, value_bytes)).await?;
            }
        }
    };
    let filled: Vec<Result<()>> = join_all((0..FILL_CONCURRENCY.min(keys)).map(fill)).await;
    filled.into_iter().collect()
}

struct Recorder {
    measured: Measurement,
    from: Instant,
    until: Instant,
}

/// Runs one case: `warm_up` without measuring, then `duration` with. `at_start` and `at_end` are
/// called when the measured time begins and ends.
///
/// # Errors
/// If no call was answered.
pub(crate) async fn run(
    services: &[Service],
    case: &Case,
    warm_up: Duration,
    duration: Duration,
    (mut at_start, mut at_end): (impl FnMut(), impl FnMut()),
) -> Result<Measurement> {
    let from = Instant::now() + warm_up;
    let latencies = Histogram::new_with_bounds(1, MAX_LATENCY_US, 3)?;
    let measured = Measurement { ok: 0, failed: 0, first_failure: None, elapsed: duration, latencies };
    let recorder = Arc::new(Mutex::new(Recorder { measured, from, until: from + duration }));
    let mut callers: JoinSet<()> = (0..case.in_flight)
        .map(|number| {
            let service = services[number % services.len()].clone();
            caller(service, *case, number as u64, Arc::clone(&recorder))
        })
        .collect();
    tokio::time::sleep_until(from).await;
    at_start();
    tokio::time::sleep_until(from + duration).await;
    at_end();
    while let Some(ended) = callers.join_next().await {
        ended?;
    }
    let measured = recorder.lock().measured.clone();
    ensure!(measured.ok > 0, "no request was answered: {}", measured.first_failure.unwrap_or_default());
    Ok(measured)
}

async fn caller(service: Service, case: Case, number: u64, recorder: Arc<Mutex<Recorder>>) {
    let mut random = SmallRng::seed_from_u64(number);
    let value = value(&mut random, case.value_bytes);
    let mut started_at = Instant::now();
    loop {
        let key = key(random.random_range(0..case.keys));
        let ended = match case.case {
            RequestKind::Mix if random.random_range(0..100) < 10 => service.put(key, value.clone()).await,
            RequestKind::Puts => service.put(key, value.clone()).await,
            RequestKind::Gets | RequestKind::Mix => service.get(key).await.map(|_| ()),
            RequestKind::Swaps => service.swap(key, value.clone()).await,
            RequestKind::Lists => service.list(key).await,
        };
        let now = Instant::now();
        let Recorder { measured, from, until } = &mut *recorder.lock();
        match ended {
            Ok(()) if now >= *from && now < *until => {
                measured.ok += 1;
                measured.latencies.saturating_record((now - started_at).as_micros() as u64);
            }
            Ok(()) => {}
            Err(error) => {
                measured.failed += 1;
                measured.first_failure.get_or_insert_with(|| error.to_string());
            }
        }
        if now >= *until {
            return;
        }
        started_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_its_number_in_twelve_digits() {
        for number in [0, 9, 10, 4_711, 999_999_999_999] {
            assert_eq!(key(number), format!("key-{number:012}").as_bytes());
        }
    }
}

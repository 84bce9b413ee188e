//! The rate limit on password guessing (A8).
//!
//! Each failed login is logged. After a few, the next attempt for that address and user is delayed,
//! with a linear backoff, whether its password is right or not. Other addresses and other users
//! aren't affected.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod_console::eprintln;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::error::EtcdError;
use crate::limits::{Caller, CallerLimiter};
use crate::util::lock;

/// Consecutive failures that cause no delay.
const FREE_FAILURES: u32 = 3;
/// Each further failure adds this much delay, up to [`MAX_DELAY`].
const DELAY_STEP: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(30);
/// Failures are forgotten after this long without another.
const FAILURE_TTL: Duration = Duration::from_secs(900);
/// Maximum number of tracked pairs of address and user.
const MAX_ENTRIES: usize = 4_096;
/// User names are truncated to this length for tracking and logging.
const MAX_NAME_CHARS: usize = 128;

/// The failed logins of each caller and user name.
#[derive(Debug, Default)]
pub(crate) struct LoginRateLimiter(Mutex<HashMap<(Caller, String), Arc<Attempts>>>);

#[derive(Debug)]
struct Attempts {
    /// Limits concurrent attempts, so that many of them can't share one delay.
    concurrency: Semaphore,
    /// The number of consecutive failures, and the time of the last attempt.
    failures: Mutex<(u32, Instant)>,
}

impl Attempts {
    fn failures(&self) -> (u32, Instant) {
        let (count, last) = *lock(&self.failures);
        (if last.elapsed() < FAILURE_TTL { count } else { 0 }, last)
    }
}

fn delay(failures: u32) -> Duration {
    (DELAY_STEP * failures.saturating_sub(FREE_FAILURES)).min(MAX_DELAY)
}

impl LoginRateLimiter {
    /// Runs the password check `verify` once this attempt's delay has passed, and records its
    /// result.
    pub(crate) async fn check_password(
        &self,
        limiter: &CallerLimiter,
        user: &str,
        verify: impl Future<Output = Result<bool, EtcdError>>,
    ) -> Result<bool, EtcdError> {
        let user: String = user.chars().take(MAX_NAME_CHARS).collect();
        let attempts = self.attempts((limiter.caller.clone(), user.clone()));
        let _attempt_permit = attempts.concurrency.acquire().await;
        if let (count @ FREE_FAILURES.., last) = attempts.failures() {
            tokio::time::sleep_until(last + delay(count)).await;
        }
        let _check_permit = limiter.password_checks.acquire().await;
        let is_correct = verify.await?;
        let count = if is_correct { 0 } else { attempts.failures().0.saturating_add(1) };
        *lock(&attempts.failures) = (count, Instant::now());
        if !is_correct && let Caller::Address(address) = limiter.caller {
            let delay = delay(count).as_millis();
            eprintln!(
                "synod-gateway: a login failed: wrong password for {user:?} from {address}, {count} in a row; the next try waits {delay} ms"
            );
        }
        Ok(is_correct)
    }

    fn attempts(&self, key: (Caller, String)) -> Arc<Attempts> {
        let mut entries = lock(&self.0);
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(&key) {
            // Evict the entry with the fewest failures, so that a flood of other names can't evict
            // the one under attack.
            let victim =
                entries.iter().min_by_key(|(_, attempts)| attempts.failures()).map(|(key, _)| key.clone());
            entries.remove(&victim.expect("the table is full"));
        }
        let new =
            || Attempts { concurrency: Semaphore::new(2), failures: Mutex::new((0, Instant::now())) }.into();
        Arc::clone(entries.entry(key).or_insert_with(new))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::limits::Limiters;

    #[tokio::test]
    async fn a8_wrong_passwords_slow_only_their_address_and_user() {
        let (entries, rate_limiter) = (Limiters::new(&Default::default()), LoginRateLimiter::default());
        let [attacker, other] = [1, 2].map(|last| entries.of(Caller::Address([127, 0, 0, last].into())));
        let attempts = rate_limiter.attempts((attacker.caller.clone(), "root".into()));
        for (is_correct, failures) in [(false, 1), (false, 2), (true, 0), (false, 1)] {
            rate_limiter.check_password(&attacker, "root", async { Ok(is_correct) }).await.unwrap();
            assert_eq!(attempts.failures().0, failures);
        }
        lock(&attempts.failures).0 = 1_000;
        (0..MAX_ENTRIES + 9)
            .for_each(|name| drop(rate_limiter.attempts((attacker.caller.clone(), name.to_string()))));
        assert_eq!(lock(&rate_limiter.0).len(), MAX_ENTRIES, "I14");
        let waits = |(limiter, user)| {
            rate_limiter.check_password(limiter, user, async { Ok(true) }).now_or_never().is_none()
        };
        assert_eq!(
            [(&*attacker, "root"), (&attacker, "app"), (&other, "root")].map(waits),
            [true, false, false],
            "A8: who waits"
        );
    }
}

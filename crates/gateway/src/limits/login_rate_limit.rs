//! Throttles failed logins, to slow down password guessing.
//!
//! Failures are logged, and counted for each pair of client address and user name. After more than
//! three consecutive failures, the pair's login attempts must queue, even if their passwords are
//! correct. They are checked one at a time, with a delay that grows linearly: 100 ms after 4
//! failures, and the maximum of 2 seconds after 23. Other addresses and other users aren't affected
//! (rule A8: no user can take all the time).
//!
//! Repeated attempts with the same password get special treatment:
//!
//! - A password that is known to be wrong is rejected again without waiting in the queue. Programs
//!   that keep retrying an old password therefore don't lock out other clients.
//! - A password keeps its place in the queue when its client times out and retries. The correct
//!   password therefore gets its turn even while an attacker is guessing.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use crate::error::EtcdError;
use crate::limits::{Caller, CallerLimiter};

/// The number of consecutive failures that cause no delay.
const FREE_FAILURES: u32 = 3;
/// Maximum number of concurrent checks for one address and user while there is no delay.
const FREE_CHECKS: usize = 2;
/// Each further failure adds this much delay, up to [`MAX_DELAY`].
const DELAY_STEP: Duration = Duration::from_millis(100);
/// The longest delay between two checks. etcd's clients wait five seconds for a login, which is
/// enough for two such delays.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// The failure count resets after this long without a password check.
const FAILURE_TTL: Duration = Duration::from_secs(900);
/// Maximum number of tracked pairs of address and user.
const MAX_ENTRIES: usize = 4_096;
/// How many wrong passwords are remembered for each pair of address and user. The same limit
/// applies to the remembered places in the queue.
const MAX_PASSWORDS: usize = 128;
/// User names are truncated to this length for tracking and logging.
const MAX_NAME_CHARS: usize = 128;

/// Tracks the failed logins of each pair of client address and user name.
#[derive(Debug, Default)]
pub(crate) struct LoginRateLimiter {
    entries: Mutex<HashMap<(Caller, String), Arc<Queue>>>,
    /// Computes digests of passwords with a random key, so that no password is kept in plaintext.
    hasher: RandomState,
}

/// The login attempts of one address and user. It is a watch channel, so that waiting attempts are
/// woken when it changes.
type Queue = watch::Sender<Attempts>;

#[derive(Debug)]
struct Attempts {
    /// The number of consecutive failures.
    failures: u32,
    /// When the last password check finished.
    checked_at: Instant,
    /// The digests of the latest wrong passwords.
    wrong: VecDeque<u64>,
    /// The places of the latest passwords that haven't been checked yet, as pairs of digest and
    /// place. An entry stays if its client gives up, so a retry with the same password gets its
    /// earlier place back.
    places: VecDeque<(u64, u64)>,
    /// The highest place handed out so far. A place is a ticket number, and lower numbers go first.
    last_place: u64,
    /// The places of the waiting attempts, in ascending order.
    waiting: Vec<u64>,
    /// The number of password checks in progress.
    running: usize,
}

fn push_bounded<T>(all: &mut VecDeque<T>, new: T) {
    if all.len() == MAX_PASSWORDS {
        all.pop_front();
    }
    all.push_back(new);
}

impl Attempts {
    fn failures(&self) -> u32 {
        if self.checked_at.elapsed() < FAILURE_TTL { self.failures } else { 0 }
    }

    fn delay(&self) -> Duration {
        (DELAY_STEP * self.failures().saturating_sub(FREE_FAILURES)).min(MAX_DELAY)
    }

    /// Returns the earliest time at which the attempt at `place` may begin. Returns `None` if the
    /// attempt isn't first in the queue, or too many checks are running.
    fn turn_of(&self, place: u64) -> Option<Instant> {
        let max_running = if self.delay().is_zero() { FREE_CHECKS } else { 1 };
        (self.running < max_running && self.waiting[0] == place).then(|| self.checked_at + self.delay())
    }

    /// Queues an attempt, and returns its place. Reuses the earlier place of the same password.
    fn enqueue(&mut self, digest: u64) -> u64 {
        self.last_place += 1;
        let earlier = self.places.iter().position(|(known, _)| *known == digest);
        let place =
            earlier.and_then(|index| self.places.remove(index)).map_or(self.last_place, |(_, place)| place);
        push_bounded(&mut self.places, (digest, place));
        self.waiting.insert(self.waiting.partition_point(|other| *other <= place), place);
        place
    }

    fn dequeue(&mut self, place: u64) {
        self.waiting.remove(self.waiting.partition_point(|other| *other < place));
    }

    fn record(&mut self, digest: u64, is_correct: bool) {
        self.failures = if is_correct { 0 } else { self.failures().saturating_add(1) };
        self.checked_at = Instant::now();
        if !is_correct {
            push_bounded(&mut self.wrong, digest);
        }
    }
}

/// One login attempt that is waiting or running. Dropping it lets the next attempt begin.
struct Attempt<'a> {
    queue: &'a Queue,
    /// The attempt's place in the queue, or `None` once it is running.
    place: Option<u64>,
}

impl<'a> Attempt<'a> {
    /// Waits until the password with this digest may be checked. Returns `None` if the password is
    /// known to be wrong.
    async fn begin(queue: &'a Queue, digest: u64) -> Option<Attempt<'a>> {
        let mut place = 0;
        queue.send_if_modified(|attempts| {
            place = attempts.enqueue(digest);
            false
        });
        let mut attempt = Attempt { queue, place: Some(place) };

        let mut changes = queue.subscribe();
        while !queue.borrow().wrong.contains(&digest) {
            let mut turn = None;
            let has_begun = queue.send_if_modified(|attempts| {
                turn = attempts.turn_of(place);
                let is_due = turn.is_some_and(|at| at <= Instant::now());
                if is_due {
                    attempts.dequeue(place);
                    attempts.places.retain(|(known, _)| *known != digest);
                    attempts.running += 1;
                }
                is_due
            });

            if has_begun {
                attempt.place = None;
                return Some(attempt);
            }
            // Check again when the turn is due or the queue changes, whichever comes first.
            let _ = timeout_at(turn.unwrap_or_else(|| Instant::now() + FAILURE_TTL), changes.changed()).await;
        }
        None
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.queue.send_modify(|attempts| match self.place {
            Some(place) => attempts.dequeue(place),
            None => attempts.running -= 1,
        });
    }
}

impl LoginRateLimiter {
    /// Waits for the attempt's turn, runs the password check `verify`, and records the result.
    /// `password_and_hash` is the attempted password together with the user's stored hash. Attempts
    /// with equal values count as retries of the same password. Because the stored hash is
    /// included, a wrong password is checked again once the user's password has changed.
    pub(crate) async fn check_password(
        &self,
        limiter: &CallerLimiter,
        user: &str,
        password_and_hash: impl Hash,
        verify: impl Future<Output = Result<bool, EtcdError>>,
    ) -> Result<bool, EtcdError> {
        let digest = self.hasher.hash_one(password_and_hash);
        let user: String = user.chars().take(MAX_NAME_CHARS).collect();
        let queue = self.queue((limiter.caller.clone(), user.clone()));
        let Some(_attempt) = Attempt::begin(&queue, digest).await else {
            // The password is known to be wrong. Delay the response, because some clients retry
            // without a pause.
            sleep(DELAY_STEP).await;
            return Ok(false);
        };

        let _check_permit = limiter.password_checks.acquire().await;
        let is_correct = verify.await?;
        queue.send_modify(|attempts| attempts.record(digest, is_correct));

        if !is_correct && let Caller::Address(address) = limiter.caller {
            let count = queue.borrow().failures;
            let delay = queue.borrow().delay().as_millis();
            warn!(
                ?user, %address, failures = count, delay_ms = %delay,
                "authentication failed because of a wrong password; delaying the next attempt"
            );
        }
        Ok(is_correct)
    }

    fn queue(&self, key: (Caller, String)) -> Arc<Queue> {
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(&key) {
            // Evict the entry with the fewest failures. Otherwise an attacker could reset the count
            // of the targeted user by trying many other user names.
            let rank = |attempts: &Attempts| (attempts.failures(), attempts.checked_at);
            let victim =
                entries.iter().min_by_key(|(_, queue)| rank(&queue.borrow())).map(|(key, _)| key.clone());
            entries.remove(&victim.expect("the table is full"));
        }

        let new = || Attempts {
            failures: 0,
            checked_at: Instant::now(),
            wrong: VecDeque::new(),
            places: VecDeque::new(),
            last_place: 0,
            waiting: Vec::new(),
            running: 0,
        };
        Arc::clone(entries.entry(key).or_insert_with(|| Queue::new(new()).into()))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::time::timeout;

    use super::*;
    use crate::limits::Limiters;

    #[tokio::test(start_paused = true)]
    async fn a8_wrong_passwords_slow_only_their_address_and_user() {
        let (entries, rate_limiter) =
            (Limiters::new(&Default::default(), u64::MAX), LoginRateLimiter::default());
        let [attacker, other] = [1, 2].map(|last| entries.of(Caller::Address([127, 0, 0, last].into())));
        let queue = rate_limiter.queue((attacker.caller.clone(), "root".into()));
        for (password, failures) in [(1, 1), (2, 2), (1, 2), (0, 0), (3, 1)] {
            let checked =
                rate_limiter.check_password(&attacker, "root", password, async { Ok(password == 0) });
            assert_eq!((checked.await.unwrap(), queue.borrow().failures()), (password == 0, failures));
        }
        queue.send_modify(|attempts| attempts.failures = 1_000);
        (0..MAX_ENTRIES + 9)
            .for_each(|name| drop(rate_limiter.queue((attacker.caller.clone(), name.to_string()))));
        assert_eq!(rate_limiter.entries.lock().len(), MAX_ENTRIES, "I14");
        let waits = |(limiter, user)| {
            rate_limiter.check_password(limiter, user, 0, async { Ok(true) }).now_or_never().is_none()
        };
        assert_eq!(
            [(&*attacker, "root"), (&attacker, "app"), (&other, "root")].map(waits),
            [true, false, false],
            "A8: who waits"
        );
    }

    /// Twelve workers try wrong passwords. Returns how many were checked in ten minutes, and how
    /// many logins of 5 s the right one then takes.
    async fn beside_workers(are_guessing: bool) -> (u32, u32) {
        let limiter = Limiters::new(&Default::default(), u64::MAX).of(Caller::Address([127, 0, 0, 1].into()));
        let (rate_limiter, checks) = (LoginRateLimiter::default(), Cell::new(0));
        let log_in = async |password: (u32, u32)| {
            let verify = async {
                checks.update(|count| count + 1);
                Ok(password.0 == 0)
            };
            rate_limiter.check_password(&limiter, "root", password, verify).await.unwrap()
        };
        let work = async |worker| {
            for guess in 0..u32::MAX {
                assert!(!log_in((worker, guess * u32::from(are_guessing))).await);
            }
        };
        let right = async {
            sleep(Duration::from_secs(600)).await;
            let (checked, mut logins) = (checks.get(), 1);
            while logins < 100 && timeout(Duration::from_secs(5), log_in((0, 0))).await.is_err() {
                logins += 1;
            }
            (checked, logins)
        };
        tokio::select! {
            biased;
            counts = right => counts,
            _ = join_all((1..=12).map(work)) => unreachable!(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a8_guessing_is_slow_and_the_right_password_gets_its_turn() {
        assert_eq!(beside_workers(false).await, (12, 1));
        let (checked, logins) = beside_workers(true).await;
        assert!(checked < 320 && logins <= 6, "{checked}, {logins}");
    }
}

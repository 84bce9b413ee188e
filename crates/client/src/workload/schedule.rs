//! Decides when each request of a workload is due.
//!
//! With a fixed rate, the times don't depend on the replies, and latency counts from the moment at
//! which a request was due. So the requests that an outage holds back are measured too. This is how
//! wrk2 avoids what Gil Tene calls coordinated omission.

use std::num::NonZeroU32;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

#[derive(Debug)]
pub(super) struct Schedule {
    started_at: Instant,
    /// No request begins after this time.
    pub(super) until: Instant,
    /// Requests per second. Without a rate, a request is due as soon as a client is free.
    rate: Option<NonZeroU32>,
    /// How many requests were handed out. Only the client that holds the lock sleeps, so the others
    /// don't delay a stop.
    taken: Mutex<u64>,
}

impl Schedule {
    pub(super) fn new(started_at: Instant, duration: Duration, rate: Option<NonZeroU32>) -> Schedule {
        Schedule { started_at, until: started_at + duration, rate, taken: Mutex::new(0) }
    }

    /// Waits until the next request is due, and returns that time. Returns `None` at the end.
    pub(super) async fn next(&self, should_stop: impl Fn() -> bool) -> Option<Instant> {
        let is_over = || Instant::now() >= self.until || should_stop();
        let Some(rate) = self.rate else { return (!is_over()).then(Instant::now) };

        let mut taken = self.taken.lock().await;
        if is_over() {
            return None;
        }
        let due = self.due(*taken, rate);
        if due > Instant::now() {
            sleep_until(due.min(self.until)).await;
        }
        if due >= self.until || should_stop() {
            return None;
        }
        *taken += 1;
        Some(due)
    }

    /// The times of the requests that were due before `end`, but that no client has taken.
    pub(super) async fn unsent(&self, end: Instant) -> impl Iterator<Item = Instant> {
        let taken = *self.taken.lock().await;
        (taken..).map_while(move |number| Some(self.due(number, self.rate?)).filter(|due| *due < end))
    }

    fn due(&self, number: u64, rate: NonZeroU32) -> Instant {
        self.started_at + Duration::from_secs(number) / rate.get()
    }
}

#[tokio::test(start_paused = true)]
async fn requests_stay_due_while_their_client_waits() {
    let start = Instant::now();
    let at = |millis| start + Duration::from_millis(millis);
    let schedule = Schedule::new(start, Duration::from_secs(1), NonZeroU32::new(5));
    assert_eq!(schedule.next(|| false).await, Some(at(0)));
    assert_eq!((schedule.next(|| false).await, Instant::now()), (Some(at(200)), at(200)));

    sleep_until(at(900)).await;
    assert_eq!(schedule.next(|| true).await, None);
    assert_eq!(schedule.next(|| false).await, Some(at(400)));

    sleep_until(at(1_000)).await;
    assert_eq!(schedule.next(|| false).await, None);
    assert_eq!(Vec::from_iter(schedule.unsent(at(1_000)).await), [at(600), at(800)]);
}

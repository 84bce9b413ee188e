//! One lock, contended at all entry points by callers that cancel, time out and repeat their
//! calls, while keys are deleted and leases are revoked behind the holder's back.
//!
//! Nobody may get the lock while another holder's key is untouched, and a holder whose key was
//! removed must hear of it within the documented bound, its time to live.

use std::cell::{Cell, RefCell};
use std::task::Poll;
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use synod_client::{Client, KeyValue};
use synod_import::etcd_client::EtcdClient;
use synod_supervisor::network::Conditions;
use synod_tests::DEADLINE;
use tokio::time::{sleep, timeout};

use super::gateway::grant;
use super::library::tickets;
use super::site::{HOSTS, Host, Site};
use super::waiting::{TTL_S, acquire};
use super::{End, EntryPoint, LINES, in_time, times, until};
use crate::Daemons;

const NAME: &str = "job";
/// A library call waits fewer times than this until it is in the queue and watches it.
const AWAITS: usize = 8;

/// Tracks which caller believes that it holds the lock.
struct Referee<'a> {
    operator: &'a Client,
    holder: RefCell<Option<&'static str>>,
    token: Cell<u64>,
}

impl Referee<'_> {
    /// A caller got the reply that it holds the lock, and does `work`. Returns its key.
    async fn hold(&self, entry_point: &'static str, work: impl Future<Output = ()>) -> KeyValue {
        assert_eq!(self.holder.replace(Some(entry_point)), None, "the {entry_point} holds the lock too");
        let first =
            async || self.operator.wait_queue(NAME).leader().await.unwrap().0.expect("a holder has a key");
        let token = first().await.record.stamp.created.0;
        assert!(self.token.replace(token) < token, "the token of the {entry_point} doesn't rise");
        work.await;
        let found = first().await;
        assert_eq!(found.record.stamp.created.0, token, "the key of the {entry_point} was removed");
        self.holder.take();
        found
    }

    /// Deletes a holder's key, or revokes its lease.
    async fn remove(&self, found: KeyValue, revokes: bool) {
        if revokes {
            self.operator.revoke(found.record.lease.unwrap()).await.unwrap();
        } else {
            self.operator.delete(found.key).await.unwrap();
        }
    }
}

/// Drops a future when it waits for the `awaits`th time.
async fn cancel_at<T>(awaits: usize, future: impl Future<Output = T>) -> Option<T> {
    let (mut future, mut polls) = (std::pin::pin!(future), 0);
    std::future::poll_fn(|context| {
        polls += 1;
        match future.as_mut().poll(context) {
            Poll::Pending if polls < awaits => Poll::Pending,
            Poll::Pending => Poll::Ready(None),
            Poll::Ready(done) => Poll::Ready(Some(done)),
        }
    })
    .await
}

fn moment(random: &mut StdRng) -> Duration {
    Duration::from_micros(random.random_range(0..60_000))
}

/// A caller whose every call has a lease of its own.
async fn contend(referee: &Referee<'_>, entry_point: &dyn EntryPoint, mut random: StdRng) {
    // A command waits only for a second for its revocation, which a loaded machine may miss.
    let ttl_s = if entry_point.name() == "command" { DEADLINE.as_secs() / 2 } else { TTL_S };
    for round in 0..AWAITS * times() {
        let line = *LINES.choose(&mut random).unwrap();
        let cancelled = cancel_at(1 + round % AWAITS, entry_point.hold(line, NAME, ttl_s));
        let holder = match timeout(2 * moment(&mut random), cancelled).await {
            Ok(Some(holder)) => holder,
            Ok(None) | Err(_) => in_time(entry_point.name(), entry_point.hold(line, NAME, ttl_s)).await,
        };
        let holder = holder.expect("nothing has failed");
        let found = referee.hold(entry_point.name(), sleep(moment(&mut random) / 4)).await;
        assert_eq!(found.record.stamp.created.0 + 1, holder.token);
        if random.random() {
            (holder.end)(End::GiveUp).await;
        } else {
            referee.remove(found, random.random()).await;
            let heard =
                timeout(DEADLINE.min(Duration::from_secs(ttl_s)), (holder.end)(End::HearOfLoss)).await;
            assert!(heard.is_ok(), "the {} still believes to hold the lock", entry_point.name());
        }
    }
}

/// A client of etcd that makes all its calls with one lease, at both gateways.
async fn repeat(referee: &Referee<'_>, gateways: [&EtcdClient; 2], mut random: StdRng) {
    let mut lease = grant(gateways[0], 0, TTL_S as i64).await.unwrap();
    for round in 1..=AWAITS * times() {
        let line = *LINES.choose(&mut random).unwrap();
        let mut impatient = || {
            let calls = gateways.map(|gateway| (gateway, moment(&mut random), moment(&mut random)));
            join_all(calls.map(move |(gateway, pause, call_timeout)| async move {
                sleep(pause / 4).await;
                drop(timeout(call_timeout, acquire(gateway, line, NAME, lease)).await);
            }))
        };
        let (before, during) = (impatient(), impatient());
        before.await;
        in_time("the gateway", acquire(gateways[round % 2], line, NAME, lease)).await.unwrap();
        let found = referee.hold("gateway", async { drop(during.await) }).await;
        // A cancelled call may still get the lock, so the last round ends the lease.
        let revokes = round == AWAITS * times() || random.random_ratio(1, 3);
        referee.remove(found, revokes).await;
        if revokes {
            lease = grant(gateways[0], 0, TTL_S as i64).await.unwrap();
        }
    }
}

async fn a_lock_has_one_holder_however_calls_are_cancelled_repeated_or_undone() {
    let site = Site::open(Daemons::prepare("exclusion", (1, 1, 1), "")).await;
    let (mut random, operator) = (StdRng::seed_from_u64(site.daemons.seed), &site.operator);
    let hosts = [site.host(0, DEADLINE).await, site.host(1, DEADLINE).await];
    // Each await at a gateway lasts long enough for a timeout to fall into it.
    for (host, delay_ms) in HOSTS.into_iter().zip([3, 8]) {
        site.hears(host, Conditions { delay_ms, ..Conditions::default() });
    }
    let referee = Referee { operator, holder: RefCell::default(), token: Cell::default() };
    let gateways = hosts.each_ref().map(|host| &host.gateway);
    // Alone, a caller is first at once, so that its calls are cancelled at the later awaits too.
    contend(&referee, &hosts[0].library, StdRng::from_rng(&mut random)).await;
    repeat(&referee, gateways, StdRng::from_rng(&mut random)).await;

    let entry_points = hosts.iter().flat_map(Host::entry_points).filter(|it| it.name() != "gateway");
    let own_leases = join_all(
        entry_points.map(|entry_point| contend(&referee, entry_point, StdRng::from_rng(&mut random))),
    );
    let one_lease = join_all((0..2).map(|_| repeat(&referee, gateways, StdRng::from_rng(&mut random))));
    tokio::join!(own_leases, one_lease);
    until("an empty queue", async || tickets(operator, NAME).await.is_empty().then_some(())).await;
}

in_both_programs!(a_lock_has_one_holder_however_calls_are_cancelled_repeated_or_undone);

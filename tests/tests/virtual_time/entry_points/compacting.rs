//! Traffic like that of etcd's robustness tests, at both gateways and under every kind of fault:
//! a compaction every 100 to 200 ms, and watches that begin up to 100 revisions before or after the
//! current one. Calls stay linearizable, and each watch keeps etcd's guarantees (D9, D18).

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, channel::mpsc};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use synod_client::KeyRange;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{self as api, WatchCreateRequest, WatchRequest, WatchResponse};
use synod_import::etcd_client::EtcdClient;
use tokio::time::{sleep, timeout_at};

use super::calls::{Call, Change};
use super::faults::inject_faults;
use super::site::Site;
use super::verdict::{Made, judge, now};
use super::visitors::{CALL, is_complete, last_call, prepare};
use super::{AGAIN, EntryPoint, Heard, gateway, in_time, library, until};
use crate::for_seeds;

/// What all callers share. Revisions are in etcd's numbering.
#[derive(Default)]
struct Traffic {
    is_over: Cell<bool>,
    /// Every change so far, from a watch that no compaction overtakes.
    changes: RefCell<Vec<Change>>,
    /// The highest revision of a compaction that was requested.
    compacted: Cell<i64>,
    /// How many events the watches have had, and how many watches were cancelled.
    events: Cell<usize>,
    cancelled: Cell<usize>,
}

/// One watch, and its responses, each with the highest compaction that may have preceded it.
struct Watched(WatchCreateRequest, Vec<(WatchResponse, i64)>);

#[test]
fn d9_d18_watches_keep_their_guarantees_under_compactions_whatever_fails() {
    for_seeds(async || {
        // No small caps: they would make every range a long one, which a compaction may overtake.
        let mut random = StdRng::seed_from_u64(crate::seed());
        let mut site = Site::open(prepare("compacting", &mut random)).await;
        let gateways = [site.host(0, CALL).await.gateway, site.host(1, CALL).await.gateway];
        let (traffic, operator, answered) =
            (Traffic::default(), site.operator.clone(), <[Cell<u32>; 2]>::default());
        let mut fork = |count| Vec::from_iter((0..count).map(|number| (number % 2, random.random::<u64>())));
        let (callers, watchers, compactor) = (fork(4), fork(6), fork(1)[0].1);

        let record = async {
            let mut all = operator.watch(KeyRange::prefix("k")).after(Default::default());
            while !is_complete(&traffic.changes.borrow()) {
                let next = in_time("all changes", all.next()).await.unwrap();
                traffic.changes.borrow_mut().push(library::change(next));
            }
        };
        let work = async {
            let calls = join_all(
                callers.iter().map(|(at, seed)| traffic.call(&gateways[*at], &answered[*at], *seed)),
            );
            let watches = join_all(watchers.iter().map(|(at, seed)| traffic.watch(&gateways[*at], *seed)));
            let faults = async {
                inject_faults(&mut site, &answered.each_ref().map(|count| ("gateway", count)), &mut random)
                    .await;
                let has_both = || traffic.events.get() > 0 && traffic.cancelled.get() > 0;
                until("an event and a compacted watch", async || has_both().then_some(())).await;
                traffic.is_over.set(true);
            };
            let (calls, watches, ..) =
                tokio::join!(calls, watches, faults, traffic.compact(&gateways, compactor));
            (Vec::from_iter(calls.into_iter().flatten().chain([last_call(&operator).await])), watches)
        };
        let ((calls, watches), ()) = tokio::join!(work, record);

        let (changes, watches) = (traffic.changes.take(), Vec::from_iter(watches.into_iter().flatten()));
        let (events, cancelled) = (traffic.events.get(), traffic.cancelled.get());
        println!(
            "{} calls, {} watches with {events} events; {cancelled} compacted",
            calls.len(),
            watches.len()
        );
        judge(calls, &changes).unwrap_or_else(|why| panic!("{why}"));
        watches.into_iter().for_each(|watched| watched.check(&changes));
    });
}

impl Traffic {
    fn revision(&self) -> i64 {
        self.changes.borrow().last().map_or(1, |last| last.revision as i64 + 1)
    }

    async fn call(&self, etcd: &EtcdClient, answered: &Cell<u32>, seed: u64) -> Vec<Made> {
        let (mut random, mut calls) = (StdRng::seed_from_u64(seed), Vec::new());
        while !self.is_over.get() {
            // All calls read the current revision, so none may fail as compacted.
            let (call, began) = (Call::draw(&mut random, &format!("{seed:x}-{}", calls.len()), 0), now());
            let answer = in_time("a call to end", etcd.call(&call)).await;
            answered.update(|count| count + u32::from(answer.is_ok()));
            calls.push(Made { entry_point: "gateway", call, began, ended: now(), answer });
            sleep(Duration::from_millis(random.random_range(0..30))).await;
        }
        calls
    }

    async fn compact(&self, gateways: &[EtcdClient; 2], seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        while !self.is_over.get() {
            sleep(Duration::from_millis(random.random_range(100..200))).await;
            // The recording may be in the middle of its last revision.
            let revision =
                self.revision() - if random.random_bool(0.5) { 1 } else { random.random_range(1..60) };
            self.compacted.update(|compacted| compacted.max(revision));
            let (etcd, request) = (
                gateways[random.random_range(0..2)].clone(),
                api::CompactionRequest { revision, physical: false },
            );
            tokio::spawn(async move { drop(etcd.unary::<_, ()>("/etcdserverpb.KV/Compact", request).await) });
        }
    }

    /// Opens one watch after the other, each for a moment.
    async fn watch(&self, etcd: &EtcdClient, seed: u64) -> Vec<Watched> {
        let (mut random, mut all) = (StdRng::seed_from_u64(seed), Vec::new());
        while !self.is_over.get() {
            let spread = if random.random_bool(0.5) { 100 } else { 5 };
            let create = WatchCreateRequest {
                key: format!("k{}", random.random_range(0..4)).into(),
                range_end: ["", "k6", "l"][random.random_range(0..3)].into(),
                start_revision: (self.revision() + random.random_range(-spread..=spread)).max(1),
                prev_kv: random.random(),
                ..Default::default()
            };
            let (send, requests) = mpsc::unbounded();
            let _open = send.unbounded_send(RequestUnion::CreateRequest(create.clone()));
            let requests = requests.map(|request| WatchRequest { request_union: Some(request) });
            let (mut responses, length) =
                (Vec::new(), Duration::from_millis(random.random_range(100..1_500)));
            let listen = async {
                let mut stream = etcd.stream("/etcdserverpb.Watch/Watch", requests).await.ok()?;
                while responses.last().is_none_or(|(last, _): &(WatchResponse, _)| !last.canceled) {
                    responses.push((stream.message().await.ok()??, self.compacted.get()));
                    if random.random_bool(0.4) {
                        let _open = send.unbounded_send(RequestUnion::ProgressRequest(Default::default()));
                    }
                }
                Some(())
            };
            let _or_ended = timeout_at(tokio::time::Instant::now() + length, listen).await;
            for (response, _) in &responses {
                self.events.update(|count| count + response.events.len());
                self.cancelled.update(|count| count + usize::from(response.canceled));
            }
            all.push(Watched(create, responses));
            sleep(AGAIN).await;
        }
        all
    }
}

impl Watched {
    fn check(self, all: &[Change]) {
        let Watched(create, responses) = self;
        let is_watched = |key: &[u8]| match create.range_end.is_empty() {
            true => key == create.key,
            false => (&create.key[..]..&create.range_end[..]).contains(&key),
        };
        let revision = |change: &Change| change.revision as i64 + 1;
        let right =
            all.iter().filter(|it| is_watched(it.key.as_bytes()) && revision(it) >= create.start_revision);
        // `complete` is the revision after which the client would resume.
        let (mut right, mut complete) = (right.peekable(), create.start_revision - 1);
        for (response, compacted) in responses {
            let context = format!("{create:?} is complete up to {complete}, and gets {response:?}");
            if response.canceled {
                assert!(response.compact_revision > complete + 1, "D9: cancelled without need: {context}");
                continue;
            }
            for event in response.events {
                let Heard::Change(heard) = gateway::change(event) else { unreachable!() };
                let mut right =
                    right.next().unwrap_or_else(|| panic!("D18: no such change: {context}")).clone();
                let may_be_compacted = heard.before.is_none() && revision(&right) <= compacted;
                right.before.take_if(|_| !create.prev_kv || may_be_compacted);
                assert_eq!(heard, right, "D18: {context}");
            }
            if !response.created && !response.fragment {
                let reported = response.header.unwrap().revision;
                assert!(reported >= complete, "D18: it goes back: {context}");
                assert!(
                    right.peek().is_none_or(|next| revision(next) > reported),
                    "D18: it skips: {context}"
                );
                complete = reported;
            }
        }
    }
}

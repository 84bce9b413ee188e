//! The calls of Kubernetes' API server, while a leader, a learner and a gateway are killed: changes
//! under conditions, lists in pages, a watch with progress requests, compaction, and events that
//! expire with a shared lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use prost::Message;
use synod_gateway::api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use synod_gateway::api::etcdserverpb::event::EventType;
use synod_gateway::api::etcdserverpb::request_op::Request;
use synod_gateway::api::etcdserverpb::response_op::Response;
use synod_gateway::api::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, KeyValue, LeaseGrantRequest, LeaseGrantResponse,
    PutRequest, RangeRequest, RangeResponse, RequestOp, StatusRequest, StatusResponse, TxnRequest,
    TxnResponse, WatchCreateRequest,
};
use synod_import::etcd_client::EtcdClient;
use synod_protocol::LearnerId;
use synod_tests::DEADLINE;
use tokio::time::timeout;

use super::server::Gateway;
use crate::{Daemons, for_seeds};

const OBJECTS: usize = 5;
const WRITERS: usize = 4;
/// Changes that each writer makes at least.
const MIN_CHANGES: u64 = 50;
/// Keys with one lease.
const EXPIRING: usize = 20;
const PREFIX: &str = "/registry/";
const LAST: &str = "/registry/z";
/// Counts the compactions.
const COMPACTED: &str = "compact_rev_key";

/// An API server. It goes on at the next gateway when one fails.
#[derive(Clone)]
struct Api {
    gateways: Vec<EtcdClient>,
    at: usize,
}

impl Api {
    /// Nothing if nobody knows whether it was done.
    async fn try_ask<Q, A>(&mut self, path: &'static str, ask: Q) -> Option<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let answer = self.gateways[self.at].unary(path, ask).await;
        if answer.is_err() {
            self.at = (self.at + 1) % self.gateways.len();
        }
        answer.ok()
    }

    /// Asks until there is an answer: for calls that may be made twice.
    async fn ask<Q, A>(&mut self, path: &'static str, ask: Q) -> A
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let asking = async {
            loop {
                if let Some(answer) = self.try_ask(path, ask.clone()).await {
                    return answer;
                }
                tokio::task::yield_now().await;
            }
        };
        timeout(DEADLINE, asking).await.unwrap_or_else(|_| panic!("nobody answers {path}"))
    }

    async fn get(&mut self, key: &str) -> Option<KeyValue> {
        let request = RangeRequest { key: key.to_string().into(), limit: 1, ..Default::default() };
        self.ask::<_, RangeResponse>("/etcdserverpb.KV/Range", request).await.kvs.into_iter().next()
    }

    /// All objects as they were at a revision, in pages.
    async fn list(&mut self, revision: i64) -> BTreeMap<Bytes, KeyValue> {
        let mut all = BTreeMap::new();
        let mut key = Bytes::from_static(PREFIX.as_bytes());
        loop {
            let request = RangeRequest {
                key,
                range_end: "/registry0".into(),
                revision,
                limit: 7,
                ..Default::default()
            };
            let page: RangeResponse = self.ask("/etcdserverpb.KV/Range", request).await;
            assert!(page.header.unwrap().revision >= revision);
            let is_last = page.kvs.len() as i64 == page.count;
            assert_eq!(page.more, !is_last, "count has all that is left");
            all.extend(page.kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
            if is_last {
                return all;
            }
            let last = all.keys().next_back().expect("a page that isn't the last has keys");
            key = [last, &b"\0"[..]].concat().into();
        }
    }

    /// Puts if the condition holds, otherwise reads. Returns the key as it was found then.
    async fn put_if(&mut self, condition: Compare, put: PutRequest) -> Option<Result<i64, Option<KeyValue>>> {
        let range = RangeRequest { key: put.key.clone(), ..Default::default() };
        let only = |request| vec![RequestOp { request: Some(request) }];
        let txn = TxnRequest {
            compare: vec![condition],
            success: only(Request::RequestPut(put)),
            failure: only(Request::RequestRange(range)),
        };
        let answer: TxnResponse = self.try_ask("/etcdserverpb.KV/Txn", txn).await?;
        let revision = answer.header.unwrap().revision;
        match answer.responses.into_iter().next().and_then(|one| one.response) {
            Some(Response::ResponsePut(_)) if answer.succeeded => Some(Ok(revision)),
            Some(Response::ResponseRange(range)) => Some(Err(range.kvs.into_iter().next())),
            other => panic!("{other:?} isn't what was asked"),
        }
    }
}

fn equal(key: &str, target: CompareTarget, to: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_string().into(),
        target_union: Some(to),
        ..Default::default()
    }
}

/// How often each writer has changed an object: that is its value.
fn counts(kv: Option<&KeyValue>) -> Vec<u64> {
    kv.map_or_else(|| vec![0; WRITERS], |kv| serde_json::from_slice(&kv.value).unwrap())
}

/// Changes objects until it is told to end. Returns how often.
async fn write(mut api: Api, writer: usize, is_over: Arc<AtomicBool>) -> u64 {
    let mut done = 0;
    while done < MIN_CHANGES || !is_over.load(Ordering::Relaxed) {
        let key = format!("{PREFIX}pods/{}", (done as usize + writer) % OBJECTS);
        let mut known = api.get(&key).await;
        let goal = counts(known.as_ref())[writer] + 1;
        // A change counts once it is stored, whichever reply has shown it.
        while counts(known.as_ref())[writer] < goal {
            let mut new = counts(known.as_ref());
            new[writer] = goal;
            let revision = known.as_ref().map_or(0, |kv| kv.mod_revision);
            let value = serde_json::to_vec(&new).unwrap().into();
            let put = PutRequest { key: key.clone().into(), value, ..Default::default() };
            let unchanged = equal(&key, CompareTarget::Mod, TargetUnion::ModRevision(revision));
            match api.put_if(unchanged, put).await {
                Some(Ok(_)) => {
                    // Every gateway's next reply must include this change.
                    api.at = (api.at + 1) % api.gateways.len();
                    known = api.get(&key).await;
                    assert!(counts(known.as_ref())[writer] >= goal, "an acknowledged change isn't seen");
                }
                Some(Err(found)) => known = found,
                None => known = api.get(&key).await,
            }
        }
        done += 1;
    }
    done
}

/// Follows all changes from a revision on, and checks each. Returns the objects in the end, and how
/// many expired together.
async fn follow(mut api: Api, mut revision: i64) -> (BTreeMap<Bytes, KeyValue>, usize) {
    let (mut all, mut expired, mut compactions) = (BTreeMap::new(), 0, 0);
    loop {
        let create = WatchCreateRequest {
            key: PREFIX.into(),
            range_end: "/registry0".into(),
            start_revision: revision + 1,
            prev_kv: true,
            ..Default::default()
        };
        let Ok(mut changes) = api.gateways[api.at].watch(create).await else {
            api.at = (api.at + 1) % api.gateways.len();
            continue;
        };
        // The first reply has the present revision, and earlier changes follow.
        assert!(changes.next().await.unwrap().is_none_or(|answer| answer.created));
        while let Some(answer) = changes.next().await.unwrap() {
            let reported = answer.header.unwrap().revision;
            // What comes after the progress must come without another request.
            if !answer.events.is_empty() {
                changes.request_progress();
            }
            // Everything up to there was delivered, also if the connection breaks now.
            let earlier = std::mem::replace(&mut revision, reported);
            for event in answer.events {
                let kv = event.kv.as_ref().unwrap();
                assert!(kv.mod_revision > earlier, "a change comes twice, or too late");
                assert_eq!(event.prev_kv.as_ref(), all.get(&kv.key), "what was there before {kv:?}");
                if event.r#type() == EventType::Delete {
                    expired += 1;
                    all.remove(&kv.key);
                } else {
                    all.insert(kv.key.clone(), kv.clone());
                }
            }
            if answer.watch_id == -1 {
                // So a list from then is the same.
                assert!(reported >= earlier);
                assert!(api.list(revision).await == all, "what was heard isn't what was there at {revision}");
                compactions = compact(&mut api, compactions, revision).await;
            }
            if all.contains_key(LAST.as_bytes()) && expired > 0 {
                return (all, expired);
            }
        }
        api.at = (api.at + 1) % api.gateways.len();
    }
}

/// Compacts as API servers do: only the one that counts further may.
async fn compact(api: &mut Api, count: i64, revision: i64) -> i64 {
    let put = PutRequest { key: COMPACTED.into(), value: revision.to_string().into(), ..Default::default() };
    let is_next = equal(COMPACTED, CompareTarget::Version, TargetUnion::Version(count));
    match api.put_if(is_next, put).await {
        Some(Ok(_)) => {
            let request = CompactionRequest { revision, physical: false };
            // It may have been done though the gateway was killed.
            let _done: Option<CompactionResponse> = api.try_ask("/etcdserverpb.KV/Compact", request).await;
            count + 1
        }
        Some(Err(found)) => found.map_or(0, |kv| kv.version),
        None => count,
    }
}

#[test]
fn kubernetes_loses_nothing_while_processes_are_killed() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("kube", (3, 2, 3)).await;
        let mut gateways = futures::future::join_all((0..3).map(|_| Gateway::start(&daemons))).await;
        let mut api = Api { gateways: Vec::new(), at: 0 };
        for gateway in &gateways {
            api.gateways.push(EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap());
        }
        let begin = api.ask::<_, RangeResponse>(
            "/etcdserverpb.KV/Range",
            RangeRequest { key: "x".into(), ..Default::default() },
        );
        let begin = begin.await.header.unwrap().revision;
        let follower = tokio::spawn(follow(api.clone(), begin));
        let grant = LeaseGrantRequest { ttl: 2, id: 0 };
        let LeaseGrantResponse { id, .. } = api.ask("/etcdserverpb.Lease/LeaseGrant", grant).await;
        let event = |number: usize| {
            let put = PutRequest {
                key: format!("{PREFIX}events/{number}").into(),
                lease: id,
                ..Default::default()
            };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let events = TxnRequest { success: (0..EXPIRING).map(event).collect(), ..Default::default() };
        api.ask::<_, TxnResponse>("/etcdserverpb.KV/Txn", events).await;
        let is_over = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let mut api = api.clone();
                api.at = writer % api.gateways.len();
                tokio::spawn(write(api, writer, Arc::clone(&is_over)))
            })
            .collect();

        let (leader, _) = daemons.wait_for_leader().await;
        daemons.kill(leader);
        daemons.wait_for_leader().await;
        daemons.start(leader);
        drop(gateways.remove(0));
        daemons.kill(LearnerId(1));
        daemons.start(LearnerId(1));
        daemons.wait_until_serving().await;
        is_over.store(true, Ordering::Relaxed);

        let mut done = Vec::new();
        for writer in writers {
            done.push(writer.await.unwrap());
        }
        let last = PutRequest { key: LAST.into(), ..Default::default() };
        api.at = 1;
        api.ask::<_, synod_gateway::api::etcdserverpb::PutResponse>("/etcdserverpb.KV/Put", last).await;
        let status: StatusResponse = api.ask("/etcdserverpb.Maintenance/Status", StatusRequest {}).await;
        assert!(status.db_size > 0, "{status:?}");
        let (heard, expired) = timeout(DEADLINE, follower).await.expect("the watch delivers all").unwrap();
        assert_eq!(expired, EXPIRING, "events that expired");
        let objects: Vec<_> = heard.values().filter(|kv| kv.key.starts_with(b"/registry/pods/")).collect();
        let sums: Vec<u64> =
            (0..WRITERS).map(|writer| objects.iter().map(|kv| counts(Some(kv))[writer]).sum()).collect();
        assert_eq!(sums, done, "changes of each writer");
    });
}

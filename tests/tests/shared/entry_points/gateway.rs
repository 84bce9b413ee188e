//! A gateway as an entry point, called in gRPC.

use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use futures::stream::{self, LocalBoxStream};
use futures::{FutureExt, StreamExt, TryFutureExt};
use synod_gateway::api::etcdserverpb::compare::{CompareResult, TargetUnion};
use synod_gateway::api::etcdserverpb::event::EventType;
use synod_gateway::api::etcdserverpb::range_request::SortOrder;
use synod_gateway::api::etcdserverpb::request_op::Request;
use synod_gateway::api::etcdserverpb::response_op::Response;
use synod_gateway::api::{etcdserverpb as api, v3electionpb as election, v3lockpb as lock};
use synod_import::etcd_client::EtcdClient;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::calls::{Answer, Call, Change, Entry, Span, Unanswered};
use super::{AGAIN, End, EntryPoint, Heard, Hold, Line, text};

const RANGE: &str = "/etcdserverpb.KV/Range";

impl EntryPoint for EtcdClient {
    fn name(&self) -> &'static str {
        "gateway"
    }

    fn call<'a>(&'a self, call: &'a Call) -> LocalBoxFuture<'a, Result<Answer, Unanswered>> {
        Box::pin(answer(self, call.clone()).map_err(move |error| {
            let status: Status = error.downcast().unwrap();
            match (status.code(), status.message().strip_prefix("etcdserver: ")) {
                (Code::PermissionDenied, _) => Unanswered::Denied,
                (_, Some("no leader" | "too many requests")) => Unanswered::Failed,
                (_, Some("request timed out") | None) => Unanswered::Unknown,
                _ => panic!("{call:?}: {status}"),
            }
        }))
    }

    fn watch(&self, keys: Span, after: u64) -> LocalBoxStream<'_, Heard> {
        let (key, range_end, start_revision) = (keys.start.into(), keys.end.into(), after as i64 + 2);
        let create =
            api::WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
        let parts = self.watch(create).map(|changes| {
            stream::unfold(changes.ok(), async |changes| {
                let mut changes = changes?;
                let reply = changes.next().await.ok()??;
                if !reply.events.is_empty() {
                    changes.request_progress();
                }
                let upto = (!reply.created && !reply.fragment).then(|| Heard::Upto(revision(reply.header)));
                Some((stream::iter(reply.events.into_iter().map(change).chain(upto)), Some(changes)))
            })
        });
        parts.flatten_stream().flatten().boxed_local()
    }

    fn hold<'a>(&'a self, line: Line, name: &'a str, ttl_s: u64) -> LocalBoxFuture<'a, Option<Hold>> {
        Box::pin(async move {
            let (lease, name) = (grant(self, 0, ttl_s as i64).await.ok()?, name.to_string().into());
            let (mut renewing, etcd) = (JoinSet::new(), self.clone());
            renewing.spawn(renew(self.clone(), lease, Duration::from_secs(ttl_s) / 4));
            let (created, give_up) = if line == Line::Lock {
                let lock::LockResponse { key, .. } =
                    self.unary("/v3lockpb.Lock/Lock", lock::LockRequest { name, lease }).await.ok()?;
                let created = self.call(&Call::Get(text(&key))).await.ok()?.found?.pop()?.created + 1;
                (created, async move { etcd.unary::<_, ()>("/v3lockpb.Lock/Unlock", lock::UnlockRequest { key }).await }.boxed_local())
            } else {
                let campaign = election::CampaignRequest { name, lease, value: "me".into() };
                let election::CampaignResponse { leader, .. } =
                    self.unary("/v3electionpb.Election/Campaign", campaign).await.ok()?;
                let (created, resign) =
                    (leader.as_ref().unwrap().rev as u64, election::ResignRequest { leader });
                (
                    created,
                    async move { etcd.unary("/v3electionpb.Election/Resign", resign).await }.boxed_local(),
                )
            };
            let end = |end| match end {
                End::GiveUp => give_up.map(drop).boxed_local(),
                End::HearOfLoss => renewing.join_all().map(drop).boxed_local(),
            };
            Some(Hold { token: created, end: Box::new(end) })
        })
    }
}

pub(super) async fn grant(etcd: &EtcdClient, id: i64, ttl: i64) -> Result<i64> {
    let granted: api::LeaseGrantResponse =
        etcd.unary("/etcdserverpb.Lease/LeaseGrant", api::LeaseGrantRequest { id, ttl }).await?;
    Ok(granted.id)
}

/// One stream of renewals.
pub(super) fn renewals(etcd: &EtcdClient) -> Renewals {
    let (ask, asked) = futures::channel::mpsc::unbounded();
    let etcd = etcd.clone();
    let answers = async move { etcd.stream("/etcdserverpb.Lease/LeaseKeepAlive", asked).await.ok() };
    Renewals { ask, answers: answers.map(stream::iter).flatten_stream().flatten().boxed() }
}

pub(super) struct Renewals {
    ask: futures::channel::mpsc::UnboundedSender<api::LeaseKeepAliveRequest>,
    answers: stream::BoxStream<'static, Result<api::LeaseKeepAliveResponse, Status>>,
}

impl Renewals {
    /// The lease's time to live. Nothing if the stream has broken.
    pub(super) async fn renew(&mut self, id: i64) -> Option<i64> {
        self.ask.unbounded_send(api::LeaseKeepAliveRequest { id }).ok()?;
        Some(self.answers.next().await?.ok()?.ttl)
    }
}

/// Renews a lease until it is said to have ended.
async fn renew(etcd: EtcdClient, lease: i64, pause: Duration) {
    let mut stream = renewals(&etcd);
    loop {
        match stream.renew(lease).await {
            Some(0) => return,
            Some(_) => tokio::time::sleep(pause).await,
            None => {
                tokio::time::sleep(AGAIN).await;
                stream = renewals(&etcd);
            }
        }
    }
}

async fn answer(etcd: &EtcdClient, call: Call) -> Result<Answer> {
    let put = |key: String, value: String| api::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    };
    let delete = |keys: Span| api::DeleteRangeRequest {
        key: keys.start.into(),
        range_end: keys.end.into(),
        prev_kv: false,
    };
    let range = |keys: Span| api::RangeRequest {
        key: keys.start.into(),
        range_end: keys.end.into(),
        ..Default::default()
    };
    let found = |reply: api::RangeResponse| Answer {
        changed: None,
        as_of: Some(revision(reply.header)),
        count: Some(reply.count as u64),
        found: Some(reply.kvs.into_iter().map(entry).collect()),
    };
    Ok(match call {
        Call::Put(key, value) => {
            let reply: api::PutResponse = etcd.unary("/etcdserverpb.KV/Put", put(key, value)).await?;
            Answer { changed: Some(revision(reply.header)), ..Answer::default() }
        }
        Call::Delete(key) => {
            let reply: api::DeleteRangeResponse =
                etcd.unary("/etcdserverpb.KV/DeleteRange", delete(key..String::new())).await?;
            let as_of = Some(revision(reply.header));
            Answer { changed: as_of.filter(|_| reply.deleted == 1), as_of, ..Answer::default() }
        }
        Call::Txn { key, below, value, clear, read } => {
            let (result, target_union) =
                (CompareResult::Less.into(), Some(TargetUnion::Version(below as i64)));
            let compare =
                vec![api::Compare { key: key.clone().into(), result, target_union, ..Default::default() }];
            let steps = [
                Request::RequestDeleteRange(delete(clear)),
                Request::RequestPut(put(key, value)),
                Request::RequestRange(range(read)),
            ];
            let steps = steps.map(|step| api::RequestOp { request: Some(step) });
            let txn = api::TxnRequest { compare, failure: steps[2..].into(), success: steps.into() };
            let mut reply: api::TxnResponse = etcd.unary("/etcdserverpb.KV/Txn", txn).await?;
            let Some(Response::ResponseRange(read)) = reply.responses.pop().unwrap().response else {
                panic!("it has read nothing")
            };
            Answer { changed: reply.succeeded.then(|| revision(reply.header)), ..found(read) }
        }
        Call::Get(key) => found(etcd.unary(RANGE, range(key..String::new())).await?),
        Call::List { keys, limit, reverse, at } => {
            let (limit, revision) = (limit.unwrap_or(0) as i64, at.map_or(0, |at| at as i64 + 1));
            let sort_order = if reverse { SortOrder::Descend } else { SortOrder::None }.into();
            let reply: api::RangeResponse =
                etcd.unary(RANGE, api::RangeRequest { limit, revision, sort_order, ..range(keys) }).await?;
            assert_eq!(reply.more, reply.count > reply.kvs.len() as i64, "{reply:?}");
            found(reply)
        }
        Call::Count(keys) => Answer {
            found: None,
            ..found(etcd.unary(RANGE, api::RangeRequest { count_only: true, ..range(keys) }).await?)
        },
    })
}

fn revision(header: Option<api::ResponseHeader>) -> u64 {
    header.unwrap().revision as u64 - 1
}

fn entry(kv: api::KeyValue) -> Entry {
    let (created, modified) = (kv.create_revision as u64 - 1, kv.mod_revision as u64 - 1);
    Entry { key: text(&kv.key), value: text(&kv.value), created, modified, version: kv.version as u64 }
}

pub(super) fn change(event: api::Event) -> Heard {
    let (is_put, kv) = (event.r#type() == EventType::Put, event.kv.unwrap());
    let (before, after) = (event.prev_kv.map(|kv| text(&kv.value)), is_put.then(|| text(&kv.value)));
    Heard::Change(Change { revision: kv.mod_revision as u64 - 1, key: text(&kv.key), before, after })
}

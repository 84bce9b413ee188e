//! The workloads of the request-cost experiment, which measures how a request's CPU time grows with
//! a size `n`, such as the number of keys. A workload is called a *shape*. Its function prepares a
//! new single-member cluster for the size `n`, and then measures one kind of request.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::{LocalBoxFuture, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use synod_gateway::api::authpb::UserAddOptions;
use synod_gateway::api::etcdserverpb::range_request::{SortOrder, SortTarget};
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{
    AuthRoleAddRequest, AuthUserAddRequest, CompactionRequest, Compare, DefragmentRequest,
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
    RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse, compare,
};
use synod_gateway::api::v3lockpb::{LockRequest, UnlockRequest};
use tonic::Streaming;

use super::member::{Cost, Member};
use super::requests::{Op, Request, count, delete, first, get, grant, key, list, put, txn, watch};

/// The prefix of the keys that the measured requests access.
const KEYS: &str = "/keys/";
const LEASE: i64 = 1;

pub(super) struct Shape {
    pub(super) name: &'static str,
    /// The smaller of the two sizes that are measured.
    pub(super) n: usize,
    /// What `n` counts.
    pub(super) unit: &'static str,
    pub(super) run: for<'a> fn(&'a Member, usize) -> LocalBoxFuture<'a, Result<Cost>>,
}

/// Builds the list of shapes. Each row has a name, the size `n` with its unit, and a function call.
/// The function receives the member and the size, followed by the arguments that are written in the
/// row.
macro_rules! shapes {
    ($($name:literal, $n:literal $unit:literal => $run:ident($($argument:expr),*);)*) => {
        &[$(Shape {
            name: $name,
            n: $n,
            unit: $unit,
            run: |member, n| Box::pin($run(member, n, $($argument),*)),
        }),*]
    };
}

pub(super) const SHAPES: &[Shape] = shapes! {
    "old-list", 5 "MB since" => old_read(1, list(KEYS));
    "old-lists-32", 5 "MB since" => old_read(32, list(KEYS));
    "old-get", 5 "MB since" => old_read(1, get(key(KEYS, 0)));
    "old-get-absent", 5 "MB since" => old_read(1, get("absent"));
    "old-watch", 5 "MB since" => old_watches(1, get(key(KEYS, 0)));
    "old-watches-96", 5 "MB since" => old_watches(96, list(KEYS));
    "slow-lists", 2 "lists" => slow_lists();
    "compaction", 5 "MB" => compaction();
    "delete-prefix", 5 "MB" => delete_prefix(0);
    "delete-watched", 3 "MB" => delete_prefix(8);
    "txn-deletes", 30 "kB per value" => txn_deletes();
    "queue-head", 5_000 "finished jobs" => queue_head();
    "txn-put-count", 1_000 "keys" => over_keys(txn([Op::RequestPut(put(KEYS, 1)), Op::RequestRange(count(KEYS))]));
    "txn-ranges", 1_000 "keys" => over_keys(txn((0..100).map(first_of_ten)));
    "count", 1_000 "keys" => over_keys(count(KEYS));
    "sorted", 1_000 "keys" => over_keys(newest_key());
    "filtered", 1_000 "keys" => over_keys(RangeRequest { min_mod_revision: 5, ..first(KEYS) });
    "prefix-guard", 1_000 "keys" => over_keys(guarded_put());
    "hot-ignore-lease", 6 "clients" => hot_key(PutRequest { ignore_lease: true, ..put(KEYS, 1_000) });
    "hot-prev-kv", 6 "clients" => hot_key(PutRequest { prev_kv: true, ..put(KEYS, 1_000) });
    "get-beside-blobs", 30 "kB per blob" => beside_blobs(|call| get(key(KEYS, call % 100 * 2)));
    "keys-of-blobs", 30 "kB per blob" => beside_blobs(|_| RangeRequest { keys_only: true, ..list(KEYS) });
    "mutex", 15 "waiters" => mutex();
    "lease-keys", 1_500 "keys" => lease_keys();
    "revoke", 1_500 "keys" => revoke();
    "idle-leases", 1_500 "leases" => idle_leases();
    "idle-watches", 300 "watches" => idle_watches(watch);
    "idle-progress", 300 "watches" => idle_watches(|keys| WatchCreateRequest { progress_notify: true, ..watch(keys) });
    "idle-keepalives", 30 "connections" => idle_keepalives();
    "users", 30 "users and roles" => users();
};

/// Sends `count` puts in transactions of at most about 1 MB. Returns the last revision.
async fn load(member: &Member, count: usize, put: impl Fn(usize) -> PutRequest) -> Result<i64> {
    let batch = (1_000_000 / put(count - 1).value.len()).clamp(1, 100);
    let mut revision = 0;
    for from in (0..count).step_by(batch) {
        let puts = (from..count.min(from + batch)).map(&put).map(Op::RequestPut);
        revision = member.call(txn(puts)).await?.header.context("no header")?.revision;
    }
    Ok(revision)
}

async fn fill(member: &Member, count: usize, value_bytes: usize) -> Result<i64> {
    load(member, count, |number| put(key(KEYS, number), value_bytes)).await
}

/// Writes `megabytes` of history by overwriting 100 unrelated keys.
async fn churn(member: &Member, megabytes: usize) -> Result<i64> {
    load(member, 100 * megabytes, |number| put(key("/other/", number % 100), 10_000)).await
}

/// Creates watches on one stream.
async fn open_watches(member: &Member, watches: Vec<WatchCreateRequest>) -> Result<Streaming<WatchResponse>> {
    let request = |create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter(watches).map(request).chain(stream::pending());
    member.client().stream("/etcdserverpb.Watch/Watch", requests).await
}

/// Waits for `count` notifications in total. Each event counts as one, and so does each
/// confirmation of a new watch.
async fn receive(responses: &mut Streaming<WatchResponse>, mut count: usize) -> Result<()> {
    while count > 0 {
        let response = responses.message().await?.context("the watch stream has ended")?;
        ensure!(!response.canceled, "a watch was canceled: {}", response.cancel_reason);
        count = count.saturating_sub(response.events.len() + usize::from(response.created));
    }
    Ok(())
}

/// Reads at an old revision, after `n` MB of later changes.
async fn old_read(member: &Member, n: usize, clients: usize, read: RangeRequest) -> Result<Cost> {
    // Requests rotate through 64 revisions, so that a cache of recent reads doesn't hide their
    // cost.
    let oldest = fill(member, 10, 100).await?;
    for _ in 0..64 {
        member.call(put("tick", 1)).await?;
    }
    churn(member, n).await?;
    member.repeat(clients, |call| RangeRequest { revision: oldest + call as i64 % 64, ..read.clone() }).await
}

/// Resumes `count` watches at an old revision, after `n` MB of unrelated changes.
async fn old_watches(member: &Member, n: usize, count: usize, keys: RangeRequest) -> Result<Cost> {
    let start_revision = fill(member, 10, 100).await? + 1;
    churn(member, n).await?;
    fill(member, 1, 100).await?;

    let watches = vec![WatchCreateRequest { start_revision, ..watch(keys) }; count];
    let resume =
        async { receive(&mut open_watches(member, watches).await?, 2 * count).await.map(|()| count) };
    member.measure(resume).await
}

/// Runs `n` concurrent lists of 50 pages each, with a pause after each page. Meanwhile, other keys
/// are written at 1 MB/s. The whole run counts as one request.
async fn slow_lists(member: &Member, n: usize) -> Result<Cost> {
    const PAUSE: Duration = Duration::from_millis(100);
    fill(member, 5_000, 1_000).await?;

    let read = async |number: usize| {
        // Each list begins at another revision.
        tokio::time::sleep(PAUSE / 2 * number as u32).await;
        let client = member.connect().await?;
        let mut revision = 0;
        for from in (0..5_000).step_by(100) {
            let request = RangeRequest { key: key(KEYS, from), limit: 100, revision, ..list(KEYS) };
            let page = request.send(&client).await?;
            ensure!(page.kvs.len() == 100, "a page has {} keys", page.kvs.len());
            if revision == 0 {
                revision = page.header.context("no header")?.revision;
            }
            tokio::time::sleep(PAUSE).await;
        }
        anyhow::Ok(())
    };

    let write = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(10));
        loop {
            ticks.tick().await;
            if let Err(error) = member.call(put(key("/other/", rand::random_range(0..100)), 10_000)).await {
                return error;
            }
        }
    };

    let both = async {
        tokio::select! {
            lists = try_join_all((0..n).map(read)) => lists.map(|_| 1),
            error = write => Err(error),
        }
    };
    member.measure(both).await
}

async fn compaction(member: &Member, n: usize) -> Result<Cost> {
    member.once(CompactionRequest { revision: churn(member, n).await?, physical: true }).await
}

async fn delete_prefix(member: &Member, n: usize, watchers: usize) -> Result<Cost> {
    fill(member, 100 * n, 10_000).await?;
    let mut streams = Vec::new();
    for _ in 0..watchers {
        let mut responses = open_watches(member, vec![watch(list(KEYS))]).await?;
        receive(&mut responses, 1).await?;
        streams.push(responses);
    }

    let work = async {
        member.call(delete(list(KEYS))).await?;
        try_join_all(streams.iter_mut().map(|responses| receive(responses, 100 * n))).await.map(|_| 1)
    };
    member.measure(work).await
}

fn delete_one(number: usize) -> Op {
    Op::RequestDeleteRange(delete(get(key(KEYS, number))))
}

async fn txn_deletes(member: &Member, n: usize) -> Result<Cost> {
    fill(member, 100, 1_000 * n).await?;
    member.once(txn((0..100).map(delete_one))).await
}

/// Reads the first key of a queue from which `n` keys were deleted and compacted.
async fn queue_head(member: &Member, n: usize) -> Result<Cost> {
    let mut revision = fill(member, n + 100, 100).await?;
    for head in (0..n).step_by(100) {
        let finished = member.call(txn((head..head + 100).map(delete_one))).await?;
        revision = finished.header.context("no header")?.revision;
    }
    member.call(CompactionRequest { revision, physical: true }).await?;
    member.repeat(1, |_| first(KEYS)).await
}

/// Repeats `request` in a store of `n` keys.
async fn over_keys(member: &Member, n: usize, request: impl Request + Clone) -> Result<Cost> {
    fill(member, n, 1_000).await?;
    member.repeat(1, |_| request.clone()).await
}

fn first_of_ten(group: usize) -> Op {
    Op::RequestRange(RangeRequest {
        key: key(KEYS, 10 * group),
        range_end: key(KEYS, 10 * group + 10),
        ..first(KEYS)
    })
}

fn newest_key() -> RangeRequest {
    RangeRequest { sort_order: SortOrder::Descend.into(), sort_target: SortTarget::Mod.into(), ..first(KEYS) }
}

/// A put on the condition that no key with the prefix has been overwritten.
fn guarded_put() -> TxnRequest {
    let RangeRequest { key, range_end, .. } = list(KEYS);
    let target_union = Some(compare::TargetUnion::Version(1));
    let unchanged = Compare { key, range_end, target_union, ..Compare::default() };
    TxnRequest { compare: vec![unchanged], ..txn([Op::RequestPut(put("guarded", 1))]) }
}

/// `n` clients repeat `request` on the same key.
async fn hot_key(member: &Member, n: usize, request: PutRequest) -> Result<Cost> {
    member.call(grant(LEASE)).await?;
    member.call(PutRequest { lease: LEASE, ..put(KEYS, 1) }).await?;
    member.repeat(n, |_| request.clone()).await
}

/// Repeats `read` in a store in which every second key has a value of about `n` kB.
async fn beside_blobs(member: &Member, n: usize, read: fn(usize) -> RangeRequest) -> Result<Cost> {
    load(member, 200, |number| put(key(KEYS, number), 100 + number % 2 * 1_000 * n)).await?;
    member.call(DefragmentRequest {}).await?;
    member.repeat(1, read).await
}

/// `n` clients contend for one lock, and each locks and unlocks it once.
async fn mutex(member: &Member, n: usize) -> Result<Cost> {
    grant_leases(member, n).await?;
    let take_turn = async |lease| {
        let held = member.call(LockRequest { name: "mutex".into(), lease }).await?;
        member.call(UnlockRequest { key: held.key }).await
    };
    member.measure(async { try_join_all((1..=n as i64).map(take_turn)).await.map(|_| n) }).await
}

async fn grant_leases(member: &Member, count: usize) -> Result<()> {
    let grants = stream::iter(1..=count as i64).map(|id| member.call(grant(id)));
    grants.buffer_unordered(100).map_ok(drop).try_collect().await
}

async fn fill_lease(member: &Member, count: usize) -> Result<i64> {
    member.call(grant(LEASE)).await?;
    load(member, count, |number| PutRequest { lease: LEASE, ..put(key(KEYS, number), 100) }).await
}

async fn lease_keys(member: &Member, n: usize) -> Result<Cost> {
    fill_lease(member, n).await?;
    member.repeat(1, |_| LeaseTimeToLiveRequest { id: LEASE, keys: true }).await
}

async fn revoke(member: &Member, n: usize) -> Result<Cost> {
    fill_lease(member, n).await?;

    // If the lease is large, Synod removes most of its keys after it has replied. To include that
    // work, measure until a watch sees the deletion of the last key.
    let mut last = open_watches(member, vec![watch(get(key(KEYS, n - 1)))]).await?;
    receive(&mut last, 1).await?;
    let work = async {
        member.call(LeaseRevokeRequest { id: LEASE }).await?;
        receive(&mut last, 1).await.map(|()| 1)
    };
    member.measure(work).await
}

async fn idle_leases(member: &Member, n: usize) -> Result<Cost> {
    grant_leases(member, n).await?;
    member.idle().await
}

async fn idle_watches(
    member: &Member,
    n: usize,
    watch: fn(RangeRequest) -> WatchCreateRequest,
) -> Result<Cost> {
    let watches = (0..n).map(|number| watch(list(key(KEYS, number)))).collect();
    let mut responses = open_watches(member, watches).await?;
    receive(&mut responses, n).await?;
    member.idle().await
}

/// Measures one second in which each of `n` connections renews its own lease once per second.
async fn idle_keepalives(member: &Member, n: usize) -> Result<Cost> {
    grant_leases(member, n).await?;
    let mut streams: Vec<Streaming<LeaseKeepAliveResponse>> = Vec::new();
    for id in 1..=n as i64 {
        let renewals =
            stream::unfold(tokio::time::interval(Duration::from_secs(1)), move |mut ticks| async move {
                ticks.tick().await;
                Some((LeaseKeepAliveRequest { id }, ticks))
            });
        streams.push(member.connect().await?.stream("/etcdserverpb.Lease/LeaseKeepAlive", renewals).await?);
    }
    member.idle().await
}

async fn users(member: &Member, n: usize) -> Result<Cost> {
    let add = async {
        for name in (0..n).map(|number| format!("name-{number}")) {
            let options = Some(UserAddOptions { no_password: true });
            member.call(AuthRoleAddRequest { name: name.clone() }).await?;
            member.call(AuthUserAddRequest { name, options, ..Default::default() }).await?;
        }
        Ok(n)
    };
    member.measure(add).await
}

//! Every kind of read must see all that was acknowledged, also at a learner that lags (S10).
//!
//! The second host reaches only l2, which hears nothing while everything changes. All kinds of
//! reads begin. Then l2 catches up. No answer may be the old one.

use std::time::Duration;

use futures::future::{LocalBoxFuture, join_all};
use futures::{FutureExt, stream};
use serde_json::{Value, json};
use synod_client::rights::RightsChange;
use synod_client::{KeyRange, LearnerId, LeaseId};
use synod_gateway::api::etcdserverpb as api;
use synod_supervisor::network::Conditions;
use synod_tests::{DEADLINE, Daemons};

use super::calls::{Call, span};
use super::site::{HOSTS, Host, Site};
use super::until;
use crate::json_client::JsonClient;

/// What is asked, and its answer as text; nothing if there is none.
type Read<'a> = (String, Box<dyn Fn() -> LocalBoxFuture<'a, Option<String>> + 'a>);

fn lease(number: u64) -> LeaseId {
    LeaseId(number.try_into().unwrap())
}

/// Changes what each of the reads is answered.
async fn change_all(site: &Site, round: u64) {
    let (operator, name) = (&site.operator, format!("k{round}"));
    operator.grant_as(lease(round), Duration::from_secs(3_600)).await.unwrap();
    operator.put("k", round.to_string()).await.unwrap();
    operator.put_leased(name.clone(), "", lease(1)).await.unwrap();
    operator.put_leased("line/1", name.clone(), lease(1)).await.unwrap();
    operator.change_rights(RightsChange::AddRole { role: name.clone() }).await.unwrap();
    operator.change_rights(RightsChange::AddUser { user: name, password: None }).await.unwrap();
}

fn reads<'a>(host: &'a Host, json: &'a JsonClient) -> Vec<Read<'a>> {
    let (mut reads, Host { library, command, gateway }) = (Vec::<Read>::new(), host);
    macro_rules! read {
        ($what:expr, $answer:expr) => {
            reads.push((
                $what.to_string(),
                Box::new(move || async move { Some(format!("{:?}", $answer)) }.boxed_local()),
            ))
        };
    }
    let list = |limit, reverse| Call::List { keys: span("k", "l"), limit, reverse, at: None };
    let txn = Call::Txn {
        key: "k".into(),
        below: 0,
        value: "v".into(),
        clear: span("a", "b"),
        read: span("k", "l"),
    };
    let calls = [
        Call::Get("k".into()),
        Call::Count(span("k", "l")),
        list(None, false),
        list(Some(1), false),
        list(Some(1), true),
        txn,
    ];
    for (entry_point, call) in
        host.entry_points().into_iter().flat_map(|entry_point| calls.clone().map(|call| (entry_point, call)))
    {
        let ask = move |call| async move {
            let answer = entry_point.call(&call).await.ok()?;
            (answer.found.is_some() || answer.count.is_some()).then(|| format!("{answer:?}"))
        };
        let what = format!("{} {call:?}", entry_point.name());
        reads.push((what, Box::new(move || ask(call.clone()).boxed_local())));
    }
    read!("get", library.get("k").await.ok()?.value);
    read!("counter", library.counter("k").get().await.ok()?);
    read!("leader", library.leader("line").await.ok()?);
    read!("observe", library.observe("line").next().await.ok()?);
    read!("leases", library.leases().await.ok()?.len());
    read!("granted", library.granted(lease(2)).await.ok()?.is_some());
    read!("rights", library.rights().await.ok()?);
    read!("watch", library.watch(KeyRange::all()).begin().await.ok()?);
    for line in ["get k --wait 1m", "list k --keys", "log k", "lease list", "user list", "role list"] {
        read!(line, command.prints(line).await?);
    }
    read!("backup", {
        command.prints("backup saved --force").await?;
        command.prints("list --backup saved").await.unwrap()
    });
    read!("snapshot", {
        let parts = gateway
            .stream::<_, api::SnapshotResponse>("/etcdserverpb.Maintenance/Snapshot", stream::iter([()]));
        // The header's term isn't read from the store, and rises with any election.
        parts.await.ok()?.message().await.ok()??.header?.revision
    });
    for (call, ask) in [
        ("kv/range", r#"{"key": "k", "range_end": "l", "keys_only": true}"#),
        ("kv/range", r#"{"key": "k", "range_end": "l", "min_mod_revision": 3}"#),
        ("kv/range", r#"{"key": "k", "revision": 2}"#),
        ("kv/rangestream", r#"{"key": "k", "range_end": "l"}"#),
        ("kv/txn", r#"{"success": [{"request_range": {"key": "k"}}]}"#),
        ("kv/txn", r#"{"success": [{"request_range": {"key": "k", "range_end": "l", "limit": 1}}]}"#),
        ("watch", r#"{"create_request": {"key": "k"}}"#),
        ("lease/timetolive", r#"{"ID": 1, "keys": true}"#),
        ("lease/timetolive", r#"{"ID": 2}"#),
        ("lease/leases", "{}"),
        ("election/leader", r#"{"name": "line"}"#),
        ("election/observe", r#"{"name": "line"}"#),
        ("auth/user/list", "{}"),
        ("auth/status", "{}"),
        ("maintenance/hashkv", "{}"),
    ] {
        read!(format!("{call} {ask}"), {
            Some(json.open(call, ask.parse().unwrap()).await.next().await).filter(|reply: &Value| {
                reply["error"].is_null() && reply["result"]["canceled"] != json!(true)
            })?
        });
    }
    reads
}

#[tokio::test]
async fn s10_no_read_at_any_entry_point_shows_that_its_learner_lags() {
    let site = Site::open(Daemons::prepare("lagging", (1, 1, 2), "")).await;
    site.wiring.network.set([(LearnerId(1).into(), HOSTS[1])], Conditions::SILENT);
    let host = site.host(1, DEADLINE).await;
    let json = JsonClient::new(site.address(1));
    let reads = reads(&host, &json);
    let read_all = || join_all(reads.iter().map(|(what, read)| until(what, async || read().await)));
    change_all(&site, 1).await;
    let old = read_all().await;

    site.hears(LearnerId(2), Conditions::SILENT);
    change_all(&site, 2).await;
    let meanwhile = async {
        // A read that asks no quorum has as much time as these take, on any machine.
        for _ in 0..3 {
            assert_eq!(host.command.prints("get k --stale").await.unwrap(), "1", "l2 doesn't lag");
            let reply =
                json.ask("kv/range", json!({"key": "k", "range_end": "l", "serializable": true})).await;
            assert_eq!(reply["count"], "2", "{reply}");
        }
        // These reach both learners: one may report what is acknowledged, and the other be copied.
        let synod = site.synod();
        join_all((0..12).map(async |number| {
            until("a backup", async || synod.prints(&format!("backup b{number}")).await).await;
            let found = synod.prints(&format!("get k --backup b{number}")).await;
            assert_eq!(found.unwrap(), "2", "S10: an old answer to a backup");
        }))
        .await;
        site.hears(LearnerId(2), Conditions::default());
    };
    let (during, ()) = tokio::join!(read_all(), meanwhile);
    for (at, new) in read_all().await.into_iter().enumerate() {
        assert_eq!(during[at], new, "S10: an old answer to {}", reads[at].0);
        assert_ne!(old[at], new, "S10: an old answer to {}, for good", reads[at].0);
    }
}

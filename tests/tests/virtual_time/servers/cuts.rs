//! I26 for whole servers: links between followers stay cut, while each member's clients write, read
//! and renew short leases, and members restart.

use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::etcds::{Etcd, found, hosts};
use super::pace::{self, syncs};
use super::until;
use crate::seeds::{for_several_seeds, seed};

const SECOND: Duration = Duration::from_secs(1);
/// For a call on quick disks, at any election timeout.
const PROMISE: Duration = Duration::from_secs(2);

async fn call(member: &Etcd, call: &str, ask: Value) -> Value {
    let answer = member.call_within(PROMISE + syncs(5), "", call, ask).await;
    let answer = answer.get("result").unwrap_or(&answer).clone();
    assert!(answer["header"].is_object(), "I26: {} doesn't serve {call}: {answer}", member.name);
    answer
}

/// The clients of one member, for twelve seconds. They read what they have written at `other`.
async fn work(member: &Etcd, other: &Etcd) {
    // A holder renews only once it has the last reply.
    let ttl = 3 + syncs(2).as_secs();
    let lease = json!({"ID": call(member, "lease/grant", json!({"TTL": ttl})).await["ID"]});
    let end = Instant::now() + 12 * SECOND;
    let renew = async {
        while Instant::now() < end {
            sleep(SECOND).await;
            let renewed = call(member, "lease/keepalive", lease.clone()).await;
            assert!(!renewed["TTL"].is_null(), "I26: a live holder at {} has lost its lease", member.name);
        }
    };
    let write_and_read = async {
        for round in (0..24).take_while(|_| Instant::now() < end) {
            let value = format!("v{round}");
            call(other, "kv/put", json!({"key": member.name, "value": value})).await;
            let read = call(member, "kv/range", json!({"key": member.name})).await;
            assert_eq!(read["kvs"][0]["value"], value, "S10: a read misses an acknowledged write");
            sleep(SECOND / 2).await;
        }
    };
    tokio::join!(renew, write_and_read);
    call(member, "lease/timetolive", lease).await;
    call(member, "cluster/member/list", json!({"linearizable": true})).await;
    assert_eq!(call(member, "maintenance/status", json!({})).await["errors"], Value::Null);
    let (code, text) = super::page(&member.address(), "/health").await;
    assert!(code == 200, "I26: {} votes, and isn't healthy: {text}", member.name);
}

async fn work_at(members: &[&Etcd]) {
    join_all(members.iter().zip(members.iter().cycle().skip(1)).map(|(member, next)| work(member, next)))
        .await;
}

#[test]
fn i26_a_member_that_reaches_the_leader_serves_every_call() {
    for_several_seeds(2, async || {
        let mut random = StdRng::seed_from_u64(seed());
        let all = hosts::<5>();
        let all = &all[..[3, 4, 5, 5, 5][random.random_range(0..5)]];
        pace::draw(all);
        found(all, "").await;
        sleep(3 * SECOND).await;
        let id = all[0].call("maintenance/status", json!({})).await["leader"].take();
        let listed = all[0].members().await;
        let followers = Vec::from_iter(all.iter().filter(|it| listed[&it.peer_url()]["ID"] != id));
        let share = [0.6, 1.0][random.random_range(0..2)];
        let cut = async {
            sleep(SECOND.mul_f64(1.0 + random.random::<f64>())).await;
            for (one, other) in
                followers.iter().flat_map(|one| followers.iter().map(move |other| (one, other)))
            {
                if one.name != other.name && random.random_bool(share) {
                    one.host.change_route(&other.host, |route| route.is_cut = true);
                }
            }
        };
        let everybody = Vec::from_iter(all);
        tokio::join!(work_at(&everybody), cut);

        let restarted = followers[random.random_range(0..followers.len())];
        let added = restarted
            .call("cluster/member/add", json!({"peerURLs": ["http://127.9.9.9:1"], "isLearner": true}))
            .await;
        assert_eq!(followers[0].change("remove", json!({"ID": added["member"]["ID"]})).await, "", "{added}");
        let restart = async {
            sleep(SECOND).await;
            if random.random_bool(0.5) {
                restarted.kill()
            } else {
                restarted.terminate().await
            }
            sleep(SECOND.mul_f64(3.0 * random.random::<f64>())).await;
            restarted.restart("");
            restarted.ready().await;
            until("its health", async || restarted.is_healthy().await).await;
            work(restarted, restarted).await;
        };
        let others = Vec::from_iter(all.iter().filter(|it| it.name != restarted.name));
        tokio::join!(work_at(&others), restart);
    });
}

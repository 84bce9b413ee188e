//! On slow disks and with long election timeouts, members are slow and nothing worse.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use synod_admin::overview;
use synod_gateway::api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::time::{sleep, timeout};

use super::condition::leader;
use super::etcds::{Etcd, error_of, found, hosts, initial_cluster};
use super::mishaps::below;
use super::pace::{self, syncs};
use super::{page, until};
use crate::frames::Connection;
use crate::seeds::{for_seeds, for_several_seeds};

const SECOND: Duration = Duration::from_secs(1);

/// Plays a scene while a client of `member` keeps the disks busy.
async fn under_writes(member: &Etcd, scene: impl Future<Output = ()>) {
    let write = async {
        loop {
            member.call_within(SECOND, "", "kv/put", json!({"key": "load"})).await;
            sleep(SECOND / 4).await;
        }
    };
    tokio::select! {
        biased;
        () = scene => {}
        () = write => {}
    }
}

async fn leader_and_term(member: &Etcd) -> [Value; 2] {
    let status = member.call("maintenance/status", json!({})).await;
    ["leader", "raftTerm"].map(|field| status[field].clone())
}

async fn grant(member: &Etcd, id: i64) {
    assert_eq!(error_of(&member.call("lease/grant", json!({"ID": id, "TTL": 5})).await), "");
}

async fn has_ended(member: &Etcd, id: i64) -> bool {
    member.call("lease/timetolive", json!({"ID": id})).await["TTL"] == "-1"
}

/// Renews the leases 1 to 3 in turn on one stream, for half a minute.
async fn hold_leases(member: &Etcd) {
    let connection = Connection::open(&member.address()).await;
    let mut stream = connection.call("/etcdserverpb.Lease/LeaseKeepAlive", &[]).await;
    for turn in 0..60 {
        stream.send(&LeaseKeepAliveRequest { id: 1 + turn % 3 });
        sleep(SECOND / 2).await;
    }

    for turn in 0..60 {
        let renewed: LeaseKeepAliveResponse = stream.next().await.unwrap().unwrap();
        assert!(renewed.ttl > 0, "a live holder has lost its lease at renewal {turn}");
    }
}

async fn stays_healthy(member: &Etcd) {
    let probe = async {
        for path in ["/health", "/readyz"].iter().cycle() {
            let (code, text) = page(&member.address(), path).await;
            assert_eq!(code, 200, "slow disks fail {path} of {}: {text}", member.name);
            sleep(SECOND / 2).await;
        }
    };
    timeout(30 * SECOND, probe).await.unwrap_err();
}

#[test]
fn disks_that_all_turn_slow_now_and_then_cost_no_lead_no_health_and_no_live_lease() {
    for_several_seeds(2, async || {
        let all = hosts::<3>();
        pace::draw_election_timeout();
        found(&all, "").await;
        sleep(3 * SECOND).await;
        let before = leader_and_term(&all[0]).await;
        join_all((1..=4).map(|id| grant(&all[0], id))).await;

        let disks = async {
            for sync_ms in [2_000, 0, 1_000, 0, below(2_000)] {
                pace::slow_down(&all, Duration::from_millis(sync_ms as u64));
                sleep(Duration::from_millis((3 * sync_ms + below(5_000)) as u64)).await;
            }
        };
        under_writes(&all[1], async {
            tokio::join!(biased; disks, hold_leases(&all[below(3)]), join_all(all.iter().map(stays_healthy)));
            assert!(has_ended(&all[0], 4).await, "a lease lives that nobody renews");
        })
        .await;
        assert_eq!(leader_and_term(&all[0]).await, before, "slow disks have moved the lead");
    });
}

#[test]
fn the_lead_moves_on_request_at_any_pace_and_an_unrenewed_lease_ends_meanwhile() {
    for_several_seeds(2, async || {
        let all = hosts::<3>();
        pace::draw(&all);
        found(&all, "").await;
        grant(&all[0], 1).await;

        under_writes(&all[0], async {
            for target in all.iter().cycle().take(6) {
                sleep(2 * SECOND).await;
                let ask = json!({"targetID": target.id_of(target).await["ID"]});
                assert_eq!(error_of(&target.call("maintenance/transfer-leadership", ask).await), "");
                assert_eq!(leader(&all).await.name, target.name);
            }
            assert!(has_ended(&all[0], 1).await, "elections keep a lease alive that nobody renews");
        })
        .await;
    });
}

#[test]
fn a_hung_disk_holds_up_nobody_and_its_member_is_not_healthy() {
    for_several_seeds(2, async || {
        let all = hosts::<3>();
        pace::draw_election_timeout();
        found(&all, "").await;
        let index = below(3);
        let hung = &all[index];
        hung.host.set_sync_time(1_000 * SECOND);

        let write = async {
            for other in [1, 2].repeat(8) {
                let answer =
                    all[(index + other) % 3].call_within(SECOND, "", "kv/put", json!({"key": "a"})).await;
                assert_eq!(error_of(&answer), "", "a hung disk holds up the others");
                sleep(SECOND / 2).await;
            }
        };
        let probe = async {
            sleep(pace::notice_time()).await;
            assert!(!hung.is_healthy().await, "it is healthy with a hung disk");
        };
        tokio::join!(biased; write, probe);

        hung.host.set_sync_time(Duration::ZERO);
        until("its health", async || hung.is_healthy().await).await;
    });
}

#[test]
fn each_change_of_members_succeeds_at_any_pace() {
    for_several_seeds(2, async || {
        let all = hosts::<4>();
        let [first, second, third, new] = &all;
        pace::draw(&all);
        found(&all[..3], "").await;
        // Each founder publishes its URLs with a change, and others would wait for those.
        let is_published = |member: &Value| member["clientURLs"].is_array();
        until("the founders' URLs", async || first.members().await.values().all(is_published)).await;

        under_writes(first, async {
            let entry = json!({"peerURLs": [new.peer_url()], "isLearner": true});
            assert_eq!(second.change("add", entry).await, "", "a slow change fails");
            new.join([second]);
            let id = second.id_of(new).await;
            // An attempt that has timed out may still take effect.
            let done = ["", "9 can only promote a learner member"];
            until("the promotion", async || {
                done.contains(&third.change("promote", id.clone()).await.as_str())
            })
            .await;
            new.ready().await;
            assert_eq!(new.change("remove", new.id_of(third).await).await, "", "a slow change fails");
            third.wipe();

            second.restart("");
            second.ready().await;
            let file = second.file();
            until("a status without defects", async || overview(&file).await.defects().is_empty()).await;
        })
        .await;
    });
}

/// Adds the last host with a port at which it doesn't listen, and starts it. Returns its id.
async fn start_unreachable_joiner(all: &[Etcd; 4]) -> Value {
    let [first, .., joiner] = all;
    first.insist("add", json!({"peerURLs": [joiner.peer_url()]})).await;
    let id = first.id_of(joiner).await;
    joiner.set_cluster(&all.each_ref(), "existing");
    let url = joiner.peer_url();
    joiner.restart(&format!(
        "--listen-peer-urls {} --initial-advertise-peer-urls {url}",
        url.replace("2380", "2390")
    ));
    until("its name", async || first.members().await[&url]["name"] == "m4").await;
    id
}

#[test]
fn a_joiner_that_nobody_reaches_pauses_so_that_the_leader_drops_its_change() {
    for_seeds(async || {
        let all = hosts::<4>();
        let [members @ .., joiner] = &all;
        all.iter().for_each(|member| member.tuning.set(&[("SYNOD_INSECURE", "true")]));
        found(members, "").await;

        // A joiner asks for admission only if it reaches its own URL, so it alone has the name.
        let url = "http://joiner.test:2380";
        joiner.host.add_name("joiner.test");
        members.iter().for_each(|member| member.host.set_failing_names(["joiner.test".into()].into()));
        members[0].insist("add", json!({"peerURLs": [url]})).await;
        joiner.restart(&format!(
            "{},m4={url} --initial-cluster-state existing --initial-advertise-peer-urls {url}",
            initial_cluster(members)
        ));

        // The leader accepts another change only while it has none under way.
        sleep(30 * SECOND).await;
        let log = leader(members).await.log();
        let pauses = log.matches("because it is no longer requested").count();
        assert!(pauses >= 3, "the joiner blocks other changes, with {pauses} pauses:\n{log}");
    });
}

#[test]
fn a_joiner_that_nobody_reaches_blocks_neither_other_changes_nor_its_removal() {
    for_seeds(async || {
        let all = hosts::<4>();
        let first = &all[0];
        pace::draw(&all);
        found(&all[..3], "").await;
        let id = start_unreachable_joiner(&all).await;

        let other = json!({"peerURLs": ["http://127.9.9.9:1"], "isLearner": true});
        for (call, ask) in [("add", other), ("remove", id)] {
            sleep(syncs(4) + Duration::from_millis(1_000 + below(9_000) as u64)).await;
            assert_eq!(first.change(call, ask).await, "", "the joiner blocks {call}");
        }
    });
}

#[test]
fn grants_of_one_instant_get_different_ids_unless_they_name_one() {
    for_seeds(async || {
        let all = hosts::<1>();
        found(&all, "").await;
        for _ in 0..10 {
            for answer in join_all((0..100).map(|_| all[0].call("lease/grant", json!({"TTL": 60})))).await {
                assert_eq!(error_of(&answer), "", "a drawn id was taken");
            }
        }

        grant(&all[0], 7).await;
        let again = all[0].call("lease/grant", json!({"ID": 7, "TTL": 5})).await;
        assert!(error_of(&again).contains("lease already exists"), "{again}");
    });
}

#[test]
fn d24_stalls_of_all_disks_do_not_count_against_leases() {
    for_seeds(async || {
        let all = hosts::<3>();
        found(&all, "--election-timeout 5000").await;
        let stall = async |time: Duration| {
            all.iter().for_each(|member| member.host.set_sync_time(time));
            sleep(time - SECOND).await;
            all.iter().for_each(|member| member.host.set_sync_time(Duration::ZERO));
            sleep(3 * SECOND).await;
        };

        // This holder has no renewal in the leader's queue.
        grant(&all[0], 4).await;
        under_writes(&all[1], stall(7 * SECOND)).await;
        assert!(!has_ended(&all[0], 4).await, "D24: time without writes counts");

        // The leader knows by now that the disks are slow, so it reports these stalls late.
        join_all((1..=3).map(|id| grant(&all[0], id))).await;
        let stalls = async {
            for _ in 0..2 {
                stall(9 * SECOND + Duration::from_millis(below(6_000) as u64)).await;
            }
        };
        tokio::join!(biased; under_writes(&all[1], stalls), hold_leases(&all[2]));
        until("the abandoned lease to end", async || has_ended(&all[0], 4).await).await;
    });
}

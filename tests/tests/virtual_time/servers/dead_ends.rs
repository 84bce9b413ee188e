//! Whatever an operator has done to members with etcd's flags, there is a way on, and they name it.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use synod_admin::membership::{Edit, reconfigure};
use synod_protocol::LearnerId;
use tokio::time::sleep;

use super::condition::leader;
use super::etcds::{Etcd, error_of, found, hosts};
use super::mishaps::{LOST_VOTE, damage, restore};
use super::peer_port::switch_logins_on;
use super::until;
use crate::daemons::copy;
use crate::for_seeds;

const FORCE: &str = "--force-new-cluster";
const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_restore_that_lacks_a_host_names_it_and_can_be_forced() {
    for_seeds(async || {
        let all = hosts::<3>();
        found(&all[..1], "").await;
        all[0].put("a", "kept").await;
        restore(&all.each_ref()).await;
        all[..2].iter().for_each(|member| member.restart(""));
        let missing = format!("these don't answer: m3 at {}", all[2].peer_url());
        until("its advice", async || all[0].log().contains(&missing) && all[0].log().contains(FORCE)).await;
        all[0].restart(FORCE);
        all[0].ready().await;
        assert!(all[1].ended().await.contains("etcdctl member add"));
        all[0].bring_in(&all[1]).await;
        assert_eq!(all[1].get("a").await, "kept");
    });
}

#[test]
fn a_mistyped_move_of_one_of_two_is_corrected_at_either_member() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [first, second] = &all;
        found(&all, "").await;
        let id = first.id_of(second).await["ID"].take();
        for (round, called) in [first, second, first].into_iter().enumerate() {
            let [wrong, right] =
                [3_000, 4_000].map(|port| second.peer_url().replace("2380", &(port + round).to_string()));
            first.insist("update", json!({"ID": id, "peerURLs": [wrong]})).await;
            sleep(2 * SECOND).await;
            second.restart(&format!("--listen-peer-urls {right} --initial-advertise-peer-urls {right}"));
            if round == 2 {
                first.restart("");
            }
            until("its advice", async || second.log().contains(&format!("--peer-urls {right}"))).await;
            called.insist("update", json!({"ID": id, "peerURLs": [right]})).await;
            second.ready().await;
            first.ready().await;
        }
    });
}

#[test]
fn a_mistyped_move_is_corrected_although_the_member_has_missed_roots_password() {
    for_seeds(async || {
        let all = hosts::<3>();
        let [first, second, third] = &all;
        found(&all, "").await;
        let id = first.id_of(second).await["ID"].take();
        let token = switch_logins_on(first).await;
        let [wrong, right] = ["3000", "4000"].map(|port| second.peer_url().replace("2380", port));
        let update = async |at: &Etcd, token: &str, url: &str| {
            let ask = json!({"ID": id, "peerURLs": [url]});
            at.call_within(10 * SECOND, token, "cluster/member/update", ask).await["members"].is_array()
        };
        assert!(update(first, &token, &wrong).await);
        second.terminate().await;
        let root = json!({"name": "root", "password": "new"});
        first.call_within(10 * SECOND, &token, "auth/user/changepw", root.clone()).await;
        third.kill();
        first.terminate().await;
        first.restart("");
        second.restart(&format!("--listen-peer-urls {right} --initial-advertise-peer-urls {right}"));
        sleep(10 * SECOND).await;
        let log_in = async || {
            first.call_within(10 * SECOND, "", "auth/authenticate", root.clone()).await["token"].take()
        };
        until("a quorum", async || log_in().await.is_string()).await;
        for member in [first, second] {
            assert!(!update(member, "", &right).await, "only root changes the list");
        }
        assert!(!second.is_healthy().await, "it isn't where the list says");
        let token = log_in().await;
        until("the correction", async || update(first, token.as_str().unwrap(), &right).await).await;
    });
}

#[test]
fn a_member_is_taken_at_an_unlisted_url_only_with_its_key_and_while_the_listed_one_is_silent() {
    for_seeds(async || {
        let all = hosts::<3>();
        let [first, second, other] = &all;
        found(&all[..2], "").await;
        sleep(2 * SECOND).await;
        let is_taken = || first.log().contains("these members at the URLs in their flags");
        let key = other.directory().join("member/member.key");

        // A copy runs beside the member, and then without the key in its place.
        copy(&second.directory(), &other.directory());
        other.restart("");
        sleep(10 * SECOND).await;
        assert!(!is_taken(), "a copy has displaced a member that runs");

        other.kill();
        second.terminate().await;
        copy(&second.directory(), &other.directory());
        std::fs::remove_file(&key).unwrap();
        other.restart("");
        sleep(10 * SECOND).await;
        assert!(!is_taken() && !first.is_healthy().await, "it was taken without its key");

        other.kill();
        std::fs::copy(second.directory().join("member/member.key"), key).unwrap();
        other.restart("");
        first.ready().await;
        assert!(is_taken());
    });
}

#[test]
fn s12_a_copy_at_another_url_gets_no_vote_while_the_others_have_a_quorum() {
    for_seeds(async || {
        let all = hosts::<4>();
        let [first, second, third, other] = &all;
        found(&all[..3], "").await;
        sleep(2 * SECOND).await;
        third.terminate().await;
        copy(&third.directory(), &other.directory());
        other.restart("");

        // A restart costs the quorum only for a moment.
        for _ in 0..2 {
            sleep(10 * SECOND).await;
            second.restart("");
            second.ready().await;
            first.put("a", "beside the copy").await;
        }
        assert!(!first.log().contains("these members at the URLs in their flags"), "S12: the copy may vote");

        other.kill();
        third.restart("");
        third.ready().await;
        second.terminate().await;
        first.put("a", "with the real member").await;
    });
}

#[test]
fn s12_even_without_a_quorum_a_copy_does_not_displace_a_member_that_runs() {
    for_seeds(async || {
        let all = hosts::<5>();
        let [first, second, .., other] = &all;
        found(&all[..4], "").await;
        sleep(2 * SECOND).await;
        all[2..4].iter().for_each(|member| member.kill());

        copy(&second.directory(), &other.directory());
        other.restart("");
        sleep(15 * SECOND).await;
        assert!(
            !first.log().contains("these members at the URLs in their flags"),
            "a copy has displaced a member that runs"
        );
    });
}

#[test]
fn two_of_three_members_can_move_before_they_are_updated() {
    for_seeds(async || {
        let all = hosts::<3>();
        found(&all, "").await;
        let ids = [all[0].id_of(&all[1]).await, all[0].id_of(&all[2]).await];
        let url_of = |member: &Etcd| member.peer_url().replace("2380", "4000");
        for member in &all[1..] {
            sleep(3 * SECOND).await;
            let url = url_of(member);
            member.restart(&format!("--listen-peer-urls {url} --initial-advertise-peer-urls {url}"));
        }

        for (member, id) in all[1..].iter().zip(ids) {
            all[0].insist("update", json!({"ID": id["ID"], "peerURLs": [url_of(member)]})).await;
        }
        for member in &all {
            member.ready().await;
        }
    });
}

#[test]
fn a_damaged_member_that_is_needed_advises_no_replacement_and_can_be_forced() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [first, second] = &all;
        found(&all, "").await;
        first.put("a", "kept").await;
        // First as one of two, and then alone.
        for _ in 0..2 {
            sleep(12 * SECOND).await;
            first.kill();
            damage(first);
            first.restart("");
            let error = first.ended().await;
            assert!(error.contains(FORCE) && !error.contains("member remove"), "{error}");
            assert!(error.contains("never restore it from a copy"), "{error}");
            second.kill();
            first.restart(FORCE);
            first.ready().await;
            assert_eq!(first.get("a").await, "kept");
        }
    });
}

#[test]
fn the_directory_of_another_cluster_is_refused() {
    for_seeds(async || {
        let all = hosts::<4>();
        found(&all[..3], "").await;
        found(&all[3..], "").await;
        all[2..].iter().for_each(|member| member.kill());
        copy(&all[3].directory(), &all[2].directory());
        all[2].restart("");
        assert!(all[2].ended().await.contains(LOST_VOTE));
    });
}

#[test]
fn a_forced_start_reports_what_the_member_has_served_and_its_disks_lack() {
    for_seeds(async || {
        let all = hosts::<3>();
        found(&all, "").await;
        all[0].put("a", "earlier").await;
        sleep(SECOND).await;
        let leader = leader(&all).await;
        let member = all.iter().find(|it| it.name != leader.name).unwrap();
        member.host.change_route(&leader.host, |route| route.is_cut = true);
        leader.host.change_route(&member.host, |route| route.is_cut = true);
        sleep(3 * SECOND).await;
        member.put("a", "served").await;
        sleep(2 * SECOND).await;
        all.iter().for_each(|member| member.kill());
        member.restart(FORCE);
        member.ready().await;
        assert!(member.get("a").await == "served" || member.log().contains("leaves a gap"), "a silent loss");
    });
}

#[test]
fn a_forced_start_drops_a_member_that_was_added_just_before_a_crash() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [member, other] = &all;
        found(&all[..1], "").await;
        member.put("a", "").await;
        let record = member.directory().join("member/member.json");
        let before = std::fs::read(&record).unwrap();
        member.insist("add", json!({"peerURLs": [other.peer_url()]})).await;
        member.kill();
        sleep(SECOND).await;
        std::fs::write(&record, before).unwrap();

        member.restart(FORCE);
        member.ready().await;
        assert_eq!(member.members().await.len(), 1, "the flag is ignored");
    });
}

#[test]
fn a_repeated_force_drops_a_member_that_became_a_voter_just_before_a_crash() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [member, other] = &all;
        found(&all, "").await;
        member.put("a", "").await;
        other.wipe();
        member.restart(FORCE);
        member.ready().await;

        member.insist("add", json!({"peerURLs": [other.peer_url()]})).await;
        sleep(SECOND).await;
        let record = member.directory().join("member/member.json");
        let before = std::fs::read(&record).unwrap();
        other.join([member]);
        other.ready().await;
        sleep(5 * SECOND).await;
        other.wipe();
        member.kill();
        sleep(SECOND).await;
        std::fs::write(&record, before).unwrap();

        member.restart(FORCE);
        sleep(60 * SECOND).await;
        let listed = member.call_within(5 * SECOND, "", "cluster/member/list", json!({})).await;
        assert_eq!(listed["members"].as_array().map(Vec::len), Some(1), "the flag is ignored");
        member.put("a", "").await;
    });
}

#[test]
fn a_host_that_survives_twice_is_forced_twice_and_its_revisions_rise() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [member, other] = &all;
        found(&all, "").await;
        let mut seen = 0;
        for _ in 0..2 {
            member.put("a", "").await;
            other.wipe();
            member.restart(FORCE);
            member.ready().await;
            assert_eq!(member.members().await.len(), 1, "the flag is ignored");

            let answer = member.call("kv/put", json!({"key": "a"})).await;
            let revision: u64 = answer["header"]["revision"].as_str().unwrap().parse().unwrap();
            assert!(revision > seen + 100_000, "revision {revision} follows {seen}");
            seen = revision;
            member.bring_in(other).await;
        }
    });
}

#[test]
fn the_quota_that_all_members_name_is_in_force() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [old, new] = &all;
        found(&all[..1], "--quota-backend-bytes 1000").await;
        old.insist("add", json!({"peerURLs": [new.peer_url()]})).await;
        new.set_cluster(&all.each_ref(), "existing");
        new.restart("--quota-backend-bytes 9000");
        new.ready().await;
        until("a warning", async || new.log().contains("differ quota=1000")).await;
        new.insist("remove", new.id_of(old).await).await;
        let large = json!({"key": "a", "value": "x".repeat(2_000)});
        until("the new quota", async || error_of(&new.call("kv/put", large.clone()).await).is_empty()).await;
    });
}

#[test]
fn no_write_meets_the_quota_of_a_removed_member() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [old, new] = &all;
        found(&all[..1], "--quota-backend-bytes 1000").await;
        old.insist("add", json!({"peerURLs": [new.peer_url()]})).await;
        new.set_cluster(&all.each_ref(), "existing");
        new.restart("--quota-backend-bytes 9000");
        new.ready().await;

        new.insist("remove", new.id_of(old).await).await;
        new.put("a", &"x".repeat(2_000)).await;

        // An earlier release may stop before it has applied the new quota.
        until("the removal", async || new.file().acceptors.len() == 1).await;
        let client = synod_client::Client::connect(new.file(), Default::default());
        client.limit_total_bytes(1_000).await.unwrap();
        new.restart("--quota-backend-bytes 9000");
        new.ready().await;
        new.put("b", &"x".repeat(2_000)).await;

        let refused = new.call("kv/put", json!({"key": "c", "value": "x".repeat(9_000)})).await;
        assert!(error_of(&refused).contains("space exceeded"), "{refused}");
    });
}

#[test]
fn no_write_meets_the_old_quota_at_a_member_that_has_opened_its_ports_without_a_leader() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [early, late] = &all;
        found(&all, "--quota-backend-bytes 9000").await;

        // First the flags stay as they are, and then they change.
        for flags in ["--quota-backend-bytes 9000", "--quota-backend-bytes 9500"] {
            sleep(3 * SECOND).await;
            let lease = early.call("lease/grant", json!({"TTL": 600})).await["ID"].clone();
            let client = synod_client::Client::connect(early.file(), Default::default());
            client.limit_total_bytes(1).await.unwrap();
            all.iter().for_each(|member| member.kill());
            early.restart(flags);
            sleep(9 * SECOND).await;

            late.restart(flags);
            let calls = [
                ("kv/put", json!({"key": "a"})),
                ("kv/txn", json!({"success": [{"request_put": {"key": "b"}}]})),
                ("lock/lock", json!({"name": flags, "lease": lease})),
            ];
            for response in join_all(calls.map(|(call, request)| early.call(call, request))).await {
                assert!(response["header"].is_object(), "{response}");
            }

            let refused = early.call("kv/put", json!({"key": "c", "value": "x".repeat(9_500)})).await;
            assert!(error_of(&refused).contains("space exceeded"), "{refused}");
        }
    });
}

#[test]
fn no_change_bypasses_the_member_list() {
    for_seeds(async || {
        let all = hosts::<2>();
        found(&all, "").await;
        let edit = Edit { remove: vec![LearnerId(2).into()], ..Edit::default() };
        let refusal = reconfigure(&all[0].file(), &edit, 20 * SECOND, |_| {}).await.unwrap_err();
        assert!(refusal.to_string().contains("etcdctl member"), "{refusal}");
    });
}

#[test]
fn s13_dropped_members_stop_however_many_forced_starts_they_have_missed() {
    for_seeds(async || {
        let all = hosts::<4>();
        let first = &all[0];
        found(&all[..3], "").await;
        first.put("a", "1").await;
        for _ in 0..2 {
            all.iter().for_each(|member| member.kill());
            first.restart(FORCE);
            first.ready().await;
            first.restart("");
            first.ready().await;
            first.bring_in(&all[3]).await;
        }
        all[1..3].iter().for_each(|member| member.restart(""));
        for member in &all[1..3] {
            assert!(member.ended().await.contains("S13"));
        }
    });
}

#[test]
fn an_announced_member_whose_peers_have_all_left_finds_those_of_its_flags() {
    for_seeds(async || {
        let all = hosts::<3>();
        let [old, late, new] = &all;
        found(&all[..1], "").await;
        old.insist("add", json!({"peerURLs": [late.peer_url()], "isLearner": true})).await;
        late.join([old]);
        until("its health", async || late.is_healthy().await).await;
        late.kill();
        old.bring_in(new).await;
        new.insist("remove", new.id_of(old).await).await;
        old.wipe();
        late.join([new]);
        new.insist("promote", new.id_of(late).await).await;
    });
}

//! The move with a snapshot.

use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::read::GzEncoder;
use hyper::Request;
use serde_json::Value;
use synod_backup::backup::Reader;
use synod_backup::restore::{Plan, RestoreError, load};
use synod_client::rights::{Access, RightsChange};
use synod_protocol::{AcceptorId, LearnerId};

use super::*;
use crate::http;

async fn save(site: &Move) -> PathBuf {
    let lines =
        http::text(http::send(site.etcd.address(), Request::post("/v3/maintenance/snapshot"), "{}").await)
            .await;
    let blob = |line: &str| {
        BASE64_STANDARD
            .decode(line.parse::<Value>().unwrap()["result"]["blob"].as_str().expect(line))
            .unwrap()
    };
    let parts = Vec::from_iter(lines.lines().map(blob));

    // As in etcd, the checksum has the last response to itself, and isn't counted.
    let (checksum, chunks) = parts.split_last().unwrap();
    assert_eq!(checksum.len(), 32);
    let mut remaining: usize = chunks.iter().map(Vec::len).sum();
    for (chunk, line) in chunks.iter().zip(lines.lines()) {
        remaining -= chunk.len();
        let response: Value = line.parse().unwrap();
        assert_eq!(response["result"]["remaining_bytes"].as_str().unwrap_or("0"), remaining.to_string());
        assert!((1..=32 << 10).contains(&chunk.len()));
    }

    let file = site.from.folder.join("etcd.db");
    fs::write(&file, parts.concat()).unwrap();
    file
}

#[test]
fn a_snapshot_keeps_revisions_leases_and_rights_and_waiters_their_watches() {
    for_several_seeds(2, async || {
        let mut random = StdRng::seed_from_u64(seed());
        let _caps = small_caps();
        let site = Move::prepare("").await;
        let gateway = Gateway::start(&site.to).await;
        site.old.put("changed", "1").await.unwrap();
        let held = site.old.put("holder", "").await.unwrap().value;
        site.old.put("changed", "2").await.unwrap();
        for _ in 0..150 {
            write(&site.old, &mut random).await;
        }
        for change in [
            RightsChange::AddRole { role: "r".into() },
            RightsChange::Grant { role: "r".into(), keys: KeyRange::prefix("k"), access: Access::Write },
            RightsChange::AddUser { user: "u".into(), password: None },
            RightsChange::Give { user: "u".into(), role: "r".into() },
        ] {
            site.old.change_rights(change).await.unwrap();
        }
        site.to.restore(&save(&site).await).await;
        let answer = http::send(gateway.address(), Request::post("/v3/kv/range"), r#"{"key": "YQ=="}"#).await;
        let answer: Value = http::text(answer).await.parse().unwrap();
        assert!(
            answer["header"]["raft_term"].as_str().unwrap().parse::<u64>().unwrap() > 1 << 20,
            "{answer}"
        );
        assert!(site.is_same(true).await);
        let [old, new] = [site.old.rights().await.unwrap(), site.new.rights().await.unwrap()];
        assert_eq!((old.roles, &old.users["u"].roles), (new.roles, &new.users["u"].roles));

        // A gateway that starts before its learner.
        site.to.hosts.stop(LearnerId(1));
        let late = Gateway::start(&site.to).await;
        let (later, ()) = tokio::join!(
            http::send(late.address(), Request::post("/v3/kv/range"), r#"{"key": "YQ=="}"#),
            async {
                sleep(SECOND).await;
                site.to.hosts.start(LearnerId(1));
            }
        );
        let later: Value = http::text(later).await.parse().unwrap();
        let term = |answer: &Value| answer["header"]["raft_term"].as_str().unwrap().parse::<u64>().unwrap();
        assert!(term(&later).abs_diff(term(&answer)) < 9, "{later} after {answer}");

        let older = gateway.ask("kv/range", json!({"key": "holder", "revision": held.0 + 1})).await;
        assert!(older.to_string().contains("compacted"), "{older}");
        site.new.delete("holder").await.unwrap();
        let watch = |key| json!({"create_request": {"key": key, "start_revision": held.0 + 2}});
        let waiter = gateway.first(2, "watch", watch("holder")).await;
        assert_eq!(
            waiter[1]["result"]["events"][0]["type"], "DELETE",
            "a waiter has lost its place: {waiter:?}"
        );
        let missed = gateway.first(2, "watch", watch("changed")).await;
        assert_eq!(missed[1]["result"]["canceled"], true, "D9: a change is skipped: {missed:?}");
    });
}

/// Takes turns at keys, leases and users, and compacts each revision at once.
async fn change_everything(client: &Client, writer: u64) {
    for round in 1_u64.. {
        let lease = LeaseId((writer << 32 | round).try_into().unwrap());
        client.grant_as(lease, 600 * SECOND).await.unwrap();
        client.put_leased(format!("{writer}/leased"), "", lease).await.unwrap();
        let user = format!("{writer}/{round}");
        client.change_rights(RightsChange::AddUser { user, password: None }).await.unwrap();
        client.revoke(lease).await.unwrap();
        let done = client.put(format!("{writer}/done"), round.to_string()).await.unwrap();
        client.compact(done.value).await.unwrap();
    }
}

#[test]
fn a_snapshot_is_one_moment_while_keys_leases_and_users_change() {
    const WRITERS: u64 = 3;
    for_several_seeds(2, async || {
        let _caps = small_caps();
        let site = Move::prepare("").await;
        let check = async || {
            let mut reader = Reader::open(&save(&site).await).unwrap();
            let keys = std::iter::from_fn(|| reader.records().unwrap()).flatten();
            let keys = std::collections::BTreeMap::from_iter(keys);

            // Each writer must be between two of its steps, which tells how many revisions it took.
            let mut revisions = 0;
            for writer in 0..WRITERS {
                let key = |name| keys.get(format!("{writer}/{name}").as_bytes());
                let done = key("done").map_or(0, |record| record.stamp.version);
                let leases = reader.leases().into_keys().map(|lease| lease.0.get());
                let leases = Vec::from_iter(
                    leases.filter(|id| id >> 32 == writer).map(|id| id - (writer << 32) - done),
                );
                let users = reader.rights().users.keys().filter(|it| it.starts_with(&format!("{writer}/")));
                let in_this_round = match (&leases[..], key("leased").is_some(), users.count() as u64 - done)
                {
                    ([] | [1], false, 0) => 0,
                    ([1], true, 0 | 1) => 1,
                    ([], false, 1) => 2,
                    other => panic!("a state that never was: {other:?}"),
                };
                revisions += 3 * done + in_this_round;
            }
            assert_eq!(
                reader.finish().unwrap().summary.revision,
                Revision(revisions),
                "a state that never was"
            );
            revisions
        };

        assert_eq!(check().await, 0);
        tokio::select! {
            biased;
            _ = futures::future::join_all((0..WRITERS).map(|writer| change_everything(&site.old, writer))) => {}
            () = async { while check().await < 200 {} } => {}
        }
    });
}

#[test]
fn a_snapshot_that_is_damaged_or_does_not_fit_is_refused_before_anything_is_written() {
    for_seeds(async || {
        let site = Move::prepare("[limits]\nvalue_bytes = 1024").await;
        site.old.put("fits", "").await.unwrap();
        site.old.put("large", vec![0; 1_025]).await.unwrap();
        let (file, mut lines) = (save(&site).await, String::new());
        let mut attempt = async || {
            let report = |line: &str| lines += line;
            load(&site.new, File::open(&file).unwrap(), Plan::default(), report).await.unwrap_err()
        };
        assert!(matches!(attempt().await, RestoreError::TooLong { found: 1_025, .. }));
        let sound = fs::read(&file).unwrap();
        let mut flipped = sound.clone();
        flipped[sound.len() / 2] ^= 1;
        for (bytes, words) in
            [(&flipped[..], "checksum is wrong"), (&sound[..sound.len() - 4_096], "is truncated")]
        {
            fs::write(&file, bytes).unwrap();
            let error = attempt().await.to_string();
            assert!(error.contains(words), "{error}");
        }
        assert!(lines.contains("too long: large "), "{lines}");
        assert_eq!(site.new.put("first", "").await.unwrap().value, Revision(1));
    });
}

#[test]
fn a_snapshot_fits_if_either_cluster_has_raised_its_limit() {
    for_seeds(async || {
        for raises_old in [true, false] {
            let site = Move::prepare("[limits]\nvalue_bytes = 1024").await;
            site.old.put("large", vec![0; 1_025]).await.unwrap();
            let raising = if raises_old { &site.old } else { &site.new };
            raising.raise_value_limit(2_000_000).await.unwrap();

            site.to.restore(&save(&site).await).await;
            assert_eq!(site.new.value_limit().await, Ok(2_000_000));
            assert!(site.is_same(true).await);
        }
    });
}

#[test]
fn the_last_survivor_gives_a_snapshot_that_says_that_it_is_stale_and_may_be_packed() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        site.old.put("kept", "").await.unwrap();
        site.from.hosts.stop(AcceptorId(1));
        sleep(15 * SECOND).await;
        let file = save(&site).await;
        let mut packed = Vec::new();
        GzEncoder::new(File::open(&file).unwrap(), Default::default()).read_to_end(&mut packed).unwrap();
        fs::write(&file, packed).unwrap();

        let mut lines = String::new();
        let mut restore = async |allows_incomplete| {
            let plan = Plan { allows_incomplete, ..Plan::default() };
            load(&site.new, File::open(&file).unwrap(), plan, |line: &str| lines += line).await
        };
        let refusal = restore(false).await.expect_err("a stale snapshot needs no flag").to_string();
        assert!(refusal.contains("stale") && refusal.contains("--allow-incomplete"), "{refusal}");
        let examined = synod_backup::recovery::examine(
            &site.to.cluster,
            std::slice::from_ref(&file),
            Default::default(),
        )
        .await;
        assert_eq!(examined.expect_err("a recovery needs no flag").to_string(), refusal);

        restore(true).await.unwrap();
        assert!(lines.contains("stale"), "{lines}");
        assert!(site.new.get("kept").await.unwrap().value.is_some());
    });
}

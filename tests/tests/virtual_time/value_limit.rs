//! The limit of a value is raised while the cluster runs. Clients and gateways follow, and every
//! copy of the state carries it.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use synod_backup::archive::{self, Moment};
use synod_backup::restore::{Plan, RestoreError, load};
use synod_client::{Client, Failure, Refusal, Revision};
use synod_protocol::{AcceptorId, MAX_VALUE_BYTES};
use tokio::time::sleep;

use crate::gateway::server::Gateway;
use crate::seeds::for_several_seeds;
use crate::{Daemons, for_seeds};

const SMALL: &str = "[limits]\nvalue_bytes = 100\n";

async fn small_cluster(rest: &str) -> Daemons {
    Daemons::prepare("small", (1, 1, 1), &format!("{SMALL}{rest}")).serving().await
}

/// Puts the key `large` with a value of `limit` bytes, and checks that a longer one is refused.
async fn assert_limit(client: &Client, limit: u64) {
    let put = |bytes: u64| client.put("large", vec![7; bytes as usize]);
    put(limit).await.expect("a value at the limit");
    assert_eq!(put(limit + 1).await, Err(Failure::Refused(Refusal::ValueTooLong { limit }).into()));
    assert_eq!(client.value_limit().await, Ok(limit));
}

async fn length_of(client: &Client, key: &'static str) -> usize {
    client.get(key).await.unwrap().value.expect("the key is missing").len()
}

async fn restore(to: &Daemons, file: File, plan: Plan) -> Result<(), RestoreError> {
    load(&to.client(), file, plan, |_: &str| {}).await.map(drop)
}

#[test]
fn running_clients_and_gateways_follow_a_raised_limit_and_restarts_keep_it() {
    for_several_seeds(2, async || {
        let mut daemons = small_cluster("[tuning]\nqueue_bytes = 1\nsegment_bytes = 262144").await;
        let client = daemons.client();
        let gateway = Gateway::start(&daemons).await;
        let put = json!({"key": "g", "value": "x".repeat(2_200_000)});
        assert_limit(&client, 100).await;
        assert_eq!(gateway.ask("kv/put", put.clone()).await["code"], 8);

        assert_eq!(daemons.client().raise_value_limit(MAX_VALUE_BYTES).await, Ok(MAX_VALUE_BYTES));
        let answer = gateway.ask("kv/put", put).await;
        assert!(answer["header"].is_object(), "the gateway hasn't followed: {answer}");
        assert_limit(&client, MAX_VALUE_BYTES).await;

        // A clean stop writes a checkpoint, which the next start loads.
        for node in daemons.nodes() {
            daemons.stop(node).await;
            daemons.start(node);
        }
        assert_eq!(length_of(&client, "large").await as u64, MAX_VALUE_BYTES);
        assert_eq!(client.value_limit().await, Ok(MAX_VALUE_BYTES));
    });
}

#[test]
fn a_backup_carries_a_raised_limit_into_a_cluster_that_can_have_it() {
    for_seeds(async || {
        let old = small_cluster("").await;
        let [unused, used] = ["unused", "used"].map(|name| old.folder.join(name));
        old.client().raise_value_limit(300).await.unwrap();
        old.back_up(&unused).await;
        old.client().put("kept", vec![7; 200]).await.unwrap();
        old.back_up(&used).await;

        let new = small_cluster("").await;
        new.restore(&used).await;
        assert_eq!(length_of(&new.client(), "kept").await, 200);
        assert_limit(&new.client(), 300).await;

        let other = small_cluster("").await;
        other.restore(&unused).await;
        assert_limit(&other.client(), 300).await;

        let earlier = small_cluster("[settings]\ninitial_cluster_version = 5").await;
        let refused = restore(&earlier, File::open(used).unwrap(), Plan::default()).await;
        assert!(matches!(refused, Err(RestoreError::OldVersion)), "{refused:?}");
        assert_limit(&earlier.client(), 100).await;
    });
}

/// Archives a cluster whose limit is raised to 300 bytes after the base, and after revision 1.
async fn archive_a_raise(daemons: &Daemons, directory: &Path) {
    let day = Duration::from_secs(86_400);
    let settings = archive::Settings {
        directory: directory.into(),
        base_every: day,
        keep: None,
        carry: None,
        finish_every: day,
    };
    let client = daemons.client();
    let writes = async {
        while archive::verify(directory).is_err() {
            sleep(Duration::from_millis(100)).await;
        }
        client.put("before", "").await.unwrap();
        client.raise_value_limit(300).await.unwrap();
        client.put("after", vec![7; 200]).await.unwrap();
    };
    archive::run(&daemons.cluster, &client, &settings, writes, &|_| {}).await.unwrap();
}

#[test]
fn i23_each_moment_of_an_archive_has_its_own_limit() {
    for_seeds(async || {
        let old = small_cluster("").await;
        let directory = old.folder.join("archive");
        archive_a_raise(&old, &directory).await;

        for (moment, limit) in [(Moment::Revision(Revision(1)), 100), (Moment::Latest, 300)] {
            let (file, replay) = archive::recover_to(&directory, moment).unwrap();
            let new = small_cluster("").await;
            restore(&new, file, Plan { replay: Some(replay), ..Default::default() }).await.unwrap();
            assert_limit(&new.client(), limit).await;
        }
    });
}

#[test]
fn i25_a_recovery_from_an_archive_keeps_a_raised_limit() {
    for_seeds(async || {
        let mut old = small_cluster("").await;
        let directory = old.folder.join("archive");
        archive_a_raise(&old, &directory).await;
        old.client().put("voted", vec![7; 300]).await.unwrap();
        old.kill_all();
        let files = directory.read_dir().unwrap().map(|entry| entry.unwrap().path());
        files
            .filter(|path| path.extension() == Some("state".as_ref()))
            .for_each(|path| fs::remove_file(path).unwrap());

        let with_votes = vec![directory.clone(), old.data_dir(AcceptorId(1))];
        for (survivors, key, bytes) in [(vec![directory], "after", 200), (with_votes, "voted", 300)] {
            let saved = old.folder.join(format!("{key}.backup"));
            synod_backup::recovery::examine(&old.cluster, &survivors, Default::default())
                .await
                .unwrap()
                .save(&saved)
                .unwrap();
            let new = small_cluster("").await;
            new.restore(&saved).await;
            assert_eq!(length_of(&new.client(), key).await, bytes);
            assert_limit(&new.client(), 300).await;
        }
    });
}

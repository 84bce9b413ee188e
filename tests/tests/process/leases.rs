//! An outage extends leases, and a rolling restart of the learners does not.

use std::process::Stdio;
use std::time::Duration;

use synod_client::{Client, Options};
use synod_protocol::{AcceptorId, LearnerId};
use synod_tests::{DEADLINE, Daemons, command};
use tokio::time::timeout;

const TTL: Duration = Duration::from_secs(4);

#[tokio::test]
async fn d24_leases_that_are_renewed_outlive_an_outage_and_the_others_end_after_it() {
    let mut daemons = Daemons::formed("lease-outage", (1, 1, 1)).await;
    let client = Client::connect(daemons.cluster.clone(), Options { deadline: DEADLINE });
    let held = client.lease(TTL).await.unwrap();
    let (kept, left) = (client.grant(TTL).await.unwrap(), client.grant(TTL).await.unwrap());
    let mut keep = command("synod");
    keep.arg("--cluster").arg(&daemons.file).args(["--deadline-ms", "1000", "lease", "keep"]);
    keep.arg(kept.to_string()).stdin(Stdio::piped()).stderr(Stdio::null());
    let mut keep = tokio::process::Command::from(keep).kill_on_drop(true).spawn().unwrap();
    let _lifeline = keep.stdin.take();
    daemons.kill(AcceptorId(1));
    held.lost().await;
    assert!(timeout(TTL / 4, held.ended()).await.is_err(), "nobody knows whether it has ended");
    daemons.start(AcceptorId(1));
    daemons
        .wait_for("a lease to end", async |_| client.granted(left).await.unwrap().is_none().then_some(()))
        .await;
    assert_eq!(client.renew(&[held.id(), left, kept]).await.unwrap(), [left], "D24: ended by the outage");
    daemons.wait_for("a renewal", async |_| (!held.is_lost()).then_some(())).await;
    for lease in [held.id(), kept] {
        assert!(client.revoke(lease).await.unwrap());
    }
    timeout(DEADLINE, held.ended()).await.unwrap();
    assert_eq!(timeout(DEADLINE, keep.wait()).await.unwrap().unwrap().code(), Some(1));
}

#[tokio::test]
async fn d24_learners_that_restart_in_turn_go_on_counting_the_age_of_a_lease() {
    const HEAD_START_MS: u64 = 2_000;
    let mut daemons = Daemons::formed("lease-restarts", (1, 1, 2)).await;
    let client = Client::connect(daemons.cluster.clone(), Options { deadline: DEADLINE });
    let age_ms = async |lease| client.granted(lease).await.unwrap().unwrap().idle_ms;
    let (granted_at, old) = (std::time::Instant::now(), client.grant(DEADLINE * 100).await.unwrap());
    daemons.wait_for("the lease to age", async |_| (age_ms(old).await >= HEAD_START_MS).then_some(())).await;
    daemons.stop(LearnerId(1)).await;
    for (restarted, other) in [(1, 2), (2, 1)].map(|(one, other)| (LearnerId(one), LearnerId(other))) {
        daemons.start(restarted);
        daemons.wait_until_serving().await;
        // A learner that counted from its own start would find both leases about equally old.
        let young = client.grant(DEADLINE * 100).await.unwrap();
        daemons.wait_for("some expiry ticks", async |_| (age_ms(young).await >= 1_000).then_some(())).await;
        daemons.stop(other).await;
        let (young_ms, old_ms) = (age_ms(young).await, age_ms(old).await);
        assert!(old_ms >= young_ms + HEAD_START_MS, "{restarted} counts {old_ms} ms and {young_ms} ms");
        assert!(u128::from(old_ms) <= granted_at.elapsed().as_millis(), "D24: {restarted} counts too much");
    }
}

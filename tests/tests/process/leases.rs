//! An outage extends leases.

use std::process::Stdio;
use std::time::Duration;

use synod_protocol::AcceptorId;
use synod_tests::{DEADLINE, Daemons, command};
use tokio::time::timeout;

const TTL: Duration = Duration::from_secs(4);

#[tokio::test]
async fn d24_leases_that_are_renewed_outlive_an_outage_and_the_others_end_after_it() {
    let mut daemons = Daemons::formed("lease-outage", (1, 1, 1)).await;
    let client = daemons.client();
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

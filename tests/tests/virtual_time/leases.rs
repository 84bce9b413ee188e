//! A rolling restart of the learners extends no lease.

use synod_protocol::LearnerId;
use synod_tests::DEADLINE;

use crate::{Daemons, for_seeds};

#[test]
fn d24_learners_that_restart_in_turn_go_on_counting_the_age_of_a_lease() {
    for_seeds(async || {
        const HEAD_START_MS: u64 = 2_000;
        let mut daemons = Daemons::formed("lease-restarts", (1, 1, 2)).await;
        let client = daemons.client();
        let age_ms = async |lease| client.granted(lease).await.unwrap().unwrap().idle_ms;
        let (granted_at, old) = (tokio::time::Instant::now(), client.grant(DEADLINE * 100).await.unwrap());
        daemons
            .wait_for("the lease to age", async |_| (age_ms(old).await >= HEAD_START_MS).then_some(()))
            .await;
        daemons.stop(LearnerId(1)).await;
        for (restarted, other) in [(1, 2), (2, 1)].map(|(one, other)| (LearnerId(one), LearnerId(other))) {
            daemons.start(restarted);
            daemons.wait_until_serving().await;
            // A learner that counted from its own start would find both leases about equally old.
            let young = client.grant(DEADLINE * 100).await.unwrap();
            daemons
                .wait_for("some expiry ticks", async |_| (age_ms(young).await >= 1_000).then_some(()))
                .await;
            daemons.stop(other).await;
            let (young_ms, old_ms) = (age_ms(young).await, age_ms(old).await);
            assert!(old_ms >= young_ms + HEAD_START_MS, "{restarted} counts {old_ms} ms and {young_ms} ms");
            assert!(
                u128::from(old_ms) <= granted_at.elapsed().as_millis(),
                "D24: {restarted} counts too much"
            );
        }
    });
}

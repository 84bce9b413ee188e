//! A learner that nobody knew of reaches the state that the others have, and serves reads.

use synod_protocol::LearnerId;

use crate::learners::{formed, put, wait_for_floor, wait_until_level, wait_until_synced};

async fn an_observer_joins_by_one_command_and_catches_up() {
    let mut daemons = formed("observer").await;
    put(&daemons, 1, 60).await;
    wait_until_synced(&daemons, LearnerId(1), 20).await;
    wait_for_floor(&daemons, 10).await;
    daemons.add_observer(7);
    daemons.start(LearnerId(7));
    let status = wait_until_level(&daemons, LearnerId(7)).await;
    assert!(status.keys >= 60, "{status:?}");
    // Clients find it in the cluster file. It answers reads though all configured learners but one
    // are gone.
    for learner in [LearnerId(1), LearnerId(2)] {
        daemons.kill(learner);
    }
    put(&daemons, 3, 5).await;
    let client = put(&daemons, 4, 5).await;
    assert_eq!(client.get("key-3").await.unwrap().value.as_deref(), Some(&b"value-4"[..]));
    let text = synod_admin::status::status(&daemons.cluster).await.to_string();
    assert!(text.lines().any(|line| line.starts_with("l7") && line.contains("applied")), "{text}");
}

in_both_programs!(an_observer_joins_by_one_command_and_catches_up);

//! What operators are told about the disks that a cluster may lose.

use synod_protocol::ProposerId;
use synod_tests::{Daemons, command};

use super::http::get;

/// Waits until `status` and the leader's metrics report these numbers.
async fn may_lose(daemons: &Daemons, acceptors: usize, learners: usize, words: &str) {
    let gauges =
        format!("{{kind=\"acceptor\"}} {acceptors}\nsynod_spare_disks{{kind=\"learner\"}} {learners}\n");
    let is_reported = async |daemons: &Daemons| {
        let status = synod_admin::status::status(&daemons.cluster).await.to_string();
        let (_, metrics) = get(daemons, ProposerId(1).into(), "/metrics").await;
        (status.contains(&format!("may lose   {words}\n")) && metrics.contains(&gauges)).then_some(())
    };
    daemons.wait_for(words, is_reported).await;
}

#[tokio::test]
async fn a_lone_learner_is_called_what_it_is() {
    let mut daemons = Daemons::prepare("lone-learner", (3, 1, 1), "");
    daemons.start_all();
    let words = "1 acceptor's disk and no learner's disk: the only learner holds the only full copy";
    for _ in ["new", "formed"] {
        let form = command("synod").arg("--cluster").arg(&daemons.file).args(["admin", "form"]).output();
        let is_reported = String::from_utf8(form.unwrap().stderr).unwrap();
        assert!(is_reported.contains(words), "{is_reported}");
        daemons.wait_until_serving().await;
        may_lose(&daemons, 1, 0, words).await;
    }
}

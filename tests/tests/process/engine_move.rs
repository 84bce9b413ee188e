//! A learner whose keys outgrow a limit of the system.

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use synod_protocol::{LearnerId, NodeId};
use synod_tests::{Daemons, says};

use crate::http::get;

const LIMIT_BYTES: u64 = 256 << 20;

#[tokio::test]
async fn under_an_rlimit_a_learner_moves_without_a_restart_unless_its_engine_is_named() {
    let [named, free] = [1, 2].map(|id| NodeId::from(LearnerId(id)));
    let mut daemons = Daemons::prepare("engine-move", (1, 1, 2), "[tuning]\nengine_cache_bytes = 16777216\n");
    daemons.start_with(named, &["--engine", "memory", "--set", "memory_bytes=100000000"]);
    daemons.bring_up().await;

    let limit = Rlimit { current: Some(LIMIT_BYTES), maximum: Some(LIMIT_BYTES) };
    prlimit(Pid::from_raw(daemons.pids()[&free] as i32), Resource::Data, limit).unwrap();
    let shows = async |node: NodeId, line: &str| {
        let has_line =
            async |daemons: &Daemons| get(daemons, node, "/metrics").await.1.contains(line).then_some(());
        daemons.wait_for(line, has_line).await;
    };
    shows(free, &format!("synod_learner_memory_limit_bytes {LIMIT_BYTES}")).await;

    let client = daemons.client();
    for number in 0..100 {
        client.put(format!("big/{number}"), vec![7; 1_000_000]).await.unwrap();
        assert_eq!(get(&daemons, free, "/livez").await.0, 200);
    }
    for step in ["converting the checkpoints to", "verifying the new store"] {
        daemons
            .wait_for(step, async |daemons: &Daemons| daemons.log(free).contains(step).then_some(()))
            .await;
    }
    shows(free, "synod_learner_engine{engine=\"disk\"} 1").await;
    shows(free, "synod_learner_keys 100").await;
    shows(named, "synod_learner_move_blocked 1").await;
    shows(named, "synod_learner_engine{engine=\"memory\"} 1").await;

    daemons.stop(free).await;
    daemons.stop(named).await;
    says(&daemons.log(named), &["--engine memory", "Restart it without that"]);
}

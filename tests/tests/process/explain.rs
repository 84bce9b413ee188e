//! The traces of processes: the path of one put, and who took over after a leader was killed.

use synod_admin::ScopedCluster;
use synod_protocol::trace::events::{TraceEventKind, TraceReply, TraceRequest};
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{AcceptorId, LearnerId, NodeId};
use synod_tests::{DEADLINE, Daemons};

use crate::command::synod;

async fn events(daemons: &Daemons, node: impl Into<NodeId>) -> Option<TraceReply> {
    let mut conversation = ScopedCluster::of(&daemons.cluster).connect(node.into(), DEADLINE).await.ok()?;
    conversation.events(TraceRequest { every: u64::MAX, ..TraceRequest::default() }).await.ok()
}

#[tokio::test]
async fn a_put_is_explained_and_an_election_is_remembered() {
    let mut daemons = Daemons::formed("explain", (3, 2, 1)).await;
    let file = daemons.file.clone();
    let (leader, ballot) = daemons.wait_for_leader().await;
    let put = synod(&file, &["put", "--explain", "tea", "hot"], b"").await;
    let (way, explanation) = (String::from_utf8(put.stdout).unwrap(), String::from_utf8(put.stderr).unwrap());
    assert_eq!(put.status.code(), Some(0), "{explanation}");
    println!("{explanation}{way}");
    let slot = explanation.strip_prefix("ok, slot ").and_then(|rest| rest.split_once(',')).unwrap().0;
    // A quorum is asked first, whichever that is.
    let asked = way.matches(&format!("to accept proposal {ballot} for slot {slot}.")).count();
    let chosen = format!("{leader} tells l1 that slot {slot} is chosen.");
    assert!(way.contains(&format!("{leader} asks a")) && asked >= 2, "{way}");
    assert!(way.contains(&chosen) && way.contains("l1 answers c1."), "{way}");
    let votes = |way: &str| way.matches(&format!("has accepted proposal {ballot} for slot {slot}.")).count();
    assert!(votes(&way) >= 2 && way.matches("waits for its disk").count() >= 2, "{way}");
    assert!(way.lines().all(|line| line.chars().count() <= 100), "{way}");

    let later = synod(&file, &["explain", slot], b"").await;
    let way = String::from_utf8(later.stdout).unwrap();
    assert!(later.status.success() && way.contains(&chosen) && votes(&way) >= 2, "{way}");
    let never = synod(&file, &["explain", "999999"], b"").await;
    assert_eq!(never.status.code(), Some(1));
    assert!(String::from_utf8(never.stderr).unwrap().contains("no process remembers slot 999999"));

    let learner = events(&daemons, LearnerId(1)).await.unwrap();
    assert!(learner.counts.writes >= 1, "{learner:?}");
    daemons.kill(leader);
    let (_, next) = daemons.wait_for_leader().await;
    assert!(next > ballot);
    let mut promises = 0;
    for id in 1..=3 {
        let explanation = events(&daemons, AcceptorId(id)).await.unwrap();
        let whats: Vec<TraceEventKind> = explanation.events.iter().map(|event| event.what).collect();
        let is_promise = |what: &TraceEventKind| matches!(what, TraceEventKind::Sent(MessageSummary::Promise { ballot, .. }) if *ballot == next);
        promises += usize::from(whats.iter().any(is_promise));
        assert!(
            whats.contains(&TraceEventKind::Disconnected),
            "a{id} hasn't noted that {leader} is gone: {whats:?}"
        );
    }
    assert!(promises >= 2, "{promises} acceptors remember their promise to the new leader");
}

#[tokio::test]
async fn a_handover_is_traced_from_the_request_through_the_acceptor_to_the_successor() {
    let daemons = Daemons::formed("explain-control", (1, 2, 1)).await;
    let (leader, _) = daemons.wait_for_leader().await;
    let successor = format!("p{}", 3 - leader.0);
    let moved = synod(&daemons.file, &["admin", "move-leader", &successor], b"").await;
    assert!(moved.status.success(), "{moved:?}");
    let output = synod(&daemons.file, &["explain", "--control"], b"").await;
    let text = String::from_utf8(output.stdout).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
    for line in [
        format!("{leader} from client handover: requested by an operator"),
        format!("{leader} to a1 handover: the leader offers the lead"),
        format!("a1 to {successor} handover: the leader offers the lead"),
        format!("{successor} from a1 handover: the successor may take over"),
        "l1 from a1 cluster version".into(),
    ] {
        assert!(text.contains(&line), "{line}: {text}");
    }
}

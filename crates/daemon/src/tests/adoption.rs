//! Proposers and learners take part only once a Phase-1 quorum of acceptors has told the same
//! cluster (S12).

use synod_link::Scope;
use synod_protocol::ProposerId;
use synod_protocol::message::{StreamMode, Subscribe, ToProposer};

use super::*;

const P1: ProposerId = ProposerId(1);

fn standing(cluster: Option<u128>, disk: u64, position: u64) -> NodeIdentity {
    NodeIdentity { cluster: cluster.map(ClusterId), disk: Some(DiskId(disk)), position }
}

/// Takes the next call at an acceptor's address and answers it with `standing`.
async fn answer(
    net: &TestCluster,
    listener: &TcpListener,
    id: u16,
    standing: NodeIdentity,
) -> Result<Link, Greeting> {
    net.answer(listener, Hello { standing, ..net.hello_of(AcceptorId(id), None) }).await
}

#[tokio::test]
async fn s12_links_come_up_only_after_a_quorum_of_equal_ids() {
    let mut net = TestCluster::new(3, "").await;
    let [a1, a2, a3] = [1, 2, 3].map(|id| net.listener(AcceptorId(id).into()));
    let mut proposer = net.run(P1, FakeRoleConfig::<ToProposer>::default(), Disk::default());
    let _one = answer(&net, &a1, 1, standing(Some(7), 1, 1)).await.unwrap();
    let mut two = answer(&net, &a2, 2, standing(Some(8), 2, 1)).await.unwrap();
    let mut three = answer(&net, &a3, 3, standing(None, 0, 0)).await.unwrap();
    assert!(is_closed(&mut three).await, "an acceptor that isn't formed isn't kept");

    // It isn't ready for learners yet, but clients may ask for its status.
    let learner = net.call(net.hello_of(L1, Some(7)), P1).await;
    assert!(matches!(learner, Err(LinkError::Refused(HandshakeRefusal::NotReady { .. }))));
    let _client = net.call(net.hello_of(CLIENT, None), P1).await.unwrap();
    assert_eq!(proposer.next_event().await, Seen::Link(CLIENT.into(), true), "the first link of all");
    assert_eq!(proposer.inspect(|network, _| network.identity()).await.cluster, None);

    let mut three = answer(&net, &a3, 3, standing(Some(7), 3, 1)).await.unwrap();
    let mut up = [proposer.next_event().await, proposer.next_event().await].map(|seen| format!("{seen:?}"));
    up.sort();
    assert_eq!(up, ["Link(a1, true)", "Link(a3, true)"]);
    assert_eq!(proposer.inspect(|network, _| network.identity()).await.cluster, Some(ClusterId(7)));
    assert!(is_closed(&mut two).await, "a2 told another id");
    for (cluster, is_ours) in [(7, true), (8, false)] {
        let members = Members { cluster: Some(ClusterId(cluster)), rosters: net.rosters.clone() };
        assert_eq!(
            proposer.inspect(move |network, _| network.learn_members(Duration::ZERO, &members)).await,
            is_ours,
            "the members of another cluster are none of ours"
        );
    }
    let _learner = net.call(net.hello_of(L1, Some(7)), P1).await.unwrap();
    assert!(matches!(proposer.next_event().await, Seen::Link(NodeId::Learner(_), true)));

    // By now its hello tells the cluster, so a2 refuses it too.
    let other = answer(&net, &a2, 2, standing(Some(8), 2, 1)).await;
    assert!(matches!(other, Err(Greeting::Refused(HandshakeRefusal::OtherCluster { .. }))));
    send(
        &mut three,
        [Message::Proposer(ToProposer::Subscribe(Subscribe {
            next: Slot(1),
            synced: Slot::ZERO,
            pinned: None,
            wants: StreamMode::AtOnce,
            known: (1, Ballot::NONE),
            rules: synod_protocol::command::BatchVersion::NEWEST,
            is_full: false,
            used: Default::default(),
        }))],
    );
    let message = ToProposer::Subscribe(Subscribe {
        next: Slot(1),
        synced: Slot::ZERO,
        pinned: None,
        wants: StreamMode::AtOnce,
        known: (1, Ballot::NONE),
        rules: synod_protocol::command::BatchVersion::NEWEST,
        is_full: false,
        used: Default::default(),
    });
    assert_eq!(proposer.next_event().await, Seen::Message(AcceptorId(3).into(), message));
}

/// Without an answer, the acceptor would close the connection as silent.
#[tokio::test]
async fn a_link_that_waits_for_a_quorum_answers_the_acceptor_s_question() {
    let mut net = TestCluster::new(3, "").await;
    let a1 = net.listener(A1.into());
    let _proposer = net.run(P1, FakeRoleConfig::<ToProposer>::default(), Disk::default());
    let mut pending = answer(&net, &a1, 1, standing(Some(7), 1, 1)).await.unwrap();
    pending.outbox.push_ping();
    pending.outbox.drain().await.unwrap();
    assert_eq!(with_timeout(pending.reader.frame::<ToAcceptor>()).await.unwrap(), synod_link::Frame::Answer);
}

/// A proposer slept while a2 moved and the members changed.
#[tokio::test]
async fn one_reachable_member_leads_to_the_current_roster() {
    let mut net = TestCluster::new(2, "").await;
    let roster = Roster { number: 5, ..(*net.rosters.now).clone() };
    net.rosters = Rosters::formed(roster);
    let _acceptors = [1, 2].map(|id| net.acceptor(id, Disk::default()));
    net.rosters = Rosters::default();
    let elsewhere = net.listener(LearnerId(2).into()).local_addr().unwrap();
    net.cluster.acceptors.insert(AcceptorId(2), elsewhere.to_string());
    let mut proposer = net.run(P1, FakeRoleConfig::<ToProposer>::default(), Disk::default());
    let mut up = [proposer.next_event().await, proposer.next_event().await].map(|seen| format!("{seen:?}"));
    up.sort();
    assert_eq!(up, ["Link(a1, true)", "Link(a2, true)"]);
    assert_eq!(proposer.inspect(|network, _| network.members()).await.rosters.now.number, 5);
}

/// Found by the simulator: while a proposer reached no acceptor, all of them were replaced. Only a
/// learner could have told it.
#[tokio::test]
async fn a_proposer_without_a_quorum_asks_others_who_the_members_are() {
    let mut net = TestCluster::new(1, "").await;
    let acceptor = net.acceptor(1, Disk::default());
    let mut proposer = net.run(P1, FakeRoleConfig::<ToProposer>::default(), Disk::default());
    let learner = net.run(L1, FakeRoleConfig::<ToLearner>::default(), Disk::default());
    let mut up = [proposer.next_event().await, proposer.next_event().await].map(|seen| format!("{seen:?}"));
    up.sort();
    assert_eq!(up, ["Link(a1, true)", "Link(l1, true)"]);
    acceptor.task.abort();
    let elsewhere = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut now = Roster { number: 2, ..(*net.rosters.now).clone() };
    now.addresses.insert(A1.into(), elsewhere.local_addr().unwrap().to_string());
    let members = Members { cluster: Some(ClusterId(7)), rosters: Rosters::formed(now) };
    learner.inspect(move |network, _| network.learn_members(Duration::ZERO, &members)).await;
    with_timeout(async {
        loop {
            let (stream, _) = elsewhere.accept().await.unwrap();
            let called = PendingLink::accept(&net.cluster, A1.into(), stream).await;
            if called.is_ok_and(|(greeting, _)| greeting.from() == Some(P1.into())) {
                break;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_learner_dials_acceptors_proposers_and_lower_learners_and_dials_again() {
    let mut net = TestCluster::new(1, "").await;
    let mut acceptor = net.acceptor(1, Disk::default());
    let mut proposer = net.run(P1, FakeRoleConfig::<ToProposer>::default(), Disk::default());
    let mut first = net.run(L1, FakeRoleConfig::<ToLearner>::default(), Disk::default());
    let l2 = LearnerId(2);
    let mut second = net.run(l2, FakeRoleConfig::<ToLearner>::default(), Disk::default());
    let expected =
        |nodes: &[NodeId]| nodes.iter().map(|node| format!("Link({node}, true)")).collect::<Vec<_>>();
    let mut linked = Vec::new();
    for _ in 0..3 {
        linked.push(format!("{:?}", second.next_event().await));
    }
    linked.sort();
    assert_eq!(linked, expected(&[A1.into(), L1.into(), P1.into()]));
    for _ in 0..3 {
        first.next_event().await;
    }
    for _ in 0..3 {
        assert!(matches!(proposer.next_event().await, Seen::Link(_, true)));
        assert!(matches!(acceptor.next_event().await, Seen::Link(_, true)));
    }
    // The test calls in l2's name, as if l2 had started again. The acceptor closes the older
    // connection, and l2 calls again.
    let _again = Scope::AnyCluster
        .dial(
            &net.cluster,
            &second.inspect(|network, _| network.outbound_hello(A1.into())).await,
            TEST_TIMEOUT,
        )
        .await
        .unwrap();
    assert_eq!(second.next_event().await, Seen::Link(A1.into(), false));
    assert_eq!(second.next_event().await, Seen::Link(A1.into(), true));
}

//! A peer that claims another node's name may send requests, and changes nothing.

use synod_link::Scope;
use synod_protocol::ProposerId;
use synod_protocol::message::ToProposer;

use super::*;

const P1: ProposerId = ProposerId(1);

/// Calls `to` in the name of a node that doesn't know of it.
async fn impersonate(net: &TestCluster, own: Hello, to: impl Into<NodeId>) -> HandshakeRefusal {
    let hello = Hello { to: to.into(), call: rand::random(), ..own };
    match Scope::AnyCluster.dial(&net.cluster, &hello, TEST_TIMEOUT).await {
        Err(LinkError::Refused(refused)) => refused,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

#[tokio::test]
async fn an_impostor_replaces_no_connection_and_stops_no_acceptor() {
    let mut net = TestCluster::new(1, "hello_timeout_ms = 300").await;
    let mut acceptor = net.acceptor(1, Disk::default());
    let mut proposer = net.run(P1, FakeRoleConfig::<ToProposer>::default(), Disk::default());
    assert_eq!(acceptor.next_event().await, Seen::Link(P1.into(), true));
    assert_eq!(proposer.next_event().await, Seen::Link(A1.into(), true));
    // Before that time has passed, the calls might be of an earlier life of p1.
    tokio::time::sleep(Duration::from_millis(net.cluster.tuning.hello_timeout_ms)).await;
    let as_p1 = net.hello_of(P1, Some(7));
    let refused = impersonate(&net, as_p1.clone(), A1).await;
    assert_eq!(refused, HandshakeRefusal::Namesake { refused_by: A1.into(), from: P1.into() });
    let stop = StopOrder { cluster: ClusterId(7), disk: DiskId(1), known: 9, told: 1 };
    for own in [as_p1.clone(), net.hello_of(CLIENT, Some(7)), net.hello_of(LearnerId(9), Some(7))] {
        synod_link::send_stop(&net.cluster, Hello { to: A1.into(), ..own }, stop.clone(), TEST_TIMEOUT)
            .await
            .unwrap();
    }
    // The number of a call to another process proves nothing either.
    let call = proposer.inspect(|network, _| network.outbound_hello(AcceptorId(2).into())).await.call;
    let relayed =
        Scope::AnyCluster.dial(&net.cluster, &Hello { to: A1.into(), call, ..as_p1 }, TEST_TIMEOUT).await;
    assert!(matches!(relayed, Err(LinkError::Refused(HandshakeRefusal::Namesake { .. }))));

    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    assert!(answers_status(&mut client, 1).await, "it goes on");
    assert_eq!(
        acceptor.next_event().await,
        Seen::Link(CLIENT.into(), true),
        "p1's own connection is as it was"
    );
    // The real p1 knows of it, and tells its clients.
    let duplicate = net.call(net.hello_of(CLIENT, None), P1).await.unwrap().hello.namesake;
    assert!(duplicate.is_some_and(|address| address.ip().is_loopback()), "{duplicate:?}");
    assert!(proposer.inspect(|network, _| network.complaints.namesake.count()).await >= 2);
}

#[tokio::test]
async fn a_node_that_cannot_be_asked_is_not_believed() {
    let mut net = TestCluster::new(1, "hello_timeout_ms = 2000").await;
    let _acceptor = net.acceptor(1, Disk::default());
    drop(net.listener(L1.into()));
    let refused = impersonate(&net, net.hello_of(L1, Some(7)), A1).await;
    assert_eq!(refused, HandshakeRefusal::Unreachable { refused_by: A1.into(), from: L1.into() });
    // The listener takes the call, and says nothing.
    let refused = impersonate(&net, net.hello_of(P1, Some(7)), A1).await;
    assert_eq!(refused, HandshakeRefusal::Unreachable { refused_by: A1.into(), from: P1.into() });
}

#[tokio::test]
async fn who_is_not_in_the_cluster_file_has_one_connection_and_ends_no_other() {
    let mut net = TestCluster::new(1, "").await;
    let mut acceptor = net.acceptor(1, Disk::default());
    // Names not in the cluster file: no proposer is let in, and no learner but an observer.
    let p9 = net.hello_of(ProposerId(9), Some(7));
    assert!(matches!(impersonate(&net, p9, A1).await, HandshakeRefusal::NotServed { .. }));
    for (name, question) in [(NodeId::from(CLIENT), status(1)), (LearnerId(9).into(), quorum_read(1))] {
        let mut first = net.call(net.hello_of(name, None), A1).await.unwrap();
        assert_eq!(acceptor.next_event().await, Seen::Link(name, true));
        let refused = impersonate(&net, net.hello_of(name, None), A1).await;
        assert_eq!(refused, HandshakeRefusal::NameTaken { refused_by: A1.into(), from: name });
        send(&mut first, [question]);
        assert!(matches!(acceptor.next_event().await, Seen::Message(from, _) if from == name), "it goes on");
        drop(first);
        assert_eq!(acceptor.next_event().await, Seen::Link(name, false));
        // The task that read from the connection frees its place a little later.
        let began = std::time::Instant::now();
        while net.call(net.hello_of(name, None), A1).await.is_err() {
            assert!(began.elapsed() < TEST_TIMEOUT, "the name {name} stays taken");
            tokio::task::yield_now().await;
        }
        assert_eq!(acceptor.next_event().await, Seen::Link(name, true));
        assert_eq!(acceptor.next_event().await, Seen::Link(name, false));
    }
}

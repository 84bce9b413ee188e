//! Admission of connections: which peers are refused, and that the others are unaffected.

use synod_link::Scope;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

/// Reads from a raw socket until it is closed or reset.
async fn closes(stream: &mut TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    let _reset_is_an_end_too = with_timeout(stream.read_to_end(&mut all)).await;
    all
}

fn refusal(result: Result<Link, LinkError>) -> HandshakeRefusal {
    match result {
        Err(LinkError::Refused(refused)) => refused,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

#[tokio::test]
async fn s12_foreign_peers_are_refused_and_others_are_unaffected() {
    let mut net = TestCluster::new(2, "").await;
    let acceptor = net.acceptor(1, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    let right = net.hello_of(L1, Some(7));
    let other_limits = Hello { limits: right.limits + 1, ..right.clone() };
    assert!(matches!(refusal(net.call(other_limits, A1).await), HandshakeRefusal::Limits { .. }));
    let other_cluster = net.call(net.hello_of(L1, Some(8)), A1).await;
    assert!(matches!(refusal(other_cluster), HandshakeRefusal::OtherCluster { .. }));
    let mut mistaken = net.cluster.clone();
    mistaken.acceptors.insert(AcceptorId(2), net.address(A1));
    let wrong_address = Scope::AnyCluster
        .dial(&mistaken, &Hello { to: AcceptorId(2).into(), ..right.clone() }, TEST_TIMEOUT)
        .await;
    assert_eq!(refusal(wrong_address), HandshakeRefusal::WrongAddress { expected: AcceptorId(2).into() });
    let not_served = net.call(net.hello_of(AcceptorId(2), Some(7)), A1).await;
    assert!(matches!(refusal(not_served), HandshakeRefusal::NotServed { .. }));
    assert!(net.call(right, A1).await.is_ok());
    assert!(answers_status(&mut client, 1).await);
    assert_eq!(acceptor.inspect(|network, _| network.complaints.refused.count()).await, 4);
}

#[tokio::test]
async fn s12_a_hello_carries_the_identity_as_of_the_last_sync() {
    let mut net = TestCluster::new(1, "").await;
    let mut acceptor = net.acceptor(1, Disk::default());
    let mut learner = net.call(net.hello_of(L1, None), A1).await.unwrap();
    assert_eq!(acceptor.next_event().await, Seen::Link(L1.into(), true));
    assert_eq!((learner.hello.standing.cluster, learner.hello.standing.position), (Some(ClusterId(7)), 1));
    acceptor.standing.lock().unwrap().position = 2;
    let client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    assert_eq!(client.hello.standing.position, 1, "the role isn't asked before its records are released");
    send(&mut learner, [quorum_read(1)]);
    receive::<ToLearner>(&mut learner).await;
    let client = net.call(net.hello_of(ClientId(12), None), A1).await.unwrap();
    assert_eq!(client.hello.standing.position, 2);
}

#[tokio::test]
async fn i14_garbage_oversized_and_silent_callers_are_closed_and_others_go_on() {
    let mut net = TestCluster::new(1, "hello_timeout_ms = 100").await;
    let acceptor = net.acceptor(1, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    let oversized = (wire::CAP_BEFORE_HELLO as u32 + 1).to_le_bytes();
    for bytes in [b"PUT / HTTP/1.1\r\n\r\n".as_slice(), &[3, 0, 0, 0, 1, 2, 3], &oversized, b"half", b""] {
        let mut stream = TcpStream::connect(net.address(A1)).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        assert_eq!(closes(&mut stream).await, b"", "{bytes:?}");
    }
    assert!(answers_status(&mut client, 1).await);
    assert_eq!(acceptor.inspect(|network, _| network.complaints.refused.count()).await, 5);
}

#[tokio::test]
async fn i14_garbage_and_misdirected_messages_close_their_connection_alone() {
    let mut net = TestCluster::new(1, "").await;
    let mut acceptor = net.acceptor(1, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    assert_eq!(acceptor.next_event().await, Seen::Link(CLIENT.into(), true));

    let mut misdirecting = net.call(net.hello_of(L1, None), A1).await.unwrap();
    send(&mut misdirecting, [status(1), quorum_read(1)]);
    assert!(is_closed(&mut misdirecting).await, "the message behind it isn't answered");
    assert_eq!(acceptor.next_event().await, Seen::Link(L1.into(), true));
    assert_eq!(acceptor.next_event().await, Seen::Message(L1.into(), ToAcceptor::Status { request: 1 }));
    assert_eq!(acceptor.next_event().await, Seen::Link(L1.into(), false));

    let mut wrong_kind = net.call(net.hello_of(L1, None), A1).await.unwrap();
    send(
        &mut wrong_kind,
        [Message::Client(ToClient::Refused { tag: u64::MAX, reason: ProposeRefusal::Malformed })],
    );
    assert!(is_closed(&mut wrong_kind).await);
    assert_eq!(acceptor.next_event().await, Seen::Link(L1.into(), true));
    assert_eq!(acceptor.next_event().await, Seen::Link(L1.into(), false));

    assert!(answers_status(&mut client, 1).await);
    assert_eq!(acceptor.inspect(|network, _| network.complaints.garbage.count()).await, 2);
}

#[tokio::test]
async fn i14_a_closed_connection_frees_its_quota_though_the_peer_keeps_it_open() {
    let mut net = TestCluster::new(1, "connections = 1").await;
    let _acceptor = net.acceptor(1, Disk::default());
    let mut misdirecting = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    send(&mut misdirecting, [quorum_read(1)]);
    assert!(is_closed(&mut misdirecting).await);
    assert!(net.call(net.hello_of(ClientId(12), None), A1).await.is_ok());
    drop(misdirecting);
}

#[tokio::test]
async fn i14_stalled_handshakes_do_not_block_a_new_one() {
    let mut net = TestCluster::new(1, "hello_timeout_ms = 60000").await;
    let listener = net.listen(A1.into(), 3);
    // The toy's own listener isn't used.
    net.listeners.swap(0, 1);
    let acceptor = net.acceptor(1, Disk::default());
    listener.attach(acceptor.inputs.clone());
    let mut silent = Vec::new();
    for _ in 0..5 {
        silent.push(TcpStream::connect(net.address(A1)).await.unwrap());
    }
    assert!(with_timeout(net.call(net.hello_of(CLIENT, None), A1)).await.is_ok());
    for oldest in &mut silent[..3] {
        assert_eq!(closes(oldest).await, b"");
    }
}

#[tokio::test]
async fn i14_clients_beyond_the_limit_are_refused_and_members_are_admitted() {
    let mut net = TestCluster::new(1, "connections = 1").await;
    let mut acceptor = net.acceptor(1, Disk::default());
    let client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    assert_eq!(acceptor.next_event().await, Seen::Link(CLIENT.into(), true));
    let another = net.hello_of(ClientId(12), None);
    assert!(matches!(refusal(net.call(another.clone(), A1).await), HandshakeRefusal::Full { .. }));
    assert!(net.call(net.hello_of(L1, None), A1).await.is_ok());
    drop(client);
    while acceptor.next_event().await != Seen::Link(CLIENT.into(), false) {}
    assert!(with_timeout(net.call(another, A1)).await.is_ok(), "its place is free again");
}

#[tokio::test]
async fn a_node_that_connects_again_replaces_its_older_connection() {
    let mut net = TestCluster::new(1, "").await;
    let mut acceptor = net.acceptor(1, Disk::default());
    let mut older = net.call(net.hello_of(L1, None), A1).await.unwrap();
    let mut newer = net.call(net.hello_of(L1, None), A1).await.unwrap();
    for up in [true, false, true] {
        assert_eq!(acceptor.next_event().await, Seen::Link(L1.into(), up));
    }
    assert!(is_closed(&mut older).await);
    send(&mut newer, [quorum_read(9)]);
    let reply = receive::<ToLearner>(&mut newer).await;
    assert_eq!(reply, quorum_read_reply(9));
    assert!(
        matches!(acceptor.next_event().await, Seen::Message(..)),
        "and the end of the older one is no news"
    );
}

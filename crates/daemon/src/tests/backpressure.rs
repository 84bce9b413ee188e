//! Peers that read too slowly, and peers that send too much (I14).

use bytes::Bytes;
use synod_process::HostCommand;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::message::{AsOf, Propose, ReadOutcome, ReadReplies, ReadReply, ToProposer};
use synod_protocol::{Revision, Value};

use super::*;
use crate::transport::Transport;

/// Replies to one request: more bytes than the kernel buffers for a connection.
const REPLIES: u64 = 300;
const REPLY_BYTES: usize = 128 << 10;

fn flood(from: NodeId, _message: &ToAcceptor, effects: &mut ToyEffects) -> Result<(), ProtocolViolation> {
    let NodeId::Client(from) = from else { return Err(ProtocolViolation::new(from, "clients only")) };
    for id in 0..REPLIES {
        let metadata = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
        let record = Record { stamp: metadata, value: Bytes::from(vec![0; REPLY_BYTES]), lease: None };
        let outcome = ReadOutcome::Value(Some(record));
        effects.send(
            from,
            ToClient::ReadReplies(
                [ReadReply { id, as_of: AsOf { slot: Slot(1), revision: Revision(1) }, outcome }]
                    .into_iter()
                    .collect(),
            ),
        );
    }
    Ok(())
}

fn id_of(replies: &ReadReplies) -> u64 {
    replies.iter().next().unwrap().id
}

#[tokio::test]
async fn i14_a_slow_peer_loses_messages_and_recovers() {
    let mut net = TestCluster::new(1, "peer_queue_bytes = 20000000").await;
    let plan = FakeRoleConfig { on_message: Box::new(flood), ..FakeRoleConfig::default() };
    let mut acceptor = net.run(A1, plan, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    send(&mut client, [status(1)]);
    assert_eq!(acceptor.next_event().await, Seen::Link(CLIENT.into(), true));
    assert!(matches!(acceptor.next_event().await, Seen::Message(..)));
    let max = 20_000_000 / REPLY_BYTES as u64 + 1;
    for id in 0..max {
        let reply = receive::<ToClient>(&mut client).await;
        assert!(matches!(reply, ToClient::ReadReplies(replies) if id_of(&replies) == id));
    }
    assert_eq!(acceptor.inspect(|_, dropped| dropped.count()).await, REPLIES - max);
    send(&mut client, [status(2)]);
    let reply = receive::<ToClient>(&mut client).await;
    assert!(matches!(reply, ToClient::ReadReplies(replies) if id_of(&replies) == 0), "it is served again");
}

#[tokio::test]
async fn what_was_answered_is_written_even_to_a_peer_that_lags() {
    let mut net = TestCluster::new(1, "").await;
    let plan = FakeRoleConfig { on_message: Box::new(flood), ..FakeRoleConfig::default() };
    let mut acceptor = net.run(A1, plan, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    send(&mut client, [status(1)]);
    assert_eq!(acceptor.next_event().await, Seen::Link(CLIENT.into(), true));
    assert!(matches!(acceptor.next_event().await, Seen::Message(..)));
    acceptor.inputs.send(Input::Stop("test"));
    for id in 0..REPLIES {
        let reply = receive::<ToClient>(&mut client).await;
        assert!(matches!(reply, ToClient::ReadReplies(replies) if id_of(&replies) == id));
    }
    assert!(is_closed(&mut client).await);
    with_timeout(acceptor.task).await.unwrap().unwrap();
}

#[tokio::test]
async fn i14_a_connection_is_not_read_beyond_its_budget() {
    let mut net = TestCluster::new(1, "inbound_bytes = 65536").await;
    let listener = net.listener(A1.into());
    let (inputs, mut inbox) = mpsc::unbounded_channel::<Input<ToProposer>>();
    let mut transport = Transport::new(A1.into(), net.cluster.clone().into(), InboxSender::new(inputs));
    let welcome = async {
        let (stream, address) = listener.accept().await.unwrap();
        let (greeting, caller) = PendingLink::accept(&net.cluster, A1.into(), stream).await.unwrap();
        let connection = ConnectionId::inbound(0);
        transport.on_greeted(connection, Some(address), greeting.into(), caller.into());
        let greeting = Greeting::Hello(Hello::new(A1, CLIENT, &net.cluster)).into();
        transport.execute(HostCommand::Welcome { connection, greeting }, |_| synod_protocol::Introduction {
            starts: Default::default(),
            name: synod_protocol::ClusterName::new("", None),
            cluster: None,
            layout: synod_protocol::Layout::of(std::iter::empty()),
            has_quorum: false,
            lists_receiver: false,
        });
    };
    let mut client = tokio::join!(net.call(net.hello_of(CLIENT, None), A1), welcome).0.unwrap();
    // The last message is larger than the whole budget, and is handled alone.
    let sizes = [40_000, 20_000, 10_000, 500_000, 10];
    for (tag, size) in (0..).zip(sizes) {
        let commands = Value::new(Bytes::from(vec![1; size]));
        client.outbox.push(&Message::Proposer(ToProposer::Propose(Propose { tag, commands })));
    }
    tokio::spawn(async move {
        client.outbox.drain().await.unwrap();
        std::future::pending::<()>().await;
    });
    let first = with_timeout(inbox.recv()).await.unwrap();
    let second = with_timeout(inbox.recv()).await.unwrap();
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    assert!(inbox.try_recv().is_err(), "65,536 bytes don't hold the third");
    drop((first, second));
    for _ in 2..sizes.len() {
        let mut next = with_timeout(inbox.recv()).await.unwrap();
        // On a busy machine, the large frame arrives slowly.
        while matches!(next, Input::Progress(_)) {
            next = with_timeout(inbox.recv()).await.unwrap();
        }
        assert!(matches!(next, Input::Message { .. }));
    }
}

#[tokio::test]
async fn d18_a_watcher_gets_busy_instead_of_a_dropped_reply() {
    use synod_protocol::message::{QueryReply, QueryResult};
    let mut net = TestCluster::new(1, "peer_queue_bytes = 1000000").await;
    let flood_and_show = |from, message: &ToAcceptor, effects: &mut ToyEffects| {
        flood(from, message, effects)?;
        effects.send(CLIENT, ToClient::Seen(QueryReply { id: 1, slot: Slot(1), sight: QueryResult::Future }));
        Ok(())
    };
    let plan = FakeRoleConfig { on_message: Box::new(flood_and_show), ..FakeRoleConfig::default() };
    let _acceptor = net.run(A1, plan, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    send(&mut client, [status(1)]);
    while !matches!(
        receive(&mut client).await,
        ToClient::Seen(QueryReply { id: 1, sight: QueryResult::Busy { .. }, .. })
    ) {}
}

#[tokio::test]
async fn a8_large_events_leave_room_in_the_queue_for_other_replies() {
    use synod_protocol::message::{QueryReply, QueryResult, WatchCursor, WatchEvent};
    let mut net = TestCluster::new(1, "peer_queue_bytes = 1000000").await;
    let send_events = |_, _: &ToAcceptor, effects: &mut ToyEffects| {
        for id in 0..=REPLIES {
            let key = vec![0; if id < REPLIES { REPLY_BYTES } else { 100 }].into();
            let events = vec![WatchEvent { revision: Revision(1), key, before: None, after: None }];
            let sight = QueryResult::Changes { events, upto: WatchCursor::default() };
            effects.send(CLIENT, ToClient::Seen(QueryReply { id, slot: Slot(1), sight }));
        }
        Ok(())
    };
    let plan = FakeRoleConfig { on_message: Box::new(send_events), ..FakeRoleConfig::default() };
    let _acceptor = net.run(A1, plan, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    send(&mut client, [status(1)]);

    let mut is_served = Vec::new();
    for _ in 0..=REPLIES {
        let ToClient::Seen(reply) = receive(&mut client).await else { panic!("D18: a reply is missing") };
        is_served.push(matches!(reply.sight, QueryResult::Changes { .. }));
    }
    assert!(is_served[..5].iter().all(|it| *it) && is_served.contains(&false), "I14: {is_served:?}");
    assert!(is_served[REPLIES as usize], "A8: a small reply finds the queue full");
}

#[tokio::test]
async fn a_reply_above_the_limit_of_all_clients_arrives() {
    let mut net = TestCluster::new(1, "peer_queue_bytes = 600000").await;
    let reply_twice = |_, _: &ToAcceptor, effects: &mut ToyEffects| {
        let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
        for id in [7, 8] {
            let outcome =
                ReadOutcome::Value(Some(Record { stamp, value: vec![0; 4 << 20].into(), lease: None }));
            let reply = ReadReply { id, as_of: AsOf { slot: Slot(1), revision: Revision(1) }, outcome };
            effects.send(CLIENT, ToClient::ReadReplies([reply].into_iter().collect()));
        }
        Ok(())
    };
    let plan = FakeRoleConfig { on_message: Box::new(reply_twice), ..FakeRoleConfig::default() };
    let _acceptor = net.run(A1, plan, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    send(&mut client, [status(1)]);
    assert!(matches!(receive(&mut client).await, ToClient::ReadReplies(replies) if id_of(&replies) == 7));
}

#[tokio::test]
async fn i14_slow_clients_have_a_limit_together() {
    let mut net = TestCluster::new(1, "peer_queue_bytes = 20000000").await;
    let plan = FakeRoleConfig { on_message: Box::new(flood), ..FakeRoleConfig::default() };
    let (mut acceptor, mut clients) = (net.run(A1, plan, Disk::default()), Vec::new());
    for id in 1..=8 {
        let mut client = net.call(net.hello_of(ClientId(id), None), A1).await.unwrap();
        send(&mut client, [status(1)]);
        clients.push(client);
    }
    while !matches!(acceptor.next_event().await, Seen::Link(_, false)) {}
}

//! Anybody who can reach the ports can claim any name, but can't stop a process, move a floor or
//! end a connection with that.

use std::time::Duration;

use bytes::Bytes;
use synod_admin::membership;
use synod_link::Scope;
use synod_link::{Link, LinkError, host};
use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::message::{
    Fetched, Message, ReconfigRequest, SnapshotChunk, Status, StreamMode, Subscribe, ToAcceptor, ToClient,
    ToLearner, ToProposer,
};
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal, Hello, NodeIdentity, StopOrder};
use synod_protocol::{
    AcceptorId, Ballot, Cluster, DiskId, LearnerId, NodeId, ProposerId, Roster, Slot, Value, wire,
};
use synod_tests::{connect, raw_stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::steady::Steady;
use crate::{Daemons, for_seeds};

const TIMEOUT: Duration = Duration::from_secs(10);
const P1: ProposerId = ProposerId(1);

fn pretending(cluster: &Cluster, from: NodeId, to: NodeId) -> Hello {
    Hello { call: host::random(), ..Hello::new(from, to, cluster) }
}

/// The bytes of the answer to a caller with other limits.
async fn refusal_of_a_guess(cluster: &Cluster, to: NodeId) -> Vec<u8> {
    let mut stream = raw_stream(cluster, to).await;
    let guess = Hello { limits: 1, ..pretending(cluster, LearnerId(1).into(), to) };
    let (mut bytes, mut answer) = (Vec::new(), Vec::new());
    wire::encode_greeting(&Greeting::Hello(guess), &mut bytes);
    stream.write_all(&bytes).await.unwrap();
    stream.read_to_end(&mut answer).await.unwrap();
    answer
}

/// Sends these messages, if the link is let in, and waits until the other side has read them.
async fn say(link: Result<Link, LinkError>, messages: Vec<Message>) {
    let Ok(mut link) = link else { return };
    messages.iter().for_each(|message| link.outbox.push(message));
    link.outbox.drain().await.unwrap();
    // Answered, closed or ignored: all are fine.
    let _read = tokio::time::timeout(Duration::from_millis(200), link.reader.message::<ToClient>()).await;
}

/// A report that a learner has synced every slot there will ever be.
fn synced() -> Vec<Message> {
    let (next, synced) = (Slot(u64::MAX / 2), Slot(u64::MAX / 2 - 1));
    vec![Message::Proposer(ToProposer::Subscribe(Subscribe {
        next,
        synced,
        pinned: None,
        wants: StreamMode::Late,
        known: RosterVersion::default(),
        rules: synod_protocol::command::BatchVersion::NEWEST,
        is_full: false,
        used: Default::default(),
    }))]
}

/// A log and a state that were never chosen.
fn forged(applied: Slot) -> Vec<Message> {
    let (first, bytes) = (applied.next(), Bytes::from_static(b"forged"));
    let values = vec![Value::new(bytes.clone()); 3];
    let checksum = SnapshotChunk::checksum(first, b"", &bytes, None);
    let chunk = SnapshotChunk { slot: first, cursor: Bytes::new(), bytes, next: None, checksum };
    vec![
        Message::Learner(ToLearner::Fetched(Fetched {
            first,
            values,
            held: Slot(u64::MAX),
            floor: Slot::FIRST,
        })),
        Message::Learner(ToLearner::SnapshotChunk(chunk)),
    ]
}

/// Sends everything that an acceptor would obey if the caller were who it claims to be.
async fn attack_acceptor(daemons: &Daemons, acceptor: AcceptorId) {
    let (cluster, to) = (&daemons.cluster, NodeId::from(acceptor));
    // Every client gets these.
    let NodeIdentity { cluster: id, disk, position } = connect(cluster, to).await.unwrap().hello.standing;
    let (id, disk) = (id.expect("the cluster is formed"), disk.expect("it has a disk"));
    for from in [NodeId::from(P1), LearnerId(1).into()] {
        let stop = StopOrder { cluster: id, disk, known: position + 1_000, told: position };
        synod_link::send_stop(cluster, pretending(cluster, from, to), stop, TIMEOUT).await.unwrap();
    }
    let ballot = Ballot { round: u64::MAX, proposer: P1, life: 1 };
    let prepare = Message::Acceptor(ToAcceptor::Prepare { ballot, after: Slot::ZERO });
    say(Scope::AnyCluster.dial(cluster, &pretending(cluster, P1.into(), to), TIMEOUT).await, vec![prepare])
        .await;
    // A disk that nobody has.
    let now = membership::discover(cluster, TIMEOUT).await.unwrap().rosters.now;
    let mut next_roster = Roster { number: now.number + 1, ..(*now).clone() };
    next_roster.disks.insert(acceptor, DiskId(9));
    let reconfig = Box::new(ReconfigRequest { next: next_roster, without: [acceptor].into() });
    for proposer in cluster.proposers.keys() {
        let change = ToProposer::Change { request: 1, wish: reconfig.clone() };
        say(connect(cluster, (*proposer).into()).await, vec![Message::Proposer(change)]).await;
    }
}

/// Reports slots that no learner has synced, and values that were never chosen. It does so as
/// learners of the cluster file, and as a learner that isn't in it.
async fn attack_others(daemons: &Daemons) {
    let cluster = &daemons.cluster;
    for from in [1, 2, 9].map(LearnerId) {
        for proposer in cluster.proposers.keys() {
            let hello = pretending(cluster, from.into(), (*proposer).into());
            say(Scope::AnyCluster.dial(cluster, &hello, TIMEOUT).await, synced()).await;
        }
    }
    for from in [3, 9].map(LearnerId) {
        for learner in cluster.learners.keys() {
            let Some(Status::Learner(status)) = daemons.status(*learner).await else {
                panic!("{learner} is gone")
            };
            let hello = pretending(cluster, from.into(), (*learner).into());
            say(Scope::AnyCluster.dial(cluster, &hello, TIMEOUT).await, forged(status.applied)).await;
        }
    }
}

async fn floors(daemons: &Daemons) -> Vec<Slot> {
    let mut floors = Vec::new();
    for acceptor in daemons.cluster.acceptors.keys() {
        let Some(Status::Acceptor(status)) = daemons.status(*acceptor).await else {
            panic!("{acceptor} is gone")
        };
        floors.push(status.floor);
    }
    floors
}

#[test]
fn no_word_of_a_stranger_stops_a_process_moves_a_floor_or_ends_a_connection() {
    for_seeds(async || {
        let daemons = Daemons::formed("impostors", (3, 2, 3)).await;
        let client = Steady::start(&daemons).await;
        let floors_before = floors(&daemons).await;
        let hash = daemons.cluster.limits_hash().to_le_bytes();
        for node in daemons.nodes() {
            let refusal = refusal_of_a_guess(&daemons.cluster, node).await;
            let (refused, _) = wire::decode_greeting(&refusal[4..]).unwrap();
            assert_eq!(refused, Greeting::Refused(HandshakeRefusal::Limits { refused_by: node }));
            assert!(
                !refusal.windows(hash.len()).any(|part| part == hash),
                "{node} reveals what the caller didn't know"
            );
        }
        for acceptor in daemons.cluster.acceptors.keys() {
            attack_acceptor(&daemons, *acceptor).await;
        }
        attack_others(&daemons).await;
        client.go_on(&daemons, 40).await;
        client.finish_well().await;
        for node in daemons.nodes() {
            assert!(daemons.status(node).await.is_some(), "{node} is gone:\n{}", daemons.log(node));
            assert!(!daemons.log(node).contains("connection lost"), "{node} has lost a connection");
        }
        assert_eq!(floors(&daemons).await, floors_before);
    });
}

#[test]
fn of_two_proposers_with_one_id_the_second_waits_and_both_say_so() {
    for_seeds(async || {
        let tuning = "[tuning]\nsegment_bytes = 1048576\nhello_timeout_ms = 1000\n";
        let mut daemons = Daemons::prepare("namesakes", (3, 2, 1), tuning);
        daemons.bring_up().await;
        let client = Steady::start(&daemons).await;
        // Another host has the same cluster file.
        let mut second = Daemons::prepare("second", (1, 1, 1), tuning);
        second.rewrite(daemons.cluster.clone());
        second.start(P1);
        daemons
            .wait_for("the second to say why it waits", async |_| {
                second.log(P1).contains("another process already runs as p1").then_some(())
            })
            .await;
        let refusal = daemons
            .wait_for("the first to say that there is a second", async |daemons| {
                let status = synod_admin::status::status(&daemons.cluster).await.to_string();
                let line = status.lines().find(|line| line.contains("says that it is p1 too"))?.to_string();
                daemons.log(P1).contains("claims this process's id").then_some(line)
            })
            .await;
        let here = daemons.cluster.address(P1.into()).unwrap();
        let there = second.hosts.address(P1);
        let other = format!("another process at {}:", there.split_once(':').unwrap().0);
        assert!(refusal.contains(here) && refusal.contains(&other), "{refusal}");
        client.go_on(&daemons, 40).await;
        assert!(second.hosts.is_running(P1));
        let log = second.log(P1);
        assert!(!log.contains("dialer: connected"), "it got hold of an acceptor:\n{log}");
        second.kill(P1);
        client.finish_well().await;
    });
}

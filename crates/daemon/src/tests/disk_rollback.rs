//! S12: any process that dials an acceptor with a rolled-back disk orders it to stop, and it stops.

use synod_protocol::ProposerId;
use synod_protocol::message::ToProposer;

use super::*;

const P1: ProposerId = ProposerId(1);

fn standing(cluster: Option<u128>, disk: u64, position: u64) -> NodeIdentity {
    NodeIdentity { cluster: cluster.map(ClusterId), disk: Some(DiskId(disk)), position }
}

/// Takes the next call at a1's address and answers it with `standing`.
async fn answer(net: &TestCluster, listener: &TcpListener, standing: NodeIdentity) -> Result<Link, Greeting> {
    net.answer(listener, Hello { standing, ..net.hello_of(A1, None) }).await
}

/// Tells a1 to stop, in the name of p1.
async fn send_stop(net: &TestCluster, cluster: u128, disk: u64) {
    let hello = Hello { to: A1.into(), call: 5, ..net.hello_of(P1, Some(7)) };
    let stop = StopOrder { cluster: ClusterId(cluster), disk: DiskId(disk), known: 9, told: 1 };
    synod_link::send_stop(&net.cluster, hello, stop, TEST_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn s12_an_acceptor_with_a_rolled_back_disk_stops_on_order() {
    let mut net = TestCluster::new(1, "").await;
    net.confirm_callbacks(P1);
    let acceptor = net.acceptor(1, Disk::default());
    for (cluster, disk) in [(8, 1), (7, 2)] {
        send_stop(&net, cluster, disk).await;
        let mut link = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
        assert!(answers_status(&mut link, 1).await, "that is for another disk or cluster");
    }
    send_stop(&net, 7, 1).await;
    let why = with_timeout(acceptor.task).await.unwrap().unwrap_err().to_string();
    assert!(why.contains("p1 says: S12") && why.contains("synod admin change --replace"), "{why}");
}

#[tokio::test]
async fn s12_an_acceptor_with_a_rolled_back_disk_is_not_used() {
    let mut net = TestCluster::new(1, "").await;
    let a1 = net.listener(A1.into());
    let mut proposer = net.run(P1, FakeRoleConfig::<ToProposer>::default(), Disk::default());
    drop(answer(&net, &a1, standing(Some(7), 1, 10)).await.unwrap());
    assert_eq!(proposer.next_event().await, Seen::Link(A1.into(), true));
    assert_eq!(proposer.next_event().await, Seen::Link(A1.into(), false));
    for position in [9, 11] {
        let mut back = answer(&net, &a1, standing(Some(7), 1, position)).await.unwrap();
        assert!(is_closed(&mut back).await, "at {position}");
        let reported = answer(&net, &a1, standing(Some(7), 1, position)).await;
        assert!(matches!(reported, Err(Greeting::Stop(_, StopOrder { known: 10, .. }))), "at {position}");
    }
    let _other_disk = answer(&net, &a1, standing(Some(7), 6, 1)).await.unwrap();
    assert_eq!(proposer.next_event().await, Seen::Link(A1.into(), true));
    assert!(proposer.events.try_recv().is_err(), "nothing was reported of the disk that went back");
}

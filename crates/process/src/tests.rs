//! Tests of the event loop around a role: timers, control messages and the cluster version.

use synod_protocol::role::{Never, NothingToPersist, ProtocolViolation};
use synod_protocol::transport::handshake::{Greeting, Hello, Members, NodeIdentity};
use synod_protocol::{AcceptorId, ClientId, ClusterVersion, DiskId, LearnerId, Rosters};

use super::*;
use crate::network::tests::{A1, OPEN, P1, file, formed};

#[test]
fn delays_are_drawn_between_their_bounds() {
    let random = &mut Random::new(1);
    let drawn_us: Vec<_> =
        (0..200).map(|_| deadline(Duration::ZERO, Delay::between(5, 8), None, random).as_micros()).collect();
    assert!(drawn_us.iter().all(|us| (5_000..=8_000).contains(us)));
    assert!((5..=8).all(|ms| drawn_us.iter().any(|us| (us + 500) / 1_000 == ms)), "{drawn_us:?}");
}

/// A role that answers a control message with itself, once its timer has fired.
#[derive(Default)]
struct Echo {
    rosters: Rosters,
    waiting: Vec<(NodeId, Control)>,
    version: Option<ClusterVersion>,
}

impl Role for Echo {
    type Message = ();
    type Record = Never;
    type Timer = ();

    fn on_start(&mut self, _: &mut Batch<Self>) {}
    fn on_message(&mut self, _: NodeId, (): (), _: &mut Batch<Self>) -> Result<(), ProtocolViolation> {
        Ok(())
    }
    fn on_link(&mut self, _: NodeId, _: bool, _: &mut Batch<Self>) {}
    fn end_of_batch(&mut self, _: &mut Batch<Self>) {}
    fn identity(&self) -> NodeIdentity {
        OPEN
    }
    fn rosters(&self) -> &Rosters {
        &self.rosters
    }
    fn on_control(
        &mut self,
        from: NodeId,
        control: Control,
        effects: &mut Batch<Self>,
    ) -> Result<(), ProtocolViolation> {
        self.waiting.push((from, control));
        effects.set_timer((), Delay::exactly(7));
        Ok(())
    }
    fn on_timer(&mut self, (): (), effects: &mut Batch<Self>) {
        self.waiting.drain(..).for_each(|(to, control)| effects.send_control(to, control));
    }
    fn on_event(&mut self, event: Event<'_>, _: &mut Batch<Self>) {
        if let Event::ClusterVersion(version) = event {
            self.version = Some(version);
        }
    }
}

/// a1, with an open connection to each of these peers.
fn echo(peers: &[NodeId]) -> Process<Echo> {
    let role = Echo { rosters: formed(&file(1, "file")), ..Echo::default() };
    let mut node = Process::new(A1, file(1, "file"), role, 1, Duration::ZERO);
    (0..)
        .zip(peers)
        .for_each(|(at, peer)| node.network.open(Duration::ZERO, *peer, ConnectionId::inbound(at)));
    node
}

/// The peer with this index sends a control message. Returns those that the process sends.
fn control(node: &mut Process<Echo>, index: u64, control: Control) -> Vec<(NodeId, Control)> {
    let mut batch = Effects::default();
    node.handle_control(Duration::ZERO, ConnectionId::inbound(index), control, &mut batch);
    let Ok(_done) = node.release(batch, &mut NothingToPersist, || Duration::ZERO);
    node.controls().unwrap_or_default()
}

#[test]
fn a_role_has_control_messages_and_timers() {
    let client = ClientId(1).into();
    let mut node = echo(&[client]);
    assert_eq!(control(&mut node, 0, Control::AskDivergence), []);
    for (ms, sent) in [(6, None), (7, Some(vec![(client, Control::AskDivergence)]))] {
        let now = Duration::from_millis(ms);
        assert!(node.wake_at() <= Duration::from_millis(7));
        let Ok(_done) = node.wake(now, &mut NothingToPersist, || now);
        assert_eq!(node.controls(), sent);
    }
}

#[test]
fn s7_the_cluster_version_spreads_from_members_and_operators_and_never_falls() {
    let (observer, client) = (LearnerId(9).into(), ClientId(1).into());
    let mut node = echo(&[P1, observer, client]);
    let version = |number| Control::ClusterVersion(ClusterVersion::new(number));
    assert_eq!(node.controls().unwrap(), [(P1, version(0)), (observer, version(0))], "first on each link");
    assert_eq!(control(&mut node, 1, version(3)), [], "anybody may claim to be an observer");
    assert_eq!(control(&mut node, 0, version(2)), [(P1, version(2)), (observer, version(2))]);
    assert_eq!(control(&mut node, 0, version(2)), []);
    assert_eq!(control(&mut node, 1, version(1)), [(observer, version(2))], "a lower one is corrected");
    assert_eq!(control(&mut node, 2, version(99)), []);
    assert_eq!(control(&mut node, 2, version(3)), [(P1, version(3)), (observer, version(3))]);
    assert_eq!(node.role.version, Some(ClusterVersion::V3));
}

/// A disk that always has work for idle times, and counts its steps.
struct Unfinished(u64);

impl Persist<Never> for Unfinished {
    type Error = std::convert::Infallible;

    fn persist(&mut self, _: Vec<Never>) -> Result<(), Self::Error> {
        Ok(())
    }
}

impl Maintenance<Echo> for Unfinished {
    fn on_idle(&mut self, _: &mut Echo) -> Result<bool, Self::Error> {
        self.0 += 1;
        Ok(true)
    }

    fn on_pause(&mut self, _: &mut Echo) -> Result<bool, Self::Error> {
        Ok(false)
    }
}

#[test]
fn i27_idle_work_leaves_a_slow_disk_free_most_of_the_time() {
    for (step_ms, steps) in [(1, 30), (2_000, 2)] {
        let mut node = echo(&[]);
        let mut disk = Unfinished(0);
        for now in (0..60).step_by(2).map(Duration::from_secs) {
            let Ok(()) = node.maintain(now, &mut disk);
            node.time_maintenance(now, || now + Duration::from_millis(step_ms));
        }
        assert_eq!(disk.0, steps, "I27: steps of {step_ms} ms in a minute");
    }
}

/// An acceptor reports its slow disk only once, and its link opens only when a quorum has replied.
#[test]
fn i27_a_slow_disk_that_is_reported_before_the_link_opens_counts() {
    let now = Duration::ZERO;
    let file = file(3, "file");
    let role = Echo { rosters: formed(&file), ..Echo::default() };
    let mut node = Process::new(P1, file.clone(), role, 1, now);
    node.network.learn_members(now, &Members { cluster: OPEN.cluster, rosters: formed(&file) });
    node.wake_network(now);

    let commands = Vec::from_iter(node.commands());
    let reply_as = |node: &mut Process<Echo>, id: u16| {
        let acceptor = NodeId::from(AcceptorId(id));
        let dialed = commands.iter().find_map(|command| match command {
            HostCommand::Call { connection, address, .. } if file.address(acceptor) == Some(address) => {
                Some(*connection)
            }
            _ => None,
        });
        let connection = dialed.unwrap();
        let standing = NodeIdentity { disk: Some(DiskId(id.into())), ..OPEN };
        let hello = Hello { standing, ..Hello::new(acceptor, P1, &file) };
        node.network.on_reply(now, connection, Ok(Greeting::Hello(hello)));
        connection
    };

    let connection = reply_as(&mut node, 1);
    assert_eq!(node.network.peer_of(connection), None);
    node.handle_control(now, connection, Control::SyncTime(2_000), &mut Effects::default());

    reply_as(&mut node, 2);
    assert_eq!(node.network.peer_of(connection), Some(A1));
    let reported = node.network.reported_syncs().get(&A1).copied();
    assert_eq!(reported, Some(Duration::from_secs(2)), "I27: the early report is lost");

    // Shorter syncs reach the proposer's pace, but extend no timeout.
    node.handle_control(now, connection, Control::SyncTime(75), &mut Effects::default());
    assert_eq!((node.network.quorum_sync_ms(), node.network.disk_delay()), (75, Duration::ZERO), "I27");
    assert!(node.network.reported_syncs().is_empty());
}

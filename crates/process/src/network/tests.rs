//! Tests of connection management, driven by hand. The daemon's tests run it with sockets, and the
//! simulator in whole clusters.

use synod_protocol::transport::handshake::Hello;
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal, MAX_CALLBACK_DIALS};
use synod_protocol::{AcceptorId, ClientId, DiskId, LearnerId, ProposerId};

use super::handshakes::HEAD_START;
use super::*;

pub(crate) const A1: NodeId = NodeId::Acceptor(AcceptorId(1));
pub(crate) const P1: NodeId = NodeId::Proposer(ProposerId(1));
pub(crate) const OPEN: NodeIdentity =
    NodeIdentity { cluster: Some(ClusterId(7)), disk: Some(DiskId(1)), position: 1 };

/// A cluster file with `count` processes of each role, all on `host`. a1 has port 11, p1 has port
/// 21.
pub(crate) fn file(count: u16, host: &str) -> Cluster {
    let mut text = String::from("name = \"x\"\n");
    for (tens, table) in (1..).zip(["acceptors", "proposers", "learners"]) {
        (1..=count)
            .for_each(|id| text += &format!("[[{table}]]\nid = {id}\naddress = \"{host}:{tens}{id}\"\n"));
    }
    Cluster::parse(&text, &[]).unwrap()
}

/// The members of a file. Each acceptor has its own id as disk.
pub(crate) fn formed(file: &Cluster) -> Rosters {
    Rosters::formed(Roster::first(file, file.acceptors.keys().map(|id| (*id, DiskId(id.0.into()))).collect()))
}

struct Driver {
    network: Network,
    now: Duration,
}

impl Driver {
    /// A process whose cluster file names the host "file", and whose roster names `host`.
    fn new(node: NodeId, host: &str) -> Driver {
        Driver::of_size(1, node, host)
    }

    /// The same with `count` processes of each role.
    fn of_size(count: u16, node: NodeId, host: &str) -> Driver {
        let (now, rosters) = (Duration::ZERO, formed(&file(count, host)));
        let mut network = Network::new(node, file(count, "file"), OPEN, 1, now);
        network.learn_members(now, &Members { cluster: OPEN.cluster, rosters: rosters.clone() });
        network.on_rosters_changed(now, &rosters, None);
        Driver { network, now }
    }

    /// Advances time until the process sends such a greeting. Drops the commands before that one.
    fn next_greeting(&mut self, with: fn(&Greeting) -> bool) -> (ConnectionId, String, Greeting) {
        loop {
            match self.network.commands.pop_front() {
                Some(HostCommand::Call { connection, address, greeting, .. }) if with(&greeting) => {
                    return (connection, address, *greeting);
                }
                Some(_) => {}
                None => self.wake(Duration::ZERO),
            }
        }
    }

    /// The next hello to a1, and its timeout after a1's other address has sent a roster.
    fn next_hello_while_the_other_address_replies(&mut self) -> (ConnectionId, Duration) {
        let (connection, address, _) = self.next_greeting(hello);
        let other = if address == "file:11" { "roster:11" } else { "file:11" };
        self.network.on_members_fetched(self.now, A1, other.into(), Ok(Duration::ZERO));

        let mut timeouts = self.network.handshakes.timeouts().into_iter();
        (connection, timeouts.find(|(pending, ..)| *pending == connection).unwrap().2)
    }

    fn wake(&mut self, late: Duration) {
        self.now = self.now.max(self.network.wake_at()) + late;
        assert!(self.now.as_secs() < 60, "it never does that");
        self.network.wake(self.now, None);
    }

    fn reply(&mut self, connection: ConnectionId, greeting: Greeting) {
        self.network.on_reply(self.now, connection, Ok(greeting));
    }

    fn hello_of_a1(&mut self, connection: ConnectionId, disk: u64) {
        let standing = NodeIdentity { disk: Some(DiskId(disk)), ..OPEN };
        self.reply(connection, Greeting::Hello(Hello { standing, ..Hello::new(A1, P1, &self.network.file) }));
    }

    /// The roster of this number comes in force, with every member on `host`.
    fn all_move(&mut self, number: u64, host: &str) {
        let roster = Roster { number, ..(*formed(&file(1, host)).now).clone() };
        self.network.on_rosters_changed(self.now, &Rosters::formed(roster), None);
    }

    /// Replies to the handshakes that are due: `reply` gives the reply at an address, if a process
    /// is there. Returns the addresses that were sent such a greeting.
    fn reply_to_all(
        &mut self,
        with: fn(&Greeting) -> bool,
        reply: impl Fn(&str) -> Option<Greeting>,
    ) -> Vec<String> {
        self.now += Duration::from_secs(1);
        self.network.wake(self.now, None);
        let mut called = Vec::new();
        while let Some(command) = self.network.commands.pop_front() {
            let HostCommand::Call { connection, address, greeting, .. } = command else { continue };
            let reply = reply(&address).filter(|_| with(&greeting));
            self.network.on_reply(self.now, connection, reply.ok_or_else(|| "nobody listens".into()));
            called.extend(with(&greeting).then_some(address));
        }
        called
    }

    fn inbound_from_p1(&mut self, call: u64) {
        let hello = Greeting::Hello(Hello { call, ..Hello::new(P1, A1, &self.network.file) });
        self.network.on_inbound(self.now, ConnectionId::inbound(call), ([127, 0, 0, 1], 1).into(), hello);
    }
}

fn hello(greeting: &Greeting) -> bool {
    matches!(greeting, Greeting::Hello(_))
}

fn callback(greeting: &Greeting) -> bool {
    matches!(greeting, Greeting::AskBack(_))
}

#[test]
fn each_role_dials_those_below_it() {
    let [l1, l2] = [1, 2].map(|id| LearnerId(id).into());
    for (node, dialed) in
        [(A1, "[]"), (P1, "[a1, a2]"), (l1, "[a1, a2, p1, p2]"), (l2, "[a1, a2, p1, p2, l1]")]
    {
        let network = Network::new(node, file(2, "host"), OPEN, 1, Duration::ZERO);
        assert_eq!(format!("{:?}", network.dials.keys()), dialed);
    }
}

#[test]
fn the_backoff_doubles_up_to_the_maximum_and_is_reset() {
    let mut driver = Driver::new(P1, "file");
    let mut call = driver.next_greeting(hello).0;
    for max_ms in [20, 40, 80, 160, 320, 500, 500, 0, 20] {
        if max_ms == 0 {
            driver.hello_of_a1(call, 1);
            driver.now += Duration::from_millis(500);
        }
        let ended = driver.now;
        driver.network.on_ended(ended, call, "it is down".into());
        call = driver.next_greeting(hello).0;
        assert!((max_ms / 2..=max_ms).contains(&(driver.now - ended).as_millis()), "{max_ms}");
    }
}

#[test]
fn the_file_s_address_is_dialed_first_and_the_roster_s_if_that_is_silent_or_has_a_replaced_disk() {
    for has_old_disk in [false, true] {
        let mut driver = Driver::new(P1, "roster");
        let (first, other) = (driver.next_greeting(hello), driver.next_greeting(|_| true));
        assert_eq!([first.1, other.1], ["file:11", "roster:11"]);
        driver.reply(other.0, Greeting::Rosters(driver.network.members()));
        if has_old_disk {
            driver.hello_of_a1(first.0, 9);
        }
        let (second, address, _) = driver.next_greeting(hello);
        assert!(address == "roster:11" && driver.now < driver.network.hello_timeout());
        driver.hello_of_a1(second, 1);
        assert!(driver.network.is_connected(A1));
    }
}

#[test]
fn i15_a_silent_address_is_left_for_one_that_replies_also_after_failed_attempts() {
    let mut driver = Driver::new(P1, "roster");
    for _ in 0..3 {
        driver.reply_to_all(hello, |_| None);
    }
    let (silent, other) = (driver.next_greeting(hello), driver.next_greeting(|_| true));
    assert_eq!([silent.1, other.1], ["file:11", "roster:11"]);
    let dialed_at = driver.now;
    driver.reply(other.0, Greeting::Rosters(driver.network.members()));
    assert_eq!(driver.next_greeting(hello).1, "roster:11");
    assert!(driver.now - dialed_at < Duration::from_secs(1), "{:?}", driver.now - dialed_at);
}

#[test]
fn i15_a_hello_that_a_power_cut_has_swallowed_is_repeated_once_its_acceptor_answers_again() {
    let mut driver = Driver::new(P1, "file");
    let swallowed = driver.next_greeting(hello).0;
    let (request, address, _) = driver.next_greeting(|it| matches!(it, Greeting::AskRosters { .. }));
    assert_eq!(address, "file:11");
    let back_at = driver.now;
    driver.reply(request, Greeting::Rosters(driver.network.members()));
    let repeated = driver.next_greeting(hello).0;
    assert!(repeated != swallowed && driver.now - back_at < Duration::from_millis(100), "{:?}", driver.now);
    driver.hello_of_a1(repeated, 1);
    assert!(driver.network.is_connected(A1));
}

#[test]
fn i15_a_swallowed_request_for_the_roster_is_repeated_too() {
    let mut driver = Driver::new(P1, "file");
    driver.next_greeting(hello);
    let requests =
        std::iter::repeat_with(|| driver.next_greeting(|it| matches!(it, Greeting::AskRosters { .. })));
    let repeated = requests.filter(|(_, address, _)| address == "file:11").nth(1).unwrap().0;
    driver.reply(repeated, Greeting::Rosters(driver.network.members()));
    driver.next_greeting(hello);
    assert!(driver.now < driver.network.hello_timeout(), "I15: it dials only at {:?}", driver.now);
}

#[test]
fn i15_a_silent_hello_is_cut_short_although_a_quorum_seems_connected() {
    for answering in ["file:13", "roster:13"] {
        let mut driver = Driver::of_size(3, P1, "roster");
        driver.wake(Duration::ZERO);
        for command in std::mem::take(&mut driver.network.commands) {
            let HostCommand::Call { connection, to, greeting, .. } = command else { continue };
            let NodeId::Acceptor(AcceptorId(id)) = to else { panic!("it dials {to}") };
            if !hello(&greeting) {
                driver.network.on_ended(driver.now, connection, "nobody listens yet".into());
            } else if id < 3 {
                let standing = NodeIdentity { disk: Some(DiskId(id.into())), ..OPEN };
                let reply = Hello { standing, ..Hello::new(to, P1, &driver.network.file) };
                driver.reply(connection, Greeting::Hello(reply));
            }
        }
        assert!(!driver.network.is_isolated());
        let asked = [(); 2].map(|()| driver.next_greeting(|it| matches!(it, Greeting::AskRosters { .. })));
        assert!(driver.now < driver.network.hello_timeout(), "I15: it asks only at {:?}", driver.now);
        let request = asked.iter().find(|(_, address, _)| address == answering).unwrap().0;
        driver.reply(request, Greeting::Rosters(driver.network.members()));
        assert_eq!(driver.next_greeting(hello).1, answering);
        assert!(driver.now < driver.network.hello_timeout(), "{:?}", driver.now);
    }
}

#[test]
fn i15_a_slow_process_at_two_addresses_gets_ever_more_time_for_its_hello() {
    let mut driver = Driver::new(P1, "roster");
    let timeouts = [(); 7].map(|()| {
        let (_, timeout) = driver.next_hello_while_the_other_address_replies();
        driver.now += timeout;
        driver.network.expire_handshakes(driver.now);
        timeout.as_millis()
    });
    assert_eq!(timeouts, [250, 500, 1_000, 2_000, 4_000, 5_000, 5_000]);
}

#[test]
fn i15_a_hello_that_fails_at_once_does_not_lengthen_the_next_one() {
    let mut driver = Driver::new(P1, "roster");
    for _ in 0..7 {
        let (connection, timeout) = driver.next_hello_while_the_other_address_replies();
        assert_eq!(timeout, HEAD_START);
        driver.network.on_ended(driver.now, connection, "nobody listens".into());
    }
}

#[test]
fn i15_another_node_at_a_former_address_does_not_cut_the_hello_short() {
    let mut driver = Driver::new(P1, "roster");
    let (at_former_address, _) = driver.next_hello_while_the_other_address_replies();
    driver.reply(at_former_address, Greeting::Refused(HandshakeRefusal::WrongAddress { expected: A1 }));

    let (at_new_address, timeout) = driver.next_hello_while_the_other_address_replies();
    assert_eq!(timeout, driver.network.hello_timeout());

    // The node may have moved back.
    driver.network.on_ended(driver.now, at_new_address, "nobody listens".into());
    assert_eq!(driver.next_greeting(hello).1, "file:11");
}

#[test]
fn s12_a_client_that_was_told_of_no_cluster_uses_no_session_in_the_adopted_one() {
    let mut driver = Driver::new(P1, "file");
    let connect = |driver: &mut Driver, id| {
        let hello = Greeting::Hello(Hello::new(ClientId(id), P1, &driver.network.file));
        driver.network.on_inbound(driver.now, ConnectionId::inbound(id), ([127, 0, 0, 1], 1).into(), hello);
        assert!(driver.network.is_connected(ClientId(id).into()));
    };
    let [attached, idle, late] = [1, 2, 3].map(|id| NodeId::from(ClientId(id)));
    (1..=2).for_each(|id| connect(&mut driver, id));
    assert!(driver.network.admit_session(driver.now, attached));
    let call = driver.next_greeting(hello).0;
    driver.hello_of_a1(call, 1);
    connect(&mut driver, 3);
    let Driver { network, now } = &mut driver;
    assert_eq!([attached, idle].map(|client| network.is_connected(client)), [false, true]);
    assert!(network.admit_session(*now, late) && !network.admit_session(*now, idle));
    assert!(!network.is_connected(idle) && !network.has_early_clients());
}

#[test]
fn s12_parked_links_are_counted_again_in_a_newer_roster() {
    let mut driver = Driver::new(P1, "file");
    let call = driver.next_greeting(hello).0;
    driver.hello_of_a1(call, 9);
    assert!(!driver.network.is_connected(A1), "its disk is no member");
    let newer = Roster { number: 2, ..Roster::first(&file(1, "file"), [(AcceptorId(1), DiskId(9))].into()) };
    driver
        .network
        .learn_members(driver.now, &Members { cluster: OPEN.cluster, rosters: Rosters::formed(newer) });
    assert!(driver.network.is_connected(A1));
}

#[test]
fn either_address_confirms_a_caller_and_a_duplicate_is_refused_after_both() {
    for own in 0..2 {
        let mut driver = Driver::new(A1, "roster");
        (5..=6).for_each(|call| driver.inbound_from_p1(call));
        let asked = [driver.next_greeting(callback).0, driver.next_greeting(callback).0];
        driver.reply(asked[own], Greeting::Made(vec![5]));
        assert_eq!(driver.network.peer_of(ConnectionId::inbound(5)), Some(P1));
        driver.network.on_ended(driver.now, asked[1 - own], "nobody listens".into());
        let greeting = Greeting::Refused(HandshakeRefusal::Namesake { refused_by: A1, from: P1 }).into();
        assert!(
            driver
                .network
                .commands
                .contains(&HostCommand::Reply { connection: ConnectionId::inbound(6), greeting })
        );
    }
}

#[test]
fn a_member_is_admitted_from_a_former_address_until_it_has_dialed_from_its_new_one() {
    let mut driver = Driver::new(A1, "file");
    [(2, "second"), (3, "third"), (4, "fourth")]
        .into_iter()
        .for_each(|(number, host)| driver.all_move(number, host));
    let incarnations = [("second:21", true), ("third:21", true), ("fourth:21", true), ("second:21", false)];
    for (call, (runs_at, is_admitted)) in (1..).zip(incarnations) {
        driver.inbound_from_p1(call);
        driver.reply_to_all(callback, |address| (address == runs_at).then(|| Greeting::Made(vec![call])));
        assert_eq!(driver.network.peer_of(ConnectionId::inbound(call)).is_some(), is_admitted, "{runs_at}");
    }
}

#[test]
fn a_member_is_dialed_at_a_former_address_until_it_has_answered_at_its_new_one() {
    let mut driver = Driver::new(P1, "file");
    [(2, "second"), (3, "third")].into_iter().for_each(|(number, host)| driver.all_move(number, host));
    for (runs_at, is_reached) in [("second:11", true), ("third:11", true), ("second:11", false)] {
        driver.network.disconnect(driver.now, A1, "it restarts");
        for _ in 0..4 {
            driver.now += Duration::from_secs(1);
            driver.network.wake(driver.now, None);
            while let Some(command) = driver.network.commands.pop_front() {
                match command {
                    HostCommand::Call { connection, address, .. } if address != runs_at => {
                        driver.network.on_ended(driver.now, connection, "nobody listens".into());
                    }
                    HostCommand::Call { connection, greeting, .. } if hello(&greeting) => {
                        driver.hello_of_a1(connection, 1)
                    }
                    HostCommand::Call { connection, .. } => {
                        driver.reply(connection, Greeting::Rosters(driver.network.members()))
                    }
                    _ => {}
                }
            }
            if driver.network.is_connected(A1) {
                break;
            }
        }
        assert_eq!(driver.network.is_connected(A1), is_reached, "{runs_at}");
    }
}

#[test]
fn m10_an_acceptor_learns_of_its_removal_only_from_a_quorum_of_the_new_roster() {
    let mut driver = Driver::new(A1, "file");
    let old = driver.network.members();
    // a1 gets another disk on another host, and a2 and a3 join.
    let disks = (1..=3).map(|id| (AcceptorId(id), DiskId(90 + u64::from(id)))).collect();
    let roster = Roster { number: 2, ..Roster::first(&file(3, "new"), disks) };
    let new = Members { cluster: OPEN.cluster, rosters: Rosters::formed(roster) };
    let knowing = ["file:21", "file:31", "new:12", "new:13"];
    for (count, is_notified) in [(2, false), (3, false), (4, true)] {
        driver.network.notifications.clear();
        let asked = driver.reply_to_all(
            |greeting| matches!(greeting, Greeting::AskRosters { .. }),
            |address| {
                Some(Greeting::Rosters(if knowing[..count].contains(&address) { &new } else { &old }.clone()))
            },
        );
        assert!(asked.contains(&"new:13".into()), "{asked:?}");
        let is_removal = |notifications: &Notification| matches!(notifications, Notification::Rosters(reported) if *reported == new.rosters);
        assert_eq!(
            driver.network.notifications.iter().any(is_removal),
            is_notified,
            "{:?} know",
            &knowing[..count]
        );
    }
}

#[test]
fn i14_a_flood_with_one_id_shares_few_callbacks_and_the_oldest_are_closed() {
    let mut driver = Driver::new(A1, "file");
    (0..1_024 + 10).for_each(|call| driver.inbound_from_p1(call));
    for first in (10..1_024).step_by(MAX_CALLBACK_DIALS) {
        let (connection, _, Greeting::AskBack(request)) = driver.next_greeting(callback) else {
            unreachable!()
        };
        assert_eq!((request.calls[0].number, request.calls.len()), (first, MAX_CALLBACK_DIALS));
        assert_eq!(driver.network.handshakes.timeouts().len(), 1);
        driver.reply(connection, Greeting::Made(Vec::new()));
    }
    assert_eq!(driver.network.complaints.refused.count(), 1_024 + 10);
}

#[test]
fn peers_are_silent_only_if_this_process_was_not_stalled_itself() {
    let mut driver = Driver::new(A1, "file");
    driver.network.open(driver.now, P1, ConnectionId::inbound(1));
    driver.wake(Duration::ZERO);
    driver.wake(Duration::from_secs(9));
    assert!(driver.network.is_connected(P1), "its answer may be there, and not read");
    driver.wake(Duration::ZERO);
    assert!(driver.network.commands.contains(&HostCommand::HangUp(P1)));
}

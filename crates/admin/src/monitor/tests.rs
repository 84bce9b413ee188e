//! Feeds statuses to the monitor by hand, and checks the dashboard.

use synod_protocol::message::{AcceptorStatus, Formation, LearnerStatus, PhaseName, ProposerStatus, Status};
use synod_protocol::trace::events::Counters;
use synod_protocol::trace::histogram::DurationHistogram;
use synod_protocol::{AcceptorId, Ballot, ClusterId, DiskId, LearnerId, ProposerId, Slot};

use super::*;

/// Five acceptors, three proposers and a learner, asked four times a second.
struct FakeCluster {
    samples: Samples,
    now: u64,
    /// The proposer that leads, and its round.
    leader: Option<(u16, u64)>,
    chosen: u64,
    /// Slots that are chosen between two rounds.
    pace: u64,
    /// Slots that each acceptor lacks.
    lag: [u64; 5],
    down: Vec<NodeId>,
    /// How long slots took to be chosen.
    latencies: DurationHistogram,
}

impl FakeCluster {
    fn new() -> FakeCluster {
        let samples = Samples::new(Cluster::example((5, 3, 1), ""));
        let (leader, lag) = (Some((2, 4)), [0; 5]);
        let latencies = DurationHistogram::default();
        FakeCluster { samples, now: 0, leader, chosen: 100_000, pace: 250, lag, down: Vec::new(), latencies }
    }

    fn ballot(&self) -> Ballot {
        let (proposer, round) = self.leader.unwrap_or((2, 4));
        Ballot { round, proposer: ProposerId(proposer), life: 1 }
    }

    fn status(&self, node: NodeId) -> Status {
        match node {
            NodeId::Acceptor(AcceptorId(id)) => Status::Acceptor(AcceptorStatus {
                formation: Formation::Open { disk: DiskId(2), cluster: ClusterId(7) },
                promised: self.ballot(),
                silent: self.leader.is_none(),
                floor: Slot(1),
                held: Slot(self.chosen - self.lag[usize::from(id) - 1]),
                highest: Slot(self.chosen),
                full: false,
            }),
            NodeId::Proposer(ProposerId(id)) => {
                let leads = self.leader.is_some_and(|(leader, _)| leader == id);
                Status::Proposer(ProposerStatus {
                    phase: if leads { PhaseName::Leading } else { PhaseName::Probing },
                    ballot: self.ballot(),
                    chosen: Slot(self.chosen),
                    floor: Slot(1),
                    in_flight: 1,
                    queued_bytes: 0,
                    retained_bytes: 0,
                    learners: Vec::new(),
                    held: Vec::new(),
                    full: Vec::new(),
                    next_roster: None,
                })
            }
            NodeId::Learner(_) | NodeId::Client(_) => Status::Learner(LearnerStatus {
                applied: Slot(self.chosen),
                known: Slot(self.chosen),
                chain: 255,
                keys: 4,
                bytes: 400,
                sessions: 1,
                waiting_reads: 0,
                leader: self.ballot(),
                synced: Slot(self.chosen),
                engine: "memory".into(),
                full: false,
                in_doubt: false,
                transfer: None,
                serving: None,
                total: None,
            }),
        }
    }

    /// Learners answer two writes for each slot; the leader counts how long each slot takes.
    fn counts(&self, node: NodeId) -> Option<(u64, Counters)> {
        let chosen = self.latencies.clone();
        match node {
            NodeId::Acceptor(_) => None,
            NodeId::Proposer(_) => Some((1, Counters { chosen, ..Counters::default() })),
            NodeId::Learner(_) | NodeId::Client(_) => {
                Some((1, Counters { writes: 2 * self.chosen, ..Counters::default() }))
            }
        }
    }

    fn record(&mut self, node: NodeId) {
        let answer = match self.down.contains(&node) {
            true => Err(PollError {
                why: "connection refused".into(),
                mismatch: false,
                io_kind: Some(std::io::ErrorKind::ConnectionRefused),
            }),
            false => Ok(Sample {
                status: self.status(node),
                namesake: None,
                report: None,
                free_bytes: None,
                counts: self.counts(node),
            }),
        };
        self.samples.record(self.now, node, answer);
    }

    /// Advances the time, and polls every process in each round.
    fn rounds(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.now += 250;
            self.latencies.record(500);
            self.chosen += if self.leader.is_some() { self.pace } else { 0 };
            let nodes: Vec<_> = self.samples.processes.keys().copied().collect();
            nodes.into_iter().for_each(|node| self.record(node));
        }
    }

    fn dashboard(&self) -> Dashboard {
        self.samples.dashboard(self.now)
    }
}

fn verdict(dashboard: &Dashboard) -> (Severity, &str, &str) {
    (dashboard.verdict.mood, &dashboard.verdict.sentence, &dashboard.verdict.reason)
}

fn happened(dashboard: &Dashboard) -> Vec<(u64, &str)> {
    dashboard.happened.iter().map(|happened| (happened.ago_ms, happened.sentence.as_str())).collect()
}

fn lane<'a>(dashboard: &'a Dashboard, id: &str) -> &'a Lane {
    dashboard.lanes.iter().find(|lane| lane.id == id).unwrap()
}

#[test]
fn a_healthy_cluster_has_everything_and_nothing_happened() {
    let mut fake = FakeCluster::new();
    assert_eq!(verdict(&fake.dashboard()).1, "Asking.");
    fake.rounds(20);
    let dashboard = fake.dashboard();
    let reason = "All 5 acceptors are up to date, and 3 are needed.";
    assert_eq!(verdict(&dashboard), (Severity::Good, "Working. 2 more acceptors may fail.", reason));
    assert_eq!((happened(&dashboard), dashboard.gaps.len()), (Vec::new(), 0));
    let Throughput { per_s, seconds, half_within_us, .. } = &dashboard.work;
    assert_eq!((*per_s, *half_within_us), (Some(2_000), Some(511)));
    assert_eq!(*seconds, [1_000, 2_000, 2_000, 2_000, 2_000].map(Some));
    let ids: Vec<_> = dashboard.lanes.iter().map(|lane| lane.id.as_str()).collect();
    assert_eq!(ids, ["p1", "p2", "p3", "a1", "a2", "a3", "a4", "a5", "l1"]);
    assert_eq!((lane(&dashboard, "p2").words.as_str(), lane(&dashboard, "p2").since_ms), ("leads", None));
    assert_eq!(lane(&dashboard, "p1").words, "watches p2");
    assert!(dashboard.lanes.iter().all(|lane| !lane.notable && lane.spans.len() == 1));
    assert_eq!(dashboard.columns.last().unwrap().last, fake.chosen);
    assert_eq!(lane(&dashboard, "a1").columns, Some(dashboard.columns.len()));
}

#[test]
fn a_leader_dies_and_another_is_elected() {
    let mut fake = FakeCluster::new();
    fake.rounds(20);
    fake.down.push(ProposerId(2).into());
    fake.leader = None;
    fake.now += 100;
    fake.record(ProposerId(2).into());
    let dashboard = fake.dashboard();
    assert_eq!((verdict(&dashboard).0, verdict(&dashboard).1), (Severity::Bad, "There is no leader."));
    assert_eq!(lane(&dashboard, "p1").words, "waits to campaign");
    fake.now += 300;
    fake.leader = Some((3, 5));
    fake.record(ProposerId(3).into());
    fake.rounds(4);
    let dashboard = fake.dashboard();
    let expected = [
        (1_000, "p3 was elected at 5.p3, after 0.3 s without a leader."),
        (1_300, "p2 stopped answering while it led."),
    ];
    assert_eq!(happened(&dashboard), expected);
    assert_eq!(dashboard.gaps, [Gap { from_ms: 1_300, to_ms: 1_000, words: "no leader for 0.3 s".into() }]);
    let reason = "Normally 2 could fail, but p2 doesn't answer.";
    assert_eq!(verdict(&dashboard), (Severity::Fair, "Working. 1 more proposer may fail.", reason));
    let names: Vec<_> =
        dashboard.ballots.iter().map(|ballot| (ballot.name.as_str(), ballot.number)).collect();
    assert_eq!(names, [("4.p2", 0), ("5.p3", 1)]);
    let leads = lane(&dashboard, "p3");
    assert_eq!((leads.words.as_str(), leads.since_ms), ("leads", Some(1_000)));
    let led: Vec<_> =
        lane(&dashboard, "p2").spans.iter().map(|span| (span.doing, span.from_ms, span.to_ms)).collect();
    assert_eq!(led, [(Activity::Leads, 6_150, 1_300), (Activity::Down, 1_300, 0)]);
    let promised: Vec<_> =
        lane(&dashboard, "a1").spans.iter().filter_map(|span| span.ballot.as_deref()).collect();
    assert_eq!(promised, ["4.p2", "5.p3"]);
}

#[test]
fn an_acceptor_comes_back_and_catches_up() {
    let mut fake = FakeCluster::new();
    fake.rounds(4);
    fake.down.push(AcceptorId(4).into());
    fake.rounds(4);
    let dashboard = fake.dashboard();
    let reason = "Normally 2 could fail, but a4 doesn't answer.";
    assert_eq!(verdict(&dashboard), (Severity::Fair, "Working. 1 more acceptor may fail.", reason));
    assert_eq!(
        (lane(&dashboard, "a4").words.as_str(), lane(&dashboard, "a4").up),
        ("no answer", Some(false))
    );
    fake.down.clear();
    for left in [20_000, 18_000, 16_000, 14_000, 12_031] {
        fake.lag[3] = left;
        fake.rounds(1);
    }
    let dashboard = fake.dashboard();
    let reason = "Normally 2 could fail, but a4 is catching up: 12,031 slots to go, about 1.5 s.";
    assert_eq!(verdict(&dashboard), (Severity::Fair, "Working. 1 more acceptor may fail.", reason));
    let behind = lane(&dashboard, "a4");
    assert_eq!(behind.words, "catching up, 12,031 to go");
    assert!(behind.notable && behind.columns.unwrap() < dashboard.columns.len());
    fake.lag[3] = 0;
    fake.rounds(1);
    let dashboard = fake.dashboard();
    let expected = [(0, "a4 caught up."), (2_250, "a4 stopped answering, and came back after 1 s.")];
    assert_eq!(happened(&dashboard), expected);
    assert_eq!(verdict(&dashboard).1, "Working. 2 more acceptors may fail.");
}

#[test]
fn a_restart_between_two_rounds_is_seen() {
    let mut fake = FakeCluster::new();
    fake.rounds(4);
    fake.now += 20;
    fake.down.push(AcceptorId(1).into());
    fake.record(AcceptorId(1).into());
    fake.down.clear();
    fake.now -= 20;
    fake.rounds(1);
    assert_eq!(happened(&fake.dashboard()), [(230, "a1 stopped answering, and came back after 0.2 s.")]);
}

#[test]
fn a_host_that_dies_takes_one_sentence() {
    let mut fake = FakeCluster::new();
    fake.rounds(4);
    fake.down = vec![LearnerId(1).into(), AcceptorId(1).into(), ProposerId(1).into()];
    fake.rounds(4);
    assert_eq!(happened(&fake.dashboard()), [(750, "a1, p1 and l1 stopped answering.")]);
}

#[test]
fn what_doesnt_work_is_said_with_what_to_do() {
    let mut fake = FakeCluster::new();
    fake.rounds(4);
    fake.down = [3, 4, 5].map(|id| AcceptorId(id).into()).to_vec();
    fake.leader = None;
    fake.rounds(4);
    let reason = "3 of 5 acceptors are needed, and 2 can vote. Start a3, a4 or a5; if lost disks make that impossible, recover the data into a new cluster with `synod admin recover`.";
    assert_eq!(verdict(&fake.dashboard()), (Severity::Bad, "Nothing can be written.", reason));
    fake.down = vec![LearnerId(1).into()];
    fake.leader = Some((2, 6));
    fake.rounds(1);
    let reason = "No learner is serving. Start l1.";
    assert_eq!(verdict(&fake.dashboard()), (Severity::Bad, "No learner can serve clients.", reason));
    fake.down = fake.samples.processes.keys().copied().collect();
    fake.rounds(1);
    let reason = "Nothing is running at the addresses in the cluster file (a1 at 127.0.0.1:7101: connection refused). Start the cluster again the way it was started before, with the same data directories.";
    assert_eq!(verdict(&fake.dashboard()), (Severity::Bad, "No process answers.", reason));
}

#[test]
fn commands_that_wait_for_too_long_are_a_gap() {
    let mut fake = FakeCluster::new();
    fake.rounds(4);
    fake.pace = 0;
    fake.rounds(8);
    fake.pace = 100;
    fake.rounds(2);
    let gap = Gap { from_ms: 2_500, to_ms: 500, words: "nothing was chosen for 2 s".into() };
    assert_eq!(fake.dashboard().gaps, [gap]);
}

#[test]
fn memory_is_bounded_and_the_window_stays_full() {
    let mut fake = FakeCluster::new();
    for round in 0..2_000 {
        fake.leader = Some((2, 4 + round / 100));
        fake.rounds(1);
    }
    let longest = fake.samples.processes.values().map(|process| process.periods.len()).max();
    assert!(longest <= Some(14) && fake.samples.progress.len() <= 1_201, "{longest:?}");
    let dashboard = fake.dashboard();
    assert_eq!(dashboard.lanes.iter().map(|lane| lane.spans[0].from_ms).min(), Some(WINDOW_MS));
    assert_eq!(dashboard.work.seconds.len(), 300);
    // Colours stay with their ballots when older ones leave the picture.
    assert_eq!((dashboard.ballots[0].name.as_str(), dashboard.ballots[0].number), ("11.p2", 7));
}

#[test]
fn a_dead_server_is_one_host() {
    let tables = synod_protocol::cluster::tables((3, 3, 3), |node| format!("h{}:1", &node.to_string()[1..]));
    let samples = Samples::new(Cluster::parse(&format!("name = 'x'\n{tables}"), &[]).unwrap());
    let down = vec![AcceptorId(3).into(), ProposerId(3).into(), LearnerId(3).into()];
    let mut fake = FakeCluster { samples, down, ..FakeCluster::new() };
    fake.rounds(4);
    let reason = "Normally 1 could fail, but server h3:1 doesn't answer.";
    assert_eq!(verdict(&fake.dashboard()), (Severity::Fair, "Working. No more server may fail.", reason));
}

#[test]
fn missed_polls_are_an_election_only_if_the_ballot_has_changed() {
    for (rounds_before, round_after, elections) in [(4, 4, 0), (0, 4, 0), (4, 5, 1), (0, 5, 1)] {
        let mut cluster = FakeCluster::new();
        cluster.rounds(rounds_before);
        cluster.down = vec![ProposerId(2).into()];
        cluster.rounds(4);
        cluster.down.clear();
        cluster.leader = Some((2, round_after));
        cluster.rounds(4);

        let dashboard = cluster.dashboard();
        let events = happened(&dashboard);
        assert_eq!(
            events.iter().filter(|(_, text)| text.contains("elected")).count(),
            elections,
            "{events:?}"
        );
        if rounds_before > 0 {
            assert_eq!(dashboard.gaps.len(), elections);
        }
    }
}

#[test]
fn a_partition_is_logged_once_it_has_settled_and_silence_does_not_heal_it() {
    let mut partitions = partitions::Partitions::default();
    let mut now = 0;
    for (seconds, sides, event) in [
        (3, "a1 a2 a3 p1", None),
        (1, "a1 a2 p1|a3", None),
        (3, "a1 p1|a2 a3", Some("A partition began: a1 p1 | a2 a3")),
        (3, "a1 p1|a2", None),
        (3, "", None),
        (3, "a1 a2 p1|a3", Some("The partition changed: a1 a2 p1 | a3")),
        (3, "a1 a2 p1", Some("Only one side of the partition still answered")),
        (3, "a1 a2 p1|a3", Some("A partition began: a1 a2 p1 | a3")),
        (3, "a1 a2 a3 p1", Some("The partition ended")),
    ] {
        let sides = Vec::from_iter(
            sides.split('|').map(|side| Vec::from_iter(side.split_whitespace().map(String::from))),
        );
        let active = sides[0].iter().map(|name| crate::membership::parse_node(name).unwrap()).collect();
        let sides = if sides.len() > 1 { sides } else { Vec::new() };
        let assessment = crate::status::Assessment { active, sides, ..Default::default() };

        let began = now;
        for _ in 0..seconds {
            now += 1_000;
            partitions.observe(now, &assessment, &[]);
        }
        let new = partitions.events(now).filter(|(at, _)| *at > began).map(|(_, text)| text);
        assert_eq!(Vec::from_iter(new), Vec::from_iter(event));
    }
}

#[test]
fn a_partition_is_logged_before_the_election_that_it_caused() {
    let sides = vec![vec!["a1".to_string()], vec!["p2".to_string()]];
    let assessment =
        crate::status::Assessment { active: [AcceptorId(1).into()].into(), sides, ..Default::default() };
    for (rounds_until_noticed, is_cause) in [(1, true), (10, true), (40, false)] {
        let mut fake = FakeCluster::new();
        fake.rounds(20);
        fake.leader = Some((1, 5));
        fake.rounds(rounds_until_noticed);
        for _ in 0..10 {
            fake.rounds(1);
            let disruptions = events::disruptions(&fake.samples);
            fake.samples.partitions.observe(fake.now, &assessment, &disruptions);
        }

        let dashboard = fake.dashboard();
        let newest_first = happened(&dashboard);
        let place = |words| newest_first.iter().position(|(_, sentence)| sentence.contains(words)).unwrap();
        assert_eq!(place("A partition began") > place("p1 was elected"), is_cause, "{newest_first:?}");
    }
}

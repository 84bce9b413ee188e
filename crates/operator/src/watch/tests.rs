//! Statuses go in by hand, the scene's sentences come out.

use synod_protocol::durations::Durations;
use synod_protocol::events::Counts;
use synod_protocol::message::{AcceptorStatus, Formation, LearnerStatus, PhaseName, ProposerStatus, Status};
use synod_protocol::{AcceptorId, Ballot, ClusterId, DiskId, LearnerId, ProposerId, Slot};

use super::*;

/// Five acceptors, three proposers and a learner, asked four times a second.
struct Play {
    history: History,
    now: u64,
    /// The proposer that leads, and its round.
    leader: Option<(u16, u64)>,
    chosen: u64,
    /// Slots that are chosen between two rounds.
    pace: u64,
    /// Slots that each acceptor lacks.
    lacks: [u64; 5],
    down: Vec<NodeId>,
    /// How long slots took to be chosen.
    delays: Durations,
}

impl Play {
    fn new() -> Play {
        let history = History::new(Cluster::example((5, 3, 1), ""));
        let (leader, lacks) = (Some((2, 4)), [0; 5]);
        let delays = Durations::default();
        Play { history, now: 0, leader, chosen: 100_000, pace: 250, lacks, down: Vec::new(), delays }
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
                held: Slot(self.chosen - self.lacks[usize::from(id) - 1]),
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
                    heir: None,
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
    fn counts(&self, node: NodeId) -> Option<(u64, Counts)> {
        let chosen = self.delays.clone();
        match node {
            NodeId::Acceptor(_) => None,
            NodeId::Proposer(_) => Some((1, Counts { chosen, ..Counts::default() })),
            NodeId::Learner(_) | NodeId::Client(_) => {
                Some((1, Counts { writes: 2 * self.chosen, ..Counts::default() }))
            }
        }
    }

    fn note(&mut self, node: NodeId) {
        let answer = match self.down.contains(&node) {
            true => Err(Silence { why: "connection refused".into(), mismatch: false }),
            false => Ok(LastAnswer { status: self.status(node), namesake: None, counts: self.counts(node) }),
        };
        self.history.note(self.now, node, answer);
    }

    /// Time passes, and everybody is asked.
    fn rounds(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.now += 250;
            self.delays.note(500);
            self.chosen += if self.leader.is_some() { self.pace } else { 0 };
            let nodes: Vec<_> = self.history.processes.keys().copied().collect();
            nodes.into_iter().for_each(|node| self.note(node));
        }
    }

    fn scene(&self) -> Scene {
        self.history.scene(self.now)
    }
}

fn verdict(scene: &Scene) -> (Mood, &str, &str) {
    (scene.verdict.mood, &scene.verdict.sentence, &scene.verdict.reason)
}

fn happened(scene: &Scene) -> Vec<(u64, &str)> {
    scene.happened.iter().map(|happened| (happened.ago_ms, happened.sentence.as_str())).collect()
}

fn lane<'a>(scene: &'a Scene, id: &str) -> &'a Lane {
    scene.lanes.iter().find(|lane| lane.id == id).unwrap()
}

#[test]
fn a_healthy_cluster_has_everything_and_nothing_happened() {
    let mut play = Play::new();
    assert_eq!(verdict(&play.scene()).1, "Asking.");
    play.rounds(20);
    let scene = play.scene();
    let reason = "All 5 acceptors have everything, and 3 are needed.";
    assert_eq!(verdict(&scene), (Mood::Good, "Working. 2 more acceptors may fail.", reason));
    assert_eq!((happened(&scene), scene.gaps.len()), (Vec::new(), 0));
    let Work { per_s, seconds, half_within_us, .. } = &scene.work;
    assert_eq!((*per_s, *half_within_us), (Some(2_000), Some(511)));
    assert_eq!(*seconds, [1_000, 2_000, 2_000, 2_000, 2_000].map(Some));
    let ids: Vec<_> = scene.lanes.iter().map(|lane| lane.id.as_str()).collect();
    assert_eq!(ids, ["p1", "p2", "p3", "a1", "a2", "a3", "a4", "a5", "l1"]);
    assert_eq!((lane(&scene, "p2").words.as_str(), lane(&scene, "p2").since_ms), ("leads", None));
    assert_eq!(lane(&scene, "p1").words, "watches p2");
    assert!(scene.lanes.iter().all(|lane| !lane.notable && lane.spans.len() == 1));
    assert_eq!(scene.columns.last().unwrap().last, play.chosen);
    assert_eq!(lane(&scene, "a1").columns, Some(scene.columns.len()));
}

#[test]
fn a_leader_dies_and_another_is_elected() {
    let mut play = Play::new();
    play.rounds(20);
    play.down.push(ProposerId(2).into());
    play.leader = None;
    play.now += 100;
    play.note(ProposerId(2).into());
    let scene = play.scene();
    assert_eq!((verdict(&scene).0, verdict(&scene).1), (Mood::Bad, "Nobody leads."));
    assert_eq!(lane(&scene, "p1").words, "waits for its turn");
    play.now += 300;
    play.leader = Some((3, 5));
    play.note(ProposerId(3).into());
    play.rounds(4);
    let scene = play.scene();
    let expected = [
        (1_000, "p3 was elected at 5.p3, after 0.3 s without a leader."),
        (1_300, "p2 stopped answering while it led."),
    ];
    assert_eq!(happened(&scene), expected);
    assert_eq!(scene.gaps, [Gap { from_ms: 1_300, to_ms: 1_000, words: "nobody led for 0.3 s".into() }]);
    let reason = "It could be 2, but p2 doesn't answer.";
    assert_eq!(verdict(&scene), (Mood::Fair, "Working. 1 more proposer may fail.", reason));
    let names: Vec<_> = scene.ballots.iter().map(|ballot| (ballot.name.as_str(), ballot.number)).collect();
    assert_eq!(names, [("4.p2", 0), ("5.p3", 1)]);
    let leads = lane(&scene, "p3");
    assert_eq!((leads.words.as_str(), leads.since_ms), ("leads", Some(1_000)));
    let led: Vec<_> =
        lane(&scene, "p2").spans.iter().map(|span| (span.doing, span.from_ms, span.to_ms)).collect();
    assert_eq!(led, [(Doing::Leads, 6_150, 1_300), (Doing::Down, 1_300, 0)]);
    let promised: Vec<_> =
        lane(&scene, "a1").spans.iter().filter_map(|span| span.ballot.as_deref()).collect();
    assert_eq!(promised, ["4.p2", "5.p3"]);
}

#[test]
fn an_acceptor_comes_back_and_catches_up() {
    let mut play = Play::new();
    play.rounds(4);
    play.down.push(AcceptorId(4).into());
    play.rounds(4);
    let scene = play.scene();
    let reason = "It could be 2, but a4 doesn't answer.";
    assert_eq!(verdict(&scene), (Mood::Fair, "Working. 1 more acceptor may fail.", reason));
    assert_eq!((lane(&scene, "a4").words.as_str(), lane(&scene, "a4").up), ("no answer", Some(false)));
    play.down.clear();
    for left in [20_000, 18_000, 16_000, 14_000, 12_031] {
        play.lacks[3] = left;
        play.rounds(1);
    }
    let scene = play.scene();
    let reason = "It could be 2, but a4 is catching up: 12,031 slots to go, about 1.5 s.";
    assert_eq!(verdict(&scene), (Mood::Fair, "Working. 1 more acceptor may fail.", reason));
    let behind = lane(&scene, "a4");
    assert_eq!(behind.words, "catching up, 12,031 to go");
    assert!(behind.notable && behind.columns.unwrap() < scene.columns.len());
    play.lacks[3] = 0;
    play.rounds(1);
    let scene = play.scene();
    let expected = [(0, "a4 caught up."), (2_250, "a4 stopped answering, and came back after 1 s.")];
    assert_eq!(happened(&scene), expected);
    assert_eq!(verdict(&scene).1, "Working. 2 more acceptors may fail.");
}

#[test]
fn a_restart_between_two_rounds_is_seen() {
    let mut play = Play::new();
    play.rounds(4);
    play.now += 20;
    play.down.push(AcceptorId(1).into());
    play.note(AcceptorId(1).into());
    play.down.clear();
    play.now -= 20;
    play.rounds(1);
    assert_eq!(happened(&play.scene()), [(230, "a1 stopped answering, and came back after 0.2 s.")]);
}

#[test]
fn a_host_that_dies_takes_one_sentence() {
    let mut play = Play::new();
    play.rounds(4);
    play.down = vec![LearnerId(1).into(), AcceptorId(1).into(), ProposerId(1).into()];
    play.rounds(4);
    assert_eq!(happened(&play.scene()), [(750, "a1, p1 and l1 stopped answering.")]);
}

#[test]
fn what_doesnt_work_is_said_with_what_to_do() {
    let mut play = Play::new();
    play.rounds(4);
    play.down = [3, 4, 5].map(|id| AcceptorId(id).into()).to_vec();
    play.leader = None;
    play.rounds(4);
    let reason = "3 of 5 acceptors are needed, and 2 can vote. Start a3, a4 or a5.";
    assert_eq!(verdict(&play.scene()), (Mood::Bad, "Nothing can be written.", reason));
    play.down = vec![LearnerId(1).into()];
    play.leader = Some((2, 6));
    play.rounds(1);
    let reason = "1 learner is needed. Start l1.";
    assert_eq!(verdict(&play.scene()), (Mood::Bad, "Nobody can answer clients.", reason));
    play.down = play.history.processes.keys().copied().collect();
    play.rounds(1);
    let reason = "Is the cluster started? a1 at 127.0.0.1:7101: connection refused.";
    assert_eq!(verdict(&play.scene()), (Mood::Bad, "Nobody answers.", reason));
}

#[test]
fn commands_that_wait_for_too_long_are_a_gap() {
    let mut play = Play::new();
    play.rounds(4);
    play.pace = 0;
    play.rounds(8);
    play.pace = 100;
    play.rounds(2);
    let gap = Gap { from_ms: 2_500, to_ms: 500, words: "nothing was chosen for 2 s".into() };
    assert_eq!(play.scene().gaps, [gap]);
}

#[test]
fn memory_is_bounded_and_the_window_stays_full() {
    let mut play = Play::new();
    for round in 0..2_000 {
        play.leader = Some((2, 4 + round / 100));
        play.rounds(1);
    }
    let longest = play.history.processes.values().map(|past| past.stretches.len()).max();
    assert!(longest <= Some(14) && play.history.progress.len() <= 1_201, "{longest:?}");
    let scene = play.scene();
    assert_eq!(scene.lanes.iter().map(|lane| lane.spans[0].from_ms).min(), Some(WINDOW_MS));
    assert_eq!(scene.work.seconds.len(), 300);
    // Colours stay with their ballots when older ones leave the picture.
    assert_eq!((scene.ballots[0].name.as_str(), scene.ballots[0].number), ("11.p2", 7));
}

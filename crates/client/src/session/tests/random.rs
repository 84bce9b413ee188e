//! The session against a cluster that loses, repeats, delays and reorders, changes leaders and
//! expires sessions. Each outcome must be true, however late a message comes: ok means that the
//! call happened once, failed that it never happens.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::Value;
use synod_protocol::command::BatchBuilder;
use synod_protocol::message::{AttachState, QueryReply, QueryResult, RangePage, ReadOutcome, ReadReply};
use synod_protocol::random::Random;

use super::machine::Machine;
use super::*;

struct World {
    random: Random,
    machine: Machine,
    session: Session<u32>,
    now: Duration,
    /// The number of the leading proposer; 0: nobody leads.
    leader: u16,
    /// Taken by a leader, not applied yet.
    queue: VecDeque<Value>,
    /// Proposals that wait in a paused process's socket, each until its time.
    delayed: Vec<(Duration, Value)>,
    up: BTreeSet<NodeId>,
    attached: BTreeMap<NodeId, SessionId>,
    nonces: BTreeMap<NodeId, u128>,
    inbox: Vec<(Duration, NodeId, ToClient)>,
    ended: BTreeMap<u32, CallResult>,
    /// When each write began and ended.
    begun: BTreeMap<u32, Duration>,
    ended_at: BTreeMap<u32, Duration>,
    /// Whether faults happen.
    has_faults: bool,
}

impl World {
    fn chance(&mut self, percent: u64) -> bool {
        self.has_faults && self.random.below(100) < percent
    }

    fn deliver(&mut self, from: NodeId, message: ToClient) {
        if self.chance(10) {
            return;
        }
        for _ in 0..if self.chance(10) { 2 } else { 1 } {
            let late = if self.chance(20) { 400 } else { 4 };
            let at = self.now + ms(self.random.below(late) + 1);
            self.inbox.push((at, from, message.clone()));
        }
    }

    fn take(&mut self, from: NodeId, propose: Propose) {
        // Lost, as when a process dies.
        if self.chance(5) {
            return;
        }
        if self.leader == 0 || (matches!(from, NodeId::Proposer(_)) && from != p(self.leader)) {
            let leader = Some(self.leader).filter(|id| *id != 0).map(ProposerId);
            return self.deliver(
                from,
                ToClient::Refused { tag: propose.tag, reason: ProposeRefusal::NotLeader { leader } },
            );
        }
        if self.chance(5) {
            let reason = ProposeRefusal::Busy { retry_ms: 20 };
            return self.deliver(from, ToClient::Refused { tag: propose.tag, reason });
        }
        if self.chance(5) {
            let until = self.now + ms(self.random.below(4_000));
            return self.delayed.push((until, propose.commands));
        }
        // One copy is chosen once, perhaps much later than copies sent after it.
        let at = self.random.below(self.queue.len() as u64 + 1) as usize;
        self.queue.insert(at, propose.commands);
    }

    fn on_send(&mut self, to: NodeId, message: Message) {
        if !self.up.contains(&to) {
            return;
        }
        match message {
            Message::Proposer(ToProposer::Propose(propose)) => self.take(to, propose),
            Message::Learner(ToLearner::Forward(propose)) => self.take(to, propose),
            Message::Learner(ToLearner::Attach(Attach::Nonce(nonce))) => match self.machine.session_of(nonce)
            {
                Some(session) => {
                    self.attached.insert(to, session);
                    self.deliver(to, ToClient::Opened(Opened { nonce, session: Some(session) }));
                }
                None => drop(self.nonces.insert(to, nonce)),
            },
            Message::Learner(ToLearner::Attach(Attach::Session { session, pending })) => {
                if self.machine.sessions().contains(&session) {
                    self.attached.insert(to, session);
                    let replies = self.machine.cached_replies(session, &pending);
                    self.deliver(to, ToClient::Replies(replies));
                } else {
                    let state = AttachState::Ended;
                    self.deliver(to, ToClient::Attached { session: Some(session), state });
                }
            }
            Message::Learner(ToLearner::Read(reads)) => {
                for read in reads.iter() {
                    let outcome = ReadOutcome::Value(self.machine.record(read.key));
                    let reply = ReadReply { id: read.id, as_of: self.machine.as_of(), outcome };
                    self.deliver(to, ToClient::ReadReplies([reply].into_iter().collect()));
                }
            }
            // Learners with higher ids seem slower, so latency probes move the client.
            Message::Learner(ToLearner::Look(query)) if query.is_read_barrier() => {
                let NodeId::Learner(learner) = to else { panic!("{to} got {query:?}") };
                let page = RangePage { revision: Revision::ZERO, count: 0, found: Vec::new(), next: None };
                let reply = QueryReply { id: query.id, slot: Slot::ZERO, sight: QueryResult::Part(page) };
                self.inbox.push((self.now + ms(20 * u64::from(learner.0)), to, ToClient::Seen(reply)));
            }
            other => panic!("clients don't send {other:?}"),
        }
    }

    fn apply_one(&mut self) {
        let Some(batch) = self.queue.pop_front() else { return };
        let applied = self.machine.apply(batch.bytes());
        for opened in applied.opened {
            let waiting: Vec<_> = self
                .nonces
                .iter()
                .filter(|(_, nonce)| **nonce == opened.nonce)
                .map(|(node, _)| *node)
                .collect();
            for learner in waiting {
                self.nonces.remove(&learner);
                self.attached.insert(learner, opened.session.unwrap());
                self.deliver(learner, ToClient::Opened(opened.clone()));
            }
        }
        for reply in applied.replies {
            let heard: Vec<_> =
                self.attached.iter().filter(|(_, id)| **id == reply.session).map(|(node, _)| *node).collect();
            heard
                .into_iter()
                .for_each(|learner| self.deliver(learner, ToClient::Replies(vec![reply.clone()])));
        }
    }

    fn disturb(&mut self) {
        if self.chance(1) {
            self.leader = self.random.below(4) as u16;
        }
        if self.chance(1) && !self.queue.is_empty() {
            // A leader died with its queue.
            self.queue.truncate(self.queue.len() / 2);
        }
        if self.chance(1)
            && let Some(node) = self.up.iter().copied().nth(self.random.below(6) as usize)
        {
            self.lose(node);
        }
        if self.random.below(2_000) == 0
            && self.has_faults
            && let Some(session) = self.machine.sessions().first().copied()
        {
            self.machine.end(session);
        }
    }

    fn lose(&mut self, node: NodeId) {
        self.up.remove(&node);
        self.attached.remove(&node);
        self.nonces.remove(&node);
        self.inbox.retain(|(_, from, _)| *from != node);
        self.session.on_link_down(node, "lost".into(), self.now);
    }

    fn tick(&mut self) {
        self.now += ms(1);
        self.disturb();
        let late: Vec<_> = self.delayed.extract_if(.., |(until, _)| *until <= self.now).collect();
        self.queue.extend(late.into_iter().map(|(_, commands)| commands));
        for _ in 0..self.random.below(3) {
            self.apply_one();
        }
        let due: Vec<_> = self.inbox.extract_if(.., |(at, ..)| *at <= self.now).collect();
        for (_, from, message) in due {
            self.session.on_message(from, message, self.now);
        }
        self.session.step(self.now);
        for effect in self.session.take_effects() {
            match effect {
                Effect::Dial(node) if self.chance(20) => {
                    self.session.on_link_down(node, "refused".into(), self.now);
                }
                Effect::Dial(node) => {
                    self.up.insert(node);
                    self.session.on_link_up(node, self.now);
                }
                Effect::HangUp(node) => {
                    self.up.remove(&node);
                    self.attached.remove(&node);
                    self.nonces.remove(&node);
                    self.inbox.retain(|(_, from, _)| *from != node);
                }
                Effect::Send(to, message) => self.on_send(to, message),
                Effect::Ask(node) => self.session.on_keepalive_reply(node, self.now),
                Effect::Ended(request, ended) => {
                    self.ended_at.insert(request, self.now);
                    assert!(self.ended.insert(request, ended).is_none(), "call {request} ended twice");
                }
            }
        }
    }
}

/// Calls that ended as ok, failed and unknown.
type Counts = (usize, usize, usize);

/// S9: if all calls have the same deadline, the next command fences a call that ended as unknown.
/// Once that command is answered, the unknown call has happened before it, or never will.
fn check_fences(world: &World) {
    let position =
        |request: u32| world.machine.puts.iter().position(|put| *put == request.to_string().into_bytes());
    for (unknown, _) in world.ended.iter().filter(|(_, ended)| **ended == Err(CallError::Unknown)) {
        let Some(happened) = position(*unknown) else { continue };
        let later = world.begun.iter().filter(|(_, begun)| **begun >= world.ended_at[unknown]);
        for (request, _) in later.filter(|(request, _)| matches!(world.ended.get(request), Some(Ok(_)))) {
            let answered = position(*request).expect("it was acknowledged, and that is checked");
            assert!(
                happened < answered,
                "S9: unknown call {unknown} happened after the later call {request}"
            );
        }
    }
}

fn check_outcomes(world: &World) -> Counts {
    let mut counts = (0, 0, 0);
    for (request, ended) in &world.ended {
        if *request >= 1_000_000 {
            assert_ne!(*ended, Err(CallError::Unknown), "a read is never unknown");
            continue;
        }
        let happened =
            world.machine.puts.iter().filter(|value| **value == request.to_string().into_bytes()).count();
        match ended {
            Ok(_) => assert_eq!(happened, 1, "S9: call {request} was acknowledged"),
            Err(CallError::Failed(failure)) => assert_eq!(happened, 0, "call {request} failed: {failure}"),
            Err(CallError::Unknown) => assert!(happened <= 1, "S9: call {request} happened {happened} times"),
        }
        let count = match ended {
            Ok(_) => &mut counts.0,
            Err(CallError::Failed(_)) => &mut counts.1,
            Err(CallError::Unknown) => &mut counts.2,
        };
        *count += 1;
    }
    counts
}

fn run(seed: u64, uniform: bool) -> Counts {
    let mut world = World {
        random: Random::new(seed),
        machine: Machine::default(),
        session: Session::new(&cluster(), ms(1_500), Randomness { seed, nonce: u128::from(seed) << 64 }),
        now: ms(0),
        leader: 1,
        queue: VecDeque::new(),
        delayed: Vec::new(),
        up: BTreeSet::new(),
        attached: BTreeMap::new(),
        nonces: BTreeMap::new(),
        inbox: Vec::new(),
        ended: BTreeMap::new(),
        begun: BTreeMap::new(),
        ended_at: BTreeMap::new(),
        has_faults: true,
    };
    if seed % 3 == 2 {
        world.session.make_frugal(world.session.attached_learner());
    }
    // Every field, and every entry of any table, prints a comma.
    let entries = |world: &World| format!("{:?}", world.session).matches(',').count();
    let (mut calls, at_first) = (0, entries(&world));
    for _ in 0..6_000 {
        if world.random.below(40) == 0 {
            calls += 1;
            let put = Operation::Put { key: Bytes::from("k"), value: Bytes::from(calls.to_string()) };
            let deadline = world.now + ms(if uniform { 1_500 } else { world.random.below(3_000) });
            world.begun.insert(calls, world.now);
            world.session.call(calls, put, deadline);
        }
        if world.random.below(100) == 0 {
            let (request, deadline) = (1_000_000 + calls, world.now + ms(1_500));
            if !world.ended.contains_key(&request) {
                world.session.read(request, Bytes::from("other"), Consistency::Stale, deadline);
                calls += 1;
            }
        }
        world.tick();
    }
    // Queued messages may arrive after every call has ended.
    (0..4_000).for_each(|_| world.tick());
    let counts = check_outcomes(&world);
    if uniform {
        check_fences(&world);
    }
    // Without faults, calls succeed.
    world.has_faults = false;
    world.leader = 2;
    for request in [u32::MAX - 1, u32::MAX] {
        let (deadline, value) = (world.now + ms(1_500), Bytes::from("last"));
        world.session.call(request, Operation::Put { key: Bytes::from("k"), value }, deadline);
        (0..1_600).for_each(|_| world.tick());
    }
    // The first call may have found that its session had ended.
    assert!(matches!(world.ended.get(&u32::MAX), Some(Ok(_))), "{:?}", world.ended.get(&u32::MAX));

    assert!(entries(&world) < at_first + 120, "I14: no call is in flight, but it keeps {:?}", world.session);
    counts
}

#[test]
fn s9_each_outcome_is_true_whatever_is_lost_repeated_or_late() {
    let given = std::env::var("SYNOD_CLIENT_SEED").ok().and_then(|seed| seed.parse().ok());
    let mut total = (0, 0, 0);
    for seed in given.map_or(1..=100, |seed: u64| seed..=seed) {
        println!("replay with SYNOD_CLIENT_SEED={seed}");
        let counts = run(seed, seed % 2 == 0);
        total = (total.0 + counts.0, total.1 + counts.1, total.2 + counts.2);
    }
    assert!(
        given.is_some() || (total.0 > 1_000 && total.1 > 10 && total.2 > 10),
        "nothing was tested: {total:?}"
    );
}

#[test]
fn this_tests_batches_have_the_wire_format() {
    let mut batch = BatchBuilder::default();
    batch.push(&Command::Open { nonce: 3 });
    let mut machine = Machine::default();
    let opened = machine.apply(batch.finish().0.bytes()).opened;
    assert_eq!(opened[0].session, machine.session_of(3));
}

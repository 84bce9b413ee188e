//! The flight recorder: what this process has said and heard lately, for viewers who ask.
//!
//! Always on, so that whoever comes after a failure still sees it. Its two rings are of fixed size:
//! one for work on slots, which under load lasts for seconds, and one for rarer events, which lasts
//! for hours. So load never washes an election away. What each message says, and how long it is
//! kept, [`Brief`] knows. Keys and values never come here. The clock is read once a batch, and once
//! more around its sync; nothing is allocated for a message. A process that halts ends at once, so
//! its last words are in its log alone.

use std::collections::VecDeque;

use synod_protocol::brief::{Brief, Briefed, Retention};
use synod_protocol::events::{AskEvents, Counts, Events, Health, MOST_EVENTS, Noted, What};
use synod_protocol::{NodeId, Slot};
use tokio::time::{Duration, Instant};

/// Latest events about slots that are kept.
const WORK: usize = 8_192;
/// Latest rarer events that are kept.
const RARE: usize = 1_024;
/// Among so many latest rare events, one that only repeats itself is looked for.
const REPEATED: usize = 16;
/// Slots whose way to being chosen is timed at once, at most.
const TIMED: usize = 4_096;

/// What this process remembers of its latest work.
#[derive(Debug)]
pub(crate) struct Recorder {
    /// Drawn when the process started.
    life: u64,
    /// When its clock began.
    pub(crate) start: Instant,
    /// The time of the batch that is handled.
    now_us: u64,
    /// How long the disk took to sync the records of this batch.
    sync_us: u32,
    /// Number of the latest event.
    seq: u64,
    work: VecDeque<Noted>,
    rare: VecDeque<Noted>,
    counts: Counts,
    /// Slots that aren't chosen yet, and when this leader first asked for votes on them.
    open: VecDeque<(Slot, u64)>,
}

impl Recorder {
    pub(crate) fn new() -> Recorder {
        Recorder {
            life: rand::random(),
            start: Instant::now(),
            now_us: 0,
            sync_us: 0,
            seq: 0,
            work: VecDeque::with_capacity(WORK),
            rare: VecDeque::with_capacity(RARE),
            counts: Counts::default(),
            open: VecDeque::new(),
        }
    }

    /// A batch of messages begins.
    pub(crate) fn begin(&mut self, now: Duration) {
        (self.now_us, self.sync_us) = (now.as_micros() as u64, 0);
    }

    /// The batch is released. If it had records, their sync began at `synced_from`.
    pub(crate) fn release(&mut self, now: Duration, synced_from: Option<Duration>) {
        let now_us = now.as_micros() as u64;
        self.counts.turns.note(now_us - self.now_us);
        self.now_us = now_us;
        let took_us = synced_from.map_or(0, |from| (now - from).as_micros().max(1) as u64);
        if took_us > 0 {
            self.counts.synced.note(took_us);
        }
        self.sync_us = u32::try_from(took_us).unwrap_or(u32::MAX);
    }

    /// A message came.
    pub(crate) fn received(&mut self, from: NodeId, message: &impl Briefed) {
        message.brief(&mut |brief| self.note_message(from, What::Received(brief), brief));
    }

    /// A message is on its way.
    pub(crate) fn sent(&mut self, to: NodeId, message: &impl Briefed) {
        message.brief(&mut |brief| {
            self.count(&brief);
            self.note_message(to, What::Sent(brief), brief);
        });
    }

    /// A connection came up, or has ended. Clients come and go: theirs aren't noted.
    pub(crate) fn linked(&mut self, peer: NodeId, is_up: bool) {
        if !matches!(peer, NodeId::Client(_)) {
            self.note_rare(peer, if is_up { What::Connected } else { What::Disconnected });
        }
    }

    /// What was done since the start.
    pub(crate) fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Answers a viewer.
    pub(crate) fn tell(&self, ask: &AskEvents) -> Events {
        let [mut work, mut rare] = [&self.work, &self.rare].map(|ring| {
            let from = ring.partition_point(|event| event.seq <= ask.after);
            ring.range(from..).peekable()
        });
        let left = (work.len() + rare.len()) as u64;
        let overwritten = self.seq.saturating_sub(ask.after).saturating_sub(left);
        let in_order = std::iter::from_fn(|| {
            let is_rare_next =
                rare.peek().is_some_and(|rare| work.peek().is_none_or(|work| rare.seq < work.seq));
            if is_rare_next { rare.next() } else { work.next() }
        });
        let (mut events, mut upto) = (Vec::new(), self.seq);
        // Commands name no slot. Those that came last before a slot was opened are told with it.
        let mut commands = None;
        for event in in_order {
            if !is_wanted(ask, event) {
                if matches!(event.what, What::Received(Brief::Propose | Brief::Forward)) {
                    commands = Some(event);
                }
                continue;
            }
            if events.len() + 2 > MOST_EVENTS {
                break;
            }
            if matches!(event.what, What::Sent(Brief::Accept { .. })) {
                events.extend(commands.take());
            }
            events.push(*event);
            upto = event.seq;
        }
        if events.len() + 2 <= MOST_EVENTS {
            upto = self.seq;
        }
        let (life, now_us, counts) =
            (self.life, self.start.elapsed().as_micros() as u64, self.counts.clone());
        Events { life, now_us, events, upto, overwritten, counts, health: Health::default() }
    }

    fn note_message(&mut self, peer: NodeId, what: What, brief: Brief) {
        match brief.kept() {
            Retention::Never => {}
            Retention::AsWork => self.note_work(peer, what),
            Retention::AsRare => self.note_rare(peer, what),
        }
    }

    fn note_work(&mut self, peer: NodeId, what: What) {
        if let Some(last) = self.work.back_mut()
            && last.at_us == self.now_us
            && let (NodeId::Client(_), NodeId::Client(_)) = (last.peer, peer)
            && let (What::Sent(said), What::Sent(next)) | (What::Received(said), What::Received(next)) =
                (&mut last.what, &what)
            && said.join(next)
        {
            return;
        }
        let event = self.event(peer, what);
        push(&mut self.work, WORK, event);
    }

    /// Notes a rare event, unless the same was the latest of that peer: a full disk is told again
    /// and again.
    fn note_rare(&mut self, peer: NodeId, what: What) {
        let latest = self.rare.iter().rev().take(REPEATED).find(|event| event.peer == peer);
        if latest.is_none_or(|event| event.what != what) {
            let event = self.event(peer, what);
            push(&mut self.rare, RARE, event);
        }
    }

    fn event(&mut self, peer: NodeId, what: What) -> Noted {
        self.seq += 1;
        Noted { seq: self.seq, at_us: self.now_us, sync_us: self.sync_us, peer, what }
    }

    /// Counts what this process sends: answers, and how soon slots are chosen.
    fn count(&mut self, brief: &Brief) {
        if let Brief::Replies { count, .. } = brief {
            self.counts.writes += u64::from(*count);
        } else if let Brief::ReadReplies { count } = brief {
            self.counts.reads += u64::from(*count);
        } else if let Brief::Accept { slots, .. } = brief {
            // Each acceptor is asked, and late ones again: the first time counts.
            let first = self.open.back().map_or(slots.first, |(last, _)| slots.first.max(last.next()));
            for slot in (first.0..=slots.last.0).map(Slot) {
                push(&mut self.open, TIMED, (slot, self.now_us));
            }
        } else if let Brief::Chosen { slots, .. } = brief {
            while let Some((_, asked_us)) = self.open.front().filter(|(slot, _)| *slot <= slots.last) {
                self.counts.chosen.note(self.now_us - asked_us);
                self.open.pop_front();
            }
        } else if let Brief::Prepare { .. } = brief {
            // It doesn't lead any more. Somebody else may have got these slots chosen.
            self.open.clear();
        }
    }
}

fn is_wanted(ask: &AskEvents, event: &Noted) -> bool {
    let brief = event.what.brief();
    match brief.and_then(Brief::slots) {
        Some(slots) => ask.wants(slots),
        None => {
            ask.wants_all()
                || ask.slot.is_none() && brief.is_none_or(|brief| brief.kept() == Retention::AsRare)
        }
    }
}

/// Adds to a ring that holds `most`: the oldest makes room.
fn push<T>(ring: &mut VecDeque<T>, most: usize, item: T) {
    if ring.len() == most {
        ring.pop_front();
    }
    ring.push_back(item);
}

#[cfg(test)]
mod tests {
    use synod_protocol::command::{Outcome, Reply, SessionId};
    use synod_protocol::message::{
        Accept, Accepted, Chosen, Message, Propose, ToAcceptor, ToClient, ToLearner, ToProposer,
    };
    use synod_protocol::value::Entry;
    use synod_protocol::{
        AcceptorId, Ballot, ClientId, DiskAt, DiskId, LearnerId, ProposerId, Revision, SlotRange, Value,
    };

    use super::*;

    const A1: NodeId = NodeId::Acceptor(AcceptorId(1));
    const L1: NodeId = NodeId::Learner(LearnerId(1));

    fn ballot() -> Ballot {
        Ballot { round: 3, proposer: ProposerId(1), life: 4 }
    }

    fn accept(slot: u64) -> Message {
        let entries = vec![Entry { slot: Slot(slot), value: Value::NOOP }];
        let accept = Accept { ballot: ballot(), chosen: Slot::ZERO, floor: Slot::FIRST, entries };
        Message::Acceptor(ToAcceptor::Accept(accept))
    }

    fn accepted(slot: u64) -> ToProposer {
        let slots = vec![SlotRange { first: Slot(slot), last: Slot(slot) }];
        let disk = DiskAt { id: DiskId(1), position: 2 };
        let (held, floor) = (Slot::ZERO, Slot::FIRST);
        ToProposer::Accepted(Accepted {
            ballot: ballot(),
            disk,
            slots,
            held,
            floor,
            room_bytes: 9,
            known: (1, Ballot::NONE),
        })
    }

    fn chosen(slot: u64) -> Message {
        let (prefix, first, values) = (Slot(slot), Slot(slot), vec![Value::NOOP]);
        let (ballot, withheld_bytes, room_bytes) = (ballot(), 0, 9);
        Message::Learner(ToLearner::Chosen(Chosen {
            ballot,
            prefix,
            first,
            values,
            withheld_bytes,
            room_bytes,
        }))
    }

    fn propose() -> ToProposer {
        ToProposer::Propose(Propose { tag: 1, commands: Value::NOOP })
    }

    fn replies(slots: &[u64]) -> Message {
        let session = SessionId { slot: Slot(1), position: 0 };
        let outcome = Outcome::Put { revision: Revision(1) };
        let reply = |slot: &u64| Reply { session, sequence: 1, slot: Slot(*slot), outcome };
        Message::Client(ToClient::Replies(slots.iter().map(reply).collect()))
    }

    fn client(id: u64) -> NodeId {
        ClientId(id).into()
    }

    /// Asks until everything was told.
    fn all(recorder: &Recorder, mut ask: AskEvents) -> Vec<Noted> {
        let mut events = Vec::new();
        loop {
            let told = recorder.tell(&ask);
            assert!(told.events.len() <= MOST_EVENTS);
            if told.upto == ask.after {
                return events;
            }
            ask.after = told.upto;
            events.extend(told.events);
        }
    }

    #[test]
    fn load_washes_no_election_away_and_a_viewer_hears_what_it_missed() {
        let mut recorder = Recorder::new();
        recorder.received(client(1), &ToAcceptor::Prepare { ballot: ballot(), after: Slot::ZERO });
        recorder.linked(client(1), true);
        let slots = 3 * WORK as u64;
        (1..=slots).for_each(|slot| recorder.sent(A1, &accept(slot)));
        let first = recorder.tell(&AskEvents::default());
        assert_eq!((first.overwritten, first.events.len()), (slots - WORK as u64, MOST_EVENTS - 1));
        let events = all(&recorder, AskEvents::default());
        assert!(matches!(events[0].what, What::Received(Brief::Prepare { .. })), "{:?}", events[0]);
        assert_eq!(events.len(), 1 + WORK);
        assert!(events.is_sorted_by_key(|event| event.seq));
        let every = AskEvents { every: 1_024, ..AskEvents::default() };
        assert_eq!(all(&recorder, every).len(), 1 + WORK / 1_024);
    }

    #[test]
    fn many_clients_at_once_are_one_event_and_are_told_with_their_slot() {
        let mut recorder = Recorder::new();
        (1..=1_000).for_each(|id| recorder.received(client(id), &propose()));
        recorder.sent(A1, &accept(7));
        recorder.received(A1, &accepted(7));
        (1..=1_000).for_each(|id| recorder.received(client(id), &propose()));
        recorder.sent(A1, &accept(8));
        let ask = AskEvents { slot: Some(Slot(7)), ..AskEvents::default() };
        let whats: Vec<What> = all(&recorder, ask).iter().map(|event| event.what).collect();
        let slots = SlotRange { first: Slot(7), last: Slot(7) };
        let [asked, voted] =
            [Brief::Accept { ballot: ballot(), slots }, Brief::Accepted { ballot: ballot(), slots }];
        assert_eq!(whats, [What::Received(Brief::Propose), What::Sent(asked), What::Received(voted)]);
        assert_eq!(recorder.seq, 5);
        (1..=1_000).for_each(|id| recorder.sent(client(id), &replies(&[7 + id % 2])));
        let told = recorder.tell(&AskEvents { after: 5, ..AskEvents::default() });
        let slots = SlotRange { first: Slot(7), last: Slot(8) };
        assert_eq!(told.events[0].what, What::Sent(Brief::Replies { count: 1_000, slots }));
        assert_eq!((told.events.len(), told.counts.writes), (1, 1_000));
    }

    #[test]
    fn a_slot_is_timed_from_the_first_request_until_it_is_told_to_be_chosen() {
        let mut recorder = Recorder::new();
        let moments = [10, 14, 20].map(Duration::from_millis);
        recorder.release(moments[0], None);
        recorder.sent(A1, &accept(7));
        recorder.release(moments[1], None);
        [accept(7), accept(8)].iter().for_each(|message| recorder.sent(A1, message));
        recorder.release(moments[2], Some(moments[1]));
        [chosen(7), chosen(7), chosen(8)].iter().for_each(|message| recorder.sent(L1, message));
        let told = recorder.tell(&AskEvents::default());
        assert_eq!(told.counts.chosen.count(), 2);
        let within = |share| told.counts.chosen.within_us(share).unwrap();
        assert!((6_000..7_500).contains(&within(0.5)) && (10_000..12_500).contains(&within(1.0)));
        let last = told.events.last().unwrap();
        assert_eq!((last.at_us, last.sync_us), (20_000, 6_000));
    }

    #[test]
    fn a_full_disk_that_is_told_again_and_again_is_one_event() {
        let mut recorder = Recorder::new();
        let ToProposer::Accepted(accepted) = accepted(7) else { unreachable!() };
        let full = ToProposer::Accepted(Accepted { room_bytes: 0, slots: Vec::new(), ..accepted });
        for _ in 0..100 {
            recorder.received(A1, &full);
            recorder.received(NodeId::Acceptor(AcceptorId(2)), &full);
        }
        assert_eq!(recorder.rare.len(), 2);
        recorder.linked(A1, false);
        recorder.linked(A1, true);
        recorder.received(A1, &full);
        assert_eq!(recorder.rare.len(), 5);
    }
}

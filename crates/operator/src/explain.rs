//! The way of one slot through all processes: who said what to whom, when, and how long disks took.
//!
//! Each process tells what its flight recorder has of the slot ([`synod_protocol::events`]). What
//! one process sent is found again where it arrived, by ballot and slot. Clocks are trusted only
//! within a process; `clocks` finds how far they are apart. So every message arrives after it was
//! sent, whatever the clocks show. A message that was sent several times counts from its first
//! sending.

mod clocks;
mod minute;
mod text;

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;
use serde::{Serialize, Serializer};
use synod_protocol::brief::Brief;
use synod_protocol::events::{AskEvents, MOST_EVENTS, Noted, What};
use synod_protocol::sentences::said;
use synod_protocol::{Ballot, ClientId, Cluster, NodeId, Slot, SlotRange};
use tokio::time::Instant;

use crate::ask::{self, AskError};
use clocks::{Clocks, Moment};
pub use minute::{Gone, MINUTE_US, Minute, Passed, minute};

/// How long one process may take to be reached, and then for each answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Looks at each clock: the quickest answer tells the most.
const GLANCES: usize = 5;
/// Stands for whoever asked: connections of clients have random names.
const CLIENT: NodeId = NodeId::Client(ClientId(1));

/// The way of one slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Journey {
    /// The slot.
    pub slot: Slot,
    /// What happened, in order.
    pub steps: Vec<Step>,
    /// Processes that didn't answer: what only they know is missing.
    #[serde(serialize_with = "names")]
    pub silent: Vec<NodeId>,
}

/// Something that took its time. Times are microseconds since the first step began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum Step {
    /// A message. One that was lost has no arrival; nor has one whose receiver didn't answer, or
    /// has forgotten it. The same holds for the sending.
    Message {
        /// Who sent it.
        #[serde(serialize_with = "name")]
        from: NodeId,
        /// Who received it.
        #[serde(serialize_with = "name")]
        to: NodeId,
        /// What it says.
        brief: Brief,
        /// The same as a sentence.
        what: String,
        /// Why it is so.
        why: String,
        /// When it left.
        sent_us: Option<u64>,
        /// When it arrived.
        arrived_us: Option<u64>,
    },
    /// A process waited for its disk: nobody may hear of a vote that isn't durable.
    Disk {
        /// Whose disk.
        #[serde(serialize_with = "name")]
        who: NodeId,
        /// When it began to write.
        from_us: u64,
        /// When everything was synced.
        to_us: u64,
    },
}

/// Why there is no journey.
#[derive(Debug, thiserror::Error)]
pub enum JourneyError {
    /// No process answered; the last reason.
    #[error("no process answered; is the cluster up? `synod status` tells")]
    Silent(#[source] AskError),
    /// None that answered remembers the slot.
    #[error(
        "no process remembers slot {0}: each keeps only its latest work, under load that of a few seconds. Take a newer slot \
         (`synod status` tells the latest), or use `synod put --explain`"
    )]
    Forgotten(Slot),
}

/// What one process tells of a slot.
#[derive(Clone, Debug)]
struct Account {
    node: NodeId,
    events: Vec<Noted>,
    glances: Vec<Glance>,
}

/// One look at another clock.
#[derive(Clone, Copy, Debug)]
struct Glance {
    /// Our clock before the question.
    asked_us: u64,
    /// What the other clock showed.
    shown_us: u64,
    /// Our clock after the answer.
    answered_us: u64,
}

/// A message, as sender and receiver tell it, each on its own clock.
#[derive(Clone, Copy, Debug)]
struct Letter {
    from: NodeId,
    to: NodeId,
    brief: Brief,
    sent: Option<Moment>,
    /// How long the sender's disk took before, for a vote.
    sync_us: u64,
    arrived: Option<Moment>,
}

/// The clock of whoever asks for a journey.
#[derive(Clone, Copy, Debug)]
pub struct Watch(Instant);

impl Watch {
    /// Starts it.
    pub fn start() -> Watch {
        Watch(Instant::now())
    }

    /// What it shows, in microseconds.
    pub fn us(self) -> u64 {
        self.0.elapsed().as_micros() as u64
    }
}

/// Asks every process what it knows of `slot`. A client that was answered from this slot tells when
/// that was, on `watch`.
pub async fn journey(
    cluster: &Cluster,
    slot: Slot,
    watch: Watch,
    answered_us: Option<u64>,
) -> Result<Journey, JourneyError> {
    let ask = AskEvents { slot: Some(slot), ..AskEvents::default() };
    let (accounts, silent) = accounts(cluster, ask, watch).await?;
    let steps = steps(slot, &accounts, answered_us, cluster.quorums.phase2());
    if steps.is_empty() {
        return Err(JourneyError::Forgotten(slot));
    }
    Ok(Journey { slot, steps, silent })
}

/// What all processes tell, and which of them didn't answer.
async fn accounts(
    cluster: &Cluster,
    ask: AskEvents,
    watch: Watch,
) -> Result<(Vec<Account>, Vec<NodeId>), JourneyError> {
    let nodes = cluster.nodes().chain(cluster.observers());
    let asked = nodes.map(|(node, _)| async move { (node, account(cluster, node, ask, watch).await) });
    let (mut accounts, mut silent, mut trouble) = (Vec::new(), Vec::new(), None);
    for (node, answer) in join_all(asked).await {
        match answer {
            Ok(account) => accounts.push(account),
            Err(error) => {
                silent.push(node);
                trouble = Some(error);
            }
        }
    }
    match trouble {
        Some(error) if accounts.is_empty() => Err(JourneyError::Silent(error)),
        Some(_) | None => Ok((accounts, silent)),
    }
}

async fn account(
    cluster: &Cluster,
    node: NodeId,
    mut ask: AskEvents,
    watch: Watch,
) -> Result<Account, AskError> {
    let mut conversation = ask::begin(cluster, node, TIMEOUT).await?;
    let mut events = Vec::new();
    loop {
        let told = conversation.events(ask).await?;
        // An answer with room left holds everything up to now.
        let is_last = told.events.len() + 2 <= MOST_EVENTS;
        events.extend(told.events);
        if is_last {
            break;
        }
        ask.after = told.upto;
    }
    let mut glances = Vec::new();
    for _ in 0..GLANCES {
        let asked_us = watch.us();
        let nothing = AskEvents { after: u64::MAX, ..AskEvents::default() };
        let shown_us = conversation.events(nothing).await?.now_us;
        glances.push(Glance { asked_us, shown_us, answered_us: watch.us() });
    }
    Ok(Account { node, events, glances })
}

/// Puts what all processes tell in order. A quorum has `quorum` votes.
fn steps(slot: Slot, accounts: &[Account], answered_us: Option<u64>, quorum: usize) -> Vec<Step> {
    // The last clock is that of whoever asks.
    let own = accounts.len();
    let mut letters = letters(slot, accounts);
    let mut replies = letters.iter_mut().filter(|letter| matches!(letter.brief, Brief::Replies { .. }));
    // If several learners have answered clients, nobody knows whose answer it was.
    if let (Some(reply), None) = (replies.next(), replies.next()) {
        reply.arrived = answered_us.map(|us| Moment { clock: own, us });
    }
    let mut clocks = clocks(&letters, accounts);
    votes_come_first(&letters, &mut clocks, quorum);
    told(&letters, &clocks.corrections())
}

/// What messages, and looks at the clocks, tell of how far they are apart. The last clock is that
/// of whoever asks.
fn clocks(letters: &[Letter], accounts: &[Account]) -> Clocks {
    let own = accounts.len();
    let mut clocks = Clocks::new(own + 1);
    for Letter { sent, arrived, .. } in letters {
        if let (Some(sent), Some(arrived)) = (sent, arrived) {
            clocks.order(*sent, *arrived);
        }
    }
    for (clock, account) in accounts.iter().enumerate() {
        for Glance { asked_us, shown_us, answered_us } in &account.glances {
            let shown = Moment { clock, us: *shown_us };
            clocks.order(Moment { clock: own, us: *asked_us }, shown);
            clocks.order(shown, Moment { clock: own, us: *answered_us });
        }
    }
    clocks
}

/// Each message about the slot, once.
fn letters(slot: Slot, accounts: &[Account]) -> Vec<Letter> {
    let mut letters: Vec<Letter> = Vec::new();
    for (clock, Account { node, events, .. }) in accounts.iter().enumerate() {
        let first_accept =
            events.iter().position(|event| matches!(event.what, What::Sent(Brief::Accept { .. })));
        let commands = events[..first_accept.unwrap_or(0)].iter().rposition(names_no_slot);
        for (place, event) in events.iter().enumerate() {
            // Commands name no slot. The last ones before the first Accept are in it.
            if names_no_slot(event) && commands != Some(place) {
                continue;
            }
            note(&mut letters, (*node, clock), event, |brief| only(slot, brief));
        }
    }
    without_later_commands(letters)
}

/// Adds what a process tells of a message to what the other one tells of it.
fn note(
    letters: &mut Vec<Letter>,
    (node, clock): (NodeId, usize),
    event: &Noted,
    about: impl Fn(Brief) -> Brief,
) {
    let peer = if let NodeId::Client(_) = event.peer { CLIENT } else { event.peer };
    let (from, to, brief, is_sent) = match event.what {
        What::Sent(brief) => (node, peer, about(brief), true),
        What::Received(brief) => (peer, node, about(brief), false),
        What::Connected | What::Disconnected => return,
    };
    let known = letters.iter().position(|it| (it.from, it.to, it.brief) == (from, to, brief));
    let at = known.unwrap_or_else(|| {
        letters.push(Letter { from, to, brief, sent: None, sync_us: 0, arrived: None });
        letters.len() - 1
    });
    let moment = Moment { clock, us: event.at_us };
    let letter = &mut letters[at];
    if !is_sent {
        letter.arrived.get_or_insert(moment);
    } else if letter.sent.is_none() {
        letter.sent = Some(moment);
        let is_vote = matches!(brief, Brief::Accepted { .. });
        letter.sync_us = if is_vote { event.sync_us.into() } else { 0 };
    }
}

fn names_no_slot(event: &Noted) -> bool {
    event.what.brief().is_some_and(|brief| brief.slots().is_none())
}

/// A later leader proposes the slot again as it found it: no commands of its own are in it.
fn without_later_commands(mut letters: Vec<Letter>) -> Vec<Letter> {
    let ballots = letters.iter().filter_map(|letter| match letter.brief {
        Brief::Accept { ballot, .. } => Some((ballot, letter.from)),
        _ => None,
    });
    let first = ballots.min().map(|(_, leader)| leader);
    letters.retain(|letter| letter.brief.slots().is_some() || Some(letter.to) == first);
    letters
}

/// What a message says of this slot alone.
fn only(slot: Slot, brief: Brief) -> Brief {
    let slots = SlotRange { first: slot, last: slot };
    match brief {
        Brief::Accept { ballot, .. } => Brief::Accept { ballot, slots },
        Brief::Accepted { ballot, .. } => Brief::Accepted { ballot, slots },
        Brief::Chosen { ballot, .. } => Brief::Chosen { ballot, slots },
        Brief::Fetch { .. } => Brief::Fetch { first: slot, last: slot },
        Brief::Fetched { .. } => Brief::Fetched { slots: Some(slots) },
        Brief::Replies { .. } => Brief::Replies { count: 1, slots },
        other => other,
    }
}

/// A slot is chosen only after a quorum has voted. If the leader can't tell when that was, because
/// it is dead, this still puts the votes first.
fn votes_come_first(letters: &[Letter], clocks: &mut Clocks, quorum: usize) {
    let vote = |letter: &Letter, chosen_at: Ballot| match letter.brief {
        Brief::Accepted { ballot, .. } if ballot == chosen_at => letter.sent,
        _ => None,
    };
    for letter in letters {
        let Brief::Chosen { ballot, .. } = letter.brief else { continue };
        let (None, Some(chosen)) = (letter.sent, letter.arrived) else { continue };
        let mut votes: Vec<Moment> = letters.iter().filter_map(|letter| vote(letter, ballot)).collect();
        votes.sort_by_key(|vote| Reverse(clocks.most_between(*vote, chosen)));
        votes.into_iter().take(quorum).for_each(|vote| clocks.order(vote, chosen));
    }
}

/// The steps, on one clock that begins with the first of them.
fn told(letters: &[Letter], corrections: &[i64]) -> Vec<Step> {
    let at = |moment: Option<Moment>| moment.map(|moment| moment.corrected(corrections));
    let begin = |letter: &Letter| {
        let sent = at(letter.sent).map(|us| us - letter.sync_us as i64);
        sent.into_iter().chain(at(letter.arrived)).min()
    };
    let start = letters.iter().filter_map(begin).min().unwrap_or(0);
    let since = |us: i64| (us - start) as u64;
    let mut steps = Vec::new();
    for letter in letters {
        let Letter { from, to, brief, sync_us, .. } = *letter;
        let sent_us = at(letter.sent).map(since);
        if let Some(to_us) = sent_us.filter(|_| sync_us > 0) {
            steps.push(Step::Disk { who: from, from_us: to_us - sync_us, to_us });
        }
        let arrived_us = at(letter.arrived).map(|us| since(us).max(sent_us.unwrap_or(0)));
        let said = said(from, to, brief, "");
        steps.push(Step::Message { from, to, brief, what: said.what, why: said.why, sent_us, arrived_us });
    }
    steps.sort_by_key(Step::span_us);
    steps
}

impl Step {
    /// When it began and ended, as far as that is known.
    pub fn span_us(&self) -> (u64, u64) {
        match self {
            Step::Disk { from_us, to_us, .. } => (*from_us, *to_us),
            Step::Message { sent_us, arrived_us, .. } => {
                let known = sent_us.or(*arrived_us).unwrap_or(0);
                (known, arrived_us.unwrap_or(known))
            }
        }
    }
}

fn name<S: Serializer>(node: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(node)
}

fn names<S: Serializer>(nodes: &[NodeId], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(nodes.iter().map(ToString::to_string))
}

#[cfg(test)]
mod tests;

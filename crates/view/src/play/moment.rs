//! A moment: one move or several, and the sentence that tells it.

use synod_protocol::brief::Brief;
use synod_protocol::message::{Consistency, Message, NotTaken, ToClient};
use synod_protocol::sentences::Said;
use synod_protocol::{Ballot, NodeId};

use super::moves::{Delivery, Move};
use super::stage::{Fate, Letter, Stage};
use super::telling::Delivered;

/// Between two moves of one moment.
const STEP: f64 = 0.28;

/// What a moment means for the whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mark {
    Plain,
    /// Something was lost, refused or killed.
    Trouble,
    /// Somebody begins a ballot, or leads.
    Ballot,
    /// Something is chosen, or known to be.
    Chosen,
    /// A rule of Paxos is broken.
    Broken,
}

/// One moment in words.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub(crate) struct Moment {
    pub(crate) who: String,
    pub(crate) what: String,
    pub(crate) why: String,
    pub(crate) mark: Mark,
    /// The ballot that it is about, if that is what the mark says.
    pub(crate) ballot: Option<String>,
}

impl Moment {
    pub(crate) fn new(who: NodeId, mark: Mark, said: Said) -> Moment {
        Moment { who: who.to_string(), what: said.what, why: said.why, mark, ballot: None }
    }

    pub(super) fn at(self, ballot: Ballot) -> Moment {
        Moment { ballot: Some(ballot.to_string()), ..self }
    }
}

/// Names in a row: `a1`, `a1 and a2`, `a1, a2 and a3`.
pub(crate) fn names(nodes: impl IntoIterator<Item = NodeId>) -> String {
    in_a_row(nodes.into_iter().map(|node| node.to_string()).collect())
}

pub(crate) fn in_a_row(mut names: Vec<String>) -> String {
    match names.pop() {
        Some(last) if names.is_empty() => last,
        Some(last) => format!("{} and {last}", names.join(", ")),
        None => "nobody".to_string(),
    }
}

/// `1 vote`, `2 votes`.
pub(crate) fn count(number: usize, what: &str) -> String {
    if number == 1 { format!("1 {what}") } else { format!("{number} {what}s") }
}

/// Several moves at once are told by what weighs most. If the same happens to several, it is told
/// once.
fn together(mut told: Vec<Moment>) -> Option<Moment> {
    let is_loss = |moment: &Moment| moment.what.ends_with(" is lost.");
    let lost = told.iter().filter(|moment| is_loss(moment)).count();
    if lost > 0 && told.len() > 1 {
        let loss = format!("{} {} lost.", count(lost, "message"), if lost == 1 { "is" } else { "are" });
        let first = told[0].clone();
        told.retain(|moment| !is_loss(moment));
        return Some(match together(told) {
            Some(rest) => Moment { what: format!("{} {loss}", rest.what), ..rest },
            None => Moment { what: loss, ..first },
        });
    }
    for (one, several) in [("promises ", "promise "), ("is killed.", "are killed."), ("starts ", "start ")] {
        let does = |moment: &Moment| {
            let rest = moment.what.strip_prefix(&moment.who)?.strip_prefix(' ')?;
            rest.strip_prefix(one).map(str::to_string)
        };
        if let [first, _, ..] = told.as_slice()
            && let Some(rest) = does(first)
            && !rest.contains(" tells ")
            && told.iter().all(|moment| does(moment).as_ref() == Some(&rest))
        {
            let who = in_a_row(told.iter().map(|moment| moment.who.clone()).collect());
            return Some(Moment { what: format!("{who} {several}{rest}"), ..told.swap_remove(0) });
        }
    }
    let heaviest = told.iter().map(|moment| moment.mark).max()?;
    let at = told.iter().rposition(|moment| moment.mark == heaviest)?;
    Some(told.swap_remove(at))
}

impl Stage {
    /// Plays the moves of one moment. The error says what is wrong with a move; then the stage is
    /// of no use any more.
    pub(crate) fn play(&mut self, moment: &str) -> Result<Moment, String> {
        self.at += 1.0;
        self.played.push(moment.to_string());
        let (start, was_broken) = (self.at, self.broken.is_some());
        let mut told: Vec<Moment> = Vec::new();
        for text in moment.split_whitespace() {
            let next: Move = text.parse().map_err(|error: super::moves::NoMove| error.to_string())?;
            told.push(self.happen(&next).map_err(|why| format!("`{text}` can't happen now: {why}"))?);
            self.at += STEP;
        }
        self.at = self.at.max(start + STEP) - STEP;
        let told = together(told).ok_or("a moment needs a move")?;
        Ok(match self.broken.clone().filter(|_| !was_broken) {
            Some(why) => Moment {
                what: format!("{} votes, and agreement is broken.", told.who),
                why,
                mark: Mark::Broken,
                ..told
            },
            None => told,
        })
    }

    /// Plays moments, one after the other.
    pub(super) fn play_all(&mut self, moments: &[String]) -> Result<Vec<Moment>, String> {
        let play =
            |moment: &String| self.play(moment).map_err(|why| format!("moment {}: {why}", self.played.len()));
        moments.iter().map(play).collect()
    }

    pub(super) fn happen(&mut self, next: &Move) -> Result<Moment, String> {
        if let Some(stranger) = self.stranger(next) {
            return Err(format!("there is no {stranger} here"));
        }
        match next {
            Move::Deliver { from, to, number, delivery } => self.deliver(*from, *to, *number, *delivery),
            Move::Kill(node) => self.on_kill(*node),
            Move::Start(node) => self.on_start(*node),
            Move::Pause(node) | Move::Resume(node) => self.on_pause(*node, matches!(next, Move::Pause(_))),
            Move::Wipe(_) | Move::Replace(_) if self.cast.two_phase => {
                Err("participants keep their disks".into())
            }
            Move::Wipe(acceptor) => Ok(self.on_wipe(*acceptor)),
            Move::Replace(acceptor) => self.on_replace(*acceptor),
            Move::Wait(node) => self.on_wait(*node),
            Move::Cut(one, other) => self.on_cut(*one, *other),
            Move::Mend(one, other) => self.on_mend(*one, *other),
            Move::Put(client, value) => Ok(self.on_put(*client, value)),
            Move::Read(client, learner) => {
                self.on_read(*client, (*learner).into(), Consistency::Linearizable)
            }
            Move::Peek(client, learner) => self.on_read(*client, (*learner).into(), Consistency::Stale),
        }
    }

    /// Somebody whom the move names and who isn't on the stage.
    pub(super) fn stranger(&self, next: &Move) -> Option<NodeId> {
        let named: Vec<NodeId> = match next {
            Move::Deliver { from, to, .. } | Move::Cut(from, to) | Move::Mend(from, to) => vec![*from, *to],
            Move::Kill(node)
            | Move::Start(node)
            | Move::Pause(node)
            | Move::Resume(node)
            | Move::Wait(node) => {
                vec![*node]
            }
            Move::Wipe(acceptor) | Move::Replace(acceptor) => vec![(*acceptor).into()],
            Move::Put(client, _) => vec![(*client).into()],
            Move::Read(client, learner) | Move::Peek(client, learner) => {
                vec![(*client).into(), (*learner).into()]
            }
        };
        let nodes = self.cast.nodes();
        named.into_iter().find(|node| !nodes.contains(node))
    }

    pub(super) fn deliver(
        &mut self,
        from: NodeId,
        to: NodeId,
        number: usize,
        delivery: Delivery,
    ) -> Result<Moment, String> {
        let waits = |letter: &Letter| (letter.from, letter.to) == (from, to) && letter.end.is_none();
        let found = self.letters.iter().enumerate().filter(|(_, letter)| waits(letter)).nth(number - 1);
        let (index, letter) =
            found.ok_or_else(|| format!("no such message is on its way from {from} to {to}"))?;
        let (message, brief, drinks, sent) =
            (letter.message.clone(), letter.brief, letter.drinks.clone(), letter.sent);
        if self.seats.get(&to).is_some_and(|seat| seat.is_paused) && delivery != Delivery::Lost {
            return Err(format!("{to} is paused; let it go on first"));
        }
        if delivery == Delivery::Lost {
            self.letters[index].end = Some((self.at, Fate::Lost));
            self.settle();
            let what = format!("A message from {from} to {to} is lost.");
            let why = "Messages may always be lost, late or doubled. The sender isn’t told.";
            return Ok(Moment::new(to, Mark::Trouble, Said::new(what, why)));
        }
        if !self.runs(to) {
            self.letters[index].end = Some((self.at, Fate::Lost));
            let said = Said::new(
                format!("{to} is dead: the message is lost."),
                "The others will try again, or do without it.",
            );
            return Ok(Moment::new(to, Mark::Trouble, said));
        }
        let before = (self.status(to), self.applied(to), self.chosen.keys().copied().collect());
        let replies = match &message {
            Message::Client(message) => {
                let first = self.letters.len();
                let guest = self.guests.get_mut(&to).expect("moves name only the cast");
                let waited = guest.order.is_some();
                let sent = guest.hear(message);
                if waited && guest.order.is_none() {
                    self.served_at = Some(self.at);
                }
                if let ToClient::Refused { tag, reason: NotTaken::NotLeader { .. } } = message
                    && self.cast.two_phase
                {
                    guest.give_up(*tag);
                }
                self.post(to, sent);
                first..self.letters.len()
            }
            _ => {
                let mut message = message.clone();
                if let Some(mistake) = self.mistake {
                    mistake.deceive(to, &mut message);
                }
                self.turn(to, |actor| actor.hear(from, message))
            }
        };
        let refuses = |letter: &Letter| matches!(letter.brief, Brief::Nack { .. } | Brief::Refused { .. });
        let is_refused =
            !matches!(brief, Brief::Nack { .. }) && self.letters[replies.clone()].iter().any(refuses);
        let fate = if is_refused { Fate::Refused } else { Fate::Arrived };
        self.letters[index].end = Some((self.at, fate));
        self.settle();
        if delivery == Delivery::Twice {
            let copy = Letter { from, to, message, brief, drinks: drinks.clone(), sent, end: None };
            self.letters.push(copy);
        }
        let heard = Delivered { letter: index, from, to, brief, drinks, replies, before };
        Ok(if self.cast.two_phase { self.tell_two_phase(&heard) } else { self.tell(&heard) })
    }
}

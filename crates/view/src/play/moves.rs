//! What a person can do in the sandbox, as short text. A scenario is a list of moments, a moment is
//! one move or several at once. So lessons, tests and shared addresses all say the same.
//!
//! ```text
//! p1-a2      the oldest message on its way from p1 to a2 arrives
//! p1-a2.2    the second oldest
//! p1-a2x     it is lost
//! p1-a2*     it arrives, and once more later
//! kill-a2 start-a2 pause-a2 resume-a2 wipe-a2 replace-a2
//! wait-p1    time passes for p1
//! probe-p2   the same, but not for the acceptors, which may still hear a leader
//! cut-p1-a2 mend-p1-a2
//! put-c1-tea read-c1-l2 peek-c1-l2
//! ```

use std::fmt;
use std::str::FromStr;

use synod_protocol::{AcceptorId, ClientId, LearnerId, NodeId, ProposerId};

/// Maximum number of moments in a scenario.
pub(super) const MAX_MOMENTS: usize = 400;
/// Maximum length of a moment's text.
const MAX_MOMENT_CHARS: usize = 400;

/// Refuses a scenario that is too long to play for each request.
pub(super) fn check_length(moments: &[String]) -> Result<(), String> {
    match moments.len() > MAX_MOMENTS || moments.iter().any(|moment| moment.len() > MAX_MOMENT_CHARS) {
        true => Err(format!(
            "a scenario has at most {MAX_MOMENTS} moments of {MAX_MOMENT_CHARS} characters; start over"
        )),
        false => Ok(()),
    }
}

/// What becomes of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// It arrives.
    Arrives,
    /// It is lost.
    Lost,
    /// It arrives, and a copy stays on the way.
    Twice,
}

/// One move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Move {
    /// A message from one process to the other, counted from the oldest.
    Deliver { from: NodeId, to: NodeId, number: usize, delivery: Delivery },
    /// The process is killed. Its disk remains.
    Kill(NodeId),
    /// It starts again.
    Start(NodeId),
    /// It stops, and knows nothing of it.
    Pause(NodeId),
    /// It goes on.
    Resume(NodeId),
    /// The disk is lost, and the process starts with an empty one.
    Wipe(AcceptorId),
    /// The operator asks for members with the acceptor's new disk.
    Replace(AcceptorId),
    /// Time passes for this process alone.
    Wait(NodeId),
    /// A proposer asks the acceptors whether the leader is silent, and campaigns only if so.
    Probe(ProposerId),
    /// Messages between the two are lost.
    Cut(NodeId, NodeId),
    /// They arrive again.
    Mend(NodeId, NodeId),
    /// A client orders a drink.
    Put(ClientId, String),
    /// A client asks a learner what was ordered last.
    Read(ClientId, LearnerId),
    /// The same, and the learner answers from what it has.
    Peek(ClientId, LearnerId),
}

/// A text that is no move.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid move; moves look like `p1-a2`, `p1-a2x`, `kill-a2`, `wait-p1` or `put-c1-tea`")]
pub(crate) struct InvalidMove(String);

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Move::Deliver { from, to, number, delivery } => {
                write!(f, "{from}-{to}")?;
                if *number > 1 {
                    write!(f, ".{number}")?;
                }
                f.write_str(match delivery {
                    Delivery::Arrives => "",
                    Delivery::Lost => "x",
                    Delivery::Twice => "*",
                })
            }
            Move::Kill(node) => write!(f, "kill-{node}"),
            Move::Start(node) => write!(f, "start-{node}"),
            Move::Pause(node) => write!(f, "pause-{node}"),
            Move::Resume(node) => write!(f, "resume-{node}"),
            Move::Wipe(node) => write!(f, "wipe-{node}"),
            Move::Replace(node) => write!(f, "replace-{node}"),
            Move::Wait(node) => write!(f, "wait-{node}"),
            Move::Probe(node) => write!(f, "probe-{node}"),
            Move::Cut(one, other) => write!(f, "cut-{one}-{other}"),
            Move::Mend(one, other) => write!(f, "mend-{one}-{other}"),
            Move::Put(client, value) => write!(f, "put-{client}-{value}"),
            Move::Read(client, learner) => write!(f, "read-{client}-{learner}"),
            Move::Peek(client, learner) => write!(f, "peek-{client}-{learner}"),
        }
    }
}

impl FromStr for Move {
    type Err = InvalidMove;

    fn from_str(text: &str) -> Result<Move, InvalidMove> {
        parse(text).ok_or_else(|| InvalidMove(text.chars().take(40).collect()))
    }
}

fn parse(text: &str) -> Option<Move> {
    let mut words = text.splitn(3, '-');
    let (first, second, third) = (words.next()?, words.next()?, words.next());
    if let Some(from) = node(first) {
        return if third.is_none() { deliver(from, second) } else { None };
    }
    let one = node(second)?;
    let of_two = |make: fn(NodeId, NodeId) -> Move| Some(make(one, node(third?)?));
    match (first, one) {
        ("cut", _) => return of_two(Move::Cut),
        ("mend", _) => return of_two(Move::Mend),
        ("put", NodeId::Client(client)) => {
            let value = third.filter(|value| (1..=12).contains(&value.len()))?;
            return value
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric())
                .then(|| Move::Put(client, value.into()));
        }
        ("read" | "peek", NodeId::Client(client)) => {
            let NodeId::Learner(learner) = node(third?)? else { return None };
            return Some(if first == "read" {
                Move::Read(client, learner)
            } else {
                Move::Peek(client, learner)
            });
        }
        _ => {}
    }
    match (first, one) {
        _ if third.is_some() => None,
        ("wait", _) => Some(Move::Wait(one)),
        (_, NodeId::Client(_)) => None,
        ("kill", _) => Some(Move::Kill(one)),
        ("start", _) => Some(Move::Start(one)),
        ("pause", _) => Some(Move::Pause(one)),
        ("resume", _) => Some(Move::Resume(one)),
        ("probe", NodeId::Proposer(proposer)) => Some(Move::Probe(proposer)),
        ("wipe", NodeId::Acceptor(acceptor)) => Some(Move::Wipe(acceptor)),
        ("replace", NodeId::Acceptor(acceptor)) => Some(Move::Replace(acceptor)),
        _ => None,
    }
}

fn deliver(from: NodeId, text: &str) -> Option<Move> {
    let (text, delivery) = match (text.strip_suffix('x'), text.strip_suffix('*')) {
        (Some(text), _) => (text, Delivery::Lost),
        (_, Some(text)) => (text, Delivery::Twice),
        (None, None) => (text, Delivery::Arrives),
    };
    let (to, number) = match text.split_once('.') {
        Some((to, number)) => (to, number.parse().ok().filter(|number| (1..=999).contains(number))?),
        None => (text, 1),
    };
    Some(Move::Deliver { from, to: node(to)?, number, delivery })
}

/// `a1`, `p2`, `l3`, `c4`.
pub(super) fn node(text: &str) -> Option<NodeId> {
    let id: u16 = text.get(1..)?.parse().ok().filter(|id| (1..=9).contains(id))?;
    match text.as_bytes().first()? {
        b'a' => Some(AcceptorId(id).into()),
        b'p' => Some(ProposerId(id).into()),
        b'l' => Some(LearnerId(id).into()),
        b'c' => Some(ClientId(id.into()).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_move_is_read_as_it_is_written() {
        let moves = "p1-a2 p1-a2.2 p1-a2x p1-a2.3* kill-a2 start-p1 pause-l1 resume-l1 wipe-a3 replace-a3 wait-c1 \
                     probe-p2 cut-p1-a2 mend-p1-a2 put-c1-tea read-c1-l2 peek-c1-l2";
        for text in moves.split_whitespace() {
            assert_eq!(text.parse::<Move>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn nonsense_is_no_move() {
        let nonsense =
            "a p1 p1- p1-a0 p1-a2.0 p1-a2-a3 kill kill-c1 wipe-p1 put-c1 put-c1-a<b read-c1-a1 p1-a99 é1-a2";
        for text in nonsense.split_whitespace() {
            assert!(text.parse::<Move>().is_err(), "{text}");
        }
    }
}

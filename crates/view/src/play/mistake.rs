//! A mistake for the second of two runs side by side. The roles stay unchanged: the sandbox tampers
//! with the input or the disk of one of them.

use synod_protocol::NodeId;
use synod_protocol::message::{Message, ToProposer};

use super::moves::node;

/// What one process does wrong. A lesson's file names it as in the comments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub(crate) enum Mistake {
    /// `p1 takes the lowest proposal`, or `vote`
    Lowest(NodeId),
    /// `a2 saves nothing`
    Forgets(NodeId),
}

impl TryFrom<String> for Mistake {
    type Error = String;

    fn try_from(text: String) -> Result<Mistake, String> {
        match text.split_once(' ').and_then(|(who, what)| Some((node(who)?, what))) {
            Some((who @ NodeId::Proposer(_), "takes the lowest proposal" | "takes the lowest vote")) => {
                Ok(Mistake::Lowest(who))
            }
            Some((who @ NodeId::Acceptor(_), "saves nothing")) => Ok(Mistake::Forgets(who)),
            _ => Err(format!(
                "`{text}` is not a known mistake; mistakes look like `p1 takes the lowest proposal` or `a2 \
                    saves nothing`"
            )),
        }
    }
}

impl Mistake {
    pub(super) fn who(self) -> NodeId {
        let (Mistake::Lowest(who) | Mistake::Forgets(who)) = self;
        who
    }

    /// Headings of the run without the mistake, and of the one with it.
    pub(super) fn titles(self) -> [String; 2] {
        let does = match self {
            Mistake::Lowest(_) => {
                ["takes the highest-numbered proposal", "takes the lowest-numbered proposal"]
            }
            Mistake::Forgets(_) => ["saves what it promises and accepts", "saves nothing"],
        };
        does.map(|does| format!("{} {does}", self.who()))
    }

    /// Reverses the order of ballots in a promise to the proposer that takes the lowest vote.
    pub(super) fn corrupt_promise(self, to: NodeId, message: &mut Message) {
        if let Message::Proposer(ToProposer::Promise(promise)) = message
            && self == Mistake::Lowest(to)
        {
            for vote in &mut promise.votes {
                vote.ballot.round = promise.ballot.round - vote.ballot.round;
            }
        }
    }
}

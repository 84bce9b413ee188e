//! A moment: one move or several, and the sentence that narrates it.

use synod_protocol::trace::explain::Explanation;
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId};

/// What a node did, as far as that decides how moments are merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Deed {
    LosesMessage,
    /// With the values that it has accepted, if there are any.
    Promises {
        ballot: Ballot,
        accepted: Option<String>,
    },
    Refuses {
        proposal: String,
    },
    SaysYes,
    SaysNo,
    IsKilled,
    Starts,
    Other,
}

impl Deed {
    /// That of a message's sender. `values` names what it carries.
    pub(super) fn of_sender(summary: MessageSummary, values: &str) -> Deed {
        match summary {
            MessageSummary::Promise { ballot, votes } => {
                let values = if values.is_empty() { "earlier ones" } else { values };
                Deed::Promises { ballot, accepted: (votes > 0).then(|| values.to_string()) }
            }
            MessageSummary::Nack { ballot, .. } => Deed::Refuses { proposal: format!("proposal {ballot}") },
            _ => Deed::Other,
        }
    }

    fn is_like(&self, other: &Deed) -> bool {
        match (self, other) {
            (Deed::Promises { ballot, .. }, Deed::Promises { ballot: theirs, .. }) => ballot == theirs,
            _ => self == other,
        }
    }

    /// What is said of several nodes, if they can share a sentence.
    fn plural(&self) -> Option<String> {
        Some(match self {
            Deed::Promises { ballot, .. } => format!("promise to accept no proposal below {ballot}"),
            Deed::Refuses { proposal } => format!("refuse {proposal}"),
            Deed::SaysYes => "say yes".into(),
            Deed::SaysNo => "say no".into(),
            Deed::IsKilled => "are killed".into(),
            Deed::Starts => "start again".into(),
            Deed::LosesMessage | Deed::Other => return None,
        })
    }
}

/// The kind of a moment, in rising order of importance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mark {
    Plain,
    /// Something was lost, refused or killed.
    #[serde(rename = "trouble")]
    Fault,
    /// A proposer begins a ballot, or becomes leader.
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
    #[serde(skip)]
    pub(crate) deed: Deed,
}

impl Moment {
    pub(crate) fn new(who: NodeId, mark: Mark, said: Explanation) -> Moment {
        Moment { who: who.to_string(), what: said.what, why: said.why, mark, ballot: None, deed: Deed::Other }
    }

    pub(super) fn doing(self, deed: Deed) -> Moment {
        Moment { deed, ..self }
    }

    pub(super) fn at(self, ballot: Ballot) -> Moment {
        Moment { ballot: Some(ballot.to_string()), ..self }
    }
}

/// Names in a row: `a1`, `a1 and a2`, `a1, a2 and a3`.
pub(crate) fn names(nodes: impl IntoIterator<Item = NodeId>) -> String {
    join_with_and(nodes.into_iter().map(|node| node.to_string()).collect())
}

pub(crate) fn join_with_and(mut names: Vec<String>) -> String {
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

/// Merges the narration of several moves: the most significant one stands for all, and the same
/// event at several nodes becomes one sentence.
pub(super) fn merge(mut narrated: Vec<Moment>) -> Option<Moment> {
    let is_loss = |moment: &Moment| moment.deed == Deed::LosesMessage;
    let lost = narrated.iter().filter(|moment| is_loss(moment)).count();
    if lost > 0 && narrated.len() > 1 {
        let loss = format!("{} {} lost.", count(lost, "message"), if lost == 1 { "is" } else { "are" });
        let first = narrated[0].clone();
        narrated.retain(|moment| !is_loss(moment));
        return Some(match merge(narrated) {
            Some(rest) => Moment { what: format!("{} {loss}", rest.what), ..rest },
            None => Moment { what: loss, ..first },
        });
    }
    if let Some(merged) = merge_same(&narrated) {
        return Some(merged);
    }
    let heaviest = narrated.iter().map(|moment| moment.mark).max()?;
    let at = narrated.iter().rposition(|moment| moment.mark == heaviest)?;
    Some(narrated.swap_remove(at))
}

/// One sentence for several nodes that did the same. What each of them reports follows it.
fn merge_same(narrated: &[Moment]) -> Option<Moment> {
    let [first, _, ..] = narrated else { return None };
    if !narrated.iter().all(|moment| moment.deed.is_like(&first.deed)) {
        return None;
    }

    let who = join_with_and(narrated.iter().map(|moment| moment.who.clone()).collect());
    let mut merged = Moment { what: format!("{who} {}.", first.deed.plural()?), ..first.clone() };
    for moment in narrated {
        if let Deed::Promises { accepted: Some(values), .. } = &moment.deed {
            merged.what += &format!(" {} reports that it accepted {values}.", moment.who);
            merged.why.clone_from(&moment.why);
        }
    }
    Some(merged)
}

#[cfg(test)]
mod tests {
    use synod_protocol::AcceptorId;

    use super::*;

    #[test]
    fn moments_are_merged_by_deed_and_not_by_wording() {
        let merged = |deeds: [Deed; 2]| {
            let moment =
                |id| Moment::new(AcceptorId(id).into(), Mark::Fault, Explanation::new("It is lost.", ""));
            merge((1..).zip(deeds).map(|(id, deed)| moment(id).doing(deed)).collect()).unwrap().what
        };
        assert_eq!(merged([Deed::IsKilled, Deed::IsKilled]), "a1 and a2 are killed.");
        assert_eq!(merged([Deed::LosesMessage, Deed::LosesMessage]), "2 messages are lost.");
        assert_eq!(merged([Deed::SaysYes, Deed::SaysNo]), "It is lost.");
    }
}

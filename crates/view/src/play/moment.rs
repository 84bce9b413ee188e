//! A moment: one move or several, and the sentence that narrates it.

use synod_protocol::trace::explain::Explanation;
use synod_protocol::{Ballot, NodeId};

/// What several nodes may do in one moment, in the singular and the plural.
const VERBS: [(&str, &str); 5] = [
    ("promises", "promise"),
    ("refuses", "refuse"),
    ("says", "say"),
    ("is killed", "are killed"),
    ("starts", "start"),
];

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
}

impl Moment {
    pub(crate) fn new(who: NodeId, mark: Mark, said: Explanation) -> Moment {
        Moment { who: who.to_string(), what: said.what, why: said.why, mark, ballot: None }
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
    let is_loss = |moment: &Moment| moment.what.ends_with(" is lost.");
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
    if let Some(merged) = VERBS.into_iter().find_map(|verb| merge_same(&narrated, verb)) {
        return Some(merged);
    }
    let heaviest = narrated.iter().map(|moment| moment.mark).max()?;
    let at = narrated.iter().rposition(|moment| moment.mark == heaviest)?;
    Some(narrated.swap_remove(at))
}

/// One sentence for several nodes that did the same. What each of them reports follows it.
fn merge_same(narrated: &[Moment], (singular, plural): (&str, &str)) -> Option<Moment> {
    let [first, _, ..] = narrated else { return None };
    let (mut shared, mut reports, mut reason) = (None, String::new(), first);
    for moment in narrated {
        let rest = moment.what.strip_prefix(&format!("{} {singular}", moment.who))?.strip_suffix('.')?;
        let (rest, report) = rest.split_once(", and reports ").unwrap_or((rest, ""));
        if *shared.get_or_insert(rest) != rest {
            return None;
        }
        if !report.is_empty() {
            reports += &format!(" {} reports {report}.", moment.who);
            reason = moment;
        }
    }
    let who = join_with_and(narrated.iter().map(|moment| moment.who.clone()).collect());
    let what = format!("{who} {plural}{}.{reports}", shared?);
    Some(Moment { what, why: reason.why.clone(), ..first.clone() })
}

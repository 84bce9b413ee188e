//! The rules that a program must follow.

use super::Role;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rule {
    Lines,
    Start,
    Answer,
    Promise,
    Vote,
    Report,
    Ballot,
    Majority,
    Once,
    Value,
    Chosen,
    Progress,
}

/// A rule, and the sentences that name the mistake.
pub(super) type Violation = (Rule, String);

impl Rule {
    pub(super) fn of(role: Role) -> &'static [Rule] {
        match role {
            Role::Acceptor => &[
                Rule::Lines,
                Rule::Start,
                Rule::Answer,
                Rule::Promise,
                Rule::Vote,
                Rule::Report,
                Rule::Progress,
            ],
            Role::Proposer => &[
                Rule::Lines,
                Rule::Start,
                Rule::Ballot,
                Rule::Majority,
                Rule::Once,
                Rule::Value,
                Rule::Chosen,
                Rule::Progress,
            ],
        }
    }

    /// Its name, and what it says.
    pub(super) fn words(self) -> (&'static str, &'static str) {
        match self {
            Rule::Lines => ("lines", "Answer each line in time, and end each answer with done."),
            Rule::Start => ("start", "At a start line, forget everything except the state in that line."),
            Rule::Answer => ("answer", "Answer each request once, and name your promise in a refusal."),
            Rule::Promise => ("promise", "Never promise a number below your highest promise."),
            Rule::Vote => ("vote", "Accept no proposal below your promise, or in place of a higher one."),
            Rule::Report => ("report", "In a promise, report your highest-numbered accepted proposal."),
            Rule::Ballot => ("ballot", "Use your own proposal numbers, each higher than the last."),
            Rule::Majority => ("majority", "Send accept only when a majority has promised that number."),
            Rule::Once => ("once", "Under one proposal number, propose one value."),
            Rule::Value => ("value", "Take the value of the highest-numbered proposal reported, if any."),
            Rule::Chosen => ("chosen", "Say chosen only when a majority has accepted one proposal."),
            Rule::Progress => ("progress", "Make progress whenever the other rules allow it."),
        }
    }
}

//! Templates for students. Each is a solution that tests judge, with its gaps cut out.

use super::Role;

/// A language that has templates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[expect(missing_docs, reason = "their names say all, and help would repeat it")]
pub enum Language {
    Python,
    Java,
    Go,
    Javascript,
    C,
    Rust,
}

macro_rules! both {
    ($ending:literal) => {
        [
            include_str!(concat!("../../solutions/acceptor.", $ending)),
            include_str!(concat!("../../solutions/proposer.", $ending)),
        ]
    };
}

pub(super) fn solution(role: Role, language: Language) -> &'static str {
    let [acceptor, proposer] = match language {
        Language::Python => both!("py"),
        Language::Java => both!("java"),
        Language::Go => both!("go"),
        Language::Javascript => both!("js"),
        Language::C => both!("c"),
        Language::Rust => both!("rs"),
    };
    if role == Role::Acceptor { acceptor } else { proposer }
}

/// A program that reads and answers lines, but lacks Paxos. A gap reaches from a comment with
/// `Gap:` to the end of its block.
pub fn template(role: Role, language: Language) -> String {
    let (mut lines, mut gap) = (Vec::new(), None);
    for line in solution(role, language).lines() {
        let depth = line.len() - line.trim_start().len();
        if gap.is_some_and(|gap| depth >= gap) {
            continue;
        }
        lines.push(line.to_string());
        gap = line.contains(" Gap: ").then_some(depth);
        if gap.is_some() && language == Language::Python {
            lines.push(format!("{}pass", &line[..depth]));
        }
    }
    lines.join("\n")
}

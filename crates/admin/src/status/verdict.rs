//! The last line of `synod status`, which sums up the assessment.

use super::assessment::Assessment;
use super::problem::{Problem, ProblemKind, join_names};

/// The verdict. It repeats no line of the summary, so that a script finds each problem only once.
pub(super) fn verdict(assessment: &Assessment) -> String {
    if let Some(outage) = assessment.outage() {
        return match outage.kind {
            ProblemKind::NoAnswer if assessment.is_stopped => format!("the cluster is stopped: {outage}"),
            ProblemKind::Mismatch | ProblemKind::NoAnswer => {
                format!("the cluster's state is unknown: {outage}")
            }
            ProblemKind::NotFormed => {
                "the cluster isn't formed; if it has run before, check each process's --data-dir".into()
            }
            ProblemKind::Loading => "the cluster serves no clients until its restore is complete".into(),
            _ => format!("the cluster has an outage: {} fail", assessment.failing()),
        };
    }

    if !assessment.unreached.is_empty() {
        return "the cluster's state is partly unknown, because this machine can't reach every member".into();
    }

    let mut defects = assessment.defects().peekable();
    if defects.peek().is_none() {
        if assessment.unable_to_restart.is_empty() {
            return "the cluster is healthy, and serves reads and writes".into();
        }
        let members = join_names(&assessment.unable_to_restart, "and");
        return format!("the cluster serves reads and writes, but {members} couldn't restart");
    }

    let is_running = |it: &Problem| it.nodes.iter().any(|node| assessment.tls_failures.contains(node));
    let cause = match defects.find(|problem| problem.kind == ProblemKind::Down && !is_running(problem)) {
        Some(down) => {
            format!(
                "{} {} down",
                join_names(&down.nodes, "and"),
                if down.nodes.len() == 1 { "is" } else { "are" }
            )
        }
        None => "it has the problems shown above".into(),
    };
    format!("the cluster serves reads and writes, but {cause}")
}

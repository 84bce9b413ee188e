//! Parses the recovery reports of releases 0.1.1 to 0.1.3. They have no machine-readable line, so
//! the facts must be extracted from the human-readable text.
//!
//! The strings in this file must match what those releases wrote. They are therefore not shared
//! with `findings`, whose wording may change.

use synod_protocol::{ClusterId, Predecessors, Slot};

use super::Facts;
use crate::recovery::conclusion::{Conclusion, Kind};

const NOTHING_MISSING: &str = "nothing: a quorum of the acceptors has survived";

pub(super) fn parse(report: &str) -> Option<Facts> {
    let mut lines = report.lines();
    let checksum = u64::from_str_radix(lines.next()?.strip_prefix("backup     checksum ")?, 16).ok()?;
    let follows = lines.clone().next().and_then(|line| line.strip_prefix("follows "));
    let cluster = lines.find_map(|line| u128::from_str_radix(line.strip_prefix("cluster ")?.trim(), 16).ok());

    Some(Facts {
        checksum,
        cluster: cluster.map(ClusterId),
        predecessors: Predecessors::parse(follows.unwrap_or_default()),
        conclusion: parse_conclusion(report),
    })
}

fn parse_conclusion(report: &str) -> Option<Conclusion> {
    // Skip the list of survivors at the beginning, and the details, which are indented.
    let lines =
        report.lines().skip_while(|line| !line.starts_with("certain ") && !line.starts_with("earlier "));
    let mut text = Vec::from_iter(lines.filter(|line| !line.starts_with(' '))).join("\n");

    // Correct a false statement of release 0.1.1, which reports that nothing is missing even after
    // it has replayed votes on an archive. That archive had no client sessions, so the replay may
    // have refused writes that the old cluster had acknowledged.
    if text.contains("an archive has no sessions") {
        text = text.replace(NOTHING_MISSING, "perhaps writes that the replay on the archive has refused");
    }

    // A complete report ends with the `result` line.
    let (findings, result) = text.rsplit_once('\n').filter(|(_, last)| last.starts_with("result "))?;
    let point = findings.split_once("everything up to ").and_then(|(_, point)| point.split_once("(slot "));
    let certain = Slot(point.and_then(|(_, rest)| rest.split_once(',')?.0.parse().ok()).unwrap_or(0));

    let mut conclusion = Conclusion { certain, passages: Vec::new(), result: format!("{result}\n") };
    for line in findings.lines() {
        let kind = if line.ends_with(NOTHING_MISSING) { Kind::NothingMissing } else { Kind::Finding };
        conclusion.add(kind, format!("{line}\n"));
    }
    Some(conclusion)
}

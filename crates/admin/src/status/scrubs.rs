//! Formats the `scrub` line of `synod status`. A scrub is a process's check of its own files for
//! corruption, and the line shows each process's last result. Unrepaired corruption is also listed
//! among the cluster's problems.

use std::collections::BTreeMap;
use std::fmt::{self, Formatter};

use synod_protocol::scrub::ScrubReport;

const REPAIRED: &str = "repaired, so check the disk";

/// `now_s` is the time in seconds since 1970.
pub(super) fn write(
    f: &mut Formatter<'_>,
    reports: &BTreeMap<String, ScrubReport>,
    now_s: u64,
) -> fmt::Result {
    let mut parts = Vec::new();
    let ends = reports.values().filter_map(|report| Some(report.last.as_ref()?.ended_s));
    if let Some(oldest_s) = ends.min() {
        parts.push(match now_s.saturating_sub(oldest_s).div_ceil(60).max(1) {
            minutes @ ..120 => format!("results of the last {minutes} min"),
            minutes => format!("results of the last {} h", minutes.div_ceil(60)),
        });
    }

    let mut groups = BTreeMap::<String, Vec<&str>>::new();
    for (name, report) in reports {
        let running = if report.running.is_some() { ", a scrub is running" } else { "" };
        groups.entry(describe(report) + running).or_default().push(name);
    }
    parts.splice(..0, groups.iter().map(|(state, names)| format!("{}: {state}", names.join(" "))));

    if parts.is_empty() { Ok(()) } else { writeln!(f, "scrub      {}", parts.join("; ")) }
}

fn describe(report: &ScrubReport) -> String {
    match &report.last {
        _ if !report.unrepaired.is_empty() => "corrupt".into(),
        None if report.found_total > 0 => REPAIRED.into(),
        None => "no result yet".into(),
        Some(last) if !last.unchecked.is_empty() => format!("couldn't read {}", last.unchecked[0]),
        Some(last) if !last.corrupt.is_empty() => REPAIRED.into(),
        Some(_) => "intact".into(),
    }
}

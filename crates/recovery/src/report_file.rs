//! `FILE.report`, by which a recovery in two steps knows as much as one in a single step. The
//! backup itself is marked as rescued, so that nothing in it counts as certain without this file.
//!
//! The report for people comes first. Programs read the last line: ` facts FORMAT XXH3 JSON`.
//! Releases up to 0.1.3 skip that line because it is indented, and parse the report instead.

mod released_prose;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use synod_protocol::{ClusterId, Predecessors};
use xxhash_rust::xxh3::xxh3_64;

use crate::conclusion::Conclusion;
use crate::findings::line;

const MARKER: &str = " facts ";
const FORMAT: u32 = 1;

/// What a recovery knows of the backup that it saves.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Facts {
    /// The backup's checksum, which ties the two files together.
    pub(crate) checksum: u64,
    /// The old cluster.
    pub(crate) cluster: Option<ClusterId>,
    /// The clusters that had led to the old one.
    pub(crate) predecessors: Predecessors,
    /// A report that is cut short has none.
    pub(crate) conclusion: Option<Conclusion>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FactsError {
    #[error(
        "its facts have format {0}, but this release reads only format {FORMAT}: use the release that has saved it"
    )]
    Newer(u32),
    #[error("the facts in its last line are damaged: use another copy, or save the recovery again")]
    Damaged,
}

/// The file with the report on a saved backup.
pub(crate) fn path_of(backup: &Path) -> PathBuf {
    let mut name = backup.as_os_str().to_owned();
    name.push(".report");
    name.into()
}

/// The content of that file.
pub(crate) fn encode(facts: &Facts, report: &str) -> String {
    let mut heading = line("backup", format!("checksum {:016x}", facts.checksum));
    if !facts.predecessors.is_empty() {
        heading += &line("follows", &facts.predecessors);
    }

    let json = serde_json::to_string(facts).expect("numbers, strings and lists are valid JSON");
    format!("{heading}{report}{MARKER}{FORMAT} {:016x} {json}\n", xxh3_64(json.as_bytes()))
}

/// The facts beside a backup, if there are any. They may be those of another backup.
pub(crate) fn read(backup: &Path) -> Result<Option<Facts>, FactsError> {
    // A rescued backup says itself that its report is lacking.
    std::fs::read(path_of(backup)).map_or(Ok(None), |bytes| decode(&bytes))
}

fn decode(bytes: &[u8]) -> Result<Option<Facts>, FactsError> {
    let text = String::from_utf8_lossy(bytes);
    let Some(record) = text.lines().rev().find_map(|line| line.strip_prefix(MARKER)) else {
        return Ok(std::str::from_utf8(bytes).ok().and_then(released_prose::parse));
    };

    // A later format may change all that follows its number.
    let (format, rest) = record.split_once(' ').unwrap_or((record, ""));
    match format.parse::<u32>() {
        Ok(FORMAT) => {}
        Ok(newer) if newer > FORMAT => return Err(FactsError::Newer(newer)),
        Ok(_) | Err(_) => return Err(FactsError::Damaged),
    }

    let (hash, json) = rest.split_once(' ').ok_or(FactsError::Damaged)?;
    if u64::from_str_radix(hash, 16) != Ok(xxh3_64(json.as_bytes())) {
        return Err(FactsError::Damaged);
    }
    serde_json::from_str(json).map(Some).map_err(|_| FactsError::Damaged)
}

/// The checksum in the report beside a backup, and the clusters that had led to the old one, if
/// that report can be used.
pub fn read_predecessors(backup: &Path) -> Option<(u64, Predecessors)> {
    read(backup).ok().flatten().map(|facts| (facts.checksum, facts.predecessors))
}

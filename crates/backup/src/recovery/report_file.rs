//! Reads and writes `FILE.report`, the report of a disaster recovery.
//! `synod admin recover --save FILE` stores it beside the recovered backup `FILE`.
//!
//! A recovered backup may contain writes that the old cluster never acknowledged, and only the
//! report says up to which slot the backup is reliable. A later `synod admin recover FILE`
//! therefore reads the report. If the report is missing, that command treats the whole backup as
//! uncertain.
//!
//! The file begins with the human-readable report. Programs read only its last line, which has the
//! form ` facts FORMAT XXH3 JSON`: a format number, a checksum of the JSON, and `Facts` as JSON.
//! Releases up to 0.1.3 skip that line because it is indented, and parse the human-readable report
//! instead.

mod released_prose;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use synod_protocol::{ClusterId, Predecessors};
use xxhash_rust::xxh3::xxh3_64;

use crate::recovery::conclusion::Conclusion;
use crate::recovery::findings::line;

const MARKER: &str = " facts ";
const FORMAT: u32 = 1;

/// The machine-readable facts about a backup that a recovery has saved.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Facts {
    /// The backup's checksum, which ties the two files together.
    pub(crate) checksum: u64,
    /// The old cluster's id.
    pub(crate) cluster: Option<ClusterId>,
    /// The earlier clusters that the old cluster has replaced through disaster recoveries.
    pub(crate) predecessors: Predecessors,
    /// The report's statements about which writes are certain and which may be missing. Reports of
    /// releases up to 0.1.3 have no JSON, so the statements are parsed from their text. This is
    /// `None` only if such a report is truncated.
    pub(crate) conclusion: Option<Conclusion>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FactsError {
    #[error(
        "the report has format {0}, but this release reads only format {FORMAT}; use the release that saved it"
    )]
    Newer(u32),
    #[error("the report's last line is corrupt; use another copy, or save the recovery again")]
    Damaged,
}

/// The path of the report file that belongs to `backup`.
pub(crate) fn path_of(backup: &Path) -> PathBuf {
    let mut name = backup.as_os_str().to_owned();
    name.push(".report");
    name.into()
}

/// Builds the contents of a report file.
pub(crate) fn encode(facts: &Facts, report: &str) -> String {
    let mut heading = line("backup", format!("checksum {:016x}", facts.checksum));
    if !facts.predecessors.is_empty() {
        heading += &line("follows", &facts.predecessors);
    }

    let json = serde_json::to_string(facts).expect("numbers, strings and lists are valid JSON");
    format!("{heading}{report}{MARKER}{FORMAT} {:016x} {json}\n", xxh3_64(json.as_bytes()))
}

/// Reads the facts from the report file beside `backup`, if there is one. The caller must compare
/// the checksum, because the report may belong to a different backup.
pub(crate) fn read(backup: &Path) -> Result<Option<Facts>, FactsError> {
    // A missing or unreadable file is not an error, because ordinary backups have no report. A
    // backup that a recovery has saved has the flag `is_rescued`, so the caller can tell when a
    // report should exist.
    std::fs::read(path_of(backup)).map_or(Ok(None), |bytes| decode(&bytes))
}

fn decode(bytes: &[u8]) -> Result<Option<Facts>, FactsError> {
    let text = String::from_utf8_lossy(bytes);
    let Some(record) = text.lines().rev().find_map(|line| line.strip_prefix(MARKER)) else {
        return Ok(std::str::from_utf8(bytes).ok().and_then(released_prose::parse));
    };

    // Check the format number first, because a later format may change everything after it.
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

/// Reads the report file beside `backup`. Returns the cluster that was recovered, and the clusters
/// that it had replaced. Returns `None` if the report is missing or unusable.
pub fn read_ancestry(backup: &Path) -> Option<(ClusterId, Predecessors)> {
    let facts = read(backup).ok()??;
    Some((facts.cluster?, facts.predecessors))
}

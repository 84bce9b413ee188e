//! The record that a restore or recovery leaves in the new cluster's roster.
//!
//! A backup names only the clusters that came before it. So if it is loaded twice, the second
//! cluster can't name the first one as its predecessor. This record orders the two by age, and the
//! older one stops when they meet (rule S13).

use std::fmt;

/// When and how a cluster took the place of its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Succession {
    /// When the load began, in milliseconds since 1970, by the clock of the host that ran it.
    pub time_ms: u64,
    /// The checksum of the loaded backup. A forced start has none.
    pub backup: Option<u64>,
    /// Whether a recovery did the load. Unlike a restore, it is known not to be a mere copy.
    pub is_recovery: bool,
    /// The number of the first roster with this record. Only later rosters are membership changes.
    pub roster: u64,
}

impl Succession {
    /// Parses the word that [`fmt::Display`] writes.
    pub(crate) fn parse(word: &str) -> Option<Succession> {
        let [kind, time_ms, backup, roster] = Vec::from_iter(word.split(':'))[..] else { return None };
        Some(Succession {
            time_ms: time_ms.parse().ok()?,
            backup: backup.parse().ok(),
            is_recovery: kind == "recovered",
            roster: roster.parse().ok()?,
        })
    }
}

impl fmt::Display for Succession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_recovery { "recovered" } else { "restored" };
        let backup = self.backup.map(|checksum| checksum.to_string()).unwrap_or_default();
        write!(f, "{kind}:{}:{backup}:{}", self.time_ms, self.roster)
    }
}

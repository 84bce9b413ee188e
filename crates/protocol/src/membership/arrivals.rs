//! When a cluster gained each of the addresses that it wasn't formed with.
//!
//! A restore at a member's address replaces the cluster, and one at any other address is a copy
//! (rule S13). The copy must stay a copy if a member later moves to its host, and somebody starts
//! it there again. So the roster records each *arrival* at an address, as a word `TIME@ADDRESS`.

use std::fmt;

#[derive(Debug)]
pub(super) struct Arrival<'a> {
    pub(super) address: &'a str,
    /// Milliseconds since 1970, by the clock of the host that requested the reconfiguration.
    pub(super) time_ms: u64,
}

impl<'a> Arrival<'a> {
    /// Parses the word that [`fmt::Display`] writes.
    pub(super) fn parse(word: &'a str) -> Option<Arrival<'a>> {
        let (time_ms, address) = word.split_once('@')?;
        Some(Arrival { address, time_ms: time_ms.parse().ok()? })
    }
}

impl fmt::Display for Arrival<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.time_ms, self.address)
    }
}

//! When a cluster gained each of the addresses that it wasn't formed with.
//!
//! A restore at a member's address replaces the cluster, and one at any other address is a copy
//! (rule S13). The copy must stay a copy if a member later moves to its host, and somebody starts
//! it there again. So the roster records each *arrival* at an address, as a word `TIME@ADDRESS`.

use std::collections::BTreeMap;
use std::fmt;

/// The time of each address, in milliseconds since 1970, by the clock of the host that requested
/// the reconfiguration.
#[derive(Debug, Default)]
pub(super) struct Arrivals<'a>(BTreeMap<&'a str, u64>);

impl<'a> Arrivals<'a> {
    /// Parses the words that [`fmt::Display`] writes.
    pub(super) fn parse(text: &'a str) -> Arrivals<'a> {
        let words = text.split(' ').filter_map(|word| word.split_once('@'));
        Arrivals(words.filter_map(|(time_ms, address)| Some((address, time_ms.parse().ok()?))).collect())
    }

    pub(super) fn get(&self, address: &str) -> Option<u64> {
        self.0.get(address).copied()
    }

    pub(super) fn insert(&mut self, address: &'a str, time_ms: u64) {
        self.0.insert(address, time_ms);
    }
}

impl fmt::Display for Arrivals<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = self.0.iter().map(|(address, time_ms)| format!("{time_ms}@{address}"));
        f.write_str(&Vec::from_iter(words).join(" "))
    }
}

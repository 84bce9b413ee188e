//! Derives the dashboard's throughput and latency figures from the processes' counters.

use std::collections::BTreeMap;

use synod_protocol::NodeId;

use super::dashboard::Throughput;
use super::samples::{ProcessSamples, Samples, WriteCount};

/// The window over which the current rate is measured, in milliseconds.
const RATE_WINDOW_MS: u64 = 2_000;

impl Samples {
    /// The write throughput over the last `window_ms`. It is the sum over all learners, because
    /// each write is acknowledged by only one learner.
    pub(super) fn work(&self, now: u64, window_ms: u64) -> Throughput {
        let mut counted: BTreeMap<u64, u64> = BTreeMap::new();
        let mut per_s = None;
        let learners = self.processes.iter().filter(|(node, _)| matches!(node, NodeId::Learner(_)));
        for (_, process) in learners {
            for (at, writes) in write_deltas(process, 0) {
                *counted.entry(at / 1_000).or_default() += writes;
            }
            if process.status().is_some() {
                let writes: u64 =
                    write_deltas(process, now.saturating_sub(RATE_WINDOW_MS)).map(|(_, writes)| writes).sum();
                let first = process.counted.iter().find(|counted| counted.at + RATE_WINDOW_MS >= now);
                let took = first.zip(process.counted.back()).map_or(0, |(first, last)| last.at - first.at);
                *per_s.get_or_insert(0) += (writes * 1_000).checked_div(took).unwrap_or(0);
            }
        }

        let end = now / 1_000;
        let seconds =
            (end.saturating_sub(window_ms / 1_000)..end).map(|second| counted.get(&second).copied());
        let latencies = self.leader().and_then(|(leader, _)| self.processes[&leader].latencies());
        Throughput {
            unit: "writes a second",
            per_s,
            seconds: seconds.collect(),
            half_within_us: latencies.as_ref().and_then(|latencies| latencies.quantile_us(0.5)),
            most_within_us: latencies.as_ref().and_then(|latencies| latencies.quantile_us(0.99)),
        }
    }

    /// The recent rate of chosen slots per second.
    pub(super) fn slots_per_s(&self, now: u64) -> u64 {
        let first = self.progress.iter().find(|progress| progress.at + RATE_WINDOW_MS >= now);
        first.zip(self.progress.back()).map_or(0, |(first, last)| {
            let slots = last.chosen.0.saturating_sub(first.chosen.0);
            (slots * 1_000).checked_div(last.at - first.at).unwrap_or(0)
        })
    }
}

/// For each pair of consecutive samples from `since` on, returns the time of the later sample, and
/// the number of writes that the process acknowledged between the two.
fn write_deltas(process: &ProcessSamples, since: u64) -> impl Iterator<Item = (u64, u64)> {
    let counted = move || process.counted.iter().skip_while(move |counted| counted.at < since);
    counted().zip(counted().skip(1)).map(|(before, after)| {
        let WriteCount { at, incarnation, writes } = *after;
        // A process that has restarted counts from 0.
        let before = if before.incarnation == incarnation { before.writes } else { 0 };
        (at, writes.saturating_sub(before))
    })
}

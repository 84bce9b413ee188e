//! Every timeout and limit that may differ from process to process, with its default and unit.
//!
//! Other values may make a process slower or larger, but never incorrect. Limits that determine how
//! a command is applied are fixed at formation instead ([`crate::cluster::Limits`]).
//!
//! Each key has a default, a minimum below which a cluster file is refused, and an effective range
//! in which a cluster works. An accepted value outside that range counts as its nearest bound.

use serde::{Deserialize, Serialize};

use crate::limits::MAX_VALUE_BYTES;
use crate::transport::timeouts::Timeouts;

/// Minimum bytes that a slot may cost in an acceptor's journal, which is written in whole blocks.
pub const SLOT_BYTES: u64 = 4 << 10;

/// Bytes that a slot with a value of this size may take in an acceptor's journal.
#[inline]
pub fn journal_bytes(value_bytes: u64) -> u64 {
    value_bytes.max(1).next_multiple_of(SLOT_BYTES)
}

/// A size beyond every machine's, of which sums and small multiples don't overflow.
const HUGE: u64 = 1 << 50;
/// The same for a time in milliseconds: about a month.
const MONTH_MS: u64 = 30 * 24 * 3_600_000;
/// The leader's queue must hold one proposal, which exceeds its largest value by less than 2 MiB.
/// A leader doesn't know how far the limit of a value was raised.
const MIN_QUEUE_BYTES: u64 = MAX_VALUE_BYTES + (2 << 20);

macro_rules! tuning {
    ($($(#[doc = $doc:literal])+ $name:ident = $default:expr, $min:expr, $effective:expr;)+) => {
        /// The values of `[tuning]` in a cluster file. Missing ones have their defaults.
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Tuning {
            $($(#[doc = $doc])+ pub $name: u64,)+
            /// The timeouts that derive from the election timeout and the round trips.
            #[serde(skip)]
            pub times: Timeouts,
        }

        impl Default for Tuning {
            fn default() -> Self {
                Tuning { $($name: $default,)+ times: Timeouts::default() }
            }
        }

        impl Tuning {
            /// The key, default and explanation of each setting.
            pub const KEYS: &'static [(&'static str, u64, &'static str)] =
                &[$((stringify!($name), $default, concat!($($doc),+)),)+];

            /// The settings that are too small, each with its key, its value and its minimum.
            pub fn too_small(&self) -> Vec<(&'static str, u64, u64)> {
                let mut found = Vec::new();
                $(if !($min..).contains(&self.$name) { found.push((stringify!($name), self.$name, $min)); })+
                found
            }

            /// Moves each value into its effective range. Returns `key = value` for those that
            /// moved.
            pub(crate) fn clamp_to_effective(&mut self) -> Vec<String> {
                let given = self.clone();
                $(self.$name = self.$name.clamp(*$effective.start(), *$effective.end());)+
                let moved = [$((stringify!($name), given.$name, self.$name),)+].into_iter().filter(|(_, old, new)| old != new);
                moved.map(|(key, _, value)| format!("{key} = {value}")).collect()
            }
        }
    };
}

tuning! {
    /// Milliseconds without a message from the leader after which an acceptor considers it silent;
    /// longer with long round trips. Other timeouts follow it only up to a second.
    election_timeout_ms = 250, 5, 50..=10_000;
    /// New slots go to one Phase-2 quorum at once, and to the other acceptors after this many
    /// milliseconds. The same delay applies to chosen values for learners that no client waits for
    /// and, while there are no writes, to quorum reads. 0: all at once.
    thrifty_ms = 10, 0, 0..=1_000;
    /// Maximum bytes of missed values that a leader sends to one acceptor in one round of catch-up.
    heal_bytes = 1 << 20, 1, 1..=HUGE;
    /// Slots that a leader keeps in flight on one host; more with long round trips.
    window_slots = 16, 1, 1..=1 << 20;
    /// Bytes of values that a leader keeps in flight on one host; more with long round trips.
    window_bytes = 2 << 20, 1, 1..=HUGE;
    /// Maximum commands in one batch.
    batch_commands = 256, 1, 1..=1 << 30;
    /// Maximum bytes in one batch; a larger command goes alone. Twice as many may wait for
    /// thrifty_ms.
    batch_bytes = 64 << 10, 1, 1..=HUGE;
    /// Maximum bytes of commands queued at the leader. Beyond that, or beyond what it can propose
    /// in about 200 ms, clients are refused as Busy (backpressure).
    queue_bytes = 64 << 20, 1, MIN_QUEUE_BYTES..=HUGE;
    /// Maximum bytes of chosen values that a leader keeps for acceptors and learners that are
    /// behind. Beyond that, clients are refused as Busy.
    retained_bytes = 256 << 20, 1, 1..=HUGE;
    /// Maximum bytes of values in one chunk of a longer reply; a larger value goes alone.
    chunk_bytes = 1 << 20, 1, 1..=HUGE;
    /// Maximum bytes of chosen values that a learner buffers while an earlier slot is missing.
    learner_buffer_bytes = 64 << 20, 1, 1..=HUGE;
    /// Bytes of applied values that a learner keeps for its peers.
    learner_tail_bytes = 8 << 20, 1, 1..=HUGE;
    /// Bytes of applied values after which a learner makes a checkpoint. Each value counts rounded
    /// up to 4 KiB.
    checkpoint_bytes = 256 << 20, 1, 1..=HUGE;
    /// Bytes of a peer's snapshot that a new learner fetches in a second, and half as many of the
    /// log after it; more if the log grows quickly. Unless this is set, it holds only in a busy
    /// cluster.
    join_bytes_per_s = 32 << 20, 1, 64 << 10..=HUGE;
    /// Bytes of a checkpoint that a learner writes in a second; more once the log has grown by
    /// another checkpoint_bytes.
    checkpoint_bytes_per_s = 32 << 20, 1, 64 << 10..=HUGE;
    /// Milliseconds without a request after which a learner drops a snapshot that others were
    /// fetching.
    snapshot_keep_ms = 5_000, 1, 500..=MONTH_MS;
    /// Bytes of new values after which acceptors no longer keep slots for a learner that is away or
    /// behind. While it fetches a snapshot, three times the bytes fetched are added.
    pin_bytes = 1 << 30, 1, 1..=HUGE;
    /// Bytes of MVCC history that a learner keeps on disk. It serves reads at older revisions, and
    /// lets watches resume at another learner. Unless this is set, the last ten minutes are kept
    /// too, within an eighth of the disk.
    history_bytes = 128 << 20, 1, 1..=HUGE;
    /// Bytes of the cache of a learner's disk engine. As many again may wait for a checkpoint.
    engine_cache_bytes = 256 << 20, 1, 1..=1 << 40;
    /// Maximum reads that wait in one learner. Beyond that, clients are refused as Busy.
    waiting_reads = 1 << 16, 1, 1..=HUGE;
    /// Maximum bytes of memory for one user's watches, pending calls and unread replies in a
    /// learner or gateway.
    held_bytes = 256 << 20, 1, 256 << 10..=HUGE;
    /// Milliseconds without any command after which a session expires.
    session_ttl_ms = 60_000, 100, 1_000..=MONTH_MS;
    /// Milliseconds of the first backoff before a reconnect. Doubles up to reconnect_max_ms, with
    /// jitter.
    reconnect_min_ms = 20, 1, 1..=1_000;
    /// Maximum milliseconds between two attempts to connect.
    reconnect_max_ms = 500, 1, 1..=10_000;
    /// Milliseconds within which a connection must complete its handshake.
    hello_timeout_ms = 5_000, 1, 100..=MONTH_MS;
    /// Maximum bytes that wait to be written to one peer. Further messages are dropped, and sent
    /// again later.
    peer_queue_bytes = 64 << 20, 1, 512 << 10..=HUGE;
    /// Maximum bytes from one connection that wait to be handled. Beyond that, nothing is read from
    /// it.
    inbound_bytes = 64 << 20, 65_536, 1..=1 << 30;
    /// Maximum connections that one daemon serves at once. Further ones are refused.
    connections = 20_000, 1, 1..=HUGE;
    /// Bytes of one journal segment.
    segment_bytes = 16 << 20, 1 << 16, 1..=256 << 20;
    /// Bytes of values that an acceptor keeps in memory. Older ones are read from its journal.
    acceptor_cache_bytes = 2 << 20, 1, 1..=HUGE;
    /// Milliseconds without a write after which an acceptor seals its journal.
    seal_ms = 200, 1, 1..=MONTH_MS;
}

impl Tuning {
    /// Values that wait for `thrifty_ms` are flushed once they reach this size. Larger bursts would
    /// delay all other messages.
    #[inline]
    pub fn thrifty_flush_bytes(&self) -> u64 {
        self.batch_bytes.saturating_mul(2)
    }

    /// Slots that a leader keeps in flight. More with long round trips.
    #[inline]
    pub fn slots_in_flight(&self) -> u64 {
        self.window_slots.saturating_mul(self.times.window_factor())
    }

    /// Bytes of values that a leader keeps in flight. More with long round trips, but at most a
    /// quarter of `retained_bytes`: at that limit the leader stops.
    #[inline]
    pub fn bytes_in_flight(&self) -> u64 {
        let max = (self.retained_bytes / 4).max(self.window_bytes);
        self.window_bytes.saturating_mul(self.times.window_factor()).min(max)
    }
}

/// Keys that old cluster files may have. They are ignored with a warning: these timeouts derive
/// from round trips ([`crate::transport::timeouts`]).
pub(crate) const RETIRED: &[&str] = &[
    "heartbeat_ms",
    "election_jitter_ms",
    "probe_ms",
    "resend_ms",
    "heal_ms",
    "busy_retry_ms",
    "subscribe_ms",
    "catch_up_ms",
    "settle_ms",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_large_enough_and_explained() {
        assert_eq!(Tuning::default().too_small(), Vec::new());
        assert!(Tuning::KEYS.iter().all(|(_, _, doc)| !doc.trim().is_empty()));
        let small = Tuning { heal_bytes: 0, ..Tuning::default() };
        assert_eq!(small.too_small(), vec![("heal_bytes", 0, 1)]);
        assert!(RETIRED.iter().all(|retired| Tuning::KEYS.iter().all(|(key, _, _)| key != retired)));
    }
}

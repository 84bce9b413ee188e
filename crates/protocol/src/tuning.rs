//! Every timeout and limit that may differ from process to process, with its default and unit.
//!
//! With other numbers, a process may be slower or need more memory, but it is never wrong. Limits
//! that decide how a command applies are fixed at formation instead ([`crate::cluster::Limits`]).

use serde::{Deserialize, Serialize};

use crate::times::Times;

/// Least bytes that a slot may cost in an acceptor's journal: a batch takes whole blocks.
pub const SLOT_BYTES: u64 = 4 << 10;

/// Bytes that a slot with a value of this size may take in an acceptor's journal.
#[inline]
pub fn journal_bytes(value_bytes: u64) -> u64 {
    value_bytes.max(1).next_multiple_of(SLOT_BYTES)
}

macro_rules! tuning {
    ($($(#[doc = $doc:literal])+ $name:ident = $default:expr, $least:expr;)+) => {
        /// The numbers of `[tuning]` in a cluster file. Missing ones have their defaults.
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Tuning {
            $($(#[doc = $doc])+ pub $name: u64,)+
            /// The waits that follow from the election timeout and the round trips.
            #[serde(skip)]
            pub times: Times,
        }

        impl Default for Tuning {
            fn default() -> Self {
                Tuning { $($name: $default,)+ times: Times::default() }
            }
        }

        impl Tuning {
            /// The key, default and explanation of each number.
            pub const KEYS: &'static [(&'static str, u64, &'static str)] =
                &[$((stringify!($name), $default, concat!($($doc),+)),)+];

            /// The keys whose numbers are too small, each with its number and the least that works.
            pub fn too_small(&self) -> Vec<(&'static str, u64, u64)> {
                let mut found = Vec::new();
                $(if !($least..).contains(&self.$name) { found.push((stringify!($name), self.$name, $least)); })+
                found
            }
        }
    };
}

tuning! {
    /// Milliseconds without a message from the leader after which an acceptor calls it silent;
    /// longer with long round trips. All other waits follow from this one and from the round trips.
    election_timeout_ms = 250, 5;
    /// New slots go to one Phase-2 quorum at once, and to the other acceptors after so many
    /// milliseconds. So do chosen values to learners for which no client waits, and, while nobody
    /// writes, the questions of reads. 0: all at once.
    thrifty_ms = 10, 0;
    /// Most bytes of missed values that a leader sends to one acceptor in one round of healing.
    heal_bytes = 1 << 20, 1;
    /// Slots that a leader keeps in flight on one host; more with long round trips.
    window_slots = 16, 1;
    /// Bytes of values that a leader keeps in flight on one host; more with long round trips.
    window_bytes = 2 << 20, 1;
    /// Most commands in one batch.
    batch_commands = 256, 1;
    /// Most bytes in one batch; a larger command goes alone. Twice as many may wait for thrifty_ms.
    batch_bytes = 64 << 10, 1;
    /// Most bytes of commands that wait at the leader. If more come, or more than it can propose in
    /// about 200 ms, clients are told Busy.
    queue_bytes = 64 << 20, 1;
    /// Most bytes of chosen values that a leader keeps for acceptors and learners that are behind.
    /// Beyond that, clients are told Busy.
    retained_bytes = 256 << 20, 1;
    /// Most bytes of values in one part of a longer answer; a larger value goes alone.
    chunk_bytes = 1 << 20, 1;
    /// Most bytes of chosen values that a learner buffers while an earlier slot is missing.
    learner_buffer_bytes = 64 << 20, 1;
    /// Bytes of applied values that a learner keeps for its peers.
    learner_tail_bytes = 8 << 20, 1;
    /// Bytes of applied values after which a learner makes a checkpoint. Each value counts rounded
    /// up to 4 KiB.
    checkpoint_bytes = 256 << 20, 1;
    /// Bytes of a peer's state that a new learner fetches in a second, and half as many of the log
    /// after it; more if the log grows quickly.
    join_bytes_per_s = 32 << 20, 1;
    /// Bytes of a checkpoint that a learner writes in a second; more once the log has grown by
    /// another checkpoint_bytes.
    checkpoint_bytes_per_s = 32 << 20, 1;
    /// Milliseconds without a request after which a learner drops a snapshot that others were
    /// fetching.
    snapshot_keep_ms = 5_000, 1;
    /// Bytes of new values after which acceptors no longer keep slots for a learner that is away or
    /// behind. While it fetches a snapshot, three times the bytes fetched are added.
    pin_bytes = 1 << 30, 1;
    /// Bytes of the latest changes that a learner keeps on disk. With them, older revisions can be
    /// read, and watches can go on at another learner.
    history_bytes = 128 << 20, 1;
    /// Bytes of the cache of a learner's disk engine. As many again may wait for a checkpoint.
    engine_cache_bytes = 256 << 20, 1;
    /// Most reads that wait in one learner. Beyond that, clients are told Busy.
    waiting_reads = 1 << 16, 1;
    /// Most bytes that one user's watches, waiting calls and unread answers take in a learner or
    /// gateway.
    held_bytes = 256 << 20, 1;
    /// Milliseconds without any command after which a session expires.
    session_ttl_ms = 60_000, 100;
    /// Milliseconds before the first attempt to connect again. Doubles up to reconnect_max_ms, with
    /// jitter.
    reconnect_min_ms = 20, 1;
    /// Most milliseconds between two attempts to connect.
    reconnect_max_ms = 500, 1;
    /// Milliseconds within which a connection must say hello.
    hello_timeout_ms = 5_000, 1;
    /// Most bytes that wait to be written to one peer. Further messages are dropped, and sent again
    /// later.
    peer_queue_bytes = 64 << 20, 1;
    /// Most bytes from one connection that wait to be handled. Beyond that, nothing is read from
    /// it.
    inbound_bytes = 64 << 20, 65_536;
    /// Most connections that one daemon serves at once. Further ones are refused.
    connections = 20_000, 1;
    /// Bytes of one journal segment.
    segment_bytes = 16 << 20, 1 << 16;
    /// Bytes of values that an acceptor keeps in memory. Older ones are read from its journal.
    acceptor_cache_bytes = 2 << 20, 1;
    /// Milliseconds without a write after which an acceptor seals its journal.
    seal_ms = 200, 1;
}

impl Tuning {
    /// Values that wait for `thrifty_ms` go out once they have so many bytes. Larger bursts would
    /// make all others wait.
    #[inline]
    pub fn late_bytes(&self) -> u64 {
        self.batch_bytes.saturating_mul(2)
    }

    /// Slots that a leader keeps in flight. More with long round trips.
    pub fn slots_in_flight(&self) -> u64 {
        self.window_slots.saturating_mul(self.times.stretch())
    }

    /// Bytes of values that a leader keeps in flight. More with long round trips, but at most a
    /// quarter of `retained_bytes`: at that limit the leader stops.
    pub fn bytes_in_flight(&self) -> u64 {
        let most = (self.retained_bytes / 4).max(self.window_bytes);
        self.window_bytes.saturating_mul(self.times.stretch()).min(most)
    }
}

/// Keys that old cluster files may have. They are ignored with a warning: these waits follow the
/// network ([`crate::times`]).
pub const RETIRED: &[&str] = &[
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

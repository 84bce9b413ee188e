//! The settings of the load test that `workload::run` and `synod workload` perform.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::client::Options;

/// The mix of operations. The remaining percentage, after puts and gets, consists of deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mix {
    /// The percentage of puts.
    pub put: u8,
    /// The percentage of gets.
    pub get: u8,
}

/// The settings of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The number of logical clients. Each has one request in flight.
    pub clients: usize,
    /// The number of sessions that the clients share, each with its own connections. With 0, a
    /// suitable number is chosen.
    pub sessions: usize,
    /// How long the clients keep starting new requests.
    pub duration: Duration,
    /// If set, the clients also stop once this many requests have succeeded.
    pub calls: Option<u64>,
    /// The requests per second of all clients together. If set, latency counts from the moment at
    /// which a request was due. Otherwise each client sends its next request after each reply.
    pub rate: Option<NonZeroU32>,
    /// The mix of operations.
    pub mix: Mix,
    /// The total number of keys, which is rounded up so that all clients have equally many. Every
    /// client has at least one key.
    pub keys: usize,
    /// The size of a value in bytes. Sizes below 16 are rounded up to 16.
    pub value_bytes: usize,
    /// The seed from which operations and keys are drawn.
    pub seed: u64,
    /// The deadline of each request.
    pub deadline: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            clients: 16,
            sessions: 0,
            duration: Duration::from_secs(10),
            calls: None,
            rate: None,
            mix: Mix { put: 50, get: 40 },
            keys: 1_000,
            value_bytes: 256,
            seed: 1,
            deadline: Options::default().deadline,
        }
    }
}

impl Config {
    /// Returns how many sessions to open. The default is one session per 64 clients, so that the
    /// requests of many clients share messages. But the default is at least four, so that the
    /// sessions use different learners. There are never more sessions than clients.
    pub(super) fn session_count(&self) -> usize {
        let wanted = if self.sessions == 0 { self.clients.div_ceil(64).max(4) } else { self.sessions };
        wanted.min(self.clients).max(1)
    }
}

//! Answers a learner's `/readyz` by trying a linearizable read. The learner is ready if it can
//! serve that read.
//!
//! The read is a read barrier (a linearizable count of an empty range). The daemon's event loop
//! passes it directly to the learner's state machine, as a request from an internal client that has
//! no connection.
//!
//! A probe (a request for `/readyz`) needs no authentication, so probes must stay cheap. Concurrent
//! probes share one read. If that read hangs, the event loop cancels it before it begins the next
//! read (see `read_as`).

use std::time::Duration;

use synod_link::host;
use synod_protocol::command::Refusal;
use synod_protocol::message::{Message, QueryResult, RangeQuery, ToClient, ToLearner};
use synod_protocol::{ClientId, NodeId};
use tokio::sync::oneshot;

/// How long a probe waits for the read. `disk_delay` is the time that slow disks add to a quorum's
/// reply. The learner may wait for a quorum twice: first to learn the highest slot, and then for
/// that slot to be chosen.
pub(crate) fn read_timeout(disk_delay: Duration) -> Duration {
    Duration::from_secs(1) + 2 * disk_delay
}

pub(crate) const NO_READ: &str = "it can't serve a linearizable read within a second";
const LOADING: &str = "a backup is being restored into its cluster";

/// The result of a probe, with the reason if the learner isn't ready.
pub(crate) type Readiness = Result<(), &'static str>;

/// The read in flight, and the probes that wait for it.
pub(crate) struct ReadinessRead {
    /// The id of the internal client. It is random, so that it doesn't collide with a real client's
    /// id.
    client: NodeId,
    /// When the read in flight began.
    began_at: Option<Duration>,
    probes: Vec<oneshot::Sender<Readiness>>,
}

impl ReadinessRead {
    pub(crate) fn new() -> ReadinessRead {
        ReadinessRead { client: ClientId(host::random()).into(), began_at: None, probes: Vec::new() }
    }

    /// Adds a probe. If a new read must begin, returns the internal client's id and its request.
    pub(crate) fn on_probe(
        &mut self,
        now: Duration,
        timeout: Duration,
        probe: oneshot::Sender<Readiness>,
    ) -> Option<(NodeId, Message)> {
        self.probes.retain(|probe| !probe.is_closed());
        self.probes.push(probe);
        if self.began_at.is_some_and(|at| now < at + timeout) {
            return None;
        }

        self.began_at = Some(now);
        Some((self.client, Message::Learner(ToLearner::Look(RangeQuery::read_barrier(0)))))
    }

    /// Handles a message from the learner that the transport couldn't send. The reply to the read
    /// barrier arrives this way, because the internal client has no connection.
    #[cold]
    pub(crate) fn on_unsent(&mut self, to: NodeId, message: &Message) {
        if to == self.client
            && let Message::Client(ToClient::Seen(reply)) = message
        {
            self.began_at = None;
            for probe in self.probes.drain(..) {
                // The probe may have timed out.
                let _ = probe.send(match reply.sight {
                    QueryResult::Part(_) => Ok(()),
                    QueryResult::Refused(Refusal::Restoring) => Err(LOADING),
                    _ => Err(NO_READ),
                });
            }
        }
    }
}

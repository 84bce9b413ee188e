//! The read behind a learner's `/readyz`: a learner is ready if it can serve a linearizable read.
//!
//! The daemon sends its role a read barrier, as a client without a connection would. Anybody may
//! probe, so all probes share one read, and a read that hangs is cancelled before the next begins.

use std::time::Duration;

use synod_link::host;
use synod_protocol::command::Refusal;
use synod_protocol::message::{Message, QueryResult, RangeQuery, ToClient, ToLearner};
use synod_protocol::{ClientId, NodeId};
use tokio::sync::oneshot;

/// How long a probe waits for the read, which may wait for a round and then for a write.
pub(crate) fn read_timeout(disk_delay: Duration) -> Duration {
    Duration::from_secs(1) + 2 * disk_delay
}

pub(crate) const NO_READ: &str = "it can't serve a linearizable read within a second";
const LOADING: &str = "a backup is being restored into its cluster; `synod status` says what to do";

/// The result of a probe, with the reason if the learner isn't ready.
pub(crate) type Readiness = Result<(), &'static str>;

/// The read in flight, and the probes that wait for it.
pub(crate) struct ReadinessRead {
    /// The client in whose name the daemon reads. It is random, so no real client has it.
    client: NodeId,
    /// When the read in flight began.
    began_at: Option<Duration>,
    probes: Vec<oneshot::Sender<Readiness>>,
}

impl ReadinessRead {
    pub(crate) fn new() -> ReadinessRead {
        ReadinessRead { client: ClientId(host::random()).into(), began_at: None, probes: Vec::new() }
    }

    /// Adds a probe. Returns a client and its request, if a new read must begin.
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

    /// The role has sent a message that no connection took. It may be the reply to the read.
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

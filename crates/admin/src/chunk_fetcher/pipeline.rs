//! Pipelines the requests for chunks of a snapshot or of history on one connection to a learner, so
//! that the link doesn't idle for a round trip between two chunks.
//!
//! There are two kinds of request. One names the position of the wanted chunk, and is sent only
//! when no reply is outstanding. The other asks for "the next chunk", and fills the pipeline.
//!
//! A learner normally replies to each request once, and in order. So it is enough to count the
//! outstanding replies. A reply that arrives after its timeout is still used.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use synod_link::{Frame, LinkError, Received};
use synod_protocol::message::{Message, ToClient};
use synod_protocol::{Cluster, Control, MAX_VALUE_BYTES, StallReport};

use crate::rpc::{Connection, RpcError};

/// The maximum number of requests in flight.
const MAX_DEPTH: u64 = 3;
/// After this many consecutive timeouts, the reply counts as lost.
const MAX_TIMEOUTS: u32 = 3;
/// Replaces the usual timeout once the learner has reported that it can't serve the request yet,
/// for example because it is sending other snapshots.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to a learner, and the replies that are due on it.
#[derive(Debug)]
pub struct Pipeline {
    connection: Connection,
    timeout: Duration,
    /// The number of requests that may be in flight.
    depth: u64,
    /// The number of requests whose replies haven't been returned to the caller yet.
    due: u64,
    /// The outstanding replies that [`Pipeline::read_ahead`] has already received.
    early: VecDeque<ToClient>,
    /// Timeouts since the last reply.
    timeouts: u32,
    /// The learner's report of why it has deferred or failed a request. It is cleared when the
    /// wanted chunk arrives.
    notice: Option<StallReport>,
}

impl Pipeline {
    pub(super) fn new(connection: Connection, cluster: &Cluster, timeout: Duration) -> Pipeline {
        // A learner drops replies that overflow its send queue, so the replies in flight may fill
        // at most half of that queue. A chunk can be as large as one value. Assume the largest
        // possible value, because the cluster's limit may have been raised.
        let chunk_bytes = cluster.tuning.chunk_bytes.max(MAX_VALUE_BYTES);
        let fitting = cluster.tuning.peer_queue_bytes / 2 / chunk_bytes;
        let depth = fitting.clamp(1, MAX_DEPTH);
        Pipeline { connection, timeout, depth, due: 0, early: VecDeque::new(), timeouts: 0, notice: None }
    }

    /// The connection, for requests that aren't pipelined. Don't mix its use with
    /// [`Pipeline::request`].
    pub fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    pub(super) fn notice(&self) -> Option<&StallReport> {
        self.notice.as_ref()
    }

    /// Whether the last request has timed out, but its reply may still come.
    pub(super) fn awaits_late_reply(&self) -> bool {
        (1..MAX_TIMEOUTS).contains(&self.timeouts)
    }

    /// Returns the next reply that `is_wanted` accepts. The outstanding replies to earlier requests
    /// are tried first. If none of them is wanted, sends `request`, and returns its reply in any
    /// case.
    ///
    /// `ahead` is the request for "the next chunk". If it is given, copies of it are sent to fill
    /// the pipeline.
    pub async fn request(
        &mut self,
        request: &Message,
        mut ahead: Option<Message>,
        is_wanted: impl Fn(&ToClient) -> bool,
    ) -> Result<ToClient, RpcError> {
        loop {
            let is_own = self.due == 0;
            if is_own {
                self.connection.push(request);
                self.due = 1;
            }
            if let Some(ahead) = ahead.take() {
                (self.due..self.depth).for_each(|_| self.connection.push(&ahead));
                self.due = self.depth;
            }

            let reply = match self.early.pop_front() {
                Some(reply) => Ok(reply),
                None => self.receive().await,
            };

            self.timeouts = if matches!(reply, Err(RpcError::Silent(_))) { self.timeouts + 1 } else { 0 };
            let reply = reply?;
            self.due -= 1;
            if is_wanted(&reply) {
                self.notice = None;
                return Ok(reply);
            } else if is_own {
                return Ok(reply);
            }
        }
    }

    /// Receives and buffers the outstanding replies. Call this while the chunks can't be consumed
    /// yet. The learner sets `TCP_USER_TIMEOUT`, so its kernel closes the connection if this side
    /// stops reading for long. Cancel-safe.
    pub(super) async fn read_ahead(&mut self) {
        while (self.early.len() as u64) < self.due {
            match self.receive().await {
                Ok(reply) => self.early.push_back(reply),
                Err(RpcError::Silent(_)) => {}
                // The next request will run into the same error, and report it.
                Err(_) => return,
            }
        }
    }

    async fn receive(&mut self) -> Result<ToClient, RpcError> {
        loop {
            let timeout = if self.notice.is_some() { NOTICE_TIMEOUT } else { self.timeout };
            let received = self.connection.receive(timeout, |received| match received {
                Received::Frame(Frame::Message(
                    reply @ (ToClient::SnapshotChunk(_) | ToClient::NoSnapshot(_) | ToClient::Recalled(_)),
                    _,
                )) => Some(Ok(reply)),
                Received::Control(control, _) => {
                    if let Control::Stall(report) = *control {
                        Some(Err(report))
                    } else {
                        None
                    }
                }
                _ => None,
            });
            match received.await? {
                Ok(reply) => return Ok(reply),
                Err(notice) if notice.name == StallReport::UNREADABLE => {
                    // The learner won't reply to this request, so `due` is wrong from here on.
                    // Return an error, which makes the fetcher close the connection.
                    let error = io::Error::other(notice.reason.clone());
                    self.notice = Some(notice);
                    return Err(LinkError::from(error).into());
                }
                Err(notice) => self.notice = Some(notice),
            }
        }
    }
}

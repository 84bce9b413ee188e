//! Bounds the memory used by messages to peers that read too slowly (invariant I14 of the
//! specification). There are two limits:
//!
//! - If more than `peer_queue_bytes` are queued for one peer, further messages to it are dropped.
//! - If more than four times as much is queued for all slow clients together, the client with the
//!   longest queue is disconnected.
//!
//! The second limit applies only if several clients are slow. Otherwise a single reply that exceeds
//! the limit could never be delivered.
//!
//! Large watch events may fill only three quarters of a queue. They can keep it full for a long
//! time, and a gateway's other clients would then get no replies (A8: no user can take all
//! resources).

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::message::{Message, QueryReply, QueryResult, ToClient};
use synod_protocol::wire::{CAP_CLIENT, Payload};
use tracing::warn;

use super::Transport;

/// A peer counts as slow when more than `peer_queue_bytes / SLOW_DIVISOR` bytes are queued for it.
pub(super) const SLOW_DIVISOR: u64 = 64;
/// The keys and values of a watch's reply are large if they exceed this size.
const SMALL_EVENT_BYTES: usize = 4 << 10;

fn has_large_events(message: &Message) -> bool {
    let Message::Client(ToClient::Seen(QueryReply { sight: QueryResult::Changes { events, .. }, .. })) =
        message
    else {
        return false;
    };
    let sizes = events.iter().map(|event| {
        event.key.len()
            + event.before.iter().chain(&event.after).map(|record| record.value.len()).sum::<usize>()
    });
    sizes.sum::<usize>() > SMALL_EVENT_BYTES
}

impl<M: Payload + Send + 'static> Transport<M> {
    #[cold]
    pub(super) fn send_to_slow(&mut self, now: Duration, to: NodeId, message: &Message) -> bool {
        let max_bytes = self.cluster.tuning.peer_queue_bytes;
        let queued =
            |node: &NodeId| self.open.get(node).map_or(0, |socket| socket.outbox.queued_bytes() as u64);
        self.slow_clients.extend(matches!(to, NodeId::Client(_)).then_some(to));
        self.slow_clients.retain(|node| queued(node) > max_bytes / SLOW_DIVISOR);

        let queued_bytes = queued(&to);
        let total_bytes = self.slow_clients.iter().map(queued).sum::<u64>();
        let is_crowded = self.slow_clients.len() > 1 && total_bytes / 4 > max_bytes;
        let slowest = if is_crowded { self.slow_clients.iter().copied().max_by_key(queued) } else { None };

        // Don't silently drop the reply to a query, because a watcher would take the silence to
        // mean that nothing has changed. Send a small `Busy` reply instead, which makes the client
        // retry. If even the `Busy` replies pile up, disconnect the client.
        let is_full =
            queued_bytes > max_bytes || (queued_bytes > max_bytes / 4 * 3 && has_large_events(message));
        let busy = if is_full { self.busy_reply_for(message) } else { None };
        let is_overflowing = busy.is_some() && queued_bytes.saturating_sub(max_bytes) > 2 * CAP_CLIENT as u64;
        if let Some(socket) =
            is_overflowing.then_some(to).or(slowest).and_then(|node| self.open.remove(&node))
        {
            self.inputs.ended(socket.connection, "the peer reads too slowly");
        }

        let Some(socket) = self.open.get_mut(&to).filter(|_| queued_bytes <= max_bytes || busy.is_some())
        else {
            if let Some(total) = self.dropped.record(now) {
                warn!(%to, queued_bytes, total, "dropping messages to a peer that reads too slowly");
            }
            return false;
        };

        socket.outbox.push(busy.as_ref().unwrap_or(message));
        socket.mark_dirty(to, &mut self.dirty);
        true
    }

    fn busy_reply_for(&self, message: &Message) -> Option<Message> {
        let Message::Client(ToClient::Seen(reply)) = message else { return None };
        let result = QueryResult::Busy { retry_ms: self.cluster.tuning.times.busy_retry_ms };
        Some(Message::Client(ToClient::Seen(QueryReply { sight: result, ..*reply })))
    }
}

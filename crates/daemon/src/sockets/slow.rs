//! Peers that read more slowly than they are sent to (I14).
//!
//! Each may have `peer_queue_bytes` waiting, and all clients together four times as many. Beyond
//! that, the client with the most loses its connection.

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::message::{Message, Shown, Sight, ToClient};
use synod_protocol::wire::{CAP_CLIENT, Payload};
use tracing::warn;

use super::Sockets;

/// A peer is slow from this part of `peer_queue_bytes` on.
pub(super) const PART: u64 = 64;

impl<M: Payload + Send + 'static> Sockets<M> {
    #[cold]
    pub(super) fn send_to_slow(&mut self, now: Duration, to: NodeId, message: &Message) -> bool {
        let most_bytes = self.file.tuning.peer_queue_bytes;
        let queued = |node: &NodeId| self.open.get(node).map_or(0, |it| it.outbox.queued_bytes() as u64);
        self.slow.extend(matches!(to, NodeId::Client(_)).then_some(to));
        self.slow.retain(|node| queued(node) > most_bytes / PART);
        let (queued_bytes, all_bytes) = (queued(&to), self.slow.iter().map(queued).sum::<u64>());
        let slowest = self.slow.iter().copied().max_by_key(queued).filter(|_| all_bytes / 4 > most_bytes);
        // A watcher takes silence for "nothing has changed". So it is told to ask again, in a few
        // bytes. If even those pile up, its connection ends.
        let again = if queued_bytes > most_bytes { self.busy_instead(message) } else { None };
        let is_missed = again.is_some() && queued_bytes - most_bytes > 2 * CAP_CLIENT as u64;
        if let Some(socket) = is_missed.then_some(to).or(slowest).and_then(|node| self.open.remove(&node)) {
            self.inputs.ended(socket.connection, "reads too slowly");
        }
        let Some(socket) = self.open.get_mut(&to).filter(|_| queued_bytes <= most_bytes || again.is_some())
        else {
            if let Some(total) = self.dropped.note(now) {
                warn!(%to, queued_bytes, total, "drops messages to a peer that reads too slowly");
            }
            return false;
        };
        socket.outbox.push(again.as_ref().unwrap_or(message));
        socket.touch(to, &mut self.touched);
        true
    }

    fn busy_instead(&self, message: &Message) -> Option<Message> {
        let Message::Client(ToClient::Seen(shown)) = message else { return None };
        let sight = Sight::Busy { retry_ms: self.file.tuning.times.busy_retry_ms };
        Some(Message::Client(ToClient::Seen(Shown { sight, ..*shown })))
    }
}

//! A k-way merge of the sessions in a snapshot and its deltas (the later incremental checkpoints).
//! The snapshot and each delta hold one sorted list of sessions, which is spread over chunks.
//! Chunks are read on demand, so only the next few sessions of each list are in memory (I14: memory
//! stays bounded).

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::command::SessionId;
use synod_protocol::metamorphic::Cap;

use super::format::{Decoder, Item};

/// The number of bytes of sessions that are read ahead. All lists share this budget.
const READ_AHEAD_BYTES: Cap<usize> = Cap::size(512 << 10, 1..=500);
/// Limits how often one chunk is read. The merge queues only some of a chunk's sessions at a time,
/// and reads the chunk again for the next ones. With very many deltas, each list's share of
/// `READ_AHEAD_BYTES` is tiny, which would cause too many reads. So each read queues at least 1/32
/// of the chunk, even if that exceeds the budget.
const MAX_READS_PER_CHUNK: usize = 32;

/// Returns the chunk with this number, unless the read fails.
pub(super) type Reread<'a> = dyn FnMut(usize) -> Option<Bytes> + 'a;

/// The state of one session according to one chunk.
enum Entry {
    /// A placeholder: the chunk's sessions from this one on haven't been read yet.
    Unread,
    /// The encoded session.
    Open(Box<[u8]>),
    Ended,
}

pub(super) struct SessionMerge {
    /// Ordered by session and chunk number, so a session's latest state comes last.
    queue: BTreeMap<(SessionId, usize), Entry>,
    /// The bytes that are read ahead in each list.
    read_ahead_bytes: usize,
}

impl SessionMerge {
    pub(super) fn new(lists: usize) -> SessionMerge {
        SessionMerge { queue: BTreeMap::new(), read_ahead_bytes: READ_AHEAD_BYTES.get() / lists.max(1) }
    }

    /// Adds a chunk whose sessions begin with `first`.
    pub(super) fn add_chunk(&mut self, number: usize, first: SessionId) {
        self.queue.insert((first, number), Entry::Unread);
    }

    /// Removes and returns the next open session whose id is lower than `changed`, or the next of
    /// all open sessions if `changed` is `None`. Returns `None` if there is no such session, or if
    /// `reread` fails.
    ///
    /// The caller has a newer state of the session `changed`, so this discards that session's older
    /// states.
    pub(super) fn next_before(
        &mut self,
        changed: Option<SessionId>,
        reread: &mut Reread<'_>,
    ) -> Option<Box<[u8]>> {
        loop {
            let first = self.queue.first_entry()?;
            let (id, number) = *first.key();
            if changed.is_some_and(|changed| changed < id) {
                return None;
            }

            let entry = first.remove();
            let has_later =
                changed == Some(id) || self.queue.keys().next().is_some_and(|(next, _)| *next == id);
            match entry {
                Entry::Unread => self.read_ahead(&reread(number)?, number, id),
                Entry::Open(bytes) if !has_later => return Some(bytes),
                Entry::Open(_) | Entry::Ended => {}
            }
        }
    }

    /// Queues some sessions of a chunk, beginning with `first`.
    fn read_ahead(&mut self, chunk: &[u8], number: usize, first: SessionId) {
        let (mut decoder, _, _) = Decoder::new(chunk).expect("the loader has decoded it");
        let max_bytes = self.read_ahead_bytes.max(chunk.len() / MAX_READS_PER_CHUNK);
        let mut queued_bytes = 0;

        while let Some((item, bytes)) = decoder.item() {
            let (Item::Session(id, _) | Item::SessionEnded(id)) = item else { continue };
            if id < first {
                continue;
            }
            if queued_bytes > max_bytes {
                return self.add_chunk(number, id);
            }

            let entry =
                if matches!(item, Item::Session(..)) { Entry::Open(bytes.into()) } else { Entry::Ended };
            self.queue.insert((id, number), entry);
            queued_bytes += bytes.len();
        }
    }
}

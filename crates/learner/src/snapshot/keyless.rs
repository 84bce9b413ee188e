//! Sends an archiver the *keyless state*: the replicated state without the keys, such as its
//! sessions, leases and users.
//!
//! An archiver is a client that copies all changes to an archive, from which the keys can be
//! rebuilt. With the keyless state, the archive has the whole state at one slot. A disaster
//! recovery may find later slots on the acceptors' disks. It needs the whole state to apply them
//! exactly as the learners did.
//!
//! The keyless state is small, so it is encoded and sent in one step. The learner remembers nothing
//! about the request.

use bytes::Bytes;
use synod_protocol::{ClientId, Control};
use synod_store::{Cursor, Storage};

use crate::admission::{Admission, may_serve};
use crate::state::State;
use crate::timer::Out;

/// The maximum size in bytes. A larger state isn't sent, because encoding it would delay the
/// learner's clients.
const MAX_BYTES: u64 = 8 << 20;

pub(crate) fn send_keyless_state<S: Storage>(
    to: ClientId,
    admission: &Admission,
    state: &State<S>,
    effects: &mut Out,
) {
    // The state contains the password hashes, so a client that acts for a user never gets it.
    let may_send = may_serve(state) && !state.is_loading() && !admission.is_restricted(to);
    let chunks = if may_send { encode(state) } else { None }.unwrap_or(vec![Bytes::new()]);
    let count = chunks.len();
    for (number, chunk) in (1..).zip(chunks) {
        effects.send_control(to, Control::KeylessState(chunk, number < count));
    }
}

fn encode<S: Storage>(state: &State<S>) -> Option<Vec<Bytes>> {
    let (snapshot, tuning) = (state.machine.keyless_snapshot()?, &state.config.tuning);
    let (mut chunks, mut next) = (Vec::new(), Some(Cursor::start()));
    let mut free_bytes = MAX_BYTES.min(tuning.peer_queue_bytes / 4);
    while let Some(cursor) = next {
        let chunk = snapshot.chunk(&cursor, tuning.chunk_bytes);
        free_bytes = free_bytes.checked_sub(chunk.bytes.len() as u64)?;
        chunks.push(chunk.bytes);
        next = chunk.next;
    }
    Some(chunks)
}

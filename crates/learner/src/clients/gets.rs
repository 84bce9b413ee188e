//! Reads of single keys: which wait for a round (S10), and their answers.

use synod_protocol::budget::CALL_BYTES;
use synod_protocol::cap::Cap;
use synod_protocol::message::{Consistency, Read, ReadsBuilder};
use synod_protocol::rights::Access;
use synod_protocol::{ClientId, message};
use synod_store::{Need, Storage};

use super::{Clients, answers};
use crate::reads::{Asked, Waiting};
use crate::state::State;

/// Reads of a caller that are looked up together.
const TOGETHER: Cap<usize> = Cap::part(32, 1..=3);

impl Clients {
    pub(crate) fn on_read<S: Storage>(&mut self, from: ClientId, reads: message::Reads, state: &State<S>) {
        let reads = if self.shares.is_used() { self.admit(from, reads, state) } else { reads };
        let most_key_bytes = usize::try_from(state.config.limits.key_bytes).unwrap_or(usize::MAX);
        let waits = |read: &Read<'_>| read.consistency == Consistency::Linearizable;
        let is_plain = |read: Read<'_>| waits(&read) && read.key.len() <= most_key_bytes;
        if reads.len() as u64 <= self.reads.room() && reads.iter().all(is_plain) {
            return self.wait(from, reads);
        }
        let room = usize::try_from(self.reads.room()).unwrap_or(usize::MAX);
        let (stale, asked): (Vec<Read<'_>>, Vec<Read<'_>>) = reads.iter().partition(|read| !waits(read));
        if !stale.is_empty() {
            self.answer(from, &stale, state);
        }
        let mut waiting = ReadsBuilder::default();
        for read in asked {
            if waiting.len() < room {
                // Cut a key that is too long to one byte over the limit: that shows that there is
                // no such key.
                let key = &read.key[..read.key.len().min(most_key_bytes.saturating_add(1))];
                waiting.push(Read { key, ..read });
            } else {
                let retry_ms = state.config.tuning.times.busy_retry_ms;
                self.outgoing.reads(from, 1).busy(read.id, state.as_of(), retry_ms);
            }
        }
        self.wait(from, waiting.finish());
    }

    /// The reads that are within their caller's budget. The others are told Busy.
    #[cold]
    fn admit<S: Storage>(
        &mut self,
        from: ClientId,
        reads: message::Reads,
        state: &State<S>,
    ) -> message::Reads {
        // Gateways read the empty key to see whether the cluster works.
        let waits = reads.iter().any(|read| !read.key.is_empty());
        if !self.shares.may_slow(from) {
            self.shares.admit(from, reads.len() as u64, waits);
            return reads;
        }
        let is_within = |read: &Read<'_>| {
            let retry_ms = self.shares.admit(from, 1, waits);
            retry_ms.inspect(|ms| self.outgoing.reads(from, 1).busy(read.id, state.as_of(), *ms)).is_none()
        };
        reads.iter().filter(is_within).collect()
    }

    /// Copies the reads: they may lie in a large frame, which would stay in memory while they wait
    /// (I14).
    fn wait(&mut self, client: ClientId, reads: message::Reads) {
        if !reads.is_empty() {
            self.audience.reads();
            self.reads.arrive(Waiting { client, asked: Asked::Reads(reads.detached()) });
        }
    }

    #[inline]
    pub(super) fn answer<S: Storage>(&mut self, client: ClientId, reads: &[Read<'_>], state: &State<S>) {
        if self.shares.counts_gets(client) {
            self.answer_counted(client, reads, state)
        } else {
            self.look_up(client, reads, state)
        }
    }

    /// Answers a few reads at a time, more after small values, while the caller's budget lasts.
    #[cold]
    fn answer_counted<S: Storage>(&mut self, client: ClientId, mut reads: &[Read<'_>], state: &State<S>) {
        let mut together = 1;
        while !reads.is_empty() {
            if together == 1
                && let Some(retry_ms) = self.shares.put_off(client)
            {
                let outgoing = self.outgoing.reads(client, reads.len());
                return reads.iter().for_each(|read| outgoing.busy(read.id, state.as_of(), retry_ms));
            }
            let (some, rest) = reads.split_at(together.min(reads.len()));
            let before = self.outgoing.reads(client, reads.len()).bytes();
            self.look_up(client, some, state);
            let bytes = self.outgoing.reads(client, 0).bytes() - before;
            self.shares.answer(client, bytes);
            (reads, together) =
                (rest, if bytes <= some.len() as u64 * CALL_BYTES { TOGETHER.get() } else { 1 });
        }
    }

    fn look_up<S: Storage>(&mut self, client: ClientId, reads: &[Read<'_>], state: &State<S>) {
        let (as_of, retry_ms, answers) =
            (state.as_of(), state.config.tuning.times.busy_retry_ms, answers(state));
        let (outgoing, acting) = (self.outgoing.reads(client, reads.len()), &self.acting);
        let keys: Vec<&[u8]> = reads.iter().map(|read| read.key).collect();
        state.machine.storage().show(&keys, |number, record| {
            let Read { id, key, .. } = reads[number];
            if outgoing.is_full() || !answers {
                return outgoing.busy(id, as_of, retry_ms);
            }
            if let Err(refusal) = acting.check(client, [Need::Key(key, Access::Read)], &state.machine) {
                return outgoing.refused(id, as_of, refusal);
            }
            // A key over the limit was cut, so a record found for it isn't the one asked for.
            let record = record.filter(|_| key.len() as u64 <= state.config.limits.key_bytes);
            let leases = state.machine.leases();
            let record = record.map(|record| (record.stamp, record.value, leases.of(key)));
            outgoing.found(id, as_of, record);
        });
    }
}

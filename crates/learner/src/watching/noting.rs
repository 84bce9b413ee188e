//! The witness of a slot that is applied.

use synod_protocol::budget::Who;
use synod_protocol::command::SessionId;
use synod_protocol::rights::Actor;
use synod_protocol::{Revision, Value};
use synod_store::{Past, Results, Witness};

use crate::clients::Clients;
use crate::sweeping::Sweeper;

/// Notes the past while a slot is applied, and what transactions of attached clients read.
pub(crate) struct Noting<'a> {
    past: &'a mut Past,
    sweeper: &'a mut Sweeper,
    clients: &'a mut Clients,
    pub(crate) done: Vec<Results>,
}

impl<'a> Noting<'a> {
    pub(crate) fn new(
        past: &'a mut Past,
        sweeper: &'a mut Sweeper,
        clients: &'a mut Clients,
        batch: &Value,
    ) -> Noting<'a> {
        past.begin(batch.bytes());
        Noting { past, sweeper, clients, done: Vec::new() }
    }
}

impl Witness for Noting<'_> {
    fn past(&mut self) -> Option<&mut Past> {
        Some(self.past)
    }

    fn sweeps(&mut self, revision: Revision, step: Option<usize>) {
        self.sweeper.counts.begin(revision, step);
    }

    fn counted(&mut self, count: u64) {
        self.sweeper.counts.on_counted(count);
    }

    fn awaits(&self, session: SessionId) -> bool {
        self.clients.attachments.client(session).is_some()
    }

    fn room_bytes(&self, session: SessionId) -> u64 {
        self.clients.attachments.client(session).map_or(0, |client| self.clients.shares.room_bytes(client))
    }

    fn read(&mut self, session: SessionId, bytes: u64, is_told: bool) {
        self.sweeper.counts.on_read(bytes, is_told);
        if let Some(client) = self.clients.attachments.client(session) {
            self.clients.shares.hold(client, bytes);
        }
    }

    fn called(&mut self, who: Who, bytes: u64) {
        self.clients.shares.called(who, bytes);
    }

    fn took(&mut self, session: SessionId, actor: Option<&Actor>, bytes: u64) {
        self.clients.shares.took(actor, || self.clients.attachments.client(session), bytes);
    }

    fn done(&mut self, results: Results) {
        self.done.extend(self.sweeper.counts.on_done(results));
    }
}

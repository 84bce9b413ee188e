//! What a session sends: proposals to the leader, and attachments and reads to its learner. All
//! that is ready shares one message.

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::cap::Cap;
use synod_protocol::command::{BatchBuilder, Command, SessionId};
use synod_protocol::message::{Attach, Message, Propose, ToLearner, ToProposer};
use synod_protocol::{Value, wire};

use super::calls::CallId;
use super::flights::Flight;
use super::home::Attached;
use super::leader::Route;
use super::{Life, Opening, Session};

/// A proposal is sent once its commands have this many bytes. The last command may exceed it.
const PROPOSE_BYTES: Cap<usize> = Cap::part(wire::CAP_CLIENT / 4, 1..=200);
/// Most sequences in one Attach, so that it fits a frame. The other calls are answered when they
/// are sent again.
const PENDING: Cap<usize> = Cap::part(wire::CAP_CLIENT / 16, 1..=4);

impl<T> Session<T> {
    /// Proposes the ready commands, if a proposer or learner can take them.
    pub(super) fn send_commands(&mut self, now: Duration) {
        let ready = match &self.life {
            Life::None => false,
            Life::Opening(opening) => opening.asked.is_none() && !self.calls.is_empty() && now >= opening.due,
            Life::Open(_) => {
                let room = self.congestion.has_room(self.calls.under_way_bytes());
                room && self.calls.has_ready() && !self.is_doubtful(now)
            }
        };
        if !ready {
            return;
        }
        let through = self.home.learner().filter(|learner| self.links.is_up(*learner));
        match self.leader.route(&self.links, through, now) {
            Route::Wait => {}
            Route::Dial(proposer) => {
                self.dial(proposer.into(), now);
                // While it is being dialed, another node may take the commands.
                self.send_commands(now);
            }
            Route::Send(to) => match self.life {
                Life::None => {}
                Life::Opening(_) => self.propose_open(to, now),
                Life::Open(session) => self.propose_calls(to, session, now),
            },
        }
    }

    fn propose_open(&mut self, to: NodeId, now: Duration) {
        let Life::Opening(Opening { nonce, attempts, .. }) = self.life else { return };
        let mut batch = BatchBuilder::default();
        match &self.actor {
            Some(actor) => batch.push_signed(&Command::Open { nonce }, actor.borrowed()),
            None => batch.push(&Command::Open { nonce }),
        }
        let tag = self.propose(to, batch.finish().0);
        let due = now + self.resend_delay(attempts);
        self.life = Life::Opening(Opening { nonce, asked: Some((tag, to)), due, attempts });
    }

    fn propose_calls(&mut self, to: NodeId, session: SessionId, now: Duration) {
        let mut batch = BatchBuilder::default();
        let (mut carried, mut attempts, most_bytes) = (Vec::new(), 0, PROPOSE_BYTES.get());
        while self.congestion.has_room(self.calls.under_way_bytes())
            && let Some(id) = self.calls.next_ready()
        {
            if let Some(command) = self.calls.command(id, session) {
                match &self.actor {
                    // By the first command, the leader sees whose budget a proposal takes.
                    Some(actor) if batch.is_empty() => batch.push_signed(&command, actor.borrowed()),
                    Some(_) | None => batch.push(&command),
                }
            }
            attempts = attempts.max(self.calls.launch(id, self.tag + 1, now));
            carried.push(id);
            if batch.len() >= most_bytes {
                self.launch(to, batch.finish().0, std::mem::take(&mut carried), attempts, now);
            }
        }
        if !batch.is_empty() {
            self.launch(to, batch.finish().0, carried, attempts, now);
        }
        self.renew_at = now + self.renew_every;
    }

    fn launch(&mut self, to: NodeId, commands: Value, calls: Vec<CallId>, attempts: u32, now: Duration) {
        let delay = self.resend_delay(attempts);
        let tag = self.propose(to, commands);
        self.flights.insert(tag, Flight { to, sent: now, delay, due: now + delay, calls });
    }

    fn propose(&mut self, to: NodeId, commands: Value) -> u64 {
        self.tag += 1;
        let propose = Propose { tag: self.tag, commands };
        let message = match to {
            NodeId::Learner(_) => Message::Learner(ToLearner::Forward(propose)),
            NodeId::Proposer(_) => Message::Proposer(ToProposer::Propose(propose)),
            NodeId::Acceptor(_) | NodeId::Client(_) => {
                unreachable!("commands go to proposers and learners, not to {to}")
            }
        };
        self.send(to, message);
        self.tag
    }

    /// Attaches the session to its home, if it isn't yet. Goes out after the proposals and names
    /// their calls, so that no reply is missed.
    pub(super) fn send_attach(&mut self, now: Duration) {
        let Some(learner) = self.home.learner().filter(|learner| self.links.is_up(*learner)) else { return };
        let needed = self.is_waiting(now);
        let (wanted, attach) = match &self.life {
            Life::Opening(opening) if needed => {
                (Attached::Nonce(opening.nonce), Attach::Nonce(opening.nonce))
            }
            Life::Open(session) if needed => {
                if self.home.attached == Some(Attached::Session(*session)) {
                    return;
                }
                let pending = self.calls.pending().take(PENDING.get()).collect();
                (Attached::Session(*session), Attach::Session { session: *session, pending })
            }
            Life::None | Life::Opening(_) | Life::Open(_) => return,
        };
        if self.home.attached != Some(wanted) {
            self.home.attached = Some(wanted);
            self.send(learner.into(), Message::Learner(ToLearner::Attach(attach)));
        }
    }

    pub(super) fn send_questions(&mut self, now: Duration) {
        let Some(learner) = self.home.learner().filter(|learner| self.links.is_up(*learner)) else { return };
        let usual = self.reply_patience();
        while let Some(question) = self.questions.take_due(usual, now) {
            self.send(learner.into(), question);
        }
    }

    pub(super) fn send_reads(&mut self, now: Duration) {
        let Some(learner) = self.home.learner().filter(|learner| self.links.is_up(*learner)) else { return };
        let usual = self.reply_patience();
        while let Some(reads) = self.reads.take_unsent(usual, now, &mut self.random) {
            self.send(learner.into(), Message::Learner(ToLearner::Read(reads)));
        }
    }
}

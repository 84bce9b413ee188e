//! A session's connections: which nodes it dials, which it leaves, and what it sends again then.

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::message::{Message, ToLearner};
use synod_protocol::pulse::Beat;

use super::{Effect, Session};

impl<T> Session<T> {
    /// A connection that was dialed is up. If several learners were dialed, the first to answer
    /// becomes the home.
    pub fn on_link_up(&mut self, node: NodeId, now: Duration) {
        let home = self.home.learner().map(NodeId::from);
        if matches!(node, NodeId::Learner(_))
            && home.is_some_and(|home| home != node && self.links.is_up(home))
        {
            self.hang_up(node);
        } else {
            self.links.up(node);
            if matches!(node, NodeId::Learner(_)) {
                if let Some(actor) = &self.actor {
                    let acts = ToLearner::ActsFor(actor.clone());
                    self.effects.push(Effect::Send(node, Message::Learner(acts)));
                }
                self.home.connected(now);
            }
        }
    }

    /// The peer has answered [`Effect::Ask`].
    pub fn on_answer(&mut self, node: NodeId, now: Duration) {
        self.links.answered(node, now);
    }

    /// A dial has failed, or a connection has ended.
    pub fn on_link_down(&mut self, node: NodeId, why: String, now: Duration) {
        if self.links.is_up(node) {
            self.leader.suspect(node, now);
        } else if self.links.has_failed(node) {
            self.leader.unreachable(node);
        }
        self.lose(node, why, now);
    }

    pub(super) fn lose(&mut self, node: NodeId, why: String, now: Duration) {
        self.links.down(node, why, now, &mut self.random);
        if self.home.is(node) {
            self.home.lost();
            self.reads.send_all_again();
            self.questions.send_all_again();
        }
        self.send_again_what_went_to(node, now);
    }

    /// Asks connected peers whether they are there, and hangs up if they don't answer: a broken
    /// network may lose every message without an error.
    pub(super) fn listen(&mut self, now: Duration) {
        if !self.needs_links(now) {
            return;
        }
        for (node, beat) in self.links.beat(now) {
            match beat {
                Beat::Wait => {}
                Beat::Ask => self.effects.push(Effect::Ask(node)),
                Beat::Silent => {
                    self.hang_up(node);
                    self.leader.silent(node);
                    self.lose(node, "it is connected, but doesn't answer".into(), now);
                }
            }
        }
    }

    fn needs_links(&mut self, now: Duration) -> bool {
        self.is_waiting(now) || self.wants_leader()
    }

    pub(super) fn hang_up(&mut self, node: NodeId) {
        self.links.hung_up(node);
        self.effects.push(Effect::HangUp(node));
    }

    pub(super) fn dial(&mut self, node: NodeId, now: Duration) {
        self.links.dialing(node, now);
        self.effects.push(Effect::Dial(node));
    }

    pub(super) fn find_home(&mut self, now: Duration) {
        if !self.needs_links(now) {
            return;
        }
        if self.home.patience_ends(self.reply_patience()).is_some_and(|end| now >= end) {
            self.leave_home(now);
        }
        if let Some(learner) = self.home.candidate(&self.links, now) {
            self.dial(learner.into(), now);
        }
    }

    /// Turns to the next learner, with everything that is waited for.
    pub(super) fn leave_home(&mut self, now: Duration) {
        let left = self.home.leave(now);
        if let Some(left) = left.filter(|left| self.links.is_up(*left)) {
            self.hang_up(left.into());
            self.send_again_what_went_to(left.into(), now);
        }
        self.reads.send_all_again();
        // The only learner isn't left: it still has all questions.
        if left.is_some() {
            self.questions.send_all_again();
        }
    }
}

//! The output of `Session`, the client's protocol state machine, which does no I/O itself. The
//! driver (the task that owns the sockets) carries out these effects in the order in which they
//! were created.

use synod_protocol::command::Outcome;
use synod_protocol::message::{Message, ToLearner};
use synod_protocol::{LearnerId, NodeId, Slot};

use crate::outcome::{At, CallResult, Failure, Response};

/// An action that the driver must carry out for a [`Session`](super::Session).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect<T> {
    /// Connect to the node. Then call [`on_link_up`](super::Session::on_link_up) or
    /// [`on_link_down`](super::Session::on_link_down).
    Dial(NodeId),
    /// Close the connection. Don't call `on_link_down` for it.
    HangUp(NodeId),
    /// Send the message over an established connection.
    Send(NodeId, Message),
    /// Send a keepalive over an established connection. When the peer replies, call
    /// [`on_keepalive_reply`](super::Session::on_keepalive_reply).
    Ask(NodeId),
    /// Deliver the result of a request. `T` identifies the request: the driver passed this value to
    /// the session as the argument `reply_to` when it submitted the request.
    Ended(T, CallResult),
}

/// The effects that the driver hasn't taken yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Effects<T>(Vec<Effect<T>>);

impl<T> Effects<T> {
    pub(super) fn new() -> Effects<T> {
        Effects(Vec::new())
    }

    pub(super) fn take(&mut self) -> Vec<Effect<T>> {
        std::mem::take(&mut self.0)
    }

    /// Reserves capacity for the results of this many requests, to avoid repeated reallocation.
    #[inline]
    pub(super) fn reserve(&mut self, calls: usize) {
        self.0.reserve(calls);
    }

    #[inline]
    pub(super) fn push(&mut self, effect: Effect<T>) {
        self.0.push(effect);
    }

    #[inline]
    pub(super) fn send_to_learner(&mut self, learner: LearnerId, message: ToLearner) {
        self.push(Effect::Send(learner.into(), Message::Learner(message)));
    }

    /// Completes a request with this result.
    #[inline]
    pub(super) fn complete(&mut self, reply_to: T, result: CallResult) {
        self.push(Effect::Ended(reply_to, result));
    }

    /// Fails a request that has had no effect, and never will.
    pub(super) fn fail(&mut self, reply_to: T, failure: Failure) {
        self.complete(reply_to, Err(failure.into()));
    }

    /// Completes a `close` successfully without waiting for a reply from the cluster. Use this if
    /// the cluster has no session to end.
    pub(super) fn complete_close(&mut self, reply_to: T, slot: Slot) {
        self.complete(reply_to, Ok(At { value: Response::Outcome(Outcome::Closed), slot }));
    }
}

//! The story of a run: lines for people, and a hash that is the same whenever a seed is repeated.

use std::fmt::Debug;
use std::hash::Hash;

use bytes::Bytes;
use synod_client::CallResult;
use synod_protocol::message::{Message, ToLearner};
use synod_protocol::trace::explain::explain;
use synod_protocol::trace::summary::Summarize;
use synod_protocol::transport::handshake::Greeting;
use synod_protocol::{NodeId, command, wire};
use xxhash_rust::xxh3::Xxh3;

use crate::node::Input;
use crate::plan::Us;

/// Observes everything that happens in a run.
pub(crate) trait Tracer {
    /// A process handles an event from its inbox.
    fn input(&mut self, now: Us, to: NodeId, input: &Input);
    /// A server's timers fire.
    fn timers(&mut self, now: Us, of: NodeId, due: impl Iterator<Item: Debug>);
    /// A process has synced something to its disk: an acceptor's records, or the slot of a
    /// learner's checkpoint.
    fn persisted(&mut self, now: Us, by: NodeId, what: &impl Hash);
    /// Something else happened.
    fn note(&mut self, now: Us, what: impl FnOnce() -> String);
    /// A call ended.
    fn ended(&mut self, now: Us, client: NodeId, key: &Bytes, ended: &CallResult);
}

/// Hashes every event that a process handles and everything that it syncs, and passes lines to
/// `print`. Both take time, so both are optional.
pub(crate) struct Story<F> {
    hash: Option<Xxh3>,
    print: Option<F>,
}

impl<F: FnMut(String)> Story<F> {
    /// A story that is printed line by line and hashed, or neither.
    pub(crate) fn new(print: Option<F>) -> Story<F> {
        Story { hash: print.is_some().then(Xxh3::new), print }
    }

    /// A story that is hashed, but not printed.
    pub(crate) fn hashed() -> Story<F> {
        Story { hash: Some(Xxh3::new()), print: None }
    }

    /// The hash of everything so far, or 0 if this story isn't hashed.
    pub(crate) fn trace_hash(&self) -> u64 {
        self.hash.as_ref().map_or(0, Xxh3::digest)
    }

    fn add_to_hash(&mut self, now: Us, node: NodeId, what: &impl Hash) {
        if let Some(hash) = &mut self.hash {
            (now, node, what).hash(hash);
        }
    }

    fn line(&mut self, now: Us, text: impl FnOnce() -> String) {
        if let Some(print) = &mut self.print {
            print(format!("{:>10}.{:03} ms  {}", now / 1000, now % 1000, text()));
        }
    }
}

impl<F: FnMut(String)> Tracer for Story<F> {
    fn input(&mut self, now: Us, to: NodeId, input: &Input) {
        self.add_to_hash(now, to, input);
        self.line(now, || match input {
            Input::Message { from, message, .. } => {
                format!("{from:>4} -> {to:<4} {}", describe(*from, to, message))
            }
            Input::Control { from, control, .. } => format!("{from:>4} -> {to:<4} {control:?}"),
            Input::Order(Some(request)) => format!("        {to:<4} is asked: {request:?}"),
            Input::Order(None) => format!("        {to:<4} gets SIGTERM"),
            Input::Timer(timer) => format!("        {to:<4} timer {timer:?}"),
            Input::Start => format!("        {to:<4} begins"),
            Input::Called { greeting, .. } => format!("        {to:<4} is called: {}", greeted(greeting)),
            Input::Replied { peer, greeting, .. } => format!("{peer:>4} -> {to:<4} {}", greeted(greeting)),
            Input::Up { peer } => format!("        {to:<4} connection with {peer} is up"),
            Input::Ended { peer, .. } => format!("        {to:<4} connection with {peer} is gone"),
            Input::Answered { peer, .. } => format!("        {to:<4} hears that {peer} is there"),
            Input::Progress { peer, .. } => format!("        {to:<4} is receiving from {peer}"),
            Input::Members(reported) => format!("        {to:<4} gets roster number {}", reported.now.number),
        });
    }

    fn timers(&mut self, now: Us, of: NodeId, due: impl Iterator<Item: Debug>) {
        if self.hash.is_none() {
            return;
        }
        for timer in due {
            let name = format!("{timer:?}");
            self.add_to_hash(now, of, &name);
            self.line(now, || format!("        {of:<4} timer {name}"));
        }
    }

    fn persisted(&mut self, now: Us, by: NodeId, what: &impl Hash) {
        self.add_to_hash(now, by, what);
    }

    fn note(&mut self, now: Us, what: impl FnOnce() -> String) {
        self.line(now, || format!("     *  {}", what()));
    }

    fn ended(&mut self, now: Us, client: NodeId, key: &Bytes, ended: &CallResult) {
        self.line(now, || {
            let outcome = match ended {
                Ok(answer) => format!("ok at slot {}: {:?}", answer.slot, answer.value),
                Err(error) => error.to_string(),
            };
            format!("        {client:<4} call on {key:?} ended: {outcome}")
        });
    }
}

/// The sentences about a message, and how many commands its values hold.
fn describe(from: NodeId, to: NodeId, message: &Message) -> String {
    let mut text = Vec::new();
    message.brief(&mut |summary| text.push(explain(from, to, summary, "").what));
    let mut counts = Vec::new();
    wire::values(message, &mut |value| counts.extend(command::count(value)));
    let is_read = matches!(message, Message::Learner(ToLearner::Read(_)) | Message::Client(_));
    match counts.as_slice() {
        _ if is_read => {}
        [] => {}
        [0] => text.push("(noop)".to_string()),
        counts => text.push(format!("({} commands)", counts.iter().sum::<u32>())),
    }
    text.join(" ")
}

fn greeted(greeting: &Greeting) -> String {
    match greeting {
        Greeting::Hello(hello) => format!("hello from {}, with members number {}", hello.from, hello.known.0),
        Greeting::Refused(why) => format!("refused: {why:?}"),
        Greeting::Stop(hello, _) => format!("{} says that the disk went back", hello.from),
        Greeting::AskBack(question) => format!("has {} called {}?", question.to, question.from),
        Greeting::Made(calls) => format!("has made {} of these calls", calls.len()),
        Greeting::AskRosters { from } => format!("{from} wants to know the members"),
        Greeting::Rosters(reported) => format!("knows members number {}", reported.rosters.now.number),
    }
}

#[cfg(test)]
mod tests {
    use synod_acceptor::Record;
    use synod_protocol::{AcceptorId, Slot};

    use super::*;

    #[test]
    fn the_hash_depends_on_the_persisted_records() {
        let hash = |floor| {
            let mut story = Story::<fn(String)>::hashed();
            story.persisted(0, AcceptorId(1).into(), &[Record::Truncated { floor: Slot(floor) }]);
            story.trace_hash()
        };
        assert_eq!(hash(2), hash(2));
        assert_ne!(hash(2), hash(3));
    }
}

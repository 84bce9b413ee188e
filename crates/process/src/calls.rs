//! This process's own calls. Each is one greeting to one address, and waits a limited time for one
//! reply. The latest hellos are remembered, since the called process may ask about them.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use synod_protocol::hello::{AskBack, Call, Greeting, Hello, SocketAddr};
use synod_protocol::{NodeId, Positions};
use tracing::warn;

use crate::{ConnectionId, Network, Order};

/// Own hellos that are remembered: more than are sent within any timeout.
const REMEMBERED: usize = 1_024;
/// How long clients are told of another process that uses our name.
const NAMESAKE: Duration = Duration::from_secs(10);

/// The reply to a call, or why there is none.
pub(crate) type Reply = Result<Greeting, String>;

/// What a call is for.
#[derive(Debug, PartialEq)]
pub(crate) enum Purpose {
    /// To get a connection for messages. Disks had come this far before the call.
    Link(Positions),
    /// To tell an acceptor that it must stop.
    Stop,
    /// To ask who the members are.
    Members,
    /// To ask whether the node has made the calls on these connections.
    CallBack(Vec<ConnectionId>),
}

/// A call that waits for its reply.
#[derive(Debug)]
pub(crate) struct OwnCall {
    pub(crate) to: NodeId,
    pub(crate) address: String,
    pub(crate) purpose: Purpose,
    pub(crate) since: Duration,
    pub(crate) timeout: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Calls {
    pub(crate) under_way: BTreeMap<ConnectionId, OwnCall>,
    /// Rises with each call and each hello.
    count: u64,
    secret: u128,
    /// Number and target of the latest hellos.
    hellos: VecDeque<(u64, NodeId)>,
    /// From where and when another process last called in our name.
    namesake: Option<(SocketAddr, Duration)>,
}

impl Calls {
    pub(crate) fn new(secret: u128) -> Calls {
        Calls { secret, ..Calls::default() }
    }

    /// From where another process has called in our name lately.
    pub(crate) fn namesake(&self, now: Duration) -> Option<SocketAddr> {
        self.namesake.filter(|(_, at)| now < *at + NAMESAKE).map(|(address, _)| address)
    }
}

impl Network {
    /// The hello for a new call to `to`. This process confirms it, if `to` asks.
    pub fn hello_of_call(&mut self, to: NodeId) -> Hello {
        let calls = &mut self.calls;
        calls.count += 1;
        // Not from `Random`: whoever has seen one of its numbers can compute the next.
        let call = BuildHasherDefault::<DefaultHasher>::new().hash_one((calls.secret, calls.count));
        calls.hellos.push_back((call, to));
        if calls.hellos.len() > REMEMBERED {
            calls.hellos.pop_front();
        }
        Hello { call, ..self.hello(to) }
    }

    pub(crate) fn call(
        &mut self,
        now: Duration,
        to: NodeId,
        address: String,
        greeting: Greeting,
        purpose: Purpose,
    ) {
        self.calls.count += 1;
        let connection = ConnectionId::of_call(self.calls.count);
        let timeout = match purpose {
            // Callers must get their reply within their own timeout.
            Purpose::CallBack(_) => self.hello_timeout() / 2,
            Purpose::Link(_) | Purpose::Stop | Purpose::Members => self.hello_timeout(),
        };
        self.orders.push_back(Order::Call {
            connection,
            to,
            address: address.clone(),
            greeting: greeting.into(),
        });
        self.calls.under_way.insert(connection, OwnCall { to, address, purpose, since: now, timeout });
        self.wake_by(now + timeout);
    }

    pub(crate) fn on_replied(&mut self, now: Duration, connection: ConnectionId, reply: Reply) {
        let Some(OwnCall { to, address, purpose, .. }) = self.calls.under_way.remove(&connection) else {
            return;
        };
        match purpose {
            Purpose::Link(known) => return self.on_hello(now, to, connection, known, reply),
            Purpose::Stop => self.dial_later(now, to),
            Purpose::Members => self.on_members_told(now, to, address, reply),
            Purpose::CallBack(callers) => self.on_called_back(now, (to, address), callers, reply),
        }
        self.close(connection);
    }

    /// Ends the calls whose time is over.
    pub(crate) fn give_calls_up(&mut self, now: Duration) {
        let calls =
            self.calls.under_way.iter().map(|(connection, call)| (*connection, call.since, call.timeout));
        for (connection, since, timeout) in calls.collect::<Vec<_>>() {
            if now < since + timeout {
                self.wake_by(since + timeout);
            } else {
                self.on_replied(now, connection, Err(format!("no hello within {timeout:?}")));
            }
        }
    }

    /// Which of these calls this process made. If another process calls in our name, that is
    /// logged: two processes may run with one id.
    pub(crate) fn made(&mut self, now: Duration, question: &AskBack) -> Vec<u64> {
        let node = self.node;
        if question.to != node {
            return Vec::new();
        }
        let is_made =
            |call: &&Call| self.calls.hellos.iter().rev().any(|own| *own == (call.number, question.from));
        let (made, others): (Vec<&Call>, Vec<_>) = question.calls.iter().partition(is_made);
        // Shortly after the start, the call may be of an earlier life of this process.
        if let Some(other) = others.first().filter(|_| now > self.started + self.hello_timeout()) {
            self.calls.namesake = Some((other.address, now));
            if let Some(total) = self.complaints.namesake.note(now) {
                let here = self.cluster().address(node).unwrap_or_default();
                warn!(
                    called = %question.from, from = %other.address, %here, total,
                    "another process says that it is {node}, and is refused; run each id only once: stop that process, or give it its own id"
                );
            }
        }
        made.iter().map(|call| call.number).collect()
    }
}

/// Why a call has failed that didn't get the reply that it wanted.
pub(crate) fn why_not(reply: Reply) -> String {
    match reply {
        Err(why) => why,
        Ok(Greeting::Refused(refused)) => refused.to_string(),
        Ok(_) => "the other side sent an unexpected greeting".into(),
    }
}

//! Decides which inbound connections are accepted, and what the refused ones are sent. In this
//! file, a *caller* is the process that dialed, and its *hello* is the first frame, in which it
//! claims an ID. There are two kinds of caller:
//!
//! - A *listed* caller is a member, or an observer that the cluster file names. It is admitted once
//!   its ID is authenticated. With TLS, its certificate does that. Without TLS, this process makes
//!   a *callback*: it dials the member's known address, and asks whether the connection is really
//!   that member's (`callback.rs`). A listed caller's new connection replaces its older one.
//! - A *guest* is a client or any other observer, and may only make requests. A guest is refused if
//!   its ID is already connected. Otherwise a caller could close a guest's connection by claiming
//!   that guest's ID.
//!
//! With TLS, an acceptor also admits a proposer that it doesn't list yet, under the guests'
//! connection limit and ID check.
//!
//! A refused caller is sent the reason, which contains only information that is public anyway. The
//! details go to this process's log. A caller whose hello names another cluster is refused (rule
//! S12: each process knows which cluster it belongs to).

use std::time::Duration;

use synod_protocol::advice::Remedy;
use synod_protocol::cluster::Protection;
use synod_protocol::transport::handshake::{
    self, CallbackRequest, DialAttempt, Greeting, HandshakeRefusal, Hello, SocketAddr,
};
use synod_protocol::{Halt, NodeId};
use tracing::{debug, warn};

use super::callback::{Caller, DueCallback, Verification};
use super::handshakes::{Purpose, Reply, failure_reason};
use super::{Network, Notification};
use crate::host::{ConnectionId, HostCommand};

impl Network {
    /// Handles the first frame of an inbound connection.
    pub(crate) fn on_inbound(
        &mut self,
        now: Duration,
        connection: ConnectionId,
        address: SocketAddr,
        greeting: Greeting,
    ) {
        let reply = match greeting {
            Greeting::Hello(hello) => {
                return self.on_hello(now, Caller { connection, address, hello, stop: None });
            }
            Greeting::Stop(hello, why) if self.is_listed(hello.from) && why.is_for(self.identity()) => {
                return self.on_hello(now, Caller { connection, address, hello, stop: Some(why) });
            }
            Greeting::Stop(hello, why) => {
                debug!(from = %hello.from, %why, "ignored a stop request that is outdated, for another disk, or not from a member");
                return self.close(connection);
            }
            Greeting::AskBack(request) => Greeting::Made(self.confirm_dials(now, &request)),
            Greeting::AskRosters { .. } => Greeting::Rosters(self.members()),
            Greeting::Refused(_) | Greeting::Made(_) | Greeting::Rosters(_) => {
                self.complaints.record_refusal(now, &failure_reason(Ok(greeting)));
                return self.close(connection);
            }
        };
        self.commands.push_back(HostCommand::Reply { connection, greeting: reply.into() });
    }

    fn on_hello(&mut self, now: Duration, caller: Caller) {
        // A process sometimes dials its own ID, to find out whether a duplicate of it is running
        // (`send_self_check`). If this process has sent this hello itself, the check has found no
        // duplicate. So close the connection without a reply.
        if caller.hello.from == self.node && self.handshakes.has_dialed(caller.hello.call, self.node) {
            return self.close(caller.connection);
        }

        self.warn_if_disk_is_lost(now, &caller.hello);
        match self.check_admission(&caller.hello) {
            Ok(()) if self.is_listed(caller.hello.from) && !self.has_certificates() => {
                self.await_callback(now, caller)
            }
            Ok(()) => self.admit(now, caller),
            Err(why) => self.refuse(now, &caller, why),
        }
    }

    /// Warns if this acceptor's disk is empty although a proposer of a running cluster dials it. A
    /// cluster dials an acceptor only after a formation or a reconfiguration has prepared the
    /// acceptor's disk. So the acceptor must have lost that disk.
    fn warn_if_disk_is_lost(&mut self, now: Duration, hello: &Hello) {
        if let (NodeId::Acceptor(id), NodeId::Proposer(caller)) = (self.node, hello.from)
            && hello.to == self.node
            && hello.standing.cluster.is_some()
            && self.durable_identity.disk.is_none()
            && self.calls_without_disk.record(now).is_some()
        {
            let remedy = Remedy::FindOrReplaceDisk(id).worded(self.deployment());
            let hint = format!("check that --data-dir names the acceptor's directory, and {remedy}");
            warn!(%caller, %hint, "a running cluster connected to this acceptor, but its disk is empty, so it doesn't vote");
        }
    }

    fn has_certificates(&self) -> bool {
        matches!(self.file.protection, Protection::Tls(_))
    }

    /// Checks whether this caller may connect, assuming that its ID is authentic.
    fn check_admission(&self, hello: &Hello) -> Result<(), HandshakeRefusal> {
        let refused_by = self.node;
        let from = hello.from;
        handshake::check(&self.hello(from), hello)?;

        let dials = self.cluster().dials(from, self.node);
        let is_served = match from {
            NodeId::Learner(_) => dials,
            // With TLS, the caller needn't be listed yet. Only proposers get past `dials` here, and
            // a proposer's certificate is issued only to a process that is meant to be a member.
            NodeId::Acceptor(_) | NodeId::Proposer(_) => {
                dials && (self.is_listed(from) || self.has_certificates())
            }
            NodeId::Client(_) => true,
        };
        let needs_cluster = !matches!(self.node, NodeId::Acceptor(_)) && !matches!(from, NodeId::Client(_));

        if !is_served {
            Err(HandshakeRefusal::NotServed { refused_by, from })
        } else if needs_cluster && (self.adoption.adopted().is_none() || self.is_yielding) {
            Err(HandshakeRefusal::NotReady { refused_by })
        } else if self.is_listed(from) {
            // The connection limit doesn't apply to listed callers, because they are few and the
            // cluster needs its members.
            Ok(())
        } else if self.peers.guests() as u64 >= self.file.tuning.connections {
            Err(HandshakeRefusal::Full { refused_by })
        } else if self.is_connected(from) {
            Err(HandshakeRefusal::NameTaken { refused_by, from })
        } else {
            Ok(())
        }
    }

    /// Holds back a caller that claims to be a member, until that member has answered a callback.
    fn await_callback(&mut self, now: Duration, caller: Caller) {
        let addresses = self.membership.addresses(&self.file, caller.hello.from);
        let wake_at = self.callbacks.enqueue(now, caller, addresses, now + self.hello_timeout());
        self.wake_by(wake_at);
        if let Some(oldest) = self.callbacks.pop_excess() {
            self.evict(now, oldest);
        }
    }

    fn evict(&mut self, now: Duration, connection: ConnectionId) {
        self.complaints.record_refusal(
            now,
            "too many connections are waiting for identity verification, so the oldest was closed",
        );
        self.close(connection);
    }

    /// Closes the connections of callers that have timed out, and sends the callbacks that are due.
    pub(super) fn send_callbacks(&mut self, now: Duration) {
        while let Some(expired) = self.callbacks.pop_expired(now) {
            self.evict(now, expired);
        }
        for DueCallback { to, address, connections, attempts } in self.callbacks.take_due(now) {
            let request = Greeting::AskBack(CallbackRequest { from: self.node, to, calls: attempts });
            self.greet(now, to, address, request, Purpose::Callback(connections));
        }
        self.wake_by(self.callbacks.due_at());
    }

    pub(super) fn on_callback_reply(
        &mut self,
        now: Duration,
        (from, address): (NodeId, String),
        connections: Vec<ConnectionId>,
        reply: Reply,
    ) {
        let confirmed = if let Ok(Greeting::Made(confirmed)) = reply {
            Some(confirmed)
        } else {
            debug!(node = %from, error = failure_reason(reply), "couldn't connect back to a peer to verify its identity");
            None
        };

        let refused_by = self.node;
        for connection in connections {
            match self.callbacks.verify(connection, &address, confirmed.as_deref()) {
                Some((caller, Verification::Confirmed)) => {
                    self.membership.on_reached(from, &address);
                    self.admit(now, caller);
                }
                Some((caller, Verification::Denied)) => {
                    self.refuse(now, &caller, HandshakeRefusal::Namesake { refused_by, from });
                }
                Some((caller, Verification::Unreachable)) => {
                    self.refuse(now, &caller, HandshakeRefusal::Unreachable { refused_by, from });
                }
                None => {}
            }
        }

        let next_at = self.callbacks.finish(now, from, address);
        self.wake_by(next_at);
    }

    /// Answers a callback. The peer sends some dial attempts that it has received under this
    /// process's ID, and this returns the numbers of those that this process really made. Any other
    /// attempt is logged, because it suggests that a second process runs with the same ID.
    fn confirm_dials(&mut self, now: Duration, request: &CallbackRequest) -> Vec<u64> {
        let node = self.node;
        if request.to != node {
            return Vec::new();
        }

        let is_own = |attempt: &&DialAttempt| self.handshakes.has_dialed(attempt.number, request.from);
        let (own, others): (Vec<&DialAttempt>, Vec<_>) = request.calls.iter().partition(is_own);
        // Don't warn shortly after startup, because the attempt may come from this process's
        // previous run.
        if let Some(other) = others.first()
            && now > self.started_at + self.hello_timeout()
        {
            self.handshakes.record_duplicate(now, other.address);
            if let Some(total) = self.complaints.namesake.record(now) {
                let here = self.cluster().address(node).unwrap_or_default();
                warn!(
                    called = %request.from, from = %other.address, %here, total,
                    %node,
                    hint = "stop that process, or give it its own id",
                    "refused another process that claims this process's id"
                );
            }
        }

        own.iter().map(|attempt| attempt.number).collect()
    }

    fn admit(&mut self, now: Duration, Caller { connection, address, hello, stop }: Caller) {
        if let Some(order) = stop {
            let Halt { cause, fact } = order.halt();
            self.notifications
                .push_back(Notification::Halt(cause.because(format!("{} says: {fact}", hello.from))));
            return self.close(connection);
        }

        let ours = Hello { namesake: self.handshakes.duplicate(now), ..self.hello(hello.from) };
        self.commands.push_back(HostCommand::Welcome { connection, greeting: Greeting::Hello(ours).into() });
        debug!(peer = %hello.from, "accepted an incoming connection");
        self.open(now, hello.from, connection);
        if let NodeId::Client(client) = hello.from {
            self.notifications.push_back(Notification::Caller(client, address));
        }
    }

    /// Sends a caller the reason for its refusal, and logs the details of both sides.
    fn refuse(&mut self, now: Duration, caller: &Caller, why: HandshakeRefusal) {
        let Caller { connection, address, hello, .. } = caller;
        // A member that stops just after it has dialed is unreachable too.
        if why.is_routine() || matches!(why, HandshakeRefusal::Unreachable { .. }) {
            // Log this only at debug level. If the refusals continue, the caller logs a warning
            // itself.
            self.complaints.refused.record_quietly();
            debug!(caller = %hello.from, %address, %why, "can't accept a connection yet");
        } else if let Some(total) = self.complaints.refused.record(now) {
            let ours = self.hello(hello.from);
            warn!(
                caller = %hello.from, %address, wants = %hello.to, here = %ours.from, theirs = %describe(hello), ours = %describe(&ours), %why, total,
                "refused an incoming connection"
            );
        }

        let is_unknown = matches!(
            why,
            HandshakeRefusal::NotServed { .. }
                | HandshakeRefusal::Unreachable { .. }
                | HandshakeRefusal::Namesake { .. }
        );
        let is_foreign = matches!(why, HandshakeRefusal::OtherCluster { .. });
        if is_foreign || (is_unknown && self.is_newer_roster(None, hello.known.0)) {
            // This process's roster may be outdated, so ask all known addresses for theirs. The
            // caller may have joined or moved in a reconfiguration that this process missed. Or the
            // caller's cluster may be a successor of this one.
            self.look_around(now);
        }

        let greeting = Greeting::Refused(why).into();
        self.commands.push_back(HostCommand::Reply { connection: *connection, greeting });
    }
}

/// Formats the fields of a hello that must be equal on both sides, for the log.
fn describe(hello: &Hello) -> String {
    let cluster = hello.standing.cluster.map_or_else(|| "none yet".into(), |cluster| cluster.to_string());
    format!("limits {:016x}, cluster {cluster}", hello.limits)
}

//! The door: which callers are let in, and what the others are told.
//!
//! A member is let in once its name is proved, by its certificate or by a call back
//! (`callback.rs`). Its new connection replaces its older one. *Guests* may only ask for things:
//! clients, and observers. Each guest's name can have one connection at a time, so that nobody can
//! end another's connection by taking its name. A refused caller is told why, but no fact that it
//! didn't tell itself: the log here has the rest. Upholds S12.

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::budget::Who;
use synod_protocol::cluster::Protection;
use synod_protocol::hello::{self, Greeting, Hello, Refused, SocketAddr, Stop};
use tracing::{debug, warn};

use crate::calls::why_not;
use crate::network::News;
use crate::{ConnectionId, Network, Order};

/// Somebody who has said hello.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) connection: ConnectionId,
    pub(crate) address: SocketAddr,
    pub(crate) hello: Hello,
    /// Set if it only says that this acceptor must stop.
    stop: Option<Stop>,
}

impl Network {
    pub(crate) fn on_called(
        &mut self,
        now: Duration,
        connection: ConnectionId,
        address: SocketAddr,
        greeting: Greeting,
    ) {
        let reply = match greeting {
            Greeting::Hello(hello) => {
                return self.weigh(now, Caller { connection, address, hello, stop: None });
            }
            Greeting::Stop(hello, why) if self.is_listed(hello.from) && why.is_for(self.standing()) => {
                return self.weigh(now, Caller { connection, address, hello, stop: Some(why) });
            }
            Greeting::Stop(hello, why) => {
                debug!(from = %hello.from, %why, "ignores an order to stop: it is for another disk, outdated, or not from a member");
                return self.close(connection);
            }
            Greeting::AskBack(question) => Greeting::Made(self.made(now, &question)),
            Greeting::AskRosters { .. } => Greeting::Rosters(self.members()),
            Greeting::Refused(_) | Greeting::Made(_) | Greeting::Rosters(_) => {
                self.complaints.note_refused(now, &why_not(Ok(greeting)));
                return self.close(connection);
            }
        };
        self.orders.push_back(Order::Reply { connection, greeting: reply.into() });
    }

    fn weigh(&mut self, now: Duration, caller: Caller) {
        match self.check(&caller.hello) {
            Ok(()) if self.is_listed(caller.hello.from) && !self.has_certificates() => {
                self.confirm(now, caller)
            }
            Ok(()) => self.let_in(now, caller),
            Err(why) => self.refuse(now, &caller, why),
        }
    }

    fn has_certificates(&self) -> bool {
        matches!(self.file.protection, Protection::Tls(_))
    }

    /// Whether there is a place for this caller, if its name is true.
    fn check(&self, hello: &Hello) -> Result<(), Refused> {
        let (refused_by, from) = (self.node, hello.from);
        hello::check(&self.hello(from), hello)?;
        let dials = self.cluster().dials(from, self.node);
        let is_served = match from {
            NodeId::Learner(_) => dials,
            // A certificate for a proposer is only made for one that is to be a member.
            NodeId::Acceptor(_) | NodeId::Proposer(_) => {
                dials && (self.is_listed(from) || self.has_certificates())
            }
            NodeId::Client(_) => true,
        };
        let needs_cluster = !matches!(self.node, NodeId::Acceptor(_)) && !matches!(from, NodeId::Client(_));
        if !is_served {
            Err(Refused::NotServed { refused_by, from })
        } else if needs_cluster && self.identity.adopted().is_none() {
            Err(Refused::NotReady { refused_by })
        } else if self.is_listed(from) {
            // However many guests there are: members are few, and needed.
            Ok(())
        } else if self.peers.guests() as u64 >= self.file.tuning.connections {
            Err(Refused::Full { refused_by })
        } else if self.is_connected(from) {
            Err(Refused::NameTaken { refused_by, from })
        } else {
            Ok(())
        }
    }

    pub(crate) fn let_in(&mut self, now: Duration, Caller { connection, address, hello, stop }: Caller) {
        if let Some(why) = stop {
            self.news.push_back(News::Halt(format!("{} says: {why}", hello.from)));
            return self.close(connection);
        }
        let ours = Hello { namesake: self.calls.namesake(now), ..self.hello(hello.from) };
        self.orders.push_back(Order::Welcome { connection, greeting: Greeting::Hello(ours).into() });
        debug!(peer = %hello.from, "caller connected");
        self.open(now, hello.from, connection);
        if let NodeId::Client(client) = hello.from {
            self.news.push_back(News::Caller(client, Who::at(address.ip())));
        }
    }

    /// Tells a caller why it is refused, and logs the facts of both sides.
    pub(crate) fn refuse(&mut self, now: Duration, caller: &Caller, why: Refused) {
        let Caller { connection, address, hello, .. } = caller;
        if let Some(total) = self.complaints.refused.note(now) {
            let ours = self.hello(hello.from);
            warn!(
                caller = %hello.from, %address, wants = %hello.to, here = %ours.from, theirs = %facts(hello), ours = %facts(&ours), %why, total,
                "refused a caller"
            );
        }
        let is_unknown =
            matches!(why, Refused::NotServed { .. } | Refused::Unreachable { .. } | Refused::Namesake { .. });
        if is_unknown && self.is_news(None, hello.known.0) {
            // It may have joined or moved, and this process hasn't heard of that.
            self.members.is_doubted = true;
            self.wake_by(now);
        }
        self.orders
            .push_back(Order::Reply { connection: *connection, greeting: Greeting::Refused(why).into() });
    }
}

/// The facts that must be equal on both sides.
fn facts(hello: &Hello) -> String {
    let cluster = hello.standing.cluster.map_or_else(|| "none yet".into(), |cluster| cluster.to_string());
    format!("limits {:016x}, cluster {cluster}", hello.limits)
}

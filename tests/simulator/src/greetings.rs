//! Carries out the host commands of servers: a dial reaches the process that listens at an address,
//! and greetings go there and back. A client's hello passes the same admission, and needs no
//! address.

use synod_process::{ConnectionId, HostCommand};
use synod_protocol::NodeId;
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal, Hello};

use crate::coverage::Happening;
use crate::network::{End, Socket};
use crate::node::Input;
use crate::plan::Us;
use crate::story::Tracer;
use crate::violation::{Check, check};
use crate::world::{Event, World};

/// Microseconds after which a client gives up an attempt to connect, and TCP repeats a server's
/// attempt.
const UNANSWERED_US: Us = 1_000_000;

impl<T: Tracer> World<T> {
    /// Carries out a host command at `at`, which may be in the future.
    pub(crate) fn obey(&mut self, index: usize, order: HostCommand, at: Us) -> Check {
        let own = self.nodes[index].id;
        match order {
            HostCommand::Call { connection: id, to, address, greeting } => {
                let listener = self.nodes.iter().position(|node| node.address == address);
                let (peer, connection) =
                    (listener.unwrap_or(self.index_of(to)), self.network.next_connection());
                self.network.sockets[index].push(Socket { connection, id, peer, greeted_at: 0 });
                // One round trip for TCP, then the greeting.
                let us = at - self.now + 3 * self.way_us(index, peer);
                self.after(us, Event::Call { index, connection, call: Box::new((to, address, greeting)) });
            }
            HostCommand::Welcome { connection, greeting } => {
                check(!self.namesakes.contains(&connection), "S12", || format!("{own} lets a namesake in"))?;
                self.reply(index, connection, greeting, at);
            }
            HostCommand::Reply { connection, greeting } => {
                let is_unmasked = matches!(*greeting, Greeting::Refused(HandshakeRefusal::Namesake { .. }));
                self.coverage.add(
                    Happening::NamesakeRefused,
                    u64::from(self.namesakes.remove(&connection) && is_unmasked),
                );
                self.reply(index, connection, greeting, at);
                self.network.sockets[index].retain(|socket| socket.id != connection);
            }
            HostCommand::Close { connection } => {
                if let Some(Socket { peer, connection, .. }) = self.network.named(index, connection).copied()
                {
                    self.close(index, peer, connection);
                }
            }
            HostCommand::Open { connection, node } => {
                if let Some(Socket { peer, connection, greeted_at, .. }) =
                    self.network.named(index, connection).copied()
                {
                    self.network.connect(index, peer, End { connection, peer: node }, greeted_at);
                }
            }
            HostCommand::Ask(node) => self.ask_whether_there(index, self.index_of(node)),
            HostCommand::HangUp(node) => {
                self.story.note(self.now, || format!("{own} closes its connection with {node}"));
                self.ledger.on_hung_up(own, node);
                if self.network.end(index, self.index_of(node)).is_some_and(|end| end.peer == node) {
                    self.hang_up(index, self.index_of(node));
                }
            }
        }
        Ok(())
    }

    fn reply(&mut self, index: usize, id: ConnectionId, greeting: Box<Greeting>, at: Us) {
        let Some(Socket { peer, connection, .. }) = self.network.named(index, id).copied() else { return };
        let reply = Event::Reply { index: peer, peer: index, connection, greeting };
        if self.network.is_cut(index, peer) {
            return self.hold(index, peer, reply);
        }
        let at = at + self.way_us(index, peer);
        self.network.named(index, id).into_iter().for_each(|socket| socket.greeted_at = at);
        self.after(at - self.now, reply);
    }

    pub(crate) fn on_reply(&mut self, index: usize, peer: usize, connection: u64, greeting: Box<Greeting>) {
        match self.network.socket(index, connection) {
            Some(Socket { id, .. }) => {
                self.put_in(index, Input::Replied { peer: self.nodes[peer].id, connection: id, greeting })
            }
            None => self.refuse_stale(peer, index, connection),
        }
    }

    /// A server's call arrives, unless it was given up.
    pub(crate) fn on_call(
        &mut self,
        index: usize,
        connection: u64,
        call: Box<(NodeId, String, Box<Greeting>)>,
    ) {
        let Some(Socket { peer, .. }) = self.network.socket(index, connection) else { return };
        let is_there = self.nodes[peer].address == call.1;
        let is_cut = self.network.is_cut(index, peer) || self.network.is_cut(peer, index);
        if if is_there { is_cut } else { self.silent_addresses.contains(&call.1) } {
            if is_there || matches!(*call.2, Greeting::Hello(_)) {
                self.held_until = self.held_until.max(self.now + UNANSWERED_US);
            }
            self.after(UNANSWERED_US, Event::Call { index, connection, call });
            return;
        }
        let (to, _, greeting) = *call;
        let is_uncertified = [index, peer].iter().any(|one| self.now < self.nodes[*one].uncertified_until);
        let is_other = self.nodes[peer].id != to;
        self.coverage.add(Happening::CertificateRefused, u64::from(is_uncertified));
        self.coverage.add(Happening::OtherAtAddress, u64::from(is_other));
        let is_refused = is_uncertified || (is_other && self.plan.has_certificates()) || peer == index;
        if !is_there || !self.nodes[peer].is_up() || is_refused {
            return self.on_down(index, peer, connection);
        }
        self.accept(peer, index, connection, greeting);
    }

    fn accept(&mut self, index: usize, peer: usize, connection: u64, greeting: Box<Greeting>) {
        let id = ConnectionId::inbound(connection);
        self.network.sockets[index].push(Socket { connection, id, peer, greeted_at: 0 });
        self.put_in(index, Input::Called { connection: id, greeting });
    }

    /// A client connects: one round trip for TCP, and another for the hello.
    pub(crate) fn dial(&mut self, dialer: usize, peer: usize) {
        let (incarnation, us) = (self.nodes[dialer].incarnation, 4 * self.way_us(dialer, peer));
        self.after(us, Event::Dial { dialer, incarnation, peer, is_lost: false });
    }

    pub(crate) fn on_dial(&mut self, dialer: usize, incarnation: u64, peer: usize, is_lost: bool) {
        let (client, server) = (&self.nodes[dialer], self.nodes[peer].id);
        if client.incarnation != incarnation || !client.is_up() || self.network.end(dialer, peer).is_some() {
            return;
        }
        if !is_lost && (self.network.is_cut(dialer, peer) || self.network.is_cut(peer, dialer)) {
            self.held_until = self.held_until.max(self.now + UNANSWERED_US);
            self.after(UNANSWERED_US, Event::Dial { dialer, incarnation, peer, is_lost: true });
            return;
        }
        let (hello, connection) = (Hello::new(client.id, server, &self.file), self.network.next_connection());
        let id = ConnectionId::inbound(connection);
        let Some(network) = self.nodes[peer].network().filter(|_| !is_lost) else {
            return self.put_in(dialer, Input::Ended { peer: server, connection: id });
        };
        let rosters = network.members().rosters;
        if rosters.now.number > 1 {
            self.put_in(dialer, Input::Members(rosters));
        }
        // A real client has a new name for each connection. Here it keeps one, so its older
        // connection must end first.
        if let Some(older) = self.network.sockets[peer].iter().find(|socket| socket.peer == dialer) {
            self.on_down(peer, dialer, older.connection);
        }
        self.accept(peer, dialer, connection, Greeting::Hello(hello).into());
        self.network.sockets[dialer].push(Socket { connection, id, peer, greeted_at: 0 });
        self.network.connect(dialer, peer, End { connection, peer: server }, 0);
        self.put_in(dialer, Input::Up { peer: server });
    }
}

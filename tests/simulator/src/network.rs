//! The connections between processes, as each end sees them, and the partitions that stop messages.
//!
//! As with TCP, an end keeps its connection until it is notified that it is gone, or gives it up.
//! So an end may long believe in a connection that the other end has lost. A cut pair loses
//! messages silently, like a cable that was pulled. Processes are named by their node index. The
//! world decides when a message arrives.

use synod_process::ConnectionId;
use synod_protocol::NodeId;

use crate::plan::Us;

/// One end of a connection, from the call on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Socket {
    /// Its number, the same for both ends.
    pub(crate) connection: u64,
    /// Its name in this end's process.
    pub(crate) id: ConnectionId,
    /// The node index of the other end.
    pub(crate) peer: usize,
    /// When this end's reply to the greeting arrives.
    pub(crate) greeted_at: Us,
}

/// One end of a connection that is open for messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct End {
    /// Its number, the same for both ends. No other connection has it.
    pub(crate) connection: u64,
    /// The process at the other end.
    pub(crate) peer: NodeId,
}

/// All connections and partitions.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    count: usize,
    /// The sockets of each node.
    pub(crate) sockets: Vec<Vec<Socket>>,
    /// Connections made so far.
    connections: u64,
    /// For each directed pair: the connection that the first process has with the second.
    ends: Vec<Option<End>>,
    /// For each directed pair: the number of partitions that cut it.
    cuts: Vec<u32>,
    /// For each directed pair: when the last message that keeps the order arrives.
    arrival: Vec<Us>,
}

impl Network {
    /// `count` processes without connections.
    pub(crate) fn new(count: usize) -> Network {
        let pairs = count * count;
        let (ends, cuts, arrival) = (vec![None; pairs], vec![0; pairs], vec![0; pairs]);
        Network { count, sockets: vec![Vec::new(); count], connections: 0, ends, cuts, arrival }
    }

    fn pair(&self, from: usize, to: usize) -> usize {
        from * self.count + to
    }

    /// The connection that the node at `index` has with the node at `other`.
    pub(crate) fn end(&self, index: usize, other: usize) -> Option<End> {
        self.ends[self.pair(index, other)]
    }

    /// Whether the node at `index` still has this connection.
    pub(crate) fn has(&self, index: usize, other: usize, connection: u64) -> bool {
        self.end(index, other).is_some_and(|end| end.connection == connection)
    }

    /// The number of the next connection.
    pub(crate) fn next_connection(&mut self) -> u64 {
        self.connections += 1;
        self.connections
    }

    /// The socket that the node at `index` has of this connection.
    pub(crate) fn socket(&self, index: usize, connection: u64) -> Option<Socket> {
        self.sockets[index].iter().find(|socket| socket.connection == connection).copied()
    }

    /// The socket to which the node at `index` has given this id.
    pub(crate) fn named(&mut self, index: usize, id: ConnectionId) -> Option<&mut Socket> {
        self.sockets[index].iter_mut().rfind(|socket| socket.id == id)
    }

    /// Opens the end of the node at `index`. Messages that keep the order arrive after
    /// `greeted_at`.
    pub(crate) fn connect(&mut self, index: usize, other: usize, end: End, greeted_at: Us) {
        let pair = self.pair(index, other);
        (self.arrival[pair], self.ends[pair]) = (greeted_at, Some(end));
    }

    /// Removes the socket that the node at `index` has of this connection. Returns it.
    pub(crate) fn disconnect(&mut self, index: usize, connection: u64) -> Option<Socket> {
        let at = self.sockets[index].iter().rposition(|socket| socket.connection == connection)?;
        let socket = self.sockets[index].remove(at);
        let pair = self.pair(index, socket.peer);
        self.ends[pair].take_if(|end| end.connection == connection);
        Some(socket)
    }

    /// A partition begins or ends.
    pub(crate) fn cut(&mut self, pairs: &[(usize, usize)], begins: bool) {
        for (from, to) in pairs {
            let pair = self.pair(*from, *to);
            self.cuts[pair] = if begins { self.cuts[pair] + 1 } else { self.cuts[pair].saturating_sub(1) };
        }
    }

    /// All partitions end.
    pub(crate) fn heal(&mut self) {
        self.cuts.fill(0);
    }

    /// Whether messages from here to there are lost.
    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts[self.pair(from, to)] > 0
    }

    /// When a message arrives that would arrive at `at`, but may not overtake the one before it.
    pub(crate) fn in_order(&mut self, from: usize, to: usize, at: Us) -> Us {
        let pair = self.pair(from, to);
        let at = at.max(self.arrival[pair] + 1);
        self.arrival[pair] = at;
        at
    }
}

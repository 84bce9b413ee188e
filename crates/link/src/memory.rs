//! The in-memory network that connects virtual hosts (simulated machines) in tests. It has the
//! behaviour of TCP that Synod relies on: bytes arrive in order, a full window blocks the writer,
//! and a connection across a partition fails after [`DEAD_HOST_TIMEOUT`].
//!
//! A connection consists of two pipes, one for each direction. Each pipe uses the route from one
//! host to the other, which may be partitioned, delayed or limited in bandwidth. One task,
//! [`Network::run`], moves the bytes as tokio's clock advances.
//!
//! Every packet takes at least a millisecond. tokio's paused clock advances only when all tasks are
//! idle. So with instant packets, a program that sends one request after another would stop the
//! clock.

mod socket;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::io::Errno;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep_until};

pub use socket::MemorySocket;
pub(crate) use socket::{MemoryListener, ReadHalf, WriteHalf};

/// How long the other host may stay silent before the kernel closes the connection. Real sockets
/// use this timeout too. If a host loses power, its peers dial it again only after this time.
pub(crate) const DEAD_HOST_TIMEOUT: Duration = Duration::from_secs(10);
/// The resolution of tokio's timers, and the minimum delay of a packet.
const TICK: Duration = Duration::from_millis(1);
/// Longer delays are capped at this value, so that adding a delay to the clock can't overflow.
const MAX_DELAY: Duration = Duration::from_secs(365 * 86_400);
/// The most bytes that may be written to a pipe but not yet read.
const WINDOW_BYTES: usize = 1 << 20;
/// On a route with limited bandwidth, the pipes take turns sending packets of this size.
const PACKET_BYTES: usize = 1_460;

/// The quality of the route from one host to another.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Conditions {
    /// Whether the route is partitioned. Bytes then wait until the partition is healed.
    pub is_cut: bool,
    /// How much longer than usual a packet takes.
    pub delay: Duration,
    /// The bandwidth that all connections share, if it is limited.
    pub bytes_per_s: Option<u64>,
}

/// The sending and the receiving host.
type Hosts = (IpAddr, IpAddr);

#[derive(Debug, Default)]
struct Route {
    conditions: Conditions,
    /// When a route with limited bandwidth finishes sending its latest packet.
    busy_until: Option<Instant>,
    /// When the connections on this route time out, if the route is partitioned.
    times_out_at: Option<Instant>,
    /// The pipe that sent the latest packet.
    last_pipe: u64,
    /// The pipes that have something to send.
    senders: BTreeSet<u64>,
}

/// One direction of a connection. The two pipes of a connection have the IDs `id` and `id ^ 1`.
#[derive(Debug)]
struct Pipe {
    hosts: Hosts,
    unsent: BytesMut,
    /// Packets and their times of arrival. An empty packet marks the end of the stream.
    in_flight: VecDeque<(Instant, BytesMut)>,
    arrived: BytesMut,
    /// Bytes that were written and not read.
    unread_bytes: usize,
    is_shut_down: bool,
    /// Whether the end of the stream has arrived.
    has_ended: bool,
    has_reader: bool,
    has_writer: bool,
    error: Option<Errno>,
    reader: Option<Waker>,
    writers: Vec<Waker>,
}

impl Pipe {
    fn new(hosts: Hosts) -> Pipe {
        Pipe {
            hosts,
            unsent: BytesMut::new(),
            in_flight: VecDeque::new(),
            arrived: BytesMut::new(),
            unread_bytes: 0,
            is_shut_down: false,
            has_ended: false,
            has_reader: true,
            has_writer: true,
            error: None,
            reader: None,
            writers: Vec::new(),
        }
    }

    fn fail(&mut self, error: Errno) {
        self.error.get_or_insert(error);
        self.reader.take().into_iter().chain(self.writers.drain(..)).for_each(Waker::wake);
    }

    fn receive(&mut self, packet: BytesMut) {
        if self.error.is_some() {
            return;
        }
        if !self.has_reader {
            return self.fail(Errno::PIPE);
        }

        self.has_ended = packet.is_empty();
        self.arrived.unsplit(packet);
        self.reader.take().into_iter().for_each(Waker::wake);
    }
}

#[derive(Debug)]
struct State {
    start: Instant,
    random: SmallRng,
    routes: BTreeMap<Hosts, Route>,
    /// The routes that need processing: they have bytes to send, or a partition whose timeout is
    /// running.
    active: BTreeSet<Hosts>,
    pipes: BTreeMap<u64, Pipe>,
    /// When packets arrive, and in which pipes.
    arrivals: BTreeSet<(Instant, u64)>,
    /// The host that listens at each address, and its queue of connections.
    listeners: BTreeMap<SocketAddr, (IpAddr, UnboundedSender<MemorySocket>)>,
    connections: u64,
    last_port: u16,
    digest: DefaultHasher,
    /// Wakes [`Network::run`].
    waker: Option<Waker>,
}

impl State {
    /// Schedules a route for processing, and wakes the network's task.
    fn activate(&mut self, hosts: Hosts) -> &mut Route {
        self.active.insert(hosts);
        self.waker.take().into_iter().for_each(Waker::wake);
        self.routes.entry(hosts).or_default()
    }

    fn conditions(&self, hosts: Hosts) -> Conditions {
        self.routes.get(&hosts).map(|route| route.conditions).unwrap_or_default()
    }

    fn fail_between(&mut self, (one, other): Hosts, error: Errno) {
        let is_between = |pipe: &&mut Pipe| pipe.hosts == (one, other) || pipe.hosts == (other, one);
        self.pipes.values_mut().filter(is_between).for_each(|pipe| pipe.fail(error));
    }

    /// Delivers and sends the packets that are due. Returns when this must be called again.
    fn advance(&mut self, now: Instant) -> Option<Instant> {
        while let Some(&(at, id)) = self.arrivals.first().filter(|(at, _)| *at <= now) {
            self.arrivals.pop_first();
            let Some(pipe) = self.pipes.get_mut(&id) else { continue };
            while pipe.in_flight.front().is_some_and(|(arrival, _)| *arrival <= at) {
                let (_, packet) = pipe.in_flight.pop_front().expect("it has a front");
                (now - self.start, id, packet.len()).hash(&mut self.digest);
                pipe.receive(packet);
            }
        }

        let mut next = None::<Instant>;
        for hosts in std::mem::take(&mut self.active) {
            if let Some(at) = self.send(hosts, now) {
                self.active.insert(hosts);
                next = Some(next.map_or(at, |next| next.min(at)));
            }
        }
        next.into_iter().chain(self.arrivals.first().map(|(at, _)| *at)).min()
    }

    /// Sends as many packets as the route can carry by `now`. Returns when the route next needs
    /// processing.
    fn send(&mut self, hosts: Hosts, now: Instant) -> Option<Instant> {
        let route = self.routes.get_mut(&hosts)?;
        let Conditions { is_cut, delay, bytes_per_s } = route.conditions;
        if is_cut {
            if route.times_out_at.take_if(|at| *at <= now).is_none() {
                return route.times_out_at;
            }
            self.fail_between(hosts, Errno::TIMEDOUT);
            return None;
        }

        loop {
            // The pipes take turns.
            let id = *route.senders.range(route.last_pipe + 1..).next().or(route.senders.first())?;
            let mut sent_at = route.busy_until.map_or(now, |at| at.max(now));
            if sent_at >= now + TICK {
                return Some((sent_at - TICK).max(now + TICK));
            }

            route.last_pipe = id;
            let Some(pipe) = self.pipes.get_mut(&id).filter(|pipe| pipe.error.is_none()) else {
                route.senders.remove(&id);
                continue;
            };

            let mut bytes = pipe.unsent.len();
            if let Some(rate) = bytes_per_s {
                bytes = bytes.min(PACKET_BYTES);
                sent_at += Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
                route.busy_until = Some(sent_at);
            }
            let packet = pipe.unsent.split_to(bytes);
            // The pipe leaves `senders` once it has nothing left to send. If it is shut down, it
            // must first send the empty packet that marks the end of the stream.
            if packet.is_empty() || (pipe.unsent.is_empty() && !pipe.is_shut_down) {
                route.senders.remove(&id);
            }

            // Some packets are a tick late, but none overtakes an earlier one of its pipe.
            let ticks = 1 + u32::from(self.random.random_ratio(1, 8));
            let arrival = sent_at + delay + TICK * ticks;
            let arrival = pipe.in_flight.back().map_or(arrival, |(earlier, _)| arrival.max(*earlier));
            pipe.in_flight.push_back((arrival, packet));
            self.arrivals.insert((arrival, id));
        }
    }
}

/// A handle on the network.
#[derive(Clone, Debug)]
pub(crate) struct Network(Arc<Mutex<State>>);

impl Network {
    /// Creates a network whose random packet delays are derived from `seed`.
    pub(crate) fn new(seed: u64) -> Network {
        Network(Arc::new(Mutex::new(State {
            start: Instant::now(),
            random: SmallRng::seed_from_u64(seed),
            routes: BTreeMap::new(),
            active: BTreeSet::new(),
            pipes: BTreeMap::new(),
            arrivals: BTreeSet::new(),
            listeners: BTreeMap::new(),
            connections: 0,
            last_port: 0,
            digest: DefaultHasher::new(),
            waker: None,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Moves bytes through the network until the future is dropped.
    pub(crate) async fn run(&self) {
        let mut timer = std::pin::pin!(sleep_until(Instant::now()));
        poll_fn(|context| {
            let mut state = self.state();
            state.waker = Some(context.waker().clone());
            if let Some(next) = state.advance(Instant::now()) {
                timer.as_mut().reset(next);
                if timer.as_mut().poll(context).is_ready() {
                    context.waker().wake_by_ref();
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Changes the route between two hosts, in one direction.
    pub(crate) fn change(&self, hosts: Hosts, change: impl FnOnce(&mut Conditions)) {
        let mut state = self.state();
        let route = state.activate(hosts);
        let Conditions { is_cut: was_cut, bytes_per_s, .. } = route.conditions;
        change(&mut route.conditions);
        route.conditions.delay = route.conditions.delay.min(MAX_DELAY);

        if route.conditions.bytes_per_s != bytes_per_s {
            route.busy_until = None;
        }
        if route.conditions.is_cut != was_cut {
            route.times_out_at = (!was_cut).then(|| Instant::now() + DEAD_HOST_TIMEOUT);
        }
    }

    /// Restores the default conditions on every route from and to a host.
    pub(crate) fn mend(&self, host: IpAddr) {
        let all = Vec::from_iter(
            self.state().routes.keys().copied().filter(|(from, to)| [*from, *to].contains(&host)),
        );
        all.into_iter()
            .for_each(|hosts| self.change(hosts, |conditions| *conditions = Conditions::default()));
    }

    /// Resets the connections between two hosts. Bytes in flight are lost.
    pub(crate) fn reset(&self, hosts: Hosts) {
        self.state().fail_between(hosts, Errno::CONNRESET);
    }

    /// A hash of the time, the connection and the size of every packet so far.
    pub(crate) fn digest(&self) -> u64 {
        self.state().digest.finish()
    }
}

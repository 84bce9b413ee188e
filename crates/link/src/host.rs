//! The interface between Synod's async code and its host: tasks, threads, randomness and the wall
//! clock. Tests use it to run a whole cluster deterministically in one thread. It is meant for
//! Synod's own crates, and may change in any release.
//!
//! In a real program, these functions forward to tokio, rand and std. After [`virtualize`], the
//! thread's runtime holds any number of virtual [`Host`]s instead. Their sockets use an in-memory
//! network, blocking work runs inline, and random numbers come from a seed. With tokio's clock
//! paused, a run is then exactly repeatable.
//!
//! A task belongs to the host on which it was spawned, so async code must spawn tasks with
//! [`spawn`] or [`inherit`]. Tasks that are spawned in any other way run on the first host. The
//! test's own code runs there too, and gets that host from [`Host::current`].

mod task;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::Either;
use rand::distr::{Distribution, StandardUniform};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
pub use tokio::time::sleep;

pub use crate::memory::Conditions;
use crate::memory::Network;
use task::Tasks;

/// The virtual wall-clock time at the start: 2026-01-01 00:00 UTC.
const VIRTUAL_EPOCH: Duration = Duration::from_secs(1_767_225_600);
/// The address of the first host. All virtual hosts have loopback addresses, so they need no
/// certificates.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

/// The state that all virtual hosts of a runtime share.
struct World {
    runtime: Handle,
    start: Instant,
    random: StdRng,
    /// The number of hosts so far.
    hosts: u32,
    /// The hosts that are partitioned from all others, including the hosts that are added later.
    isolated: BTreeMap<IpAddr, Host>,
    /// The duration of a disk sync on each host that has a slow disk.
    sync_times: BTreeMap<IpAddr, Duration>,
    /// The records of the name server.
    names: BTreeMap<String, IpAddr>,
    /// The names that each host fails to resolve.
    failing_names: BTreeMap<IpAddr, BTreeSet<String>>,
    /// The host whose code runs at the moment.
    current: Host,
}

thread_local!(static WORLD: RefCell<Option<World>> = const { RefCell::new(None) });

#[inline]
fn with_world<T>(work: impl FnOnce(&mut World) -> T) -> Option<T> {
    WORLD.try_with(|world| world.borrow_mut().as_mut().map(work)).ok().flatten()
}

/// Makes the current runtime virtual for the rest of its life. Does nothing if it is already
/// virtual.
///
/// # Panics
/// If called outside a current-thread runtime, or while another runtime of this thread is virtual.
pub fn virtualize(seed: u64) {
    struct EndsWorld;
    impl Drop for EndsWorld {
        fn drop(&mut self) {
            let _world = WORLD.try_with(RefCell::take);
        }
    }

    let runtime = Handle::current();
    if let Some(known) = with_world(|world| world.runtime.clone()) {
        assert!(is_current(&known), "a thread has one virtual runtime at a time: drop the earlier one first");
        return;
    }

    let is_one_thread = Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread;
    assert!(is_one_thread, "virtual hosts need a runtime with one thread, as #[tokio::test] has by default");

    let mut random = StdRng::seed_from_u64(seed);
    let network = Network::new(random.random());
    let current = Host { address: FIRST_ADDRESS.into(), network: network.clone(), tasks: Arc::default() };
    WORLD.set(Some(World {
        runtime,
        start: Instant::now(),
        random,
        hosts: 1,
        isolated: BTreeMap::new(),
        sync_times: BTreeMap::new(),
        names: BTreeMap::new(),
        failing_names: BTreeMap::new(),
        current,
    }));

    // Tie the world's lifetime to the network's task. When the runtime shuts down, it drops the
    // task, and `EndsWorld` then clears `WORLD`.
    let ends_world = EndsWorld;
    tokio::spawn(async move {
        let _ends_world = ends_world;
        network.run().await;
    });
}

/// Whether the single-threaded `runtime` is the current runtime. To find out, this spawns a task on
/// the current runtime, and checks whether the task count of `runtime` has risen. `Handle::id`
/// would be simpler, but would force tokio 1.49 on every program that uses the client.
fn is_current(runtime: &Handle) -> bool {
    let before = runtime.metrics().num_alive_tasks();
    tokio::spawn(async {});
    runtime.metrics().num_alive_tasks() > before
}

/// Reseeds this virtual runtime, so that all later results of `random` also depend on `salt`.
pub fn salt_chance(salt: u64) {
    with_world(|world| world.random = StdRng::seed_from_u64(world.random.random::<u64>() ^ salt));
}

/// Whether this thread runs virtual hosts.
#[inline]
pub fn is_virtual() -> bool {
    with_world(|_| ()).is_some()
}

/// Like `tokio::spawn`, on the current host.
#[inline]
pub fn spawn<F: Future<Output: Send> + Send + 'static>(future: F) -> JoinHandle<F::Output> {
    if is_virtual() { Host::current().spawn(future) } else { tokio::spawn(future) }
}

/// Ties a future to the current host. Use this for a future that is spawned by other means, such as
/// a `JoinSet`.
#[inline]
pub fn inherit<F: Future<Output: Send> + Send + 'static>(
    future: F,
) -> impl Future<Output = F::Output> + Send {
    if is_virtual() { Either::Left(Host::current().adopt(future)) } else { Either::Right(future) }
}

/// A handle for spawning tasks on a particular runtime and host from anywhere, like tokio's
/// `Handle`.
#[derive(Clone, Debug)]
pub struct Spawner {
    runtime: Handle,
    host: Option<Host>,
}

impl Spawner {
    /// The current runtime and host.
    pub fn current() -> Spawner {
        Spawner { runtime: Handle::current(), host: is_virtual().then(Host::current) }
    }

    /// Whether the spawner's host is virtual.
    pub fn is_virtual(&self) -> bool {
        self.host.is_some()
    }

    /// Spawns a task.
    pub fn spawn<F: Future<Output: Send> + Send + 'static>(&self, future: F) -> JoinHandle<F::Output> {
        match &self.host {
            Some(host) => host.adopt(future).spawn(&self.runtime),
            None => self.runtime.spawn(future),
        }
    }

    /// Spawns a task in `set`. Dropping the set aborts the task.
    pub fn spawn_in<F: Future<Output: Send> + Send + 'static>(
        &self,
        set: &mut JoinSet<F::Output>,
        future: F,
    ) {
        match &self.host {
            Some(host) => set.spawn_on(host.adopt(future), &self.runtime),
            None => set.spawn_on(future, &self.runtime),
        };
    }
}

/// Like `tokio::task::spawn_blocking`. A virtual host has no threads, so it runs the work in a
/// task, and no virtual time passes.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if is_virtual() { Host::current().spawn(async { work() }) } else { tokio::task::spawn_blocking(work) }
}

/// Shuts down a runtime before the process exits. It waits for the runtime's threads, because one
/// of them may be in a TLS handshake. The TLS library may abort the process if a handshake is still
/// running after the library's exit handlers have run. The wait is brief, so that a terminal read
/// or a stuck disk can't make the exit hang.
pub fn shut_down(runtime: tokio::runtime::Runtime) {
    runtime.shutdown_timeout(Duration::from_millis(250));
}

/// Like `rand::random`. Don't use this for secrets, because a virtual runtime's seed would reveal
/// them.
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    with_world(|world| world.random.random()).unwrap_or_else(rand::random)
}

/// The wall-clock time since the Unix epoch.
#[inline]
pub fn unix_time() -> Duration {
    with_world(|world| VIRTUAL_EPOCH + world.start.elapsed())
        .unwrap_or_else(|| UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// How long a task that polls every `interval` should sleep. The sleep ends at the next multiple of
/// `interval` on a process-wide clock, so that one wake-up serves all such tasks. For example, with
/// an interval of 1 s, a task that calls this at 3.2 s sleeps for 0.8 s.
pub fn coalesced(interval: Duration) -> Duration {
    static ORIGIN: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(std::time::Instant::now);
    if is_virtual() {
        return interval;
    }
    interval - Duration::from_nanos((ORIGIN.elapsed().as_nanos() % interval.as_nanos().max(1)) as u64)
}

/// Looks up a name on the current virtual host.
pub(crate) fn resolve_virtual(name: &str) -> Option<IpAddr> {
    with_world(|world| {
        let fails = world.failing_names.get(&world.current.address).is_some_and(|names| names.contains(name));
        if fails { None } else { world.names.get(name).copied() }
    })?
}

/// A virtual host: an address in the in-memory network, and the tasks that run there.
#[derive(Clone)]
pub struct Host {
    address: IpAddr,
    network: Network,
    tasks: Arc<Tasks>,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Host({})", self.address)
    }
}

fn address_of(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number).into()
}

const NOT_VIRTUAL: &str = "virtual hosts are used only in the runtime that has them";

impl Host {
    /// Adds a host to this virtual runtime.
    pub fn add() -> Host {
        let host = with_world(|world| {
            let address = address_of(world.hosts);
            world.hosts += 1;
            world.isolated.values().for_each(|isolated| isolated.cut_from(address));
            Host { address, network: world.current.network.clone(), tasks: Arc::default() }
        });
        host.expect(NOT_VIRTUAL)
    }

    /// The host of the calling code, in a virtual runtime.
    pub fn current() -> Host {
        with_world(|world| world.current.clone()).expect(NOT_VIRTUAL)
    }

    /// The host's IP address.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    pub(crate) fn network(&self) -> &Network {
        &self.network
    }

    /// Runs `work` on this host, so that the sockets and tasks that it creates belong to this host.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        struct Returns(Option<Host>);
        impl Drop for Returns {
            fn drop(&mut self) {
                let _left = self.0.take().and_then(switch_to);
            }
        }

        fn switch_to(host: Host) -> Option<Host> {
            with_world(|world| std::mem::replace(&mut world.current, host))
        }

        let _returns = Returns(switch_to(self.clone()));
        work()
    }

    /// Registers `future` as a task of this host, and makes every poll of it run on this host.
    fn adopt<F: Future<Output: Send> + Send + 'static>(&self, future: F) -> task::Hosted<F::Output> {
        let host = self.clone();
        let mut future = Box::pin(future);
        self.tasks.add(std::future::poll_fn(move |context| host.enter(|| future.as_mut().poll(context))))
    }

    /// Spawns a task on this host.
    pub fn spawn<F: Future<Output: Send> + Send + 'static>(&self, future: F) -> JoinHandle<F::Output> {
        self.adopt(future).spawn(&Handle::current())
    }

    /// Drops all of this host's tasks at once, which closes their sockets and files, as `kill -9`
    /// does.
    pub fn crash(&self) {
        self.enter(|| self.tasks.drop_all());
    }

    /// Pauses this host's tasks, as SIGSTOP does, or resumes them.
    pub fn set_paused(&self, is_paused: bool) {
        self.tasks.set_paused(is_paused);
    }

    /// Sets the duration of each disk sync of this host's acceptor, including a sync that is in
    /// progress.
    pub fn set_sync_time(&self, time: Duration) {
        with_world(|world| world.sync_times.insert(self.address, time)).expect(NOT_VIRTUAL);
    }

    /// The duration of a disk sync of this host's acceptor.
    pub fn sync_time(&self) -> Duration {
        with_world(|world| world.sync_times.get(&self.address).copied()).flatten().unwrap_or_default()
    }

    /// Makes `name` resolve to this host.
    pub fn add_name(&self, name: &str) {
        with_world(|world| world.names.insert(name.into(), self.address)).expect(NOT_VIRTUAL);
    }

    /// Makes this host fail to resolve `names`. This replaces any earlier set of failing names.
    pub fn set_failing_names(&self, names: BTreeSet<String>) {
        with_world(|world| world.failing_names.insert(self.address, names)).expect(NOT_VIRTUAL);
    }

    /// Whether a task of this host has panicked.
    pub fn has_panicked(&self) -> bool {
        self.tasks.has_panicked()
    }

    /// The number of tasks on this host.
    pub fn task_count(&self) -> usize {
        self.tasks.count()
    }

    /// Changes the route from this host to another.
    pub fn change_route(&self, to: &Host, change: impl FnOnce(&mut Conditions)) {
        self.network.change((self.address, to.address), change);
    }

    /// Partitions this host from all other hosts in both directions, including hosts that are added
    /// later.
    pub fn isolate(&self) {
        with_world(|world| world.isolated.insert(self.address, self.clone())).expect(NOT_VIRTUAL);
        let count = with_world(|world| world.hosts).expect(NOT_VIRTUAL);
        (0..count).for_each(|number| self.cut_from(address_of(number)));
    }

    fn cut_from(&self, other: IpAddr) {
        if other != self.address {
            for hosts in [(self.address, other), (other, self.address)] {
                self.network.change(hosts, |conditions| conditions.is_cut = true);
            }
        }
    }

    /// Breaks the connections between this host and another.
    pub fn reset_connections(&self, other: &Host) {
        self.network.reset((self.address, other.address));
    }

    /// Restores every route from and to this host: no partition, no extra delay and no bandwidth
    /// limit.
    pub fn mend_routes(&self) {
        with_world(|world| world.isolated.remove(&self.address));
        self.network.mend(self.address);
    }

    /// A hash of all traffic in this host's network so far. Identical runs have the same hash.
    pub fn network_digest(&self) -> u64 {
        self.network.digest()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_is_told_from_another_one() {
        let [one, other] = [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().build().unwrap());
        let _entered = one.enter();
        assert!(is_current(one.handle()) && !is_current(other.handle()));
    }
}

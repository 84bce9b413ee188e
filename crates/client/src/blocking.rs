//! The blocking client: [`Blocking`] wraps each asynchronous handle, and waits for its futures.
//!
//! The client's runtime runs on its own thread, so leases are renewed and caches are updated
//! between method calls. The calling thread only parks while it waits, so any thread may use the
//! client.

use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use synod_protocol::message::{Consistency, KeyRange, KeyValue, LeaseInfo, WatchEvent};
use synod_protocol::rights::{Rights, RightsChange};
use synod_protocol::txn::Txn;
use synod_protocol::{Cluster, LeaseId, Revision};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::cache::Cache;
use crate::client::{Client, Options};
use crate::clock::{FOREVER, timeout_at};
use crate::codec::{Codec, Encode, Json};
use crate::connect::Endpoints;
use crate::connect_error::ConnectError;
use crate::driver::IMPLICIT_CLOSE_DEADLINE;
use crate::error::Error;
use crate::key_bounds::KeyBounds;
use crate::lease::Lease;
use crate::namespace::{Changes, Entry, Namespace};
use crate::outcome::{At, CallError, Committed, ReadResult};
use crate::recipe_error::RecipeError;
use crate::recipes::{Counter, Leader, Leadership, Lock, Ticket};
use crate::transaction::Transaction;

/// A [`Client`] for programs without `async`. It needs no runtime.
///
/// Dropping the client's last handle releases its locks and ends its session. During an outage,
/// this blocks for up to 3 seconds.
///
/// ```no_run
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = synod_client::BlockingClient::connect_to("127.0.0.1:7301")?;
/// let visits = client.namespace("visits/").json::<u64>();
/// client.transact(|tx| tx.put(&visits, "home", tx.get(&visits, "home")?.unwrap_or(0) + 1))?;
/// for entry in visits.list() {
///     println!("{:?}", entry?);
/// }
/// # Ok(client.close()?)
/// # }
/// ```
pub type BlockingClient = Blocking<Client>;

/// The blocking form of a [client](BlockingClient), a namespace, a lock, or another handle.
///
/// Its methods behave like those of `T`, but block instead of returning a future. Streams become
/// iterators. It dereferences to `T` for the methods that never wait, such as [`Lock::token`]. Use
/// [`Blocking::wait`] for asynchronous methods that have no blocking form.
#[derive(Clone, Debug)]
#[must_use = "dropping a handle releases what it holds, such as a lock or a lease"]
pub struct Blocking<T> {
    // This field is dropped before `runtime`, so that a lock is released before its runtime stops.
    inner: T,
    runtime: Arc<RuntimeThread>,
}

/// The blocking form of a stream.
type Iter<T, E> = Blocking<BoxStream<'static, Result<T, E>>>;

/// A tokio runtime on its own thread. Dropping this value stops the runtime and joins the thread.
#[derive(Debug)]
struct RuntimeThread {
    handle: Handle,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl RuntimeThread {
    fn start() -> Arc<RuntimeThread> {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a tokio runtime starts");
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
        let thread = thread::Builder::new().name("synod-client".into()).spawn(move || {
            runtime.block_on(async {
                let _stopped = stopped.await;
                // Give the tasks of the dropped client time to close its session in the cluster.
                let end = Instant::now() + IMPLICIT_CLOSE_DEADLINE;
                while runtime.metrics().num_alive_tasks() > 0 && Instant::now() < end {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
            // Shutting down sends the remaining cleanups (the writes that release locks and
            // leases), but doesn't wait for slow DNS lookups.
            synod_link::host::shut_down(runtime);
        });
        Arc::new(RuntimeThread { handle, running: Some((stop, thread.expect("a thread starts"))) })
    }
}

impl Drop for RuntimeThread {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _panicked = thread.join();
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Polls a future on this thread until it is ready. Unlike tokio's `block_on`, this function may be
/// nested.
fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    // Disable tokio's cooperative budget. If this function is called inside a tokio task, that task
    // never yields to replenish the budget, so the future would stop making progress.
    let mut future = pin!(tokio::task::unconstrained(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

impl<T> Blocking<T> {
    /// Blocks until `future` completes. It may be any future of this crate, as in
    /// `client.wait(client.limit_total_bytes(0))`.
    pub fn wait<F: Future>(&self, future: F) -> F::Output {
        let _entered = self.runtime.handle.enter();
        block_on(future)
    }

    /// Like [`Blocking::wait`], but drops the future and returns `None` after `timeout`.
    pub fn wait_timeout<F: Future>(&self, timeout: Duration, future: F) -> Option<F::Output> {
        let _entered = self.runtime.handle.enter();
        block_on_timeout(timeout, future)
    }

    fn wrap<U>(&self, inner: U) -> Blocking<U> {
        Blocking { inner, runtime: Arc::clone(&self.runtime) }
    }
}

fn block_on_timeout<F: Future>(timeout: Duration, future: F) -> Option<F::Output> {
    block_on(timeout_at(Instant::now() + timeout.min(FOREVER), future))
}

impl<T> Deref for Blocking<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T: AsRef<Ticket>> AsRef<Ticket> for Blocking<T> {
    fn as_ref(&self) -> &Ticket {
        self.inner.as_ref()
    }
}

/// Defines a method of `Blocking<$handle>` for each signature. The method calls the asynchronous
/// method of the same name on `$handle`, and blocks until it completes.
macro_rules! blocking {
    ($handle:ident: $(fn $name:ident(&self $(, $argument:ident: $type:ty)*) $(-> $output:ty)?;)+) => {$(
        #[doc = concat!("See [`", stringify!($handle), "::", stringify!($name), "`].")]
        pub fn $name(&self $(, $argument: $type)*) $(-> $output)? {
            block_on(self.inner.$name($($argument),*))
        }
    )+};
}

impl Blocking<Client> {
    /// See [`Client::connect`].
    pub fn connect(cluster: Cluster, options: Options) -> BlockingClient {
        let runtime = RuntimeThread::start();
        let entered = runtime.handle.enter();
        let inner = Client::connect(cluster, options);
        drop(entered);
        Blocking { inner, runtime }
    }

    /// See [`Client::connect_to`].
    pub fn connect_to(endpoints: impl Into<Endpoints>) -> Result<BlockingClient, ConnectError> {
        let endpoints: Endpoints = endpoints.into();
        Blocking::start(Client::connect_to(endpoints))
    }

    /// See [`Client::from_env`].
    pub fn from_env() -> Result<BlockingClient, ConnectError> {
        Blocking::start(Client::from_env())
    }

    fn start(
        connect: impl Future<Output = Result<Client, ConnectError>> + Send + 'static,
    ) -> Result<BlockingClient, ConnectError> {
        let runtime = RuntimeThread::start();
        let inner = block_on(runtime.handle.spawn(connect)).expect("the runtime runs")?;
        Ok(Blocking { inner, runtime })
    }

    /// See [`Client::with_deadline`].
    pub fn with_deadline(&self, deadline: Duration) -> BlockingClient {
        self.wrap(self.inner.with_deadline(deadline))
    }

    /// See [`Client::namespace`].
    pub fn namespace(&self, prefix: impl AsRef<[u8]>) -> Blocking<Namespace> {
        self.wrap(self.inner.namespace(prefix))
    }

    /// See [`Client::transact`].
    pub fn transact<T>(
        &self,
        mut closure: impl FnMut(&Blocking<Transaction>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        block_on(self.inner.transact(|tx| std::future::ready(closure(&self.wrap(tx)))))
    }

    /// See [`Client::try_transact`].
    pub fn try_transact<T, E: From<Error>>(
        &self,
        mut closure: impl FnMut(&Blocking<Transaction>) -> Result<T, E>,
    ) -> Result<T, E> {
        block_on(self.inner.try_transact(|tx| std::future::ready(closure(&self.wrap(tx)))))
    }

    /// See [`Client::list`].
    pub fn list(&self, keys: KeyRange) -> Iter<KeyValue, CallError> {
        self.iter(self.inner.list(keys).into_stream())
    }

    /// See [`Client::watch`]. This returns once the watch has [begun](crate::Watch::begin).
    pub fn watch(&self, keys: KeyRange) -> Result<Iter<WatchEvent, CallError>, CallError> {
        let mut watch = self.inner.watch(keys);
        block_on(watch.begin())?;
        Ok(self.iter(watch.into_stream()))
    }

    /// See [`Client::observe`].
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Iter<Leader, CallError> {
        self.iter(self.inner.observe(name).into_stream())
    }

    /// Turns any stream of this crate into an iterator. Use this for a list or a watch that needs
    /// options, as in `client.iter(Client::watch(&client, keys).after(revision).into_stream())`.
    pub fn iter<T>(&self, stream: BoxStream<'static, T>) -> Blocking<BoxStream<'static, T>> {
        self.wrap(stream)
    }

    /// See [`Client::counter`].
    pub fn counter(&self, key: impl Into<Bytes>) -> Blocking<Counter> {
        self.wrap(self.inner.counter(key))
    }

    /// See [`Client::lease`].
    pub fn lease(&self, ttl: Duration) -> Result<Blocking<Lease>, CallError> {
        Ok(self.wrap(block_on(self.inner.lease(ttl))?))
    }

    /// See [`Client::lock`].
    pub fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Blocking<Lock>, RecipeError> {
        Ok(self.wrap(block_on(self.inner.lock(name, ttl))?))
    }

    /// See [`Client::try_lock`].
    pub fn try_lock(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Option<Blocking<Lock>>, RecipeError> {
        Ok(block_on(self.inner.try_lock(name, ttl))?.map(|lock| self.wrap(lock)))
    }

    /// See [`Client::elect`].
    pub fn elect(
        &self,
        name: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Blocking<Leadership>, RecipeError> {
        Ok(self.wrap(block_on(self.inner.elect(name, value, ttl))?))
    }

    blocking! { Client:
        fn get(&self, key: impl Into<Bytes>) -> Result<At<Option<Bytes>>, CallError>;
        fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<At<Revision>, CallError>;
        fn put_leased(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: LeaseId) -> Result<At<Revision>, CallError>;
        fn delete(&self, key: impl Into<Bytes>) -> Result<At<Option<Revision>>, CallError>;
        fn txn(&self, txn: Txn) -> Result<At<Committed>, CallError>;
        fn get_stale(&self, key: impl Into<Bytes>) -> Result<At<Option<Bytes>>, CallError>;
        fn record(&self, key: impl Into<Bytes>, consistency: Consistency) -> Result<At<ReadResult>, CallError>;
        fn compact(&self, revision: Revision) -> Result<(), CallError>;
        fn grant(&self, ttl: Duration) -> Result<LeaseId, CallError>;
        fn grant_as(&self, lease: LeaseId, ttl: Duration) -> Result<(), CallError>;
        fn renew(&self, leases: &[LeaseId]) -> Result<Vec<LeaseId>, CallError>;
        fn revoke(&self, lease: LeaseId) -> Result<bool, CallError>;
        fn granted(&self, lease: LeaseId) -> Result<Option<LeaseInfo>, CallError>;
        fn leases(&self) -> Result<Vec<LeaseInfo>, CallError>;
        fn change_rights(&self, change: RightsChange) -> Result<(), CallError>;
        fn require_login(&self, is_required: bool) -> Result<(), CallError>;
        fn rights(&self) -> Result<Rights, CallError>;
        fn rights_with(&self, consistency: Consistency) -> Result<Rights, CallError>;
        fn leader(&self, name: impl AsRef<[u8]>) -> Result<Option<Leader>, CallError>;
        fn settle(&self) -> Result<(), CallError>;
        fn close(&self) -> Result<(), CallError>;
    }
}

impl<C: Codec> Blocking<Namespace<C>> {
    /// See [`Namespace::json`].
    pub fn json<T>(&self) -> Blocking<Namespace<Json<T>>> {
        self.with_codec()
    }

    /// See [`Namespace::with_codec`].
    pub fn with_codec<D>(&self) -> Blocking<Namespace<D>> {
        self.wrap(self.inner.with_codec())
    }

    /// See [`Namespace::namespace`].
    pub fn namespace(&self, prefix: impl AsRef<[u8]>) -> Blocking<Namespace<C>> {
        self.wrap(self.inner.namespace(prefix))
    }

    /// See [`Namespace::client`].
    pub fn client(&self) -> BlockingClient {
        self.wrap(self.inner.client().clone())
    }

    /// See [`Namespace::put`].
    pub fn put<V>(&self, key: impl AsRef<[u8]>, value: V) -> Result<Revision, Error>
    where
        C: Encode<V>,
    {
        block_on(self.inner.put(key, value))
    }

    /// See [`Namespace::put_leased`].
    pub fn put_leased<V>(&self, key: impl AsRef<[u8]>, value: V, lease: LeaseId) -> Result<Revision, Error>
    where
        C: Encode<V>,
    {
        block_on(self.inner.put_leased(key, value, lease))
    }

    /// See [`Namespace::compare_and_swap`].
    pub fn compare_and_swap<V>(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<V>,
        new: Option<V>,
    ) -> Result<bool, Error>
    where
        C: Encode<V, Value: PartialEq>,
    {
        block_on(self.inner.compare_and_swap(key, expected, new))
    }

    /// See [`Namespace::counter`].
    pub fn counter(&self, key: impl AsRef<[u8]>) -> Blocking<Counter> {
        self.wrap(self.inner.counter(key))
    }

    /// See [`Namespace::list`].
    pub fn list(&self) -> Iter<Entry<C::Value>, Error> {
        self.wrap(self.inner.list())
    }

    /// See [`Namespace::watch`].
    pub fn watch(&self) -> Result<Blocking<Changes<C::Value>>, Error> {
        Ok(self.wrap(block_on(self.inner.watch())?))
    }

    /// See [`Namespace::watch_after`].
    pub fn watch_after(&self, revision: Revision) -> Blocking<Changes<C::Value>> {
        self.wrap(self.inner.watch_after(revision))
    }

    /// See [`Namespace::cache`].
    pub fn cache(&self) -> Result<Blocking<Cache<C>>, Error> {
        Ok(self.wrap(block_on(self.inner.cache())?))
    }

    blocking! { Namespace:
        fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, Error>;
        fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error>;
        fn clear(&self) -> Result<(), Error>;
    }
}

impl Blocking<Transaction> {
    /// See [`Transaction::get`].
    pub fn get<C: Codec>(
        &self,
        namespace: &Namespace<C>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<C::Value>, Error> {
        block_on(self.inner.get(namespace, key))
    }

    /// See [`Transaction::list`].
    pub fn list<C: Codec>(&self, namespace: &Namespace<C>) -> Result<Vec<Entry<C::Value>>, Error> {
        block_on(self.inner.list(namespace))
    }

    /// See [`Transaction::first`].
    pub fn first<C: Codec>(&self, namespace: &Namespace<C>) -> Result<Option<Entry<C::Value>>, Error> {
        block_on(self.inner.first(namespace))
    }

    /// See [`Transaction::range`].
    pub fn range<C: Codec>(
        &self,
        namespace: &Namespace<C>,
        range: impl KeyBounds,
        limit: usize,
    ) -> Result<Vec<Entry<C::Value>>, Error> {
        block_on(self.inner.range(namespace, range, limit))
    }

    /// See [`Transaction::put_keeping_lease`].
    pub fn put_keeping_lease<C: Encode<V>, V>(
        &self,
        namespace: &Namespace<C>,
        key: impl AsRef<[u8]>,
        value: V,
    ) -> Result<(), Error> {
        block_on(self.inner.put_keeping_lease(namespace, key, value))
    }

    blocking! { Transaction: fn fence(&self, holder: &impl AsRef<Ticket>) -> Result<(), Error>; }
}

impl<C: Codec> Blocking<Cache<C>> {
    /// See [`Cache::changed`].
    pub fn changed(&mut self) -> Result<(), Error> {
        block_on(self.inner.changed())
    }

    /// Like [`Cache::changed`], but waits at most for `timeout`. Returns whether the keys have
    /// changed.
    pub fn changed_timeout(&mut self, timeout: Duration) -> Result<bool, Error> {
        Ok(block_on_timeout(timeout, self.inner.changed()).transpose()?.is_some())
    }

    blocking! { Cache: fn sync(&self) -> Result<(), Error>; }
}

impl Blocking<Counter> {
    blocking! { Counter:
        fn get(&self) -> Result<i64, RecipeError>;
        fn add(&self, delta: i64) -> Result<i64, RecipeError>;
    }
}

impl Blocking<Lease> {
    /// See [`Lease::revoke`].
    pub fn revoke(self) -> Result<(), CallError> {
        block_on(self.inner.revoke())
    }

    blocking! { Lease: fn lost(&self); fn ended(&self); }
}

impl Blocking<Lock> {
    /// See [`Lock::unlock`].
    pub fn unlock(self) -> Result<(), CallError> {
        block_on(self.inner.unlock())
    }

    blocking! { Lock: fn lost(&self); }
}

impl Blocking<Leadership> {
    /// See [`Leadership::resign`].
    pub fn resign(self) -> Result<(), CallError> {
        block_on(self.inner.resign())
    }

    blocking! { Leadership:
        fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error>;
        fn lost(&self);
    }
}

impl<T> Blocking<BoxStream<'static, T>> {
    /// Returns the next item, or `None` if the stream has ended or no item arrives within
    /// `timeout`. A timeout doesn't lose any item.
    pub fn next_timeout(&mut self, timeout: Duration) -> Option<T> {
        block_on_timeout(timeout, self.inner.next()).flatten()
    }
}

impl<T> Iterator for Blocking<BoxStream<'static, T>> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        block_on(self.inner.next())
    }
}

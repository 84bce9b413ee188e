//! The tasks of a virtual host, which is a simulated machine in a test. They can be paused or
//! dropped all together.
//!
//! The host owns each future, and a tokio task only polls it. To keep runs repeatable, wake-ups are
//! deferred until the current poll ends, and then happen in the order in which the woken tasks were
//! created. Otherwise tokio's `watch` would wake its receivers in a random order.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle};

thread_local! {
    static LAST_ID: Cell<u64> = const { Cell::new(0) };
    /// The deferred wake-ups of the current poll, by the ID of the task to wake. `None` between
    /// polls.
    static WOKEN: RefCell<Option<BTreeMap<u64, Waker>>> = const { RefCell::new(None) };
}

#[derive(Default)]
pub(super) struct Tasks {
    all: Mutex<BTreeMap<u64, Arc<Task>>>,
    is_paused: AtomicBool,
    has_panicked: AtomicBool,
}

struct Task {
    id: u64,
    /// `None` while the task is being polled, and after it has ended.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    /// The waker of the tokio task that polls this task.
    waker: Mutex<Option<Waker>>,
    abort: Mutex<Option<AbortHandle>>,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let mut waker = self.waker.lock().clone();
        // During a poll, move the waker into `WOKEN`, which defers the wake-up. Between polls, or
        // if `WOKEN` is already destroyed because the thread exits, the waker is woken at once
        // below.
        let _ = WOKEN.try_with(|woken| {
            if let Some(woken) = &mut *woken.borrow_mut() {
                woken.extend(waker.take().map(|waker| (self.id, waker)));
            }
        });
        waker.into_iter().for_each(Waker::wake);
    }
}

/// The future that tokio polls on behalf of a host's task. It stays pending once the host has
/// crashed.
pub(super) struct Hosted<T> {
    tasks: Arc<Tasks>,
    task: Arc<Task>,
    output: Arc<Mutex<Option<T>>>,
}

impl Tasks {
    pub(super) fn add<T: Send + 'static>(
        self: &Arc<Self>,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Hosted<T> {
        let output = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&output);
        let task = self.insert(Box::pin(async move {
            let output = future.await;
            *slot.lock() = Some(output);
        }));
        Hosted { tasks: Arc::clone(self), task, output }
    }

    fn insert(&self, future: BoxFuture<'static, ()>) -> Arc<Task> {
        LAST_ID.set(LAST_ID.get() + 1);
        let id = LAST_ID.get();
        let future = Mutex::new(Some(future));
        let task = Arc::new(Task { id, future, waker: Mutex::default(), abort: Mutex::default() });
        self.all.lock().insert(id, Arc::clone(&task));
        task
    }

    fn poll(&self, task: &Arc<Task>, context: &Context<'_>) {
        /// A guard that ends a poll, even after a panic. It records the panic and runs the deferred
        /// wakers.
        struct Polling<'a>(&'a Tasks);
        impl Drop for Polling<'_> {
            fn drop(&mut self) {
                self.0.has_panicked.fetch_or(std::thread::panicking(), Relaxed);
                WOKEN.take().into_iter().flatten().for_each(|(_, waker)| waker.wake());
            }
        }

        *task.waker.lock() = Some(context.waker().clone());
        if self.is_paused.load(Relaxed) {
            return;
        }
        let Some(mut future) = task.future.lock().take() else { return };

        WOKEN.set(Some(BTreeMap::new()));
        let _polling = Polling(self);
        let is_pending =
            future.as_mut().poll(&mut Context::from_waker(&Arc::clone(task).into())).is_pending();

        // If the task has just crashed its own host, it is no longer in `all`, and its future must
        // be dropped.
        if is_pending && self.all.lock().contains_key(&task.id) {
            *task.future.lock() = Some(future);
        }
    }

    fn end(&self, task: &Task) {
        self.all.lock().remove(&task.id);
        // Both locks are released before the future's destructors run.
        let future = task.future.lock().take();
        let abort = task.abort.lock().take();
        drop(future);
        abort.iter().for_each(AbortHandle::abort);
        *task.waker.lock() = None;
    }

    /// Drops all tasks, including any that their destructors spawn.
    pub(super) fn drop_all(&self) {
        let first = || self.all.lock().values().next().cloned();
        while let Some(task) = first() {
            self.end(&task);
        }
        self.is_paused.store(false, Relaxed);
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        if self.is_paused.swap(is_paused, Relaxed) && !is_paused {
            let all = self.all.lock().clone();
            all.into_values().for_each(Wake::wake);
        }
    }

    pub(super) fn has_panicked(&self) -> bool {
        self.has_panicked.load(Relaxed)
    }

    pub(super) fn count(&self) -> usize {
        self.all.lock().len()
    }
}

impl<T: Send + 'static> Hosted<T> {
    /// Spawns the task on `runtime`. A crash of the host cancels the task.
    pub(super) fn spawn(self, runtime: &Handle) -> JoinHandle<T> {
        let task = Arc::clone(&self.task);
        let handle = runtime.spawn(self);
        *task.abort.lock() = Some(handle.abort_handle());
        handle
    }
}

impl<T> Future for Hosted<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.tasks.poll(&self.task, context);
        self.output.lock().take().map_or(Poll::Pending, Poll::Ready)
    }
}

impl<T> Drop for Hosted<T> {
    fn drop(&mut self) {
        *self.task.abort.lock() = None;
        self.tasks.end(&self.task);
    }
}

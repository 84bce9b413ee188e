//! Per-tenant limits on the gateway's time and memory, so that one tenant can't starve the others
//! (rule A8). A tenant is a user, or a network address if the client isn't authenticated. The code
//! calls a tenant a `Caller`.
//!
//! Each tenant has one [`CallerLimiter`] for all its connections and threads. [`fair_scheduling`]
//! divides the gateway's time among the tenants. Memory is limited in two ways. Requests, watches
//! and small responses count against the [`memory_quota`] and the [`quota_total`], and are
//! rejected at their limits. Large responses wait for their turn in the [`response_budget`].
//! [`request_size`] limits the size of a single request, and [`login_rate_limit`] slows down
//! password guessing.

mod fair_scheduling;
mod free_memory;
mod ledger;
pub(crate) mod login_rate_limit;
pub(crate) mod memory_quota;
mod quota_total;
pub(crate) mod request_size;
pub(crate) mod response_budget;

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use synod_console::memory::MemoryGauge;
use synod_protocol::fair_scheduling::quantum_bytes;
use synod_protocol::tuning::Tuning;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use ledger::Ledger;
use quota_total::QuotaTotal;
use response_budget::ResponseBudget;

/// A tenant may send large requests only if it has permission for at least one key. A successful
/// check of that is cached for this long.
const AUTHORIZATION_TTL: Duration = Duration::from_secs(10);
/// Determines how many [scans](CallerLimiter::begin_scan) a tenant may run at once: its memory
/// quota divided by this size, but at least two.
const QUOTA_BYTES_PER_SCAN: usize = 8 << 20;
/// Determines three limits for the whole process: the numbers of concurrent scans, of sorted
/// passes, and of jobs on blocking threads. Each limit is the process's memory limit divided by
/// this size, but at least two. For example, 1 GiB allows 8 of each.
const MEMORY_BYTES_PER_JOB: u64 = 128 << 20;
/// The number of [probes](response_budget::begin_probe) that a tenant can always run at once.
const OWN_PROBES: usize = 16;
/// The number of further probes, which all tenants share.
const SHARED_PROBES: usize = 512;
/// The process's memory limit is divided by this number to get its *write window*: the total size
/// of the [large writes](CallerLimiter::begin_write) in flight. One tenant can use half of it.
const WRITE_WINDOW_DIVISOR: u64 = 32;

/// A tenant: the unit of fair scheduling and of the memory quota.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Caller {
    User(String),
    Address(IpAddr),
}

/// The limiters of all tenants, and the state that they share.
#[derive(Debug)]
pub(crate) struct Limiters {
    /// The quantum of deficit round robin: the work, in bytes, that a tenant may do in one round.
    quantum_bytes: u64,
    callers: Mutex<HashMap<Caller, Weak<CallerLimiter>>>,
    /// The memory quota of each tenant, from the setting `held_bytes`.
    quota_bytes: usize,
    quota_total: QuotaTotal,
    responses: ResponseBudget,
    /// The shared permits for [probes](response_budget::begin_probe).
    probes: Semaphore,
    /// Permits for scans, shared by all tenants.
    scans: Semaphore,
    /// Permits for [sorted passes](CallerLimiter::begin_sort), shared by all tenants.
    sorts: Semaphore,
    /// Permits for jobs on blocking threads. Each job takes memory for a stack and for a copy of
    /// its message.
    offloaded_jobs: Arc<Semaphore>,
    /// The write window. One permit is one byte.
    writes: Semaphore,
    /// The part of the write window that one tenant can use.
    tenant_write_bytes: usize,
}

/// The limits of one tenant, across all its connections.
#[derive(Debug)]
pub(crate) struct CallerLimiter {
    caller: Caller,
    shared: Arc<Limiters>,
    /// A hash of `caller`, which identifies the tenant in each thread's round-robin scheduler.
    account: u64,
    /// Limits the bytes of lists (range reads) that the tenant is fetching at once. One permit is
    /// one byte.
    list_window: Semaphore,
    /// The tenant's own permits for [probes](response_budget::begin_probe). Serializable lists
    /// have separate ones, because linearizable lists keep theirs while they wait for a quorum.
    probes: Semaphore,
    serializable_probes: Semaphore,
    /// The estimated size of the tenant's next list.
    list_bytes: AtomicUsize,
    /// The memory of the tenant's requests and small responses, which counts against its quota.
    reserved_bytes: AtomicUsize,
    /// The part of `reserved_bytes` that is in large reservations, such as those of uploads.
    large_bytes: AtomicUsize,
    /// The rest of the tenant's quota use: its memory for each [kind](quota_total::Lasting) of
    /// lasting work.
    lasting: [AtomicUsize; 4],
    /// The sum of the tenant's [`CallOverhead`](memory_quota::CallOverhead)s.
    overhead_bytes: AtomicUsize,
    /// The number of the tenant's responses that hold part of the response budget.
    shares: AtomicUsize,
    /// Permits for the tenant's scans.
    scans: Semaphore,
    /// The permit for the tenant's sorted pass.
    sorts: Semaphore,
    /// The tenant's part of the write window.
    writes: Semaphore,
    /// Permits for the tenant's expensive jobs, of which two may run at once: see
    /// [`CallerLimiter::begin_job`] and [`CallerLimiter::offload`].
    jobs: Arc<Semaphore>,
    /// Allows two concurrent password checks, so that one tenant can't starve the logins of others.
    password_checks: Semaphore,
    /// When the tenant last passed the check that it has permission for at least one key.
    authorized_at: Mutex<Option<Instant>>,
}

impl Limiters {
    /// Creates the limiters for a process whose memory limit is `memory_bytes`, and whose memory
    /// isn't measured.
    pub(crate) fn new(tuning: &Tuning, memory_bytes: u64) -> Arc<Limiters> {
        Limiters::measured(tuning, MemoryGauge::unmeasured(Some(memory_bytes)))
    }

    /// Creates the limiters for the process that `gauge` measures.
    pub(crate) fn measured(tuning: &Tuning, gauge: MemoryGauge) -> Arc<Limiters> {
        let memory_bytes = gauge.usage().limit_bytes;
        let quota_bytes = usize::try_from(tuning.held_bytes).unwrap_or(usize::MAX);
        let max_jobs = (memory_bytes / MEMORY_BYTES_PER_JOB).clamp(2, 1 << 20) as usize;
        let write_bytes = (memory_bytes / WRITE_WINDOW_DIVISOR).clamp(8 << 20, 256 << 20) as usize;
        Arc::new(Limiters {
            quantum_bytes: quantum_bytes(tuning),
            callers: Mutex::default(),
            quota_bytes,
            quota_total: QuotaTotal::new(gauge, quota_bytes),
            responses: ResponseBudget::new(memory_bytes, quota_bytes),
            scans: Semaphore::new(max_jobs),
            sorts: Semaphore::new(max_jobs),
            probes: Semaphore::new(SHARED_PROBES),
            offloaded_jobs: Semaphore::new(max_jobs).into(),
            writes: Semaphore::new(write_bytes),
            tenant_write_bytes: write_bytes / 2,
        })
    }

    /// Returns a tenant's limiter, and creates it if necessary. The table holds only weak
    /// references, so the limiter is dropped when no request context or memory reservation uses it.
    pub(crate) fn of(self: &Arc<Self>, caller: Caller) -> Arc<CallerLimiter> {
        let mut callers = self.callers.lock();
        if let Some(limiter) = callers.get(&caller).and_then(Weak::upgrade) {
            return limiter;
        }

        // Remove the entries of dropped limiters, but only when the table would otherwise have to
        // grow.
        if callers.len() == callers.capacity() {
            callers.retain(|_, limiter| limiter.strong_count() > 0);
        }

        let limiter = Arc::new(CallerLimiter {
            account: callers.hasher().hash_one(&caller),
            caller: caller.clone(),
            shared: Arc::clone(self),
            list_window: Semaphore::new(fair_scheduling::LIST_WINDOW_BYTES),
            list_bytes: 0.into(),
            reserved_bytes: 0.into(),
            large_bytes: 0.into(),
            lasting: Default::default(),
            overhead_bytes: 0.into(),
            shares: 0.into(),
            scans: Semaphore::new((self.quota_bytes / QUOTA_BYTES_PER_SCAN).clamp(2, 1 << 20)),
            sorts: Semaphore::new(1),
            probes: Semaphore::new(OWN_PROBES),
            serializable_probes: Semaphore::new(OWN_PROBES),
            writes: Semaphore::new(self.tenant_write_bytes),
            jobs: Semaphore::new(2).into(),
            password_checks: Semaphore::new(2),
            authorized_at: None.into(),
        });
        callers.insert(caller, Arc::downgrade(&limiter));
        limiter
    }

    /// Whether any large response is being built or sent, or is waiting for memory.
    pub(crate) fn has_large_responses(&self) -> bool {
        !self.responses.ledger.lock().is_idle()
    }
}

impl CallerLimiter {
    /// Whether the tenant has passed the check that it has permission for at least one key, within
    /// the last [`AUTHORIZATION_TTL`].
    pub(crate) fn is_recently_authorized(&self) -> bool {
        self.authorized_at.lock().is_some_and(|since| since.elapsed() < AUTHORIZATION_TTL)
    }

    pub(crate) fn mark_authorized(&self) {
        *self.authorized_at.lock() = Some(Instant::now());
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.shared.responses.ledger.lock()
    }

    /// Whether this tenant holds any part of the response budget.
    #[inline]
    pub(crate) fn has_share(&self) -> bool {
        self.shares.load(Relaxed) > 0
    }

    /// Whether any response is waiting for memory that this tenant holds.
    pub(crate) fn is_contested(&self) -> bool {
        self.has_share() && self.ledger().is_contested(self.account)
    }

    /// Records that one of this tenant's responses has made progress, so the queue is still moving.
    pub(crate) fn note_progress(&self) {
        if self.has_share() {
            *self.shared.responses.moved_at.lock() = Instant::now();
        }
    }

    /// The data that the tenant's responses of one size class may hold. Data counts twice because
    /// of its encoded copy. So this is half of the memory quota, or what requests and watches have
    /// left of it. It is less while the process has little free memory.
    fn allowance(&self) -> usize {
        let quota_bytes = self.shared.quota_bytes;
        let left_bytes = quota_bytes.saturating_sub(self.charged_bytes()).min(quota_bytes / 2);
        (left_bytes / 2).min(self.shared.quota_total.max_response_bytes())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::request_size::LARGE_MESSAGE_BYTES;
    use super::*;

    fn callers() -> [Arc<CallerLimiter>; 3] {
        let shared = Limiters::new(&Tuning { held_bytes: 100_000, ..Tuning::default() }, u64::MAX);
        [1, 1, 2].map(|last| shared.of(Caller::Address([127, 0, 0, last].into())))
    }

    fn watch(limiter: &Arc<CallerLimiter>, bytes: usize) -> Option<memory_quota::LastingReservation> {
        limiter.reserve_lasting(memory_quota::Lasting::Watch, bytes).now_or_never().expect("a watch waits")
    }

    #[tokio::test]
    async fn a8_a_modest_caller_overtakes_a_backlog_that_needs_no_timer() {
        let [noisy, same, modest] = callers();
        let has_turn = |limiter: &CallerLimiter, bytes| limiter.take_turn(bytes).now_or_never().is_some();
        assert!((0..9).all(|_| has_turn(&noisy, 1 << 30)), "A8: a lone caller waits");
        assert!(has_turn(&modest, 0) && has_turn(&noisy, 1 << 30));
        assert!(!has_turn(&same, 0) && has_turn(&modest, 0), "A8: only the noisy address waits");
        let mut backlog = Box::pin(futures::future::join_all((0..9).map(|_| noisy.take_turn(1 << 30))));
        let mut passes = 0;
        while backlog.as_mut().now_or_never().is_none() {
            assert!(has_turn(&modest, 0) && passes < 99, "A8: after {passes} passes");
            tokio::task::yield_now().await;
            passes += 1;
        }
        assert!(passes >= 9, "A8: one large call has its turn in each pass");
    }

    #[tokio::test]
    async fn a8_only_large_lists_wait_and_only_beside_another_caller() {
        let [noisy, _, modest] = callers();
        let at_once = |limiter: &CallerLimiter, bytes| {
            let mut lists = Vec::from_iter((0..30).map_while(|_| limiter.begin_list().now_or_never()));
            lists.iter_mut().for_each(|list| list.add(bytes));
            lists.len()
        };
        assert_eq!([at_once(&noisy, 1 << 30), at_once(&noisy, 1 << 30)], [30, 30]);
        modest.take_turn(0).await;
        assert_eq!(
            [at_once(&noisy, 1 << 30), at_once(&modest, 999), at_once(&modest, 999)],
            [2, 30, 30],
            "A8"
        );
    }

    #[tokio::test]
    async fn a8_long_work_leaves_the_serving_thread() {
        let ([limiter, ..], thread) = (callers(), || std::thread::current().id());
        assert_eq!(limiter.offload(LARGE_MESSAGE_BYTES, thread).await.unwrap(), thread());
        assert_ne!(limiter.offload(LARGE_MESSAGE_BYTES + 1, thread).await.unwrap(), thread(), "A8");
    }

    #[test]
    fn i14_limiters_of_departed_callers_are_pruned() {
        let [stays, ..] = callers();
        (0..1_000).for_each(|name| drop(stays.shared.of(Caller::User(name.to_string()))));
        assert!(
            stays.shared.callers.lock().len() < 100
                && Arc::ptr_eq(&stays, &stays.shared.of(stays.caller.clone()))
        );
    }

    #[test]
    fn a8_the_memory_quota_is_enforced_and_released() {
        let [noisy, same, quiet] = callers();
        let bytes = noisy.reserve(60_000).unwrap().attach_to_bytes("unread".into());
        assert!(same.reserve(60_000).is_err() && quiet.reserve(60_000).is_ok());
        drop(bytes);
        assert!(same.reserve(100_000).is_ok());
    }

    #[test]
    fn i14_all_quotas_together_leave_memory_for_a_modest_tenant() {
        let shared = Limiters::new(&Tuning { held_bytes: 128 << 20, ..Tuning::default() }, 256 << 20);
        let [greedy, second, third, last] =
            [1, 2, 3, 4].map(|name| shared.of(Caller::User(name.to_string())));
        let held = greedy.reserve(128 << 20).unwrap();
        assert!(second.reserve(40 << 20).is_err(), "I14: the quotas add up to more than the memory");

        let reserve =
            [&second, &third].map(|it| it.reserve(30 << 20).expect("A8: a modest tenant is refused"));
        assert!(last.reserve(20 << 20).is_err(), "I14: the reserve has no limit");
        assert!(last.reserve(6 << 20).is_ok(), "A8: one large request is refused");

        // The greedy tenant doesn't get back what it frees while the others need the memory.
        drop(held);
        assert!(greedy.reserve(100 << 20).is_err());
        drop(reserve);
        assert!(second.reserve(128 << 20).is_ok());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn i14_only_small_requests_and_modest_tenants_are_served_while_the_memory_is_full() {
        // The test's process is over its limit of 64 MiB.
        let _ballast = std::hint::black_box(vec![1_u8; 64 << 20]);
        let tenants = |gauge| {
            let shared = Limiters::measured(&Tuning { held_bytes: 32 << 20, ..Tuning::default() }, gauge);
            [1, 2].map(|name| shared.of(Caller::User(name.to_string())))
        };
        assert!(tenants(MemoryGauge::unmeasured(Some(64 << 20)))[0].reserve(30 << 20).is_ok());

        let [greedy, modest] = tenants(MemoryGauge::new(Some(64 << 20)));
        let held = greedy.reserve(17 << 20).expect("something else has filled the memory");
        assert!(greedy.reserve(1 << 20).is_err(), "I14");
        assert!(greedy.empty_reservation().grow_for_watch(4_000), "A8: an event is delayed");
        let first = watch(&greedy, 15_000).expect("A8: a busy tenant's first watch is refused");
        assert!(watch(&greedy, 4_000).is_none(), "I14");
        drop(first);
        assert!(watch(&greedy, 4_000).is_some(), "A8: an ended watch still counts");
        let calls: Result<Vec<_>, _> = (0..100).map(|_| greedy.reserve(10_000)).collect();
        assert!(calls.is_ok(), "A8: a small request is refused");
        assert!(modest.reserve(6 << 20).is_err(), "I14");
        assert!(watch(&modest, 4_000).is_some(), "A8: the first watch is refused");
        assert!(watch(&modest, 100_000).is_none(), "I14");

        // Neither small reservations nor finished requests count against a large request.
        let _small = Vec::from_iter((0..500).map(|_| modest.reserve(10_000).unwrap()));
        assert!((0..3).all(|_| modest.reserve(1_600_000).is_ok()), "A8");

        // With the memory full of small reservations, one JSON request of the largest size fits.
        drop(held);
        let _more = Vec::from_iter((0..1_500).map(|_| greedy.reserve(10_000).unwrap()));
        assert!(modest.reserve(6 << 20).is_ok(), "A8");
        assert!(modest.reserve(9 << 20).is_err(), "I14");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn i14_the_watches_of_many_small_tenants_stop_when_the_memory_is_full() {
        // The test's process is over its limit of 64 MiB.
        let _ballast = std::hint::black_box(vec![1_u8; 64 << 20]);
        let watch_all = |shared: &Arc<Limiters>| {
            let tenants = (0..200).map(|name| shared.of(Caller::User(name.to_string())));
            Vec::from_iter(tenants.flat_map(|it| (0..100).filter_map(move |_| watch(&it, 2_048))))
        };
        let roomy = Limiters::measured(&Tuning::default(), MemoryGauge::unmeasured(Some(64 << 20)));
        assert_eq!(watch_all(&roomy).len(), 20_000, "A8: free memory is left unused");

        // Each tenant gets eight watches, and further ones stop at a thirty-second of the memory.
        let full = Limiters::measured(&Tuning::default(), MemoryGauge::new(Some(64 << 20)));
        let count = watch_all(&full).len();
        assert!((2_000..2_200).contains(&count), "I14: {count} watches");
    }

    #[test]
    fn a8_watches_that_fill_their_quotas_leave_room_for_their_tenants_requests() {
        for count in [2, 5, 30] {
            let shared = Limiters::new(&Tuning { held_bytes: 16 << 20, ..Tuning::default() }, 32 << 20);
            let tenants = Vec::from_iter((0..count).map(|name| shared.of(Caller::User(name.to_string()))));
            let round = || Vec::from_iter(tenants.iter().filter_map(|it| watch(it, 2 << 10)));
            let _watches = Vec::from_iter(std::iter::repeat_with(round).take_while(|it| !it.is_empty()));
            assert!(
                tenants.iter().all(|it| it.reserve(100_000).is_ok()),
                "A8: {count} tenants are locked out"
            );
        }
    }

    #[test]
    fn i14_waiting_calls_are_limited_by_the_memory_and_not_by_the_quota() {
        let calls = |limiter: &Arc<CallerLimiter>| {
            Vec::from_iter((0..100_000).map_while(|_| memory_quota::CallOverhead::of(limiter).ok()))
        };
        let tenants = |memory_bytes| {
            let shared = Limiters::new(&Tuning { held_bytes: 1 << 20, ..Tuning::default() }, memory_bytes);
            [1, 2, 3].map(|name| shared.of(Caller::User(name.to_string())))
        };
        assert_eq!(calls(&tenants(4 << 30)[0]).len(), 100_000);

        let [greedy, modest, last] = tenants(256 << 20);
        let mut held = calls(&greedy);
        assert_eq!(held.len() / 1_000, 38, "I14");
        let reserve = calls(&modest);
        assert_eq!([reserve.len() / 1_000, calls(&last).len() / 100], [9, 1], "A8");
        drop(reserve);

        // A call that moves to its user no longer counts for its address.
        held.drain(1_000..);
        held.iter_mut().for_each(|call| call.charge_to(&modest).unwrap());
        assert_eq!(greedy.overhead_bytes.load(Relaxed), 0);
        drop(held);
        assert_eq!(calls(&greedy).len() / 1_000, 38);
    }

    #[test]
    fn i14_large_writes_wait_for_a_window_of_which_a_tenant_gets_half() {
        let shared = Limiters::new(&Tuning::default(), 256 << 20);
        let [busy, second, third] = [1, 2, 3].map(|name| shared.of(Caller::User(name.to_string())));
        let first = busy.begin_write(100 << 20).now_or_never().expect("the largest write never begins");
        assert!(busy.begin_write(1 << 20).now_or_never().is_none(), "A8: one tenant takes the window");

        let _second = second.begin_write(4 << 20).now_or_never().expect("A8: another tenant waits");
        assert!(third.begin_write(1 << 20).now_or_never().is_none(), "I14: the window has no limit");
        drop(first);
        assert!(third.begin_write(1 << 20).now_or_never().is_some());
    }

    #[test]
    fn a8_sorted_passes_hold_up_neither_watchers_nor_other_tenants() {
        let shared = Limiters::new(&Tuning::default(), 256 << 20);
        let [busy, other] = [1, 2].map(|name| shared.of(Caller::User(name.to_string())));
        let _first = busy.begin_sort().now_or_never().unwrap();
        assert!(busy.begin_sort().now_or_never().is_none(), "A8: one tenant takes all permits");

        let _second = other.begin_sort().now_or_never().expect("A8: another tenant waits");
        assert!(other.begin_scan().now_or_never().is_some(), "A8: a watcher waits");
    }
}

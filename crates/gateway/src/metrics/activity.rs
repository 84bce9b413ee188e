//! Metrics about the activity of this gateway's clients. They have the names that etcd uses for the
//! metrics of its store, its leases and its health checks.
//!
//! Most values are derived from the [per-method RPC counters](super::calls), so a put or get needs
//! no second counter. In etcd, each member counts the writes of the whole cluster. In Synod, each
//! gateway counts only its own clients' requests, so the total is the sum over all gateways.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use synod_console::MetricsPage;
use tonic::Code;

use super::calls::{MILLISECOND_US, SECOND_US, counters_of};
use crate::api::etcdserverpb::TxnResponse;
use crate::api::etcdserverpb::response_op::Response;

/// The duration above which etcd counts a read index as slow, in microseconds.
const SLOW_READ_US: u64 = 500_000;

pub(crate) static OPEN_WATCHES: Count = Count::new();
/// The watches that lag behind, and are fetching the events that they missed.
pub(crate) static SLOW_WATCHES: Count = Count::new();
pub(crate) static SENT_EVENTS: Count = Count::new();
/// The events that wait in the queues of watch streams, or are being written.
pub(crate) static PENDING_EVENTS: Count = Count::new();
pub(crate) static RENEWALS: Count = Count::new();
/// The numbers of successful and failed responses of `/health`.
pub(crate) static HEALTHY: Count = Count::new();
pub(crate) static UNHEALTHY: Count = Count::new();
/// The puts, deletes and range reads that were executed inside transactions.
static TXN_PUTS: Count = Count::new();
static TXN_DELETES: Count = Count::new();
static TXN_RANGES: Count = Count::new();

/// A counter or gauge of this process.
pub(crate) struct Count(AtomicU64);

/// A guard that adds to a gauge for as long as the guard lives.
pub(crate) struct Counted {
    gauge: &'static Count,
    amount: usize,
}

impl Count {
    const fn new() -> Count {
        Count(AtomicU64::new(0))
    }

    pub(crate) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Relaxed);
    }

    pub(crate) fn enter(&'static self) -> Counted {
        self.hold(1)
    }

    pub(crate) fn hold(&'static self, amount: usize) -> Counted {
        self.add(amount);
        Counted { gauge: self, amount }
    }

    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.gauge.0.fetch_sub(self.amount as u64, Relaxed);
    }
}

/// Counts the operations that a transaction has executed, including those of nested transactions.
pub(crate) fn count_operations(txn: &TxnResponse) {
    for response in txn.responses.iter().filter_map(|operation| operation.response.as_ref()) {
        match response {
            Response::ResponsePut(_) => TXN_PUTS.add(1),
            Response::ResponseDeleteRange(_) => TXN_DELETES.add(1),
            Response::ResponseRange(_) => TXN_RANGES.add(1),
            Response::ResponseTxn(inner) => count_operations(inner),
        }
    }
}

pub(super) fn render(page: &mut MetricsPage) {
    let done = |method| counters_of(method).ended_with(Code::Ok);
    for (name, count) in [
        ("put", done("KV/Put") + TXN_PUTS.get()),
        ("delete", done("KV/DeleteRange") + TXN_DELETES.get()),
        ("range", done("KV/Range") + done("KV/RangeStream") + TXN_RANGES.get()),
        ("txn", done("KV/Txn")),
    ] {
        // Dashboards for etcd 3.3 use the prefix `etcd_debugging_mvcc`.
        for prefix in ["etcd_mvcc", "etcd_debugging_mvcc"] {
            page.counter(
                &format!("{prefix}_{name}_total"),
                "Number of operations of this type that clients have sent to this gateway.",
            )
            .value(count as f64);
        }
    }

    let ranges = counters_of("KV/Range");
    for (name, help, count) in [
        (
            "server_slow_read_indexes_total",
            "Number of range requests that took over 0.5 s.",
            ranges.slower_than(SLOW_READ_US),
        ),
        (
            "server_read_indexes_failed_total",
            "Number of range requests that failed because the cluster was unavailable.",
            ranges.ended_with(Code::Unavailable),
        ),
        ("server_health_success", "Number of successful /health checks.", HEALTHY.get()),
        ("server_health_failures", "Number of failed /health checks.", UNHEALTHY.get()),
        (
            "server_learner_promote_successes",
            "Number of members promoted through this gateway.",
            done("Cluster/MemberPromote"),
        ),
        (
            "debugging_lease_granted_total",
            "Number of leases granted through this gateway.",
            done("Lease/LeaseGrant"),
        ),
        (
            "debugging_lease_revoked_total",
            "Number of leases revoked through this gateway.",
            done("Lease/LeaseRevoke"),
        ),
        ("debugging_lease_renewed_total", "Number of lease renewals through this gateway.", RENEWALS.get()),
        ("debugging_mvcc_events_total", "Number of events sent to watchers.", SENT_EVENTS.get()),
    ] {
        page.counter(&format!("etcd_{name}"), help).value(count as f64);
    }

    for (name, help, count) in [
        ("debugging_mvcc_watcher_total", "Number of open watches.", OPEN_WATCHES.get()),
        (
            "debugging_mvcc_pending_events_total",
            "Number of events that wait to be sent.",
            PENDING_EVENTS.get(),
        ),
        (
            "debugging_mvcc_slow_watcher_total",
            "Number of watches that are lagging behind.",
            SLOW_WATCHES.get(),
        ),
        (
            "debugging_mvcc_watch_stream_total",
            "Number of open watch streams.",
            counters_of("Watch/Watch").open(),
        ),
        (
            "disk_defrag_inflight",
            "Number of Defragment requests in progress.",
            counters_of("Maintenance/Defragment").open(),
        ),
    ] {
        page.gauge(&format!("etcd_{name}"), help).value(count as f64);
    }

    for (name, method, unit_us) in [
        ("disk_backend_defrag_duration_seconds", "Maintenance/Defragment", SECOND_US),
        ("disk_backend_snapshot_duration_seconds", "Maintenance/Snapshot", SECOND_US),
        ("debugging_snap_save_total_duration_seconds", "Maintenance/Snapshot", SECOND_US),
        ("mvcc_hash_duration_seconds", "Maintenance/Hash", SECOND_US),
        ("mvcc_hash_rev_duration_seconds", "Maintenance/HashKV", SECOND_US),
        ("debugging_mvcc_db_compaction_total_duration_milliseconds", "KV/Compact", MILLISECOND_US),
    ] {
        page.histograms(&format!("etcd_{name}"), &format!("Duration of {method} requests."));
        counters_of(method).add_latencies(page, [], unit_us);
    }
}

//! Counts and times the calls of each gRPC method, as etcd's gRPC middleware does.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use http_body_util::BodyExt;
use hyper::{HeaderMap, Response};
use synod_console::MetricsPage;
use tokio::time::Instant;
use tonic::Code;
use tonic::body::Body;

use crate::api::DESCRIPTORS;
use crate::grpc::STATUS;

/// The upper bounds of etcd's latency buckets, in microseconds.
const BOUNDS_US: [u64; 11] =
    [5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000];
/// The methods of the KV and Lease services that write. etcd counts their calls as proposals.
const WRITES: [&str; 6] = ["Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke"];

/// The counters of one gRPC method.
#[derive(Default)]
struct MethodCounters {
    /// The values of `grpc_method`, `grpc_service` and `grpc_type`.
    labels: [String; 3],
    is_stream: bool,
    started: AtomicU64,
    /// Finished calls, indexed by their gRPC code.
    handled: [AtomicU64; Code::Unauthenticated as usize + 1],
    /// Finished calls, by the first of [`BOUNDS_US`] that they kept. The last counts the others.
    latencies: [AtomicU64; BOUNDS_US.len() + 1],
    latency_sum_us: AtomicU64,
}

/// The counters by request path. Unknown paths aren't counted, since callers could invent any
/// number of them.
static METHODS: LazyLock<BTreeMap<String, MethodCounters>> = LazyLock::new(|| {
    let mut methods = BTreeMap::new();
    for service in DESCRIPTORS.services() {
        for method in service.methods() {
            let (service, name, is_stream) =
                (service.full_name(), method.name(), method.is_server_streaming());
            let kind = match (method.is_client_streaming(), is_stream) {
                (true, _) => "bidi_stream",
                (false, true) => "server_stream",
                (false, false) => "unary",
            };
            let labels = [name, service, kind].map(String::from);
            methods.insert(
                format!("/{service}/{name}"),
                MethodCounters { labels, is_stream, ..MethodCounters::default() },
            );
        }
    }
    methods
});

/// Counts one call. The call is counted as finished when this is dropped, and as cancelled if no
/// code was set.
pub(crate) struct RpcRecorder(Option<&'static MethodCounters>, Code, Instant);

impl RpcRecorder {
    pub(crate) fn start(path: &str) -> RpcRecorder {
        RpcRecorder(
            METHODS.get(path).inspect(|method| _ = method.started.fetch_add(1, Relaxed)),
            Code::Cancelled,
            Instant::now(),
        )
    }

    pub(crate) fn finish(mut self, code: Code) {
        self.1 = code;
    }

    /// Takes the call's code from a gRPC response, or from the trailers of its stream.
    pub(crate) fn observe(mut self, response: Response<Body>) -> Response<Body> {
        if response.headers().contains_key(STATUS) || !self.0.is_some_and(|method| method.is_stream) {
            self.set_code(response.headers());
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(trailers) = frame.trailers_ref() {
                    self.set_code(trailers);
                }
                frame
            }))
        })
    }

    fn set_code(&mut self, trailers: &HeaderMap) {
        self.1 = trailers.get(STATUS).map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()));
    }
}

impl Drop for RpcRecorder {
    fn drop(&mut self) {
        if let RpcRecorder(Some(method), code, began) = *self {
            let us = began.elapsed().as_micros() as u64;
            method.latencies[BOUNDS_US.iter().take_while(|bound| us > **bound).count()].fetch_add(1, Relaxed);
            method.latency_sum_us.fetch_add(us, Relaxed);
            method.handled[code as usize].fetch_add(1, Relaxed);
        }
    }
}

impl MethodCounters {
    fn is_one_of(&self, names: &[&str]) -> bool {
        names.contains(&self.labels[0].as_str())
    }

    /// Calls that have begun and not ended.
    fn open(&self) -> u64 {
        let ended: u64 = self.handled.iter().map(|count| count.load(Relaxed)).sum();
        self.started.load(Relaxed).saturating_sub(ended)
    }

    fn labels(&self) -> [(&'static str, String); 3] {
        let [method, service, kind] = self.labels.clone();
        [("grpc_method", method), ("grpc_service", service), ("grpc_type", kind)]
    }
}

/// A gRPC code as Go spells it.
fn code_name(code: i32) -> String {
    match Code::from_i32(code) {
        Code::Ok => "OK".into(),
        Code::Cancelled => "Canceled".into(),
        code => format!("{code:?}"),
    }
}

/// The calls that end by themselves: no streams, and no waits for a lock or a leadership.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ShortCalls {
    started: u64,
    pub(crate) open: u64,
}

pub(crate) fn short_calls() -> ShortCalls {
    let short =
        || METHODS.values().filter(|method| !method.is_stream && !method.is_one_of(&["Lock", "Campaign"]));
    ShortCalls {
        started: short().map(|method| method.started.load(Relaxed)).sum(),
        open: short().map(MethodCounters::open).sum(),
    }
}

/// Adds the metrics of this gateway's calls.
pub(super) fn render(page: &mut MetricsPage) {
    let writes = || METHODS.values().filter(|method| method.is_one_of(&WRITES));
    page.gauge("etcd_server_proposals_pending", "Writes at this gateway that wait for their outcome.")
        .value(writes().map(MethodCounters::open).sum::<u64>() as f64);
    let failed = writes().flat_map(|method| {
        [Code::Unavailable, Code::DeadlineExceeded].map(|code| method.handled[code as usize].load(Relaxed))
    });
    page.counter(
        "etcd_server_proposals_failed_total",
        "Writes at this gateway that the cluster didn't answer.",
    )
    .value(failed.sum::<u64>() as f64);
    page.counter("grpc_server_started_total", "Calls that have begun.");
    for method in METHODS.values() {
        page.labelled(method.labels(), method.started.load(Relaxed) as f64);
    }
    page.counter("grpc_server_handled_total", "Calls that have ended.");
    for method in METHODS.values() {
        for (code, count) in (0..).zip(&method.handled) {
            let labels = [("grpc_code", code_name(code))].into_iter().chain(method.labels());
            page.labelled(labels, count.load(Relaxed) as f64);
        }
    }
    page.histograms("grpc_server_handling_seconds", "How long calls took, for the methods that were called.");
    for method in METHODS.values().filter(|method| method.started.load(Relaxed) > 0) {
        let mut count = 0;
        let cumulative = method.latencies.each_ref().map(|calls| {
            count += calls.load(Relaxed);
            count
        });
        let buckets = BOUNDS_US.map(|us| us as f64 / 1e6).into_iter().zip(cumulative);
        page.distribution(method.labels(), buckets, method.latency_sum_us.load(Relaxed) as f64 / 1e6, count);
    }
}

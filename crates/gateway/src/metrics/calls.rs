//! Counts and times the RPCs of each gRPC method, and exports the same Prometheus metrics as etcd's
//! gRPC middleware.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::header::HeaderName;
use hyper::{HeaderMap, Response};
use synod_console::MetricsPage;
use tokio::time::Instant;
use tonic::Code;
use tonic::body::Body;

use crate::api::DESCRIPTORS;
use crate::grpc::{STATUS, count_messages};

/// The upper bounds of etcd's latency buckets, in microseconds.
const BOUNDS_US: [u64; 11] =
    [5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000];
/// The methods of the KV and Lease services that write. etcd counts their RPCs as proposals.
const WRITES: [&str; 6] = ["Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke"];
/// The methods that may wait until another client releases a lock or resigns as leader.
const WAITS: [&str; 2] = ["Lock", "Campaign"];
/// The methods, besides `WAITS`, that are slow even in a healthy cluster. They scan all keys,
/// change the membership or the leader, or hash a password.
const SLOW_BY_DESIGN: [&str; 11] = [
    "Defragment",
    "Hash",
    "HashKV",
    "MoveLeader",
    "MemberAdd",
    "MemberRemove",
    "MemberUpdate",
    "MemberPromote",
    "Authenticate",
    "UserAdd",
    "UserChangePassword",
];
/// The units of histograms, in microseconds.
pub(super) const SECOND_US: f64 = 1e6;
pub(super) const MILLISECOND_US: f64 = 1e3;
/// The header that contains an RPC's timeout.
static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The counters of one gRPC method.
#[derive(Default)]
pub(super) struct MethodCounters {
    /// The values of `grpc_method`, `grpc_service` and `grpc_type`.
    labels: [String; 3],
    is_stream: bool,
    started: AtomicU64,
    /// The messages of the clients' streams. `None` if the method takes one request.
    received: Option<AtomicU64>,
    /// The messages of the gateway's streams.
    sent: AtomicU64,
    /// The numbers of finished RPCs, indexed by gRPC status code.
    handled: [AtomicU64; Code::Unauthenticated as usize + 1],
    /// A histogram of the durations of finished RPCs. Each RPC is counted in one bucket only, that
    /// of the lowest bound in [`BOUNDS_US`] that it didn't exceed. The last bucket is for the RPCs
    /// that exceeded all bounds.
    latencies: [AtomicU64; BOUNDS_US.len() + 1],
    latency_sum_us: AtomicU64,
}

/// The counters of all methods, keyed by `SERVICE/METHOD`. Unknown methods aren't counted, because
/// clients could invent any number of them.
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
            let received = method.is_client_streaming().then(AtomicU64::default);
            methods.insert(
                format!("{service}/{name}"),
                MethodCounters { labels, is_stream, received, ..MethodCounters::default() },
            );
        }
    }
    methods
});

/// Returns the counters of a method in the package `etcdserverpb`, such as `KV/Put`.
pub(super) fn counters_of(method: &str) -> &'static MethodCounters {
    &METHODS[&format!("etcdserverpb.{method}")]
}

/// The counter of request messages for the method at `path`, which must take a stream of them.
pub(crate) fn received_messages(path: &str) -> &'static AtomicU64 {
    METHODS[path.trim_start_matches('/')].received.as_ref().expect("the method takes a stream")
}

/// Records one RPC in the metrics. The RPC counts as finished when the recorder is dropped.
pub(crate) struct RpcRecorder {
    method: Option<&'static MethodCounters>,
    began: Instant,
    /// The client's timeout, from the `grpc-timeout` header.
    timeout: Option<Duration>,
    /// The RPC's status code. It stays `None` if the client abandons the RPC.
    code: Option<Code>,
}

/// Returns the client's timeout, from the `grpc-timeout` header of its request.
#[inline]
pub(crate) fn client_timeout(headers: &HeaderMap) -> Option<Duration> {
    headers.get(&TIMEOUT).and_then(|timeout| parse_timeout(timeout.to_str().ok()?))
}

/// Parses the value of `grpc-timeout`, which is a number followed by a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit_ns: u64 = match unit {
        "H" => 3_600_000_000_000,
        "M" => 60_000_000_000,
        "S" => 1_000_000_000,
        "m" => 1_000_000,
        "u" => 1_000,
        "n" => 1,
        _ => return None,
    };
    Some(Duration::from_nanos(unit_ns.saturating_mul(number.parse().ok()?)))
}

/// Chooses the status code for an RPC that its client has cancelled: `DeadlineExceeded` if the
/// client has timed out, and otherwise `Cancelled`.
///
/// The client starts its timer before the request arrives here, so its timeout expires while
/// `elapsed` is still a little shorter. A cancellation in the last eighth of the timeout therefore
/// counts as timed out.
fn abandoned_code(elapsed: Duration, timeout: Option<Duration>) -> Code {
    if timeout.is_some_and(|timeout| elapsed >= timeout - timeout / 8) {
        Code::DeadlineExceeded
    } else {
        Code::Cancelled
    }
}

impl RpcRecorder {
    /// Starts recording an RPC. `method` has the form `SERVICE/METHOD`.
    pub(crate) fn start(method: &str, headers: &HeaderMap) -> RpcRecorder {
        RpcRecorder {
            method: METHODS.get(method).inspect(|method| _ = method.started.fetch_add(1, Relaxed)),
            began: Instant::now(),
            timeout: client_timeout(headers),
            code: None,
        }
    }

    /// The name of the method, for the log.
    pub(crate) fn method(&self) -> &'static str {
        self.method.map_or("an unknown method", |method| &method.labels[0])
    }

    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    pub(crate) fn finish(mut self, code: Code) {
        self.code = Some(code);
    }

    /// Records the status code of a gRPC response. For a stream, the code comes from the trailers,
    /// so the returned response keeps the recorder until the stream ends.
    pub(crate) fn observe(mut self, response: Response<Body>) -> Response<Body> {
        if response.headers().contains_key(STATUS) || !self.method.is_some_and(|method| method.is_stream) {
            self.set_code(response.headers());
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(trailers) = frame.trailers_ref() {
                    self.set_code(trailers);
                }
                if let (Some(data), Some(method)) = (frame.data_ref(), self.method) {
                    method.sent.fetch_add(count_messages(data) as u64, Relaxed);
                }
                frame
            }))
        })
    }

    fn set_code(&mut self, trailers: &HeaderMap) {
        self.code = Some(trailers.get(STATUS).map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes())));
    }
}

impl Drop for RpcRecorder {
    fn drop(&mut self) {
        if let Some(method) = self.method {
            let elapsed = self.began.elapsed();
            let code = self.code.unwrap_or_else(|| {
                // It isn't a failure if a client stops waiting for a lock or closes a stream. Use a
                // code that alerts don't count.
                if method.is_open_ended() { Code::Cancelled } else { abandoned_code(elapsed, self.timeout) }
            });

            let us = elapsed.as_micros() as u64;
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

    /// Whether this method's RPCs may last indefinitely: streams, `Lock` and `Campaign`.
    fn is_open_ended(&self) -> bool {
        self.is_stream || self.is_one_of(&WAITS)
    }

    pub(super) fn ended_with(&self, code: Code) -> u64 {
        self.handled[code as usize].load(Relaxed)
    }

    /// The number of RPCs that took longer than `us`, which must be one of [`BOUNDS_US`].
    pub(super) fn slower_than(&self, us: u64) -> u64 {
        let first = BOUNDS_US.partition_point(|bound| *bound <= us);
        self.latencies[first..].iter().map(|calls| calls.load(Relaxed)).sum()
    }

    /// Adds this method's latency histogram to the metric that was last started on `page`.
    pub(super) fn add_latencies(
        &self,
        page: &mut MetricsPage,
        labels: impl IntoIterator<Item = (&'static str, String)>,
        unit_us: f64,
    ) {
        let mut count = 0;
        let cumulative = self.latencies.each_ref().map(|calls| {
            count += calls.load(Relaxed);
            count
        });
        let buckets = BOUNDS_US.map(|us| us as f64 / unit_us).into_iter().zip(cumulative);
        page.distribution(labels, buckets, self.latency_sum_us.load(Relaxed) as f64 / unit_us, count);
    }

    /// The number of RPCs in progress.
    pub(super) fn open(&self) -> u64 {
        let ended: u64 = self.handled.iter().map(|count| count.load(Relaxed)).sum();
        self.started.load(Relaxed).saturating_sub(ended)
    }

    fn labels(&self) -> [(&'static str, String); 3] {
        let [method, service, kind] = self.labels.clone();
        [("grpc_method", method), ("grpc_service", service), ("grpc_type", kind)]
    }
}

/// The name of a gRPC status code, as Go's gRPC library spells it.
fn code_name(code: i32) -> String {
    match Code::from_i32(code) {
        Code::Ok => "OK".into(),
        Code::Cancelled => "Canceled".into(),
        code => format!("{code:?}"),
    }
}

/// Counts of the short RPCs, which are all RPCs except streams, `Lock` and `Campaign`. A gateway
/// that is shutting down waits for the short RPCs to finish.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ShortCalls {
    started: u64,
    pub(crate) open: u64,
}

pub(crate) fn short_calls() -> ShortCalls {
    let short = || METHODS.values().filter(|method| !method.is_open_ended());
    ShortCalls {
        started: short().map(|method| method.started.load(Relaxed)).sum(),
        open: short().map(MethodCounters::open).sum(),
    }
}

/// Adds the metrics of this gateway's RPCs to `page`.
pub(super) fn render(page: &mut MetricsPage) {
    let writes = || METHODS.values().filter(|method| method.is_one_of(&WRITES));
    page.gauge("etcd_server_proposals_pending", "Number of writes in progress at this gateway.")
        .value(writes().map(MethodCounters::open).sum::<u64>() as f64);
    let failed = writes().flat_map(|method| {
        // As in etcd, a write whose client has given up counts too.
        [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled].map(|code| method.ended_with(code))
    });
    page.counter(
        "etcd_server_proposals_failed_total",
        "Number of writes at this gateway that timed out or were canceled before the cluster answered.",
    )
    .value(failed.sum::<u64>() as f64);

    page.counter("grpc_server_started_total", "Number of RPCs started.");
    for method in METHODS.values() {
        page.labelled(method.labels(), method.started.load(Relaxed) as f64);
    }

    page.counter("grpc_server_msg_received_total", "Number of request messages received.");
    for method in METHODS.values() {
        let received = method.received.as_ref().unwrap_or(&method.started);
        page.labelled(method.labels(), received.load(Relaxed) as f64);
    }
    page.counter("grpc_server_msg_sent_total", "Number of response messages sent.");
    for method in METHODS.values() {
        let sent = if method.is_stream { method.sent.load(Relaxed) } else { method.ended_with(Code::Ok) };
        page.labelled(method.labels(), sent as f64);
    }

    page.counter("etcd_server_client_requests_total", "Number of RPCs started, by type.");
    for (kind, is_stream) in [("unary", false), ("stream", true)] {
        let methods = METHODS.values().filter(|method| method.is_stream == is_stream);
        let started: u64 = methods.map(|method| method.started.load(Relaxed)).sum();
        page.labelled([("client_api_version", "unknown"), ("type", kind)], started as f64);
    }

    page.counter("grpc_server_handled_total", "Number of RPCs completed, whether or not they succeeded.");
    for method in METHODS.values() {
        for (code, count) in (0..).zip(&method.handled) {
            let labels = [("grpc_code", code_name(code))].into_iter().chain(method.labels());
            page.labelled(labels, count.load(Relaxed) as f64);
        }
    }

    // Leave out the methods that are slow by design. etcd's alerting rule reads this histogram, and
    // would treat their unary RPCs of over 0.15 s as a fault.
    page.histograms(
        "grpc_server_handling_seconds",
        "Duration of RPCs, excluding methods that are expected to be slow.",
    );
    for method in METHODS.values().filter(|method| method.started.load(Relaxed) > 0) {
        if !method.is_one_of(&WAITS) && !method.is_one_of(&SLOW_BY_DESIGN) {
            method.add_latencies(page, method.labels(), SECOND_US);
        }
    }
}

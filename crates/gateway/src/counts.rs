//! Counts calls and watches, under the names that etcd's dashboards and alerts ask for.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use http_body_util::BodyExt;
use hyper::{HeaderMap, Response};
use tonic::Code;
use tonic::body::Body;

use crate::grpc::STATUS;
use crate::json::MESSAGES;

/// Watches that are open.
pub(crate) static WATCHES: AtomicU64 = AtomicU64::new(0);

/// The calls of one method.
#[derive(Default)]
struct Method {
    labels: String,
    is_stream: bool,
    started: AtomicU64,
    /// Those that have ended, by their code.
    handled: [AtomicU64; Code::Unauthenticated as usize + 1],
}

/// By their paths. Other paths aren't counted: callers could make up any number of them.
static METHODS: LazyLock<BTreeMap<String, Method>> = LazyLock::new(|| {
    let mut all = BTreeMap::new();
    for service in MESSAGES.services() {
        for method in service.methods() {
            let (service, name, is_stream) =
                (service.full_name(), method.name(), method.is_server_streaming());
            let kind = match (method.is_client_streaming(), is_stream) {
                (true, _) => "bidi_stream",
                (false, true) => "server_stream",
                (false, false) => "unary",
            };
            let labels = format!("grpc_method={name:?},grpc_service={service:?},grpc_type={kind:?}");
            all.insert(format!("/{service}/{name}"), Method { labels, is_stream, ..Method::default() });
        }
    }
    all
});

/// A call that has begun. It is counted when it is dropped: without an outcome, as cancelled.
pub(crate) struct Call(Option<&'static Method>, Code);

impl Call {
    pub(crate) fn begin(path: &str) -> Call {
        Call(METHODS.get(path).inspect(|method| _ = method.started.fetch_add(1, Relaxed)), Code::Cancelled)
    }

    pub(crate) fn end(mut self, code: Code) {
        self.1 = code;
    }

    /// The call ends with this answer in gRPC, or with its stream.
    pub(crate) fn answer(mut self, answer: Response<Body>) -> Response<Body> {
        if answer.headers().contains_key(STATUS) || !self.0.is_some_and(|method| method.is_stream) {
            self.note(answer.headers());
            return answer;
        }
        answer.map(|body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(outcome) = frame.trailers_ref() {
                    self.note(outcome);
                }
                frame
            }))
        })
    }

    fn note(&mut self, outcome: &HeaderMap) {
        self.1 = outcome.get(STATUS).map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()));
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Call(Some(method), code) = *self {
            method.handled[code as usize].fetch_add(1, Relaxed);
        }
    }
}

/// The counts of calls, for Prometheus.
pub(crate) fn text() -> String {
    let [mut started, mut handled] = [("started", "begun"), ("handled", "ended")].map(|(name, help)| {
        format!("# HELP grpc_server_{name}_total Calls that have {help}.\n# TYPE grpc_server_{name}_total counter\n")
    });
    for method @ Method { labels, .. } in METHODS.values() {
        started += &format!("grpc_server_started_total{{{labels}}} {}\n", method.started.load(Relaxed));
        for (code, count) in (0..).zip(&method.handled) {
            // As Go spells them.
            let code = match Code::from_i32(code) {
                Code::Ok => "OK".into(),
                Code::Cancelled => "Canceled".into(),
                code => format!("{code:?}"),
            };
            handled += &format!(
                "grpc_server_handled_total{{grpc_code={code:?},{labels}}} {}\n",
                count.load(Relaxed)
            );
        }
    }
    started + &handled
}

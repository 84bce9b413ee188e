//! Serves one client connection: performs the TLS handshake, detects HTTP/1 or HTTP/2, and checks
//! and authenticates each request before it is routed.

use std::error::Error;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::Either;
use hyper::header::{CONTENT_TYPE, ORIGIN};
use hyper::{Method, Request, Response, StatusCode, Version};
use synod_client::Consistency;
use synod_link::{ClientIdentity, with_timeout};
use tokio::io::AsyncRead;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

use crate::audit::Requester;
use crate::authentication::identity::claimed_user;
use crate::context::CallContext;
use crate::error::EtcdError;
use crate::grpc::Paced;
use crate::limits::memory_quota::CallOverhead;
use crate::metrics::{Exporter, RpcRecorder};
use crate::origin::{Origin, Peer};
use crate::server::authority::AuthorityFilter;
use crate::server::client_pool::ClientPool;
use crate::server::health;
use crate::server::http::{not_found, text_response};
use crate::server::http1;
use crate::server::http2;
use crate::server::inbox::Inbox;
use crate::server::json;
use crate::server::origin;
use crate::server::port::Socket;
use crate::server::read_turn::ReadTurn;
use crate::server::router::{self, RefusedToken};
use crate::server::rules::{ListenConfig, SubjectCounts};
use crate::server::stalled_reader::{self, Delivery};
use crate::server::write_buffer::{Unsent, WriteBuffer, write_batched};
use crate::slow_requests::CallTimer;

/// How long the TLS handshake may take.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may take after the TLS handshake to send its first request, or to complete the
/// HTTP/2 handshake.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a gateway that is shutting down keeps a connection open after its last response, so
/// that the client can read the end of it.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// etcd's error message for a JSON request whose client certificate has a common name.
const IGNORED_SUBJECT: &str =
    "CommonName of client sending a request against gateway will be ignored and not used as expected\n";

/// The identity of a client whose certificate has no common name. As in etcd, such a client isn't
/// anonymous. It acts as a user with an empty name, who doesn't exist.
static NAMELESS: ClientIdentity = ClientIdentity::Subject(Some(String::new()));

type ConnectionError = Box<dyn Error + Send + Sync>;

/// The state that all requests on a connection share.
struct Connection {
    pool: Arc<ClientPool>,
    exporter: Arc<Exporter>,
    peer: Arc<Peer>,
    /// The identity in the client's certificate.
    identity: ClientIdentity,
    /// The context for anonymous requests.
    anonymous: Arc<CallContext>,
    /// The context for requests with the identity [`NAMELESS`].
    nameless: OnceLock<Arc<CallContext>>,
    /// Whether the connection came over loopback, without TLS.
    is_local: bool,
    port: Arc<ListenConfig>,
    /// Set by the first request, or by the end of the HTTP/2 handshake.
    is_active: Arc<AtomicBool>,
}

/// Serves a connection until it ends. When `stopping` changes, the client is told to send its
/// further requests to another gateway.
pub(crate) async fn serve(
    pool: Arc<ClientPool>,
    exporter: Arc<Exporter>,
    port: Arc<ListenConfig>,
    socket: Socket,
    stopping: watch::Receiver<()>,
    unsent: Unsent,
) -> Result<(), ConnectionError> {
    let socket = match socket {
        Socket::Tcp(tcp) => {
            #[cfg(target_os = "linux")]
            stalled_reader::limit_unsent_bytes(&tcp);
            Either::Left(synod_link::Socket::Tcp(TcpStream::from_std(tcp)?))
        }
        Socket::Memory(socket) => Either::Left(synod_link::Socket::Memory(socket)),
        Socket::Unix(unix) => Either::Right(unix),
    };

    let (caller, is_loopback) = match &socket {
        Either::Left(socket) => {
            (socket.peer_address()?.ip(), socket.local_address()?.ip().to_canonical().is_loopback())
        }
        // `is_loopback` turns on the check against DNS rebinding, an attack through a browser.
        // Browsers can't connect to a Unix socket, so leave the check off.
        Either::Right(_) => (Ipv4Addr::LOCALHOST.into(), false),
    };

    let anonymous = pool.anonymous(caller);
    let handshake = async {
        match socket {
            Either::Left(socket) => synod_link::accept_gateway_socket(&port.cluster, socket).await,
            Either::Right(unix) => synod_link::accept_gateway_unix_socket(&port.cluster, unix).await,
        }
    };
    let peer = Peer::new(caller, Arc::clone(anonymous.logins.denials()));
    let accepted = with_timeout(TLS_HANDSHAKE_TIMEOUT, handshake).await;
    let (reader, writer) = accepted.inspect_err(|error| peer.log_refusal(error))?.0.into_inner();

    let connection = Arc::new(Connection {
        pool,
        exporter,
        peer,
        identity: reader.client_identity(&port.cluster),
        anonymous,
        nameless: OnceLock::new(),
        is_local: is_loopback && !reader.is_encrypted(),
        port,
        is_active: Arc::default(),
    });
    let reader = AuthorityFilter::new(reader, Arc::clone(&connection.is_active));

    // Pass on a clone of `stopping`, and keep the original until the pending responses are written.
    // A worker that is shutting down waits for all receivers of `stopping` to be dropped.
    let served = write_batched(writer, &unsent, |buffer| {
        connection.serve_http(reader, buffer, stopping.clone(), &unsent)
    });
    let silence = async {
        tokio::time::sleep(FIRST_REQUEST_TIMEOUT).await;
        if connection.is_active.load(Ordering::Relaxed) {
            std::future::pending().await
        }
    };
    tokio::select! {
        biased;
        ended = served => ended?,
        () = silence => Err("the client sent no request".into()),
        () = connection.peer.evicted() => Err("the client isn't reading its responses".into()),
    }
}

impl Connection {
    async fn serve_http(
        self: &Arc<Self>,
        mut reader: AuthorityFilter<impl AsyncRead + Unpin + Send + 'static>,
        writer: WriteBuffer,
        mut stopping: watch::Receiver<()>,
        unsent: &Unsent,
    ) -> Result<(), ConnectionError> {
        let is_http2 = tokio::select! {
            biased;
            is_http2 = reader.is_http2() => is_http2?,
            _changed = stopping.changed() => return Ok(()),
        };

        let was_heard = reader.was_heard();
        if is_http2 {
            let turn = ReadTurn::default();
            let stream = tokio::io::join(turn.reader(&mut reader), writer);
            let held_bytes = self.anonymous.membership.cluster().tuning.held_bytes;
            let handle = |request, inbox| Arc::clone(self).handle(request, Some(inbox));
            let rules = (&self.port.rules, &*was_heard);
            let limiter = &self.anonymous.limiter;
            turn.run(pin!(http2::serve(stream, limiter, held_bytes, rules, stopping.clone(), handle)))
                .await?;

            // An HTTP/2 client keeps sending window updates while it reads. If one reached a closed
            // socket, the kernel would reset the connection, and discard the end of the response.
            if stopping.has_changed().unwrap_or(true) {
                let _unsent = unsent.mark();
                let mut sink = tokio::io::sink();
                // The connection ends in any case, so the result doesn't matter.
                let _ = tokio::time::timeout(LINGER, Box::pin(tokio::io::copy(&mut reader, &mut sink))).await;
            }
            return Ok(());
        }

        let handle = |request| Arc::clone(self).handle(request, None);
        Ok(http1::serve(tokio::io::join(&mut reader, writer), stopping, handle).await?)
    }

    /// Handles one request, and adds CORS headers to the response if its origin is allowed. With
    /// HTTP/2, `inbox` holds the part of the request's body that has arrived.
    fn handle(
        self: Arc<Self>,
        request: Box<Request<Body>>,
        inbox: Option<Inbox>,
    ) -> impl Future<Output = Response<Body>> + use<> {
        let allowed = origin::allowed(&*request, &self.port.rules).cloned().map(Box::new);
        self.respond(request, inbox).map(move |mut response| {
            if let Some(origin) = allowed {
                origin::share_with(*origin, response.headers_mut());
            }
            response
        })
    }

    /// Returns the certificate's identity as it applies to this request. Depending on the port's
    /// rules and the protocol, the certificate's common name may be ignored.
    fn identity_in(&self, request: &Request<Body>, is_grpc: bool) -> &ClientIdentity {
        let ClientIdentity::Subject(name) = &self.identity else { return &self.identity };
        let subject_applies = match self.port.rules.subject_counts {
            SubjectCounts::Always => name.is_some(),
            // A proxy that translates JSON to gRPC sets this header. The certificate is then the
            // proxy's, and doesn't identify the client.
            SubjectCounts::InGrpc if is_grpc => !request.headers().contains_key("grpcgateway-accept"),
            // In JSON, a common name is always ignored. A certificate without a common name still
            // applies (as `NAMELESS`) if the request has no `Accept` header, which Go clients don't
            // send. This mimics etcd: its built-in JSON proxy sets `grpcgateway-accept` only for a
            // request that has `Accept`.
            SubjectCounts::InGrpc => name.is_none() && !request.headers().contains_key("accept"),
            SubjectCounts::Never => false,
        };
        if !subject_applies {
            return &ClientIdentity::Subject(None);
        }
        if name.is_some() { &self.identity } else { &NAMELESS }
    }

    /// Returns the context for a certificate without a common name. All such clients act as the
    /// same user, but they are unrelated and shouldn't share that user's limits. So this context
    /// uses the limits of the client's address.
    fn limited_by_address(&self, nameless: &CallContext) -> Arc<CallContext> {
        Arc::clone(self.nameless.get_or_init(|| {
            Arc::new(CallContext { limiter: Arc::clone(&self.anonymous.limiter), ..nameless.clone() })
        }))
    }

    /// Whether a JSON request must be rejected because its certificate's common name would be
    /// ignored. As in etcd, this applies only while authentication is enabled.
    async fn would_ignore_subject(&self) -> bool {
        matches!(self.identity, ClientIdentity::Subject(Some(_)))
            && self.port.rules.subject_counts == SubjectCounts::InGrpc
            && self
                .anonymous
                .admin_client
                .rights_of("", Consistency::Stale)
                .await
                .is_ok_and(|rights| rights.login)
    }

    /// Authenticates a request, and returns its context. That may wait for the cluster, so the
    /// request's `overhead` counts for the client's address until the tenant is known.
    async fn admit(
        &self,
        request: &mut Request<Body>,
        identity: &ClientIdentity,
        overhead: &mut CallOverhead,
    ) -> Result<Arc<CallContext>, EtcdError> {
        overhead.charge_to(&self.anonymous.limiter)?;
        let mut ctx = self.pool.context_for(request, identity, &self.anonymous).await?;
        if ctx.subject() == Some("") {
            ctx = self.limited_by_address(&ctx);
        }

        overhead.charge_to(&ctx.limiter)?;
        Ok(ctx)
    }

    /// Checks and authenticates one request, and passes it to the handler of its method.
    async fn respond(
        self: Arc<Self>,
        mut request: Box<Request<Body>>,
        inbox: Option<Inbox>,
    ) -> Response<Body> {
        self.is_active.store(true, Ordering::Relaxed);
        let content_type =
            request.headers().get(CONTENT_TYPE).map_or(&b""[..], |content_type| content_type.as_bytes());
        let is_grpc = content_type.starts_with(b"application/grpc");
        // The checks of `Host` protect against DNS rebinding in a browser. gRPC over HTTP/2 is
        // exempt, because gRPC clients send all kinds of host names. That is safe: browsers speak
        // HTTP/2 only over TLS, and with TLS the browser itself detects a wrong name.
        let is_web = !(is_grpc && request.version() == Version::HTTP_2);

        let (config, rules) = (&*self.port, &self.port.rules);
        if is_web && let Some(text) = origin::unlisted_host(&*request, rules) {
            return text_response(StatusCode::MISDIRECTED_REQUEST, "text/plain", text);
        }
        if origin::allowed(&*request, rules).is_some() {
            if request.method() == Method::OPTIONS {
                return text_response(StatusCode::OK, "text/plain", String::new());
            }
            request.headers_mut().remove(ORIGIN);
        }
        if let Some((code, text)) =
            origin::refusal(&*request, self.anonymous.membership.names(), self.is_local && is_web)
        {
            return text_response(code, "text/plain", text);
        }

        if !is_grpc
            && let Some(response) =
                Box::pin(health::probe(&self.anonymous, &self.exporter, request.uri())).await
        {
            return response;
        }
        // HAProxy's plain `option httpchk` sends OPTIONS requests as health checks.
        if request.method() == Method::OPTIONS {
            return text_response(StatusCode::OK, "text/plain", String::new());
        }

        let is_served =
            if is_grpc { rules.serves_grpc && (rules.serves_json || !is_web) } else { rules.serves_json };
        if config.only_health || !is_served {
            return not_found();
        }
        if !is_grpc {
            if Box::pin(self.would_ignore_subject()).await {
                return text_response(StatusCode::BAD_REQUEST, "text/plain", IGNORED_SUBJECT.into());
            }
            json::metadata::rename(request.headers_mut());
        }

        let identity = self.identity_in(&request, !is_web);
        let json_method = match (!is_grpc).then(|| json::method(&request)).transpose() {
            Ok(method) => method,
            Err(response) => return *response,
        };
        let method = json_method.unwrap_or(request.uri().path().trim_start_matches('/'));
        let is_lasting = router::is_lasting(method);
        let is_watch = method == "etcdserverpb.Watch/Watch";
        // Large responses may be split into slices below, to track how fast the client reads. JSON
        // streams must not be split, because their clients expect each message in one HTTP chunk.
        let is_json_stream =
            !is_grpc && ["/Observe", "/RangeStream", "/Snapshot"].iter().any(|end| method.ends_with(end));

        let recorder = RpcRecorder::start(method, request.headers());
        let origin = Origin::new(&self.peer, recorder.method());
        let mut timer =
            CallTimer::start(recorder.method(), recorder.began(), self.peer.address(), &mut request);

        // The gateway may be without a leader because a different cluster answers at the members'
        // addresses, and the gateway refuses to use it. In that case, fail immediately with that
        // reason. If the request waited for the gateway's deadline, most clients would time out
        // first, and never see the reason.
        let fails_fast = !self.anonymous.membership.poller().has_leader()
            && self.anonymous.client.firm_refusal().is_some();
        let mut overhead = CallOverhead::default();
        let found = if fails_fast {
            Err(EtcdError::NoLeader)
        } else {
            self.admit(&mut request, identity, &mut overhead).await
        };

        let mut ctx = match found {
            Ok(ctx) => ctx,
            Err(error @ EtcdError::BadToken) if is_watch => {
                origin.log_denial(&claimed_user(identity, request.headers()), &error.into());
                request.extensions_mut().insert(RefusedToken);
                Arc::clone(&self.anonymous)
            }
            Err(error) => {
                let mut status = Status::from(error);
                if !router::compares_errors(&request) {
                    status = self.anonymous.with_refusal(status);
                }
                origin.log_denial(&claimed_user(identity, request.headers()), &status);
                recorder.finish(status.code());
                return if is_grpc { status.into_http() } else { json::error_response(&status) };
            }
        };

        timer.set_caller(&ctx);
        if let Some(inbox) = inbox.filter(|_| !Arc::ptr_eq(&ctx, &self.anonymous)) {
            inbox.charge_to(&ctx.limiter);
        }
        if ctx.membership.poller().is_unsettled() {
            Box::pin(ctx.membership.poller().settle()).await;
        }

        if synod_console::request_log::is_audited() {
            let requester =
                Requester::new(self.peer.address(), recorder.method(), Arc::<CallContext>::clone(&ctx));
            Arc::make_mut(&mut ctx).requester = Some(requester);
        }

        // The router's charge for a long-lived RPC includes its overhead.
        let _overhead = (!is_lasting).then_some(overhead);

        let version = request.version();
        let limiter = Arc::clone(&ctx.limiter);
        let mut response = match json_method {
            None => recorder.observe(router::dispatch(ctx, request, &origin).await),
            Some(method) => {
                let call = Box::pin(json::transcode_call(ctx, method, *request, &origin, recorder));
                call.await.unwrap_or_else(|status| json::error_response(&status))
            }
        };
        timer.observe(&mut response, |response| response.extensions().get::<Paced>().is_some());

        // Track how fast the client reads, so that a client that stops reading can be disconnected.
        // This applies to watch streams, which have an `origin.progress()`. It also applies to
        // other responses while their tenant holds part of the response budget, the memory that all
        // tenants share for large responses. Observe takes its part only when it has a message.
        match origin.progress() {
            Some(progress) if version != Version::HTTP_2 => {
                response.extensions_mut().insert(progress.clone());
                response
            }
            Some(progress) if response.extensions().get::<Paced>().is_some() => {
                response.map(|body| progress.clone().track(body))
            }
            None if origin.method() == "Observe"
                || (limiter.has_share() && origin.method() != "LeaseKeepAlive") =>
            {
                let delivery = match response.extensions().get::<Paced>() {
                    Some(Paced) if is_json_stream => Delivery::PacedUnsliced,
                    Some(Paced) => Delivery::Paced,
                    None => Delivery::Whole,
                };
                response.map(|body| stalled_reader::supervise(body, delivery, limiter, origin))
            }
            Some(_) | None => response,
        }
    }
}

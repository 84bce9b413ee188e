//! The web server: a few fixed files, and JSON about a stage or a cluster. For this machine alone.
//!
//! Any website that is open in a browser can send requests to 127.0.0.1. So requests must name this
//! very address (Host), and come from this very page (Origin). Whatever changes something must also
//! bring the token that was printed with the address: other users of this machine don't know it.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HOST, HeaderValue, ORIGIN};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;
use tokio::time::{Duration, sleep};

use crate::live::Live;
use crate::play;

/// Most bytes of a question.
const MOST_BYTES: usize = 2 << 20;

const NO_CLUSTER: &str = "no cluster is watched here";
/// Between two pictures of a live cluster.
const PICTURE: Duration = Duration::from_millis(250);

type Body = UnsyncBoxBody<Bytes, Infallible>;
type Answer = Response<Body>;

/// What is served.
pub struct Site {
    /// The address, as the browser names it.
    host: String,
    live: Option<Arc<Live>>,
    /// Whoever knows it may change something.
    token: String,
}

/// What the page asks for first.
#[derive(Serialize)]
struct Contents {
    version: &'static str,
    live: bool,
    lessons: Vec<play::Contents>,
}

/// The page's files: path, type and text. They are served as they are written.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("/app.js", "text/javascript; charset=utf-8", include_str!("page/app.js")),
    ("/board.js", "text/javascript; charset=utf-8", include_str!("page/board.js")),
    ("/draw.js", "text/javascript; charset=utf-8", include_str!("page/draw.js")),
    ("/live.js", "text/javascript; charset=utf-8", include_str!("page/live.js")),
    ("/recording.js", "text/javascript; charset=utf-8", include_str!("page/recording.js")),
    ("/dom.js", "text/javascript; charset=utf-8", include_str!("page/dom.js")),
];

/// Opens a port on this machine, for nobody else. Port 0 takes any that is free.
pub async fn listen(port: u16) -> std::io::Result<TcpListener> {
    TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await
}

/// Serves until the process ends.
pub async fn serve(listener: TcpListener, site: Site) -> std::io::Result<()> {
    let site = Arc::new(site);
    loop {
        let (stream, _) = listener.accept().await?;
        let site = Arc::clone(&site);
        tokio::spawn(async move {
            let answer = service_fn(move |request| {
                let site = Arc::clone(&site);
                async move { Ok::<_, Infallible>(site.answer(request).await) }
            });
            // A browser may close a connection whenever it likes.
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await;
        });
    }
}

impl Site {
    /// The site at a port, with a live cluster or without.
    pub fn new(listener: &TcpListener, live: Option<Live>) -> std::io::Result<Site> {
        let host = listener.local_addr()?.to_string();
        Ok(Site { host, live: live.map(Arc::new), token: format!("{:032x}", rand::random::<u128>()) })
    }

    /// The address to open.
    pub fn address(&self) -> String {
        match self.live {
            Some(_) => format!("http://{}/?token={}#live", self.host, self.token),
            None => format!("http://{}/", self.host),
        }
    }

    async fn answer(&self, request: Request<Incoming>) -> Answer {
        if let Err(why) = self.check(&request) {
            return text(StatusCode::FORBIDDEN, "text/plain", why);
        }
        let (method, path) = (request.method().clone(), request.uri().path().to_string());
        match (&method, path.as_str()) {
            (&Method::GET, "/contents") => {
                let (version, live) = (env!("CARGO_PKG_VERSION"), self.live.is_some());
                json(&Contents { version, live, lessons: play::contents() })
            }
            (&Method::POST, "/play") => read(request, play::answer).await,
            (&Method::GET, "/live") => self.pictures(),
            (&Method::GET, "/journey") => match &self.live {
                Some(live) => found(live.journey().await),
                None => text(StatusCode::NOT_FOUND, "text/plain", NO_CLUSTER),
            },
            (&Method::GET, "/minute") => match &self.live {
                Some(live) => found(live.minute().await),
                None => text(StatusCode::NOT_FOUND, "text/plain", NO_CLUSTER),
            },
            // A saved minute: a cluster isn't needed.
            (&Method::POST, "/minute") => match body(request).await.and_then(|file| play::open(&file)) {
                Ok(recording) => json(&recording),
                Err(why) => text(StatusCode::BAD_REQUEST, "text/plain; charset=utf-8", why),
            },
            (&Method::POST, "/live") => self.obey(request).await,
            (&Method::GET, path) => match FILES.iter().find(|(known, ..)| *known == path) {
                Some((_, kind, content)) => text(StatusCode::OK, kind, *content),
                None => text(StatusCode::NOT_FOUND, "text/plain", "there is no such page"),
            },
            _ => text(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "this can't be done here"),
        }
    }

    /// A stream of pictures of the live cluster, as server-sent events.
    fn pictures(&self) -> Answer {
        let Some(live) = self.live.clone() else {
            return text(StatusCode::NOT_FOUND, "text/plain", NO_CLUSTER);
        };
        let pictures = stream::unfold((live, true), async |(live, is_first)| {
            if !is_first {
                sleep(PICTURE).await;
            }
            let picture = serde_json::to_string(&live.sight()).expect("a picture is plain data");
            Some((Ok(Frame::data(format!("data: {picture}\n\n").into())), (live, false)))
        });
        respond(StatusCode::OK, "text/event-stream", StreamBody::new(pictures).boxed_unsync())
    }

    /// Kills or starts a process of the live cluster, for whoever knows the token.
    async fn obey(&self, request: Request<Incoming>) -> Answer {
        let token = request.headers().get("x-token").map(HeaderValue::as_bytes);
        let Some(live) = self.live.clone().filter(|_| token == Some(self.token.as_bytes())) else {
            return text(
                StatusCode::FORBIDDEN,
                "text/plain",
                "open the address that synod-view printed, with its token",
            );
        };
        let order = match body(request).await.and_then(|bytes| parse(&bytes)) {
            Ok(order) => order,
            Err(why) => return text(StatusCode::BAD_REQUEST, "text/plain", why),
        };
        match live.obey(order).await {
            Ok(()) => json(&()),
            Err(why) => text(StatusCode::CONFLICT, "text/plain", why),
        }
    }

    /// Refuses what another website, or a name that leads here, may have sent.
    fn check(&self, request: &Request<Incoming>) -> Result<(), &'static str> {
        let port = self.host.rsplit(':').next().unwrap_or_default();
        let ours = [self.host.clone(), format!("localhost:{port}")];
        let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
        if !header(HOST).is_some_and(|host| ours.iter().any(|ours| ours.as_bytes() == host)) {
            return Err("this server answers only at the address that it printed");
        }
        let is_ours = |origin: &[u8]| ours.iter().any(|ours| format!("http://{ours}").as_bytes() == origin);
        match header(ORIGIN) {
            Some(origin) if !is_ours(origin) => Err("another website sent this"),
            Some(_) | None => Ok(()),
        }
    }
}

async fn body(request: Request<Incoming>) -> Result<Bytes, String> {
    let body = Limited::new(request.into_body(), MOST_BYTES).collect().await;
    body.map(http_body_util::Collected::to_bytes).map_err(|_| "the question is too long".to_string())
}

fn parse<Q: DeserializeOwned>(bytes: &[u8]) -> Result<Q, String> {
    serde_json::from_slice(bytes).map_err(|error| error.to_string())
}

/// Answers a question in JSON, or says what is wrong with it.
async fn read<Q: DeserializeOwned, A: Serialize>(
    request: Request<Incoming>,
    answer: impl FnOnce(Q) -> Result<A, String>,
) -> Answer {
    match body(request).await.and_then(|bytes| parse(&bytes)).and_then(answer) {
        Ok(answered) => json(&answered),
        Err(why) => text(StatusCode::BAD_REQUEST, "text/plain; charset=utf-8", why),
    }
}

/// What a live cluster told, or why it told nothing.
fn found(told: Result<impl Serialize, String>) -> Answer {
    told.map_or_else(|why| text(StatusCode::NOT_FOUND, "text/plain", why), |told| json(&told))
}

fn json(value: &impl Serialize) -> Answer {
    match serde_json::to_string(value) {
        Ok(content) => text(StatusCode::OK, "application/json", content),
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string()),
    }
}

fn text(status: StatusCode, kind: &'static str, content: impl Into<Bytes>) -> Answer {
    respond(status, kind, Full::new(content.into()).boxed_unsync())
}

fn respond(status: StatusCode, kind: &'static str, body: Body) -> Answer {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    // A new release may come at the same address.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        "content-security-policy",
        HeaderValue::from_static(
            "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src data:; frame-ancestors 'none'",
        ),
    );
    response
}

//! The web server: a few fixed files, and JSON about a sandbox or a cluster. For this machine
//! alone.
//!
//! Any website that is open in a browser can send requests to 127.0.0.1. So requests must name this
//! very address (Host), and come from this very page (Origin).

#[cfg(all(unix, feature = "live"))]
mod cluster;

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HOST, HeaderValue, ORIGIN};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;

use crate::page::{Contents, FILES};
use crate::play;

/// Maximum size of a request body, in bytes.
const MAX_BYTES: usize = 2 << 20;

type Body = UnsyncBoxBody<Bytes, Infallible>;
type Answer = Response<Body>;

/// What is served.
pub struct Site {
    /// The address, as the browser names it.
    host: String,
    contents: Contents,
    #[cfg(all(unix, feature = "live"))]
    live: Option<Arc<crate::live::Live>>,
    /// Whoever knows it may see the live cluster.
    token: String,
}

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
    /// The site at a port.
    pub fn new(listener: &TcpListener, contents: Contents) -> std::io::Result<Site> {
        Ok(Site {
            host: listener.local_addr()?.to_string(),
            contents,
            #[cfg(all(unix, feature = "live"))]
            live: None,
            token: String::new(),
        })
    }

    /// The address to open.
    pub fn address(&self) -> String {
        match self.contents.run {
            Some(_) => format!("http://{}/#run", self.host),
            None if self.contents.live => format!("http://{}/?token={}#live", self.host, self.token),
            None => format!("http://{}/", self.host),
        }
    }

    async fn answer(&self, request: Request<Incoming>) -> Answer {
        if let Err(why) = self.check(&request) {
            return refuse(StatusCode::FORBIDDEN, why);
        }
        let (method, path) = (request.method().clone(), request.uri().path().to_string());
        match (&method, path.as_str()) {
            (&Method::GET, "/contents") => json(StatusCode::OK, Ok(&self.contents)),
            (&Method::POST, "/play") => json(
                StatusCode::BAD_REQUEST,
                body(request).await.and_then(|bytes| parse(&bytes)).and_then(play::answer),
            ),
            #[cfg(all(unix, feature = "live"))]
            (&Method::GET | &Method::POST, "/live" | "/journey" | "/minute") => {
                self.about_cluster(request, &path).await
            }
            (&Method::GET, "/") => file("index.html"),
            (&Method::GET, path) => file(path.trim_start_matches('/')),
            _ => refuse(StatusCode::METHOD_NOT_ALLOWED, "this HTTP method is not allowed for this path"),
        }
    }

    /// Refuses what another website, or a name that leads here, may have sent.
    fn check(&self, request: &Request<Incoming>) -> Result<(), &'static str> {
        let port = self.host.rsplit(':').next().unwrap_or_default();
        let ours = [self.host.clone(), format!("localhost:{port}")];
        let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
        let is_here = |host: &[u8]| ours.iter().any(|ours| ours.as_bytes().eq_ignore_ascii_case(host));
        let is_elsewhere = request.uri().authority().is_some_and(|host| !is_here(host.as_str().as_bytes()));
        if is_elsewhere || !header(HOST).is_some_and(is_here) {
            return Err("this server answers only at the address that it printed");
        }
        let is_ours = |origin: &[u8]| ours.iter().any(|ours| format!("http://{ours}").as_bytes() == origin);
        match header(ORIGIN) {
            Some(origin) if !is_ours(origin) => Err("requests from another website are not allowed"),
            Some(_) | None => Ok(()),
        }
    }
}

async fn body(request: Request<Incoming>) -> Result<Bytes, String> {
    let body = Limited::new(request.into_body(), MAX_BYTES).collect().await;
    body.map(http_body_util::Collected::to_bytes).map_err(|_| "the request body is too long".to_string())
}

fn parse<Q: DeserializeOwned>(bytes: &[u8]) -> Result<Q, String> {
    serde_json::from_slice(bytes).map_err(|error| error.to_string())
}

fn file(name: &str) -> Answer {
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    match FILES.iter().find(|(known, _)| *known == name) {
        Some((_, content)) => text(StatusCode::OK, kind, *content),
        None => refuse(StatusCode::NOT_FOUND, "there is no such page"),
    }
}

/// An answer in JSON; or why there is none, with the status `otherwise`.
fn json(otherwise: StatusCode, answer: Result<impl Serialize, String>) -> Answer {
    match answer.and_then(|answer| serde_json::to_string(&answer).map_err(|error| error.to_string())) {
        Ok(content) => text(StatusCode::OK, "application/json", content),
        Err(why) => refuse(otherwise, why),
    }
}

fn refuse(status: StatusCode, why: impl Into<Bytes>) -> Answer {
    text(status, "text/plain; charset=utf-8", why)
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

//! Whole servers on virtual hosts: from a cluster file, and in etcd's place.

mod audit;
mod churn;
mod claims;
mod condition;
mod cuts;
mod dead_ends;
mod earlier;
mod etcds;
mod flag_values;
mod flags;
mod from_file;
mod growth;
mod member_calls;
mod mishaps;
mod neighbours;
mod new_hosts;
mod pace;
mod peer_port;
mod quiet;
mod request_size;
#[path = "../../src/restored.rs"]
mod restored;
mod self_replacement;
mod slowness;
mod variables;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper_util::rt::TokioIo;
use synod_daemon::Failure;
use synod_gateway::composition::Stop;
use synod_link::Socket;
use synod_link::host::{self, Host};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

/// A server's process.
struct Running {
    stop: Option<oneshot::Sender<()>>,
    /// Its error, or an empty text, once it has ended.
    end: watch::Receiver<Option<String>>,
    exit_code: Arc<OnceLock<u8>>,
}

impl Running {
    fn start(host: &Host, run: impl FnOnce(Stop) -> BoxFuture<'static, anyhow::Result<()>>) -> Running {
        let (stop, stopped) = oneshot::channel();
        let (ended, end) = watch::channel(None);
        let run = run(stopped.map(drop).boxed());
        let exit_code = Arc::new(OnceLock::new());
        let code = Arc::clone(&exit_code);
        let process = host.spawn(async move {
            let Err(error) = run.await else { return String::new() };
            code.get_or_init(|| error.downcast_ref().map_or(1, Failure::exit_code));
            format!("{error:#}")
        });
        let host = host.clone();
        host::spawn(async move {
            if let Ok(text) = process.await {
                // Its other tasks end with the process.
                host.crash();
                ended.send_replace(Some(text));
            }
        });
        Running { stop: Some(stop), end, exit_code }
    }

    /// The code with which it has failed, if it has.
    fn exit_code(&self) -> Option<u8> {
        self.exit_code.get().copied()
    }

    async fn ended(&mut self) -> String {
        let end = timeout(Duration::from_secs(60), self.end.wait_for(Option::is_some)).await;
        end.expect("the server goes on").unwrap().clone().unwrap()
    }

    async fn terminate(&mut self) {
        self.stop.take().unwrap().send(()).unwrap();
        assert_eq!(self.ended().await, "");
    }
}

/// A GET, or with a body a POST. `None` if the connection fails.
async fn request(address: &str, path: &str, token: &str, body: String) -> Option<(u16, String)> {
    let stream = Socket::connect(address).await.ok()?.into_stream().ok()?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.ok()?;
    host::spawn(connection);
    let mut request = if body.is_empty() { Request::get(path) } else { Request::post(path) };
    if !token.is_empty() {
        request = request.header("authorization", token);
    }
    let request = request.header("host", "localhost").body(Full::new(Bytes::from(body))).unwrap();
    let response = sender.send_request(request).await.ok()?;
    let status = response.status().as_u16();
    Some((status, String::from_utf8(response.into_body().collect().await.ok()?.to_bytes().into()).unwrap()))
}

async fn page(address: &str, path: &str) -> (u16, String) {
    request(address, path, "", String::new()).await.unwrap_or_default()
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(Duration::from_secs(90) + pace::syncs(60), wait)
        .await
        .unwrap_or_else(|_| panic!("waited in vain for {what}"));
}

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
mod machine;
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

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper_util::rt::TokioIo;
use synod_link::{Socket, host};
use tokio::time::{sleep, timeout};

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

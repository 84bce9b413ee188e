//! HTTP/1.1 over real sockets or the network in memory, with a connection for each request.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use synod_link::{Socket, host};
use synod_protocol::NodeId;
use synod_tests::DEADLINE;
use tokio::time::timeout;

use crate::Daemons;

pub(crate) async fn send(
    address: &str,
    request: hyper::http::request::Builder,
    body: impl Into<Bytes>,
) -> Response<Incoming> {
    let stream = Socket::connect(address).await.unwrap().into_stream().unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    host::spawn(connection);
    let request = request.header("host", address).body(Full::new(body.into()));
    sender.send_request(request.unwrap()).await.unwrap()
}

pub(crate) async fn text(response: Response<Incoming>) -> String {
    let body = timeout(DEADLINE, response.into_body().collect()).await.expect("the body ends in time");
    String::from_utf8(body.unwrap().to_bytes().into()).unwrap()
}

/// The status code and the text of one of a member's pages.
pub(crate) async fn get(daemons: &Daemons, node: NodeId, path: &str) -> (u16, String) {
    let response = send(daemons.cluster.address(node).unwrap(), Request::get(path), String::new()).await;
    (response.status().as_u16(), text(response).await)
}

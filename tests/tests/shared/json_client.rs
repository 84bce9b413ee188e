//! A client of etcd's JSON API: for a gateway on a real or virtual host, and for a real etcd.

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, Response};
use serde_json::Value;
use synod_tests::DEADLINE;
use tokio::time::timeout;

use crate::http;
use crate::json::{request_text, strip};

/// It opens a connection for each call. A server's fixture dereferences to its client.
#[derive(Clone)]
pub(crate) struct JsonClient {
    address: String,
}

impl JsonClient {
    pub(crate) fn new(address: impl Into<String>) -> JsonClient {
        JsonClient { address: address.into() }
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) async fn post(&self, token: &str, call: &str, text: String) -> Response<Incoming> {
        // To reuse a connection, Go's HTTP server discards the unread requests of a stream as soon
        // as etcd sends its first response.
        let request = Request::post(format!("/v3/{call}")).header("connection", "close");
        let request = if token.is_empty() { request } else { request.header("authorization", token) };
        let response = timeout(DEADLINE, http::send(&self.address, request, text.clone())).await;
        response.unwrap_or_else(|_| panic!("{} doesn't answer {call} {text:.200}", self.address))
    }

    /// The answer to a call, without what differs from cluster to cluster.
    pub(crate) async fn ask(&self, call: &str, ask: Value) -> Value {
        self.ask_as("", call, ask).await
    }

    /// The same for a user who has logged in, with the token for that.
    pub(crate) async fn ask_as(&self, token: &str, call: &str, ask: Value) -> Value {
        let text = http::text(self.post(token, call, request_text(call, ask)).await).await;
        let mut answer = text.parse().unwrap_or_else(|error| panic!("{call}: {error}: {text:.200}"));
        strip(&mut answer);
        answer
    }

    /// A call with many answers.
    pub(crate) async fn open(&self, call: &str, ask: Value) -> Stream {
        self.open_as("", call, ask).await
    }

    /// The same for a user who has logged in.
    pub(crate) async fn open_as(&self, token: &str, call: &str, ask: Value) -> Stream {
        Stream { body: self.post(token, call, request_text(call, ask)).await.into_body(), unread: Vec::new() }
    }

    /// The first answers to a call with many.
    pub(crate) async fn first(&self, count: usize, call: &str, ask: Value) -> Vec<Value> {
        self.open(call, ask).await.take(count).await
    }
}

/// Answers, as they come.
pub(crate) struct Stream {
    body: Incoming,
    unread: Vec<u8>,
}

impl Stream {
    pub(crate) async fn take(&mut self, count: usize) -> Vec<Value> {
        let mut answers = Vec::new();
        while answers.len() < count {
            answers.push(self.next().await);
        }
        answers
    }

    pub(crate) async fn next(&mut self) -> Value {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let mut answer = serde_json::from_slice(self.unread.drain(..=end).as_slice()).unwrap();
                strip(&mut answer);
                return answer;
            }
            match timeout(DEADLINE, self.body.frame()).await.expect("an answer comes") {
                Some(frame) => self.unread.extend(frame.unwrap().into_data().unwrap_or_default()),
                None if self.unread.is_empty() => panic!("the stream has ended"),
                None => self.unread.push(b'\n'),
            }
        }
    }
}

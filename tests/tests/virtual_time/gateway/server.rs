//! A gateway on a virtual host of its own, and calls of its JSON API.

use std::rc::Rc;

use clap::Parser;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, Response};
use serde_json::{Value, json};
use synod_gateway::settings::Settings;
use synod_gateway::{ListenConfig, Server};
use synod_protocol::ClientId;
use synod_test_cluster::VirtualCluster;
use synod_tests::DEADLINE;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::daemons::{Daemons, new_host};
use crate::http;
use crate::json::{request_text, strip};

/// A running gateway. Dropping it kills it.
pub(crate) struct Gateway {
    pub(crate) host: ClientId,
    hosts: Rc<VirtualCluster>,
    pub(crate) address: String,
}

impl Gateway {
    pub(crate) async fn start(daemons: &Daemons) -> Gateway {
        Gateway::start_with(daemons, &[]).await
    }

    pub(crate) async fn start_with(daemons: &Daemons, flags: &[&str]) -> Gateway {
        let (host, hosts) = (new_host(), Rc::clone(&daemons.hosts));
        // The gateway's certificate names this address.
        let gateway = Gateway { host, hosts, address: format!("127.0.0.1:{}", host.0) };
        gateway.run(flags).await;
        gateway
    }

    /// Starts the program, which must not be running, and waits until it listens.
    pub(crate) async fn run(&self, flags: &[&str]) {
        let (cluster, settings) =
            (self.hosts.config().clone(), Settings::parse_from([&[""], flags].concat()));
        let ports = vec![ListenConfig::new(&cluster, &self.address)];
        let (listens, listening) = oneshot::channel();
        self.hosts.spawn_on(self.host, async move {
            let server = Server::bind_with(&cluster, ports, settings).await.unwrap();
            listens.send(()).unwrap();
            server.serve().await
        });
        listening.await.unwrap();
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) async fn post(&self, token: &str, call: &str, text: String) -> Response<Incoming> {
        let request = Request::post(format!("/v3/{call}"));
        let request = if token.is_empty() { request } else { request.header("authorization", token) };
        timeout(DEADLINE, http::send(&self.address, request, text)).await.expect(call)
    }

    /// The answer to a call, without what differs from cluster to cluster.
    pub(crate) async fn ask(&self, call: &str, ask: Value) -> Value {
        self.ask_as("", call, ask).await
    }

    /// The same for a user who has logged in, with the token for that.
    pub(crate) async fn ask_as(&self, token: &str, call: &str, ask: Value) -> Value {
        let response = self.post(token, call, request_text(call, ask)).await;
        let mut answer = http::text(response).await.parse().unwrap();
        strip(&mut answer);
        answer
    }

    /// A call with many answers.
    pub(crate) async fn open(&self, call: &str, ask: Value) -> Stream {
        Stream { body: self.post("", call, request_text(call, ask)).await.into_body(), unread: Vec::new() }
    }

    /// The first answers to a call with many.
    pub(crate) async fn first(&self, count: usize, call: &str, ask: Value) -> Vec<Value> {
        self.open(call, ask).await.take(count).await
    }

    /// Adds root, and switches logins on. Returns root's token.
    pub(crate) async fn log_in(&self) -> String {
        let root = json!({"name": "root", "password": "p"});
        self.ask("auth/role/add", json!({"name": "root"})).await;
        self.ask("auth/user/add", root.clone()).await;
        self.ask("auth/user/grant", json!({"user": "root", "role": "root"})).await;
        self.ask("auth/enable", json!({})).await;
        self.ask("auth/authenticate", root).await["token"].as_str().unwrap().into()
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.hosts.stop(self.host);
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

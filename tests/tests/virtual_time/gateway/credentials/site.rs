//! An encrypted cluster with three users and two gateways, and callers with a certificate each.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use synod_client::rights::{Access, ROOT, RightsChange};
use synod_client::{Client, KeyRange, Password};
use synod_link::{ByteStream, Socket};
use synod_tests::DEADLINE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::Daemons;
use crate::gateway::server::Gateway;

/// Each has a certificate, and a role of its name that may read and write the key of its name.
pub(super) const USERS: [&str; 2] = ["ann", "bob"];
/// The directory of `client.pem`, which names no user.
pub(super) const OPERATOR: &str = ".";
pub(super) const PASSWORD: &str = "open sesame";

pub(super) fn key(name: &str) -> Value {
    json!({"key": BASE64_STANDARD.encode(name)})
}

pub(super) struct Site {
    pub(super) gateways: Vec<Gateway>,
    pub(super) daemons: Daemons,
    pub(super) client: Client,
    connections: BTreeMap<(usize, &'static str), Connection>,
}

impl Site {
    pub(super) async fn start(name: &str) -> Site {
        let mut daemons = Daemons::prepare(name, (1, 1, 1), "");
        daemons.encrypt();
        let client = daemons.client();
        let mut site = Site { gateways: Vec::new(), daemons, client, connections: BTreeMap::new() };
        site.wipe().await;
        let keys = site.daemons.folder.join("keys");
        for user in USERS {
            synod::certificates::make_for_user(&site.daemons.cluster, &keys, user, SystemTime::now())
                .unwrap();
        }
        site.add_users().await;
        site.restart_gateways(0).await;
        site
    }

    /// Forms a new cluster at the same addresses. The gateways go on running.
    pub(super) async fn wipe(&mut self) {
        self.daemons.nodes().into_iter().for_each(|node| self.daemons.hosts.wipe(node));
        self.daemons.start_all();
        self.daemons.form().await;
        self.connect_again().await;
    }

    pub(super) async fn connect_again(&mut self) {
        self.daemons.wait_until_serving().await;
        self.client = self.daemons.client();
    }

    pub(super) async fn restart_gateways(&mut self, count: usize) {
        self.connections.clear();
        self.gateways.drain(..count);
        // Its requests to the learners must not displace the signing keys.
        synod::status::status(&self.daemons.cluster).await;
        while self.gateways.len() < 2 {
            self.gateways.push(Gateway::start(&self.daemons).await);
        }
    }

    pub(super) async fn change(&self, change: RightsChange) {
        self.client.change_rights(change).await.unwrap();
    }

    pub(super) async fn add_user(&self, user: &str) {
        self.change(RightsChange::AddUser {
            user: user.into(),
            password: Some(Password::new(PASSWORD).hash()),
        })
        .await;
    }

    pub(super) async fn set_password(&self, user: &str) {
        self.change(RightsChange::SetPassword {
            user: user.into(),
            password: Some(Password::new(PASSWORD).hash()),
        })
        .await;
    }

    /// Adds root and [`USERS`], and switches logins on.
    pub(super) async fn add_users(&self) {
        for name in [ROOT, USERS[0], USERS[1]] {
            self.add_user(name).await;
            self.change(RightsChange::AddRole { role: name.into() }).await;
            self.change(RightsChange::Grant {
                role: name.into(),
                keys: KeyRange::one(name),
                access: Access::ReadWrite,
            })
            .await;
            self.change(RightsChange::Give { user: name.into(), role: name.into() }).await;
        }
        self.client.require_login(true).await.unwrap();
    }

    pub(super) async fn log_in(&mut self, name: &str, password: &str) -> Option<String> {
        let ask = json!({"name": name, "password": password});
        self.ask(OPERATOR, "", "auth/authenticate", &ask).await["token"].as_str().map(Into::into)
    }

    /// A call at the first gateway.
    pub(super) async fn ask(
        &mut self,
        certificate: &'static str,
        token: &str,
        call: &str,
        ask: &Value,
    ) -> Value {
        self.connection(0, certificate).await.ask(token, call, ask).await
    }

    /// A connection that stays open between calls.
    pub(super) async fn connection(&mut self, gateway: usize, certificate: &'static str) -> &mut Connection {
        let connection = match self.connections.remove(&(gateway, certificate)) {
            Some(known) => known,
            None => self.connect(gateway, certificate).await,
        };
        self.connections.entry((gateway, certificate)).or_insert(connection)
    }

    pub(super) async fn connect(&self, gateway: usize, certificate: &str) -> Connection {
        let (keys, mut roots) = (self.daemons.folder.join("keys"), RootCertStore::empty());
        roots.add(CertificateDer::from_pem_file(keys.join("ca.pem")).unwrap()).unwrap();
        let own = keys.join(certificate).join("client.pem");
        let (chain, key) =
            (vec![CertificateDer::from_pem_file(&own).unwrap()], PrivateKeyDer::from_pem_file(&own));
        let config =
            ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = config.with_client_auth_cert(chain, key.unwrap()).unwrap();
        let socket = Socket::connect(self.gateways[gateway].address()).await.unwrap().into_stream().unwrap();
        let stream = TlsConnector::from(Arc::new(config)).connect("127.0.0.1".try_into().unwrap(), socket);
        Connection { stream: BufReader::new(stream.await.unwrap()), is_chunked: false }
    }
}

/// JSON over HTTP/1.1 and TLS, whose head and body can be sent apart.
pub(super) struct Connection {
    stream: BufReader<TlsStream<ByteStream>>,
    /// Whether an answer in chunks is under way.
    is_chunked: bool,
}

impl Connection {
    pub(super) async fn ask(&mut self, token: &str, call: &str, ask: &Value) -> Value {
        self.send(token, call, ask).await;
        let answer = self.next().await;
        if std::mem::take(&mut self.is_chunked) {
            assert_eq!([self.line().await, self.line().await], ["0", ""]);
        }
        answer
    }

    pub(super) async fn send(&mut self, token: &str, call: &str, ask: &Value) {
        self.write(&(head(token, call, ask, "") + &ask.to_string())).await;
    }

    /// Sends the head, and waits until the gateway has accepted it and asks for the body.
    pub(super) async fn begin(&mut self, token: &str, call: &str, ask: &Value) {
        self.write(&head(token, call, ask, "expect: 100-continue\r\n")).await;
        assert_eq!([self.line().await, self.line().await], ["http/1.1 100 continue", ""]);
    }

    pub(super) async fn write(&mut self, text: &str) {
        self.stream.write_all(text.as_bytes()).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    /// The answer, or the next message of a stream.
    pub(super) async fn next(&mut self) -> Value {
        let mut length = None;
        if !self.is_chunked {
            while let line = self.line().await
                && !line.is_empty()
            {
                length = length.or(line.strip_prefix("content-length: ").map(|it| it.parse().unwrap()));
            }
            self.is_chunked = length.is_none();
        }
        let length = match length {
            Some(length) => length,
            None => usize::from_str_radix(&self.line().await, 16).unwrap() + 2,
        };
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).await.unwrap();
        serde_json::from_slice(&body).unwrap_or(Value::Null)
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        timeout(DEADLINE, self.stream.read_line(&mut line)).await.expect("an answer comes").unwrap();
        line.trim_end().to_lowercase()
    }
}

fn head(token: &str, call: &str, ask: &Value, more: &str) -> String {
    let token = if token.is_empty() { String::new() } else { format!("authorization: {token}\r\n") };
    let length = ask.to_string().len();
    format!("POST /v3/{call} HTTP/1.1\r\nhost: localhost\r\n{token}{more}content-length: {length}\r\n\r\n")
}

//! A caller's connection to a gateway.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use synod_link::{ByteStream, Socket};
use synod_tests::DEADLINE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// JSON over HTTP/1.1 and TLS, whose head and body can be sent apart.
pub(super) struct Connection {
    stream: BufReader<TlsStream<ByteStream>>,
    /// Whether an answer in chunks is under way.
    is_chunked: bool,
}

impl Connection {
    /// `certificate` is a directory in `keys` that has a `client.pem`.
    pub(super) async fn open(address: &str, keys: &Path, certificate: &str) -> Connection {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(keys.join("ca.pem")).unwrap()).unwrap();
        let own = keys.join(certificate).join("client.pem");
        let (chain, key) =
            (vec![CertificateDer::from_pem_file(&own).unwrap()], PrivateKeyDer::from_pem_file(&own));
        let config =
            ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = config.with_client_auth_cert(chain, key.unwrap()).unwrap();
        let socket = Socket::connect(address).await.unwrap().into_stream().unwrap();
        let stream = TlsConnector::from(Arc::new(config)).connect("127.0.0.1".try_into().unwrap(), socket);
        Connection { stream: BufReader::new(stream.await.unwrap()), is_chunked: false }
    }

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

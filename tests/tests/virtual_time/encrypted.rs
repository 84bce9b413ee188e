//! An encrypted cluster: processes and clients with certificates of their own take part, and nobody
//! else is heard.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::TLS12;
use rustls::{ALL_VERSIONS, ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use synod_admin::certificates::{self, AUTHORITY_KEY};
use synod_link::Scope;
use synod_link::{CA_FILE, Listener, accept_socket, certified_name, holder};
use synod_protocol::cluster::Protection;
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal, Hello, StopOrder};
use synod_protocol::{AcceptorId, ClientId, Cluster, NodeId, ProposerId, wire};
use synod_tests::{DEADLINE, raw_stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::sleep;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::io::{InspectReader, InspectWriter};

use crate::steady::Steady;
use crate::{Daemons, for_seeds};

const A1: NodeId = NodeId::Acceptor(AcceptorId(1));
const P1: NodeId = NodeId::Proposer(ProposerId(1));
const SIZES: (u16, u16, u16) = (3, 2, 2);
const YEAR: Duration = Duration::from_secs(400 * 24 * 60 * 60);

async fn formed(name: &str) -> (Daemons, PathBuf) {
    let mut daemons = Daemons::prepare(name, SIZES, "");
    daemons.encrypt();
    daemons.bring_up().await;
    let keys = daemons.folder.join("keys");
    (daemons, keys)
}

/// What was sent over a connection, and how many bytes came back.
#[derive(Default)]
struct Tape {
    sent: Vec<u8>,
    received: u64,
}

impl Tape {
    /// Connects to a1, and records the connection.
    async fn record(&mut self, cluster: &Cluster) -> impl Stream {
        let Tape { sent, received } = self;
        let stream =
            InspectReader::new(raw_stream(cluster, A1).await, |bytes| *received += bytes.len() as u64);
        InspectWriter::new(stream, |bytes| sent.extend_from_slice(bytes))
    }

    /// Sends the same bytes over another connection. Returns how many came back until that ended,
    /// but no more than the first time.
    async fn replay(&self, cluster: &Cluster) -> u64 {
        // By then, a1 has seen the end of the first connection.
        sleep(Duration::from_millis(100)).await;
        let mut again = raw_stream(cluster, A1).await;
        again.write_all(&self.sent).await.unwrap();
        let mut answer = Vec::new();
        let _may_be_reset = again.take(self.received).read_to_end(&mut answer).await;
        answer.len() as u64
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

/// Begins TLS towards a1 with any certificate, as somebody would who doesn't check it first.
async fn encrypt(
    stream: impl Stream,
    cluster: &Cluster,
    keys: &Path,
    certificate: &Path,
    versions: &[&'static SupportedProtocolVersion],
) -> io::Result<impl Stream> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(keys.join(CA_FILE)).unwrap() {
        roots.add(root.unwrap()).unwrap();
    }
    let chain = CertificateDer::pem_file_iter(certificate).unwrap().map(Result::unwrap).collect();
    let key = PrivateKeyDer::from_pem_file(certificate).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .unwrap();
    let name = ServerName::try_from(certified_name(&holder(A1), &cluster.name)).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

/// Sends a greeting, and returns the answer.
async fn exchange(mut stream: impl Stream, greeting: &Greeting) -> io::Result<Greeting> {
    let mut bytes = Vec::new();
    wire::encode_greeting(greeting, &mut bytes);
    stream.write_all(&bytes).await?;
    let mut body = vec![0; stream.read_u32_le().await? as usize];
    stream.read_exact(&mut body).await?;
    Ok(wire::decode_greeting(&body).unwrap().0)
}

async fn greet(
    cluster: &Cluster,
    keys: &Path,
    certificate: &Path,
    greeting: &Greeting,
) -> io::Result<Greeting> {
    let stream = raw_stream(cluster, A1).await;
    exchange(encrypt(stream, cluster, keys, certificate, ALL_VERSIONS).await?, greeting).await
}

#[test]
fn a_caller_that_leaves_during_the_handshake_raises_no_warning() {
    for_seeds(async || {
        let mut daemons = Daemons::prepare("leaves", (1, 1, 1), "");
        daemons.encrypt();
        daemons.start(A1);
        daemons.wait_for("a1 to answer", async |daemons| daemons.status(A1).await).await;
        let mut leaving = raw_stream(&daemons.cluster, A1).await;
        leaving.shutdown().await.unwrap();
        leaving.read_to_end(&mut Vec::new()).await.unwrap();

        // A real mismatch is logged, and so is everything before it.
        let hello = Greeting::Hello(Hello::new(NodeId::from(ClientId(7)), A1, &daemons.cluster));
        let mut plain = raw_stream(&daemons.cluster, A1).await;
        let mut bytes = Vec::new();
        wire::encode_greeting(&hello, &mut bytes);
        plain.write_all(&bytes).await.unwrap();
        let warned = async |daemons: &Daemons| {
            Some(daemons.log(A1)).filter(|log| log.contains("refused an incoming connection"))
        };
        let log = daemons.wait_for("a warning", warned).await;
        assert!(log.contains("doesn't use TLS") && !log.contains("TLS handshake"), "{log}");
    });
}

#[test]
fn an_older_tls_and_recorded_bytes_are_refused() {
    for_seeds(async || {
        let (encrypted, keys) = formed("replay").await;
        let cluster = &encrypted.cluster;
        let greeting = |cluster| Greeting::Hello(Hello::new(NodeId::from(ClientId(7)), A1, cluster));
        let own = keys.join("client.pem");
        let error = encrypt(raw_stream(cluster, A1).await, cluster, &keys, &own, &[&TLS12])
            .await
            .err()
            .expect("TLS 1.2 is accepted");
        assert!(error.to_string().contains("ProtocolVersion"), "{error}");

        let mut tape = Tape::default();
        let stream = encrypt(tape.record(cluster).await, cluster, &keys, &own, ALL_VERSIONS).await.unwrap();
        exchange(stream, &greeting(cluster)).await.unwrap();
        assert!(
            tape.replay(cluster).await < tape.received,
            "recorded bytes are answered like the first time"
        );

        // Without encryption they are answered, so this test can detect an answer.
        let mut plain = Daemons::prepare("replay-plain", SIZES, "");
        plain.start(A1);
        plain.wait_for("a1 to answer", async |daemons| daemons.status(A1).await).await;
        let mut tape = Tape::default();
        exchange(tape.record(&plain.cluster).await, &greeting(&plain.cluster)).await.unwrap();
        assert_eq!(tape.replay(&plain.cluster).await, tape.received);
    });
}

#[test]
fn no_caller_is_served_without_the_certificate_of_its_name() {
    for_seeds(async || {
        let (mut daemons, keys) = formed("certificates").await;
        let (cluster, folder) = (daemons.cluster.clone(), daemons.folder.clone());
        let steady = Steady::start(&daemons).await;
        let hello = |from| Greeting::Hello(Hello { call: 1, ..Hello::new(from, A1, &cluster) });
        let client = NodeId::from(ClientId(7));
        let Ok(Greeting::Hello(a1)) = greet(&cluster, &keys, &keys.join("client.pem"), &hello(client)).await
        else {
            panic!("a client has its certificate");
        };
        assert!(matches!(
            greet(&cluster, &keys, &keys.join("p1.pem"), &hello(P1)).await,
            Ok(Greeting::Hello(_))
        ));

        // Certificates of this cluster, for another name.
        let (id, disk) = (a1.standing.cluster.unwrap(), a1.standing.disk.unwrap());
        let stop = StopOrder { cluster: id, disk, known: u64::MAX, told: 1 };
        for (borrowed, greeting) in [
            ("p2", hello(P1)),
            ("client", hello(P1)),
            ("a1", hello(client)),
            ("client", Greeting::Stop(Hello::new(P1, A1, &cluster), stop)),
        ] {
            let answer = greet(&cluster, &keys, &keys.join(borrowed).with_extension("pem"), &greeting).await;
            let refused =
                matches!(answer, Ok(Greeting::Refused(HandshakeRefusal::Certificate { refused_by: A1, .. })));
            assert!(refused, "{borrowed}: {answer:?}");
        }

        // Certificates that nobody may use here.
        let made = |name: &str, now, is_own_authority| {
            let (other, mut named) = (folder.join(name), cluster.clone());
            fs::create_dir(&other).unwrap();
            if is_own_authority {
                fs::copy(keys.join(AUTHORITY_KEY), other.join(AUTHORITY_KEY)).unwrap();
            }
            if name == "other-cluster" {
                named.name = name.into();
            }
            certificates::make(&named, &other, now).unwrap();
            other.join("p1.pem")
        };
        let now = SystemTime::now();
        for (certificate, word) in [
            (made("other-authority", now, false), "DecryptError"),
            (made("expired", now - YEAR, true), "Expired"),
            (made("not-yet-valid", now + YEAR, true), "Certificate"),
        ] {
            let error = greet(&cluster, &keys, &certificate, &hello(P1)).await.unwrap_err().to_string();
            assert!(error.contains(word), "{}: {error}", certificate.display());
        }
        let answer = greet(&cluster, &keys, &made("other-cluster", now, true), &hello(P1)).await;
        assert!(matches!(answer, Ok(Greeting::Refused(HandshakeRefusal::Certificate { .. }))), "{answer:?}");

        // Without encryption, and with a process that has none.
        let plain = Cluster { protection: Protection::OwnHost, ..cluster.clone() };
        let error =
            Scope::AnyCluster.dial(&plain, &Hello::new(client, A1, &plain), DEADLINE).await.unwrap_err();
        println!("a plain caller is told: {error}");
        steady.finish_well().await;
        // A daemon that dials a1 again would take the place of this caller.
        daemons.kill_all();
        let mut other = Listener::bind(cluster.address(A1).unwrap()).await.unwrap();
        let accepts = async {
            let (stream, _) = other.accept_socket().await.unwrap();
            accept_socket(&plain, A1, stream).await.map(drop)
        };
        let hello = Hello::new(client, A1, &cluster);
        let (called, heard) = tokio::join!(Scope::AnyCluster.dial(&cluster, &hello, DEADLINE), accepts);
        assert!(called.is_err() && heard.is_err(), "{called:?}, {heard:?}");
    });
}

#[test]
fn nobody_passes_for_an_acceptor_with_a_clients_certificate() {
    for_seeds(async || {
        // None of them runs: nobody else calls a1.
        let mut daemons = Daemons::prepare("false-acceptor", SIZES, "");
        daemons.encrypt();
        let (cluster, keys) = (daemons.cluster.clone(), daemons.folder.join("keys"));
        let hello = Hello::new(NodeId::from(ClientId(7)), A1, &cluster);
        let mut listener = Listener::bind(cluster.address(A1).unwrap()).await.unwrap();
        for (own, is_believed) in [("client", false), ("a1", true)] {
            let own = keys.join(own).with_extension("pem");
            let chain = CertificateDer::pem_file_iter(&own).unwrap().map(Result::unwrap).collect();
            let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(chain, PrivateKeyDer::from_pem_file(&own).unwrap())
                .unwrap();
            let hears = async {
                let stream = listener.accept_socket().await?.0.into_stream()?;
                TlsAcceptor::from(Arc::new(config)).accept(stream).await?.read_u8().await
            };
            let (called, heard) = tokio::join!(Scope::AnyCluster.dial(&cluster, &hello, DEADLINE), hears);
            called.unwrap_err();
            assert_eq!(heard.is_ok(), is_believed, "whether a client greets {}", own.display());
        }
    });
}

//! An encrypted cluster: processes and clients with certificates of their own take part, and nobody
//! else is heard.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::TLS12;
use rustls::{
    ALL_VERSIONS, ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
    SupportedProtocolVersion,
};
use synod::certificates::{self, AUTHORITY_KEY};
use synod_client::{Client, Options};
use synod_link::{CA_FILE, certified_name, holder};
use synod_protocol::cluster::Protection;
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal, Hello, StopOrder};
use synod_protocol::{AcceptorId, ClientId, Cluster, NodeId, ProposerId, wire};
use synod_tests::{DEADLINE, Daemons, command};

use crate::steady::Steady;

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

/// A connection that keeps what was sent over it, and counts what came back.
struct Taped {
    stream: TcpStream,
    sent: Vec<u8>,
    received: usize,
}

impl Taped {
    fn connect(cluster: &Cluster) -> Taped {
        let stream = TcpStream::connect(cluster.address(A1).unwrap()).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        Taped { stream, sent: Vec::new(), received: 0 }
    }

    /// Ends this connection, and sends the same bytes over another one. Returns how many came back
    /// until that ended, but no more than the first time.
    fn replay(&self, cluster: &Cluster) -> usize {
        if self.stream.shutdown(Shutdown::Write).is_ok() {
            io::copy(&mut &self.stream, &mut io::sink()).unwrap();
        }
        let mut again = Taped::connect(cluster);
        again.write_all(&self.sent).unwrap();
        let mut buffer = vec![0; self.received];
        while again.received < self.received && again.read(&mut buffer).is_ok_and(|read| read > 0) {}
        again.received.min(self.received)
    }
}

impl Read for Taped {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer)?;
        self.received += read;
        Ok(read)
    }
}

impl Write for Taped {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.stream.write(bytes)?;
        self.sent.extend_from_slice(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Connects to a1 with any certificate, as somebody would who doesn't check it first.
fn connect(
    cluster: &Cluster,
    keys: &Path,
    certificate: &Path,
    versions: &[&'static SupportedProtocolVersion],
) -> StreamOwned<ClientConnection, Taped> {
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
    StreamOwned::new(ClientConnection::new(Arc::new(config), name).unwrap(), Taped::connect(cluster))
}

/// Sends a greeting, and returns the answer.
fn exchange(stream: &mut (impl Read + Write), greeting: &Greeting) -> io::Result<Greeting> {
    let mut bytes = Vec::new();
    wire::encode_greeting(greeting, &mut bytes);
    stream.write_all(&bytes)?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut body)?;
    Ok(wire::decode_greeting(&body).unwrap().0)
}

fn greet(cluster: &Cluster, keys: &Path, certificate: &Path, greeting: &Greeting) -> io::Result<Greeting> {
    exchange(&mut connect(cluster, keys, certificate, ALL_VERSIONS), greeting)
}

#[tokio::test]
async fn a_caller_that_leaves_during_the_handshake_raises_no_warning() {
    let mut daemons = Daemons::prepare("leaves", (1, 1, 1), "");
    daemons.encrypt();
    daemons.start(A1);
    daemons.wait_for("a1 to answer", async |daemons| daemons.status(A1).await).await;
    let mut leaving = Taped::connect(&daemons.cluster).stream;
    leaving.shutdown(Shutdown::Write).unwrap();
    io::copy(&mut leaving, &mut io::sink()).unwrap();

    // A real mismatch is logged, and so is everything before it.
    let hello = Greeting::Hello(Hello::new(NodeId::from(ClientId(7)), A1, &daemons.cluster));
    let (mut plain, mut bytes) = (Taped::connect(&daemons.cluster), Vec::new());
    wire::encode_greeting(&hello, &mut bytes);
    plain.write_all(&bytes).unwrap();
    let warned =
        async |daemons: &Daemons| Some(daemons.log(A1)).filter(|log| log.contains("refused a caller"));
    let log = daemons.wait_for("a warning", warned).await;
    assert!(log.contains("doesn't encrypt") && !log.contains("TLS handshake"), "{log}");
}

#[tokio::test]
async fn an_older_tls_and_recorded_bytes_are_refused() {
    let (encrypted, keys) = formed("replay").await;
    let cluster = &encrypted.cluster;
    let greeting = |cluster| Greeting::Hello(Hello::new(NodeId::from(ClientId(7)), A1, cluster));
    let own = keys.join("client.pem");
    let error = exchange(&mut connect(cluster, &keys, &own, &[&TLS12]), &greeting(cluster)).unwrap_err();
    assert!(error.to_string().contains("ProtocolVersion"), "{error}");

    let mut stream = connect(cluster, &keys, &own, ALL_VERSIONS);
    exchange(&mut stream, &greeting(cluster)).unwrap();
    let (received_bytes, again) = (stream.sock.received, stream.sock.replay(cluster));
    assert!(
        again < received_bytes,
        "recorded bytes are answered like the first time: {received_bytes} bytes"
    );

    // Without encryption they are answered, so this test can detect an answer.
    let mut plain = Daemons::prepare("replay-plain", SIZES, "");
    plain.start(A1);
    plain.wait_for("a1 to answer", async |daemons| daemons.status(A1).await).await;
    let mut stream = Taped::connect(&plain.cluster);
    exchange(&mut stream, &greeting(&plain.cluster)).unwrap();
    let replayed = async |plain: &Daemons| {
        let again = stream.replay(&plain.cluster);
        (again == stream.received).then_some(())
    };
    plain.wait_for("the same answer", replayed).await;
}

#[tokio::test]
async fn no_caller_is_served_without_the_certificate_of_its_name() {
    let (mut daemons, keys) = formed("certificates").await;
    let (cluster, folder) = (daemons.cluster.clone(), daemons.folder.clone());
    let steady = Steady::start(&daemons).await;
    let hello = |from| Greeting::Hello(Hello { call: 1, ..Hello::new(from, A1, &cluster) });
    let client = NodeId::from(ClientId(7));
    let Ok(Greeting::Hello(a1)) = greet(&cluster, &keys, &keys.join("client.pem"), &hello(client)) else {
        panic!("a client has its certificate");
    };
    assert!(matches!(greet(&cluster, &keys, &keys.join("p1.pem"), &hello(P1)), Ok(Greeting::Hello(_))));

    // Certificates of this cluster, for another name.
    let (id, disk) = (a1.standing.cluster.unwrap(), a1.standing.disk.unwrap());
    let stop = StopOrder { cluster: id, disk, known: u64::MAX, told: 1 };
    for (borrowed, greeting) in [
        ("p2", hello(P1)),
        ("client", hello(P1)),
        ("a1", hello(client)),
        ("client", Greeting::Stop(Hello::new(P1, A1, &cluster), stop)),
    ] {
        let answer = greet(&cluster, &keys, &keys.join(borrowed).with_extension("pem"), &greeting);
        let refused =
            matches!(answer, Ok(Greeting::Refused(HandshakeRefusal::Certificate { refused_by: A1, .. })));
        assert!(refused, "{borrowed}: {answer:?}");
    }

    // Certificates that nobody may use here.
    let made = |name: &str, now, is_own_authority| {
        let (other, mut named) = (folder.join(name), cluster.clone());
        fs::create_dir(&other).unwrap();
        if is_own_authority {
            for file in [CA_FILE, AUTHORITY_KEY] {
                fs::copy(keys.join(file), other.join(file)).unwrap();
            }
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
        let error = greet(&cluster, &keys, &certificate, &hello(P1)).unwrap_err().to_string();
        assert!(error.contains(word), "{}: {error}", certificate.display());
    }
    let answer = greet(&cluster, &keys, &made("other-cluster", now, true), &hello(P1));
    assert!(matches!(answer, Ok(Greeting::Refused(HandshakeRefusal::Certificate { .. }))), "{answer:?}");

    // Without encryption, and with a process that has none.
    let plain = Cluster { protection: Protection::OwnHost, ..cluster.clone() };
    let error = synod_link::dial(&plain, &Hello::new(client, A1, &plain), DEADLINE).await.unwrap_err();
    println!("a plain caller is told: {error}");
    steady.finish_well().await;
    // A daemon that dials a1 again would take the place of this caller.
    for node in daemons.nodes() {
        daemons.kill(node);
    }
    let _other = tokio::net::TcpListener::bind(cluster.address(A1).unwrap()).await.unwrap();
    let accepts = async {
        let (stream, _) = _other.accept().await.unwrap();
        synod_link::PendingLink::accept(&plain, A1, stream).await.map(drop)
    };
    let hello = Hello::new(client, A1, &cluster);
    let (called, heard) = tokio::join!(synod_link::dial(&cluster, &hello, DEADLINE), accepts);
    assert!(called.is_err() && heard.is_err(), "{called:?}, {heard:?}");
}

#[tokio::test]
async fn certificates_and_their_authority_are_replaced_while_clients_go_on() {
    let (mut daemons, keys) = formed("renewal").await;
    let old = daemons.folder.join("old");
    fs::create_dir(&old).unwrap();
    for file in [CA_FILE, "client.pem"] {
        fs::copy(keys.join(file), old.join(file)).unwrap();
    }
    let steady = Steady::start(&daemons).await;
    // A new authority: processes believe both, until the older one is taken out of the file.
    fs::remove_file(keys.join(AUTHORITY_KEY)).unwrap();
    certificates::make(&daemons.cluster, &keys, SystemTime::now()).unwrap();
    let both = fs::read_to_string(keys.join(CA_FILE)).unwrap();
    let end = "-----END CERTIFICATE-----\n";
    let (newer, older) = both.split_once(end).unwrap();
    assert!(older.contains(end), "{both}");
    steady.go_on(&daemons, 20).await;
    fs::write(keys.join(CA_FILE), newer.to_string() + end).unwrap();
    // New connections use only the new ones.
    for node in [P1, A1, NodeId::Learner(synod_protocol::LearnerId(1))] {
        daemons.kill(node);
        daemons.start(node);
        daemons.wait_for("it to answer", async |daemons| daemons.status(node).await).await;
        steady.go_on(&daemons, 20).await;
    }
    steady.finish_well().await;
    // A client with only the old certificate is refused, and doesn't trust the new one either.
    let outdated = Cluster { protection: Protection::Tls(old), ..daemons.cluster.clone() };
    let client = Client::connect(outdated, Options { deadline: Duration::from_secs(1) });
    client.put("late", "1").await.unwrap_err();
    Client::connect(daemons.cluster.clone(), Options::default()).put("now", "1").await.unwrap();
    // Files that don't work change nothing for processes that run, and stop those that start.
    fs::write(keys.join("a1.pem"), "nonsense").unwrap();
    assert!(daemons.status(A1).await.is_some());
    daemons.kill(A1);
    daemons.start(A1);
    let (code, log) = daemons.ended(A1).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("a1.pem") && log.contains("synod admin certificates"), "{log}");
}

#[tokio::test]
async fn the_command_makes_certificates_for_a_cluster_on_other_hosts() {
    let folder = synod_tests::new_folder("make-certificates");
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/five-servers.toml");
    let keys = folder.join("keys");
    let make = || {
        let mut synod = command("synod");
        synod.args(["admin", "certificates"]).arg(&keys).arg("--cluster").arg(&file);
        synod.output().unwrap()
    };
    let output = make();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && text.contains("a5.pem") && text.contains("client.pem"), "{text}");
    let authority = fs::read(keys.join(CA_FILE)).unwrap();
    assert!(make().status.success());
    assert_eq!(authority, fs::read(keys.join(CA_FILE)).unwrap(), "renewing keeps the authority");
    for entry in fs::read_dir(&keys).unwrap() {
        use std::os::unix::fs::PermissionsExt;
        let entry = entry.unwrap();
        assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{:?}", entry.path());
    }
    fs::remove_dir_all(folder).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_passes_for_an_acceptor_with_a_clients_certificate() {
    // None of them runs: nobody else calls a1.
    let mut daemons = Daemons::prepare("false-acceptor", SIZES, "");
    daemons.encrypt();
    let (cluster, keys) = (daemons.cluster.clone(), daemons.folder.join("keys"));
    let hello = Hello::new(NodeId::from(ClientId(7)), A1, &cluster);
    let listener = TcpListener::bind(cluster.address(A1).unwrap()).unwrap();
    for (own, is_believed) in [("client", false), ("a1", true)] {
        let own = keys.join(own).with_extension("pem");
        let chain = CertificateDer::pem_file_iter(&own).unwrap().map(Result::unwrap).collect();
        let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::from_pem_file(&own).unwrap())
            .unwrap();
        let listener = listener.try_clone().unwrap();
        let heard = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            let mut stream = StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), stream);
            stream.read_exact(&mut [0]).is_ok()
        });
        synod_link::dial(&cluster, &hello, DEADLINE).await.unwrap_err();
        assert_eq!(heard.join().unwrap(), is_believed, "whether a client greets {}", own.display());
    }
}

//! Two clients and an echo server: which bytes arrive, and when, under each kind of network fault.

use std::time::Instant;

use synod_protocol::{AcceptorId, ClientId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::*;

/// Ends a test that hangs. It is no bound on speed.
const DEADLINE: Duration = Duration::from_secs(20);
/// A link counts as silent if nothing arrives for this long.
const QUIET: Duration = Duration::from_millis(100);

fn a1() -> NodeId {
    AcceptorId(1).into()
}

fn client(number: u64) -> NodeId {
    ClientId(number).into()
}

/// A network with an echo at a1 and two clients.
async fn network() -> Network {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let (mut from, mut to) = stream.split();
                tokio::io::copy(&mut from, &mut to).await
            });
        }
    });
    Network::open(&BTreeMap::from([(a1(), address)]), &[client(1), client(2)], 7).unwrap()
}

async fn dial(network: &Network, from: NodeId) -> TcpStream {
    TcpStream::connect(network.address(from, a1()).unwrap()).await.unwrap()
}

/// Sends `bytes` and reads as many back.
async fn echo(stream: &mut TcpStream, bytes: &[u8]) -> Vec<u8> {
    let (mut from, mut to) = stream.split();
    let mut back = vec![0; bytes.len()];
    let both = async { tokio::try_join!(to.write_all(bytes), from.read_exact(&mut back)) };
    timeout(DEADLINE, both).await.unwrap().unwrap();
    back
}

fn noise(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at / 251 + at) as u8).collect()
}

#[tokio::test]
async fn bytes_arrive_whole_and_in_order_however_slowly() {
    let network = network().await;
    let (mut stream, sent) = (dial(&network, client(1)).await, noise(300_000));
    assert!(echo(&mut stream, &sent).await == sent);
    let directions = || between(network.parties());
    network.set(directions(), Conditions { delay_ms: 20, jitter_ms: 30, ..Conditions::default() });
    let started_at = Instant::now();
    assert!(echo(&mut stream, &sent).await == sent);
    assert!(started_at.elapsed() >= Duration::from_millis(40), "there and back: {:?}", started_at.elapsed());
    network.set(directions(), Conditions { bytes_per_s: 1_000_000, ..Conditions::default() });
    let started_at = Instant::now();
    assert!(echo(&mut stream, &sent).await == sent);
    assert!(
        started_at.elapsed() >= Duration::from_millis(290),
        "a megabyte a second: {:?}",
        started_at.elapsed()
    );
    // The last bytes arrive too, after everything else.
    stream.write_all(b"last").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = Vec::new();
    timeout(DEADLINE, stream.read_to_end(&mut rest)).await.unwrap().unwrap();
    assert_eq!(rest, b"last");
}

#[tokio::test]
async fn a_one_way_partition_delays_only_that_direction() {
    let network = network().await;
    let (mut one, mut other) = (dial(&network, client(1)).await, dial(&network, client(2)).await);
    for stream in [&mut one, &mut other] {
        assert_eq!(echo(stream, b"hello").await, b"hello");
    }
    let mut byte = [0; 5];
    for silent in [(client(1), a1()), (a1(), client(1))] {
        network.set([silent], Conditions::SILENT);
        one.write_all(b"later").await.unwrap();
        assert!(timeout(QUIET, one.read_exact(&mut byte)).await.is_err(), "{silent:?} isn't silent");
        assert_eq!(echo(&mut other, b"other").await, b"other");
        network.heal();
        timeout(DEADLINE, one.read_exact(&mut byte)).await.unwrap().unwrap();
        assert_eq!(&byte, b"later");
    }
}

#[tokio::test]
async fn a_connection_made_during_a_partition_is_reset_afterwards() {
    let network = network().await;
    network.set([(a1(), client(1))], Conditions::SILENT);
    let mut stream = dial(&network, client(1)).await;
    stream.write_all(b"hello").await.unwrap();
    let mut byte = [0; 5];
    assert!(timeout(QUIET, stream.read_exact(&mut byte)).await.is_err());
    network.heal();
    assert!(timeout(DEADLINE, stream.read_exact(&mut byte)).await.unwrap().is_err());
    assert_eq!(echo(&mut dial(&network, client(1)).await, b"again").await, b"again");
}

#[tokio::test]
async fn a_reset_truncates_the_stream_and_is_reported() {
    let network = network().await;
    let sent = noise(1_000_000);
    let mut stream = dial(&network, client(1)).await;
    assert_eq!(echo(&mut stream, b"hello").await, b"hello");
    network.set([(a1(), client(1))], Conditions { reset_bytes: 10_000, ..Conditions::default() });
    let (mut from, mut to) = stream.split();
    let mut back = Vec::new();
    let both = async { tokio::join!(to.write_all(&sent), from.read_to_end(&mut back)) };
    let (written, read) = timeout(DEADLINE, both).await.unwrap();
    assert!(written.is_err() || read.is_err(), "neither side saw the reset");
    assert!(back.len() <= 20_000 && sent.starts_with(&back), "{} bytes came back", back.len());
}

#[tokio::test]
async fn a_connection_to_a_dead_process_is_closed() {
    // The port stays bound, so that no other test listens there.
    let gone = tokio::net::TcpSocket::new_v4().unwrap();
    gone.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let addresses = BTreeMap::from([(a1(), gone.local_addr().unwrap().to_string())]);
    let network = Network::open(&addresses, &[client(1)], 7).unwrap();
    // The reset may arrive before `connect` has returned.
    let read = match TcpStream::connect(network.address(client(1), a1()).unwrap()).await {
        Err(reset) if reset.kind() == io::ErrorKind::ConnectionReset => Err(reset),
        stream => timeout(DEADLINE, stream.unwrap().read(&mut [0; 1])).await.unwrap(),
    };
    assert!(!matches!(read, Ok(1..)), "{read:?}");
    assert_eq!(network.address(a1(), client(1)), None);
}

#[tokio::test]
async fn addresses_are_redirected_in_both_kinds_of_string() {
    let network = network().await;
    let proxy = network.address(client(1), a1()).unwrap();
    let text = network.redirect(client(1), [(a1(), "h:1")].into_iter(), "\"h:1\" 'h:1' 'h:11'");
    assert_eq!(text, format!("\"{proxy}\" '{proxy}' 'h:11'"), "an address gets no proxy");
}

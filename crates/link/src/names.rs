//! From a name to a socket. A name is looked up at each attempt, and all its addresses are tried
//! side by side (RFC 8305). While the name server is silent or fails, its last answer counts.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long the name server, or one address, is waited for before the next way is tried.
const HEAD_START: Duration = Duration::from_millis(100);

/// What is known of one `host:port`.
#[derive(Default)]
struct Name {
    /// The last answer that had addresses.
    addresses: Vec<SocketAddr>,
    /// Who waits for the look-up under way. There is one at a time, since it can't be interrupted.
    waiting: Vec<oneshot::Sender<Result<(), String>>>,
    /// Attempts to connect so far.
    attempts: usize,
}

fn names() -> MutexGuard<'static, BTreeMap<String, Name>> {
    static NAMES: Mutex<BTreeMap<String, Name>> = Mutex::new(BTreeMap::new());
    NAMES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The addresses of `host:port`, if they need no name server. `localhost` means both kinds of
/// loopback, whatever this host's files say (RFC 6761).
pub(crate) fn fixed(address: &str) -> Option<Vec<SocketAddr>> {
    let Some(port) = address.strip_prefix("localhost:") else { return Some(vec![address.parse().ok()?]) };
    let port = port.parse().ok()?;
    Some(vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()])
}

/// The addresses of `host:port`: at least one.
pub(crate) async fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    match fixed(address) {
        Some(addresses) => Ok(addresses),
        None => ask(address, |address| Ok(address.to_socket_addrs()?.collect())).await,
    }
}

async fn ask(
    address: &str,
    server: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let (tell, told) = oneshot::channel();
    let (is_first, is_known) = {
        let mut names = names();
        let name = names.entry(address.into()).or_default();
        let is_first = name.waiting.is_empty();
        name.waiting.retain(|other| !other.is_closed());
        name.waiting.push(tell);
        (is_first, !name.addresses.is_empty())
    };
    if is_first {
        // A thread of its own: a runtime would wait for its threads when it ends.
        let own = address.to_string();
        if let Err(error) = std::thread::Builder::new().spawn(move || note(&own, server(&own))) {
            note(address, Err(error));
        }
    }
    if is_known {
        let _late_or_failed = timeout(HEAD_START, told).await;
    } else if let Ok(Err(why)) = told.await {
        return Err(io::Error::new(ErrorKind::NotFound, why));
    }
    Ok(names()[address].addresses.clone())
}

fn note(address: &str, answer: io::Result<Vec<SocketAddr>>) {
    let mut names = names();
    let name = names.entry(address.into()).or_default();
    let noted = match answer {
        Ok(addresses) if addresses.is_empty() => Err("the name has no address".into()),
        answer => answer.map(|addresses| name.addresses = addresses).map_err(|error| error.to_string()),
    };
    name.waiting.drain(..).for_each(|tell| drop(tell.send(noted.clone())));
}

/// Connects to `host:port`.
///
/// # Errors
/// If the name never had an address, or every address fails.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let mut addresses = look_up(address).await?;
    // Each attempt begins with another address: one may take connections, and never answer.
    if let Some(name) = names().get_mut(address) {
        let first = name.attempts % addresses.len();
        addresses.rotate_left(first);
        name.attempts += 1;
    }
    race(addresses.into_iter().map(TcpStream::connect)).await
}

/// The first attempt that succeeds. The next one begins when one fails, or has had its head start.
async fn race<T>(mut attempts: impl Iterator<Item = impl Future<Output = io::Result<T>>>) -> io::Result<T> {
    let (mut under_way, mut failed) = (FuturesUnordered::new(), io::Error::from(ErrorKind::NotFound));
    loop {
        under_way.extend(attempts.next());
        match timeout(HEAD_START, under_way.next()).await {
            Ok(Some(Ok(done))) => return Ok(done),
            // A refusal tells most: the host is there, and the process isn't.
            Ok(Some(Err(error))) if failed.kind() != ErrorKind::ConnectionRefused => failed = error,
            Ok(None) => return Err(failed),
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_answer_counts_while_the_name_server_fails_or_is_silent() {
        let [old, new] = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], 7)));
        let fails = |_: &str| Err(io::Error::other("no such name"));
        assert_eq!(ask("fails:7", fails).await.unwrap_err().to_string(), "no such name");
        assert_eq!(ask("fails:7", move |_| Ok(vec![old])).await.unwrap(), [old]);
        assert_eq!(ask("fails:7", fails).await.unwrap(), [old]);

        ask("silent:7", move |_| Ok(vec![old])).await.unwrap();
        let (answer, answered) = std::sync::mpsc::channel();
        assert_eq!(ask("silent:7", move |_| Ok(answered.recv().unwrap())).await.unwrap(), [old]);
        assert_eq!(ask("silent:7", move |_| Ok(vec![new])).await.unwrap(), [old], "one look-up at a time");
        answer.send(vec![new]).unwrap();
        let moved = async { while ask("silent:7", fails).await.unwrap() != [new] {} };
        timeout(Duration::from_secs(60), moved).await.expect("a late answer counts");
    }

    #[tokio::test]
    async fn addresses_that_are_silent_or_refuse_keep_nobody_from_the_others() {
        let attempt = |kind| async move {
            match kind {
                "silent" => std::future::pending().await,
                "refuses" => Err(io::Error::from(ErrorKind::ConnectionRefused)),
                "unreachable" => Err(ErrorKind::NetworkUnreachable.into()),
                _ => Ok(kind),
            }
        };
        let raced = race(["silent", "refuses", "silent", "good"].into_iter().map(attempt));
        assert_eq!(timeout(Duration::from_secs(60), raced).await.unwrap().unwrap(), "good");
        let failed = race(["refuses", "unreachable"].into_iter().map(attempt)).await;
        assert_eq!(failed.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}

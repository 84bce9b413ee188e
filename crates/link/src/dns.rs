//! Resolves host names and opens TCP connections. A name is resolved again for each attempt to
//! connect, and its addresses are raced against each other (Happy Eyeballs, RFC 8305). While the
//! name server is slow or fails, its last successful answer is used.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long to wait for the name server before its last answer is used. Also how long to wait for
/// one address before the next address is tried too.
const HEAD_START: Duration = Duration::from_millis(100);

/// The cache entry of one `host:port`.
#[derive(Default)]
struct CacheEntry {
    /// The addresses from the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// The tasks that wait for the current lookup. They share one lookup, because a lookup can't be
    /// cancelled, and so stuck lookups would pile up.
    waiting: Vec<oneshot::Sender<Result<(), String>>>,
    /// The number of attempts to connect so far. It selects the address that is tried first.
    attempts: usize,
    /// The number of lookups that have failed since the last successful one.
    failures: u32,
}

fn cache() -> MutexGuard<'static, BTreeMap<String, CacheEntry>> {
    static CACHE: Mutex<BTreeMap<String, CacheEntry>> = Mutex::new(BTreeMap::new());
    CACHE.lock()
}

/// The addresses of `host:port`, if the host is an IP address or `localhost`. `localhost` means the
/// IPv4 and IPv6 loopback addresses, regardless of `/etc/hosts` (RFC 6761).
pub(crate) fn resolve_literal(address: &str) -> Option<Vec<SocketAddr>> {
    let Some(port) = address.strip_prefix("localhost:") else { return Some(vec![address.parse().ok()?]) };
    let port = port.parse().ok()?;
    Some(vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()])
}

/// Resolves `host:port`. A successful result has at least one address.
pub(crate) async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    match resolve_literal(address) {
        Some(addresses) => Ok(addresses),
        None => resolve_with(address, |address| Ok(address.to_socket_addrs()?.collect())).await,
    }
}

/// Tries to resolve the name in `host:port` within `limit`. Returns the reason if that fails.
pub async fn lookup_failure(address: &str, limit: Duration) -> Option<String> {
    if crate::host::is_virtual() {
        let (name, _) = address.rsplit_once(':')?;
        let is_known = resolve_literal(address).is_some() || crate::host::resolve_virtual(name).is_some();
        return (!is_known).then(|| "no virtual host has this name".into());
    }

    match timeout(limit, resolve(address)).await {
        Ok(found) => found.err().map(|error| error.to_string()),
        Err(_) => Some("the name server doesn't answer".into()),
    }
}

/// Whether lookups of `host:port` keep failing. This process still uses the last answer, but a
/// restarted one would have none. A single failure doesn't count, because a packet may get lost.
#[must_use]
pub fn has_stopped_resolving(address: &str) -> bool {
    cache().get(address).is_some_and(|entry| entry.failures >= 2)
}

async fn resolve_with(
    address: &str,
    server: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let (sender, receiver) = oneshot::channel();
    let (is_first, is_known) = {
        let mut cache = cache();
        let entry = cache.entry(address.into()).or_default();
        let is_first = entry.waiting.is_empty();
        entry.waiting.retain(|other| !other.is_closed());
        entry.waiting.push(sender);
        (is_first, !entry.addresses.is_empty())
    };

    if is_first {
        // Use a detached thread instead of `spawn_blocking`. A runtime waits for its blocking
        // threads when it shuts down, so a stuck lookup would delay the exit.
        let own = address.to_string();
        if let Err(error) = std::thread::Builder::new().spawn(move || store_answer(&own, server(&own))) {
            store_answer(address, Err(error));
        }
    }

    if is_known {
        // If the lookup is late or fails, the last answer is used.
        let _ = timeout(HEAD_START, receiver).await;
    } else if let Ok(Err(why)) = receiver.await {
        return Err(io::Error::new(ErrorKind::NotFound, why));
    }
    Ok(cache()[address].addresses.clone())
}

fn store_answer(address: &str, answer: io::Result<Vec<SocketAddr>>) {
    let mut cache = cache();
    let entry = cache.entry(address.into()).or_default();
    let result = match answer {
        Ok(addresses) if addresses.is_empty() => Err("the name has no address".into()),
        answer => answer.map(|addresses| entry.addresses = addresses).map_err(|error| error.to_string()),
    };
    entry.failures = if result.is_ok() { 0 } else { entry.failures.saturating_add(1) };
    entry.waiting.drain(..).for_each(|sender| drop(sender.send(result.clone())));
}

/// Connects to `host:port`.
///
/// # Errors
/// If the name has never been resolved successfully, or connecting fails at every address.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let mut addresses = resolve(address).await?;
    // Each attempt starts with a different address. Otherwise an address that accepts connections
    // but never answers on them could win every race.
    if let Some(entry) = cache().get_mut(address) {
        let first = entry.attempts % addresses.len();
        addresses.rotate_left(first);
        entry.attempts += 1;
    }
    race(addresses.into_iter().map(TcpStream::connect)).await
}

/// Returns the first attempt that succeeds. The next attempt starts as soon as an attempt fails, or
/// after `HEAD_START`.
async fn race<T>(mut attempts: impl Iterator<Item = impl Future<Output = io::Result<T>>>) -> io::Result<T> {
    let (mut in_flight, mut failed) = (FuturesUnordered::new(), io::Error::from(ErrorKind::NotFound));
    loop {
        in_flight.extend(attempts.next());
        match timeout(HEAD_START, in_flight.next()).await {
            Ok(Some(Ok(done))) => return Ok(done),
            // Once an address has refused the connection, keep that error. It is the most
            // informative one: the host is up, but the process isn't.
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
        assert_eq!(resolve_with("fails:7", fails).await.unwrap_err().to_string(), "no such name");
        assert_eq!(resolve_with("fails:7", move |_| Ok(vec![old])).await.unwrap(), [old]);
        assert_eq!(resolve_with("fails:7", fails).await.unwrap(), [old]);

        resolve_with("silent:7", move |_| Ok(vec![old])).await.unwrap();
        let (answer, answered) = std::sync::mpsc::channel();
        assert_eq!(resolve_with("silent:7", move |_| Ok(answered.recv().unwrap())).await.unwrap(), [old]);
        assert_eq!(
            resolve_with("silent:7", move |_| Ok(vec![new])).await.unwrap(),
            [old],
            "one look-up at a time"
        );
        answer.send(vec![new]).unwrap();
        let moved = async { while resolve_with("silent:7", fails).await.unwrap() != [new] {} };
        timeout(Duration::from_secs(60), moved).await.expect("a late answer counts");
    }

    #[test]
    fn a_name_has_stopped_resolving_only_after_repeated_failures() {
        let found = || Ok(vec![SocketAddr::from(([127, 0, 0, 1], 7))]);
        let fails = || Err(io::Error::other("no such name"));
        for (answer, has_stopped) in [(found(), false), (fails(), false), (fails(), true), (found(), false)] {
            store_answer("removed:7", answer);
            assert_eq!(has_stopped_resolving("removed:7"), has_stopped);
        }
    }

    #[tokio::test]
    async fn silent_or_refusing_addresses_do_not_block_the_others() {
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

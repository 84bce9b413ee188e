//! What one gateway is told at its start. The flags have etcd's names.

use std::time::Duration;

use clap::Parser;
use hyper::Uri;
pub(crate) use synod_console::site::host;

/// Etcd's default for `--max-txn-ops`.
const TXN_OPS: usize = 128;

/// The settings of one gateway.
#[derive(Clone, Debug, Parser)]
pub struct Settings {
    /// Its name in the member list [default: its address]
    #[arg(long)]
    pub name: Option<String>,
    /// Where clients reach it, for the member list [default: where it listens]
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = url)]
    pub advertise_client_urls: Vec<String>,
    /// Its peer URLs in the member list. Nobody connects there.
    #[arg(skip)]
    pub peer_urls: Vec<String>,
    /// More names under which programs on this host may call it in JSON; * for all
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub host_whitelist: Vec<String>,
    /// Most conditions, or operations, in a list of a transaction
    #[arg(long, value_name = "NUMBER", default_value_t = TXN_OPS)]
    pub max_txn_ops: usize,
    /// How long a login counts that isn't used
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    pub auth_token_ttl: u64,
    /// How often a quiet watch is told the revision, if it asks for that
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = interval)]
    pub watch_progress_notify_interval: Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings::parse_from([""])
    }
}

/// Reads a time as Go writes it, or nanoseconds as in etcd's file. As etcd does, it takes 0 for ten
/// minutes, and nothing shorter than 0.1 s.
///
/// # Errors
/// If it is neither.
pub fn interval(text: &str) -> Result<Duration, String> {
    let is_number = |letter: char| letter.is_ascii_digit() || letter == '.';
    let (mut rest, mut ns) = (text, 0.0);
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|letter| !is_number(letter)).unwrap_or(rest.len()));
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let units = [("ns", 1.0), ("us", 1e3), ("ms", 1e6), ("s", 1e9), ("m", 60e9), ("h", 3600e9)];
        match (number.parse::<f64>(), units.iter().find(|(name, _)| *name == unit || number == text)) {
            (Ok(number), Some((_, each))) => (rest, ns) = (after, ns + number * each),
            _ => return Err(format!("{text:?} isn't like 500ms, 5s or 1m30s")),
        }
    }
    Ok(Duration::from_nanos(if ns == 0.0 { 600e9 } else { ns.max(1e8) } as u64))
}

/// Checks a URL, and writes it as `SCHEME://HOST:PORT`.
///
/// # Errors
/// If it lacks one of the three, or has more.
pub fn url(text: &str) -> Result<String, String> {
    let uri = text.trim().parse::<Uri>().unwrap_or_default();
    match (uri.scheme_str(), uri.host(), uri.port_u16(), uri.path()) {
        (Some(scheme @ ("http" | "https")), Some(host), Some(port), "/") => {
            Ok(format!("{scheme}://{}:{port}", if host.is_empty() { "0.0.0.0" } else { host }))
        }
        _ => Err(format!("{text:?} isn't like http://127.0.0.1:2379")),
    }
}

/// A URL without its scheme.
pub fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}

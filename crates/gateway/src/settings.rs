//! The settings of one gateway, and their parsers. The flags have etcd's names.

use std::time::Duration;

use clap::Parser;
use hyper::Uri;
use synod_operator::text::excerpt;

pub(crate) use synod_console::host_check::host;

/// How long a call to the cluster may take. etcd gives up after 7 seconds too.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Time between two attempts of a stream that waits through an outage.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// etcd's default for `--max-txn-ops`.
const DEFAULT_MAX_TXN_OPS: usize = 128;

/// The settings of one gateway.
#[derive(Clone, Debug, Parser)]
pub struct Settings {
    /// This gateway's name in the member list [default: its address]
    #[arg(long)]
    pub name: Option<String>,
    /// The URLs at which clients reach this gateway, for the member list [default: where it
    /// listens]
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = url)]
    pub advertise_client_urls: Vec<String>,
    /// The peer URLs in the member list. Nobody connects to them.
    #[arg(skip)]
    pub peer_urls: Vec<String>,
    /// More host names under which programs on this host may call the JSON API; * for all
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub host_whitelist: Vec<String>,
    /// Maximum number of conditions, or operations, in one list of a transaction
    #[arg(long, value_name = "NUMBER", default_value_t = DEFAULT_MAX_TXN_OPS)]
    pub max_txn_ops: usize,
    /// How long an unused token stays valid
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    pub auth_token_ttl: u64,
    /// How often an idle watch gets a progress notification, if it asks for them
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = interval)]
    pub watch_progress_notify_interval: Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings::parse_from([""])
    }
}

/// Parses a duration in Go's syntax, or nanoseconds as in etcd's config file. As in etcd, 0 means
/// ten minutes, and the minimum is 0.1 s.
///
/// # Errors
/// If the text is in neither form.
pub fn interval(text: &str) -> Result<Duration, String> {
    let is_number = |character: char| character.is_ascii_digit() || character == '.';
    let (mut rest, mut ns) = (text, 0.0);
    while !rest.is_empty() {
        let (number, after) =
            rest.split_at(rest.find(|character| !is_number(character)).unwrap_or(rest.len()));
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let units = [("ns", 1.0), ("us", 1e3), ("ms", 1e6), ("s", 1e9), ("m", 60e9), ("h", 3600e9)];
        match (number.parse::<f64>(), units.iter().find(|(name, _)| *name == unit || number == text)) {
            (Ok(number), Some((_, unit_ns))) => (rest, ns) = (after, ns + number * unit_ns),
            _ => return Err(format!("{text:?} isn't like 500ms, 5s or 1m30s")),
        }
    }
    Ok(Duration::from_nanos(if ns == 0.0 { 600e9 } else { ns.max(1e8) } as u64))
}

/// Validates a URL, and normalizes it to `SCHEME://HOST:PORT`. `unix://PATH` and `unixs://PATH`
/// stay as they are.
///
/// # Errors
/// If it lacks one of the three, or has more.
pub fn url(text: &str) -> Result<String, String> {
    if socket_path(text.trim()).is_some() {
        return Ok(text.trim().into());
    }
    let uri = text.trim().parse::<Uri>().unwrap_or_default();
    match (uri.scheme_str(), uri.host(), uri.port_u16(), uri.path()) {
        (Some(scheme @ ("http" | "https")), Some(host), Some(port), "/") => {
            Ok(format!("{scheme}://{}:{port}", if host.is_empty() { "0.0.0.0" } else { host }))
        }
        _ => Err(format!("{text:?} isn't like http://127.0.0.1:2379", text = excerpt(text))),
    }
}

/// The file that a `unix://` or `unixs://` URL names.
pub fn socket_path(url: &str) -> Option<&str> {
    url.strip_prefix("unix://").or_else(|| url.strip_prefix("unixs://")).filter(|path| !path.is_empty())
}

/// A URL without its scheme.
pub fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}

/// Whether a client can connect to this URL: its host is no wildcard, and its port isn't 0.
pub(crate) fn is_connectable(url: &str) -> bool {
    !host(url).parse().is_ok_and(|ip: std::net::IpAddr| ip.is_unspecified()) && !url.ends_with(":0")
}

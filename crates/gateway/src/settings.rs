//! What one gateway is told at its start. The flags have etcd's names.

use hyper::Uri;

/// Etcd's default for `--max-txn-ops`.
const TXN_OPS: usize = 128;

/// The settings of one gateway.
#[derive(Clone, Debug, clap::Args)]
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
}

impl Default for Settings {
    fn default() -> Settings {
        let (advertise_client_urls, peer_urls, host_whitelist) = Default::default();
        Settings { name: None, advertise_client_urls, peer_urls, host_whitelist, max_txn_ops: TXN_OPS }
    }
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

/// The host in a URL or an address, without brackets.
pub(crate) fn host(url: &str) -> &str {
    match address(url).strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => address(url).split(':').next(),
    }
    .unwrap_or_default()
}

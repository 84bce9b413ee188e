//! The settings of one gateway, and their parsers. The flags have etcd's names.

use std::time::Duration;

use clap::Parser;
use synod_member::syntax;

pub(crate) use synod_console::host_check::host;
pub(crate) use synod_member::member_list::REQUEST_TIMEOUT;
pub(crate) use syntax::is_connectable;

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
    /// Additional host names that local requests to the JSON API may use; * allows all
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
    syntax::interval(text)
}

/// Validates a URL, and normalizes it to `SCHEME://HOST:PORT`. `unix://PATH` and `unixs://PATH`
/// stay as they are.
///
/// # Errors
/// If it lacks one of the three, or has more.
pub fn url(text: &str) -> Result<String, String> {
    syntax::url(text)
}

/// The file that a `unix://` or `unixs://` URL names.
pub(crate) fn socket_path(url: &str) -> Option<&str> {
    syntax::socket_path(url)
}

/// A URL without its scheme.
pub fn address(url: &str) -> &str {
    syntax::address(url)
}

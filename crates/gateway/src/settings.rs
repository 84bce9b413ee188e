//! The settings of one gateway. The flags have etcd's names.

use std::time::Duration;

use clap::Parser;

pub(crate) use crate::member_list::REQUEST_TIMEOUT;
use crate::syntax::{interval, url};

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

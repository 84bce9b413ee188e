//! The settings of one port. In etcd mode, they come from etcd's flags.

use std::time::Duration;

use synod_protocol::Cluster;

/// How long a connection may be idle. By default, an HTTP/2 connection is pinged at this interval,
/// and the client has the same time again to answer.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Selects the requests in which a client's certificate identifies the user. The user name is the
/// common name in the certificate's subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubjectCounts {
    /// In all requests.
    Always,
    /// Only in gRPC requests that don't come from a JSON proxy, as in etcd with
    /// `--client-cert-auth`. `Connection::identity_in` has a special case for certificates without
    /// a common name.
    InGrpc,
    /// In no request.
    Never,
}

/// One address on which a gateway listens, and what it serves there.
#[derive(Debug)]
pub struct ListenConfig {
    /// `HOST:PORT`; `:PORT` for every interface, with IPv4 and IPv6; or a `unix://` or `unixs://`
    /// URL.
    pub address: String,
    /// The cluster configuration. Its settings `protection` and `gateway_tls` determine how clients
    /// connect to this port.
    pub cluster: Cluster,
    /// Whether the port serves only health checks and metrics.
    pub only_health: bool,
    /// The rules for the port's connections.
    pub rules: PortRules,
}

impl ListenConfig {
    /// Configures a port that serves the whole API, with the TLS settings of the cluster file.
    pub fn new(cluster: &Cluster, address: &str) -> ListenConfig {
        ListenConfig {
            address: address.into(),
            cluster: cluster.clone(),
            only_health: false,
            rules: PortRules::default(),
        }
    }
}

/// The rules for a port's connections. The default applies to a gateway with a cluster file.
#[derive(Clone, Debug)]
pub struct PortRules {
    /// When a certificate identifies the user.
    pub subject_counts: SubjectCounts,
    /// Whether the port serves gRPC.
    pub serves_grpc: bool,
    /// Whether the port serves the JSON API.
    pub serves_json: bool,
    /// The only host names that a request may have in `Host`. An empty list, or the entry `*`,
    /// allows all names. gRPC requests over HTTP/2 are exempt.
    pub only_hosts: Vec<String>,
    /// The CORS origins whose web pages may send requests. `*` allows all origins.
    pub origins: Vec<String>,
    /// The interval of HTTP/2 keepalive pings. If this or `ping_timeout` is zero, no pings are
    /// sent.
    pub ping_interval: Duration,
    /// How long a client may take to answer a ping.
    pub ping_timeout: Duration,
    /// The maximum number of concurrent streams on one connection.
    pub max_streams: u32,
    /// The file mode of a Unix socket. If it is `None`, the process's umask determines the mode.
    pub socket_mode: Option<u32>,
}

impl Default for PortRules {
    fn default() -> PortRules {
        PortRules {
            subject_counts: SubjectCounts::Always,
            serves_grpc: true,
            serves_json: true,
            only_hosts: Vec::new(),
            origins: Vec::new(),
            ping_interval: IDLE_TIMEOUT,
            ping_timeout: IDLE_TIMEOUT,
            max_streams: u32::MAX,
            socket_mode: None,
        }
    }
}

//! The per-port settings that come from etcd's flags. They aren't part of [`ListenConfig`], because
//! adding fields to that public type would break its users.

use std::time::Duration;

use crate::server::ListenConfig;

/// How long a connection may be idle. By default, an HTTP/2 connection is pinged at this interval,
/// and the client has the same time again to answer.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Selects the requests in which a client's certificate identifies the user. The user name is the
/// common name in the certificate's subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubjectCounts {
    Always,
    /// Only in gRPC requests that don't come from a JSON proxy, as in etcd with
    /// `--client-cert-auth`. `Connection::identity_in` has a special case for certificates without
    /// a common name.
    InGrpc,
    Never,
}

/// The settings of a port. The default applies to a gateway that is configured by a cluster file.
#[derive(Clone, Debug)]
pub(crate) struct PortRules {
    pub(crate) subject_counts: SubjectCounts,
    pub(crate) serves_grpc: bool,
    pub(crate) serves_json: bool,
    /// The only host names that a request may have in `Host`. An empty list, or the entry `*`,
    /// allows all names. gRPC requests over HTTP/2 are exempt.
    pub(crate) only_hosts: Vec<String>,
    /// The CORS origins whose web pages may send requests. `*` allows all origins.
    pub(crate) origins: Vec<String>,
    /// The interval of HTTP/2 keepalive pings. If this or `ping_timeout` is zero, no pings are
    /// sent.
    pub(crate) ping_interval: Duration,
    pub(crate) ping_timeout: Duration,
    pub(crate) max_streams: u32,
    /// The file mode of a Unix socket. If it is `None`, the process's umask determines the mode.
    pub(crate) socket_mode: Option<u32>,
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

/// The complete configuration of a port.
#[derive(Debug)]
pub(crate) struct PortPlan {
    pub(crate) config: ListenConfig,
    pub(crate) rules: PortRules,
}

impl From<ListenConfig> for PortPlan {
    fn from(config: ListenConfig) -> PortPlan {
        PortPlan { config, rules: PortRules::default() }
    }
}

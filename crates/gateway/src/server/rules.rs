//! What etcd's flags say of one port, beyond the frozen [`ListenConfig`].

use std::time::Duration;

use crate::server::ListenConfig;

/// How long a connection may be idle. With HTTP/2 it gets a ping at this interval, and as long
/// again to answer, unless its port has other rules.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The calls for which the common name of a client's certificate is the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubjectCounts {
    Always,
    /// As in etcd with `--client-cert-auth`.
    InGrpc,
    Never,
}

/// The rules of a port. The default is that of a gateway with a cluster file.
#[derive(Clone, Debug)]
pub(crate) struct PortRules {
    pub(crate) subject_counts: SubjectCounts,
    pub(crate) serves_grpc: bool,
    pub(crate) serves_json: bool,
    /// Unless this is empty, the only hosts that a request may name, except in gRPC.
    pub(crate) only_hosts: Vec<String>,
    /// The origins whose pages may call, or `*`.
    pub(crate) origins: Vec<String>,
    /// If either is zero, clients get no pings.
    pub(crate) ping_interval: Duration,
    pub(crate) ping_timeout: Duration,
    pub(crate) max_streams: u32,
    /// The permissions of its socket file, if they aren't those of this process's other files.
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

/// A port with its rules.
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

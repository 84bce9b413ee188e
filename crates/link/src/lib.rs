//! The connection between two processes, for daemons and clients: name resolution, TLS, the
//! handshake, frames in, and batched writes out.
//!
//! [`synod_protocol::wire`] defines the bytes. Reconnecting, roles and timers are left to the users
//! of this crate.

mod addressee;
mod affiliation;
mod connection;
mod discovery;
mod dns;
mod error;
mod evidence;
mod handshake;
pub mod host;
mod listener;
mod local;
mod memory;
mod outbox;
mod pipe;
mod port;
mod seed;
mod socket;
mod stream;
mod survey;
mod tls;
mod traffic;
mod trial;

pub use addressee::Addressee;
pub use affiliation::Affiliation;
pub use connection::{Frame, FrameReader, Link, Received};
pub use discovery::Scope;
pub use dns::{connect, has_stopped_resolving, lookup_failure};
pub use error::LinkError;
pub use evidence::Evidence;
pub use handshake::{
    Accepted, PendingLink, accept_detached, accept_gateway_socket, accept_gateway_unix_socket, accept_socket,
    fetch_members, send_introduced, send_stop, with_timeout,
};
pub use listener::Listener;
pub use local::{LocalPort, local_learner, over_network};
pub use memory::MemorySocket;
pub use outbox::Outbox;
pub use pipe::Pipe;
pub use port::bind_tcp;
pub use seed::{describe_cluster, describe_cluster_observed, facts_at, members_at, with_lineage};
pub use socket::{Detached, Socket, sockets_of};
pub use stream::{ByteStream, Outgoing, Reader};
pub use survey::{last_call, last_call_for, other_clusters, warn_of_other_clusters};
pub use tls::{
    ALLOW_ANONYMOUS_CLIENTS, ALLOW_FOREIGN_CERTIFICATES, ANY_AUTHORITY_FILE, AdvertisedHosts, CA_FILE,
    CertificateFault, ClientIdentity, CredentialsError, EXPIRY_WARNING_DAYS, ExternalCertificates, GATEWAY,
    MissingHosts, advertised_host_warning, certificate_expiry, certified_name, check_gateway_credentials,
    etcd_client_config, gateway_certificate_fault, gateway_usage_defect, holder, inspect, own_user,
    peer_certificate_fault, refusal_by_own_rules, report_expiry, trust_warning, user_holder, walk_der,
};
pub use traffic::{Traffic, traffic};
pub use trial::{FailedTrial, HttpProbe, RESTART_TEST, is_hung, probe_http, try_handshake};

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
#[doc(hidden)]
pub mod host;
mod listener;
mod local;
mod memory;
mod outbox;
mod pipe;
mod seed;
mod socket;
mod stream;
mod survey;
mod tls;
mod traffic;
mod trial;

#[doc(hidden)]
pub use addressee::Addressee;
#[doc(hidden)]
pub use affiliation::Affiliation;
pub use connection::{Frame, FrameReader, Link, Received};
#[doc(hidden)]
pub use discovery::Scope;
pub use dns::connect;
#[doc(hidden)]
pub use dns::{has_stopped_resolving, lookup_failure};
pub use error::LinkError;
#[doc(hidden)]
pub use evidence::Evidence;
#[doc(hidden)]
pub use handshake::{
    Accepted, accept_detached, accept_gateway_socket, accept_gateway_unix_socket, accept_socket,
    send_introduced,
};
pub use handshake::{PendingLink, call_back, fetch_members, send_greeting, send_stop, with_timeout};
pub use listener::Listener;
#[doc(hidden)]
pub use local::{LocalPort, local_learner, over_network};
#[doc(hidden)]
pub use memory::MemorySocket;
pub use outbox::Outbox;
#[doc(hidden)]
pub use pipe::Pipe;
pub use seed::describe_cluster;
#[doc(hidden)]
pub use seed::{describe_cluster_observed, facts_at, members_at, with_lineage};
#[doc(hidden)]
pub use socket::{Detached, Socket, sockets_of};
pub use stream::Outgoing;
#[doc(hidden)]
pub use stream::{ByteStream, Reader};
#[doc(hidden)]
pub use survey::{last_call, last_call_for, other_clusters, warn_of_other_clusters};
#[doc(hidden)]
pub use tls::{
    ALLOW_ANONYMOUS_CLIENTS, ALLOW_FOREIGN_CERTIFICATES, ANY_AUTHORITY_FILE, AdvertisedHosts,
    CertificateFault, ClientIdentity, EXPIRY_WARNING_DAYS, ExternalCertificates, MissingHosts,
    advertised_host_warning, etcd_client_config, gateway_certificate_fault, gateway_usage_defect,
    peer_certificate_fault, refusal_by_own_rules, report_expiry, trust_warning, walk_der,
};
pub use tls::{
    CA_FILE, CredentialsError, GATEWAY, certificate_expiry, certified_name, check_gateway_credentials,
    holder, inspect, own_user, user_holder,
};
pub use traffic::{received_bytes, sent_bytes};
#[doc(hidden)]
pub use trial::{FailedTrial, HttpProbe, RESTART_TEST, is_hung, probe_http, try_handshake};

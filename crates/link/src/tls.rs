//! Mutual TLS: loads the certificates with which processes authenticate, and starts TLS sessions.
//!
//! A TLS directory contains `ca.pem`, and for each process a file with its certificate and private
//! key, such as `a1.pem`. The stem of that file name (`a1`) is called the *holder*. Clients with
//! full access all share the holder `client`. A member's certificate names its holder and its
//! cluster, but no addresses, so members can move. With these certificates, Synod's processes
//! authenticate each other in both directions, and use TLS 1.3 without session resumption. A
//! gateway also accepts TLS 1.2 from etcd clients.
//!
//! There are two ways to use certificates that Synod didn't generate, such as those of the etcd
//! that it replaces:
//!
//! - The setting `gateway_tls` names a separate directory for a gateway's connections with etcd
//!   clients.
//! - A TLS directory may refer to [`external`] certificates, which name hosts instead of processes.
//!   Their CA file for connections between members is called the *peer trust file*.

/// Implements the rustls verifier methods that check handshake signatures. They delegate to the
/// verifier's field `authority`.
macro_rules! signatures_by_authority {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.authority.verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.authority.verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.authority.supported_verify_schemes()
        }
    };
}

mod advertised;
mod any_member;
mod crypto;
mod der;
mod errors;
mod expiry;
mod external;
mod fields;
mod fuzzing;
mod identity;
pub mod inspect;
mod names;
mod policies;
mod reload;
mod restrictions;
mod stand_in;
mod trust;
mod trust_copy;

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};
use synod_protocol::cluster::{Cluster, Protection};
use synod_protocol::ids::{ClientId, NodeId};
use synod_protocol::input::read_file;

pub use advertised::{AdvertisedHosts, MissingHosts, advertised_host_warning, gateway_usage_defect};
pub(crate) use errors::{Mismatch, UnexpectedName, describe, to_io_error};
pub use expiry::EXPIRY_WARNING_DAYS;
use expiry::Expiry;
pub use external::{ExternalCertificates, etcd_client_config};
use fields::Fields;
pub use fuzzing::walk_der;
pub use identity::ClientIdentity;
use restrictions::ServerAt;
use trust::Trust;

/// The name of the file with the trusted certificate authorities.
pub const CA_FILE: &str = "ca.pem";

/// If the members' TLS directory has a file with this name, certificates from any CA are accepted.
/// TLS then encrypts but doesn't authenticate, like etcd's `--peer-auto-tls`.
pub const ANY_AUTHORITY_FILE: &str = "any-authority";

/// The environment variable that lets the directory `gateway_tls` lack a CA file, so that etcd
/// clients need no certificate.
pub const ALLOW_ANONYMOUS_CLIENTS: &str = "SYNOD_ALLOW_ANONYMOUS_CLIENTS";

/// The environment variable that lets a gateway serve every certificate of the members' external
/// CA, and not only those with this cluster's names.
pub const ALLOW_FOREIGN_CERTIFICATES: &str = "SYNOD_ALLOW_FOREIGN_CERTIFICATES";

/// Whether one of the variables above is on. Any other value keeps the check.
fn is_allowed(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| value == "1" || value == "true")
}

/// The holder of the certificate that gateways present to etcd's clients.
pub const GATEWAY: &str = "gateway";

/// Why a process has no usable certificate.
#[derive(Clone, Debug, thiserror::Error)]
pub struct CredentialsError {
    /// The file that caused the error, if any.
    path: Option<PathBuf>,
    why: String,
    is_external: bool,
    /// The operating system's error, if the file can't be read.
    source: Option<Arc<io::Error>>,
}

impl fmt::Display for CredentialsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.without_advice())?;
        if self.path.is_some() && !self.is_external {
            f.write_str("; create new certificates with `synod admin certificates`")?;
        }
        Ok(())
    }
}

/// Fails if this program has no cryptography provider. The error names no file, because no file is
/// at fault.
fn check_provider() -> Result<(), CredentialsError> {
    crypto::provider().map(drop).map_err(CredentialsError::without_file)
}

impl CredentialsError {
    /// The file and its defect, for a report that has its own remedy.
    fn without_advice(&self) -> String {
        match &self.path {
            Some(path) => format!("{}: {}", path.display(), self.why),
            None => self.why.clone(),
        }
    }

    fn new(path: &Path, why: String) -> CredentialsError {
        CredentialsError { path: Some(path.into()), why, is_external: false, source: None }
    }

    fn without_file(why: String) -> CredentialsError {
        CredentialsError { path: None, why, is_external: false, source: None }
    }

    /// Marks the error as being about a file that Synod didn't generate.
    fn external(self) -> CredentialsError {
        CredentialsError { is_external: true, ..self }
    }

    fn unreadable(path: &Path, error: io::Error) -> CredentialsError {
        let without_source = CredentialsError::new(path, error.to_string());
        CredentialsError { source: Some(error.into()), ..without_source }
    }
}

/// The certificate and key of one process, loaded into rustls configurations.
#[derive(Clone, Debug)]
pub(crate) struct Credentials {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    /// Verifies the certificates of peers.
    verifier: Arc<dyn ClientCertVerifier>,
    source: Arc<Source>,
    /// The earliest expiry among this process's certificate chains and its trusted CAs.
    expiry: Option<Expiry>,
    /// Like `expiry`, but counts a trusted CA only if it is part of this process's own chains.
    own_expiry: Option<Expiry>,
    /// Verifies servers by their host names, if the certificates are external.
    by_host: Option<ServerAt>,
    /// The server's address, if these credentials belong to an outbound connection.
    dialed: Option<String>,
    /// The CAs in effect, if they come from an external peer trust file.
    peer_trust: Option<Arc<Trust>>,
    /// Whether the peer trust file has changed, but the old CAs are still in effect. That is so
    /// while the new file would reject this member's own certificate.
    is_trust_deferred: bool,
    external: Option<Arc<ExternalCertificates>>,
}

/// The file that credentials are loaded from. The module `reload` caches credentials by their
/// source.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    file: PathBuf,
    /// The DNS name that other processes expect in the certificate. `None` for a gateway's
    /// certificate from `gateway_tls`.
    name: Option<String>,
}

impl Source {
    /// The source of `holder`'s credentials, if the cluster's connections are encrypted.
    fn of(cluster: &Cluster, holder: &str) -> Option<Source> {
        let Protection::Tls(directory) = &cluster.protection else { return None };
        Some(Source {
            file: directory.join(format!("{holder}.pem")),
            name: Some(certified_name(holder, &cluster.name)),
        })
    }

    /// The source of the credentials that a gateway presents to etcd clients, if their connections
    /// are encrypted.
    fn of_gateway(cluster: &Cluster) -> Option<Source> {
        match &cluster.gateway_tls {
            Some(directory) => Some(Source { file: directory.join(format!("{GATEWAY}.pem")), name: None }),
            None => Source::of(cluster, GATEWAY),
        }
    }
}

/// The ALPN name of HTTP.
pub(crate) const HTTP: &[u8] = b"http/1.1";

/// The holder of a node's certificate: the name of its file, without the extension.
pub fn holder(node: NodeId) -> String {
    match node {
        NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Learner(_) => node.to_string(),
        NodeId::Client(_) => "client".into(),
    }
}

/// The holder of a user's certificate.
pub fn user_holder(user: &str) -> String {
    format!("{user}.{}", holder(ClientId(0).into()))
}

/// The DNS name in a holder's certificate.
pub fn certified_name(holder: &str, cluster: &str) -> String {
    format!("{holder}.{cluster}.synod.internal")
}

/// The earliest expiry of a process's certificate and of the CAs that the process relies on, in
/// seconds since 1970. `None` if its cluster has no TLS.
///
/// # Errors
/// If the process has no usable certificate.
pub fn certificate_expiry(cluster: &Cluster, node: NodeId) -> Result<Option<u64>, CredentialsError> {
    Ok(credentials(cluster, &holder(node))?
        .and_then(|credentials| credentials.expiry)
        .map(|expiry| expiry.at))
}

/// Like [`certificate_expiry`], but also considers the certificates of the gateway and of the
/// clients that run in this process. Also logs a warning for each of these sets of credentials that
/// expires soon.
pub fn report_expiry(cluster: &Cluster, node: NodeId) -> Option<u64> {
    let beside = [Source::of(cluster, &holder(ClientId(0).into())), Source::of_gateway(cluster)];
    let in_use =
        beside.into_iter().flatten().filter(Source::is_loaded).chain(Source::of(cluster, &holder(node)));
    let ends = in_use.filter_map(|source| source.latest().ok()?.expiry);
    ends.inspect(Expiry::warn_if_near).map(|expiry| expiry.at).min()
}

/// Why a certificate that a process is using needs attention.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CertificateFault {
    /// A certificate in the process's own chain has expired, so new connections fail.
    #[error("{0} has expired")]
    Expired(String),
    /// The files can't be loaded. The process still uses an earlier version of them.
    #[error("a restart would fail: {0}")]
    Unloadable(String),
    /// The files load, but the other side of a new connection would refuse them.
    #[error("new connections would fail: {0}")]
    Refused(String),
    /// The new peer trust file would reject this member's own certificate. The member stays
    /// connected only because it still uses the old file's CAs.
    #[error("a restart would apply the new peer trust file, which doesn't accept this member's certificate")]
    DeferredTrust,
}

/// The problem, if any, with the certificate that `node` presents to other members.
pub fn peer_certificate_fault(cluster: &Cluster, node: NodeId) -> Option<CertificateFault> {
    let source = Source::of(cluster, &holder(node)).filter(Source::is_loaded)?;
    source.fault().or_else(|| {
        // The roles of a single-server cluster have no peer that could refuse them.
        let address = cluster.address(node).filter(|_| cluster.addresses().len() > 1)?;
        let credentials = source.latest().ok()?;
        if credentials.is_trust_deferred {
            return Some(CertificateFault::DeferredTrust);
        }
        credentials.external?.defect_for_peers(address).map(CertificateFault::Refused)
    })
}

/// Explains why a peer with the same TLS settings as `node` would refuse the external certificates
/// of `node`. `None` if it would accept them.
pub fn refusal_by_own_rules(cluster: &Cluster, node: NodeId) -> Option<String> {
    let credentials = Source::of(cluster, &holder(node)).filter(Source::is_loaded)?.latest().ok()?;
    own_refusal(&credentials, cluster.address(node)?)
}

/// Like [`refusal_by_own_rules`], for the `credentials` of the member at `address`.
fn own_refusal(credentials: &Credentials, address: &str) -> Option<String> {
    let external = credentials.external.as_ref()?;
    let refusal = |[file, _]: &[PathBuf; 2], dialed| {
        let error = credentials.verify_peer(&certificates(file).ok()?, dialed, UnixTime::now()).err()?;
        Some(format!("{}: {}", file.display(), describe(&error)))
    };

    // If no CAs are configured, a peer verifies nothing, and so would refuse nothing.
    credentials.by_host.as_ref()?;
    let as_server = refusal(&external.identity, Some(address));
    if as_server.is_some() || !credentials.verifies_callers() {
        return as_server;
    }
    refusal(external.client_identity.as_ref().unwrap_or(&external.identity), None)
}

/// The problem, if any, with a certificate of the gateway that runs in this process.
pub fn gateway_certificate_fault(cluster: &Cluster) -> Option<CertificateFault> {
    let client_port = Source::of_gateway(cluster).filter(Source::is_loaded)?;
    let as_client = Source::of(cluster, &holder(ClientId(0).into()));

    let fault = as_client.into_iter().chain([client_port]).find_map(|source| match source.fault()? {
        // An expired certificate that the cluster itself has issued is reported as unloadable. Such
        // certificates are verified when they are loaded, so a restart would fail. Other
        // certificates load even if they have expired.
        expired @ CertificateFault::Expired(_)
            if source.name.is_some() && source.latest().is_ok_and(|it| it.external.is_none()) =>
        {
            Some(CertificateFault::Unloadable(expired.to_string()))
        }
        fault => Some(fault),
    });
    let refusal =
        || gateway_usage_defect(cluster).or_else(|| Some(advertised::lost_hosts(cluster)?.to_string()));
    fault.or_else(|| refusal().map(CertificateFault::Refused))
}

/// A warning, if a process still trusts CAs that have been removed from its peer trust file.
pub fn trust_warning(cluster: &Cluster, node: NodeId) -> Option<String> {
    credentials(cluster, &holder(node)).ok()??.trust_warning()
}

/// Checks both certificates of a gateway: the one with which it connects to the cluster, and the
/// one that it presents to etcd clients.
///
/// # Errors
/// If a required certificate is missing or unusable.
pub fn check_gateway_credentials(cluster: &Cluster) -> Result<(), CredentialsError> {
    credentials(cluster, &holder(ClientId(0).into()))?;
    gateway_credentials(cluster).map(drop)
}

/// The current credentials of `holder`, if the cluster's connections are encrypted.
pub(crate) fn credentials(cluster: &Cluster, holder: &str) -> Result<Option<Credentials>, CredentialsError> {
    Source::of(cluster, holder).as_ref().map(latest).transpose()
}

/// The credentials that a gateway presents to etcd's clients, if their connections are encrypted.
pub(crate) fn gateway_credentials(cluster: &Cluster) -> Result<Option<Credentials>, CredentialsError> {
    Source::of_gateway(cluster).as_ref().map(latest).transpose()
}

fn latest(source: &Source) -> Result<Credentials, CredentialsError> {
    check_provider()?;
    source.latest()
}

/// Loads the certificate and key in `file`. `authority` is the CA file. Without it, clients need no
/// certificate.
///
/// If `name` is given, the certificate must pass verification, and must be for that DNS name. A
/// user's certificate is accepted too. Its DNS name has the user in front, as in
/// `ann.client.prod.synod.internal`.
fn load(file: &Path, authority: Option<&Path>, name: Option<&str>) -> Result<Credentials, CredentialsError> {
    let refuse = CredentialsError::new;
    let own = |error: rustls::Error| refuse(file, describe(&error));
    let all_algorithms = crypto::provider().map_err(|why| refuse(file, why))?;
    let provider = crypto::fastest_of(&all_algorithms);
    let trust = authority.map(|authority| Trust::read(authority, &provider)).transpose()?;
    let accepts_any = name.is_some() && file.with_file_name(ANY_AUTHORITY_FILE).exists();
    let trust = trust.map(|trust| trust.accepting_any(accepts_any));

    let chain = certificates(file)?;
    let key = PrivateKeyDer::from_pem_slice(
        &read_file(file).map_err(|error| CredentialsError::unreadable(file, error))?,
    )
    .map_err(|_| refuse(file, "the file contains a certificate, but no private key".into()))?;
    let mode = fs::metadata(file).map(|metadata| metadata.permissions().mode()).unwrap_or_default();
    if mode & 0o007 != 0 {
        let why =
            format!("every user of this host can read the private key (run `chmod 600 {}`)", file.display());
        return Err(refuse(file, why));
    }

    let tls13 = [&TLS13];
    let verifier: Arc<dyn ClientCertVerifier> = match &trust {
        Some(trust) => trust.clone(),
        None => WebPkiClientVerifier::no_client_auth(),
    };

    // Fail here if peers would refuse the certificate, because this side can give a clearer error.
    let is_valid_for = |name: &str| has_name(&chain[0], name) || user_under(&chain[0], name).is_some();
    if let Some(name) = name.filter(|name| !is_valid_for(name)) {
        return Err(refuse(file, format!("the file isn't the certificate of {name}")));
    }
    if name.is_some() {
        verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).map_err(own)?;
    }

    let trusted = trust.as_deref().map_or(&[][..], Trust::certificates);
    let of_authorities = authority.and_then(|authority| Expiry::of_authorities(authority, trusted));
    let own_expiry = Expiry::of_chain(file, &chain, trusted);
    let expiry = own_expiry.clone().into_iter().chain(of_authorities).min();
    let identity = stand_in::certified_key(chain, key, &provider).map_err(own)?;

    // Some etcd clients support only TLS 1.2, or only the NIST curves.
    let is_gateway = file.file_stem() == Some(GATEWAY.as_ref());
    let server_provider = if is_gateway { all_algorithms } else { Arc::clone(&provider) };
    let mut server = ServerConfig::builder_with_provider(server_provider)
        .with_protocol_versions(if is_gateway { rustls::ALL_VERSIONS } else { &tls13 })
        .map_err(own)?
        .with_client_cert_verifier(Arc::clone(&verifier))
        .with_cert_resolver(identity.clone());
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    // Synod's own processes send no ALPN name.
    server.alpn_protocols = vec![HTTP.into()];
    if is_gateway {
        server.alpn_protocols.insert(0, b"h2".into());
    }

    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&tls13)
        .map_err(own)?
        .with_root_certificates(RootCertStore::empty())
        .with_client_cert_resolver(identity);
    if let Some(trust) = trust {
        client.dangerous().set_certificate_verifier(trust);
    }
    client.resumption = Resumption::disabled();

    let source = Arc::new(Source { file: file.into(), name: name.map(Into::into) });
    Ok(Credentials {
        client: Arc::new(client),
        server: Arc::new(server),
        verifier,
        source,
        expiry,
        own_expiry,
        by_host: None,
        dialed: None,
        peer_trust: None,
        is_trust_deferred: false,
        external: None,
    })
}

/// Reads the PEM certificates in a file. Fails if there are none.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let refuse = |why: String| CredentialsError::new(path, why);
    let text = read_file(path).map_err(|error| CredentialsError::unreadable(path, error))?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let all = all.map_err(|error| refuse(error.to_string()))?;
    if all.is_empty() { Err(refuse("the file contains no certificate".into())) } else { Ok(all) }
}

/// The user named in the certificate that clients with this cluster file present. `None` if the
/// certificate names no user, in which case those clients have full access.
///
/// # Errors
/// If the client certificate can't be read.
pub fn own_user(cluster: &Cluster) -> Result<Option<String>, CredentialsError> {
    let Protection::Tls(directory) = &cluster.protection else { return Ok(None) };
    if ExternalCertificates::read(directory)?.is_some() {
        return Ok(None);
    }
    let chain = certificates(&directory.join(holder(ClientId(0).into())).with_extension("pem"))?;
    Ok(user(&chain[0], &cluster.name))
}

/// The name of the cluster whose client certificate is in `directory`.
pub(crate) fn cluster_name(directory: &Path) -> Result<String, CredentialsError> {
    check_provider()?;
    // External certificates name no cluster, so any name will do.
    if ExternalCertificates::read(directory)?.is_some() {
        return Ok("any".into());
    }

    let path = directory.join(holder(ClientId(0).into())).with_extension("pem");
    let chain = certificates(&path)?;
    let name = |name: &str| {
        let labels = format!(".{}", name.strip_suffix(".synod.internal")?);
        Some(labels.rsplit_once(".client.")?.1.to_string())
    };
    let found = dns_names(&chain[0]).into_iter().find_map(name);
    found.ok_or_else(|| CredentialsError::new(&path, "the file isn't a client certificate".into()))
}

/// The user that a certificate names. `None` if it names no user. An example is the cluster's
/// `client.pem`, which has full access.
pub(crate) fn user(certificate: &CertificateDer<'_>, cluster: &str) -> Option<String> {
    user_under(certificate, &certified_name(&holder(ClientId(0).into()), cluster))
}

fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    Fields::of(certificate)?.common_name
}

fn dns_names(certificate: &[u8]) -> Vec<&str> {
    Fields::of(certificate).map(|fields| fields.names.valid_dns().collect()).unwrap_or_default()
}

/// If the certificate has a DNS name that consists of a user, a dot and `name`, returns the user.
fn user_under(certificate: &CertificateDer<'_>, name: &str) -> Option<String> {
    // DNS names are case-insensitive.
    let suffix = name.to_lowercase();
    let user = |name: &str| Some(name.to_lowercase().strip_suffix(&suffix)?.strip_suffix('.')?.to_string());
    dns_names(certificate).into_iter().find_map(user)
}

/// Whether a certificate is valid for this DNS name or IP address.
pub(crate) fn has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    Fields::of(certificate).is_some_and(|fields| fields.names.cover(name))
}

impl Credentials {
    /// Whether the certificates are external, and so name hosts instead of processes.
    pub(crate) fn is_external(&self) -> bool {
        self.external.is_some()
    }

    fn trust_warning(&self) -> Option<String> {
        let file = self.external.as_ref()?.authority.as_ref()?.display();
        self.is_trust_deferred.then(|| {
            format!(
                "the old CA is still trusted, because the new peer trust file {file} doesn't accept this member's own \
                 certificate. It takes effect when the certificate is replaced, or at the next restart"
            )
        })
    }

    /// Verifies the peer's chain as a handshake would. If this process dialed the peer, `dialed` is
    /// the peer's address. In that case an external certificate is verified as a server
    /// certificate, because it may not be valid as a client certificate.
    fn verify_peer(
        &self,
        chain: &[CertificateDer<'_>],
        dialed: Option<&str>,
        time: UnixTime,
    ) -> Result<(), rustls::Error> {
        let (own, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        match self.by_host.as_ref().zip(dialed) {
            Some((verifier, address)) => verifier.at(address).verify(own, intermediates, time).map(drop),
            None => self.verifier.verify_client_cert(own, intermediates, time).map(drop),
        }
    }

    /// Whether inbound connections must present a certificate.
    pub(crate) fn verifies_callers(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    /// Checks whether a peer with this verified external certificate may connect as the node
    /// `from`. Normally the certificate must name that member's host, or any member's host if
    /// `from` is a client.
    ///
    /// Returns `None` if the peer may not connect. Otherwise returns the members whose hosts
    /// matched. The list is empty if the settings don't require the certificate to name a host.
    pub(crate) fn peers_rights(
        &self,
        certificate: &CertificateDer<'_>,
        cluster: &Cluster,
        from: NodeId,
    ) -> Option<Vec<NodeId>> {
        if !self.external.as_ref()?.must_name_host(certificate) {
            return Some(Vec::new());
        }
        Some(restrictions::nodes_named(certificate, cluster, from)).filter(|named| !named.is_empty())
    }

    /// Starts a TLS session as the client. The server is at `address`, and `name` is the DNS name
    /// of its holder (see `certified_name`).
    pub(crate) fn client_session(
        &self,
        name: String,
        address: &str,
    ) -> io::Result<(Connection, Credentials)> {
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let mut config = Arc::clone(&self.client);
        if let Some(verifier) = &self.by_host {
            Arc::make_mut(&mut config).dangerous().set_certificate_verifier(Arc::new(verifier.at(address)));
        }

        let session = ClientConnection::new(config, name);
        session
            .map(|session| (session.into(), Credentials { dialed: Some(address.into()), ..self.clone() }))
            .map_err(|error| io::Error::other(describe(&error)))
    }

    /// Starts a TLS session as the client, with whichever member of the cluster answers.
    pub(crate) fn session_with_any_member(
        &self,
        cluster: &str,
        address: &str,
    ) -> io::Result<(Connection, Credentials)> {
        let mut config = ClientConfig::clone(&self.client);
        let verifier = any_member::AnyMember::new(Arc::clone(&self.verifier), &certified_name("", cluster));
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        Credentials { client: Arc::new(config), ..self.clone() }
            .client_session(certified_name("any", cluster), address)
    }

    /// Starts a TLS session as the server.
    pub(crate) fn server_session(&self) -> io::Result<(Connection, Credentials)> {
        let session = ServerConnection::new(Arc::clone(&self.server));
        session
            .map(|session| (session.into(), self.clone()))
            .map_err(|error| io::Error::other(describe(&error)))
    }
}

#[cfg(test)]
mod tests;

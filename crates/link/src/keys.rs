//! Certificates: with one, a process proves its name.
//!
//! A directory has `ca.pem`, and for each process a file with its certificate and its key, such as
//! `a1.pem`. All clients have one name. A certificate has no addresses in it, so processes can
//! move. Both sides of a connection must have one: TLS 1.3, which each connection begins anew.
//!
//! For etcd's clients, a gateway may have certificates of another authority: those that an etcd
//! had.

pub mod examine;
mod latest;

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};
use synod_protocol::cluster::{Cluster, Protection};
use synod_protocol::ids::{ClientId, NodeId};
use synod_protocol::rights::Actor;
use webpki::EndEntityCert;
use x509_cert::Certificate;
use x509_cert::der::Decode;

use crate::stream::in_words;
use latest::Source;

/// The file of the authorities that processes believe.
pub const AUTHORITY: &str = "ca.pem";

/// Whose certificate gateways show to etcd's clients.
pub const GATEWAY: &str = "gateway";

/// Why there is no certificate that works.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}: {why}; `synod admin certificates` makes new ones", path.display())]
pub struct KeysError {
    path: PathBuf,
    why: String,
    /// The system's error, if the file can't be read.
    source: Option<Arc<io::Error>>,
}

impl KeysError {
    fn unread(path: &Path, error: io::Error) -> KeysError {
        KeysError { path: path.into(), why: error.to_string(), source: Some(error.into()) }
    }
}

/// The certificate and key of one process, ready to be used.
#[derive(Clone, Debug)]
pub(crate) struct Keys {
    calls: Arc<ClientConfig>,
    answers: Arc<ServerConfig>,
    /// Judges the certificates of others.
    verifier: Arc<dyn ClientCertVerifier>,
    source: Arc<Source>,
    /// When other processes will refuse the certificate, if they ask for it.
    end: Option<UnixTime>,
}

/// How somebody who speaks HTTP names it.
pub(crate) const HTTP: &[u8] = b"http/1.1";

/// Who a certificate is for: the name of its file, without the extension.
pub fn holder(node: NodeId) -> String {
    match node {
        NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Learner(_) => node.to_string(),
        NodeId::Client(_) => "client".into(),
    }
}

/// Who a user's certificate is for.
pub fn user_holder(user: &str) -> String {
    format!("{user}.{}", holder(ClientId(0).into()))
}

/// The name in a certificate.
pub fn certified_name(holder: &str, cluster: &str) -> String {
    format!("{holder}.{cluster}.synod.internal")
}

/// Until when a process has a certificate that works, in seconds since 1970; nothing if its cluster
/// needs none.
///
/// # Errors
/// If it has none.
pub fn certified_until(cluster: &Cluster, node: NodeId) -> Result<Option<u64>, KeysError> {
    Ok(keys(cluster, &holder(node))?.and_then(|keys| keys.end).map(|end| end.as_secs()))
}

/// Checks the certificates of a gateway: the one for the cluster, and the one for etcd's clients.
///
/// # Errors
/// If it needs one that is missing or doesn't work.
pub fn check_gateway_keys(cluster: &Cluster) -> Result<(), KeysError> {
    keys(cluster, &holder(ClientId(0).into()))?;
    gateway_keys(cluster).map(drop)
}

/// The keys that `holder` uses now, if the cluster's connections are encrypted.
pub(crate) fn keys(cluster: &Cluster, holder: &str) -> Result<Option<Keys>, KeysError> {
    let Protection::Tls(directory) = &cluster.protection else { return Ok(None) };
    latest(directory, holder, Some(&certified_name(holder, &cluster.name))).map(Some)
}

/// What a gateway shows to etcd's clients, if their connections are encrypted.
pub(crate) fn gateway_keys(cluster: &Cluster) -> Result<Option<Keys>, KeysError> {
    match &cluster.gateway_tls {
        Some(directory) => latest(directory, GATEWAY, None).map(Some),
        None => keys(cluster, GATEWAY),
    }
}

/// The latest keys of `holder` that work. Without a `name`, other processes don't ask for them.
fn latest(directory: &Path, holder: &str, name: Option<&str>) -> Result<Keys, KeysError> {
    Source { file: directory.join(format!("{holder}.pem")), name: name.map(Into::into) }.latest()
}

/// Without an authority, callers need no certificate.
fn load(file: &Path, authority: Option<&Path>, name: Option<&str>) -> Result<Keys, KeysError> {
    let refuse = |path: &Path, why: String| KeysError { path: path.into(), why, source: None };
    let own = |error: rustls::Error| refuse(file, in_words(&error));
    let mut roots = RootCertStore::empty();
    if let Some(authority) = authority {
        for certificate in certificates(authority)? {
            roots.add(certificate).map_err(|error| refuse(authority, in_words(&error)))?;
        }
    }
    let chain = certificates(file)?;
    let key = PrivateKeyDer::from_pem_slice(&fs::read(file).map_err(|error| KeysError::unread(file, error))?)
        .map_err(|_| refuse(file, "it has no private key beside the certificate".into()))?;
    let mode = fs::metadata(file).map(|metadata| metadata.permissions().mode()).unwrap_or_default();
    if mode & 0o007 != 0 {
        let why =
            format!("every user of this host can read its key; protect it (chmod 600 {})", file.display());
        return Err(refuse(file, why));
    }
    let provider = Arc::new(provider());
    let (roots, tls13) = (Arc::new(roots), [&TLS13]);
    let verifier = match authority {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(authority) => {
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|error| refuse(authority, error.to_string()))?
        }
    };
    // What others would refuse is better said here.
    let is_its = |name: &str| proves(&chain[0], name) || user_under(&chain[0], name).is_some();
    if let Some(name) = name.filter(|name| !is_its(name)) {
        return Err(refuse(file, format!("it isn't the certificate of {name}")));
    }
    let end = name.map(|_| end(&*verifier, &chain)).transpose().map_err(own)?;
    // Some of etcd's clients know only TLS 1.2, or only NIST's curves.
    let is_gateway = file.file_stem() == Some(GATEWAY.as_ref());
    let ways = if is_gateway { Arc::new(aws_lc_rs::default_provider()) } else { Arc::clone(&provider) };
    let mut answers = ServerConfig::builder_with_provider(ways)
        .with_protocol_versions(if is_gateway { rustls::ALL_VERSIONS } else { &tls13 })
        .map_err(own)?
        .with_client_cert_verifier(Arc::clone(&verifier))
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(own)?;
    answers.send_tls13_tickets = 0;
    answers.session_storage = Arc::new(NoServerSessionStorage {});
    // Our own processes name no protocol.
    answers.alpn_protocols = vec![HTTP.into()];
    if is_gateway {
        answers.alpn_protocols.insert(0, b"h2".into());
    }
    let mut calls = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&tls13)
        .map_err(own)?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(own)?;
    calls.resumption = Resumption::disabled();
    let source = Arc::new(Source { file: file.into(), name: name.map(Into::into) });
    Ok(Keys { calls: Arc::new(calls), answers: Arc::new(answers), verifier, source, end })
}

/// The first moment at which others will refuse a certificate. Fails if they do now.
fn end(others: &dyn ClientCertVerifier, chain: &[CertificateDer<'_>]) -> Result<UnixTime, rustls::Error> {
    let at = |time| others.verify_client_cert(&chain[0], &chain[1..], time).map(drop);
    at(UnixTime::now())?;
    // Certificates last no hundred years.
    let later =
        |seconds| UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + seconds));
    let (mut good, mut bad) = (0, 100 * 365 * 24 * 60 * 60);
    while bad - good > 1 {
        let middle = (good + bad) / 2;
        *if at(later(middle)).is_ok() { &mut good } else { &mut bad } = middle;
    }
    Ok(later(bad))
}

/// The certificates in a file: at least one.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, KeysError> {
    let refuse = |why: String| KeysError { path: path.into(), why, source: None };
    let text = fs::read(path).map_err(|error| KeysError::unread(path, error))?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let all = all.map_err(|error| refuse(error.to_string()))?;
    if all.is_empty() { Err(refuse("it has no certificate".into())) } else { Ok(all) }
}

/// How connections are encrypted. rustls would also agree to slower ways.
fn provider() -> CryptoProvider {
    CryptoProvider {
        kx_groups: vec![aws_lc_rs::kx_group::X25519MLKEM768, aws_lc_rs::kx_group::X25519],
        cipher_suites: vec![
            aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256,
            aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384,
            aws_lc_rs::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        ..aws_lc_rs::default_provider()
    }
}

/// The user whose certificate clients with this cluster file have. Without one, they may do
/// everything.
///
/// # Errors
/// If they have no certificate.
pub fn own_user(cluster: &Cluster) -> Result<Option<String>, KeysError> {
    let Protection::Tls(directory) = &cluster.protection else { return Ok(None) };
    let chain = certificates(&directory.join(holder(ClientId(0).into())).with_extension("pem"))?;
    Ok(user(&chain[0], &cluster.name))
}

/// The user whose certificate this is. The cluster's own certificate for clients has no user: it
/// may do everything.
pub(crate) fn user(certificate: &CertificateDer<'_>, cluster: &str) -> Option<String> {
    user_under(certificate, &certified_name(&holder(ClientId(0).into()), cluster))
}

/// For whom a caller of a gateway acts who has this certificate. Those of an etcd name a user as
/// their subject.
pub(crate) fn caller(certificate: &CertificateDer<'_>, cluster: &Cluster) -> Option<Actor> {
    if let Some(user) = user(certificate, &cluster.name) {
        return Some(Actor::User(user));
    }
    cluster.gateway_tls.as_ref()?;
    let parsed = Certificate::from_der(certificate).ok()?;
    let name = parsed.tbs_certificate().subject().common_name().ok()??;
    Some(Actor::Login { user: name.value().into(), since: None })
}

/// What stands in the certificate's name before this one.
fn user_under(certificate: &CertificateDer<'_>, name: &str) -> Option<String> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    // These names are the same in capitals.
    let its = name.to_lowercase();
    let user = |name: &str| Some(name.to_lowercase().strip_suffix(&its)?.strip_suffix('.')?.to_string());
    parsed.valid_dns_names().find_map(user)
}

/// Whether a certificate has this name.
pub(crate) fn proves(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    let name = ServerName::try_from(name);
    parsed.is_ok_and(|parsed| name.is_ok_and(|name| verify_server_name(&parsed, &name).is_ok()))
}

impl Keys {
    /// Begins a call to the process with this certified name.
    pub(crate) fn call(&self, name: String) -> io::Result<(Connection, Keys)> {
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let call = ClientConnection::new(Arc::clone(&self.calls), name);
        call.map(|call| (call.into(), self.clone())).map_err(|error| io::Error::other(in_words(&error)))
    }

    /// Begins the answer to a call.
    pub(crate) fn answer(&self) -> io::Result<(Connection, Keys)> {
        let answer = ServerConnection::new(Arc::clone(&self.answers));
        answer.map(|answer| (answer.into(), self.clone())).map_err(|error| io::Error::other(in_words(&error)))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    /// Whom a gateway takes for the holder of a certificate with this subject and this name.
    fn caller_with(subject: &str, name: &str, is_etcds: bool) -> Option<Actor> {
        let mut params = CertificateParams::new([name.to_string()]).unwrap();
        params.distinguished_name = Default::default();
        params.distinguished_name.push(DnType::CommonName, subject);
        let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let mut cluster = Cluster::parse(
            "name = \"test\"\n[[acceptors]]\nid = 1\naddress = \"127.0.0.1:1\"\n[[proposers]]\nid = 1\naddress = \"127.0.0.1:2\"\n\
             [[learners]]\nid = 1\naddress = \"127.0.0.1:3\"\n",
            &[],
        )
        .unwrap();
        cluster.gateway_tls = is_etcds.then(PathBuf::new);
        caller(made.der(), &cluster)
    }

    #[test]
    fn a_certificates_subject_is_a_user_only_where_those_of_an_etcd_are_believed() {
        let (own, etcds) = ("app.client.test.synod.internal", "example.com");
        let app = Some(Actor::User("app".into()));
        let ann = Some(Actor::Login { user: "ann".into(), since: None });
        for (name, is_etcds, expected) in [
            (own, false, &app),
            (own, true, &app),
            (etcds, false, &None),
            (etcds, true, &ann),
            ("client.test.synod.internal", false, &None),
            ("app.client.other.synod.internal", false, &None),
        ] {
            assert_eq!(&caller_with("ann", name, is_etcds), expected, "{name}, {is_etcds}");
        }
    }
}

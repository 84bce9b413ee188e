//! External certificates: certificates that an operator created for etcd, and passes with etcd's
//! flags.
//!
//! A TLS directory that contains `external.toml` has no certificates of its own, and refers to
//! external ones instead. They name hosts instead of processes, so one certificate serves all roles
//! of a host, and also the `synod` command on that host.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, CipherSuite, ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion,
};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::expiry::Expiry;
use super::fields::{Fields, Side};
use super::restrictions::{RestrictedClients, Restrictions, ServerAt, host_of, revoked_serials};
use super::stand_in::certified_key;
use super::trust::{Trust, check_validity};
use super::{Credentials, CredentialsError, HTTP, Source, certificates, crypto, describe, has_name};

/// The content of `external.toml`. Paths are absolute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExternalCertificates {
    /// The certificate file and the private key file.
    pub identity: [PathBuf; 2],
    /// The certificate and key files for outbound connections, if they differ from `identity`.
    pub client_identity: Option<[PathBuf; 2]>,
    /// The file of trusted CAs. Without it, inbound connections need no certificate.
    pub authority: Option<PathBuf>,
    /// The files and directories of the system's CAs. If `authority` is unset, these CAs verify the
    /// hosts that this process dials, but never an inbound connection. Release 0.1.3 rejects a file
    /// that has this field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub system_authorities: Vec<PathBuf>,
    /// The file of a certificate revocation list (CRL).
    pub revoked: Option<PathBuf>,
    /// If this isn't empty, the peer's certificate must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// If this isn't empty, the peer's certificate must name one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// If this isn't empty, TLS 1.2 may use only these cipher suites. As in Go, the suites of TLS
    /// 1.3 aren't configurable.
    pub cipher_suites: Vec<String>,
    /// Whether TLS 1.2 is refused.
    pub refuses_tls12: bool,
    /// Whether TLS 1.3 is refused.
    pub refuses_tls13: bool,
    /// Whether to accept an inbound connection as a member's without checking the hosts in its
    /// certificate (`--peer-skip-client-san-verification`). Release 0.1.2 rejects a file that has
    /// this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_callers_hosts: bool,
}

/// Explains why clients refuse the certificate in `file`, if it isn't meant for a server.
pub(super) fn usage_defect(file: &Path) -> Option<String> {
    let defect = Fields::of(&certificates(file).ok()?[0])?.missing_purpose(Side::Server)?;
    Some(format!("the certificate {} {defect}", file.display()))
}

impl ExternalCertificates {
    /// The name of the file.
    pub const FILE: &str = "external.toml";

    /// Serializes the settings as TOML. `None` if a path isn't UTF-8.
    pub fn text(&self) -> Option<String> {
        toml::to_string(self).ok()
    }

    /// Whether this is the name of a cipher suite, supported or not.
    pub fn is_cipher_suite(name: &str) -> bool {
        // rustls has no names for the suites that it would never support.
        let is_obsolete = name.starts_with("TLS_") && (name.contains("_RC4_") || name.contains("_3DES_"));
        is_obsolete || (0..=u16::MAX).any(|number| has_go_name(number.into(), name))
    }

    /// Reads `external.toml` in `directory`, if it exists.
    pub(super) fn read(directory: &Path) -> Result<Option<ExternalCertificates>, CredentialsError> {
        let path = directory.join(ExternalCertificates::FILE);
        match fs::read_to_string(&path) {
            Ok(text) => {
                toml::from_str(&text).map(Some).map_err(|why| CredentialsError::new(&path, why.to_string()))
            }
            Err(error) if error.kind() == ErrorKind::NotFound || !path.exists() => Ok(None),
            Err(error) => Err(CredentialsError::unreadable(&path, error)),
        }
    }

    /// Whether the certificate `caller` of an inbound connection must name a member's host. That
    /// check keeps out etcd clients whose certificates come from the same CA. It is skipped in two
    /// cases:
    ///
    /// - `skips_callers_hosts` is set.
    /// - The certificate names no host at all, and `allowed_common_names` is set. That list already
    ///   keeps out clients, and etcd accepts such a certificate.
    pub(super) fn must_name_host(&self, caller: &CertificateDer<'_>) -> bool {
        !self.skips_callers_hosts
            && (self.allowed_common_names.is_empty()
                || Fields::of(caller).is_none_or(|it| it.names.has_hosts()))
    }

    /// Explains why peers would reject the certificates of the member at `address`. `None` if no
    /// defect is found. A peer's CAs and clock may differ from this member's, so defects that
    /// depend on them aren't reported.
    pub fn defect_for_peers(&self, address: &str) -> Option<String> {
        let trust = Trust::read(self.authority.as_ref()?, &*crypto::provider().ok()?).ok()?;
        let host = host_of(address);
        self.own_certificates().into_iter().find_map(|(file, side)| {
            let chain = certificates(file).ok()?;
            let why = match trust.verify(&chain[0], &chain[1..], side, UnixTime::now()) {
                Err(error @ rustls::Error::InvalidCertificate(CertificateError::Other(_))) => describe(&error),
                // Check the host only if there is a separate client certificate. If the server
                // certificate lacks the host, the peers that dial this member report that
                // themselves.
                _ if *file != self.identity[0] && self.must_name_host(&chain[0]) && !has_name(&chain[0], host) => format!(
                    "the certificate doesn't name the host {host}, so peers can't distinguish it from a client's \
                     certificate. Add that name, or start all members with --peer-cert-allowed-cn (if \
                     the certificate names no host) or --peer-skip-client-san-verification"
                ),
                Ok(()) | Err(_) => return None,
            };
            Some(format!("{}: {why}", file.display()))
        })
    }

    /// Loads the files as a gateway would, without using them.
    ///
    /// # Errors
    /// If a file is unusable, or the certificate isn't currently valid.
    pub fn check_as_gateway(&self) -> Result<(), CredentialsError> {
        // An empty path means that the certificate will be generated at startup, so only the other
        // files can be checked.
        let checked = if self.identity[0].as_os_str().is_empty() {
            self.check_without_identity()
        } else {
            self.trial_load(None).and_then(|_| self.check_dates())
        };
        checked.map_err(CredentialsError::external)
    }

    /// Loads the files as the member at `address` would. Returns the reason why peers would refuse
    /// the member, if there is one.
    ///
    /// # Errors
    /// If a file is unusable.
    pub fn check_as_peer(&self, address: &str) -> Result<Option<String>, CredentialsError> {
        let credentials = self.trial_load(Some(address.into())).map_err(CredentialsError::external)?;
        if let Err(error) = self.check_dates() {
            return Ok(Some(error.external().to_string()));
        }

        let file = self.identity[0].display();
        let chain = certificates(&self.identity[0])?;
        if !has_name(&chain[0], host_of(address)) {
            return Ok(Some(format!("{file}: the certificate doesn't name the host {}", host_of(address))));
        }

        // Only warn, because the peers may have different trust files and flags.
        if let Err(error) = credentials.verify_peer(&chain, Some(address), UnixTime::now()) {
            warn!(%file, why = %describe(&error), "a peer with this member's settings would refuse this member's certificate");
        }
        Ok(self.defect_for_peers(address))
    }

    /// Explains why clients refuse the gateway's certificate, if it isn't meant for a server.
    pub fn usage_defect(&self) -> Option<String> {
        usage_defect(&self.identity[0])
    }

    /// Explains why a peer with these settings would refuse the member at `address` that has them
    /// too. `None` if it would accept the member, or if the files can't be loaded.
    pub fn refusal_by_own_rules(&self, address: &str) -> Option<String> {
        super::own_refusal(&self.trial_load(Some(address.into())).ok()?, address)
    }

    fn trial_load(&self, name: Option<String>) -> Result<Credentials, CredentialsError> {
        let credentials = self.load(Source { file: PathBuf::new(), name }, None)?;
        credentials.expiry.iter().for_each(Expiry::warn_if_near);
        Ok(credentials)
    }

    fn check_without_identity(&self) -> Result<(), CredentialsError> {
        let (provider, _) = self.algorithms().map_err(CredentialsError::without_file)?;
        let Some(authority) = &self.authority else { return Ok(()) };
        self.verifiers(Trust::read(authority, &provider)?.into()).map(drop)
    }

    pub(super) fn check_dates(&self) -> Result<(), CredentialsError> {
        for (file, _) in self.own_certificates() {
            if let Some(fields) = Fields::of(&certificates(file)?[0]) {
                check_validity(&fields, UnixTime::now())
                    .map_err(|error| CredentialsError::new(file, describe(&error)))?;
            }
        }
        Ok(())
    }

    /// The certificate files that this process presents as a server and as a client.
    fn own_certificates(&self) -> [(&Path, Side); 2] {
        let as_caller = self.client_identity.as_ref().unwrap_or(&self.identity);
        [(&self.identity[0], Side::Server), (&as_caller[0], Side::Client)]
    }

    /// Whether switching from the `old` CAs to the `new` ones would lock this member out. That is
    /// so if `old` accepts one of the member's own certificates, and `new` refuses it.
    fn is_locked_out(&self, old: &Trust, new: &Trust) -> bool {
        self.own_certificates().into_iter().any(|(file, side)| {
            let Ok(chain) = certificates(file) else { return false };
            let accepts = |trust: &Trust| trust.verify(&chain[0], &chain[1..], side, UnixTime::now()).is_ok();
            accepts(old) && !accepts(new)
        })
    }

    /// All files that these settings refer to.
    pub(super) fn files(&self) -> impl Iterator<Item = &Path> {
        let identities = self.identity.iter().chain(self.client_identity.iter().flatten());
        let system = self.system_authorities.iter().filter(|place| place.exists());
        identities.chain(&self.authority).chain(&self.revoked).chain(system).map(PathBuf::as_path)
    }

    /// Loads the files into credentials. `previous` holds the CAs that were trusted so far. They
    /// stay in effect if the current trust file would lock this member out (see `is_locked_out`).
    pub(super) fn load(
        &self,
        source: Source,
        previous: Option<Arc<Trust>>,
    ) -> Result<Credentials, CredentialsError> {
        let refuse = |why: String| CredentialsError::new(&self.identity[0], why);
        let (provider, versions) = self.algorithms().map_err(refuse)?;

        // `Source::name` is `None` only for the certificate that a gateway presents to etcd
        // clients.
        let is_gateway = source.name.is_none();
        let trust = match &self.authority {
            Some(authority) => Some(Trust::read(authority, &provider)?),
            None if is_gateway => None,
            None => Some(Trust::of_system(&self.system_authorities, &provider).ok_or_else(|| {
                refuse(
                    "members need a CA to verify each other, and the system's trust store is empty: set \
                     --peer-trusted-ca-file"
                        .into(),
                )
            })?),
        };

        let kept = previous.filter(|old| trust.as_ref().is_some_and(|new| self.is_locked_out(old, new)));
        let is_trust_deferred = kept.is_some();
        let trust = kept.or(trust.map(Arc::new));

        let trusted = trust.as_deref().map_or(&[][..], Trust::certificates);
        let own_expiry = self.own_expiry(trusted)?;
        // Without a trust file, don't track the expiry of all the system's CAs. Only those in this
        // process's own chains matter, and `own_expiry` covers them.
        let of_authorities = self.authority.as_ref().and_then(|file| Expiry::of_authorities(file, trusted));
        let expiry = own_expiry.clone().into_iter().chain(of_authorities).min();

        let (clients, by_host) = trust.clone().map(|trust| self.verifiers(trust)).transpose()?.unzip();
        let verifier = match clients {
            Some(clients) if self.authority.is_some() => clients,
            // Anybody can get a certificate from one of the system's CAs, so those CAs must not be
            // used to authenticate inbound connections.
            Some(_) | None => WebPkiClientVerifier::no_client_auth(),
        };

        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .map_err(|error| refuse(describe(&error)))?
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_cert_resolver(identity(&self.identity, &provider)?);
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.alpn_protocols = if is_gateway { vec![b"h2".into(), HTTP.into()] } else { vec![HTTP.into()] };

        // This configuration trusts no server. `client_session` sets the verifier for the dialed
        // host.
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .map_err(|error| refuse(describe(&error)))?
            .with_root_certificates(RootCertStore::empty())
            .with_client_cert_resolver(identity(
                self.client_identity.as_ref().unwrap_or(&self.identity),
                &provider,
            )?);
        client.resumption = Resumption::disabled();

        Ok(Credentials {
            client: client.into(),
            server: server.into(),
            verifier,
            source: source.into(),
            expiry,
            own_expiry,
            by_host,
            dialed: None,
            peer_trust: if is_gateway || self.authority.is_none() { None } else { trust },
            is_trust_deferred,
            external: Some(self.clone().into()),
        })
    }

    fn own_expiry(&self, trusted: &[CertificateDer<'_>]) -> Result<Option<Expiry>, CredentialsError> {
        let mut ends = Vec::new();
        for [file, _] in self.client_identity.iter().chain([&self.identity]) {
            ends.extend(Expiry::of_chain(file, &certificates(file)?, trusted));
        }
        Ok(ends.into_iter().min())
    }

    fn algorithms(&self) -> Result<(Arc<CryptoProvider>, Vec<&'static SupportedProtocolVersion>), String> {
        let mut provider = Arc::unwrap_or_clone(crypto::provider()?);
        provider.cipher_suites.retain(|suite| {
            if suite.tls13().is_some() {
                return !self.refuses_tls13;
            }
            let is_listed = self.cipher_suites.iter().any(|name| has_go_name(suite.suite(), name));
            !self.refuses_tls12 && (is_listed || self.cipher_suites.is_empty())
        });

        let mut versions = vec![&TLS13, &TLS12];
        versions.retain(|version| provider.cipher_suites.iter().any(|suite| suite.version() == *version));
        if versions.is_empty() {
            return Err(
                "no cipher suite matches the allowed TLS versions and cipher suites: allow TLS 1.3, or a \
                 suite with ECDHE and GCM or CHACHA20"
                    .into(),
            );
        }
        Ok((provider.into(), versions))
    }

    /// Builds the verifier for client certificates and the verifier for server certificates.
    fn verifiers(
        &self,
        trust: Arc<Trust>,
    ) -> Result<(Arc<dyn ClientCertVerifier>, ServerAt), CredentialsError> {
        let serials = self.revoked.as_deref().map(revoked_serials).transpose()?.unwrap_or_default();
        let on_clients = Restrictions {
            revoked_serials: serials.clone(),
            common_names: self.allowed_common_names.clone(),
            hosts: self.allowed_hosts.clone(),
        };

        // If members have separate client and server certificates, the allowed names apply only to
        // the client certificates.
        let on_servers = match self.client_identity {
            Some(_) => Restrictions { revoked_serials: serials, ..Restrictions::default() },
            None => on_clients.clone(),
        };

        let clients = RestrictedClients::new(trust.clone(), on_clients);
        Ok((Arc::new(clients), ServerAt::new(trust, on_servers)))
    }
}

/// The TLS configuration for connecting to an etcd as `etcdctl` does. `authority` is the CA file.
/// `own` holds the client's certificate file and key file, if the client needs them.
///
/// # Errors
/// If a file can't be used.
pub fn etcd_client_config(
    authority: &Path,
    own: Option<[PathBuf; 2]>,
    provider: Arc<CryptoProvider>,
) -> Result<ClientConfig, CredentialsError> {
    let external = CredentialsError::external;
    let trust = Trust::read(authority, &provider).map_err(external)?;
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| external(CredentialsError::new(authority, describe(&error))))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust));

    Ok(match own {
        Some(files) => builder.with_client_cert_resolver(identity(&files, &provider).map_err(external)?),
        None => builder.with_no_client_auth(),
    })
}

/// Whether `name` is Go's name for `suite`. Go also accepts the names of the ChaCha20 suites
/// without the suffix `_SHA256`.
fn has_go_name(suite: CipherSuite, name: &str) -> bool {
    suite.as_str().map(|own| own.replace("TLS13_", "TLS_")).is_some_and(|own| {
        own == name || name.ends_with("POLY1305") && own.strip_suffix("_SHA256") == Some(name)
    })
}

fn identity(
    [certificate, key]: &[PathBuf; 2],
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, CredentialsError> {
    let chain = certificates(certificate)?;
    let text =
        synod_protocol::input::read_file(key).map_err(|error| CredentialsError::unreadable(key, error))?;
    let secret = PrivateKeyDer::from_pem_slice(&text)
        .map_err(|_| CredentialsError::new(key, "the file contains no private key".into()))?;

    certified_key(chain, secret, provider).map_err(|error| {
        CredentialsError::new(
            certificate,
            format!("the certificate can't be used with the key {}: {}", key.display(), describe(&error)),
        )
    })
}

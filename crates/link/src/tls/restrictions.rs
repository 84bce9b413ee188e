//! The checks that an *external* certificate (one that an operator made for etcd) must pass, in
//! addition to having a trusted CA's signature.
//!
//! One CA may sign the certificates of both members and etcd clients, as kubeadm's CA does. To keep
//! a client from posing as a member, a member's certificate must normally name the member's host.
//! The operator may also restrict the allowed names, and supply a revocation list. As in etcd, a
//! revocation list is treated as a plain set of serial numbers: its signature and its expiry aren't
//! checked.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use synod_protocol::{Cluster, NodeId};
use x509_cert::der::{AnyRef, Decode, Tag, Tagged};

use super::der::{Parts, items};
use super::errors::refusal;
use super::fields::Fields;
use super::{CredentialsError, common_name, has_name};

/// Checks the hosts in the certificate of a peer that claims to be `node`, and returns the members
/// that match. If `node` is a member, only that member's own host can match. If `node` is a client,
/// any member's host can match.
pub(crate) fn nodes_named(certificate: &CertificateDer<'_>, cluster: &Cluster, node: NodeId) -> Vec<NodeId> {
    let named = cluster.nodes().chain(cluster.observers()).filter(|(member, address)| {
        (*member == node || matches!(node, NodeId::Client(_))) && has_name(certificate, host_of(address))
    });
    named.map(|(member, _)| member).collect()
}

pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The serial numbers in a file of revocation lists, in PEM or DER.
pub(super) fn revoked_serials(path: &Path) -> Result<BTreeSet<Vec<u8>>, CredentialsError> {
    let bytes = std::fs::read(path).map_err(|error| CredentialsError::unreadable(path, error))?;
    let unreadable = || {
        CredentialsError::new(
            path,
            "the file isn't a certificate revocation list in PEM or DER format".into(),
        )
    };
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    let mut lists = lists.map_err(|_| unreadable())?;
    if lists.is_empty() {
        // A file without a PEM section is treated as DER.
        lists.push(bytes.into());
    }

    let serials: Option<Vec<_>> = lists.iter().map(|list| serials_in(list)).collect();
    Ok(serials.ok_or_else(unreadable)?.into_iter().flatten().collect())
}

/// The serial numbers in a DER revocation list of version 1 or 2 (RFC 5280, 5.1). The Rust
/// libraries can't parse version 1.
pub(super) fn serials_in(list: &[u8]) -> Option<Vec<Vec<u8>>> {
    let fields = items(items(&AnyRef::from_der(list).ok()?)?.first()?)?;
    // Some fields are optional, so the list of revoked certificates has no fixed index. It is the
    // first sequence after the time of issue.
    let issued =
        fields.iter().position(|field| matches!(field.tag(), Tag::UtcTime | Tag::GeneralizedTime))?;
    let Some(entries) = fields[issued..].iter().find(|field| field.tag() == Tag::Sequence) else {
        return Some(Vec::new());
    };
    items(entries)?.iter().map(|entry| Some(items(entry)?.first()?.value().to_vec())).collect()
}

/// The revoked serial numbers and the allowed names. An empty list of names allows every name.
#[derive(Clone, Debug, Default)]
pub(super) struct Restrictions {
    pub(super) revoked_serials: BTreeSet<Vec<u8>>,
    pub(super) common_names: Vec<String>,
    pub(super) hosts: Vec<String>,
}

impl Restrictions {
    fn check(&self, own: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        let is_revoked = |one: &CertificateDer<'_>| {
            Parts::of(one).is_some_and(|one| self.revoked_serials.contains(one.serial))
        };
        if is_revoked(own) || intermediates.iter().any(is_revoked) {
            return Err(CertificateError::Revoked.into());
        }

        if !self.common_names.is_empty() && common_name(own).is_none_or(|it| !self.common_names.contains(&it))
        {
            return Err(refusal("the certificate has none of the allowed common names".into()));
        }
        if !self.hosts.is_empty() && !self.hosts.iter().any(|host| has_name(own, host)) {
            return Err(refusal("the certificate has none of the allowed host names".into()));
        }
        Ok(())
    }
}

/// Verifies client certificates against the CA and the restrictions.
#[derive(Debug)]
pub(super) struct RestrictedClients {
    authority: Arc<dyn ClientCertVerifier>,
    restrictions: Restrictions,
}

impl RestrictedClients {
    pub(super) fn new(
        authority: Arc<dyn ClientCertVerifier>,
        restrictions: Restrictions,
    ) -> RestrictedClients {
        RestrictedClients { authority, restrictions }
    }
}

impl ClientCertVerifier for RestrictedClients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authority.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.authority.verify_client_cert(certificate, intermediates, now)?;
        self.restrictions.check(certificate, intermediates).map(|()| verified)
    }

    signatures_by_authority!();
}

/// Verifies a server's certificate against the host that was dialed. The TLS server name (SNI)
/// isn't checked against the certificate, because Synod uses it only to select a role on that host.
#[derive(Clone, Debug)]
pub(super) struct ServerAt {
    authority: Arc<dyn ServerCertVerifier>,
    restrictions: Arc<Restrictions>,
    host: String,
}

impl ServerAt {
    /// Creates a verifier that rejects every server until [`ServerAt::at`] sets the host.
    pub(super) fn new(authority: Arc<dyn ServerCertVerifier>, restrictions: Restrictions) -> ServerAt {
        ServerAt { authority, restrictions: restrictions.into(), host: String::new() }
    }

    pub(super) fn at(&self, address: &str) -> ServerAt {
        ServerAt { host: host_of(address).into(), ..self.clone() }
    }

    pub(super) fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let host = ServerName::try_from(self.host.as_str()).map_err(|_| CertificateError::NotValidForName)?;
        if !has_name(certificate, &self.host) {
            let is_generated = Fields::of(certificate)
                .is_some_and(|it| it.names.valid_dns().any(|name| name.ends_with(".synod.internal")));
            let remedy = if is_generated {
                ", because Synod generated it: restart that member with --peer-cert-file, --peer-key-file \
                 and --peer-trusted-ca-file"
            } else {
                ""
            };
            return Err(refusal(format!("its certificate doesn't name the host {}{remedy}", self.host)));
        }
        let verified = self.authority.verify_server_cert(certificate, intermediates, &host, &[], now)?;
        self.restrictions.check(certificate, intermediates).map(|()| verified)
    }
}

impl ServerCertVerifier for ServerAt {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _role: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(certificate, intermediates, now)
    }

    signatures_by_authority!();
}

#[cfg(test)]
mod tests {
    use synod_protocol::cluster::tables;
    use synod_protocol::{AcceptorId, ClientId};

    use super::*;

    #[test]
    fn a_certificate_counts_only_for_the_members_on_its_host() {
        let address = |node| {
            if node == NodeId::from(AcceptorId(2)) { "[::2]:1".into() } else { "one.example:1".into() }
        };
        let cluster = Cluster::parse(&format!("name = 'x'\n{}", tables((2, 1, 1), address)), &[]).unwrap();
        let counts = |host: &str| {
            let made = rcgen::generate_simple_self_signed([host.to_string()]).unwrap();
            let nodes =
                [AcceptorId(1).into(), AcceptorId(2).into(), AcceptorId(3).into(), ClientId(7).into()];
            nodes.map(|node| !nodes_named(made.cert.der(), &cluster, node).is_empty())
        };
        assert_eq!(counts("other.example"), [false; 4], "another host");
        assert_eq!(counts("one.example"), [true, false, false, true]);
        assert_eq!(counts("::2"), [false, true, false, true]);
    }
}

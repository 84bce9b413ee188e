//! Verifies the certificate of a server when the client knows only its address, and not which
//! member runs there.
//!
//! The certificate must be issued by the cluster's CA, and name an acceptor, a proposer or a
//! learner of that cluster. A user's or a gateway's certificate is refused.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use super::dns_names;

#[derive(Debug)]
pub(super) struct AnyMember {
    /// Verifies chains and signatures. This is a verifier for client certificates, although the
    /// peer is a server. That works because members also dial each other, so their certificates are
    /// valid for both uses.
    authority: Arc<dyn ClientCertVerifier>,
    /// The part of a member's DNS name after the node ID, in lower case.
    suffix: String,
}

impl AnyMember {
    pub(super) fn new(authority: Arc<dyn ClientCertVerifier>, suffix: &str) -> AnyMember {
        AnyMember { authority, suffix: suffix.to_lowercase() }
    }
}

/// Whether `name` is a node id, such as `l1`, followed by `suffix`.
fn names_member(name: &str, suffix: &str) -> bool {
    let name = name.to_lowercase();
    let id = name.strip_suffix(suffix).and_then(|node| node.strip_prefix(['a', 'p', 'l']));
    id.is_some_and(|id| id.parse::<u16>().is_ok())
}

impl ServerCertVerifier for AnyMember {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.authority.verify_client_cert(certificate, intermediates, now)?;
        let is_member = dns_names(certificate).iter().any(|name| names_member(name, &self.suffix));
        if is_member {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }

    signatures_by_authority!();
}

#[cfg(test)]
mod tests {
    use super::names_member;

    #[test]
    fn only_members_of_this_cluster_pass() {
        let passes = |holder: &str| names_member(&format!("{holder}.synod.internal"), ".c.synod.internal");
        assert!(["a1.c", "p12.c", "L3.C"].into_iter().all(passes));
        assert!(!["client.c", "l1.client.c", "gateway.c", "l1.other", "l.c"].into_iter().any(passes));
    }
}

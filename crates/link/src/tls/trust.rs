//! Verifies chains against a trust file, as strictly as Go's `crypto/x509` does for etcd.
//!
//! webpki finds the paths and checks their signatures, but takes any trusted certificate for a bare
//! key that may sign everything for ever. So each signer's own limits are checked here. As in Go, a
//! certificate that is itself in the file needs no signer.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

use super::errors::refusal;
use super::fields::{Fields, Side};
use super::{CredentialsError, certificates};

/// The authorities of one file.
#[derive(Debug)]
pub(super) struct Trust {
    /// These three have one item for each certificate.
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    subjects: Vec<DistinguishedName>,
    /// Whether every other authority counts too, so that TLS only encrypts.
    accepts_any: bool,
    authority: Signatures,
}

/// Verifies the signatures of a handshake.
#[derive(Debug)]
struct Signatures(WebPkiSupportedAlgorithms);

impl Signatures {
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

impl Trust {
    pub(super) fn read(path: &Path, provider: &CryptoProvider) -> Result<Trust, CredentialsError> {
        let parse =
            |one: CertificateDer<'static>| Some((anchor_from_trusted_cert(&one).ok()?.to_owned(), one));
        let (anchors, certificates): (Vec<_>, Vec<_>) =
            certificates(path)?.into_iter().filter_map(parse).unzip();
        if anchors.is_empty() {
            return Err(CredentialsError::new(path, "none of its certificates can be decoded".into()));
        }

        Ok(Trust {
            subjects: anchors.iter().map(|anchor| DistinguishedName::in_sequence(&anchor.subject)).collect(),
            certificates,
            anchors,
            accepts_any: false,
            authority: Signatures(provider.signature_verification_algorithms),
        })
    }

    pub(super) fn accepting_any(self, accepts_any: bool) -> Arc<Trust> {
        Arc::new(Trust { accepts_any, ..self })
    }

    pub(super) fn verify(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: Side,
        now: UnixTime,
    ) -> Result<(), Error> {
        let fields = Fields::of(own).ok_or(CertificateError::BadEncoding)?;
        if fields.is_version_1 {
            return Err(refusal(
                "the certificate is of X.509 version 1: issue it again, with any extension".into(),
            ));
        }
        if let Some(defect) = fields.defect(side) {
            return Err(refusal(format!("the certificate {defect}")));
        }

        if now.as_secs() < fields.not_before {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > fields.not_after {
            return Err(CertificateError::Expired.into());
        }

        if self.accepts_any || self.certificates.contains(own) {
            return Ok(());
        }

        // After a path that fails, webpki tries the next one.
        let objection = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            self.check_signers(path, side, now).map_err(|why| {
                objection.set(Some(why));
                webpki::Error::UnknownIssuer
            })
        };

        let usage = if side == Side::Client { KeyUsage::client_auth() } else { KeyUsage::server_auth() };
        let own = EndEntityCert::try_from(own).map_err(translate)?;
        own.verify_for_usage(
            self.authority.0.all,
            &self.anchors,
            intermediates,
            now,
            usage,
            None,
            Some(&check),
        )
        .map(drop)
        .map_err(|error| objection.take().map_or_else(|| translate(error), refusal))
    }

    fn check_signers(&self, path: &VerifiedPath<'_>, side: Side, now: UnixTime) -> Result<(), String> {
        // A renewed authority has an equal anchor, but other dates.
        let index = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let root = self.certificates[index.ok_or("the certificate's authority is unknown")?].clone();

        for (below, signer) in path.intermediate_certificates().map(|one| one.der()).chain([root]).enumerate()
        {
            let fields = Fields::of(&signer).ok_or("the certificate's authority is malformed")?;
            let is_current = (fields.not_before..=fields.not_after).contains(&now.as_secs());
            let defect =
                fields.defect_as_signer(below).or((!is_current).then_some("has expired, or isn't valid yet"));
            if let Some(defect) = defect.map(String::from).or_else(|| fields.defect(side)) {
                return Err(format!(
                    "the certificate's authority {:?} {defect}",
                    fields.common_name.unwrap_or_default()
                ));
            }
        }
        Ok(())
    }
}

fn translate(error: webpki::Error) -> Error {
    match error {
        webpki::Error::CertExpired { .. } => CertificateError::Expired.into(),
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet.into(),
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
        webpki::Error::CaUsedAsEndEntity => refusal(
            "the certificate is an authority's (CA:TRUE): issue it again with CA:FALSE, or add it to the trusted ones".into(),
        ),
        webpki::Error::UnsupportedCriticalExtension => refusal(
            "the certificate or an intermediate has a critical extension that isn't checked here, such as certificatePolicies: issue it \
             again without `critical`".into(),
        ),
        other => refusal(format!("the certificate doesn't work: {:.200}", other.to_string())),
    }
}

impl ClientCertVerifier for Trust {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(certificate, intermediates, Side::Client, now).map(|()| ClientCertVerified::assertion())
    }

    signatures_by_authority!();
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(certificate, intermediates, Side::Server, now)?;
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
            .map(|()| ServerCertVerified::assertion())
    }

    signatures_by_authority!();
}

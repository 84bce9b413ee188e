//! Verifies certificate chains against a file of trusted CAs. It is as strict as Go's
//! `crypto/x509`, which etcd uses.
//!
//! webpki builds the paths and checks their signatures. But it treats a trusted certificate as a
//! bare key that may sign anything and never expires. So this module also checks each signer's
//! constraints and dates. As in Go, a certificate that is itself in the trust file needs no issuer.
//!
//! webpki can't parse some certificates that Go accepts, so it is given simplified copies, called
//! [stand-ins](StandIn).

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

use super::errors::refusal;
use super::fields::{Fields, Side};
use super::stand_in::{OnOriginals, StandIn};
use super::{CredentialsError, certificates, has_name};

/// The trusted CAs from one file, or from the system.
#[derive(Debug)]
pub(super) struct Trust {
    /// The trusted certificates. `anchors` and `subjects` have one item for each, in the same
    /// order.
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    subjects: Vec<DistinguishedName>,
    /// Whether certificates from any other CA are accepted too, so that TLS only encrypts.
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
        verify_tls12_signature(message, &StandIn::first(certificate)?.der, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &StandIn::first(certificate)?.der, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

impl Trust {
    pub(super) fn read(path: &Path, provider: &CryptoProvider) -> Result<Trust, CredentialsError> {
        Trust::new(certificates(path)?, provider)
            .ok_or_else(|| CredentialsError::new(path, "none of its certificates can be decoded".into()))
    }

    /// Reads the system's CAs from these files and directories. As in Go, unreadable files are
    /// skipped.
    pub(super) fn of_system(places: &[PathBuf], provider: &CryptoProvider) -> Option<Trust> {
        let inside = places.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
        let files = places.iter().cloned().chain(inside).filter(|path| path.is_file());
        let mut all = Vec::from_iter(files.flat_map(|file| certificates(&file)).flatten());
        all.sort_by(|one, other| one[..].cmp(&other[..]));
        all.dedup();
        Trust::new(all, provider)
    }

    /// Trusts the certificates in `all`. `None` if none of them can be decoded.
    pub(super) fn new(
        all: impl IntoIterator<Item = CertificateDer<'static>>,
        provider: &CryptoProvider,
    ) -> Option<Trust> {
        let parse = |one: CertificateDer<'static>| {
            // If a CA has no stand-in because it is malformed, keep it as long as webpki can read
            // it. A certificate from that CA is refused either way. But the error then says that
            // the CA is malformed, instead of saying that it is unknown.
            let readable = StandIn::new(&one, 0).map_or_else(|| one.clone(), |stand_in| stand_in.der);
            let anchor = anchor_from_trusted_cert(&readable).ok()?.to_owned();
            Some((anchor, one))
        };
        let (anchors, certificates): (Vec<_>, Vec<_>) = all.into_iter().filter_map(parse).unzip();
        if anchors.is_empty() {
            return None;
        }

        Some(Trust {
            subjects: anchors.iter().map(|anchor| DistinguishedName::in_sequence(&anchor.subject)).collect(),
            certificates,
            anchors,
            accepts_any: false,
            authority: Signatures(provider.signature_verification_algorithms),
        })
    }

    pub(super) fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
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
        let first = StandIn::first(own)?;
        let fields = &first.original;
        if let Some(defect) = fields.defect(side) {
            return Err(refusal(format!("the certificate {defect}")));
        }

        check_validity(fields, now)?;

        if self.accepts_any || self.certificates.contains(own) {
            return Ok(());
        }

        let mut chain = vec![first];
        chain.extend(intermediates.iter().zip(1..).filter_map(|(one, position)| StandIn::new(one, position)));
        self.find_path(&chain, side, now)
    }

    fn find_path(&self, chain: &[StandIn<'_>], side: Side, now: UnixTime) -> Result<(), Error> {
        let intermediates = Vec::from_iter(chain[1..].iter().map(|one| CertificateDer::from(&one.der[..])));
        let algorithms =
            Vec::from_iter(self.authority.0.all.iter().map(|&algorithm| OnOriginals { algorithm, chain }));
        let algorithms =
            Vec::from_iter(algorithms.iter().map(|one| one as &dyn SignatureVerificationAlgorithm));

        // When a path fails this check, webpki tries the next path. Save the reason, because
        // webpki's error can't carry it.
        let objection = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            self.check_signers(chain, path, side, now).map_err(|why| {
                objection.set(Some(why));
                webpki::Error::UnknownIssuer
            })
        };

        let usage = if side == Side::Client { KeyUsage::client_auth() } else { KeyUsage::server_auth() };
        let own = EndEntityCert::try_from(&chain[0].der).map_err(translate)?;
        own.verify_for_usage(&algorithms, &self.anchors, &intermediates, now, usage, None, Some(&check))
            .map(drop)
            .map_err(|error| objection.take().map_or_else(|| translate(error), refusal))
    }

    fn check_signers(
        &self,
        chain: &[StandIn<'_>],
        path: &VerifiedPath<'_>,
        side: Side,
        now: UnixTime,
    ) -> Result<(), String> {
        // Find the anchor by pointer, not by equality. A CA and its renewal have equal anchors, but
        // different dates.
        let index = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let root = &self.certificates[index.ok_or("the certificate's CA is unknown")?];
        let root =
            Fields::of(root).ok_or("the certificate's CA is malformed: issue the CA certificate again")?;
        let intermediates = Vec::from_iter(path.intermediate_certificates().map(|used| {
            &chain
                .iter()
                .find(|one| one.der == used.der())
                .expect("a path has only what webpki was given")
                .original
        }));

        for (below, fields) in intermediates.iter().copied().chain([&root]).enumerate() {
            let is_current = (fields.not_before..=fields.not_after).contains(&now.as_secs());
            let defect =
                fields.defect_as_signer(below).or((!is_current).then_some("has expired, or isn't valid yet"));
            if let Some(defect) = defect.map(String::from).or_else(|| fields.defect(side)) {
                return Err(format!(
                    "the certificate's CA {:?} {defect}",
                    fields.common_name.as_deref().unwrap_or_default()
                ));
            }
        }

        if !chain[0].original.policies.satisfy(intermediates.iter().rev().map(|one| &one.policies)) {
            return Err(
                "the certificate lacks a policy that its chain requires: issue it again with its CA's \
                 certificatePolicies"
                    .into(),
            );
        }
        Ok(())
    }
}

pub(super) fn check_validity(fields: &Fields<'_>, now: UnixTime) -> Result<(), Error> {
    if now.as_secs() < fields.not_before {
        return Err(CertificateError::NotValidYet.into());
    }
    if now.as_secs() > fields.not_after {
        return Err(CertificateError::Expired.into());
    }
    Ok(())
}

fn translate(error: webpki::Error) -> Error {
    match error {
        webpki::Error::CertExpired { .. } => CertificateError::Expired.into(),
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet.into(),
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
        webpki::Error::CaUsedAsEndEntity => refusal(
            "the certificate is a CA certificate (CA:TRUE): issue it again with CA:FALSE, or add it to \
             the trusted CA file"
                .into(),
        ),
        other => refusal(format!("the certificate is invalid: {:.200}", other.to_string())),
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
        if !has_name(certificate, &name.to_str()) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    signatures_by_authority!();
}

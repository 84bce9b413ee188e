//! Stand-ins: simplified copies of certificates, which let webpki and rustls work with certificates
//! that they can't parse.
//!
//! Those libraries reject version 1 certificates, path lengths above 255, and critical policies.
//! Go, and therefore etcd, accepts all of these. So the libraries are given a stand-in: a version 3
//! certificate with the original's names, dates, key and signature. It omits the parts that Synod
//! checks itself (in [`Fields`]), and is never sent to a peer.
//!
//! The copied signature doesn't match the stand-in's own bytes. So when webpki checks that
//! signature, `OnOriginals` substitutes the signed bytes of the original. A stand-in thus passes
//! only if the issuer has signed the original.

use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, Error};
use x509_cert::der::asn1::GeneralizedTime;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280;
use x509_cert::der::{AnyRef, Encode, Tag};

use super::der::{EXTENSIONS_TAG, VERSION_3, VERSION_TAG, encode};
use super::fields::Fields;
use super::names::Constraints;

/// The extensions that are copied to a stand-in. Two things are left out, because Go ignores them:
/// an empty extended key usage, and the kinds of name constraints that Go doesn't enforce.
const KEPT: [ObjectIdentifier; 4] = [
    rfc5280::ID_CE_EXT_KEY_USAGE,
    rfc5280::ID_CE_SUBJECT_ALT_NAME,
    rfc5280::ID_CE_NAME_CONSTRAINTS,
    rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS,
];
/// Basic constraints with `CA:TRUE`, and without a path length.
const IS_AUTHORITY: &[u8] = &[0x30, 3, 1, 1, 0xff];

#[derive(Debug)]
pub(super) struct StandIn<'a> {
    pub(super) original: Fields<'a>,
    pub(super) der: CertificateDer<'static>,
    /// The part of `der` that webpki treats as the signed data.
    body: Vec<u8>,
}

fn time(seconds: u64) -> Option<Vec<u8>> {
    GeneralizedTime::from_unix_duration(Duration::from_secs(seconds)).ok()?.to_der().ok()
}

fn extension(id: ObjectIdentifier, value: &[u8]) -> Option<Vec<u8>> {
    encode(Tag::Sequence, &[id.to_der().ok()?, encode(Tag::OctetString, value)?].concat())
}

impl<'a> StandIn<'a> {
    /// Builds the stand-in for a certificate. `None` if the certificate is malformed.
    ///
    /// `position` is the certificate's index in its chain, and becomes the stand-in's serial
    /// number. That makes the stand-ins of a chain distinct, so `OnOriginals` can't mistake one for
    /// another and verify the wrong original.
    pub(super) fn new(certificate: &'a [u8], position: u64) -> Option<StandIn<'a>> {
        let original = Fields::of(certificate)?;
        let parts = &original.parts;

        let mut extensions = Vec::new();
        for id in KEPT {
            let Some(kept) = parts.extensions.get(id.as_bytes()) else { continue };
            if id == rfc5280::ID_CE_NAME_CONSTRAINTS
                && let Some(constraints) = Constraints::of(kept.value)
            {
                extensions.extend(extension(id, &constraints.enforced)?);
            } else if id != rfc5280::ID_CE_EXT_KEY_USAGE || !original.purposes.is_empty() {
                extensions.extend(extension(id, kept.value)?);
            }
        }
        if original.is_authority {
            extensions.extend(extension(rfc5280::ID_CE_BASIC_CONSTRAINTS, IS_AUTHORITY)?);
        }

        let dates = [time(original.not_before)?, time(original.not_after)?].concat();
        let validity = AnyRef::new(Tag::Sequence, &dates).ok()?;
        let mut body = [encode(VERSION_TAG, VERSION_3)?, position.to_der().ok()?].concat();
        for part in [parts.algorithm, parts.issuer, validity, parts.subject, parts.key] {
            body.extend(part.to_der().ok()?);
        }
        if !extensions.is_empty() {
            body.extend(encode(EXTENSIONS_TAG, &encode(Tag::Sequence, &extensions)?)?);
        }

        let body = encode(Tag::Sequence, &body)?;
        let [algorithm, bits] = parts.signature.map(|part| part.to_der().ok());
        let der = encode(Tag::Sequence, &[body.clone(), algorithm?, bits?].concat())?.into();
        Some(StandIn { original, der, body })
    }

    /// The stand-in for the first certificate of a chain.
    pub(super) fn first(certificate: &'a [u8]) -> Result<StandIn<'a>, Error> {
        StandIn::new(certificate, 0).ok_or(CertificateError::BadEncoding.into())
    }
}

/// Wraps a signature algorithm of the provider, so that it verifies the original certificate
/// whenever webpki passes it a stand-in from `chain`.
#[derive(Debug)]
pub(super) struct OnOriginals<'a> {
    pub(super) algorithm: &'a dyn SignatureVerificationAlgorithm,
    pub(super) chain: &'a [StandIn<'a>],
}

impl SignatureVerificationAlgorithm for OnOriginals<'_> {
    fn verify_signature(&self, key: &[u8], body: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let stand_in = self.chain.iter().find(|one| one.body == body).ok_or(InvalidSignature)?;
        let signed = stand_in.original.parts.signed.to_der().map_err(|_| InvalidSignature)?;
        self.algorithm.verify_signature(key, &signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Builds the chain and key that a process presents in handshakes. Fails unless `key` belongs to
/// the first certificate of `chain`.
pub(super) fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, Error> {
    let checked = CertifiedKey::from_der(vec![StandIn::first(&chain[0])?.der], key, provider)?;
    Ok(Arc::new(CertifiedKey::new(chain, checked.key).into()))
}

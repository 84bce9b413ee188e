//! The entry point through which the fuzz target reaches all of this crate's DER parsing.

use std::path::Path;

use rustls::pki_types::{CertificateDer, UnixTime};

use super::crypto;
use super::expiry::Expiry;
use super::fields::{Fields, Side};
use super::restrictions::serials_in;
use super::trust::Trust;

/// Passes each item of `chain` to every parser. Returns whether `chain` is a valid client chain
/// under the CA `authority`.
pub fn walk_der(chain: &[CertificateDer<'_>], authority: &CertificateDer<'_>) -> bool {
    for one in chain {
        serials_in(one);
        // Call these directly. A verifier reaches them only after a valid signature, which fuzzed
        // input won't have.
        if let Some(fields) = Fields::of(one) {
            fields.names.cover("etcd-1.etcd");
            fields.policies.satisfy([&fields.policies; 2].into_iter());
        }
    }
    Expiry::of_chain(Path::new(""), chain, chain);
    Expiry::of_authorities(Path::new(""), chain);

    let trust = crypto::provider().ok().and_then(|it| Trust::new([authority.clone().into_owned()], &it));
    trust
        .zip(chain.split_first())
        .is_some_and(|(trust, (own, rest))| trust.verify(own, rest, Side::Client, UnixTime::now()).is_ok())
}

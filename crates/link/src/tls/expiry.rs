//! Finds the certificate that expires first among those that a process relies on, and warns about
//! it.
//!
//! A process relies on its own certificates and on their issuers. It also relies on each CA in its
//! trust file, because any of those CAs may have signed a peer's certificate. But trust files
//! accumulate obsolete CAs, which shouldn't cause warnings. So two kinds of CA are ignored:
//!
//! - A CA that was renewed: the file also has a later certificate with the same name and key.
//! - A CA that had already expired when the process started, unless the process's own certificates
//!   depend on it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use tracing::warn;
use webpki::EndEntityCert;
use x509_cert::der::Encode;

use super::crypto;
use super::der::Parts;
use super::fields::Fields;
use super::stand_in::StandIn;

const DAY_S: u64 = 24 * 60 * 60;
/// Warnings begin this many days before a certificate expires.
pub const EXPIRY_WARNING_DAYS: u64 = 30;

/// The expiry of one certificate. Values are ordered by time, earliest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    /// The certificate's `notAfter` time, in seconds since 1970.
    pub(super) at: u64,
    common_name: String,
    /// The file to name in warnings. It contains this certificate, or a certificate that this one
    /// has signed directly or indirectly.
    file: PathBuf,
}

/// Whether the certificate `parts` was signed with the key of `signer`. `None` if that can't be
/// checked, for example because the provider lacks the algorithm.
fn key_has_signed(signer: &StandIn<'_>, parts: &Parts<'_>) -> Option<bool> {
    let key = EndEntityCert::try_from(&signer.der).ok()?;
    let signed = parts.signed.to_der().ok()?;
    // A bit string begins with the number of its unused bits.
    let signature = parts.signature[1].value().get(1..)?;

    let all = crypto::provider().ok()?.signature_verification_algorithms.all;
    let fitting = all.iter().filter(|one| one.signature_alg_id()[..] == *parts.algorithm.value());
    fitting.map(|one| key.verify_signature(*one, &signed, signature).is_ok()).max()
}

impl Expiry {
    fn new(file: &Path, fields: &Fields<'_>) -> Expiry {
        Expiry {
            at: fields.not_after,
            common_name: fields.common_name.clone().unwrap_or_default(),
            file: file.into(),
        }
    }

    /// The earliest expiry among the first certificate of `chain` and its issuers. The issuers are
    /// looked up in `chain` and `trusted`, and missing ones are ignored.
    pub(super) fn of_chain(
        file: &Path,
        chain: &[CertificateDer<'_>],
        trusted: &[CertificateDer<'_>],
    ) -> Option<Expiry> {
        let (own, intermediates) = chain.split_first()?;
        let others = intermediates.iter().map(|one| &one[..]).chain(trusted.iter().map(|one| &one[..]));
        let mut unused = Vec::from_iter(others.filter_map(|one| StandIn::new(one, 0)));
        unused.sort_by_key(|one| one.original.not_after);

        // Follow the issuers up to a self-signed certificate. Of several issuers with the same name
        // and key, choose the one that expires last, because verifiers will use it.
        let path = std::iter::successors(StandIn::new(own, 0), |below| {
            let parts = &below.original.parts;
            let has_signed = |one: &StandIn<'_>| {
                one.original.parts.subject == parts.issuer && key_has_signed(one, parts).unwrap_or(true)
            };
            if has_signed(below) {
                return None;
            }
            let index = unused.iter().rposition(has_signed)?;
            Some(unused.remove(index))
        });
        path.map(|one| Expiry::new(file, &one.original)).min()
    }

    /// The earliest expiry among the CAs in `file`. Ignores the CAs that were renewed, and those
    /// that had already expired when the process started. If all of them had expired by then,
    /// returns the latest expiry.
    pub(super) fn of_authorities(file: &Path, trusted: &[CertificateDer<'_>]) -> Option<Expiry> {
        static BEGAN: LazyLock<UnixTime> = LazyLock::new(UnixTime::now);
        let all = Vec::from_iter(trusted.iter().filter_map(|one| Fields::of(one)));
        let is_renewed = |old: &Fields<'_>| {
            let mut later = all.iter().filter(|new| new.not_after > old.not_after);
            later.any(|new| new.parts.subject == old.parts.subject && new.parts.key == old.parts.key)
        };

        let ends = all.iter().filter(|one| !is_renewed(one)).map(|one| Expiry::new(file, one));
        let began = BEGAN.as_secs();
        ends.clone().filter(|end| end.at >= began).min().or_else(|| ends.max())
    }

    /// Describes the certificate for use in a message.
    pub(super) fn certificate(&self) -> String {
        format!("the certificate {:?} in the chain of {}", self.common_name, self.file.display())
    }

    /// Logs a warning if the certificate expires soon or has expired. The warning is repeated only
    /// when the number of remaining days changes.
    pub(super) fn warn_if_near(&self) {
        static LOGGED: Mutex<BTreeSet<(Expiry, Option<u64>)>> = Mutex::new(BTreeSet::new());
        let days = self.at.checked_sub(UnixTime::now().as_secs()).map(|left| left / DAY_S);
        if days.is_some_and(|days| days >= EXPIRY_WARNING_DAYS) {
            return;
        }

        // The repeated startup checks log nothing, so they must not use up the day's warning.
        if !tracing::enabled!(tracing::Level::WARN) {
            return;
        }

        let is_news = LOGGED.lock().insert((self.clone(), days));
        if is_news {
            let when = days.map_or("has expired".into(), |days| {
                format!("expires in {days} day{}", if days == 1 { "" } else { "s" })
            });
            warn!(
                common_name = ?self.common_name,
                file = %self.file.display(),
                hint = "renew the certificate, or remove it if it is unused",
                "a certificate in use {when}"
            );
        }
    }
}

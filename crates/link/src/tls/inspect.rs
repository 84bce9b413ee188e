//! Inspects certificate files without using them, for the commands that issue and renew them.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::expiry::Expiry;
use super::fields::{Fields, Side};
use super::trust::Trust;
use super::{CA_FILE, certificates, crypto, describe};

/// Whether `name` is valid as a certificate's name.
pub fn is_valid_name(name: &str) -> bool {
    ServerName::try_from(name).is_ok()
}

/// The DNS names of the first certificate in a file, and its expiry in seconds since 1970.
pub fn names_and_expiry(file: &Path) -> Option<(Vec<String>, u64)> {
    let first = certificates(file).ok()?.swap_remove(0);
    let fields = Fields::of(&first)?;
    Some((fields.names.valid_dns().map(Into::into).collect(), fields.not_after))
}

/// The DNS names, followed by the IP addresses, of the first certificate in a file.
pub fn names_and_addresses(file: &Path) -> Option<Vec<String>> {
    let first = certificates(file).ok()?.swap_remove(0);
    let names = Fields::of(&first)?.names;
    let addresses = names.addresses().iter().map(ToString::to_string);
    Some(names.valid_dns().map(String::from).chain(addresses).collect())
}

/// The earliest expiry in `file`, in seconds since 1970. The file is either a certificate chain or
/// `ca.pem`. In `ca.pem`, CAs that were renewed or have already expired are ignored, unless all
/// have expired.
pub fn first_expiry(file: &Path) -> Option<u64> {
    let all = certificates(file).ok()?;
    let first = if file.ends_with(CA_FILE) {
        Expiry::of_authorities(file, &all)
    } else {
        Expiry::of_chain(file, &all, &[])
    };
    first.map(|expiry| expiry.at)
}

/// Whether both files can be read, and have no CA in common.
pub fn share_no_ca(one: &Path, other: &Path) -> bool {
    let both = certificates(one).ok().zip(certificates(other).ok());
    both.is_some_and(|(one, other)| !one.iter().any(|authority| other.contains(authority)))
}

/// Verifies the certificate in `text` as a process would whose CA file contains `authorities`.
///
/// # Errors
/// The reason why the certificate would be refused at the time `at`.
pub fn verify(text: &str, authorities: &str, at: SystemTime) -> Result<(), String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(authorities.as_bytes()).collect();
    let trust = Trust::new(all.map_err(|error| error.to_string())?, &*crypto::provider()?);
    let trust = trust.ok_or("the CA file contains no certificate")?;
    let own = CertificateDer::from_pem_slice(text.as_bytes()).map_err(|error| error.to_string())?;
    let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap_or_default());
    trust.verify(&own, &[], Side::Client, at).map_err(|error| describe(&error))
}

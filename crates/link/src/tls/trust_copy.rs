//! Saves a copy of the peer CAs that a member currently trusts. While the member defers a new trust
//! file (see `reload`), the `synod` command on its host needs the old CAs to connect to the member.

use std::path::Path;
use std::{fs, io};

use rustls::pki_types::CertificateDer;
use x509_cert::der::{AnyRef, Encode, Tag};

use super::crypto;
use super::der::items;
use super::trust::Trust;

/// The name of the copy, which holds the concatenated DER certificates.
const FILE: &str = "trusted-cas.der";

pub(super) fn read(directory: &Path) -> Option<Trust> {
    let bytes = fs::read(directory.join(FILE)).ok()?;
    let all = items(&AnyRef::new(Tag::Sequence, &bytes).ok()?)?;
    Trust::new(all.iter().flat_map(Encode::to_der).map(CertificateDer::from), &*crypto::provider().ok()?)
}

/// Writes the copy, unless it is up to date. The file isn't synced, because each start writes it
/// again.
pub(super) fn write(directory: &Path, trust: &Trust) -> io::Result<()> {
    let path = directory.join(FILE);
    let bytes = Vec::from_iter(trust.certificates().iter().flat_map(|one| one.iter().copied()));
    if fs::read(&path).is_ok_and(|saved| saved == bytes) {
        return Ok(());
    }

    // Overwrite the file in place, so that a full disk can't leave a removed CA in it.
    fs::write(path, bytes)
}

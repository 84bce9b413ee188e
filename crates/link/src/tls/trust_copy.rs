//! Saves a copy of the CAs that a member currently trusts for its peers.
//!
//! These may differ from the CAs in the member's trust file: the member keeps its old CAs while a
//! new trust file would reject its own certificate (see `reload`). The `synod` command on that host
//! then needs the old CAs to connect to the member, and reads them from this copy.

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

    // Overwrite the file in place, which erases the old copy even if the write then fails. Renaming
    // a new file over it would be worse on a full disk: the new file couldn't be written, and the
    // old copy would keep listing a CA that was removed.
    fs::write(path, bytes)
}

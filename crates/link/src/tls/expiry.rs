//! Which of the certificates that a process relies on ends first.
//!
//! It relies on its own, on their signers, and on each authority in its trust file, since any of
//! those may have signed a caller's. Trust files collect leftovers, so an authority doesn't count
//! if it was renewed, or if it has ended already while the process's own chains do without it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustls::pki_types::{CertificateDer, UnixTime};
use tracing::warn;

use super::fields::Fields;

const DAY_S: u64 = 24 * 60 * 60;
/// Warnings begin this many days before a certificate expires.
pub const EXPIRY_WARNING_DAYS: u64 = 30;

/// The end of one certificate. The earliest is the least.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    /// In seconds since 1970.
    pub(super) at: u64,
    common_name: String,
    /// The file that has it, or a certificate that it has signed.
    file: PathBuf,
}

impl Expiry {
    fn new(file: &Path, fields: &Fields<'_>) -> Expiry {
        Expiry {
            at: fields.not_after,
            common_name: fields.common_name.clone().unwrap_or_default(),
            file: file.into(),
        }
    }

    /// The first end among the certificate in `file` and its signers, as far as they are known.
    pub(super) fn of_chain(
        file: &Path,
        chain: &[CertificateDer<'_>],
        trusted: &[CertificateDer<'_>],
    ) -> Option<Expiry> {
        let (own, intermediates) = chain.split_first()?;
        let mut unused = Vec::from_iter(
            intermediates
                .iter()
                .map(|one| &one[..])
                .chain(trusted.iter().map(|one| &one[..]))
                .filter_map(Fields::of),
        );
        unused.sort_by_key(|one| one.not_after);

        // Of several signers with one name, verifiers will use the one that lasts.
        let path = std::iter::successors(Fields::of(own), |below| {
            if below.parts.issuer == below.parts.subject {
                return None;
            }
            let index = unused.iter().rposition(|one| one.parts.subject == below.parts.issuer)?;
            Some(unused.remove(index))
        });
        path.map(|one| Expiry::new(file, &one)).min()
    }

    /// The next end among the authorities in `file`, or the last if all have ended.
    pub(super) fn of_authorities(file: &Path, trusted: &[CertificateDer<'_>]) -> Option<Expiry> {
        let all = Vec::from_iter(trusted.iter().filter_map(|one| Fields::of(one)));
        let is_renewed = |old: &Fields<'_>| {
            let mut later = all.iter().filter(|new| new.not_after > old.not_after);
            later.any(|new| new.parts.subject == old.parts.subject && new.parts.key == old.parts.key)
        };

        let ends = all.iter().filter(|one| !is_renewed(one)).map(|one| Expiry::new(file, one));
        let now = UnixTime::now().as_secs();
        ends.clone().filter(|end| end.at >= now).min().or_else(|| ends.max())
    }

    /// Names the certificate in the log if its end is near, at most once a day.
    pub(super) fn warn_if_near(&self) {
        static LOGGED: Mutex<BTreeSet<(Expiry, Option<u64>)>> = Mutex::new(BTreeSet::new());
        let days = self.at.checked_sub(UnixTime::now().as_secs()).map(|left| left / DAY_S);
        if days.is_some_and(|days| days >= EXPIRY_WARNING_DAYS) {
            return;
        }

        let is_news = LOGGED.lock().unwrap_or_else(PoisonError::into_inner).insert((self.clone(), days));
        if is_news {
            let when = days.map_or("has expired".into(), |days| format!("ends in {days} days"));
            warn!(
                "the certificate {:?} {when}, and {} has it or depends on it: renew it",
                self.common_name,
                self.file.display()
            );
        }
    }
}

//! Follows the files of certificates, so that nobody has to restart a process or to signal it.
//!
//! Files that have changed in any way are read again. While they don't work, the last good ones
//! count. Connections end when the other side's authority is no longer in `ca.pem`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use std::{fs, io, thread};

use rustix::net::{Shutdown, shutdown};
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tracing::{Span, warn};

use super::{AUTHORITY, Keys, KeysError, load};

/// Time between two looks at the files, while connections are open.
const PAUSE: Duration = Duration::from_secs(1);

/// Where keys are read from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) file: PathBuf,
    /// The name that other processes ask for, if they do.
    pub(super) name: Option<String>,
}

/// Differs after any change of a file: its number, its length, and when it was last touched.
type Stamp = (u64, u64, i64, i64);

/// The latest keys of a source that work.
struct Loaded {
    keys: Keys,
    /// Of the own file, and of the authorities' if there is one.
    stamps: (Stamp, Option<Stamp>),
    /// What is wrong with newer files, as logged last.
    trouble: String,
}

impl Source {
    /// The latest keys that work.
    pub(super) fn latest(&self) -> Result<Keys, KeysError> {
        static LOADED: Mutex<BTreeMap<Source, Loaded>> = Mutex::new(BTreeMap::new());
        let mut all = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
        match self.newer(all.get(self)) {
            Ok(newer) => all.extend(newer.map(|loaded| (self.clone(), loaded))),
            Err(error) => {
                let Some(known) = all.get_mut(self) else { return Err(error) };
                if known.trouble != error.why {
                    warn!(%error, "goes on with the certificate that it has");
                    known.trouble = error.why;
                }
            }
        }
        Ok(all[self].keys.clone())
    }

    fn newer(&self, known: Option<&Loaded>) -> Result<Option<Loaded>, KeysError> {
        // A gateway's callers need no certificate if it has never seen a file of authorities. One
        // that disappears is perhaps being replaced.
        let authority = self.file.with_file_name(AUTHORITY);
        let was_open = self.name.is_none() && known.is_none_or(|known| known.stamps.1.is_none());
        let is_open = was_open && matches!(authority.try_exists(), Ok(false));
        let authority = Some(&*authority).filter(|_| !is_open);
        let stamps = (stamp(&self.file)?, authority.map(stamp).transpose()?);
        if known.is_some_and(|known| known.stamps == stamps) {
            return Ok(None);
        }
        let keys = load(&self.file, authority, self.name.as_deref())?;
        Ok(Some(Loaded { keys, stamps, trouble: String::new() }))
    }
}

fn stamp(path: &Path) -> Result<Stamp, KeysError> {
    let file = fs::metadata(path).map_err(|error| KeysError::unread(path, error))?;
    Ok((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

/// An encrypted connection.
struct Open {
    socket: Weak<OwnedWriteHalf>,
    /// The other side's certificates.
    chain: Vec<CertificateDer<'static>>,
    since: UnixTime,
    /// The keys by which the chain was judged last.
    keys: Keys,
}

impl Keys {
    /// Closes `socket` once the authority of `chain` isn't believed any more.
    pub(crate) fn watch(
        self,
        socket: &Arc<OwnedWriteHalf>,
        chain: &[CertificateDer<'static>],
    ) -> io::Result<()> {
        static WATCHER: Mutex<Option<Sender<Open>>> = Mutex::new(None);
        let mut watcher = WATCHER.lock().unwrap_or_else(PoisonError::into_inner);
        let watcher = match &mut *watcher {
            Some(watcher) => watcher,
            absent => {
                let ((watcher, opened), span) = (channel(), Span::current());
                thread::Builder::new()
                    .name("certificates".into())
                    .spawn(move || span.in_scope(|| watch(&opened)))?;
                absent.insert(watcher)
            }
        };
        let open =
            Open { socket: Arc::downgrade(socket), chain: chain.into(), since: UnixTime::now(), keys: self };
        watcher.send(open).map_err(|_| io::Error::other("nobody watches the certificates"))
    }
}

fn watch(opened: &Receiver<Open>) {
    while let Ok(first) = opened.recv() {
        let mut all = vec![first];
        while !all.is_empty() {
            thread::sleep(PAUSE);
            all.extend(opened.try_iter());
            all.retain(|open| open.socket.strong_count() > 0);
            let (mut latest, before) = (BTreeMap::new(), all.len());
            all.retain_mut(|open| {
                let keys =
                    latest.entry(Arc::clone(&open.keys.source)).or_insert_with_key(|source| source.latest());
                keys.as_ref().map_or(true, |keys| open.stays(keys))
            });
            if all.len() < before {
                warn!(
                    count = before - all.len(),
                    "closed connections whose authority is no longer in ca.pem"
                );
            }
        }
    }
}

impl Open {
    /// Closes the connection, unless `keys` would have let it begin.
    fn stays(&mut self, keys: &Keys) -> bool {
        if Arc::ptr_eq(&self.keys.verifier, &keys.verifier) || !keys.verifier.client_auth_mandatory() {
            return true;
        }
        self.keys = keys.clone();
        let is_believed = |(own, rest)| keys.verifier.verify_client_cert(own, rest, self.since).is_ok();
        let stays = self.chain.split_first().is_some_and(is_believed);
        if !stays && let Some(half) = self.socket.upgrade() {
            let socket: &TcpStream = (*half).as_ref();
            let _closed_already = shutdown(socket, Shutdown::Both);
        }
        stays
    }
}

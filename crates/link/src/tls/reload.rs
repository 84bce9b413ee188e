//! Hot reload of certificates, so that rotating them needs no restart or signal.
//!
//! Files that have changed in any way are read again. While the new files are unusable, the last
//! good credentials stay in effect. An open connection is closed if the new files reject its peer,
//! for example because the peer's CA was removed or its certificate was revoked.
//!
//! In etcd mode, members may use *external* certificates, which an operator made for etcd. Their
//! CAs are in a *peer trust file*. etcd reads that file only at startup, so a playbook written for
//! etcd may install a new trust file before the new certificates. Reloading the file at once would
//! then lock the member out. So the new file is *deferred*: the old CAs stay in effect for as long
//! as the new ones would reject this member's own certificate.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use parking_lot::Mutex;
use rustix::net::Shutdown;
use rustls::pki_types::{CertificateDer, UnixTime};
use synod_protocol::ClientId;
use tracing::{Span, info, warn};

use super::fields::Fields;
use super::{
    ALLOW_ANONYMOUS_CLIENTS, CA_FILE, CertificateFault, Credentials, CredentialsError, ExternalCertificates,
    Source, holder, is_allowed, load, trust_copy,
};
use crate::socket::WriteHalf;

/// Time between two checks of the files, while connections are open.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two attempts to apply a deferred trust file. Retrying can succeed even if no
/// file has changed, because the new CA's validity period may have begun meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A file's inode, length and ctime (seconds and nanoseconds). It changes whenever the file does.
type Fingerprint = (u64, u64, i64, i64);

/// The latest usable credentials of a source.
struct Loaded {
    credentials: Credentials,
    /// The fingerprints of the files that the credentials were read from.
    fingerprints: Vec<Fingerprint>,
    /// The last logged error about newer files, to avoid repeating the warning.
    logged_error: String,
    loaded_at: Instant,
}

static LOADED: Mutex<BTreeMap<Source, Loaded>> = Mutex::new(BTreeMap::new());

impl Source {
    /// Whether this process has ever loaded credentials from this source.
    pub(super) fn is_loaded(&self) -> bool {
        LOADED.lock().contains_key(self)
    }

    /// The problem, if any, with the credentials in use or with their files.
    pub(super) fn fault(&self) -> Option<CertificateFault> {
        if !self.is_loaded() {
            return None;
        }
        let credentials = self.latest().ok()?;
        if let Some(expiry) = credentials.own_expiry.filter(|it| it.at < UnixTime::now().as_secs()) {
            return Some(CertificateFault::Expired(expiry.certificate()));
        }

        if let Err(error) = self.reload(&LOADED.lock()) {
            return Some(CertificateFault::Unloadable(error.without_advice()));
        }

        // An external certificate loads even if it isn't valid yet, so check its dates separately.
        let error = credentials.external?.check_dates().err()?;
        Some(CertificateFault::Refused(error.external().to_string()))
    }

    /// The latest usable credentials.
    pub(super) fn latest(&self) -> Result<Credentials, CredentialsError> {
        let mut all = LOADED.lock();
        match self.reload(&all) {
            Ok(newer) => all.extend(newer.map(|loaded| (self.clone(), loaded))),
            Err(error) => {
                let Some(known) = all.get_mut(self) else { return Err(error) };
                // The repeated startup checks log nothing, so they must not use up the warning.
                if known.logged_error != error.why && tracing::enabled!(tracing::Level::WARN) {
                    warn!(%error, "can't reload the TLS files; keeping the current certificate");
                    known.logged_error = error.why;
                }
            }
        }
        Ok(all[self].credentials.clone())
    }

    fn reload(&self, all: &BTreeMap<Source, Loaded>) -> Result<Option<Loaded>, CredentialsError> {
        let known = all.get(self);
        if let Some(external) = ExternalCertificates::read(&self.directory())? {
            let own = self.file.with_file_name(ExternalCertificates::FILE);
            return load_if_changed(known, external.files().chain([&*own]), || {
                self.load_external(&external, all)
            })
            .map_err(CredentialsError::external);
        }

        let authority = self.file.with_file_name(CA_FILE);
        let Some(name) = &self.name else {
            return self.reload_for_etcd_clients(known, &authority).map_err(CredentialsError::external);
        };
        let files = [&*self.file, &*authority].into_iter();
        load_if_changed(known, files, || load(&self.file, Some(&authority), Some(name)))
    }

    /// Reloads the directory `gateway_tls`, which may lack its CA file only if the operator allows
    /// that. A process that has loaded a CA keeps it in any case, because the file may be in the
    /// middle of being replaced.
    fn reload_for_etcd_clients(
        &self,
        known: Option<&Loaded>,
        authority: &Path,
    ) -> Result<Option<Loaded>, CredentialsError> {
        // A dangling link shows that a CA is intended, so it doesn't count as absent.
        let is_absent = authority.symlink_metadata().is_err_and(|it| it.kind() == io::ErrorKind::NotFound);
        if is_absent && self.file.exists() && !is_allowed(ALLOW_ANONYMOUS_CLIENTS) {
            let why = format!(
                "the file is missing, so the gateway can't verify its clients: save the CA of their \
                 certificates under this name, or set {ALLOW_ANONYMOUS_CLIENTS}=1 to admit clients \
                 without a certificate"
            );
            return Err(CredentialsError::new(authority, why));
        }

        let had_authority = known.is_some_and(|known| known.credentials.verifies_callers());
        let authority = (had_authority || !is_absent).then_some(authority);
        let files = [&*self.file].into_iter().chain(authority);
        load_if_changed(known, files, || load(&self.file, authority, None))
    }

    fn directory(&self) -> PathBuf {
        self.file.with_file_name("")
    }

    fn is_client(&self) -> bool {
        self.file.file_stem() == Some(holder(ClientId(0).into()).as_ref())
    }

    fn load_external(
        &self,
        external: &ExternalCertificates,
        all: &BTreeMap<Source, Loaded>,
    ) -> Result<Credentials, CredentialsError> {
        // Only a peer trust file can be deferred. A gateway's trust file and the system's CAs take
        // effect at once.
        if self.name.is_none() || external.authority.is_none() {
            return external.load(self.clone(), None);
        }

        // Find the CAs that are in effect. All roles of a server (acceptor, proposer and learner)
        // share one TLS directory, so take the CAs from the role that loaded it most recently. A
        // role that starts while a trust file is deferred has no earlier CAs of its own.
        let directory = self.directory();
        let roles = all.iter().filter(|(source, _)| source.directory() == directory && !source.is_client());
        let newest = roles.map(|(_, loaded)| loaded).max_by_key(|loaded| loaded.loaded_at);
        let previous = newest.and_then(|loaded| loaded.credentials.peer_trust.clone());
        if self.is_client() {
            return external
                .load(self.clone(), previous.or_else(|| trust_copy::read(&directory).map(Arc::new)));
        }

        let credentials = external.load(self.clone(), previous)?;
        if let Some(trust) = &credentials.peer_trust {
            // Save the CAs in effect for the `synod` command, which runs in another process. Ignore
            // errors, because a full disk must not prevent the reload.
            let _ = trust_copy::write(&directory, trust);
        }

        let was_deferred = newest.is_some_and(|loaded| loaded.credentials.is_trust_deferred);
        match credentials.trust_warning() {
            Some(warning) if !was_deferred => warn!("{warning}"),
            None if was_deferred => info!("the peer trust file is in effect"),
            Some(_) | None => {}
        }
        Ok(credentials)
    }
}

fn load_if_changed<'a>(
    known: Option<&Loaded>,
    files: impl Iterator<Item = &'a Path>,
    load: impl FnOnce() -> Result<Credentials, CredentialsError>,
) -> Result<Option<Loaded>, CredentialsError> {
    let fingerprints = files.map(fingerprint).collect::<Result<Vec<_>, _>>()?;
    let is_retry_due =
        |known: &Loaded| known.credentials.is_trust_deferred && known.loaded_at.elapsed() > RETRY_INTERVAL;
    if known.is_some_and(|known| known.fingerprints == fingerprints && !is_retry_due(known)) {
        return Ok(None);
    }
    Ok(Some(Loaded {
        credentials: load()?,
        fingerprints,
        logged_error: String::new(),
        loaded_at: Instant::now(),
    }))
}

fn fingerprint(path: &Path) -> Result<Fingerprint, CredentialsError> {
    let file = fs::metadata(path).map_err(|error| CredentialsError::unreadable(path, error))?;
    Ok((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

/// An encrypted connection whose peer is verified again after each reload.
struct Watched {
    socket: Weak<WriteHalf>,
    /// The peer's certificate chain.
    chain: Vec<CertificateDer<'static>>,
    since: UnixTime,
    /// The credentials with which the chain was last verified.
    credentials: Credentials,
}

impl Credentials {
    /// Arranges for a background thread to close `socket` if the peer's `chain` stops being
    /// trusted.
    pub(crate) fn watch(self, socket: &Arc<WriteHalf>, chain: &[CertificateDer<'static>]) -> io::Result<()> {
        static WATCHER: Mutex<Option<Sender<Watched>>> = Mutex::new(None);
        let mut watcher = WATCHER.lock();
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

        let open = Watched {
            socket: Arc::downgrade(socket),
            chain: chain.into(),
            since: UnixTime::now(),
            credentials: self,
        };
        watcher.send(open).map_err(|_| io::Error::other("the thread that reloads certificates has ended"))
    }
}

fn watch(opened: &Receiver<Watched>) {
    while let Ok(first) = opened.recv() {
        let mut all = vec![first];
        while !all.is_empty() {
            thread::sleep(POLL_INTERVAL);
            all.extend(opened.try_iter());
            all.retain(|open| open.socket.strong_count() > 0);

            // Check each source's files only once per round.
            let (mut latest, before) = (BTreeMap::new(), all.len());
            all.retain_mut(|open| {
                let credentials = latest
                    .entry(Arc::clone(&open.credentials.source))
                    .or_insert_with_key(|source| source.latest());
                credentials.as_ref().map_or(true, |credentials| open.reverify(credentials))
            });

            if all.len() < before {
                warn!(
                    count = before - all.len(),
                    "closed connections whose CA is no longer in ca.pem, or whose certificate is revoked"
                );
            }
        }
    }
}

impl Watched {
    /// Verifies the peer with `credentials`. Closes the connection and returns false if that fails.
    fn reverify(&mut self, credentials: &Credentials) -> bool {
        if Arc::ptr_eq(&self.credentials.verifier, &credentials.verifier)
            || !credentials.verifier.client_auth_mandatory()
        {
            return true;
        }

        self.credentials = Credentials { dialed: self.credentials.dialed.take(), ..credentials.clone() };

        // An open connection may outlive the peer's certificate, so don't simply verify the chain
        // at the current time. Accept the chain if it is valid at either of two times:
        //
        // - When the connection began.
        // - Now, or when the certificate expired if that is earlier. This is needed for a renewed
        //   CA, which wasn't valid yet when the connection began.
        let expiry = self.chain.first().and_then(|own| Fields::of(own)).map_or(0, |own| own.not_after);
        let latest = UnixTime::since_unix_epoch(Duration::from_secs(expiry.min(UnixTime::now().as_secs())));
        let dialed = self.credentials.dialed.as_deref();
        let is_valid = [self.since, latest]
            .into_iter()
            .any(|time| credentials.verify_peer(&self.chain, dialed, time).is_ok());

        if !is_valid && let Some(half) = self.socket.upgrade() {
            // The peer may have closed it already.
            let _ = half.shut_down(Shutdown::Both);
        }
        is_valid
    }
}

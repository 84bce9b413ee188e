//! A private certificate authority for mutual TLS, which issues a certificate for every process.
//!
//! The authority's key can sign a certificate for any name. It is needed only here, and belongs on
//! no host of the cluster. [`synod_link`] says what a certificate proves.

#[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
mod no_crypto;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
use no_crypto::KeyPair;
#[cfg(any(feature = "aws-lc-rs", feature = "ring"))]
use rcgen::KeyPair;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyUsagePurpose,
};
use synod_link::{CA_FILE, GATEWAY, certified_name, holder, inspect, user_holder};
use synod_protocol::cluster::Protection;
use synod_protocol::{ClientId, Cluster};
use tempfile::{NamedTempFile, TempPath};

/// The file with the authority's key.
pub const AUTHORITY_KEY: &str = "ca.key";

/// The name that every process has besides its own, because Prometheus expects one server name for
/// all targets.
const METRICS: &str = "metrics";
/// The file of a client's certificate.
const CLIENT: &str = "client.pem";

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The validity period of a certificate.
const VALIDITY: Duration = Duration::from_secs(365 * DAY.as_secs());
/// The validity period of the authority's certificate.
const AUTHORITY_VALIDITY: Duration = Duration::from_secs(3_650 * DAY.as_secs());

/// Why certificates couldn't be made.
#[derive(Debug, thiserror::Error)]
pub enum CertificatesError {
    /// A file can't be read or written.
    #[error("cannot access {}: {error}; the existing certificates are intact", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// No certificate can have the user's name.
    #[error(
        "cannot create a certificate for the user {0:?}: the name may contain only lower-case letters, \
         digits, inner hyphens and dots\n\
         hint: this user can log in at a gateway with a password instead"
    )]
    User(String),
    /// No certificate can have this name.
    #[error(
        "{0:?} is not a valid name for a certificate; nothing was created\n\
         hint: the cluster's `name` and the hosts in `gateways` must consist of at most 63 letters, digits \
         and hyphens, with no hyphen at either end"
    )]
    Name(String),
    /// The cluster's authority isn't in this directory.
    #[error(
        "the cluster's certificate authority isn't in {}: {why}; nothing was created\n\
         hint: use the directory in which `synod admin certificates` created ca.key and ca.pem", directory.display()
    )]
    NoAuthority {
        /// The directory.
        directory: PathBuf,
        /// What was found instead.
        why: String,
    },
    /// The directory's files don't belong to one authority, so its certificates can't be renewed.
    #[error(
        "cannot renew the certificates in {}: {why}; nothing was changed\n\
         hint: use the directory in which `synod admin certificates` created ca.key and ca.pem, or restore \
         the file. If ca.key is lost, pass --new-ca, and follow \"Rotate the CA\" in docs/security.md",
        directory.display()
    )]
    OtherAuthority {
        /// The directory.
        directory: PathBuf,
        /// What is missing or doesn't match.
        why: String,
    },
    /// The authority's key can't be used.
    #[error(
        "cannot create a certificate for {name}: {error}\nhint: check that ca.key was created by `synod admin certificates`"
    )]
    Refused {
        /// The name in the certificate.
        name: String,
        /// The signing error.
        error: rcgen::Error,
    },
}

/// Issues a certificate for every process in the cluster file, one for clients, and one for
/// gateways. It also renews the directory's other certificates: those of users and of members added
/// later. The gateways' certificate keeps all its hosts. All are valid from a day before `now`. In
/// a directory without certificates, it creates the authority. Returns the paths of the files.
///
/// # Errors
/// If the directory has certificates but not their authority, a file can't be written, or the
/// cluster's name isn't valid in a certificate.
pub fn make(cluster: &Cluster, directory: &Path, now: SystemTime) -> Result<Vec<PathBuf>, CertificatesError> {
    let wanted = wanted_certificates(cluster, directory)?;
    let existing = Vec::from_iter(wanted.keys().filter(|path| path.symlink_metadata().is_ok()));
    Authority::load(directory, &existing, now)?.issue(directory, wanted, now)
}

/// Like [`make`], but replaces the authority. `ca.pem` then has the new authority first, and
/// processes keep trusting the older ones until they are deleted from it.
///
/// # Errors
/// If a file can't be written, or the cluster's name isn't valid in a certificate.
pub fn make_with_new_authority(
    cluster: &Cluster,
    directory: &Path,
    now: SystemTime,
) -> Result<Vec<PathBuf>, CertificatesError> {
    let wanted = wanted_certificates(cluster, directory)?;
    Authority::generate(read(&directory.join(CA_FILE))?, now)?.issue(directory, wanted, now)
}

/// The files to issue, each with the names of its certificate.
type Wanted = BTreeMap<PathBuf, Vec<String>>;

fn wanted_certificates(cluster: &Cluster, directory: &Path) -> Result<Wanted, CertificatesError> {
    let name = |holder: &str| certified_name(holder, &cluster.name);
    let file = |holder: &str| directory.join(format!("{holder}.pem"));
    let of_process = |holder: &str| (file(holder), vec![name(holder), name(METRICS)]);
    let nodes = cluster.nodes().chain(cluster.observers()).map(|(node, _)| holder(node));
    let mut wanted: BTreeMap<_, _> = nodes.map(|holder| of_process(&holder)).collect();
    wanted.insert(directory.join(CLIENT), vec![name(&holder(ClientId(0).into()))]);
    wanted.insert(file(GATEWAY), gateway_names(cluster));
    if let Some(invalid) = wanted.values().flatten().find(|name| !inspect::is_valid_name(name)) {
        return Err(CertificatesError::Name(invalid.clone()));
    }

    // The file may be older than a gateway, whose clients would refuse it without its host.
    wanted.entry(file(GATEWAY)).or_default().extend(unlisted_hosts(cluster, directory));

    // A certificate is renewed only if its name matches its path.
    for (relative_path, names, _) in list_certificates(directory) {
        let renewed = match relative_path.split_once('/') {
            Some((user, _)) => (directory.join(&relative_path), vec![name(&user_holder(user))]),
            None => of_process(relative_path.trim_end_matches(".pem")),
        };
        if names.first() == renewed.1.first() {
            wanted.entry(renewed.0).or_insert(renewed.1);
        }
    }
    Ok(wanted)
}

/// The names that the cluster file requires in the gateways' certificate. etcd's clients know a
/// gateway by its host.
fn gateway_names(cluster: &Cluster) -> Vec<String> {
    let hosts = cluster.gateways.iter().filter_map(|address| Some(address.rsplit_once(':')?.0));
    let hosts = hosts.chain(["localhost", "127.0.0.1"]).flat_map(|host| {
        let host = host.trim_matches(['[', ']', '.']);
        host.parse::<IpAddr>()
            .map_or_else(|_| with_service_aliases(host), |address| vec![address.to_string()])
    });
    [GATEWAY, METRICS].map(|holder| certified_name(holder, &cluster.name)).into_iter().chain(hosts).collect()
}

/// A host name, and if it is that of a Kubernetes Service, the other names that pods use for it.
fn with_service_aliases(host: &str) -> Vec<String> {
    let mut names = vec![host.to_string()];
    if let [service, namespace, "svc", ..] = Vec::from_iter(host.split('.'))[..] {
        let qualified = ["", ".svc", ".svc.cluster.local"].map(|end| format!("{service}.{namespace}{end}"));
        names.extend(qualified.into_iter().chain([service.into()]).filter(|alias| alias != host));
    }
    names
}

/// Checks that the cluster's clients and each of its members have a usable certificate, if it has
/// TLS.
pub fn check_all(cluster: &Cluster) -> Result<(), synod_link::CredentialsError> {
    let mut nodes = [ClientId(0).into()].into_iter().chain(cluster.nodes().map(|(node, _)| node));
    nodes.try_for_each(|node| synod_link::certificate_expiry(cluster, node).map(drop))
}

/// The hosts in the directory's certificate for gateways that the cluster file doesn't list. Empty
/// if the certificate belongs to another cluster.
pub fn unlisted_hosts(cluster: &Cluster, directory: &Path) -> Vec<String> {
    let listed = gateway_names(cluster);
    let mut names =
        inspect::names_and_addresses(&directory.join(format!("{GATEWAY}.pem"))).unwrap_or_default();
    if !names.contains(&certified_name(GATEWAY, &cluster.name)) {
        return Vec::new();
    }

    names.retain(|name| !listed.iter().any(|other| other.eq_ignore_ascii_case(name)));
    names.sort();
    names.dedup();
    names
}

/// The name in the directory's certificate for clients, if that is another cluster's.
pub fn foreign_name(cluster: &Cluster, directory: &Path) -> Option<String> {
    let (mut names, _) = inspect::names_and_expiry(&directory.join(CLIENT))?;
    if names.contains(&certified_name(&holder(ClientId(0).into()), &cluster.name)) {
        None
    } else {
        names.pop()
    }
}

/// Issues a certificate that grants only the rights of the user's roles. Returns a directory with
/// all files that the user needs.
///
/// # Errors
/// If the cluster's authority isn't there, a file can't be written, or the name doesn't suit.
pub fn make_for_user(
    cluster: &Cluster,
    directory: &Path,
    user: &str,
    now: SystemTime,
) -> Result<PathBuf, CertificatesError> {
    let is_allowed =
        |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || "-.".contains(letter);
    if !user.chars().all(is_allowed) || !inspect::is_valid_name(&user_holder(user)) {
        return Err(CertificatesError::User(user.into()));
    }
    let name = certified_name(&user_holder(user), &cluster.name);
    if !inspect::is_valid_name(&name) {
        return Err(CertificatesError::Name(name));
    }
    let refuse = |why| Err(CertificatesError::NoAuthority { directory: directory.into(), why });
    if let Some(file) = [AUTHORITY_KEY, CA_FILE].iter().find(|file| !directory.join(file).exists()) {
        return refuse(format!("there is no {file}"));
    }
    if let Protection::Tls(in_use) = &cluster.protection
        && inspect::share_no_ca(&in_use.join(CA_FILE), &directory.join(CA_FILE))
    {
        return refuse(format!("the cluster trusts a different CA, in {}", in_use.display()));
    }
    let own = directory.join(user);
    let authority = match Authority::load(directory, &[], now) {
        // Replacing the authority is no remedy for one user.
        Err(CertificatesError::OtherAuthority { why, .. }) => return refuse(why),
        loaded => loaded?,
    };
    authority.issue(directory, [(own.join(CLIENT), vec![name])].into(), now)?;
    Ok(own)
}

/// The expiry time of each certificate in the cluster's directories, in seconds since 1970, by
/// file.
pub(crate) fn expiry_times(cluster: &Cluster) -> BTreeMap<String, u64> {
    let mut ends = BTreeMap::new();
    if let Protection::Tls(directory) = &cluster.protection {
        ends.extend(list_certificates(directory).map(|(relative_path, _, end)| (relative_path, end)));
    }
    if let Some(other) = &cluster.gateway_tls {
        ends.extend(
            list_certificates(other)
                .map(|(relative_path, _, end)| (other.join(relative_path).display().to_string(), end)),
        );
    }
    ends
}

/// Lists the certificates in a directory, each with its relative path (`a1.pem`, `app/client.pem`),
/// its names and its expiry time.
fn list_certificates(directory: &Path) -> impl Iterator<Item = (String, Vec<String>, u64)> {
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(move |entry| {
        let name = entry.file_name().into_string().ok().filter(|name| !name.starts_with('.'))?;
        let relative_path = if entry.path().is_dir() { format!("{name}/{CLIENT}") } else { name };
        let file = directory.join(&relative_path);
        let (names, _) = relative_path.ends_with(".pem").then(|| inspect::names_and_expiry(&file))??;
        Some((relative_path, names, inspect::first_expiry(&file)?))
    })
}

/// A directory's authority, as it will be once the new certificates are written. One authority may
/// serve several clusters, because each certificate contains its cluster's name.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The content of `ca.pem`.
    trusted: String,
    /// The authority's own files that must be written, by name and in order.
    changes: Vec<(&'static str, String)>,
}

impl Authority {
    /// Creates an authority, and lists it before the `older` ones.
    fn generate(older: Option<String>, now: SystemTime) -> Result<Authority, CertificatesError> {
        let key = KeyPair::generate().map_err(unusable_key)?;
        let key_text = key.serialize_pem();
        let (issuer, own) = self_signed(key, now).map_err(unusable_key)?;
        let trusted = own + older.as_deref().unwrap_or_default();

        // After a crash between these two files, the next run can continue. It accepts the old key
        // beside the extended `ca.pem`, and a key alone in an empty directory.
        let mut changes = vec![(CA_FILE, trusted.clone()), (AUTHORITY_KEY, key_text)];
        if older.is_none() {
            changes.reverse();
        }
        Ok(Authority { issuer, trusted, changes })
    }

    /// Loads the authority that has signed the `existing` certificates, and renews it during its
    /// last year. Creates an authority only if the directory has no trace of one.
    fn load(
        directory: &Path,
        existing: &[&PathBuf],
        now: SystemTime,
    ) -> Result<Authority, CertificatesError> {
        let refuse = |why| Err(CertificatesError::OtherAuthority { directory: directory.into(), why });
        let trusted = read(&directory.join(CA_FILE))?;
        let Some(key) = read(&directory.join(AUTHORITY_KEY))? else {
            if trusted.is_some() || !existing.is_empty() {
                return refuse(format!("there is no {AUTHORITY_KEY}"));
            }
            return Authority::generate(None, now);
        };
        let (issuer, renewed) = match KeyPair::from_pem(&key) {
            Ok(key) => self_signed(key, now).map_err(unusable_key)?,
            Err(error) => return refuse(format!("{AUTHORITY_KEY} is unusable ({error})")),
        };

        // A lost `ca.pem` can be rebuilt from the key, if the certificates show that it is theirs.
        let Some(trusted) = trusted else {
            let is_signed = |path: &&PathBuf| {
                fs::read_to_string(path).is_ok_and(|text| inspect::verify(&text, &renewed, now).is_ok())
            };
            if !existing.is_empty() && !existing.iter().any(is_signed) {
                return refuse(format!(
                    "there is no {CA_FILE}, and {AUTHORITY_KEY} has signed no valid certificate"
                ));
            }
            return Ok(Authority { issuer, changes: vec![(CA_FILE, renewed.clone())], trusted: renewed });
        };

        // An authority that has expired can prove its key only at its last moment.
        let end = inspect::names_and_expiry(&directory.join(CA_FILE))
            .map(|(_, end)| UNIX_EPOCH + Duration::from_secs(end));
        let probe = |at| {
            let text = certificate(vec!["localhost".into()], at, &issuer).map_err(|it| it.to_string())?;
            inspect::verify(&text, &trusted, at)
        };
        if let Err(why) = probe(SystemTime::now())
            && end.is_none_or(|end| probe(end).is_err())
        {
            return refuse(format!("{AUTHORITY_KEY} doesn't belong to {CA_FILE} ({why})"));
        }

        // The authority's certificate must outlast the certificates that it signs.
        if end.is_some_and(|end| end < now + VALIDITY) {
            let trusted = renewed + &trusted;
            return Ok(Authority { issuer, changes: vec![(CA_FILE, trusted.clone())], trusted });
        }
        Ok(Authority { issuer, trusted, changes: Vec::new() })
    }

    /// Signs and writes the `wanted` certificates. A user's directory also gets a copy of `ca.pem`.
    /// Returns the paths of `ca.pem` and the certificates.
    fn issue(
        self,
        directory: &Path,
        wanted: Wanted,
        now: SystemTime,
    ) -> Result<Vec<PathBuf>, CertificatesError> {
        let public = directory.join(CA_FILE);
        let mut files =
            Vec::from_iter(self.changes.iter().map(|(name, text)| (directory.join(name), text.clone())));
        for (path, names) in &wanted {
            let copy = path.with_file_name(CA_FILE);
            if copy != public {
                files.push((copy, self.trusted.clone()));
            }
            files.push((path.clone(), self.sign(directory, names, now)?));
        }

        write_all(&files)?;
        Ok([public].into_iter().chain(wanted.into_keys()).collect())
    }

    /// Returns a new certificate with its key, after verifying that processes would accept it.
    fn sign(&self, directory: &Path, names: &[String], now: SystemTime) -> Result<String, CertificatesError> {
        let issue = |at: SystemTime| {
            certificate(names.into(), at, &self.issuer)
                .map_err(|error| CertificatesError::Refused { name: names[0].clone(), error })
        };
        let text = issue(now)?;
        let mut verdict = inspect::verify(&text, &self.trusted, now);
        // A backdated certificate may be older than its authority, which must be valid when it is
        // used.
        let present = SystemTime::now();
        if verdict.is_err() && now < present {
            verdict = inspect::verify(&issue(present)?, &self.trusted, present);
        }
        verdict.map(|()| text).map_err(|why| CertificatesError::NoAuthority {
            directory: directory.into(),
            why: format!("certificates signed with this ca.key would be rejected ({why})"),
        })
    }
}

/// The authority with this key, and a new certificate for it as PEM.
fn self_signed(key: KeyPair, now: SystemTime) -> Result<(Issuer<'static, KeyPair>, String), rcgen::Error> {
    let mut params = params(Vec::new(), now, AUTHORITY_VALIDITY)?;
    params.distinguished_name.push(DnType::CommonName, "Synod");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let text = params.self_signed(&key)?.pem();
    Ok((Issuer::new(params, key), text))
}

fn unusable_key(error: rcgen::Error) -> CertificatesError {
    CertificatesError::Refused { name: "the CA".into(), error }
}

/// Generates a key and a certificate with these names, as PEM.
fn certificate(
    names: Vec<String>,
    now: SystemTime,
    authority: &Issuer<'_, KeyPair>,
) -> Result<String, rcgen::Error> {
    let mut params = params(names, now, VALIDITY)?;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate()?;
    Ok(params.signed_by(&key, authority)?.pem() + &key.serialize_pem())
}

fn params(names: Vec<String>, now: SystemTime, valid: Duration) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = Default::default();
    // Backdating lets a host with a slow clock accept the certificate at once.
    params.not_before = (now - DAY).into();
    params.not_after = (now + valid).into();
    Ok(params)
}

/// Reads a file, if it exists. A dangling link is an error, because its file may be on a disk that
/// isn't mounted.
fn read(path: &Path) -> Result<Option<String>, CertificatesError> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => Ok(None),
        result => result.map(Some).map_err(failed(path)),
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> CertificatesError {
    move |error| CertificatesError::File { path: path.into(), error }
}

/// Replaces these files, in order, with ones that only their owner may read. Nothing is replaced
/// until all new files are on disk, so a full disk or an unwritable directory changes nothing.
fn write_all(files: &[(PathBuf, String)]) -> Result<(), CertificatesError> {
    // Each file takes a sync, and a member with automatic TLS renews all of them at each start.
    const AT_A_TIME: usize = 16;

    let mut staged = Vec::new();
    for group in files.chunks(AT_A_TIME) {
        thread::scope(|scope| {
            let mut writers = Vec::new();
            for (path, text) in group {
                let write = move || stage(path, text).map_err(failed(path));
                writers.push((thread::Builder::new().spawn_scoped(scope, write), write));
            }
            for (writer, write) in writers {
                staged.push(match writer {
                    Ok(writer) => writer.join().unwrap_or_else(|panic| resume_unwind(panic))?,
                    Err(_) => write()?,
                });
            }
            Ok::<_, CertificatesError>(())
        })?;
    }

    for ((path, _), file) in files.iter().zip(staged) {
        file.persist(path).map_err(|it| failed(path)(it.error))?;
    }
    for directory in BTreeSet::from_iter(files.iter().map(|(path, _)| path.with_file_name("."))) {
        File::open(&directory).and_then(|it| it.sync_all()).map_err(failed(&directory))?;
    }
    Ok(())
}

/// Writes `text` to a temporary file beside `path`.
fn stage(path: &Path, text: &str) -> io::Result<TempPath> {
    if path.is_dir() {
        return Err(ErrorKind::IsADirectory.into());
    }
    let directory = path.with_file_name("");
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;

    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file.into_temp_path())
}

#[test]
fn a_renewal_keeps_the_gateway_hosts_of_its_own_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let renew = |name: &str, gateways: &[&str]| {
        let mut cluster = Cluster::example((1, 1, 1), "");
        cluster.name = name.into();
        cluster.gateways = gateways.iter().map(ToString::to_string).collect();
        make(&cluster, directory.path(), SystemTime::now()).unwrap();
        unlisted_hosts(&cluster, directory.path())
    };

    assert!(renew("own", &["a.example:1", "b.example:1", "10.0.0.2:1", "[fd00:0::3]:1"]).is_empty());
    assert_eq!(renew("own", &["a.example:1"]), ["10.0.0.2", "b.example", "fd00::3"]);
    assert!(renew("other", &[]).is_empty());

    assert!(renew("other", &["etcd.db.svc:1"]).is_empty());
    assert_eq!(renew("other", &[]), ["etcd", "etcd.db", "etcd.db.svc", "etcd.db.svc.cluster.local"]);
}

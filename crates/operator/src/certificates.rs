//! Certificates for every process of a cluster, from an authority of its own.
//!
//! Whoever has the authority's key can make a certificate for any name, so that key is only needed
//! here, and belongs on no host of the cluster. [`synod_link`] says what a certificate proves.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use synod_link::{AUTHORITY, GATEWAY, certified_name, holder, user_holder};
use synod_protocol::{ClientId, Cluster};

/// The file with the authority's key.
pub const AUTHORITY_KEY: &str = "ca.key";

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a certificate counts.
const VALID: Duration = Duration::from_secs(365 * DAY.as_secs());
/// How long the authority counts.
const AUTHORITY_VALID: Duration = Duration::from_secs(3_650 * DAY.as_secs());

/// Why certificates couldn't be made.
#[derive(Debug, thiserror::Error)]
pub enum CertificatesError {
    /// A file can't be read or written.
    #[error("{}: {error}; no certificate was replaced by a broken one; run the command again once that is mended", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// No certificate can have the user's name.
    #[error(
        "no certificate can be made for the user {0:?}: only lower-case letters, digits, hyphens and dots can stand in one; such a user can log \
         in at a gateway with a password"
    )]
    User(String),
    /// The authority's key can't be used, or the cluster has a name that no certificate can have.
    #[error(
        "cannot make a certificate for {name}: {error}; the cluster's `name` must consist of letters, digits and hyphens"
    )]
    Refused {
        /// The name in the certificate.
        name: String,
        /// Why.
        error: rcgen::Error,
    },
}

/// Makes a new certificate for every process in the cluster file, one for clients, and one for
/// gateways. They count from a day before `now`. The first call makes the authority too. Returns
/// the files for the hosts.
///
/// # Errors
/// If a file can't be written, or the cluster's name doesn't suit.
pub fn make(cluster: &Cluster, directory: &Path, now: SystemTime) -> Result<Vec<PathBuf>, CertificatesError> {
    make_directory(directory)?;
    let authority = authority(directory, now)?;
    let nodes = cluster.nodes().chain(cluster.observers()).map(|(node, _)| (holder(node), Vec::new()));
    let client = (holder(ClientId(0).into()), Vec::new());
    // Etcd's clients know a gateway by its host.
    let hosts = cluster.gateways.iter().filter_map(|address| Some(address.rsplit_once(':')?.0));
    let hosts = hosts.chain(["localhost", "127.0.0.1"]).map(|host| host.trim_matches(['[', ']']).to_string());
    let gateway = (GATEWAY.to_string(), hosts.collect());
    let mut files = vec![directory.join(AUTHORITY)];
    for (holder, hosts) in nodes.chain([client, gateway]) {
        let path = directory.join(format!("{holder}.pem"));
        make_one(&path, certified_name(&holder, &cluster.name), hosts, now, &authority)?;
        files.push(path);
    }
    Ok(files)
}

/// Makes a new certificate for a user, who may do only what the user's roles may. Returns a
/// directory with all that the user needs.
///
/// # Errors
/// If a file can't be written, or no certificate can have this name.
pub fn make_for_user(
    cluster: &Cluster,
    directory: &Path,
    user: &str,
    now: SystemTime,
) -> Result<PathBuf, CertificatesError> {
    let is_fit = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
    if !user.split('.').all(|part| (1..=63).contains(&part.len()) && part.chars().all(is_fit)) {
        return Err(CertificatesError::User(user.into()));
    }
    make_directory(directory)?;
    let authority = authority(directory, now)?;
    let own = directory.join(user);
    make_directory(&own)?;
    let (known, copy) = (directory.join(AUTHORITY), own.join(AUTHORITY));
    fs::read_to_string(&known)
        .and_then(|text| write(&copy, &text))
        .map_err(|error| CertificatesError::File { path: copy, error })?;
    let file = own.join(format!("{}.pem", holder(ClientId(0).into())));
    make_one(&file, certified_name(&user_holder(user), &cluster.name), Vec::new(), now, &authority)?;
    Ok(own)
}

fn make_directory(path: &Path) -> Result<(), CertificatesError> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|error| CertificatesError::File { path: path.into(), error })
}

/// Writes a new certificate with its key.
fn make_one(
    path: &Path,
    name: String,
    hosts: Vec<String>,
    now: SystemTime,
    authority: &Issuer<'_, KeyPair>,
) -> Result<(), CertificatesError> {
    let names = [vec![name.clone()], hosts].concat();
    let text =
        certificate(names, now, authority).map_err(|error| CertificatesError::Refused { name, error })?;
    write(path, &text).map_err(|error| CertificatesError::File { path: path.into(), error })
}

/// The authority, made if its key isn't there. Processes go on believing an older one until it is
/// deleted from `ca.pem`. It may serve several clusters: their names are in what it signs.
fn authority(directory: &Path, now: SystemTime) -> Result<Issuer<'static, KeyPair>, CertificatesError> {
    let (public, secret) = (directory.join(AUTHORITY), directory.join(AUTHORITY_KEY));
    let name = "Synod".to_string();
    let refuse = |error| CertificatesError::Refused { name: name.clone(), error };
    let read = |path: &PathBuf| match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CertificatesError::File { path: path.clone(), error }),
    };
    let mut params = params(Vec::new(), now, AUTHORITY_VALID).map_err(refuse)?;
    params.distinguished_name.push(DnType::CommonName, name.clone());
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let (known, believed) = (read(&secret)?, read(&public)?);
    let key = match &known {
        Some(text) => KeyPair::from_pem(text),
        None => KeyPair::generate(),
    };
    let key = key.map_err(refuse)?;
    if known.is_none() || believed.is_none() {
        let text = params.self_signed(&key).map_err(refuse)?.pem() + &believed.unwrap_or_default();
        // First what others must believe: without the key, nothing has been signed yet.
        for (path, text) in [(&public, text), (&secret, key.serialize_pem())] {
            write(path, &text).map_err(|error| CertificatesError::File { path: path.clone(), error })?;
        }
    }
    Ok(Issuer::new(params, key))
}

/// A new key, and a certificate with these names.
fn certificate(
    names: Vec<String>,
    now: SystemTime,
    authority: &Issuer<'_, KeyPair>,
) -> Result<String, rcgen::Error> {
    let mut params = params(names, now, VALID)?;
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
    // A host whose clock is late shall take it today.
    params.not_before = (now - DAY).into();
    params.not_after = (now + valid).into();
    Ok(params)
}

/// Writes a file that only this user may read. Its name has the old content until the new one is
/// whole.
fn write(path: &Path, text: &str) -> io::Result<()> {
    let partial = path.with_extension("new");
    // One that was left behind may have other permissions.
    match fs::remove_file(&partial) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(partial, path)
}

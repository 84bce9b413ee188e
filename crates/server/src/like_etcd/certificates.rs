//! Translates etcd's TLS flags into the certificate directories that Synod's connections read.
//!
//! The operator's certificate files aren't copied. A certificate directory only has their paths, so
//! the files are reloaded when they change. If a TLS flag can't be enforced, the member refuses to
//! start. The exception is a cluster's only voting member with unusable flags for peer TLS, which
//! may start, but accepts no peers.

use std::env;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, anyhow, bail, ensure};
use sha2::{Digest, Sha256};
use synod_admin::certificates;
use synod_gateway::member_list::{Entry, MemberList};
use synod_gateway::syntax::{address, is_https};
use synod_link::{ANY_AUTHORITY_FILE, CA_FILE, ExternalCertificates, GATEWAY};
use synod_protocol::Cluster;
use synod_protocol::cluster::{Protection, is_loopback};
use tracing::warn;

use super::files::write_private;
use super::flag_types::TlsVersion;
use super::flags::Flags;
use super::plan::exposed_url;

/// The directory with the certificates for client ports, next to the cluster file.
pub(super) const CLIENT_TLS_DIR: &str = "client-tls";
/// The directory with the certificates for peers, next to the cluster file.
pub(super) const PEER_TLS_DIR: &str = "peer-tls";
/// The PKCS #8 prefix before the 32 bytes of an Ed25519 private key (RFC 8410, 7).
const ED25519_KEY: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The flags that restrict which peers may connect.
const RESTRICTING_FLAGS: [&str; 5] = [
    "peer-trusted-ca-file",
    "peer-client-cert-auth",
    "peer-crl-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
];
/// The flags that specify the certificates and keys that a member presents to its peers.
const IDENTITY_FLAGS: [&str; 4] =
    ["peer-cert-file", "peer-key-file", "peer-client-cert-file", "peer-client-key-file"];
/// The files in which Linux distributions keep the system's CA certificates. Only the first one
/// that exists is used.
const SYSTEM_FILES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const SYSTEM_DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";

/// How the members protect their connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeerSecurity {
    /// No TLS, so only connections within this host are allowed.
    OwnHost,
    /// No TLS, even between hosts, because the operator trusts the network.
    Insecure,
    /// TLS with a randomly generated CA. No other member has a certificate from that CA, so none
    /// can connect.
    Private,
    /// TLS that accepts a certificate from any CA, as etcd's `--peer-auto-tls` does. The string is
    /// `--initial-cluster-token`. This member derives its own CA's key from that token. Members of
    /// release 0.1.2 derive the same key, and accept certificates only from that CA.
    FromToken(String),
    /// TLS with the operator's certificates. Without `--peer-trusted-ca-file`, this member verifies
    /// the peers that it connects to, but not the peers that connect to it.
    External(Box<ExternalCertificates>),
}

impl PeerSecurity {
    /// Determines the peer security that the flags request for the member with this `number`.
    pub(super) fn of(flags: &Flags, list: &MemberList, number: u16) -> Result<PeerSecurity> {
        let is_alone = list.is_sole_voter(number);
        let own = list.by_number(number);
        // Release 0.1.1 gave each role its own address. The operator's certificates don't cover
        // those addresses, so a member from that release can't use them.
        let is_separate = own.is_some_and(|own| own.separate.is_some());

        let own_urls = own.map(|own| own.peer_urls.join(",")).unwrap_or_default();
        let has_https = flags.listen_peer_urls.or(&own_urls).iter().any(|url| is_https(url));
        let restriction = flags.first_in_use(&RESTRICTING_FLAGS);
        let trusts_system = restriction.is_none() && has_https && !is_alone;

        let identity =
            identity(flags, "peer-", flags.peer_cert_file.as_deref(), flags.peer_key_file.as_deref())?;
        let authority = path(flags, "peer-trusted-ca-file", flags.peer_trusted_ca_file.as_deref())?;
        if let Some(identity) = identity
            && (authority.is_some() || trusts_system)
            && !is_separate
        {
            return Ok(PeerSecurity::External(Box::new(ExternalCertificates {
                identity,
                client_identity: self::identity(
                    flags,
                    "peer-client-",
                    flags.peer_client_cert_file.as_deref(),
                    flags.peer_client_key_file.as_deref(),
                )?,
                authority,
                system_authorities: if trusts_system { system_authorities() } else { Vec::new() },
                revoked: path(flags, "peer-crl-file", flags.peer_crl_file.as_deref())?,
                allowed_common_names: flags.peer_cert_allowed_cn.clone(),
                allowed_hosts: flags.peer_cert_allowed_hostname.clone(),
                skips_callers_hosts: flags.peer_skip_client_san_verification.is_on(),
                ..algorithms(flags)?
            })));
        }

        // At this point, the operator's certificates can't be used. But flags that request them or
        // restrict peers must not be ignored. So a cluster's only voting member starts, but accepts
        // no peers. Any other member refuses to start.
        if let Some(flag) = restriction.or(flags.first_in_use(&IDENTITY_FLAGS)) {
            ensure!(
                is_alone || !is_separate,
                "--{flag} is not supported for a member that was created by release 0.1.1"
            );
            ensure!(
                is_alone,
                flags.cite(
                    flag,
                    format!(
                        "--{flag} needs all of --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
                    )
                )
            );
            return Ok(PeerSecurity::Private);
        }

        if flags.peer_auto_tls.is_on() || has_https {
            let obstacle = if algorithms(flags)?.refuses_tls13 {
                "--tls-max-version must allow TLS 1.3, which members use when no peer certificates are given"
            } else if !flags.peer_auto_tls.is_on() && remote_url(list, number).is_some() {
                "https:// peer URLs need either --peer-auto-tls, or --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
            } else {
                return Ok(PeerSecurity::FromToken(
                    flags.initial_cluster_token.as_deref().unwrap_or_default().into(),
                ));
            };
            ensure!(list.members.len() == 1, obstacle);
            return Ok(PeerSecurity::Private);
        }

        if (flags.insecure.is_on() || exposed_url(flags).is_some()) && !is_separate {
            return Ok(PeerSecurity::Insecure);
        }
        match remote_url(list, number) {
            Some(url) if !is_alone => bail!(
                "the member at {url} is on another host, and traffic between members is not encrypted\n\
                 hint: use https:// peer URLs with peer certificates, or set SYNOD_INSECURE=true if you trust \
                 everyone on that network"
            ),
            Some(_) | None => Ok(PeerSecurity::OwnHost),
        }
    }

    /// Whether inbound peers must present a certificate from the operator's CA.
    pub(super) fn has_authority(&self) -> bool {
        matches!(self, PeerSecurity::External(external) if external.authority.is_some())
    }

    /// Warns if the member uses the operator's certificates, but doesn't authenticate inbound
    /// peers.
    pub(super) fn warn_of_forgery(&self) {
        if matches!(self, PeerSecurity::External(_)) && !self.has_authority() {
            warn!(
                hint = "set --peer-trusted-ca-file on all members; until then, the peers' CA must be in the system's trust store, SSL_CERT_FILE or SSL_CERT_DIR",
                "peers can be forged, as in etcd: incoming peer connections are not authenticated, so anyone who reaches the peer URL can read and change all data"
            );
        }
    }

    /// Warns if `list` has other members, although this member accepts no peers. Returns whether it
    /// warned.
    pub(super) fn warn_if_closed_to(&self, list: &MemberList) -> bool {
        let is_closed = *self == PeerSecurity::Private && list.members.len() > 1;
        if is_closed {
            warn!(
                hint =
                    "restart this member with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
                "an added member can't join, because this member was started without peer certificates and rejects all peers"
            );
        }
        is_closed
    }

    /// Fails if the other members would reject the peer certificates of the member `own`.
    pub(super) fn check_for_peers(&self, own: &Entry) -> Result<()> {
        if let PeerSecurity::External(external) = self
            && let Some(defect) = external.defect_for_peers(address(&own.peer_urls[0]))
        {
            bail!("the other members would reject the peer certificate {defect}");
        }
        Ok(())
    }

    pub(super) fn protection(&self, home: &Path) -> Protection {
        match self {
            PeerSecurity::OwnHost => Protection::OwnHost,
            PeerSecurity::Insecure => Protection::Insecure,
            PeerSecurity::Private | PeerSecurity::FromToken(_) | PeerSecurity::External(_) => {
                Protection::Tls(home.join(PEER_TLS_DIR))
            }
        }
    }

    /// Writes the peer certificate directory of `cluster`, if it uses TLS. If the certificates are
    /// generated by Synod, this also renews them.
    pub(super) fn install(&self, cluster: &Cluster) -> Result<()> {
        let Protection::Tls(directory) = &cluster.protection else { return Ok(()) };
        let key_file = directory.join(certificates::AUTHORITY_KEY);
        if let PeerSecurity::FromToken(token) = self {
            let key =
                rcgen::KeyPair::try_from([ED25519_KEY, &Sha256::digest(token)[..]].concat())?.serialize_pem();
            if fs::read_to_string(&key_file).ok().as_ref() != Some(&key) {
                remove(&directory.join(CA_FILE))?;
                write_private(&key_file, &key)?;
            }
            write_private(&directory.join(ANY_AUTHORITY_FILE), "")?;
        } else if directory.join(ANY_AUTHORITY_FILE).exists() {
            // These files admit anybody. They must not come into effect if `external.toml` is lost.
            for file in [CA_FILE, certificates::AUTHORITY_KEY, ANY_AUTHORITY_FILE] {
                remove(&directory.join(file))?;
            }
        }

        if let PeerSecurity::External(external) = self {
            return refer_to(external, directory);
        }
        remove(&directory.join(ExternalCertificates::FILE))?;

        // No other host relies on the generated CA, so what is left of one can be discarded.
        if !key_file.exists() || !directory.join(CA_FILE).exists() {
            let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
            for file in files.filter(|file| file.extension() == Some("pem".as_ref())) {
                remove(&file)?;
            }
        }
        certificates::make(cluster, directory, SystemTime::now())?;
        Ok(())
    }
}

/// The paths at which etcd, like any Go program, looks for the system's CA certificates. They
/// depend on environment variables. The member saves the resulting paths, because the `synod`
/// command must use the same ones, and may run with a different environment.
fn system_authorities() -> Vec<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let usual_file = || SYSTEM_FILES.into_iter().map(PathBuf::from).find(|file| file.exists());
    let file = variable("SSL_CERT_FILE").map(PathBuf::from).or_else(usual_file);
    let directories = variable("SSL_CERT_DIR").unwrap_or_else(|| SYSTEM_DIRECTORIES.into());
    file.into_iter().chain(env::split_paths(&directories)).flat_map(std::path::absolute).collect()
}

/// The first peer URL that isn't a loopback address. Only the voting members and the member with
/// this `number` are considered.
fn remote_url(list: &MemberList, number: u16) -> Option<&String> {
    let members = list.voters().chain(list.by_number(number)).filter(|member| member.separate.is_none());
    members.filter_map(|member| member.peer_urls.first()).find(|url| !is_loopback(address(url)))
}

/// The certificates for the client ports. If `--auto-tls` must generate the server's certificate,
/// the result's `identity` has empty paths.
pub(super) fn for_clients(flags: &Flags) -> Result<ExternalCertificates> {
    let identity = identity(flags, "", flags.cert_file.as_deref(), flags.key_file.as_deref())?;
    ensure!(
        identity.is_some() || flags.auto_tls.is_on(),
        "https:// needs --cert-file and --key-file, or --auto-tls"
    );

    let authority = path(flags, "trusted-ca-file", flags.trusted_ca_file.as_deref())?;
    if let Some(flag) =
        flags.first_in_use(&["client-cert-auth", "client-crl-file", "client-cert-allowed-hostname"])
    {
        ensure!(authority.is_some(), flags.cite(flag, format!("--{flag} needs --trusted-ca-file")));
    }

    Ok(ExternalCertificates {
        identity: identity.unwrap_or_default(),
        authority,
        revoked: path(flags, "client-crl-file", flags.client_crl_file.as_deref())?,
        allowed_hosts: flags.client_cert_allowed_hostname.clone(),
        ..algorithms(flags)?
    })
}

/// Writes the certificate directory that the gateway reads. With `--auto-tls` and no certificate
/// file, generates a self-signed certificate.
pub(super) fn install_for_clients(flags: &Flags, directory: &Path) -> Result<()> {
    let mut external = for_clients(flags)?;
    if external.identity[0].as_os_str().is_empty() {
        let made = rcgen::generate_simple_self_signed(["localhost".into(), "127.0.0.1".into()])?;
        let file = directory.join(format!("{GATEWAY}.pem"));
        write_private(&file, &(made.cert.pem() + &made.signing_key.serialize_pem()))?;
        external.identity = [file.clone(), file];
    }

    refer_to(&external, directory)
}

/// Writes a file into `directory` that refers to the operator's certificate files.
fn refer_to(external: &ExternalCertificates, directory: &Path) -> Result<()> {
    let text = external.text().context("certificate paths must be valid UTF-8")?;
    write_private(&directory.join(ExternalCertificates::FILE), &text)
}

/// The absolute path of the `file` that `flag` names. Fails if the file isn't readable.
fn path(flags: &Flags, flag: &str, file: Option<&str>) -> Result<Option<PathBuf>> {
    let check = |path| {
        File::open(path)
            .and_then(|_| std::path::absolute(path))
            .map_err(|why| anyhow!(flags.cite(flag, format!("--{flag} {path}: {why}"))))
    };
    file.map(check).transpose()
}

/// The paths of a certificate and its key, if both flags with this `prefix` are given.
fn identity(
    flags: &Flags,
    prefix: &str,
    certificate: Option<&str>,
    key: Option<&str>,
) -> Result<Option<[PathBuf; 2]>> {
    let certificate = path(flags, &format!("{prefix}cert-file"), certificate)?;
    Ok(certificate.zip(path(flags, &format!("{prefix}key-file"), key)?).map(Into::into))
}

/// The TLS versions and cipher suites, which apply to both clients and peers.
fn algorithms(flags: &Flags) -> Result<ExternalCertificates> {
    Ok(ExternalCertificates {
        cipher_suites: flags.cipher_suites.checked()?.unwrap_or_default().0,
        refuses_tls12: flags.tls_min_version.checked()? == Some(TlsVersion::Tls13),
        refuses_tls13: flags.tls_max_version.checked()? == Some(TlsVersion::Tls12),
        ..ExternalCertificates::default()
    })
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::super::flags::tests::read;
    use super::super::plan::first_members;
    use super::*;

    #[test]
    fn what_clients_certificates_lack_is_named() {
        for (line, words) in [
            ("--listen-client-urls https://localhost:1", "--auto-tls"),
            ("--cert-file /none --key-file /none", "--cert-file /none"),
            ("--auto-tls --client-cert-auth", "--trusted-ca-file"),
            ("--auto-tls --client-crl-file /dev/null", "--trusted-ca-file"),
            ("--auto-tls --tls-min-version 1.3", "TLS1.3"),
            (
                "--auto-tls --cipher-suites TLS_RSA_WITH_AES_128_GCM_SHA256,TLS_AES_128_GCM_SHA256,TLS_NONE",
                "TLS_NONE",
            ),
        ] {
            assert!(for_clients(&read(line).unwrap().0).unwrap_err().to_string().contains(words), "{line}");
        }
    }

    #[test]
    fn no_flag_for_peers_is_ignored() {
        let security = |line: &str| {
            let (flags, _) = read(line).unwrap();
            let (list, number) = first_members(&flags).unwrap();
            PeerSecurity::of(&flags, &list, number).map_err(|error| error.to_string())
        };
        let two = |scheme| format!("--name a --initial-cluster a={scheme}://one:1,b={scheme}://two:1");
        for flag in RESTRICTING_FLAGS.into_iter().chain(IDENTITY_FLAGS) {
            let value = if flag == "peer-client-cert-auth" { "true" } else { "/dev/null" };
            assert_eq!(security(&format!("--{flag} {value}")), Ok(PeerSecurity::Private));
            assert!(
                security(&format!("{} --peer-auto-tls --{flag} {value}", two("https")))
                    .unwrap_err()
                    .contains(flag)
            );
        }
        let beside = |clients| security(&format!("{} --listen-client-urls {clients}", two("http")));
        for clients in ["http://localhost:1", "https://0.0.0.0:1,http://[::1]:2", "unix://one:1"] {
            assert!(beside(clients).unwrap_err().contains("SYNOD_INSECURE"), "{clients}");
        }
        assert_eq!(beside("http://0.0.0.0:1"), Ok(PeerSecurity::Insecure));
        assert!(security(&two("https")).unwrap_err().contains("--peer-auto-tls"));
        assert_eq!(security(&format!("{} --insecure", two("http"))), Ok(PeerSecurity::Insecure));
    }
}

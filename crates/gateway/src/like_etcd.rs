//! `--like-etcd`: takes etcd's flags, and starts a cluster as etcd would, for programs and tests
//! that start an etcd by themselves.
//!
//! This process is the member's gateway. A `synod-supervisor` runs its other processes, and ends
//! when this one does.

mod flags;
mod plan;

use std::convert::Infallible;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow, bail, ensure};
use sha2::{Digest, Sha256};
use synod_console::{Shutdown, eprintln, log, println};
use synod_gateway::settings::Settings;
use synod_gateway::{ListenConfig, Server, VERSION, ready_message};
use synod_link::{CA_FILE, GATEWAY, check_gateway_credentials};
use synod_operator::{StatusPoller, certificates};
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;
use synod_protocol::message::{PhaseName, Status};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use flags::{Flags, SUPPORTED};

/// The cluster file, and the directory of the certificates for clients. Both are in the data
/// directory.
const CLUSTER_FILE: &str = "cluster.toml";
const CLIENT_TLS_DIR: &str = "client-tls";
/// How long the ports stay closed while there is no leader: many programs take an open port for
/// "ready".
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// Time between two polls for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time between two reloads of the certificates that the flags name.
const CERT_RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// The age at which the certificates of the member's own processes are reissued.
const CERT_RENEW_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// The PKCS #8 prefix before the 32 bytes of an Ed25519 private key (RFC 8410, 7).
const ED25519_KEY: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The arguments for etcd, if the first argument is `--like-etcd` or this program is named `etcd`.
pub(crate) fn etcd_arguments(mut arguments: impl Iterator<Item = String>) -> Option<Vec<String>> {
    let is_named = Path::new(&arguments.next()?).ends_with("etcd");
    let mut arguments = arguments.peekable();
    (arguments.next_if_eq("--like-etcd").is_some() || is_named).then(|| arguments.collect())
}

/// Runs one member until it is asked to stop.
pub(crate) async fn run(arguments: Vec<String>) -> Result<()> {
    let has = |flag| arguments.iter().any(|one| one.starts_with('-') && one.trim_start_matches('-') == flag);
    if has("version") {
        println!("etcd Version: {VERSION}\nSynod Version: {}", env!("CARGO_PKG_VERSION"));
        return Ok(());
    }
    if has("help") || has("h") {
        println!(
            "Starts Synod in the place of an etcd. It obeys these flags:\n  --{}",
            SUPPORTED.replace(' ', "\n  --")
        );
        return Ok(());
    }
    let (member, ports) = Member::prepare(&arguments).context("nothing was started")?;
    let mut stop = Shutdown::listen()?;
    let program =
        std::env::current_exe().context("cannot find this executable")?.with_file_name("synod-supervisor");
    let mut command = Command::new(&program);
    command.args(["up", "--lifeline", "--only", &member.id.to_string()]).env_remove("SYNOD_INSECURE");
    command.arg("--cluster").arg(member.data_dir.join(CLUSTER_FILE)).arg("--data-dir").arg(&member.data_dir);
    let supervisor = command.stdin(Stdio::piped()).stdout(io::stderr()).process_group(0).spawn();
    let mut supervisor =
        supervisor.with_context(|| format!("cannot run {}, which must be there too", program.display()))?;
    let lifeline = supervisor.stdin.take();
    let result = tokio::select! {
        biased;
        () = stop.requested() => Ok(()),
        Err(error) = member.serve(ports) => Err(error),
        _ = supervisor.wait() => Err(anyhow!("the supervisor of its processes has ended")),
    };
    drop(lifeline);
    supervisor.wait().await?;
    result
}

/// A member whose cluster file and certificates are written.
struct Member {
    id: usize,
    flags: Flags,
    data_dir: PathBuf,
    cluster: Cluster,
    settings: Settings,
}

impl Member {
    fn prepare(arguments: &[String]) -> Result<(Member, Vec<ListenConfig>)> {
        let variables = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()));
        let (flags, unused) = Flags::read(arguments, variables)?;
        if !unused.is_empty() {
            eprintln!("synod-gateway: ignoring unsupported flags: {unused:?}");
        }
        let data_dir = flags
            .get("data-dir")
            .map_or_else(|| format!("{}.etcd", plan::name(&flags)).into(), PathBuf::from);
        let (file, keys) = (data_dir.join(CLUSTER_FILE), data_dir.join(CLIENT_TLS_DIR));
        ensure!(
            file.exists() || !data_dir.join("member/snap").exists(),
            "{} has an etcd's data, which Synod can't read: choose another --data-dir, then copy with `synod-gateway import`",
            data_dir.display()
        );
        let (id, text) = plan::cluster_file(&flags, Cluster::read(&file).ok().as_ref())?;
        let mut cluster = Cluster::parse(&text, &[])?;
        let (ports, settings) = (plan::ports(&flags, &cluster, &keys)?, plan::settings(&flags)?);
        let limit = cluster.limits.value_bytes;
        if flags.number("max-request-bytes")?.is_some_and(|wanted| wanted as u64 != limit) {
            eprintln!(
                "synod-gateway: --max-request-bytes is {limit} here: 1.5 to 4 MiB, fixed at the first start"
            );
        }
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&keys);
        made.and_then(|()| write_private(&file, &text))
            .with_context(|| format!("cannot write {}", file.display()))?;
        if let Some(port) = ports.iter().find(|port| port.cluster.gateway_tls.is_some()) {
            install_client_certificates(&flags, &keys)?;
            check_gateway_credentials(&port.cluster)
                .context("--cert-file, --key-file or --trusted-ca-file can't be used")?;
        }
        if let Protection::Tls(directory) = &mut cluster.protection {
            *directory = data_dir.join(&*directory);
        }
        let member = Member { id, flags, data_dir, cluster, settings };
        member.issue_peer_certificates()?;
        Ok((member, ports))
    }

    /// Issues the certificates of the member's processes. A single member generates a random CA, so
    /// nobody else can connect. Several members derive one CA from their flags: like etcd's
    /// `--peer-auto-tls`, that encrypts but doesn't authenticate.
    fn issue_peer_certificates(&self) -> Result<()> {
        if let Protection::Tls(directory) = &self.cluster.protection {
            if self.cluster.acceptors.len() > 1 {
                let seed = Sha256::digest(self.flags.get("initial-cluster-token").unwrap_or_default());
                let key = rcgen::KeyPair::try_from([ED25519_KEY, &seed[..]].concat())?;
                DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
                write_private(&directory.join(certificates::AUTHORITY_KEY), &key.serialize_pem())?;
            }
            certificates::make(&self.cluster, directory, SystemTime::now())?;
        }
        Ok(())
    }

    async fn serve(&self, ports: Vec<ListenConfig>) -> Result<Infallible> {
        let _or_timed_out = timeout(LEADER_WAIT, self.wait_for_leader()).await;
        let all = ports.iter().map(|port| &port.address[..]).collect::<Vec<_>>().join(", ");
        let server = Server::bind_with(&self.cluster, ports, self.settings.clone()).await;
        let server = server.with_context(|| format!("cannot listen at {all}"))?;
        let announce_and_refresh = async {
            self.wait_for_leader().await;
            while !server.has_leader() {
                sleep(LEADER_POLL_INTERVAL).await;
            }
            log::announce(ready_message(&server.addresses));
            synod_console::ready();
            self.refresh_certificates().await
        };
        tokio::select! {
            never = server.serve() => Ok(never),
            never = announce_and_refresh => Ok(never),
        }
    }

    async fn wait_for_leader(&self) {
        let leads = |_, status| {
            matches!(status, Status::Proposer(it) if it.phase == PhaseName::Leading).then_some(())
        };
        let poller = StatusPoller::new(&self.cluster, self.cluster.proposers.keys().copied(), LEADER_WAIT);
        poller.first(LEADER_POLL_INTERVAL, leads).await;
    }

    /// As in etcd, new certificates take effect without a restart. Failures are retried.
    async fn refresh_certificates(&self) -> Infallible {
        let mut issued_at = Instant::now();
        loop {
            sleep(CERT_RELOAD_INTERVAL).await;
            if self.flags.get("cert-file").and(self.flags.get("key-file")).is_some() {
                let _being_replaced =
                    install_client_certificates(&self.flags, &self.data_dir.join(CLIENT_TLS_DIR));
            }
            if issued_at.elapsed() > CERT_RENEW_AGE && self.issue_peer_certificates().is_ok() {
                issued_at = Instant::now();
            }
        }
    }
}

/// Copies the certificates that etcd's flags name to where the gateway reads them.
fn install_client_certificates(flags: &Flags, directory: &Path) -> Result<()> {
    let read = |flag: &str| {
        let read = |path| fs::read_to_string(path).with_context(|| format!("--{flag} {path}"));
        flags.get(flag).map(read).transpose()
    };
    let identity = match (read("cert-file")?, read("key-file")?) {
        (Some(certificate), Some(key)) => format!("{certificate}\n{key}"),
        _ if flags.is_on("auto-tls") => {
            let made = rcgen::generate_simple_self_signed(["localhost".into(), "127.0.0.1".into()])?;
            made.cert.pem() + &made.signing_key.serialize_pem()
        }
        _ => bail!("https:// needs --cert-file and --key-file, or --auto-tls"),
    };
    let authority = directory.join(CA_FILE);
    let written = match read("trusted-ca-file")? {
        Some(text) => write_private(&authority, &text),
        None if flags.is_on("client-cert-auth") => {
            bail!("--client-cert-auth needs --trusted-ca-file")
        }
        // Remove the CA of an earlier start.
        None => match fs::remove_file(&authority) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        },
    };
    written
        .and_then(|()| write_private(&directory.join(format!("{GATEWAY}.pem")), &identity))
        .with_context(|| format!("cannot write to {}", directory.display()))
}

/// Atomically replaces a file with one that only this user may read, unless it has this text
/// already.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    let new = path.with_extension("new");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all())?;
    fs::rename(new, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_mode_is_selected_by_flag_or_program_name() {
        let etcd_arguments = |line: &str| etcd_arguments(line.split(' ').map(String::from));
        assert_eq!(etcd_arguments("synod-gateway --listen x"), None);
        assert_eq!(etcd_arguments("synod-gateway --like-etcd -h").unwrap(), ["-h"]);
        assert_eq!(etcd_arguments("/bin/etcd -h").unwrap(), ["-h"]);
    }

    #[test]
    fn missing_certificates_are_named() {
        let flags = |line| flags::tests::read(line).unwrap().0;
        let error_for =
            |line| install_client_certificates(&flags(line), Path::new("nowhere")).unwrap_err().to_string();
        assert!(error_for("--listen-client-urls https://localhost:1").contains("--auto-tls"));
        assert!(error_for("--cert-file /none --key-file /none").contains("--cert-file /none"));
        assert!(error_for("--auto-tls --client-cert-auth").contains("--trusted-ca-file"));
    }
}

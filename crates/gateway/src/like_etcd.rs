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
use synod_console::{Stop, eprintln, log, println};
use synod_gateway::settings::Settings;
use synod_gateway::{Door, Port, VERSION, ready};
use synod_link::{AUTHORITY, GATEWAY, check_gateway_keys};
use synod_operator::{ask, certificates};
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;
use synod_protocol::message::{PhaseName, Status};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use flags::{Flags, OBEYED};

/// The cluster file, and the directory of the certificates for clients, in the data directory.
const FILE: &str = "cluster.toml";
const CERTIFICATES: &str = "client-tls";
/// How long the ports stay closed while there is no leader: many take an open port for "ready".
const CLOSED: Duration = Duration::from_secs(5);
/// Time between two looks for a leader.
const SOON: Duration = Duration::from_millis(20);
/// Time between two looks at the certificates that the flags name.
const REREAD: Duration = Duration::from_secs(2);
/// The age at which the certificates of the member's own processes are made anew.
const RENEW: Duration = Duration::from_secs(24 * 60 * 60);
/// What stands before the 32 bytes of a private key in a file (RFC 8410, 7).
const ED25519_KEY: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The arguments for etcd, if the first one says so, or this program is called `etcd`.
pub(crate) fn asked(mut arguments: impl Iterator<Item = String>) -> Option<Vec<String>> {
    let is_named = Path::new(&arguments.next()?).ends_with("etcd");
    let mut arguments = arguments.peekable();
    (arguments.next_if_eq("--like-etcd").is_some() || is_named).then(|| arguments.collect())
}

/// Is a member until it is asked to stop.
pub(crate) async fn run(arguments: Vec<String>) -> Result<()> {
    let has = |flag| arguments.iter().any(|one| one.starts_with('-') && one.trim_start_matches('-') == flag);
    if has("version") {
        println!("etcd Version: {VERSION}\nSynod Version: {}", env!("CARGO_PKG_VERSION"));
        return Ok(());
    }
    if has("help") || has("h") {
        println!(
            "Starts Synod in the place of an etcd. It obeys these flags:\n  --{}",
            OBEYED.replace(' ', "\n  --")
        );
        return Ok(());
    }
    let (member, ports) = Member::prepare(&arguments).context("nothing was started")?;
    let mut asked = Stop::listen()?;
    let program =
        std::env::current_exe().context("cannot find this executable")?.with_file_name("synod-supervisor");
    let mut command = Command::new(&program);
    command.args(["up", "--lifeline", "--only", &member.id.to_string()]).env_remove("SYNOD_INSECURE");
    command.arg("--cluster").arg(member.data_dir.join(FILE)).arg("--data-dir").arg(&member.data_dir);
    let supervisor = command.stdin(Stdio::piped()).stdout(io::stderr()).process_group(0).spawn();
    let mut supervisor =
        supervisor.with_context(|| format!("cannot run {}, which must be there too", program.display()))?;
    let lifeline = supervisor.stdin.take();
    let ended = tokio::select! {
        biased;
        () = asked.asked() => Ok(()),
        Err(error) = member.serve(ports) => Err(error),
        _ = supervisor.wait() => Err(anyhow!("the supervisor of its processes has ended")),
    };
    drop(lifeline);
    supervisor.wait().await?;
    ended
}

/// A member whose files are written.
struct Member {
    id: usize,
    flags: Flags,
    data_dir: PathBuf,
    cluster: Cluster,
    settings: Settings,
}

impl Member {
    fn prepare(arguments: &[String]) -> Result<(Member, Vec<Port>)> {
        let variables = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()));
        let (flags, unused) = Flags::read(arguments, variables)?;
        if !unused.is_empty() {
            eprintln!("synod-gateway: passes over flags that mean nothing here: {unused:?}");
        }
        let data_dir = flags
            .get("data-dir")
            .map_or_else(|| format!("{}.etcd", plan::name(&flags)).into(), PathBuf::from);
        let (file, keys) = (data_dir.join(FILE), data_dir.join(CERTIFICATES));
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
        made.and_then(|()| write(&file, &text))
            .with_context(|| format!("cannot write {}", file.display()))?;
        if let Some(port) = ports.iter().find(|port| port.cluster.gateway_tls.is_some()) {
            certify(&flags, &keys)?;
            check_gateway_keys(&port.cluster)
                .context("--cert-file, --key-file or --trusted-ca-file can't be used")?;
        }
        if let Protection::Tls(directory) = &mut cluster.protection {
            *directory = data_dir.join(&*directory);
        }
        let member = Member { id, flags, data_dir, cluster, settings };
        member.certify_processes()?;
        Ok((member, ports))
    }

    /// A lone member draws an authority, so its processes let nobody else in. Several derive one
    /// from their flags: as etcd's `--peer-auto-tls`, that encrypts, and keeps nobody out.
    fn certify_processes(&self) -> Result<()> {
        if let Protection::Tls(directory) = &self.cluster.protection {
            if self.cluster.acceptors.len() > 1 {
                let seed = Sha256::digest(self.flags.get("initial-cluster-token").unwrap_or_default());
                let key = rcgen::KeyPair::try_from([ED25519_KEY, &seed[..]].concat())?;
                DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
                write(&directory.join(certificates::AUTHORITY_KEY), &key.serialize_pem())?;
            }
            certificates::make(&self.cluster, directory, SystemTime::now())?;
        }
        Ok(())
    }

    async fn serve(&self, ports: Vec<Port>) -> Result<Infallible> {
        let _or_later = timeout(CLOSED, self.until_led()).await;
        let all = ports.iter().map(|port| &port.address[..]).collect::<Vec<_>>().join(", ");
        let door = Door::open_with(&self.cluster, ports, self.settings.clone()).await;
        let door = door.with_context(|| format!("cannot listen at {all}"))?;
        let tend = async {
            self.until_led().await;
            while !door.has_leader() {
                sleep(SOON).await;
            }
            log::announce(ready(&door.addresses));
            synod_console::ready();
            self.keep_certified().await
        };
        tokio::select! {
            never = door.take() => Ok(never),
            never = tend => Ok(never),
        }
    }

    async fn until_led(&self) {
        for id in self.cluster.proposers.keys().cycle() {
            match ask::status(&self.cluster, (*id).into(), CLOSED).await {
                Ok(Status::Proposer(proposer)) if proposer.phase == PhaseName::Leading => return,
                Ok(_) | Err(_) => sleep(SOON).await,
            }
        }
    }

    /// As with etcd, new certificates count without a restart. What fails is tried again.
    async fn keep_certified(&self) -> Infallible {
        let mut made = Instant::now();
        loop {
            sleep(REREAD).await;
            if self.flags.get("cert-file").and(self.flags.get("key-file")).is_some() {
                let _being_replaced = certify(&self.flags, &self.data_dir.join(CERTIFICATES));
            }
            if made.elapsed() > RENEW && self.certify_processes().is_ok() {
                made = Instant::now();
            }
        }
    }
}

/// Puts the certificates in etcd's flags where a gateway looks for them.
fn certify(flags: &Flags, directory: &Path) -> Result<()> {
    let read = |flag: &str| {
        let read = |path| fs::read_to_string(path).with_context(|| format!("--{flag} {path}"));
        flags.get(flag).map(read).transpose()
    };
    let own = match (read("cert-file")?, read("key-file")?) {
        (Some(certificate), Some(key)) => format!("{certificate}\n{key}"),
        _ if flags.is_on("auto-tls") => {
            let made = rcgen::generate_simple_self_signed(["localhost".into(), "127.0.0.1".into()])?;
            made.cert.pem() + &made.signing_key.serialize_pem()
        }
        _ => bail!("https:// needs --cert-file and --key-file, or --auto-tls"),
    };
    let authority = directory.join(AUTHORITY);
    let written = match read("trusted-ca-file")? {
        Some(text) => write(&authority, &text),
        None if flags.is_on("client-cert-auth") => {
            bail!("--client-cert-auth needs --trusted-ca-file")
        }
        // From an earlier start.
        None => match fs::remove_file(&authority) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        },
    };
    written
        .and_then(|()| write(&directory.join(format!("{GATEWAY}.pem")), &own))
        .with_context(|| format!("cannot write to {}", directory.display()))
}

/// Replaces a file by one that only this user may read, unless it has this text already.
fn write(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|there| there == text) {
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
    fn it_is_asked_for_by_a_flag_or_by_its_name() {
        let asked = |line: &str| asked(line.split(' ').map(String::from));
        assert_eq!(asked("synod-gateway --listen x"), None);
        assert_eq!(asked("synod-gateway --like-etcd -h").unwrap(), ["-h"]);
        assert_eq!(asked("/bin/etcd -h").unwrap(), ["-h"]);
    }

    #[test]
    fn missing_certificates_are_named() {
        let flags = |line| flags::tests::read(line).unwrap().0;
        let uncertified = |line| certify(&flags(line), Path::new("nowhere")).unwrap_err().to_string();
        assert!(uncertified("--listen-client-urls https://localhost:1").contains("--auto-tls"));
        assert!(uncertified("--cert-file /none --key-file /none").contains("--cert-file /none"));
        assert!(uncertified("--auto-tls --client-cert-auth").contains("--trusted-ca-file"));
    }
}

//! `--like-etcd`: takes etcd's flags, and starts a cluster as etcd would, for programs and tests
//! that start an etcd by themselves.
//!
//! Each member of `--initial-cluster` runs an acceptor, a proposer and a learner. They listen at
//! the port of the member's peer URL, on 127.0.0.1, 127.0.0.2 and 127.0.0.3. So every member knows
//! the whole cluster without asking anybody. From then on this process is a `synod-supervisor`.
//!
//! Clients may connect with TLS, as to an etcd. Members are on one host, so they never encrypt.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use synod_console::eprintln;
use synod_link::{AUTHORITY, GATEWAY};
use synod_protocol::cluster::is_own_host;

/// The flags that have a meaning here. Etcd has more; they are passed over, and named.
const KNOWN: [&str; 13] = [
    "name",
    "data-dir",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-cert-auth",
    "auto-tls",
];
/// Flags that keep clients out. To pass over them would let these clients in.
const KEEPS_OUT: [&str; 3] = ["client-crl-file", "client-cert-allowed-cn", "client-cert-allowed-hostname"];
/// The directory of the certificates for clients, beside the cluster file.
const CERTIFICATES: &str = "client-tls";

/// Etcd's flags, without their dashes.
pub(crate) type Flags = BTreeMap<String, String>;

/// Etcd's flags, if the first argument asks for them. Variables like `ETCD_NAME` count too.
pub(crate) fn asked(arguments: impl Iterator<Item = String>) -> Option<Flags> {
    let mut arguments = arguments.skip(1).peekable();
    arguments.next_if(|first| first == "--like-etcd")?;
    let variables = std::env::vars().filter_map(|(name, value)| {
        Some((name.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-"), value))
    });
    let mut flags: Flags = variables.collect();
    while let Some(argument) = arguments.next() {
        let flag = argument.trim_start_matches('-');
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, value.to_string()),
            None => (flag, arguments.next_if(|next| !next.starts_with('-')).unwrap_or_else(|| "true".into())),
        };
        flags.insert(name.to_string(), value);
    }
    Some(flags)
}

/// Becomes the supervisor of the member's processes. Returns only if that fails.
pub(crate) fn start(flags: Flags) -> Result<()> {
    if let Some(flag) = KEEPS_OUT.into_iter().find(|flag| flags.contains_key(*flag)) {
        bail!("--{flag} isn't there: whom it keeps out would be let in, so nothing was started");
    }
    let unknown: Vec<_> = flags.keys().filter(|flag| !KNOWN.contains(&flag.as_str())).collect();
    if !unknown.is_empty() {
        eprintln!("synod-gateway: passes over flags that mean nothing here: {unknown:?}");
    }
    let (id, text) = cluster_file(&flags)?;
    let name = flags.get("name").map_or("default", String::as_str);
    let data_dir = flags.get("data-dir").map_or_else(|| format!("{name}.etcd").into(), PathBuf::from);
    let file = data_dir.join("cluster.toml");
    fs::create_dir_all(data_dir.join(CERTIFICATES))
        .and_then(|()| fs::write(&file, text))
        .with_context(|| format!("cannot write {}", file.display()))?;
    if is_encrypted(&flags) {
        certify(&flags, &data_dir.join(CERTIFICATES))?;
    }
    let own = std::env::current_exe().context("cannot find this executable")?;
    let supervisor = own.with_file_name("synod-supervisor");
    let failed = Command::new(&supervisor)
        .arg("up")
        .arg("--cluster")
        .arg(&file)
        .arg("--data-dir")
        .arg(&data_dir)
        .args(["--only", &id.to_string()])
        .exec();
    Err(failed).with_context(|| format!("cannot run {}, which must be there too", supervisor.display()))
}

/// Whether clients connect with TLS. As with etcd, their URL decides that.
fn is_encrypted(flags: &Flags) -> bool {
    flags.get("listen-client-urls").is_some_and(|urls| urls.contains("https://"))
}

/// Puts the certificates in etcd's flags where a gateway looks for them.
fn certify(flags: &Flags, directory: &Path) -> Result<()> {
    let read = |flag: &str| {
        let read =
            |path| fs::read_to_string(path).with_context(|| format!("--{flag} {path}: nothing was started"));
        flags.get(flag).map(read).transpose()
    };
    let own = match (read("cert-file")?, read("key-file")?) {
        (Some(certificate), Some(key)) => format!("{certificate}\n{key}"),
        _ if flags.get("auto-tls").is_some_and(|wanted| wanted == "true") => {
            let made = rcgen::generate_simple_self_signed(["localhost".into(), "127.0.0.1".into()])?;
            made.cert.pem() + &made.signing_key.serialize_pem()
        }
        _ => bail!("https:// needs --cert-file and --key-file, or --auto-tls: nothing was started"),
    };
    let authority = directory.join(AUTHORITY);
    let written = match read("trusted-ca-file")? {
        Some(text) => write(&authority, &text),
        None if flags.contains_key("client-cert-auth") => {
            bail!("--client-cert-auth needs --trusted-ca-file: nothing was started")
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

/// Writes a file that only this user may read.
fn write(path: &Path, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())
}

/// This member's number, and the cluster file.
fn cluster_file(flags: &Flags) -> Result<(u16, String)> {
    let flag = |name: &str, default: &str| flags.get(name).map_or_else(|| default.into(), String::clone);
    let name = flag("name", "default");
    let peer = flag("initial-advertise-peer-urls", &flag("listen-peer-urls", "http://localhost:2380"));
    let members = flag("initial-cluster", &format!("{name}={peer}"));
    let mut listed: Vec<(&str, String)> = Vec::new();
    for member in members.split(',') {
        let (name, url) = member.split_once('=').with_context(|| {
            format!("--initial-cluster: {member:?} isn't like name=http://127.0.0.1:2380")
        })?;
        let address = address(url)?;
        if !is_own_host(&address) {
            bail!(
                "--initial-cluster: {address} is on another host: nothing was started; such a cluster is only for one host; for several, start \
                 Synod's daemons (deploy/docs/install.md)"
            );
        }
        // A member may have several URLs.
        if listed.iter().all(|(known, _)| *known != name) {
            listed.push((name, address));
        }
    }
    let own = listed.iter().position(|(listed, _)| *listed == name);
    let own = own.with_context(|| format!("--initial-cluster has no member called {name:?}"))?;
    let clients = flag("listen-client-urls", "http://localhost:2379");
    let clients: Vec<String> = clients.split(',').map(address).collect::<Result<_>>()?;
    let is_encrypted = is_encrypted(flags);
    if let Some(open) = clients.iter().find(|address| !is_encrypted && !is_own_host(address)) {
        bail!(
            "--listen-client-urls: others could reach {open}, and nothing is encrypted: nothing was started; listen at 127.0.0.1"
        );
    }
    let mut text = format!("name = \"like-etcd\"\ngateways = {clients:?}\n");
    if is_encrypted {
        writeln!(text, "gateway_tls = {CERTIFICATES:?}")?;
    }
    text += "[limits]\nvalue_bytes = 1572864\n";
    for (id, (_, address)) in (1..).zip(&listed) {
        let port = address.rsplit_once(':').map_or("", |(_, port)| port);
        for (host, table) in (1..).zip(["acceptors", "proposers", "learners"]) {
            writeln!(text, "[[{table}]]\nid = {id}\naddress = \"127.0.0.{host}:{port}\"")?;
        }
    }
    Ok((u16::try_from(own)? + 1, text))
}

/// The address in a URL.
fn address(url: &str) -> Result<String> {
    let address = url.strip_prefix("http://").or(url.strip_prefix("https://"));
    let address = address.with_context(|| format!("{url:?} isn't like http://127.0.0.1:2379"))?;
    Ok(address.trim_end_matches('/').replace("localhost", "127.0.0.1"))
}

#[cfg(test)]
mod tests {
    use synod_protocol::Cluster;

    use super::*;

    fn flags(line: &str) -> Flags {
        asked(format!("synod-gateway --like-etcd {line}").split(' ').map(String::from)).unwrap()
    }

    #[test]
    fn etcds_flags_make_a_cluster() {
        assert_eq!(asked(["synod-gateway", "--listen", "x"].map(String::from).into_iter()), None);
        let line = "--name m2 --initial-cluster m1=http://localhost:2380,m2=http://127.0.0.1:22380 \
                    --listen-client-urls=http://127.0.0.1:22379 -force-new-cluster";
        let (id, text) = cluster_file(&flags(line)).unwrap();
        let cluster = Cluster::parse(&text, &[]).unwrap();
        assert_eq!(
            (id, cluster.acceptors.len(), &cluster.gateways[..]),
            (2, 2, &["127.0.0.1:22379".into()][..])
        );
        assert_eq!(cluster.learners[&synod_protocol::LearnerId(2)], "127.0.0.3:22380");
        let (id, text) = cluster_file(&flags("--data-dir x")).unwrap();
        assert_eq!((id, Cluster::parse(&text, &[]).unwrap().proposers.len()), (1, 1));
    }

    #[test]
    fn what_is_impossible_is_refused() {
        let refused = |line| cluster_file(&flags(line)).unwrap_err().to_string();
        assert!(refused("--name a --initial-cluster a=http://10.0.0.1:2380").contains("another host"));
        assert!(refused("--name a --initial-cluster b=http://127.0.0.1:2380").contains("no member called"));
        assert!(refused("--listen-client-urls http://0.0.0.0:2379").contains("others could reach"));
        assert!(refused("--listen-client-urls unix://127.0.0.1:2379").contains("isn't like http://"));
        assert!(start(flags("--client-crl-file x")).unwrap_err().to_string().contains("let in"));
        let uncertified = |line| certify(&flags(line), Path::new("nowhere")).unwrap_err().to_string();
        assert!(uncertified("--listen-client-urls https://localhost:1").contains("--auto-tls"));
        assert!(uncertified("--cert-file /none --key-file /none").contains("--cert-file /none"));
        assert!(uncertified("--auto-tls --client-cert-auth").contains("--trusted-ca-file"));
    }
}

//! Derives the cluster file and the gateway's settings from etcd's flags.
//!
//! Each member of `--initial-cluster` runs an acceptor, a proposer and a learner. They listen on
//! the port of the member's peer URL, at 127.0.0.1, 127.0.0.2 and 127.0.0.3. So every member knows
//! the whole cluster without any discovery. Members that differ only in their loopback address get
//! three addresses that are derived from it.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use synod_console::host_check::host;
use synod_gateway::ListenConfig;
use synod_gateway::settings::{Settings, address, interval, socket_path, url};
use synod_operator::text::excerpt;
use synod_protocol::Cluster;
use synod_protocol::cluster::{Protection, is_loopback};

use super::flags::{Flags, items};

/// The directory for the certificates of the member's own processes, beside the cluster file.
const PEER_TLS_DIR: &str = "peer-tls";
/// etcd's default request size, and the largest that a cluster supports.
const VALUE_BYTES: (u64, u64) = (3 << 19, 4 << 20);

pub(super) fn is_https(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs://")
}

fn port(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(_, port)| port)
}

pub(super) fn name(flags: &Flags) -> &str {
    flags.get("name").unwrap_or("default")
}

fn peer_urls(flags: &Flags) -> Result<Vec<String>> {
    let listen_urls = flags.urls("listen-peer-urls", "http://localhost:2380")?;
    flags.urls("initial-advertise-peer-urls", &listen_urls.join(","))
}

/// Each member's name and first URL, in the order of `--initial-cluster`.
fn members(flags: &Flags) -> Result<Vec<(&str, String)>> {
    let Some(all) = flags.get("initial-cluster") else {
        return Ok(vec![(name(flags), peer_urls(flags)?.remove(0))]);
    };
    let mut members: Vec<(&str, String)> = Vec::new();
    for member in items(all) {
        let malformed =
            || anyhow!("--initial-cluster: {:?} isn't like name=http://127.0.0.1:2380", excerpt(member));
        let (name, raw_url) = member.split_once('=').ok_or_else(malformed)?;
        if members.iter().all(|(known, _)| *known != name) {
            members.push((name, url(raw_url).map_err(|_| malformed())?));
        }
    }
    Ok(members)
}

/// Where a member's acceptor, proposer and learner listen.
type Addresses = [String; 3];

/// The addresses of a member that has this port at 127.0.0.1.
fn at_port(port: &str) -> Addresses {
    [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}"))
}

/// The addresses of a member with this peer URL. No two loopback URLs share one.
fn addresses(raw_url: &str) -> Addresses {
    match host(raw_url).parse::<Ipv4Addr>() {
        Ok(ip) if ip.is_loopback() && ip != Ipv4Addr::LOCALHOST => {
            let [_, second, third, fourth] = ip.octets();
            [64, 128, 192].map(|role| format!("127.{}.{third}.{fourth}:{}", second ^ role, port(raw_url)))
        }
        Ok(_) | Err(_) => at_port(port(raw_url)),
    }
}

/// The members of the last start, in the order of their ids.
fn previous_members(previous: &Cluster) -> Vec<Addresses> {
    let roles = previous.acceptors.values().zip(previous.proposers.values()).zip(previous.learners.values());
    roles.map(|((acceptor, proposer), learner)| [acceptor, proposer, learner].map(String::clone)).collect()
}

/// The position of the member with this peer URL. An earlier release looked only at the port.
fn position(all: &[Addresses], raw_url: &str) -> Option<usize> {
    let find = |wanted: Addresses| all.iter().position(|member| *member == wanted);
    find(addresses(raw_url)).or_else(|| find(at_port(port(raw_url))))
}

/// Refuses the flags that would change who belongs to the cluster. `formed` is the number of its
/// members, or 0 before the first start.
fn check_membership(flags: &Flags, listed: usize, formed: usize) -> Result<()> {
    let advice = "members can't be added or removed here: start all of them with new data directories";
    match flags.get("initial-cluster-state").unwrap_or("new") {
        "existing" if formed == 0 => bail!(
            "--initial-cluster-state existing asks to join a running cluster, but {advice}, and with the state `new`"
        ),
        "new" | "existing" => {}
        other => bail!("--initial-cluster-state is `new` or `existing`, not {:?}", excerpt(other)),
    }
    ensure!(
        formed <= 1 || !flags.is_on("force-new-cluster"),
        "--force-new-cluster asks to remove the other members, but {advice}"
    );
    ensure!(
        formed == 0 || formed == listed || flags.get("initial-cluster").is_none(),
        "the cluster in --data-dir has {formed} members, and --initial-cluster names {listed}; {advice}"
    );
    Ok(())
}

/// This member's id, and the text of the cluster file. `previous` is the cluster of the last start.
pub(super) fn cluster_file(flags: &Flags, previous: Option<&Cluster>) -> Result<(usize, String)> {
    let (mut members, formed) = (members(flags)?, previous.map(previous_members).unwrap_or_default());
    check_membership(flags, members.len(), formed.len())?;
    if formed.is_empty() {
        // Each member may list the others in another order.
        members.sort();
    }
    let index = members.iter().position(|(listed, _)| *listed == name(flags));
    let mut index = index
        .with_context(|| format!("--initial-cluster has no member called {:?}", excerpt(name(flags))))?;
    let listen_urls = flags.urls("listen-peer-urls", &members[index].1)?;
    let cert_flags = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-client-cert-auth"];
    let has_certificates = cert_flags.iter().any(|flag| flags.is_on(flag));
    let is_encrypted = has_certificates
        || flags.is_on("peer-auto-tls")
        || members.iter().map(|(_, raw_url)| raw_url).chain(&listen_urls).any(|raw_url| is_https(raw_url));
    let mut all: Vec<Addresses> = members.iter().map(|(_, raw_url)| addresses(raw_url)).collect();
    if members.len().max(formed.len()) > 1 {
        let advice = "start Synod's daemons for that (deploy/docs/install.md)";
        ensure!(!has_certificates, "several members can't use etcd's peer certificates: {advice}");
        for (_, raw_url) in &members {
            ensure!(
                socket_path(raw_url).is_none(),
                "--initial-cluster: several members need peer URLs like http://127.0.0.1:2380, not {raw_url}"
            );
            ensure!(
                is_loopback(address(raw_url)),
                "--initial-cluster: {raw_url} is on another host: {advice}"
            );
            ensure!(
                port(raw_url) != "0",
                "--initial-cluster: the other members can't find {raw_url}: name a port"
            );
        }
        // As in etcd, the data directory says who belongs to a cluster that was formed.
        if members.iter().all(|(_, raw_url)| position(&formed, raw_url).is_some()) {
            index = position(&formed, &members[index].1).unwrap_or(index);
            all = formed;
        } else {
            ensure!(
                members.len() >= formed.len(),
                "the cluster in --data-dir has no member at {}: name its members with --initial-cluster",
                members[index].1
            );
        }
    } else if port(&listen_urls[0]) == "0" || socket_path(&listen_urls[0]).is_some() {
        all[0] = at_port(&TcpListener::bind("127.0.0.1:0")?.local_addr()?.port().to_string());
    } else {
        all[0] = addresses(&listen_urls[0]);
    }
    let mut text = "name = \"like-etcd\"\n".to_string();
    if is_encrypted {
        writeln!(text, "tls = {PEER_TLS_DIR:?}")?;
    }
    let wanted = (flags.number("max-request-bytes")?.unwrap_or(0) as u64).clamp(VALUE_BYTES.0, VALUE_BYTES.1);
    // Limits are fixed when a cluster is formed.
    writeln!(
        text,
        "[limits]\nvalue_bytes = {}",
        previous.map_or(wanted, |previous| previous.limits.value_bytes)
    )?;
    for (id, addresses) in (1..).zip(all) {
        for (address, table) in addresses.iter().zip(["acceptors", "proposers", "learners"]) {
            writeln!(text, "[[{table}]]\nid = {id}\naddress = {address:?}")?;
        }
    }
    Ok((index + 1, text))
}

/// The address for [`ListenConfig`] that means the same interfaces as this URL does in etcd.
fn listen_address(raw_url: &str) -> String {
    match host(raw_url) {
        _ if socket_path(raw_url).is_some() => raw_url.into(),
        "localhost" => format!("127.0.0.1:{}", port(raw_url)),
        any if any.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) => format!(":{}", port(raw_url)),
        _ => address(raw_url).into(),
    }
}

/// The gateway's ports. As in etcd, each URL's scheme says whether it uses the certificates in
/// `keys`.
pub(super) fn ports(flags: &Flags, cluster: &Cluster, keys: &Path) -> Result<Vec<ListenConfig>> {
    let is_allowed =
        flags.is_on("insecure") || std::env::var("SYNOD_INSECURE").is_ok_and(|set| set == "true");
    let (mut ports, mut seen) = (Vec::new(), BTreeSet::new());
    for (flag, default) in [
        ("listen-client-urls", "http://localhost:2379"),
        ("listen-client-http-urls", ""),
        ("listen-metrics-urls", ""),
    ] {
        for raw_url in flags.urls(flag, default)? {
            let (address, only_health) = (listen_address(&raw_url), flag == "listen-metrics-urls");
            // One socket serves a URL that is listed twice.
            if port(&address) != "0" && !seen.insert((flag, address.clone(), is_https(&raw_url))) {
                continue;
            }
            let is_local = is_loopback(&address) || socket_path(&address).is_some();
            ensure!(
                is_https(&raw_url) || is_local || only_health || is_allowed,
                "--{flag}: others could reach {raw_url}, and nothing is encrypted: listen at 127.0.0.1, or with https; \
                 if you trust everybody on that network, add --insecure (SYNOD_INSECURE=true)"
            );
            let (protection, gateway_tls) = (Protection::Insecure, is_https(&raw_url).then(|| keys.into()));
            ports.push(ListenConfig {
                address,
                cluster: Cluster { protection, gateway_tls, ..cluster.clone() },
                only_health,
            });
        }
    }
    let is_encrypted = ports.iter().any(|port| port.cluster.gateway_tls.is_some() && !port.only_health);
    for flag in ["cert-file", "key-file", "trusted-ca-file", "client-cert-auth", "auto-tls"] {
        ensure!(
            is_encrypted || !flags.is_on(flag),
            "--{flag} protects nothing without https:// in --listen-client-urls"
        );
    }
    Ok(ports)
}

pub(super) fn settings(flags: &Flags) -> Result<Settings> {
    let (defaults, flag) = (Settings::default(), "watch-progress-notify-interval");
    let notify_interval =
        flags.get(flag).or(flags.get(&format!("experimental-{flag}"))).map(interval).transpose();
    let notify_interval = notify_interval.map_err(|error| anyhow!("--{flag}: {error}"))?;
    let ttl = flags.number("auth-token-ttl")?.filter(|seconds| *seconds > 0);
    Ok(Settings {
        name: Some(name(flags).into()),
        advertise_client_urls: flags.urls("advertise-client-urls", "")?,
        peer_urls: peer_urls(flags)?,
        host_whitelist: flags
            .get("host-whitelist")
            .iter()
            .flat_map(|all| items(all))
            .map(Into::into)
            .collect(),
        max_txn_ops: flags.number("max-txn-ops")?.unwrap_or(defaults.max_txn_ops),
        auth_token_ttl: ttl.map_or(defaults.auth_token_ttl, |seconds| seconds as u64),
        watch_progress_notify_interval: notify_interval.unwrap_or(defaults.watch_progress_notify_interval),
    })
}

#[cfg(test)]
mod tests {
    use super::super::flags::tests::read;
    use super::*;

    fn plan(line: &str) -> Result<(usize, Cluster, Vec<ListenConfig>)> {
        let (flags, _) = read(line)?;
        let (id, text) = cluster_file(&flags, None)?;
        let cluster = Cluster::parse(&text, &[])?;
        ports(&flags, &cluster, Path::new("keys")).map(|ports| (id, cluster, ports))
    }

    #[test]
    fn etcds_flags_make_a_cluster() {
        let line = "--name m2 --initial-cluster m1=http://localhost:2380,m2=http://127.0.0.1:22380 \
                    --listen-client-urls=http://127.0.0.1:22379,http://localhost:22379 \
                    -force-new-cluster --client-cert-auth=false";
        let (id, cluster, ports) = plan(line).unwrap();
        assert_eq!(ports.len(), 1);
        assert_eq!((id, cluster.acceptors.len(), &ports[0].address[..]), (2, 2, "127.0.0.1:22379"));
        assert_eq!(cluster.learners[&synod_protocol::LearnerId(2)], "127.0.0.3:22380");
        let (id, cluster, _) = plan("--initial-cluster default=https://etcd:2380").unwrap();
        assert_eq!(
            (id, cluster.remote_node(), &cluster.protection),
            (1, None, &Protection::Tls(PEER_TLS_DIR.into()))
        );
    }

    #[test]
    fn members_agree_on_their_cluster_and_keep_it() {
        let start = |line: &str, previous: Option<&Cluster>| {
            let (id, text) = cluster_file(&read(line)?.0, previous)?;
            anyhow::Ok((id, Cluster::parse(&text, &[])?))
        };
        let (a, b, c) = ("a=http://127.0.0.1:1", "b=http://127.0.0.2:1", "c=http://127.0.0.3:1");
        let (id, formed) = start(&format!("--name b --initial-cluster {a},{b},{c},"), None).unwrap();
        assert_eq!((id, formed.acceptors.len()), (2, 3));
        let reordered = format!("--name b --initial-cluster {b},,{c},{a}");
        assert_eq!(start(&reordered, None).unwrap(), (2, formed.clone()));
        for line in [&reordered, "--listen-peer-urls http://127.0.0.2:1 --initial-cluster-state existing"] {
            assert_eq!(start(line, Some(&formed)).unwrap(), (2, formed.clone()), "{line}");
        }
        for (line, words) in [
            (format!("{reordered} --force-new-cluster"), "remove the other members"),
            (format!("--name b --initial-cluster {b}"), "has 3 members"),
            ("--name b".into(), "has no member at"),
        ] {
            assert!(start(&line, Some(&formed)).unwrap_err().to_string().contains(words), "{line}");
        }
    }

    #[test]
    fn times_are_read_as_by_etcd() {
        let of = |line: &str| settings(&read(line).unwrap().0).ok();
        assert_eq!(of("ETCD_AUTH_TOKEN_TTL=2").unwrap().auth_token_ttl, 2);
        assert_eq!(of("--auth-token-ttl 0").unwrap().auth_token_ttl, 300);
        let ms = |time| {
            let settings = of(&format!("--experimental-watch-progress-notify-interval={time}"));
            Some(settings?.watch_progress_notify_interval.as_millis())
        };
        assert_eq!(["1m0.5s", "1ms", "0", "2000000000"].map(ms), [60_500, 100, 600_000, 2_000].map(Some));
        assert_eq!(["s", "1m5", "-1s", "1d", "1..s"].map(ms), [None; 5]);
    }

    #[test]
    fn unsupported_configurations_are_refused() {
        for (line, words) in [
            ("--name a --initial-cluster a=http://localhost:1,b=http://10.0.0.1:2380", "another host"),
            (
                "--name a --initial-cluster a=http://localhost:1,b=http://localhost:2 --peer-key-file k",
                "peer certificates",
            ),
            ("--name a --initial-cluster b=http://127.0.0.1:2380", "no member called"),
            ("--listen-client-urls https://localhost:1,http://0.0.0.0:2379", "others could reach"),
            ("--listen-client-urls tcp://127.0.0.1:2379", "isn't like http://"),
            ("--listen-peer-urls ,", "names no URL"),
            ("--name a --initial-cluster a=unix://a:1,b=unix://b:2", "several members need"),
            ("--initial-cluster-state existing", "can't be added"),
            ("--client-cert-auth", "protects nothing"),
        ] {
            assert!(plan(line).unwrap_err().to_string().contains(words), "{line}");
        }
    }
}

//! Derives the first members, the ports and the gateway's settings from etcd's flags.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use synod_operator::text::excerpt;
use synod_protocol::cluster::{Protection, is_loopback};
use synod_protocol::{Cluster, wire};

use super::flags::{Flags, items};
use crate::member_list::{Entry, MemberList};
use crate::server::ListenConfig;
use crate::settings::{Settings, address, host, interval, is_connectable, socket_path, url};

/// etcd's default request size, and the largest that a cluster supports.
const VALUE_BYTES: (u64, u64) = (3 << 19, 4 << 20);
/// etcd's default peer URL.
pub(super) const DEFAULT_PEER_URL: &str = "http://localhost:2380";

pub(super) fn is_https(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs://")
}

pub(super) fn port(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(_, port)| port)
}

pub(super) fn name(flags: &Flags) -> &str {
    flags.get("name").unwrap_or("default")
}

/// The URLs at which the others reach this member.
pub(super) fn peer_urls(flags: &Flags) -> Result<Vec<String>> {
    let listed = listed_members(flags)?.into_iter().find(|member| member.name == name(flags));
    let default =
        listed.map_or_else(|| flags.urls("listen-peer-urls", DEFAULT_PEER_URL), |own| Ok(own.peer_urls))?;
    flags.urls("initial-advertise-peer-urls", &default.join(","))
}

/// The members of `--initial-cluster`, in its order, without numbers.
pub(super) fn listed_members(flags: &Flags) -> Result<Vec<Entry>> {
    let mut members: Vec<Entry> = Vec::new();
    for member in items(flags.get("initial-cluster").unwrap_or_default()) {
        let malformed =
            || anyhow!("--initial-cluster: {:?} isn't like name=http://127.0.0.1:2380", excerpt(member));
        let (name, raw_url) = member.split_once('=').ok_or_else(malformed)?;
        let url = url(raw_url).map_err(|_| malformed())?;
        match members.iter_mut().find(|known| known.name == name) {
            Some(known) => known.peer_urls.push(url),
            None => members.push(Entry { name: name.into(), peer_urls: vec![url], ..Entry::default() }),
        }
    }
    Ok(members)
}

/// The members of a new cluster, and this one's number. As in etcd, their ids and the cluster's
/// follow from the peer URLs and the token.
pub(super) fn first_members(flags: &Flags) -> Result<(MemberList, u16)> {
    let mut members = listed_members(flags)?;
    if members.is_empty() {
        members.push(Entry { name: name(flags).into(), peer_urls: peer_urls(flags)?, ..Entry::default() });
    }
    let token = flags.get("initial-cluster-token").unwrap_or("etcd-cluster");
    for member in &mut members {
        member.id = wire::hash_of(&(token, BTreeSet::from_iter(&member.peer_urls))) as u64;
    }
    let own = members.iter().find(|member| member.name == name(flags)).map(|own| own.id);
    let own =
        own.with_context(|| format!("--initial-cluster has no member called {:?}", excerpt(name(flags))))?;
    let cluster_id = wire::hash_of(&BTreeSet::from_iter(members.iter().map(|member| member.id))) as u64;
    founders(cluster_id, members, own)
}

/// Checks and numbers the members of a new cluster. Returns the number of the one with the id
/// `own`.
pub(super) fn founders(cluster_id: u64, mut members: Vec<Entry>, own: u64) -> Result<(MemberList, u16)> {
    // Each member may list the others in another order.
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let mut addresses = BTreeSet::new();
    if members.len() > 1 {
        for url in members.iter().flat_map(|member| &member.peer_urls) {
            ensure!(
                socket_path(url).is_none() && is_connectable(url),
                "--initial-cluster: several members need peer URLs at which the others find them, like \
                 http://127.0.0.1:2380, not {url}"
            );
            ensure!(addresses.insert(address(url)), "--initial-cluster has {url} twice");
        }
    }
    let list = MemberList::of_founders(cluster_id, members);
    let number = list.by_id(own).context("this member isn't one of its cluster")?.number;
    Ok((list, number))
}

/// Whether a member without data joins a running cluster.
pub(super) fn joins(flags: &Flags) -> Result<bool> {
    match flags.get("initial-cluster-state").unwrap_or("new") {
        "new" => Ok(false),
        "existing" => Ok(true),
        other => bail!("--initial-cluster-state is `new` or `existing`, not {:?}", excerpt(other)),
    }
}

/// The largest value of a new cluster.
pub(super) fn value_bytes(flags: &Flags) -> Result<u64> {
    Ok((flags.number("max-request-bytes")?.unwrap_or(0) as u64).clamp(VALUE_BYTES.0, VALUE_BYTES.1))
}

/// The size quota, or 0 for none.
pub(super) fn quota_bytes(flags: &Flags) -> Result<u64> {
    let flag = "quota-backend-bytes";
    if flags.get(flag).is_some_and(|text| text.parse().is_ok_and(|bytes: i64| bytes < 0)) {
        return Ok(0);
    }
    Ok(flags.number(flag)?.unwrap_or(0) as u64)
}

/// The address for [`ListenConfig`] that means the same interfaces as this URL does in etcd.
pub(super) fn listen_address(raw_url: &str) -> String {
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
    let is_allowed = flags.is_on("insecure");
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
    for flag in [
        "cert-file",
        "key-file",
        "trusted-ca-file",
        "client-cert-auth",
        "auto-tls",
        "client-crl-file",
        "client-cert-allowed-hostname",
    ] {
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
    Ok(Settings {
        name: Some(name(flags).into()),
        advertise_client_urls: flags.urls("advertise-client-urls", "")?,
        peer_urls: peer_urls(flags)?,
        host_whitelist: flags.list("host-whitelist"),
        max_txn_ops: flags.number("max-txn-ops")?.unwrap_or(defaults.max_txn_ops),
        auth_token_ttl: token_ttl(flags)?.unwrap_or(defaults.auth_token_ttl),
        watch_progress_notify_interval: notify_interval.unwrap_or(defaults.watch_progress_notify_interval),
    })
}

/// Seconds for which a token lasts. Clients don't look into tokens, so `jwt` only sets that.
fn token_ttl(flags: &Flags) -> Result<Option<u64>> {
    let mut options = items(flags.get("auth-token").unwrap_or("simple"));
    match options.next().unwrap_or_default() {
        "simple" => {
            Ok(flags.number("auth-token-ttl")?.filter(|seconds| *seconds > 0).map(|seconds| seconds as u64))
        }
        "jwt" => {
            let ttl = options.find_map(|option| option.strip_prefix("ttl=")).map(interval).transpose();
            Ok(ttl.map_err(|error| anyhow!("--auth-token: {error}"))?.map(|ttl| ttl.as_secs().max(1)))
        }
        other => bail!("--auth-token is `simple` or `jwt,...`, not {:?}", excerpt(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::flags::tests::read;
    use super::*;

    fn plan(line: &str) -> Result<((MemberList, u16), Vec<ListenConfig>)> {
        let (flags, _) = read(line)?;
        Ok((first_members(&flags)?, ports(&flags, &Cluster::example((1, 1, 1), ""), Path::new("keys"))?))
    }

    #[test]
    fn etcds_flags_make_a_cluster() {
        let line = "--name m2 --initial-cluster m1=http://localhost:2380,m2=http://etcd2:22380 \
                    --listen-client-urls=http://127.0.0.1:22379,http://localhost:22379 \
                    -force-new-cluster --client-cert-auth=false";
        let ((list, number), ports) = plan(line).unwrap();
        assert_eq!(ports.len(), 1);
        assert_eq!((number, list.members.len(), &ports[0].address[..]), (2, 2, "127.0.0.1:22379"));
        assert_eq!(list.members[1].roles().map(|(_, address)| address), ["etcd2:22380"; 3]);
    }

    #[test]
    fn members_agree_on_their_cluster_and_a_token_makes_another() {
        let start = |line: String| plan(&line).unwrap().0;
        let (a, b, c) = ("a=http://127.0.0.1:1", "b=http://127.0.0.2:1", "c=http://127.0.0.3:1");
        let (list, number) = start(format!("--name b --initial-cluster {a},{b},{c},"));
        assert_eq!((number, list.members.len()), (2, 3));
        assert_eq!(start(format!("--name c --initial-cluster {b},,{c},{a}")), (list.clone(), 3));
        let (other, _) = start(format!("--name b --initial-cluster {a},{b},{c} --initial-cluster-token t"));
        assert!(other.cluster_id != list.cluster_id && other.members[0].id != list.members[0].id);
    }

    #[test]
    fn times_are_read_as_by_etcd() {
        let of = |line: &str| settings(&read(line).unwrap().0).ok();
        assert_eq!(of("ETCD_AUTH_TOKEN_TTL=2").unwrap().auth_token_ttl, 2);
        assert_eq!(of("--auth-token-ttl 0").unwrap().auth_token_ttl, 300);
        assert_eq!(of("--auth-token jwt,priv-key=k,ttl=10m").unwrap().auth_token_ttl, 600);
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
            ("--name a --initial-cluster a=http://localhost:1,b=http://localhost:1", "twice"),
            ("--name a --initial-cluster b=http://127.0.0.1:2380", "no member called"),
            ("--listen-client-urls https://localhost:1,http://0.0.0.0:2379", "others could reach"),
            ("--listen-client-urls tcp://127.0.0.1:2379", "isn't like http://"),
            ("--listen-peer-urls ,", "names no URL"),
            ("--name a --initial-cluster a=unix://a:1,b=unix://b:2", "several members need"),
            ("--client-crl-file x", "protects nothing"),
            ("--client-cert-auth", "protects nothing"),
        ] {
            assert!(plan(line).unwrap_err().to_string().contains(words), "{line}");
        }
    }
}

//! Derives the gateway's ports and settings from etcd's flags, for a server in etcd mode.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use synod_gateway::settings::Settings;
use synod_gateway::syntax::is_https;
use synod_gateway::{
    IDLE_TIMEOUT, ListenConfig, PortRules, SubjectCounts, TokenConfig, TokenPolicy, lasting_key, max_calls,
};
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;
use synod_protocol::txn::MAX_TXN_OPS;
use tracing::warn;

use super::flag_types::{AuthToken, Interval};
use super::flags::Flags;
use super::plan::{DEFAULT_CLIENT_URL, listen_address, name, peer_urls, port, share_port};

/// gRPC's minimum for the interval between two keep-alive pings.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(1);
/// etcd's default for `--grpc-keepalive-timeout`.
const DEFAULT_PING_TIMEOUT: Duration = Duration::from_secs(20);

/// The purpose of a listening URL, which depends on the flag that lists the URL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Clients,
    Json,
    Metrics,
}

/// Returns the gateway's ports. As in etcd, a port uses the certificates in the directory `keys` if
/// its URL's scheme is `https`.
pub(super) fn ports(flags: &Flags, cluster: &Cluster, keys: &Path) -> Result<Vec<ListenConfig>> {
    let (shared, _) = rules(flags);
    let is_split = !flags.listen_client_http_urls.0.is_empty();
    let mut ports = Vec::new();
    let mut seen = BTreeSet::new();
    let mut earlier_urls: Vec<String> = Vec::new();

    for (purpose, flag, urls) in [
        (Purpose::Clients, "listen-client-urls", flags.listen_client_urls.or(DEFAULT_CLIENT_URL)),
        (Purpose::Json, "listen-client-http-urls", flags.listen_client_http_urls.0.clone()),
        (Purpose::Metrics, "listen-metrics-urls", flags.listen_metrics_urls.0.clone()),
    ] {
        for raw_url in urls {
            let conflicts =
                |other: &&String| share_port(other, &raw_url) && is_https(other) != is_https(&raw_url);
            if let Some(other) = earlier_urls.iter().find(conflicts) {
                let why = format!(
                    "--{flag}: one port can't serve both HTTP and HTTPS: give {other} and {raw_url} different ports"
                );
                bail!(flags.cite(flag, why));
            }
            earlier_urls.push(raw_url.clone());

            let address = listen_address(&raw_url);
            let only_health = purpose == Purpose::Metrics;
            // A URL that is listed twice gets only one socket.
            if port(&address) != "0" && !seen.insert((purpose, address.clone())) {
                continue;
            }

            let protection = Protection::Insecure;
            let gateway_tls = is_https(&raw_url).then(|| keys.into());
            let mut rules = shared.clone();
            rules.serves_grpc = purpose == Purpose::Clients;
            rules.serves_json &= !(is_split && rules.serves_grpc);
            if only_health || is_https(&raw_url) {
                rules.only_hosts.clear();
            }
            let cluster = Cluster { protection, gateway_tls, ..cluster.clone() };
            ports.push(ListenConfig { address, cluster, only_health, rules });
        }
    }

    let is_encrypted = ports.iter().any(|port| port.cluster.gateway_tls.is_some() && !port.only_health);
    if let Some(flag) = flags.first_in_use(&[
        "cert-file",
        "key-file",
        "trusted-ca-file",
        "client-cert-auth",
        "auto-tls",
        "client-crl-file",
        "client-cert-allowed-hostname",
    ]) {
        let why = format!("--{flag} has no effect without an https:// URL in --listen-client-urls");
        ensure!(is_encrypted, flags.cite(flag, why));
    }
    Ok(ports)
}

/// Returns the settings that all ports have in common, and warnings about invalid flag values.
pub(super) fn rules(flags: &Flags) -> (PortRules, Vec<String>) {
    let mut warnings = Vec::new();
    let ping_interval = flags.grpc_keepalive_interval.or_warn(&mut warnings);
    let ping_interval = ping_interval.map(|it| if it.is_zero() { it } else { it.max(MIN_PING_INTERVAL) });
    let ping_timeout =
        flags.grpc_keepalive_timeout.or_warn(&mut warnings).or(ping_interval.and(Some(DEFAULT_PING_TIMEOUT)));
    let max_streams =
        flags.max_concurrent_streams.or_warn(&mut warnings).and_then(|max| u32::try_from(max).ok());

    let rules = PortRules {
        subject_counts: if flags.client_cert_auth.is_on() {
            SubjectCounts::InGrpc
        } else {
            SubjectCounts::Never
        },
        serves_grpc: true,
        serves_json: flags.enable_grpc_gateway.is_on(),
        only_hosts: flags.host_whitelist.clone(),
        origins: flags.cors.clone(),
        ping_interval: ping_interval.unwrap_or(IDLE_TIMEOUT),
        ping_timeout: ping_timeout.unwrap_or(IDLE_TIMEOUT),
        max_streams: max_streams.filter(|max| *max > 0).unwrap_or(u32::MAX),
        socket_mode: synod_daemon::inherited_umask().map(|mask| 0o777 & !mask),
    };
    (rules, warnings)
}

/// Logs a warning for each flag whose value is above the gateway's own limit.
pub(super) fn warn_of_caps(flags: &Flags, cluster: &Cluster) {
    let warn = |flag, cap: String| warn!("{}", flags.cite(flag, format!("--{flag} is capped at {cap}")));
    if flags.max_txn_ops > Some(MAX_TXN_OPS) {
        warn("max-txn-ops", format!("{MAX_TXN_OPS} operations in a whole transaction"));
    }

    // `u32::MAX` is etcd's default and means "no limit", so it causes no warning.
    let max_streams = max_calls(cluster.tuning.held_bytes);
    if (max_streams + 1..u32::MAX).contains(&rules(flags).0.max_streams) {
        warn("max-concurrent-streams", format!("{max_streams} by the memory quota (SYNOD_HELD_BYTES)"));
    }
}

pub(super) fn settings(flags: &Flags) -> Result<Settings> {
    let defaults = Settings::default();
    let notify_interval = flags.watch_progress_notify_interval.map(|Interval(time)| time);
    Ok(Settings {
        name: Some(name(flags).into()),
        advertise_client_urls: flags.advertise_client_urls.0.clone(),
        peer_urls: peer_urls(flags),
        host_whitelist: flags.host_whitelist.clone(),
        max_txn_ops: flags.max_txn_ops.unwrap_or(defaults.max_txn_ops),
        auth_token_ttl: token_ttl(flags)?.unwrap_or(defaults.auth_token_ttl),
        watch_progress_notify_interval: notify_interval.unwrap_or(defaults.watch_progress_notify_interval),
    })
}

/// Returns the token configuration that `--auth-token` specifies. Logs a warning if the flag
/// selects `jwt` without a usable private key.
///
/// Clients treat tokens as opaque, so the gateway doesn't issue real JWTs. It uses the private key
/// file only as a secret from which it derives its own signing key. That key is called *lasting*,
/// because it survives a restart of all members.
pub(super) fn tokens(flags: &Flags) -> TokenConfig {
    let AuthToken::Jwt { key_file, has_public_key, .. } = &flags.auth_token else {
        return TokenConfig::default();
    };

    let read = |path| {
        synod_protocol::input::read_file(path).map_err(|error| format!("{path} can't be read: {error}"))
    };
    let why = match key_file.as_ref().map(read).transpose() {
        Ok(Some(secret)) if !secret.trim_ascii().is_empty() => {
            let lasting_key = Some(lasting_key(secret.trim_ascii()));
            return TokenConfig { policy: TokenPolicy::Fixed, lasting_key };
        }
        Ok(_) if *has_public_key => {
            warn!(
                hint = "to allow authentication at this member, add priv-key to --auth-token",
                "--auth-token has only a public key, so this member refuses all passwords; it accepts \
                 tokens from other members, but not tokens signed by another service"
            );
            return TokenConfig { policy: TokenPolicy::VerifyOnly, lasting_key: None };
        }
        Ok(_) => "priv-key is missing or empty".into(),
        Err(why) => why,
    };

    warn!(
        %why,
        "--auth-token has no usable private key, so this member's tokens become invalid when all members \
         restart"
    );
    TokenConfig { policy: TokenPolicy::Fixed, lasting_key: None }
}

/// Returns a token's time to live in seconds, if the flags specify one.
fn token_ttl(flags: &Flags) -> Result<Option<u64>> {
    Ok(match flags.auth_token {
        AuthToken::Simple => {
            flags.auth_token_ttl.checked()?.filter(|seconds| *seconds > 0).map(|seconds| seconds as u64)
        }
        AuthToken::Jwt { ttl, .. } => ttl.map(|ttl| ttl.as_secs().max(1)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Flags> {
        Ok(Flags::read(&Vec::from_iter(line.split(' ').map(String::from)), std::iter::empty())?.0)
    }

    #[test]
    fn each_address_gets_one_port_unless_it_is_refused() {
        let of = |line| ports(&read(line)?, &Cluster::example((1, 1, 1), ""), Path::new("keys"));
        let twice =
            of("--listen-client-urls=http://127.0.0.1:22379,http://localhost:22379 --client-cert-auth=false");
        assert_eq!(Vec::from_iter(twice.unwrap().into_iter().map(|port| port.address)), ["127.0.0.1:22379"]);
        for (line, words) in [
            ("--listen-client-urls tcp://127.0.0.1:2379", "isn't like http://"),
            ("--client-crl-file x", "has no effect without"),
            ("--client-cert-auth", "has no effect without"),
        ] {
            assert!(of(line).unwrap_err().to_string().contains(words), "{line}");
        }
    }

    #[test]
    fn times_are_read_as_by_etcd() {
        let of = |line: &str| settings(&read(line).ok()?).ok();
        assert_eq!(of("--auth-token-ttl=2").unwrap().auth_token_ttl, 2);
        assert_eq!(of("--auth-token-ttl 0").unwrap().auth_token_ttl, 300);
        assert_eq!(of("--auth-token jwt,priv-key=k,ttl=10m").unwrap().auth_token_ttl, 600);
        assert_eq!(of("--auth-token jwt,ttl=0s").unwrap().auth_token_ttl, 1);
        assert_eq!(of("--auth-token jwt,ttl= --auth-token-ttl 9").unwrap().auth_token_ttl, 300);
        let ms = |time| {
            let settings = of(&format!("--experimental-watch-progress-notify-interval={time}"));
            Some(settings?.watch_progress_notify_interval.as_millis())
        };
        assert_eq!(["1m0.5s", "1ms", "0", "2000000000"].map(ms), [60_500, 100, 600_000, 2_000].map(Some));
        assert_eq!(["s", "1m5", "-1s", "1d", "1..s"].map(ms), [None; 5]);
    }
}

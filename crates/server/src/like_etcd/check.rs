//! Implements `--check-config`, which tests whether a member would start with the given etcd flags.
//! The checks open no port and write no file, so they can run before a migration, while etcd still
//! serves. A running member repeats them to find out whether it could restart.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{Access, access};
use synod_gateway::member_list::Entry;
use synod_gateway::syntax::{address, socket_path};
use synod_protocol::Cluster;
use tracing::{info, warn};

use super::certificates::PeerSecurity;
use super::config::MemberConfig;
use super::directory::refuse_native_data;
use super::etcd_member::RestoredMember;
use super::flags::Flags;
use super::home::{Home, Record};
use super::join::NO_SEEDS;
use super::load::restored_members;
use super::{plan, request_size};

/// The members that the cluster would have at the next start.
struct Membership {
    /// The member record (`member.json`) that the start would use. It contains the member list.
    record: Record,
    /// A phrase for messages that says where the member list came from.
    origin: String,
}

/// Logs the warnings that a real start would log. Returns the configuration of the cluster in which
/// the member would run.
///
/// # Errors
/// If the member would refuse to start, or if its peers would reject its certificates.
pub(super) fn check(config: &MemberConfig) -> Result<Cluster> {
    config.warn();
    check_directory(&config.data_dir).with_context(|| config.flags.cite("data-dir", "--data-dir"))?;

    let path = config.data_dir.join("member");
    let Membership { record, origin } = expected_membership(config, &path)?;
    info!(
        members = record.known.list.members.len(),
        name = %record.own().name,
        "checking the configuration {origin}"
    );
    warn_of_peer_port(&config.flags, &record);
    check_member(config, path, record).with_context(|| format!("checked {origin}"))
}

/// The settings that tie a configuration to a running member.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    data_dir: PathBuf,
    peer_urls: Vec<String>,
    flags: Flags,
}

impl Identity {
    /// The identity of a member that starts with `config`.
    pub(super) fn of(config: &MemberConfig) -> Identity {
        Identity {
            data_dir: config.data_dir.clone(),
            peer_urls: config.peer_urls.clone(),
            flags: config.flags.clone(),
        }
    }
}

/// Checks whether the `running` member would start again with `config`, as the same member. Returns
/// the listen addresses that `config` adds. The caller must check that this host has them.
///
/// # Errors
/// If it would refuse to start, or if its peers wouldn't find or accept it.
pub(super) fn check_restart(config: &MemberConfig, running: &Identity) -> Result<Vec<String>> {
    let MemberConfig { data_dir, peer_urls, .. } = config;
    ensure!(*data_dir == running.data_dir, "its data directory has changed to {}", data_dir.display());
    check_directory(data_dir)?;

    let path = data_dir.join("member");
    let record = Record::read(&path)?.or(Record::read(data_dir)?);
    let record = record.with_context(|| format!("member.json is missing from {}", path.display()))?;
    ensure!(
        *peer_urls == running.peer_urls || *peer_urls == record.own().peer_urls || record.is_sole_voter(),
        "its peer URLs have changed to {}, but the member list has {}",
        peer_urls.join(","),
        record.own().peer_urls.join(",")
    );

    let [old, new] = [&running.flags, &config.flags].map(|flags| peer_addresses(flags, &record));
    if !record.is_sole_voter() {
        let advertised = address(&record.own().peer_urls[0]);
        ensure!(
            !abandons(advertised, &old, &new),
            "it would listen for peers at {}, but the other members expect it at {advertised}",
            new.join(",")
        );
        check_changed_peer_rules(&running.flags, &config.flags, &record)?;
    }
    check_member(config, path, record)?;

    let in_use = [old, listen_addresses(&running.flags)].concat();
    let mut added = [new, listen_addresses(&config.flags)].concat();
    added.retain(|address| !in_use.contains(address));
    Ok(added)
}

/// The TCP addresses that the `--listen-…` flags name.
pub(super) fn listen_addresses(flags: &Flags) -> Vec<String> {
    let urls = [
        flags.listen_peer_urls.or(""),
        flags.listen_client_urls.or(""),
        flags.listen_client_http_urls.0.clone(),
        flags.listen_metrics_urls.0.clone(),
    ];
    tcp_addresses(&urls.concat())
}

/// The TCP addresses at which the member listens for peers. A member of release 0.1.1 has none,
/// because each of its roles has its own address.
fn peer_addresses(flags: &Flags, record: &Record) -> Vec<String> {
    if record.own().separate.is_some() {
        return Vec::new();
    }
    tcp_addresses(&plan::listen_peer_urls(flags, record.own(), record.is_sole_voter()))
}

fn tcp_addresses(urls: &[String]) -> Vec<String> {
    let urls = urls.iter().filter(|url| !url.is_empty() && socket_path(url).is_none());
    urls.map(|url| plan::listen_address(url)).collect()
}

fn has_port_of(advertised: &str, addresses: &[String]) -> bool {
    addresses.iter().any(|address| plan::port(address) == plan::port(advertised))
}

/// Whether a member that listens at the `new` addresses instead of the `old` ones gives up the port
/// or the IP address that it advertises. If the old ones already differ from it, then a proxy or
/// NAT forwards the connections, and their destination is unknown. The same holds for a wildcard,
/// even if this host has the advertised address, because a sidecar proxy may intercept it.
fn abandons(advertised: &str, old: &[String], new: &[String]) -> bool {
    let socket = |address: &str| address.parse::<SocketAddr>().ok();
    let leaves_address = socket(advertised).is_some_and(|own| {
        old.iter().any(|it| socket(it) == Some(own))
            && new.iter().all(|it| socket(it).is_some_and(|it| it != own))
    });
    leaves_address || (has_port_of(advertised, old) && !has_port_of(advertised, new))
}

fn warn_of_peer_port(flags: &Flags, record: &Record) {
    let (advertised, addresses) = (address(&record.own().peer_urls[0]), peer_addresses(flags, record));
    if !record.is_sole_voter() && !addresses.is_empty() && !has_port_of(advertised, &addresses) {
        warn!(
            address = %advertised,
            "--listen-peer-urls lacks the advertised port, so peers reach this member only through a proxy or NAT"
        );
    }
}

/// Fails if the `new` flags refuse the member's own peer certificate, and the `old` ones accept it.
/// The member would then probably refuse its peers too. A refusal alone proves nothing, because the
/// peers' certificates may have other names or CAs.
fn check_changed_peer_rules(old: &Flags, new: &Flags, record: &Record) -> Result<()> {
    let security = [old, new].map(|flags| PeerSecurity::of(flags, &record.known.list, record.number));
    let own = address(&record.own().peer_urls[0]);
    if let [Ok(PeerSecurity::External(old)), Ok(PeerSecurity::External(new))] = security
        && old != new
        && let Some(refusal) = new.refusal_by_own_rules(own)
        && old.refusal_by_own_rules(own).is_none()
    {
        bail!("its new peer TLS settings refuse its own certificate: {refusal}");
    }
    Ok(())
}

fn check_member(config: &MemberConfig, path: PathBuf, record: Record) -> Result<Cluster> {
    check_ports(&config.flags, &record)?;

    let security = PeerSecurity::of(&config.flags, &record.known.list, record.number)?;
    security.warn_of_forgery();
    check_peer_certificates(&security, &record).context("the peer certificates can't be used")?;

    let home = Home::new(path, record);
    let cluster = home.cluster(config, &security)?;
    synod_daemon::warn_of_settings(&cluster, &[]);
    request_size::warn_of_flag(&config.flags, &home);
    Ok(cluster)
}

fn check_directory(path: &Path) -> Result<()> {
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(path);
    ensure!(existing.is_dir(), "{} is not a directory", existing.display());
    if let Err(error) = access(existing, Access::WRITE_OK | Access::EXEC_OK) {
        bail!(
            "cannot write to {}: {error}\nhint: run the check as the user that runs the service",
            existing.display()
        );
    }
    refuse_native_data(path)
}

/// Predicts the member list of the next start. `member` is the path of the `member` directory. As
/// in etcd, existing data takes precedence over `--initial-cluster`.
fn expected_membership(config: &MemberConfig, member: &Path) -> Result<Membership> {
    let from_data =
        |record| Membership { record, origin: format!("with the members in {}", member.display()) };
    let record_of = |restored| Record::of_founder(config, restored_members(config, &restored)?, 0);

    let wal = config.flags.wal_dir.as_deref();
    match RestoredMember::read(member, wal) {
        Ok(Some(restored)) => return record_of(restored).map(from_data),
        Ok(None) => {}
        // The directory has etcd's files, but Synod can't load them as they are. That is normal
        // before a migration, so only warn, and take the members from those files.
        Err(why) => {
            warn!(
                reason = %format!("{why:#}").replace('\n', "; "),
                "the data must be restored from a snapshot before Synod can start"
            );
            let record = RestoredMember::predict(member, wal).and_then(record_of);
            return record.map(from_data).or_else(|why| assume_several_members(config, member, &why));
        }
    }

    // Release 0.1.1 keeps the record directly in the data directory, rather than in `member`.
    let saved = Record::read(member)?.or(Record::read(&config.data_dir)?);
    if let Some(record) = saved.filter(|record| record.known.cluster.is_some()) {
        return Ok(from_data(record));
    }

    let record = Record::of_flags(config)?;
    ensure!(!config.joins || !record.is_sole_voter(), config.flags.cite("initial-cluster-state", NO_SEEDS));
    let origin =
        format!("with the members in the flags, because {} has no cluster", config.data_dir.display());
    Ok(Membership { record, origin })
}

/// The fallback if the members can't be read from etcd's files, for the reason `why`. It takes the
/// members from the flags. But etcd's cluster may have grown since the flags were written. So a
/// single member is checked as if it had a peer, unless `--force-new-cluster` is set.
fn assume_several_members(config: &MemberConfig, member: &Path, why: &anyhow::Error) -> Result<Membership> {
    warn!(
        directory = %member.display(),
        error = %format_args!("{why:#}"),
        "cannot read the member list from etcd's files"
    );
    let origin = format!(
        "with the members in the flags, assuming that this member is one of several, because the member list in {} can't be read",
        member.display()
    );

    let (mut list, mut number) = plan::first_members(&config.flags).context(format!("checked {origin}"))?;
    if let [own] = &list.members[..]
        && !config.forces_new_cluster()
    {
        // Invent a peer with the same scheme and host, at port 1. A peer on another host could make
        // the check fail needlessly, because connections between hosts may require TLS.
        let url = &own.peer_urls[0];
        let peer_urls = vec![format!("{}1", url.trim_end_matches(|it: char| it.is_ascii_digit()))];
        let peer = Entry { id: !own.id, name: format!("{}'s peer", own.name), peer_urls, ..Entry::default() };
        let members = vec![own.clone(), peer];
        (list, number) =
            plan::founders(list.cluster_id, members, own.id).context(format!("checked {origin}"))?;
    }
    Ok(Membership { record: Record::of_founder(config, (list, number), 0)?, origin })
}

/// Fails if the member would bind one port twice.
fn check_ports(flags: &Flags, record: &Record) -> Result<()> {
    let mut peer_urls = plan::listen_peer_urls(flags, record.own(), record.is_sole_voter());
    peer_urls.retain(|url| socket_path(url).is_none());

    let mut bound: Vec<String> = Vec::new();
    for (flag, urls) in [
        ("listen-peer-urls", peer_urls),
        ("listen-client-urls", flags.listen_client_urls.or(plan::DEFAULT_CLIENT_URL)),
        ("listen-client-http-urls", flags.listen_client_http_urls.0.clone()),
        ("listen-metrics-urls", flags.listen_metrics_urls.0.clone()),
    ] {
        // One flag may list the same address twice. That is no conflict, because one socket serves
        // both URLs, so remove such duplicates.
        let by_address = BTreeMap::from_iter(urls.into_iter().map(|url| (plan::listen_address(&url), url)));
        for url in by_address.into_values() {
            if let Some(other) = bound.iter().find(|other| plan::share_port(other, &url)) {
                bail!(
                    flags.cite(
                        flag,
                        format!("--{flag}: {url} conflicts with {other}, which uses the same port")
                    )
                );
            }
            bound.push(url);
        }
    }
    Ok(())
}

fn check_peer_certificates(security: &PeerSecurity, record: &Record) -> Result<()> {
    let PeerSecurity::External(external) = security else { return Ok(()) };
    let Some(defect) = external.check_as_peer(address(&record.own().peer_urls[0]))? else { return Ok(()) };

    ensure!(record.is_sole_voter(), defect);
    warn!(
        certificate = %defect,
        "members that are added later will reject this member's peer certificate"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leaving_the_advertised_port_or_address_counts_as_a_move() {
        for (advertised, old, new, is_move) in [
            ("10.0.0.1:2380", "10.0.0.1:2380", "10.0.0.1:2390", true),
            ("10.0.0.1:2380", "10.0.0.1:2380", "127.0.0.1:2380", true),
            ("m1:2380", ":2380", ":2390", true),
            ("10.0.0.1:2380", "10.0.0.1:2380", ":2380", false),
            ("m1:2380", "m1:2380", "10.0.0.1:2380", false),
            ("192.0.2.1:2380", ":2380", "10.0.0.1:2380", false),
            ("192.0.2.1:443", "10.0.0.1:2380", "10.0.0.1:2390", false),
        ] {
            assert_eq!(abandons(advertised, &[old.into()], &[new.into()]), is_move, "{old} to {new}");
        }
    }
}

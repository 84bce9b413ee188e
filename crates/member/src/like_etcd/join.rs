//! `--initial-cluster-state existing`: a member without data finds itself in a running cluster's
//! list. One whose directory doesn't fit its flags asks whose that is.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::select_ok;
use synod_link::{LinkError, host, with_timeout};
use synod_protocol::cluster::is_loopback;
use synod_protocol::transport::handshake::Members;
use synod_protocol::{ClientId, Cluster};
use tokio::time::{Instant, sleep_until, timeout};

use super::certificates::PeerSecurity;
use super::config::MemberConfig;
use super::home::{Home, Record};
use super::loss::{self, Others, lost_vote};
use super::{legacy, plan};
use crate::composition::Waiting;
use crate::member_list::{Entry, Known, MemberList, Registry};
use crate::syntax::address;

/// How long one attempt may take.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How long a voter without data waits for a quorum, which may know that it was replaced.
const QUORUM_WAIT: Duration = Duration::from_secs(10);

/// The other members of `--initial-cluster`, and how to connect to them from the home `path`.
fn seeds(config: &MemberConfig, path: &Path) -> Result<(Cluster, Vec<Entry>)> {
    let seeds = Home::new(path.into(), Record::of_flags(config)?);
    let mut others = seeds.record.known.list.members.clone();
    others.retain(|member| member.number != seeds.record.number);
    ensure!(
        !others.is_empty(),
        "--initial-cluster-state existing joins a running cluster: name its members in --initial-cluster"
    );
    let security = PeerSecurity::of(&config.flags, &seeds.record.known.list, seeds.record.number)?;
    let (file, _) = seeds.cluster(config, &security)?;
    security.install(&file)?;
    synod_link::certificate_expiry(&file, ClientId(0).into())?;
    Ok((file, others))
}

/// Fails if `home` was made for another peer URL than that of the flags, at which the members of
/// `--initial-cluster` expect somebody else.
pub(super) async fn check_owner(config: &MemberConfig, home: &Home) -> Result<()> {
    let Record { known, number, .. } = &home.record;
    if home.is_legacy || known.list.at(&config.peer_urls).any(|member| member.number == *number) {
        return Ok(());
    }
    // As in etcd, a member with data needs no usable `--initial-cluster`.
    let Ok((file, others)) = seeds(config, &home.path) else { return Ok(()) };
    let Ok((_, reported)) = first_report(&file, &others, |_| true).await else { return Ok(()) };
    let (theirs, Others::Serve) = settle(&file, &reported).await else { return Ok(()) };
    let owner = home.record.own();
    match theirs.list.at(&config.peer_urls).find(|member| member.id != owner.id) {
        Some(own) => {
            let why = format!(
                "it is that of {} at {}, in cluster {:x}",
                owner.name, owner.peer_urls[0], known.list.cluster_id
            );
            Err(lost_vote(&why, own, Others::Serve))
        }
        None => Ok(()),
    }
}

/// Waits for the members of `--initial-cluster`. Returns the record for the directory `path`.
pub(super) async fn find_own_entry(config: &MemberConfig, path: &Path) -> Result<Record> {
    let own_urls = &config.peer_urls;
    let name = plan::name(&config.flags);
    let (file, others) = seeds(config, path)?;
    let own = Record::of_flags(config)?;
    PeerSecurity::of(&config.flags, &own.known.list, own.number)?.check_for_peers(own.own())?;
    let mut waiting = Waiting::begin();
    let mut listed_since = None;
    loop {
        let report = first_report(&file, &others, |list| list.at(own_urls).any(|own| !own.is_admitted)).await;
        let (seed, reported) = match report {
            Ok(report) => report,
            Err(why) => {
                waiting
                    .pause(format!("the members of --initial-cluster don't tell their cluster: {why:#}"))
                    .await;
                continue;
            }
        };
        let (known, others) = settle(&file, &reported).await;
        let is_settled = matches!(others, Others::Serve);
        if let Some(own) = known.list.at(own_urls).find(|own| own.is_admitted)
            && (is_settled || listed_since.get_or_insert_with(Instant::now).elapsed() > QUORUM_WAIT)
        {
            return Err(lost_vote(&loss::is_empty(own), own, others));
        }
        if !is_settled {
            waiting
                .pause("the members of --initial-cluster don't tell their cluster: no quorum answers")
                .await;
            continue;
        }
        let number = announced_number(&known.list, name, own_urls)?;
        match value_bytes_at(&file, &seed).await {
            Ok(Some(value_bytes)) => {
                let mut record = Record::in_cluster(config, number, known, value_bytes);
                record.was_forced = config.forces_new_cluster();
                return Ok(record);
            }
            Ok(None) => waiting.pause(format!("{seed} has restarted")).await,
            Err(error) => {
                let url = &own_urls[0];
                waiting
                    .pause(format!(
                        "{seed} refuses this member: {error}; a peer certificate must name the host of {url}"
                    ))
                    .await;
            }
        }
    }
}

/// The largest value of the cluster at `seed`. An earlier release tells that only to an operator.
async fn value_bytes_at(file: &Cluster, seed: &str) -> Result<Option<u64>, LinkError> {
    let from = ClientId(host::random());
    if let Some(facts) = with_timeout(TIMEOUT, synod_link::facts_at(file, seed, None)).await? {
        return Ok(Some(facts.value_bytes));
    }
    let cluster = synod_link::describe_cluster(seed, &file.protection, from, TIMEOUT).await?;
    Ok(cluster.map(|cluster| cluster.limits.value_bytes))
}

/// Gives a member that doesn't vote the list that the members of `--initial-cluster` have. Nobody
/// has told it of their changes, and all that it knows may have left.
pub(super) async fn update_list(config: &MemberConfig, home: &mut Home) {
    let Record { known, number, .. } = home.record.clone();
    if !home.record.own().is_admitted
        && let Ok((file, others)) = seeds(config, &home.path)
        && let Ok((_, reported)) =
            first_report(&file, &others, |list| list.cluster_id == known.list.cluster_id).await
    {
        let registry = Registry::new(file, number, known, 0);
        if registry.adopt(&reported) && registry.own().is_some_and(|own| !own.is_admitted) {
            home.record.known = registry.known();
        }
    }
}

fn announced_number(list: &MemberList, name: &str, urls: &[String]) -> Result<u16> {
    match list.at(urls).next() {
        None => bail!(
            "the cluster has no member at {0}; nothing was changed: run `etcdctl member add {name} --peer-urls {0}`, then start it again",
            urls.join(",")
        ),
        Some(own) => Ok(own.number),
    }
}

/// The address of the first of these members that answers, and its cluster. A list that isn't
/// `expected` comes last: its cluster may have a dead member's address (S13).
pub(super) async fn first_report(
    file: &Cluster,
    members: &[Entry],
    expected: impl Fn(&MemberList) -> bool,
) -> Result<(String, Members)> {
    // A member of release 0.1.1 doesn't listen at its peer URL.
    let urls = members.iter().map(|member| &member.peer_urls[0]);
    let earlier =
        urls.clone().filter(|url| is_loopback(address(url))).map(|url| legacy::addresses(url)[0].clone());
    let seeds = BTreeSet::from_iter(urls.map(|url| address(url).to_string()).chain(earlier));
    let asked = Vec::from_iter(seeds.iter().map(|seed| Box::pin(ask(file, seed, &expected))));
    Ok(timeout(TIMEOUT, select_ok(asked)).await.context("none answers")??.0)
}

/// The newest list of a cluster, and whether a quorum has confirmed it.
pub(super) async fn settle(file: &Cluster, reported: &Members) -> (Known, Others) {
    let registry = Registry::new(file.with_rosters(&reported.rosters, None), 0, Known::default(), 0);
    registry.adopt(reported);
    let others = timeout(TIMEOUT, registry.settled()).await.map_or(Others::HaveNoQuorum, |_| Others::Serve);
    (registry.known(), others)
}

async fn ask(
    file: &Cluster,
    seed: &str,
    expected: &impl Fn(&MemberList) -> bool,
) -> Result<(String, Members)> {
    let began = Instant::now();
    let reported = synod_link::members_at(file, seed, ClientId(host::random()))
        .await
        .with_context(|| seed.to_string())?;
    let reported = reported.with_context(|| format!("{seed} is in no cluster yet"))?;
    if !expected(&MemberList::of(&reported.rosters.now).unwrap_or_default()) {
        sleep_until(synod_link::last_call(began)).await;
    }
    Ok((seed.into(), reported))
}

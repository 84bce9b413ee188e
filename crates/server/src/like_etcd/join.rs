//! Discovers a running cluster by querying the *seeds*, which are the other members in
//! `--initial-cluster`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::select_ok;
use synod_admin::ScopedCluster;
use synod_gateway::member_list::{Entry, Known, MemberList, Registry, Report};
use synod_gateway::syntax::address;
use synod_link::{LinkError, host, with_timeout};
use synod_protocol::cluster::is_loopback;
use synod_protocol::message::{FormStep, Formation};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{AcceptorId, ClientId, Cluster};
use tokio::time::{Instant, sleep_until, timeout};

use super::certificates::PeerSecurity;
use super::config::MemberConfig;
use super::home::{Home, Record};
use super::legacy;
use crate::wait::Wait;

/// How long one attempt may take.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) const NO_SEEDS: &str =
    "--initial-cluster-state existing requires the members of the running cluster in --initial-cluster";

/// The other members of `--initial-cluster`, and how to connect to them.
pub(super) struct Seeds {
    file: Cluster,
    members: Vec<Entry>,
    own_urls: Vec<String>,
}

impl Seeds {
    /// Reads the seeds from the flags. Also writes the certificates for connecting to them into the
    /// member's directory at `path`.
    pub(super) fn of(config: &MemberConfig, path: &Path) -> Result<Seeds> {
        let home = Home::new(path.into(), Record::of_flags(config)?);
        let Record { known, number, .. } = &home.record;
        let members = Vec::from_iter(known.list.members.iter().filter(|it| it.number != *number).cloned());
        ensure!(!members.is_empty(), NO_SEEDS);

        let security = PeerSecurity::of(&config.flags, &known.list, *number)?;
        let file = home.cluster(config, &security)?;
        security.install(&file)?;
        synod_link::certificate_expiry(&file, ClientId(0).into())?;
        Ok(Seeds { file, members, own_urls: config.peer_urls.clone() })
    }

    /// Like `of`, for a member that joins. Also fails if the other members would reject its peer
    /// certificate.
    pub(super) fn of_joiner(config: &MemberConfig, path: &Path) -> Result<Seeds> {
        let seeds = Seeds::of(config, path)?;
        let own = Record::of_flags(config)?;
        PeerSecurity::of(&config.flags, &own.known.list, own.number)?.check_for_peers(own.own())?;
        Ok(seeds)
    }

    /// Returns the address of a seed that answered, and the newest member list of its cluster. If
    /// seeds report different lists, one that passes the test `expected` is preferred.
    pub(super) async fn ask(&self, expected: impl Fn(&MemberList) -> bool) -> Result<(String, Report), Wait> {
        let reply = first_report(&self.file, &self.members, expected).await;
        let (seed, reported) = reply.map_err(|why| Wait::SilentSeeds(format!("{why:#}")))?;
        Ok((seed, settle(&self.file, &reported, &self.own_urls, TIMEOUT).await))
    }

    /// Asks `seed` for its cluster's value size limit. `url` is this member's peer URL, for the
    /// error message.
    pub(super) async fn value_bytes(&self, seed: &str, url: &str) -> Result<u64, Wait> {
        let refused =
            |why: LinkError| Wait::RefusedBySeed { seed: seed.into(), why: why.to_string(), url: url.into() };
        if let Some(facts) =
            with_timeout(TIMEOUT, synod_link::facts_at(&self.file, seed, None)).await.map_err(refused)?
        {
            return Ok(facts.value_bytes);
        }

        // A seed of an earlier release doesn't include the limit in its handshake. It reports the
        // limit only to a client with an operator's access, so ask it as such a client.
        let cluster =
            synod_link::describe_cluster(seed, &self.file.protection, ClientId(host::random()), TIMEOUT)
                .await;
        let cluster =
            cluster.map_err(refused)?.ok_or_else(|| Wait::SilentSeeds(format!("{seed} has restarted")))?;
        Ok(cluster.limits.value_bytes)
    }
}

/// Updates a non-voting member's list from the seeds. A non-voter isn't notified of membership
/// changes. Its saved list may therefore be so old that all voters in it have left, and can't be
/// asked for the current list.
pub(super) async fn update_list(config: &MemberConfig, home: &mut Home) {
    let Record { known, number, .. } = home.record.clone();
    if !home.record.own().is_admitted
        && let Ok(Seeds { file, members, .. }) = Seeds::of(config, &home.path)
        && let Ok((_, reported)) =
            first_report(&file, &members, |list| list.cluster_id == known.list.cluster_id).await
    {
        let registry = Registry::new(ScopedCluster::any(&file), number, known, 0);
        if registry.adopt(&reported) && registry.own().is_some_and(|own| !own.is_admitted) {
            home.record.known = registry.known();
        }
    }
}

/// Queries `members` concurrently. Returns the address of the first that answers, and the cluster
/// that it reports.
///
/// An answer whose member list fails the test `expected` may come from an unrelated cluster that
/// has taken a dead member's address. Such an answer is held back briefly, so that a better answer
/// can win.
pub(super) async fn first_report(
    file: &Cluster,
    members: &[Entry],
    expected: impl Fn(&MemberList) -> bool,
) -> Result<(String, Members)> {
    // A member of release 0.1.1 doesn't listen at its peer URL, but at loopback addresses that are
    // derived from it. Try its acceptor's address too.
    let urls = members.iter().map(|member| &member.peer_urls[0]);
    let earlier =
        urls.clone().filter(|url| is_loopback(address(url))).map(|url| legacy::addresses(url)[0].clone());
    let seeds = BTreeSet::from_iter(urls.map(|url| address(url).to_string()).chain(earlier));

    let asked = Vec::from_iter(seeds.iter().map(|seed| Box::pin(ask(file, seed, &expected))));
    Ok(timeout(TIMEOUT, select_ok(asked)).await.context("no member answers")??.0)
}

/// Queries the `reported` cluster for its newest member list, on behalf of a member without data
/// whose peer URLs are `own_urls`. Waits at most `limit` for a quorum to confirm the list.
pub(super) async fn settle(
    file: &Cluster,
    reported: &Members,
    own_urls: &[String],
    limit: Duration,
) -> Report {
    let members = ScopedCluster::any(file).with_rosters(&reported.rosters, None);
    let registry = Registry::new(members, 0, Known::default(), 0);
    registry.adopt(reported);

    let has_quorum = timeout(limit, registry.settled()).await.is_ok();
    let known = registry.known();
    let is_running_elsewhere = is_running_elsewhere(file, &known, own_urls).await;
    Report { known, has_quorum, is_running_elsewhere }
}

/// Whether another process already runs as the voter with the peer URLs `own_urls`. That is the
/// case if an acceptor of the cluster answers at the voter's listed address.
async fn is_running_elsewhere(file: &Cluster, known: &Known, own_urls: &[String]) -> bool {
    let Some(own) = known.list.at(own_urls).find(|member| member.is_admitted) else { return false };
    let [(acceptor, address), ..] = own.roles();

    // This process may be a copy of that member, with the same flags and so the same address. Force
    // the query over the network. An in-process connection would always reach this process's own
    // acceptor, and never the original.
    let listed = ScopedCluster::any(file).with_node(acceptor, &address);
    let query = listed.form(AcceptorId(own.number), FormStep::Query, TIMEOUT);
    let reply = synod_link::over_network(query).await;
    matches!(reply, Ok((Formation::Open { cluster, .. }, _)) if Some(cluster) == known.cluster)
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
    let reported = reported.with_context(|| format!("{seed} has not joined a cluster yet"))?;

    if !expected(&MemberList::of(&reported.rosters.now).unwrap_or_default()) {
        sleep_until(synod_link::last_call(began)).await;
    }
    Ok((seed.into(), reported))
}

//! `--initial-cluster-state existing`: a member without data finds itself in a running cluster's
//! list.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::select_ok;
use synod_link::host;
use synod_protocol::cluster::is_loopback;
use synod_protocol::transport::handshake::Members;
use synod_protocol::{ClientId, Cluster};
use tokio::time::{Instant, sleep_until, timeout};

use super::certificates::PeerSecurity;
use super::config::MemberConfig;
use super::home::{Home, Record};
use super::{legacy, plan};
use crate::composition::Waiting;
use crate::member_list::{Entry, Known, MemberList, Registry};
use crate::settings::address;

/// How long one attempt may take.
const TIMEOUT: Duration = Duration::from_secs(3);

/// What to run for a member that has lost its data.
pub(super) fn how_to_replace(own: &Entry) -> String {
    format!(
        "run `etcdctl member remove {:x}` and `etcdctl member add {} --peer-urls {}`, then start it with an empty data \
         directory and --initial-cluster-state existing",
        own.id,
        own.name,
        own.peer_urls.join(",")
    )
}

/// Waits for the members of `--initial-cluster`. Returns the record for the directory `path`.
pub(super) async fn find_own_entry(config: &MemberConfig, path: &Path) -> Result<Record> {
    let own_urls = plan::peer_urls(&config.flags)?;
    let name = plan::name(&config.flags);
    let seeds = Home::new(path.into(), Record::of_flags(config)?);
    let mut others = seeds.record.known.list.members.clone();
    others.retain(|member| member.name != name);
    ensure!(
        !others.is_empty(),
        "--initial-cluster-state existing joins a running cluster: name its members in --initial-cluster"
    );
    let security = PeerSecurity::of(&config.flags, &seeds.record.known.list, seeds.record.number)?;
    let (file, _) = seeds.cluster(config, &security)?;
    security.install(&file)?;
    synod_link::certificate_expiry(&file, ClientId(0).into())?;
    let mut waiting = Waiting::begin();
    loop {
        let (seed, known) = match timeout(TIMEOUT, settled_list(&file, &others, &own_urls)).await {
            Ok(Ok(found)) => found,
            failed => {
                let why = failed
                    .ok()
                    .and_then(Result::err)
                    .map_or("no quorum answers".into(), |error| format!("{error:#}"));
                waiting
                    .pause(format!("the members of --initial-cluster don't tell their cluster: {why}"))
                    .await;
                continue;
            }
        };
        let number = announced_number(&known.list, name, &own_urls)?;
        match synod_link::describe_cluster(&seed, &file.protection, ClientId(host::random()), TIMEOUT).await {
            Ok(Some(cluster)) => {
                let mut record = Record::in_cluster(config, number, known, cluster.limits.value_bytes);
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

fn announced_number(list: &MemberList, name: &str, urls: &[String]) -> Result<u16> {
    match list.at(urls).next() {
        None => bail!(
            "the cluster has no member at {0}; nothing was changed: run `etcdctl member add {name} --peer-urls {0}`, then start it again",
            urls.join(",")
        ),
        Some(own) if own.is_admitted => bail!(
            "member {:x} has already been bootstrapped, and this data directory lacks its votes; nothing was changed: give it \
             its own directory back, or {}",
            own.id,
            how_to_replace(own)
        ),
        Some(own) => Ok(own.number),
    }
}

/// The address of the first of these members that answers, and its cluster's list. A cluster that
/// expects no member at `own_urls` comes last: it may have a dead member's address (S13).
async fn settled_list(file: &Cluster, members: &[Entry], own_urls: &[String]) -> Result<(String, Known)> {
    // A member of release 0.1.1 doesn't listen at its peer URL.
    let urls = members.iter().map(|member| &member.peer_urls[0]);
    let earlier =
        urls.clone().filter(|url| is_loopback(address(url))).map(|url| legacy::addresses(url)[0].clone());
    let seeds = BTreeSet::from_iter(urls.map(|url| address(url).to_string()).chain(earlier));
    let asked = Vec::from_iter(seeds.iter().map(|seed| Box::pin(ask(file, seed, own_urls))));
    let ((seed, reported), _) = select_ok(asked).await?;
    let registry = Registry::new(file.with_rosters(&reported.rosters, None), 0, Known::default(), 0);
    registry.adopt(&reported);
    registry.settled().await;
    Ok((seed, registry.known()))
}

async fn ask(file: &Cluster, seed: &str, own_urls: &[String]) -> Result<(String, Members)> {
    let began = Instant::now();
    let reported = synod_link::members_at(file, seed, ClientId(host::random()))
        .await
        .with_context(|| seed.to_string())?;
    let reported = reported.with_context(|| format!("{seed} is in no cluster yet"))?;
    if MemberList::of(&reported.rosters.now).unwrap_or_default().at(own_urls).all(|own| own.is_admitted) {
        sleep_until(synod_link::last_call(began)).await;
    }
    Ok((seed.into(), reported))
}

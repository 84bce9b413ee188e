//! Members that don't run where the list says.
//!
//! Such a voter votes only for peers that know where it is, so it isn't healthy. But the quorum
//! that corrects the list may need its vote. So it tells the others the URL of its own flags. They
//! dial it there only while it is silent at its listed URL, and only if it shows the key that they
//! have confirmed at a listed one. Its roles then pass the same checks as anywhere (S12).
//!
//! A copy of a stopped member's directory passes these checks too, and its first vote makes the
//! real directory unusable. So the others accept a new URL only after they have lacked a quorum
//! for a while.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use synod_link::lookup_failure;
use synod_protocol::advice::{Deployment, EtcdMember, Remedy};
use synod_protocol::{AcceptorId, TroubleKind};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::roles::{MemberRoles, POLL_INTERVAL};
use crate::member_list::{Entry, reach_moved};
use crate::syntax::address;
use crate::wait::{Wait, Waiting};

/// How long the name server may take.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the own acceptor may take to show that it isn't syncing.
const PROMPT: Duration = Duration::from_millis(250);
/// For how many election timeouts a quorum must be missing before an unlisted URL is accepted.
const OUTAGE_TIMEOUTS: u32 = 3;
/// The minimum of that time, so that the restart of another member isn't taken for an outage.
const MIN_OUTAGE: Duration = Duration::from_secs(5);

/// Checks each URL that the list gives this member. `advertised` are those of its flags.
pub(super) async fn check_own(roles: &MemberRoles, advertised: &[String]) -> Infallible {
    let MemberRoles { registry, gate, .. } = roles;
    let acceptor = AcceptorId(roles.home.record.number).into();
    let notice = |why: Option<&str>| {
        roles.own().probes.set_noticed(acceptor, why.map(|why| TroubleKind::Unreliable.because(why)))
    };
    let mut changes = registry.subscribe();
    let mut confirmed = String::new();
    let mut waiting = None;

    loop {
        // A sole voter is wherever its flags say.
        let unconfirmed = registry.own().filter(|own| {
            own.separate.is_none()
                && own.peer_urls[0] != confirmed
                && !registry.list().is_sole_voter(own.number)
        });

        if let Some(own) = unconfirmed {
            let listed = &own.peer_urls[0];
            let waiting = waiting.get_or_insert_with(|| {
                notice(Some(&format!("it hasn't answered at its listed URL {listed} yet")));
                Waiting::begin()
            });

            let unlisted = if advertised.contains(listed) { &[] } else { advertised };
            if gate.answers_at(address(listed), unlisted.is_empty()).await {
                confirmed.clone_from(listed);
                continue;
            }

            // The acceptor answers at that URL. It may only be waiting for its disk, or have
            // stopped until that disk is replaced.
            if unlisted.is_empty() {
                match timeout(PROMPT, roles.own().probes.report_of(acceptor)).await {
                    Ok(Some(_)) => {}
                    Ok(None) => {
                        sleep(POLL_INTERVAL).await;
                        continue;
                    }
                    Err(_) => continue,
                }
            }

            let why = why_absent(&own, unlisted).await;
            notice(Some(&why));
            waiting.note(&Wait::Unhealthy(why));
            registry.set_unlisted_urls(unlisted);
            if let Some(url) = unlisted.first() {
                gate.tell_of_move(url).await;
            }
        } else if waiting.take().is_some() {
            registry.set_unlisted_urls(&[]);
            notice(None);
        }

        // Either way it is time for another look.
        let _ = timeout(synod_link::host::coalesced(POLL_INTERVAL), changes.changed()).await;
    }
}

/// `unlisted` are the URLs of its flags, if they aren't the list's.
async fn why_absent(own: &Entry, unlisted: &[String]) -> String {
    let listed = &own.peer_urls[0];
    let why = match lookup_failure(address(listed), LOOKUP_TIMEOUT).await {
        Some(error) => format!(
            "the name in its listed URL {listed} doesn't resolve ({error}), so the others can't call for its vote: publish that name \
             before the member is healthy (in Kubernetes, with publishNotReadyAddresses)"
        ),
        None => format!(
            "it doesn't answer at its listed URL {listed}: let that lead here, or restart it with --listen-peer-urls for that"
        ),
    };
    if unlisted.is_empty() {
        return why;
    }

    let update = Remedy::UpdateMember(EtcdMember { peer_urls: unlisted, ..own.for_advice() });
    format!("{why}; if the list is wrong, {}", update.worded(Deployment::LikeEtcd))
}

/// Lets this member reach those that have told it of their moves.
pub(super) async fn follow_others(roles: &MemberRoles) -> Infallible {
    let mut before: BTreeMap<u16, String> = BTreeMap::new();
    loop {
        sleep(synod_link::host::coalesced(POLL_INTERVAL)).await;
        let mut moved = roles.gate.verify_moves().await;
        let is_accepted = |number: &u16, url: &String| before.get(number) == Some(url);
        if !moved.iter().all(|(number, url)| is_accepted(number, url)) {
            if stays_without_quorum(roles).await {
                // Members may have moved or returned during the wait.
                moved = roles.gate.verify_moves().await;
            } else {
                moved.retain(|number, url| is_accepted(number, url));
            }
        }

        if moved != before {
            info!(?moved, "these members are reached at the URLs of their flags, until the list is right");
            roles.admit_moved(moved.clone());
        }

        // This is repeated, since a role that restarts forgets it.
        let list = roles.registry.list();
        let members = moved.iter().filter_map(|(number, url)| Some((list.by_number(*number)?.id, url)));
        let told = Vec::from_iter(
            members.map(|(id, url)| reach_moved(&roles.registry, id, std::slice::from_ref(url))),
        );
        join_all(told).await;
        before = moved;
    }
}

/// Waits for a quorum for several election timeouts. Returns whether none has answered.
async fn stays_without_quorum(roles: &MemberRoles) -> bool {
    let election_timeout = Duration::from_millis(roles.cluster.tuning.election_timeout_ms);
    let limit = (OUTAGE_TIMEOUTS * election_timeout).max(MIN_OUTAGE);
    roles.registry.within(limit, 1, roles.registry.settled()).await.is_none()
}

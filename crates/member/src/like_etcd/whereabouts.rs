//! Handles members that don't run at their URL in the member list, for example after a mistyped
//! `etcdctl member update`.
//!
//! Such a voter can vote only for peers that know its actual URL, so it reports itself as
//! unhealthy. But the quorum that corrects the list may need its vote. It therefore sends the URL
//! in its own flags to the other voters. They connect to that URL only while the member doesn't
//! answer at its listed URL, and only if they find the key there that they confirmed earlier at a
//! listed URL. The member's roles then pass the usual checks against disks that have lost votes
//! (S12).
//!
//! A copy of a stopped member's directory passes these checks too, and its first vote makes the
//! real directory unusable. The other voters therefore accept a new URL only after they have lacked
//! a quorum for a while.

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

/// The timeout of a DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long this member's acceptor may take to reply before it is assumed to be blocked in a sync.
const ACCEPTOR_BUSY_AFTER: Duration = Duration::from_millis(250);
/// For how many election timeouts a quorum must be missing before an unlisted URL is accepted.
const OUTAGE_TIMEOUTS: u32 = 3;
/// The minimum time without a quorum, so that another member's restart isn't mistaken for an
/// outage.
const MIN_OUTAGE: Duration = Duration::from_secs(5);

/// Checks that this member answers at its listed URL, and checks again whenever that URL changes.
/// While it doesn't answer, reports it as unhealthy, and notifies the other voters of any different
/// URL in its flags. `advertised` are the peer URLs in the flags.
pub(super) async fn check_own(roles: &MemberRoles, advertised: &[String]) -> Infallible {
    let MemberRoles { registry, gate, .. } = roles;
    let acceptor = AcceptorId(roles.home.record.number).into();
    let set_trouble = |why: Option<&str>| {
        roles.own().probes.set_noticed(acceptor, why.map(|why| TroubleKind::Unreliable.because(why)))
    };
    let mut changes = registry.subscribe();
    let mut confirmed = String::new();
    let mut waiting = None;

    loop {
        // A sole voter needs no check, because it always uses the URLs in its flags.
        let unconfirmed = registry.own().filter(|own| {
            own.separate.is_none()
                && own.peer_urls[0] != confirmed
                && !registry.list().is_sole_voter(own.number)
        });

        if let Some(own) = unconfirmed {
            let listed = &own.peer_urls[0];
            let waiting = waiting.get_or_insert_with(|| {
                set_trouble(Some(&format!("it hasn't answered at its listed URL {listed} yet")));
                Waiting::begin()
            });

            let unlisted = if advertised.contains(listed) { &[] } else { advertised };
            if gate.answers_at(address(listed), unlisted.is_empty()).await {
                confirmed.clone_from(listed);
                continue;
            }

            // It is the acceptor that answers at the peer URL. Its silence doesn't prove the URL
            // wrong if it is waiting for its disk, or has stopped until that disk is replaced.
            if unlisted.is_empty() {
                match timeout(ACCEPTOR_BUSY_AFTER, roles.own().probes.report_of(acceptor)).await {
                    Ok(Some(_)) => {}
                    Ok(None) => {
                        sleep(POLL_INTERVAL).await;
                        continue;
                    }
                    Err(_) => continue,
                }
            }

            let why = why_absent(&own, unlisted).await;
            set_trouble(Some(&why));
            waiting.note(&Wait::Unhealthy(why));
            registry.set_unlisted_urls(unlisted);
            if let Some(url) = unlisted.first() {
                gate.tell_of_move(url).await;
            }
        } else if waiting.take().is_some() {
            registry.set_unlisted_urls(&[]);
            set_trouble(None);
        }

        // Check again when the list changes, or after the poll interval.
        let _ = timeout(synod_link::host::coalesced(POLL_INTERVAL), changes.changed()).await;
    }
}

/// Explains why the member `own` doesn't answer at its listed URL, with advice. `unlisted` are the
/// URLs in its flags if they differ from the listed URL, and empty otherwise.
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

/// Lets this member's roles reach the members that have reported a move.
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

        // The addresses are sent in every round, because a role that restarts forgets them.
        let list = roles.registry.list();
        let members = moved.iter().filter_map(|(number, url)| Some((list.by_number(*number)?.id, url)));
        let notifications = Vec::from_iter(
            members.map(|(id, url)| reach_moved(&roles.registry, id, std::slice::from_ref(url))),
        );
        join_all(notifications).await;
        before = moved;
    }
}

/// Waits for a quorum for several election timeouts. Returns true if none has answered.
async fn stays_without_quorum(roles: &MemberRoles) -> bool {
    let election_timeout = Duration::from_millis(roles.cluster.tuning.election_timeout_ms);
    let limit = (OUTAGE_TIMEOUTS * election_timeout).max(MIN_OUTAGE);
    roles.registry.within(limit, 1, roles.registry.settled()).await.is_none()
}

//! Handles members that don't run at their URL in the member list, for example after a mistyped
//! `etcdctl member update`.
//!
//! The other members can't reach such a member, so it reports itself as unhealthy. But correcting
//! the list needs a quorum, which may need this member's vote. The member therefore sends the other
//! voting members its actual URL, which it takes from its flags. A voter uses that URL only if all
//! of these conditions hold:
//!
//! - The member doesn't answer at its listed URL.
//! - The process at the new URL has the member's key, which is a secret in the member's data
//!   directory. The voter must have confirmed that key earlier, while the listed URL was still
//!   correct.
//! - The voter has been without a quorum for a while.
//!
//! The third condition exists because using the new URL is a risk that is worth taking only during
//! an outage. The process there could be running from a copy of a stopped member's directory. Such
//! a copy has the key and all votes, so it passes every check. Once the copy votes, the original
//! directory lacks that vote, and is refused as a rolled-back disk (rule S12 in
//! `deploy/docs/specification.md`: a disk that has lost votes isn't counted).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use synod_gateway::member_list::{Entry, reach_moved};
use synod_gateway::syntax::address;
use synod_link::lookup_failure;
use synod_protocol::advice::{Deployment, EtcdMember, Remedy};
use synod_protocol::{AcceptorId, TroubleKind};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::roles::{MemberRoles, POLL_INTERVAL};
use crate::wait::{Wait, Waiting};

/// The timeout of a DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long this member's acceptor may take to reply before it is assumed to be blocked in an
/// `fsync`.
const ACCEPTOR_BUSY_AFTER: Duration = Duration::from_millis(250);
/// How long a quorum must be missing before a member's unlisted URL is accepted, in election
/// timeouts.
const OUTAGE_TIMEOUTS: u32 = 3;
/// The minimum time for which a quorum must be missing before an unlisted URL is accepted. It keeps
/// another member's restart from being mistaken for an outage.
const MIN_OUTAGE: Duration = Duration::from_secs(5);

/// Checks that this member answers at its listed URL, and checks again whenever that URL changes.
/// `advertised` are the peer URLs in the member's flags.
///
/// While the member doesn't answer, it is reported as unhealthy. If its flags have a different URL,
/// that URL is also sent to the other voters.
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
        // A cluster's only voter needs no check, because it always uses the URLs in its flags.
        let unconfirmed = registry.own().filter(|own| {
            own.separate.is_none()
                && own.peer_urls[0] != confirmed
                && !registry.list().is_sole_voter(own.number)
        });

        if let Some(own) = unconfirmed {
            let listed = &own.peer_urls[0];
            let waiting = waiting.get_or_insert_with(|| {
                set_trouble(Some(&format!(
                    "this member has not yet been reached at its listed URL {listed}"
                )));
                Waiting::begin()
            });

            let unlisted = if advertised.contains(listed) { &[] } else { advertised };
            if gate.answers_at(address(listed), unlisted.is_empty()).await {
                confirmed.clone_from(listed);
                continue;
            }

            // If the flags have the listed URL too, that URL may well be correct. The acceptor,
            // which serves the URL, may just be waiting for its disk, or have stopped until that
            // disk is replaced. So report the URL as unreachable only if the acceptor replies to a
            // request from within this process.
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
            "the name in this member's listed URL {listed} doesn't resolve ({error}), so the other members can't \
             reach it. Publish the name before the member is healthy (in Kubernetes, with \
             publishNotReadyAddresses)"
        ),
        None => format!(
            "this member is not reachable at its listed URL {listed}. Route that URL to this member, or restart \
             it with matching --listen-peer-urls"
        ),
    };
    if unlisted.is_empty() {
        return why;
    }

    let update = Remedy::UpdateMember(EtcdMember { peer_urls: unlisted, ..own.for_advice() });
    format!("{why}. If the member list is wrong, {}", update.worded(Deployment::LikeEtcd))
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
            info!(
                ?moved,
                "connecting to these members at the URLs in their flags until the member list is corrected"
            );
            roles.admit_moved(moved.clone());
        }

        // Send the new addresses to the roles in every iteration, because a role that restarts
        // forgets them.
        let list = roles.registry.list();
        let members = moved.iter().filter_map(|(number, url)| Some((list.by_number(*number)?.id, url)));
        let notifications = Vec::from_iter(
            members.map(|(id, url)| reach_moved(&roles.registry, id, std::slice::from_ref(url))),
        );
        join_all(notifications).await;
        before = moved;
    }
}

/// Waits several election timeouts for a quorum to answer. Returns true if no quorum has answered.
async fn stays_without_quorum(roles: &MemberRoles) -> bool {
    let election_timeout = Duration::from_millis(roles.cluster.tuning.election_timeout_ms);
    let limit = (OUTAGE_TIMEOUTS * election_timeout).max(MIN_OUTAGE);
    roles.registry.within(limit, 1, roles.registry.settled()).await.is_none()
}

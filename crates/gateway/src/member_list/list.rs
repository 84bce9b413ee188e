//! The member list as a data structure, and the effect of each of etcd's membership requests on it.
//! The errors have the same texts as etcd's, because kubeadm checks those texts.
//!
//! A new member doesn't vote at first. It becomes a *voter* when it is *admitted*, which adds its
//! acceptor, proposer and learner to the roster.

use serde::{Deserialize, Serialize};
use synod_protocol::advice::EtcdMember;
use synod_protocol::cluster::port_of;
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId, Roster};
use xxhash_rust::xxh3::xxh3_64;

use crate::syntax::{address, is_connectable, socket_path, url};

/// The maximum size of the list as JSON, so that a roster fits into a handshake message. This
/// allows about 150 members.
const MAX_BYTES: usize = 32 << 10;

/// One member's entry in the list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// The member ID that etcd's clients see.
    pub id: u64,
    /// The ID of the member's acceptor, proposer and learner, such as 2 for a2, p2 and l2. Numbers
    /// are never reused.
    pub number: u16,
    /// The member's name.
    pub name: String,
    /// The peer URLs, of which there is at least one. Other members connect to the first.
    pub peer_urls: Vec<String>,
    /// The client URLs. Empty until the member has started.
    pub client_urls: Vec<String>,
    /// Whether the member is a learner in etcd's sense: it doesn't vote until `MemberPromote`.
    pub is_learner: bool,
    /// Whether the member's roles are in the roster, so that it votes.
    pub is_admitted: bool,
    /// The addresses of the acceptor, proposer and learner, if the member was created by release
    /// 0.1.1, which gives each role its own address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub separate: Option<[String; 3]>,
    /// The storage quota in the member's `--quota-backend-bytes`, where 0 means no quota. Releases
    /// before 0.1.3 drop this field when they change the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// The value size limit in the member's `--max-request-bytes`. It is present only if it is
    /// higher than the cluster's original limit. Releases before 0.1.4 drop this field when they
    /// change the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_bytes: Option<u64>,
}

impl Entry {
    /// The member's acceptor, proposer and learner, with their addresses.
    pub fn roles(&self) -> [(NodeId, String); 3] {
        let shared = || std::array::from_fn(|_| self.peer_urls.first().map_or("", |url| address(url)).into());
        let [acceptor, proposer, learner] = self.separate.clone().unwrap_or_else(shared);
        let number = self.number;
        [
            (AcceptorId(number).into(), acceptor),
            (ProposerId(number).into(), proposer),
            (LearnerId(number).into(), learner),
        ]
    }

    /// The facts about this member that the advice in an error message needs.
    pub fn for_advice(&self) -> EtcdMember<'_> {
        EtcdMember { id: self.id, name: &self.name, peer_urls: &self.peer_urls }
    }

    /// Whether the member's ID is final. A member from release 0.1.1 derives its ID from its client
    /// URL. The other members therefore don't know that ID until the URL is in the list.
    pub fn has_id(&self) -> bool {
        self.separate.is_none() || !self.client_urls.is_empty()
    }

    /// Updates this entry from `card`, which is the description that the member's gateway gives of
    /// itself. Copies the name and the client URLs, and also the ID unless that is final.
    pub fn publish(&mut self, card: &Entry) {
        if !self.has_id() {
            self.id = card.id;
        }
        self.name.clone_from(&card.name);
        self.client_urls.clone_from(&card.client_urls);
    }
}

/// A change to the member list. Members are identified by their etcd member IDs.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the variants and fields are those of etcd's member requests")]
pub enum Change {
    Add {
        id: u64,
        peer_urls: Vec<String>,
        is_learner: bool,
    },
    Remove(u64),
    Update {
        id: u64,
        peer_urls: Vec<String>,
    },
    /// Admits a member that was added with `--learner`.
    Promote(u64),
    /// Admits a member that was added as a voter.
    Admit(u64),
    /// Stores the name, client URLs and limits of a member that has started. If that member is the
    /// cluster's only voter, also stores its peer URLs.
    Publish(Entry),
}

/// The members, in the order of their numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// The cluster ID that etcd's clients see.
    pub cluster_id: u64,
    /// The highest number that a member has ever had.
    pub last_number: u16,
    /// The members.
    pub members: Vec<Entry>,
}

/// The reason why a change of the member list failed, or wasn't confirmed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The request is malformed.
    #[error("{0}")]
    Invalid(&'static str),
    /// The request names a member that doesn't exist.
    #[error("member not found")]
    NotFound,
    /// The change isn't possible in the current state of the members.
    #[error("{0}")]
    Precondition(String),
    /// The change would leave no working quorum.
    #[error("unhealthy cluster")]
    Unhealthy,
    /// The change wasn't confirmed in time, but may still take effect.
    #[error("request timed out")]
    TimedOut,
}

pub(super) fn precondition(text: &str) -> ChangeError {
    ChangeError::Precondition(text.into())
}

fn invalid_urls() -> ChangeError {
    ChangeError::Invalid("given member URLs are invalid")
}

/// Derives an etcd member ID for the gateway `name`, for a cluster that has no member list. If
/// `name` is empty, the result is the etcd cluster ID instead.
pub fn stable_id(cluster: &Cluster, name: &str) -> u64 {
    xxh3_64(format!("{}/{name}", cluster.name).as_bytes()).max(1)
}

/// Validates the peer URLs of a request, and normalizes and sorts them as etcd does.
pub fn checked_urls(urls: &[String]) -> Result<Vec<String>, ChangeError> {
    // etcd accepts no path, not even a trailing slash.
    let check =
        |text: &String| url(text).ok().filter(|url| !text.ends_with('/') && port_of(address(url)).is_ok());
    let urls: Option<Vec<String>> = urls.iter().map(check).collect();
    let mut urls = urls.filter(|urls| !urls.is_empty()).ok_or_else(invalid_urls)?;
    urls.sort();
    Ok(urls)
}

impl MemberList {
    /// The member that has this role.
    pub fn with_role(&self, role: NodeId) -> Option<&Entry> {
        match role {
            NodeId::Acceptor(AcceptorId(number))
            | NodeId::Proposer(ProposerId(number))
            | NodeId::Learner(LearnerId(number)) => self.by_number(number),
            NodeId::Client(_) => None,
        }
    }

    /// The list of a new cluster, whose members all vote.
    pub fn of_founders(cluster_id: u64, members: Vec<Entry>) -> MemberList {
        let numbered =
            members.into_iter().zip(1..).map(|(it, number)| Entry { number, is_admitted: true, ..it });
        let members = Vec::from_iter(numbered);
        MemberList { cluster_id, last_number: members.len() as u16, members }
    }

    /// The list in this roster, if it has one.
    pub fn of(roster: &Roster) -> Option<MemberList> {
        serde_json::from_str(roster.annotation()?).ok()
    }

    /// The list as JSON, which is the form in which a roster stores it.
    pub fn annotation(&self) -> String {
        serde_json::to_string(self).expect("it has only numbers and texts")
    }

    /// The member with this etcd member ID.
    pub fn by_id(&self, id: u64) -> Option<&Entry> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The member whose roles have this number.
    pub fn by_number(&self, number: u16) -> Option<&Entry> {
        self.members.iter().find(|member| member.number == number)
    }

    /// The member whose roles have this number, for a change.
    pub fn by_number_mut(&mut self, number: u16) -> Option<&mut Entry> {
        self.members.iter_mut().find(|member| member.number == number)
    }

    /// The members that have a peer URL with the same host and port as one of `urls`.
    pub fn at(&self, urls: &[String]) -> impl Iterator<Item = &Entry> {
        let plain = |url: &String| address(url).to_lowercase().replacen("localhost:", "127.0.0.1:", 1);
        let wanted = Vec::from_iter(urls.iter().map(plain));
        self.members
            .iter()
            .filter(move |member| member.peer_urls.iter().any(|url| wanted.contains(&plain(url))))
    }

    /// The members whose roles are in the roster.
    pub fn voters(&self) -> impl Iterator<Item = &Entry> {
        self.members.iter().filter(|member| member.is_admitted)
    }

    /// The storage quota that all voters' flags specify, if they agree.
    pub fn agreed_quota(&self) -> Option<u64> {
        let first = self.voters().next()?.quota_bytes?;
        self.voters().all(|member| member.quota_bytes == Some(first)).then_some(first)
    }

    /// Whether the list has no voter other than the member with this number. That member itself
    /// needn't be a voter.
    pub fn is_sole_voter(&self, number: u16) -> bool {
        self.voters().all(|member| member.number == number)
    }

    /// Whether this list already contains the effect of `change`. Always false for `Update` and
    /// `Publish`, which can simply be applied again.
    pub(super) fn shows(&self, change: &Change) -> bool {
        match change {
            Change::Add { id, .. } => self.by_id(*id).is_some(),
            Change::Remove(id) => self.by_id(*id).is_none(),
            Change::Promote(id) | Change::Admit(id) => {
                self.by_id(*id).is_some_and(|member| member.is_admitted)
            }
            Change::Update { .. } | Change::Publish(_) => false,
        }
    }

    /// Returns the list that results from applying `change`.
    pub(super) fn after(&self, change: &Change, max_learners: usize) -> Result<MemberList, ChangeError> {
        let mut next = self.clone();
        let not_found = || ChangeError::NotFound;
        let index = |id: &u64| self.members.iter().position(|member| member.id == *id).ok_or_else(not_found);
        let check_unused = |id: &u64, urls: &[String]| {
            if self.at(urls).any(|member| member.id != *id) {
                return Err(precondition("Peer URLs already exists"));
            }

            let mut others = self.members.iter().filter(|member| member.id != *id).flat_map(Entry::roles);
            match others.find(|(_, taken)| taken == address(&urls[0])) {
                Some((node, taken)) => Err(precondition(&format!(
                    "{taken} is already used by {node}, a role of a member created by release 0.1.1; choose another port"
                ))),
                None => Ok(()),
            }
        };

        match change {
            Change::Add { id, peer_urls, is_learner } => {
                check_unused(id, peer_urls)?;
                if *is_learner
                    && self.members.iter().filter(|member| member.is_learner).count() >= max_learners
                {
                    return Err(precondition("too many learner members in cluster"));
                }

                next.last_number = self.last_number.checked_add(1).ok_or_else(|| {
                    precondition("this cluster has used all 65,535 member numbers; restore a snapshot into a new cluster")
                })?;
                next.members.push(Entry {
                    id: *id,
                    number: next.last_number,
                    peer_urls: peer_urls.clone(),
                    is_learner: *is_learner,
                    ..Entry::default()
                });
            }
            Change::Remove(id) => {
                next.members.remove(index(id)?);
                if next.voters().next().is_none() {
                    return Err(precondition("re-configuration failed due to not enough started members"));
                }
            }
            Change::Update { id, peer_urls } => {
                let member = &mut next.members[index(id)?];
                check_unused(id, peer_urls)?;
                if member.is_admitted
                    && (socket_path(&peer_urls[0]).is_some() || !is_connectable(&peer_urls[0]))
                {
                    return Err(invalid_urls());
                }

                member.peer_urls.clone_from(peer_urls);
                member.separate = None;
            }
            Change::Promote(id) | Change::Admit(id) => {
                let member = &mut next.members[index(id)?];
                if matches!(change, Change::Promote(_)) && !member.is_learner {
                    return Err(precondition("can only promote a learner member"));
                }
                member.is_learner = false;
                member.is_admitted = true;
            }
            Change::Publish(own) => {
                let member = next.by_number_mut(own.number).ok_or_else(not_found)?;
                member.id = own.id;
                member.quota_bytes = own.quota_bytes;
                member.request_bytes = own.request_bytes;
                member.name.clone_from(&own.name);
                member.client_urls.clone_from(&own.client_urls);
                if self.is_sole_voter(own.number) {
                    member.peer_urls.clone_from(&own.peer_urls);
                    member.separate.clone_from(&own.separate);
                }
            }
        }

        if next.annotation().len() > MAX_BYTES {
            return Err(ChangeError::Invalid("request is too large"));
        }
        Ok(next)
    }
}

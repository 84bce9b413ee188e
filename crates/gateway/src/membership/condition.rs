//! Derives a member's health and alarms in etcd's terms. There are two sources: the roles in the
//! member's own server, and the problems that any learner of the cluster reports. Alarms aren't
//! stored, so an alarm ends when its cause ends.

use futures::future::OptionFuture;
use synod_protocol::TroubleKind;

use super::Membership;
use crate::api::etcdserverpb::AlarmType;
use crate::local_roles::LocalHealth;

#[derive(Debug, Default)]
pub(crate) struct Condition {
    /// Descriptions of the problems that make this member unreliable, but for which etcd has no
    /// alarm.
    pub(crate) defects: Vec<String>,
    pub(crate) alarms: Vec<AlarmType>,
}

impl Condition {
    /// Queries the roles of this gateway's server, and adds the alarms from the last poll of the
    /// learners.
    pub(crate) async fn of(membership: &Membership) -> Condition {
        let own = OptionFuture::from(membership.local_roles().map(|roles| roles.health())).await;
        Condition::with(membership, own.unwrap_or_default())
    }

    /// Returns only the alarms from the last poll of the learners, without querying the server's
    /// roles.
    pub(crate) fn of_cluster(membership: &Membership) -> Condition {
        Condition::with(membership, LocalHealth::default())
    }

    fn with(membership: &Membership, own: LocalHealth) -> Condition {
        let mut alarms = Vec::new();
        if own.is_out_of_space || membership.poller().has_trouble(TroubleKind::NoSpace) {
            alarms.push(AlarmType::Nospace);
        }
        if own.is_corrupt || membership.poller().has_trouble(TroubleKind::Corrupt) {
            alarms.push(AlarmType::Corrupt);
        }
        Condition { defects: own.defects, alarms }
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.alarms.contains(&AlarmType::Corrupt)
    }
}

//! A member's condition in etcd's terms. It is that of its server's roles, with the alarms that any
//! learner raises. Nothing is stored, so an alarm ends with its cause.

use futures::future::OptionFuture;
use synod_daemon::Probes;
use synod_protocol::TroubleKind;

use super::Membership;
use crate::api::etcdserverpb::AlarmType;

#[derive(Debug, Default)]
pub(crate) struct Condition {
    /// Why the cluster can't rely on this member.
    pub(crate) defects: Vec<String>,
    pub(crate) alarms: Vec<AlarmType>,
}

impl Condition {
    pub(crate) async fn of(membership: &Membership) -> Condition {
        let own = OptionFuture::from(membership.probes().map(Probes::condition)).await;
        Condition::with(membership, &own.unwrap_or_default())
    }

    /// The alarms of the last poll, without a question to the roles.
    pub(crate) fn of_cluster(membership: &Membership) -> Condition {
        Condition::with(membership, &synod_daemon::Condition::default())
    }

    fn with(membership: &Membership, own: &synod_daemon::Condition) -> Condition {
        let kinds = [(TroubleKind::NoSpace, AlarmType::Nospace), (TroubleKind::Corrupt, AlarmType::Corrupt)];
        let raised =
            kinds.into_iter().filter(|(kind, _)| own.has(*kind) || membership.poller().has_trouble(*kind));
        Condition { defects: own.defects(), alarms: raised.map(|(_, alarm)| alarm).collect() }
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.alarms.contains(&AlarmType::Corrupt)
    }
}

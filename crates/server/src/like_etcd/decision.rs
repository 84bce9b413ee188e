//! Determines how a member in etcd mode starts. `decide` is a pure function of the data directory's
//! contents and the flags, like the switch in etcd's `bootstrapCluster`. Its earlier match arms
//! take precedence.
//!
//! Some decisions only tidy up the directory. The member then reads the directory again, and makes
//! a new decision. So a start after a crash takes the same path as an uninterrupted start.
//!
//! A *home* is the directory with a member's data. Its *record* is the file `member.json`. A *load*
//! fills a new cluster from a snapshot, or from the member's old data. It does so in a second home,
//! `member.loading`, which finally replaces the first.

use std::time::Duration;

use anyhow::Error;
use synod_gateway::member_list::{Entry, Report};

use super::config::MemberConfig;
use super::etcd_member::RestoredMember;
use super::home::{Home, Record, Stage};
use super::plan;

/// The value of `Record::source` if `--force-new-cluster` loads the new cluster from the member's
/// own data.
pub(crate) const OWN_STATE: &str = "own state";

/// The contents of a data directory.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) content: Content,
    pub(crate) loading: Loading,
}

/// The contents of a data directory, apart from `member.loading`.
#[derive(Debug)]
pub(crate) enum Content {
    Nothing,
    Home(Box<Home>),
    /// The directory has both data from release 0.1.1, and a newer home whose cluster was never
    /// formed. This happens if the old data was missing at the last start. The newer home must be
    /// set aside, because it would otherwise be used instead of that data.
    HidesLegacy,
    /// The output of `etcdutl snapshot restore`.
    Restored(RestoredMember),
    UsedByEtcd(Error),
    Unreadable(Error),
}

/// The contents of `member.loading`, the home in which a load takes place.
#[derive(Debug)]
pub(crate) enum Loading {
    Nothing,
    WithoutRecord,
    Begun(Box<Home>),
    Unreadable(Error),
}

/// The kind of start that the flags request.
#[derive(Debug, Default)]
pub(crate) struct Intent {
    /// Whether `--initial-cluster-state` is `existing`.
    joins: bool,
    /// Whether `--force-new-cluster` is set.
    forces: bool,
    name: String,
    peer_urls: Vec<String>,
    value_bytes: u64,
    /// A hash that identifies the new cluster that `--initial-cluster` describes. `None` if the
    /// flags describe no valid cluster.
    formation: Option<u64>,
    /// Whether an earlier start attempt in this process has found no quorum.
    pub(crate) lacks_quorum: bool,
    /// How long a member that has lost its data waits for its volume to be mounted, before it
    /// replaces its disk automatically. `None` if automatic replacement is off.
    pub(crate) heal_after: Option<Duration>,
    /// Whether the member has waited for `heal_after` without its data appearing. It then rejoins
    /// its cluster, even if its flags ask for a new cluster.
    pub(crate) has_waited: bool,
}

impl Intent {
    pub(crate) fn of(config: &MemberConfig) -> Intent {
        Intent {
            joins: config.joins,
            forces: config.forces_new_cluster(),
            name: plan::name(&config.flags).into(),
            peer_urls: config.peer_urls.clone(),
            value_bytes: plan::value_bytes(&config.flags),
            formation: Record::of_flags(config).ok().map(|record| record.formation),
            lacks_quorum: false,
            heal_after: config.heal_after,
            has_waited: false,
        }
    }

    /// Whether this member, which has lost its data, may rejoin the reported cluster with a new
    /// disk. `own` is the entry in the cluster's member list that has this member's peer URL.
    pub(crate) fn may_rejoin_as(&self, own: &Entry, report: &Report) -> bool {
        self.heal_after.is_some() && self.obstacle_to_rejoining(own, report).is_none()
    }

    /// The reason why this process can't replace the disk of the member `own`, however long it
    /// waits. `None` if the report shows no such obstacle.
    pub(crate) fn obstacle_to_rejoining(&self, own: &Entry, report: &Report) -> Option<&'static str> {
        if own.name != self.name {
            Some("the cluster lists a member with a different name at this peer URL")
        } else if report.is_running_elsewhere {
            Some("another process is already running as this member at its peer URL")
        } else if !report.known.can_replace_disk_of(own) {
            Some("replacing a disk requires cluster version 6 and at least two other voting members")
        } else {
            None
        }
    }

    /// The member that the flags describe.
    pub(crate) fn entry(&self) -> Entry {
        Entry { name: self.name.clone(), peer_urls: self.peer_urls.clone(), ..Entry::default() }
    }

    /// Whether `home` was created for a different peer URL than the one in the flags.
    pub(crate) fn is_elsewhere(&self, Home { record, is_legacy, .. }: &Home) -> bool {
        !is_legacy && !record.known.list.at(&self.peer_urls).any(|member| member.number == record.number)
    }

    /// Whether `--force-new-cluster` is set, but the member has started without applying it. The
    /// member then applies it if it finds no quorum: it sets `lacks_quorum`, and starts again.
    pub(crate) fn defers_force(&self, home: &Home) -> bool {
        self.forces && !self.lacks_quorum && home.is_formed()
    }

    /// Whether `--force-new-cluster` takes effect for `home`.
    ///
    /// It does so at once if there are other members to drop, and the previous start didn't have
    /// the flag. The flag often stays in a service's unit file, and must not drop the members of a
    /// working cluster that were added later. An outdated home counts as having other members.
    fn forces_from(&self, home: &Home) -> bool {
        let record = &home.record;
        let has_others = record.known.list.members.len() > 1
            || home.has_unsaved_members
            || record.stage == Stage::Outdated;
        self.forces && home.is_formed() && (self.lacks_quorum || has_others && !record.was_forced)
    }

    /// Whether an interrupted load can be resumed, because the snapshot and the flags are
    /// unchanged. `begun` is the record of that load.
    fn resumes(&self, begun: &Record, restored: &RestoredMember) -> bool {
        begun.source.as_ref() == Some(&restored.fingerprint)
            && begun.value_bytes == self.value_bytes
            && begun.was_forced == self.forces
    }

    /// Whether to abandon an unfinished formation in `home`. That is necessary if the flags have
    /// changed, or if the member must join an existing cluster instead. Always false once the
    /// cluster is formed, because the flags then don't determine its members.
    fn abandons_formation(&self, home: &Home) -> bool {
        let record = &home.record;
        let is_same = self.formation == Some(record.formation) && self.value_bytes == record.value_bytes;
        let is_left_out = self.joins && record.stage == Stage::LeftOut || self.has_waited;
        !home.is_formed() && (!is_same || is_left_out)
    }

    /// Detects a data directory that belongs to another member of the same cluster. If the flags'
    /// name and peer URL match a listed member other than the owner of `record`, returns that
    /// member.
    fn other_intended_member(&self, record: &Record) -> Option<Entry> {
        let mut listed = record.known.list.at(&self.peer_urls);
        listed.find(|member| member.name == self.name && member.name != record.own().name).cloned()
    }
}

/// The next step of a start.
#[derive(Debug)]
pub(crate) enum Decision {
    /// Form the cluster of `--initial-cluster`.
    Form,
    /// Join a running cluster, whose member list must already have this member.
    Join,
    /// Continue with the existing home, even if its formation is unfinished.
    Resume(Box<Home>),
    /// Load a snapshot into a new cluster. The home is present if an interrupted load is being
    /// resumed.
    Load(RestoredMember, Option<Box<Home>>),
    /// Load the state in the first home into a new single-member cluster. The second home is
    /// present if an interrupted load is being resumed.
    Force(Box<Home>, Option<Box<Home>>),
    Tidy(Chore),
    Refuse(Refusal),
}

/// A change to the data directory. Afterwards, `decide` is called again.
#[derive(Debug)]
pub(crate) enum Chore {
    /// Replace the old home with `member.loading`, whose load is complete.
    Install,
    /// Set aside a load that is no longer requested.
    AbandonLoad,
    /// Set aside a home whose cluster was never formed.
    AbandonFormation,
    /// Record in this home whether the current start has `--force-new-cluster`.
    NoteForce(Box<Home>),
}

/// Why a member doesn't start.
#[derive(Debug)]
pub(crate) enum Refusal {
    Unusable(Error),
    Removed,
    Outdated(Box<Home>),
    /// The home belongs to another member. The entry is the member that the flags describe.
    OtherOwner(Box<Home>, Box<Entry>),
}

pub(crate) fn decide(Found { content, loading }: Found, intent: &Intent) -> Decision {
    let is_finished = |begun: &Record, content: &Content| {
        let is_overtaken =
            matches!(content, Content::Restored(new) if begun.source.as_ref() != Some(&new.fingerprint));
        begun.stage == Stage::Loaded && !is_overtaken
    };

    match (loading, content) {
        (Loading::Unreadable(why), _) | (_, Content::UsedByEtcd(why)) => {
            Decision::Refuse(Refusal::Unusable(why))
        }
        // A crash during `Chore::Install` may leave the old home half moved, and so unreadable. The
        // installation must then be resumed, so this arm precedes the refusal below.
        (Loading::Begun(begun), content) if is_finished(&begun.record, &content) => {
            Decision::Tidy(Chore::Install)
        }
        (_, Content::Unreadable(why)) => Decision::Refuse(Refusal::Unusable(why)),
        (Loading::Begun(begun), Content::Restored(restored)) if intent.resumes(&begun.record, &restored) => {
            Decision::Load(restored, Some(begun))
        }
        (Loading::Begun(begun), Content::Home(home))
            if begun.record.source.as_deref() == Some(OWN_STATE) && intent.forces_from(&home) =>
        {
            Decision::Force(home, Some(begun))
        }
        (Loading::Begun(_) | Loading::WithoutRecord, _) => Decision::Tidy(Chore::AbandonLoad),
        (Loading::Nothing, Content::Restored(restored)) => Decision::Load(restored, None),
        (Loading::Nothing, Content::HidesLegacy) => Decision::Tidy(Chore::AbandonFormation),
        (Loading::Nothing, Content::Nothing) if intent.joins || intent.has_waited => Decision::Join,
        (Loading::Nothing, Content::Nothing) => Decision::Form,
        (Loading::Nothing, Content::Home(home)) => {
            match (home.record.stage, intent.other_intended_member(&home.record)) {
                _ if intent.abandons_formation(&home) => Decision::Tidy(Chore::AbandonFormation),
                _ if intent.forces_from(&home) => Decision::Force(home, None),
                _ if home.record.was_forced != intent.forces => Decision::Tidy(Chore::NoteForce(home)),
                (_, Some(own)) => Decision::Refuse(Refusal::OtherOwner(home, own.into())),
                (Stage::Removed, None) => Decision::Refuse(Refusal::Removed),
                (Stage::Outdated, None) => Decision::Refuse(Refusal::Outdated(home)),
                (Stage::Begun | Stage::Loaded | Stage::LeftOut, None) => Decision::Resume(home),
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;

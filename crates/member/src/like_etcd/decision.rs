//! What a start means: one pure function from the data directory and the flags, like the switch in
//! etcd's `bootstrapCluster`. Earlier arms take precedence.
//!
//! Some decisions only prepare another. The directory is observed again after them, so a start that
//! follows a crash takes the same way as one that has had none.

use std::time::Duration;

use anyhow::Error;

use super::config::MemberConfig;
use super::etcd_member::RestoredMember;
use super::home::{Home, Record, Stage};
use super::plan;
use crate::member_list::{Entry, Report};

/// The source in the record of a forced start.
pub(crate) const OWN_STATE: &str = "own state";

/// What a data directory holds.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) content: Content,
    pub(crate) loading: Loading,
}

/// What it holds of the present member.
#[derive(Debug)]
pub(crate) enum Content {
    Nothing,
    Home(Box<Home>),
    /// An unformed home, beside the files of release 0.1.1 that were missing at the last start.
    HidesLegacy,
    Restored(RestoredMember),
    UsedByEtcd(Error),
    Unreadable(Error),
}

/// What it holds of the next one.
#[derive(Debug)]
pub(crate) enum Loading {
    Nothing,
    WithoutRecord,
    Begun(Box<Home>),
    Unreadable(Error),
}

/// What the flags say about a start.
#[derive(Debug, Default)]
pub(crate) struct Intent {
    joins: bool,
    forces: bool,
    name: String,
    peer_urls: Vec<String>,
    value_bytes: u64,
    /// The formation of `--initial-cluster`, if that describes a cluster.
    formation: Option<u64>,
    /// Whether this start has found already that the acceptor can't vote.
    pub(crate) has_lost_vote: bool,
    pub(crate) heal_after: Option<Duration>,
    /// Whether the member has waited `heal_after` for its volume. It then joins its cluster again,
    /// even if its flags ask for a new one.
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
            has_lost_vote: false,
            heal_after: config.heal_after,
            has_waited: false,
        }
    }

    /// Whether a member without data may become `own`, the entry at its URL, with a new disk.
    pub(crate) fn may_rejoin_as(&self, own: &Entry, report: &Report) -> bool {
        self.heal_after.is_some() && self.obstacle_to_rejoining(own, report).is_none()
    }

    /// Why the reported cluster can't give `own` a new disk for this process, however long it waits.
    pub(crate) fn obstacle_to_rejoining(&self, own: &Entry, report: &Report) -> Option<&'static str> {
        if own.name != self.name {
            Some("the member at its peer URL has another name")
        } else if report.is_running_elsewhere {
            Some("another process runs as this member at its peer URL")
        } else if !report.known.can_replace_disk_of(own) {
            Some("that needs cluster version 6, and at least two other voters")
        } else {
            None
        }
    }

    /// The member that the flags describe.
    pub(crate) fn entry(&self) -> Entry {
        Entry { name: self.name.clone(), peer_urls: self.peer_urls.clone(), ..Entry::default() }
    }

    /// Whether `home` was made for another peer URL than that of the flags.
    pub(crate) fn is_elsewhere(&self, Home { record, is_legacy, .. }: &Home) -> bool {
        !is_legacy && !record.known.list.at(&self.peer_urls).any(|member| member.number == record.number)
    }

    /// Whether `--force-new-cluster` gets work once the acceptor in `home` turns out not to vote.
    pub(crate) fn forces_without_vote(&self, home: &Home) -> bool {
        self.forces && !self.has_lost_vote && home.is_formed() && home.record.known.list.members.len() == 1
    }

    /// Whether `--force-new-cluster` has work. It drops others only once, since units keep it.
    fn forces_from(&self, home: &Home) -> bool {
        let record = &home.record;
        let has_others = record.known.list.members.len() > 1 || record.stage == Stage::Outdated;
        self.forces && home.is_formed() && if has_others { !record.was_forced } else { self.has_lost_vote }
    }

    /// Whether this start would begin the same load as the one in `begun`.
    fn resumes(&self, begun: &Record, restored: &RestoredMember) -> bool {
        begun.source.as_ref() == Some(&restored.fingerprint)
            && begun.value_bytes == self.value_bytes
            && begun.was_forced == self.forces
    }

    /// Flags say who the members are only until a cluster is formed.
    fn outdates(&self, home: &Home) -> bool {
        let record = &home.record;
        let is_same = self.formation == Some(record.formation) && self.value_bytes == record.value_bytes;
        let is_left_out = self.joins && record.stage == Stage::LeftOut || self.has_waited;
        !home.is_formed() && (!is_same || is_left_out)
    }

    /// The member with the name and the URL of these flags, if the record is another one's.
    fn mistaken_for(&self, record: &Record) -> Option<Entry> {
        let mut listed = record.known.list.at(&self.peer_urls);
        listed.find(|member| member.name == self.name && member.name != record.own().name).cloned()
    }
}

/// What a start does next.
#[derive(Debug)]
pub(crate) enum Decision {
    /// It founds the cluster of `--initial-cluster`.
    Form,
    /// It enters a running cluster that has announced it.
    Join,
    /// It goes on from its home, with an unfinished formation too.
    Resume(Box<Home>),
    /// It loads a snapshot into a new cluster, perhaps in a home that it has begun.
    Load(RestoredMember, Option<Box<Home>>),
    /// It does that with its own state, alone.
    Force(Box<Home>, Option<Box<Home>>),
    Tidy(Chore),
    Refuse(Refusal),
}

/// A change of the directory that prepares another decision.
#[derive(Debug)]
pub(crate) enum Chore {
    /// The loaded home takes the old one's place.
    Install,
    /// It sets aside a load that is no longer asked for.
    AbandonLoad,
    /// It sets aside a home whose cluster was never formed.
    AbandonFormation,
    /// It records whether this start has `--force-new-cluster`.
    NoteForce(Box<Home>),
}

/// Why a member doesn't start.
#[derive(Debug)]
pub(crate) enum Refusal {
    Unusable(Error),
    Removed,
    Outdated(Box<Home>),
    /// The home is of another member than this one, whom the flags mean.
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
        // The old home may be half moved, and so unreadable.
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
            match (home.record.stage, intent.mistaken_for(&home.record)) {
                _ if intent.outdates(&home) => Decision::Tidy(Chore::AbandonFormation),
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

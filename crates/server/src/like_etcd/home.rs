//! A member's *home*: the directory that holds its data in etcd mode. The home contains the member
//! record (`member.json`), a cluster file that is generated from the record, and the roles' data
//! directories.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use synod_daemon::Failure;
use synod_gateway::member_list::{Entry, Known, MemberList};
use synod_journal::directory::read_only::ReadOnly;
use synod_link::host;
use synod_protocol::advice::{Deployment, LIKE_ETCD, Remedy};
use synod_protocol::cluster::Protection;
use synod_protocol::member_key::MemberKey;
use synod_protocol::{AcceptorId, Cluster, ClusterId, NodeId, Predecessors, Slot, wire};
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::certificates::{PEER_TLS_DIR, PeerSecurity};
use super::config::MemberConfig;
use super::files::write_private;
use super::plan;

pub(crate) const RECORD_FILE: &str = "member.json";
pub(crate) const CLUSTER_FILE: &str = "cluster.toml";
/// The version of the record's format.
const FORMAT: u32 = 1;
/// The name of a regular file in `member` that keeps etcd from starting on Synod's data. etcd needs
/// a directory with this name, and can't create it while the file exists.
pub(crate) const GUARD_FILE: &str = "snap";
const GUARD_TEXT: &str =
    "This data directory is Synod's. This file keeps etcd from starting here with an empty store.\n";

/// The member record: the state that a member saves in addition to its roles' data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    format: u32,
    /// This member's number in the member list, such as 2 for the roles a2, p2 and l2.
    pub(crate) number: u16,
    pub(crate) known: Known,
    /// The value size limit with which the cluster was formed, in bytes.
    pub(crate) value_bytes: u64,
    /// The formation ID, which is a hash of the initial member list and the initial data. The
    /// cluster forms only if all initial members compute the same ID. It is 0 for a member that
    /// joined later.
    pub(crate) formation: u64,
    /// Identifies the snapshot or old data with which the new cluster is filled ("loaded"). `None`
    /// if the cluster starts empty.
    pub(crate) source: Option<String>,
    /// The earlier clusters that this cluster replaces. Their members stop when they contact it.
    #[serde(skip_serializing_if = "Predecessors::is_empty")]
    pub(crate) predecessors: Predecessors,
    /// Where the snapshot came from: first the cluster of which it was taken, and then any cluster
    /// from which that one was restored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) sources: Vec<ClusterId>,
    #[serde(flatten)]
    pub(crate) stage: Stage,
    /// The highest slot whose writes this member may have shown to clients while its own disks
    /// didn't have that slot yet. If `--force-new-cluster` recovers fewer slots, it warns that
    /// writes are lost.
    pub(crate) served: Slot,
    /// Whether the last start had `--force-new-cluster`. This keeps a flag that stays set from
    /// dropping the other members of a working cluster.
    pub(crate) was_forced: bool,
    /// The value of `--quota-backend-bytes` that this member last applied to the cluster, or that
    /// it had when it joined. If the flag has a different value at a start, the member sets the
    /// cluster's quota to that value.
    pub(crate) quota_bytes: u64,
    /// The digests of the secret keys with which the other members authenticate, by member number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) key_digests: BTreeMap<u16, String>,
}

/// The optional checksum in the record's file. It is the hash of the file's text with an empty
/// `checksum` field. Because it covers the whole text, it also covers fields that later releases
/// add. Releases before 0.1.5 ignore the checksum, and drop it when they rewrite the file.
#[derive(Deserialize)]
struct Checksum {
    checksum: Option<String>,
}

fn checksum_of(text: &str) -> String {
    format!("{:016x}", xxh3_64(text.as_bytes()))
}

/// Whether a record's file is valid JSON, and its checksum is either correct or absent.
fn is_intact(file: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(file) else { return false };
    serde_json::from_str(text).is_ok_and(|Checksum { checksum }| {
        checksum.is_none_or(|it| it == checksum_of(&text.replacen(&it, "", 1)))
    })
}

/// The latest event in a member's life cycle that affects its next start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StageFields", into = "StageFields")]
pub(crate) enum Stage {
    #[default]
    Begun,
    /// The cluster has been completely loaded from its source.
    Loaded,
    /// The member was about to form a cluster, but found that the other members already run one,
    /// whose roster doesn't have this member's disk.
    LeftOut,
    /// The directory has turned out to be a copy from before the cluster grew.
    Outdated,
    Removed,
}

/// The representation of a [`Stage`] in format 1 of the record.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StageFields {
    is_loaded: bool,
    is_unlisted: bool,
    is_outdated: bool,
    is_removed: bool,
}

impl From<StageFields> for Stage {
    fn from(fields: StageFields) -> Stage {
        match fields {
            StageFields { is_removed: true, .. } => Stage::Removed,
            StageFields { is_outdated: true, .. } => Stage::Outdated,
            StageFields { is_unlisted: true, .. } => Stage::LeftOut,
            StageFields { is_loaded: true, .. } => Stage::Loaded,
            StageFields { .. } => Stage::Begun,
        }
    }
}

impl From<Stage> for StageFields {
    fn from(stage: Stage) -> StageFields {
        StageFields {
            is_loaded: stage == Stage::Loaded,
            is_unlisted: stage == Stage::LeftOut,
            is_outdated: stage == Stage::Outdated,
            is_removed: stage == Stage::Removed,
        }
    }
}

/// The error for a directory whose member record is missing or corrupt. `what` describes the
/// problem.
pub(crate) fn without_record(what: String) -> Failure {
    let replace = Remedy::Replace(None).worded(Deployment::LikeEtcd);
    Failure::data(format!(
        "{what}; nothing was changed\n\
         hint: check the mount first, and restore that file if you can. Otherwise, if the other members \
         serve requests, {replace}. If they are permanently lost, rescue the data with `synod --cluster \
         DIR/member/cluster.toml admin recover --save FILE DIR/member`"
    ))
}

impl Record {
    /// Creates the record of a member of an existing cluster. The member's `--quota-backend-bytes`
    /// is recorded as already handled, so that joining doesn't change the cluster's quota.
    pub(crate) fn in_cluster(config: &MemberConfig, number: u16, known: Known, value_bytes: u64) -> Record {
        Record {
            format: FORMAT,
            number,
            known,
            value_bytes,
            quota_bytes: config.quota_bytes,
            ..Record::default()
        }
    }

    /// Creates the record of an initial member of a new cluster. `content` is the hash of the
    /// snapshot that the cluster starts from, or 0.
    pub(crate) fn of_founder(
        config: &MemberConfig,
        (list, number): (MemberList, u16),
        content: u128,
    ) -> Result<Record> {
        Ok(Record {
            format: FORMAT,
            number,
            value_bytes: plan::value_bytes(&config.flags),
            formation: wire::hash_of(&(list.annotation(), content)) as u64,
            known: Known { list, ..Known::default() },
            was_forced: config.forces_new_cluster(),
            ..Record::default()
        })
    }

    /// The record of a member of the empty cluster that the flags describe.
    pub(crate) fn of_flags(config: &MemberConfig) -> Result<Record> {
        // The cluster waits for a restore only if all members do, so they must agree on that.
        Record::of_founder(config, plan::first_members(&config.flags)?, config.awaits_restore.into())
    }

    /// Reads the record in a directory, if it has one.
    pub(crate) fn read(directory: &Path) -> Result<Option<Record>> {
        let path = directory.join(RECORD_FILE);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };

        let damaged = || without_record(format!("{} is corrupt", path.display()));
        ensure!(is_intact(&text), damaged());
        let record: Record = serde_json::from_slice(&text).with_context(damaged)?;
        ensure!(
            record.format <= FORMAT,
            "{} was written by a newer release of Synod\nhint: start this member with that release",
            path.display()
        );
        record.known.list.by_number(record.number).with_context(damaged)?;
        Ok(Some(record))
    }

    /// The contents of the record's file, including the checksum.
    fn text(&self) -> Result<String> {
        let plain = serde_json::to_string_pretty(self)?;
        let with = |checksum: &str| plain.replacen('{', &format!("{{\n  \"checksum\": \"{checksum}\","), 1);
        Ok(with(&checksum_of(&with(""))))
    }

    pub(crate) fn own(&self) -> &Entry {
        self.known.list.by_number(self.number).expect("a record's list has its member")
    }

    /// Whether this member helped to form its cluster, and that cluster started empty.
    pub(crate) fn is_unattended(&self) -> bool {
        self.formation != 0 && self.source.is_none()
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.known.list.is_sole_voter(self.number)
    }
}

/// A member's directory, with its record.
#[derive(Clone, Debug)]
pub(crate) struct Home {
    pub(crate) path: PathBuf,
    pub(crate) record: Record,
    /// Whether the directory was created by release 0.1.1.
    pub(crate) is_legacy: bool,
    /// Whether the acceptor's journal has members or voters that a sole voter's record lacks, after
    /// a crash right after `member add` or `promote`. It is checked only for `--force-new-cluster`.
    pub(crate) has_unsaved_members: bool,
    /// The address at which programs on this host reach the member, if it is the cluster's only
    /// voter. No peer has to connect to such a member, so its advertised URL isn't required to
    /// work. `None` if the member uses the operator's peer certificates.
    pub(crate) local_address: Option<String>,
}

impl Home {
    pub(crate) fn new(path: PathBuf, record: Record) -> Home {
        Home { path, record, is_legacy: false, has_unsaved_members: false, local_address: None }
    }

    pub(crate) fn create(path: PathBuf, record: Record) -> Result<Home> {
        keep_etcd_out(&path)?;
        let home = Home::new(path, record);
        home.save_record()?;
        Ok(home)
    }

    pub(crate) fn directory_of(&self, node: NodeId) -> PathBuf {
        self.path.join(node.to_string())
    }

    /// Reads the secret key with which this member authenticates at peer ports. If it has none,
    /// generates and saves a new one.
    pub(crate) fn key(&self) -> MemberKey {
        let path = self.path.join(MemberKey::FILE);
        let number = self.record.number;
        let key = MemberKey::read(&path).filter(|key| key.number == number);
        let key = key.unwrap_or_else(|| MemberKey { number, secret: host::random() });

        // Only warn if the write fails, because a full disk must not prevent the start.
        if let Err(error) = write_private(&path, &key.text()) {
            warn!(
                error = %format_args!("{error:#}"),
                "cannot write the operator key; until the next start, the `synod` command gets no operator permissions from this member's cluster file"
            );
        }
        key
    }

    /// Whether the newest roster in the acceptor's journal, or the next one, has another voter, or
    /// more members than the record.
    pub(super) fn journal_has_others(&self) -> bool {
        let journal = ReadOnly::open(self.directory_of(AcceptorId(self.record.number).into()));
        let votes = journal.ok().and_then(|disk| synod_backup::recovery::read_journal(disk, Slot::ZERO));
        let has_others = |list: MemberList| {
            !list.is_sole_voter(self.record.number)
                || list.members.len() > self.record.known.list.members.len()
        };
        votes.is_some_and(|votes| votes.rosters().all().filter_map(|it| MemberList::of(it)).any(has_others))
    }

    /// Whether the member's cluster is known to have been formed.
    pub(crate) fn is_formed(&self) -> bool {
        self.record.known.cluster.is_some() || self.is_legacy
    }

    pub(crate) fn save_record(&self) -> Result<()> {
        // The file may already have this record in different text, if an earlier release wrote it.
        // The rewrite isn't essential then, so ignore its failure, for example on a full disk.
        let is_saved = Record::read(&self.path).is_ok_and(|saved| saved.as_ref() == Some(&self.record));
        let written = write_private(&self.path.join(RECORD_FILE), &self.record.text()?);
        if is_saved { Ok(()) } else { written }
    }

    /// Rewrites the record's file if it is corrupt. A missing file or a different intact record is
    /// left alone, because the directory may have been wiped or replaced. Returns whether the file
    /// was rewritten.
    pub(super) fn repair_record(&self) -> Result<bool> {
        let path = self.path.join(RECORD_FILE);
        // Evict the file from the page cache, which would hide corruption on the disk. If the
        // eviction fails, the cached copy is checked.
        if let Ok(file) = fs::File::open(&path) {
            let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
        }

        let is_corrupt = fs::read(&path).is_ok_and(|file| !is_intact(&file));
        if is_corrupt {
            self.save_record()?;
            warn!(file = %path.display(), "a corrupt file has been rewritten from memory");
        }
        Ok(is_corrupt)
    }

    /// Writes the record, and the cluster file for the `synod` command.
    pub(super) fn save(&self, security: &PeerSecurity) -> Result<()> {
        self.save_record()?;
        write_private(&self.path.join(CLUSTER_FILE), &self.cluster_text(security)?)
    }

    /// Builds the cluster configuration and the settings. The configuration lists the roles of all
    /// voting members. If this member doesn't vote yet, its learner is listed as an observer.
    pub(super) fn cluster(&self, config: &MemberConfig, security: &PeerSecurity) -> Result<Cluster> {
        let text = self.cluster_text(security)?;
        let mut cluster = Cluster::parse(&text, &config.overrides)?;
        synod_daemon::fit_to_memory(&mut cluster);

        if let Some(compaction) = config.compaction
            && !self.is_legacy
        {
            cluster.settings.history_s = compaction.history_s();
        }
        Ok(Cluster { protection: security.protection(&self.path), ..cluster })
    }

    fn cluster_text(&self, security: &PeerSecurity) -> Result<String> {
        let Record { known, value_bytes, .. } = &self.record;
        let mut text = format!("name = {LIKE_ETCD:?}\nmembers = {}\n", known.roster.max(1));
        if let Protection::Tls(_) = security.protection(&self.path) {
            writeln!(text, "tls = {PEER_TLS_DIR:?}")?;
        }
        writeln!(text, "[limits]\nvalue_bytes = {value_bytes}")?;

        let local = if self.record.is_sole_voter() { self.local_address.as_ref() } else { None };
        let mut table = |name: &str, member: &Entry, address: &String| {
            writeln!(text, "[[{name}]]\nid = {}\naddress = {:?}", member.number, local.unwrap_or(address))
        };
        for member in known.list.voters() {
            for (name, (_, address)) in ["acceptors", "proposers", "learners"].into_iter().zip(member.roles())
            {
                table(name, member, &address)?;
            }
        }

        let own = self.record.own();
        if !own.is_admitted {
            table("observers", own, &own.roles()[2].1)?;
        }
        Ok(text)
    }
}

/// Creates the guard file in the directory `member`, so that etcd refuses to start on it.
pub(crate) fn keep_etcd_out(member: &Path) -> Result<()> {
    // A script may have created etcd's empty `snap` directory in advance. Remove it, so that the
    // guard file can take its name.
    let _ = fs::remove_dir(member.join(GUARD_FILE));
    write_private(&member.join(GUARD_FILE), GUARD_TEXT)
}

#[test]
fn no_flipped_bit_changes_a_record_unnoticed() {
    let record = Record { format: FORMAT, number: 2, value_bytes: 77, ..Record::default() };
    let file = record.text().unwrap().into_bytes();
    assert!(is_intact(&file));
    assert!(is_intact(&serde_json::to_vec(&record).unwrap()), "the checksum is optional");

    for bit in 0..8 * file.len() {
        let mut flipped = file.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(
            !is_intact(&flipped) || serde_json::from_slice::<Record>(&flipped).unwrap() == record,
            "{bit}"
        );
    }
}

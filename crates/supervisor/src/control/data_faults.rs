//! Support for the commands `corrupt` and `wipe`, which damage the data of an acceptor or learner.
//! Unless `--force` is given, this module first checks that the cluster can recover from losing
//! that data. For `corrupt`, it also flips a bit in a data file.
//!
//! A process detects the flipped bit in its next *scrub*, a background check of its files'
//! checksums.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use synod_admin::ScopedCluster;
use synod_admin::rpc::Connection;
use synod_protocol::message::Status;
use synod_protocol::scrub::ScrubReport;
use synod_protocol::{Cluster, NodeId, Slot};
use tokio::time::{Instant, sleep};

use crate::supervision::serves;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a learner's first checkpoint, which a timer triggers.
const FILE_TIMEOUT: Duration = Duration::from_secs(15);
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The offset of the byte to corrupt in a journal segment (one file of an acceptor's log). The byte
/// is part of the checksum of the segment's header. A byte further into the file could be in
/// preallocated space that is still unused, where a flip wouldn't be noticed.
const SEGMENT_OFFSET: u64 = 72;
/// The offset of a field in a segment's header: the number of the oldest segment that the journal
/// still needs.
const OLDEST_SEGMENT_OFFSET: u64 = 48;

/// The status and the scrub report of each member that answered.
pub(super) struct Survey {
    members: Cluster,
    replies: BTreeMap<NodeId, (Status, ScrubReport)>,
}

impl Survey {
    pub(super) async fn take(members: Cluster) -> Survey {
        let nodes = Vec::from_iter(members.nodes().map(|(node, _)| node));
        let ask = |mut connection: Connection| async move {
            let scrub = connection.health().await?.scrub;
            Ok((connection.status().await?, scrub.unwrap_or_default()))
        };
        let replies = ScopedCluster::of(&members).poller(nodes, REPLY_TIMEOUT).once(ask).await;
        let replies = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?))).collect();
        Survey { members, replies }
    }
}

/// A bit that `corrupt` has flipped.
struct Flip {
    node: NodeId,
    path: PathBuf,
    offset: u64,
    /// The value of the byte after the flip.
    byte: u8,
    /// The number of corrupt files that the process's scrubs had found before the flip. `None` if
    /// the process didn't answer at that time.
    found_before: Option<u64>,
}

impl Flip {
    /// Whether the flipped bit is still on disk, in a file that the process uses.
    fn is_present(&self) -> bool {
        read_at(&self.path, self.offset) == Some([self.byte]) && is_dropped_segment(&self.path) != Some(true)
    }
}

/// Whether `path` is a journal segment that log truncation has dropped. A dropped segment keeps its
/// file name until it is recycled. Returns `None` if the file isn't in a journal's directory.
fn is_dropped_segment(path: &Path) -> Option<bool> {
    let segments = numbered_entries(path.parent()?, "segment-");
    let (_, newest) = segments.last_key_value()?;
    let oldest = u64::from_le_bytes(read_at(newest, OLDEST_SEGMENT_OFFSET)?);
    Some(segments.range(..oldest).any(|(_, dropped)| dropped == path))
}

fn read_at<const N: usize>(path: &Path, offset: u64) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    File::open(path).ok()?.read_exact_at(&mut bytes, offset).ok()?;
    Some(bytes)
}

/// The bits that this supervisor has flipped. A process reports no corruption until its next scrub,
/// so without this list its data would be mistaken for intact.
#[derive(Default)]
pub(super) struct Corruptions(Vec<Flip>);

impl Corruptions {
    /// Whether `node` has a flipped bit that is still on disk, and that no scrub has found yet.
    ///
    /// Once a scrub has found the bit, the process's own report is trusted instead of the files.
    /// The reason is that `is_present` can miss a repair. It learns which segments are dropped from
    /// the newest segment's header, but a journal can also drop a segment without writing a new
    /// header.
    fn is_undetected(&self, node: NodeId, scrub: &ScrubReport) -> bool {
        let is_found = |flip: &Flip| flip.found_before.is_some_and(|before| scrub.found_total > before);
        self.0.iter().any(|flip| flip.node == node && flip.is_present() && !is_found(flip))
    }

    /// Fails unless the other members can make up for the loss of `victim`'s data.
    pub(super) fn ensure_recoverable(&self, victim: NodeId, survey: &Survey) -> Result<()> {
        let mut intact = survey.replies.iter().filter_map(|(node, (status, scrub))| {
            let is_intact =
                serves(status) && scrub.unrepaired.is_empty() && !self.is_undetected(*node, scrub);
            (*node != victim && is_intact).then_some(status)
        });
        let advice = "nothing was done\n\
             hint: start or repair the other members first (see `synod status` and `synod admin scrub`), \
             or add --force";

        // If the victim is an acceptor, the intact acceptors must still form a quorum for both
        // phases.
        if matches!(victim, NodeId::Acceptor(_)) {
            let needed = survey.members.quorums.phase1().max(survey.members.quorums.phase2());
            let voters = intact.filter(|status| matches!(status, Status::Acceptor(_))).count();
            ensure!(
                voters >= needed,
                "without {victim}, too few voting acceptors would have intact data for a quorum \
                 ({voters} of {needed} needed); {advice}"
            );
            return Ok(());
        }

        // If the victim is a learner, another learner must be able to recover all keys, even if it
        // crashes. It would restart from its checkpoint and replay the log. So the acceptors must
        // still keep every slot after that checkpoint.
        let floors = survey.replies.values().filter_map(|(status, _)| match status {
            Status::Acceptor(status) => Some(status.floor),
            Status::Proposer(_) | Status::Learner(_) => None,
        });
        let floor = floors.max().unwrap_or(Slot(u64::MAX));
        ensure!(
            intact.any(
                |status| matches!(status, Status::Learner(it) if !it.in_doubt && it.synced.next() >= floor)
            ),
            "{victim} may have the last intact copy of the keys; {advice}"
        );
        Ok(())
    }

    /// Flips a bit at `target`. Returns text for the user that says where the bit is, and what will
    /// happen next.
    pub(super) fn corrupt(
        &mut self,
        node: NodeId,
        target: Target,
        survey: &Survey,
        is_down: bool,
    ) -> Result<String> {
        let Target { path, offset, repair } = target;
        // Leave the file alone if it is already corrupt, because a second flip would undo the
        // first.
        if !self.0.iter().any(|flip| flip.path == path && flip.is_present()) {
            let byte = flip_bit(&path, offset).with_context(|| format!("can't change {}", path.display()))?;
            self.0.retain(Flip::is_present);
            let found_before = survey.replies.get(&node).map(|(_, scrub)| scrub.found_total);
            self.0.push(Flip { node, path: path.clone(), offset, byte, found_before });
        }

        let outlook = match (is_down, node) {
            (false, _) => format!(
                "when the next scrub finds the corruption, {node} {repair}\n  to scrub now: synod admin \
                 scrub {node}"
            ),
            (true, NodeId::Acceptor(_)) => format!(
                "{node} is down, and will refuse to start with a corrupt journal\n  to give it an empty disk: synod-supervisor wipe {node}"
            ),
            (true, _) => format!(
                "{node} is down, and will fetch the keys again when its startup or a scrub finds the \
                 corruption\n  to start it: synod-supervisor start {node}"
            ),
        };
        Ok(format!("\n  flipped one bit at offset {offset} of {}\n  {outlook}", path.display()))
    }
}

fn flip_bit(path: &Path, offset: u64) -> std::io::Result<u8> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1;
    file.write_all_at(&byte, offset)?;
    file.sync_data()?;
    Ok(byte[0])
}

/// The byte to corrupt. A checksum covers it, and it is in a file that the process uses.
pub(super) struct Target {
    path: PathBuf,
    offset: u64,
    /// A phrase for the user that describes how the process repairs the corruption.
    repair: &'static str,
}

impl Target {
    /// Waits until the data `directory` of `node` contains a file that can be corrupted.
    pub(super) async fn wait_for(node: NodeId, directory: &Path) -> Result<Target> {
        let deadline = Instant::now() + FILE_TIMEOUT;
        loop {
            if let Some(target) = Target::find(directory) {
                return Ok(target);
            }
            ensure!(
                Instant::now() < deadline,
                "{node} has no data on disk yet; nothing was done\nhint: put a key, and try again"
            );
            sleep(FILE_POLL_INTERVAL).await;
        }
    }

    fn find(directory: &Path) -> Option<Target> {
        // For an acceptor, use the newest segment. Older ones may only be waiting to be recycled.
        if let Some((_, path)) = numbered_entries(directory, "segment-").pop_last() {
            let repair = "keeps voting until log truncation removes the corrupt segment, and can't restart before \
                 that";
            return Some(Target { path, offset: SEGMENT_OFFSET, repair });
        }

        // A learner with the disk storage engine keeps its keys in table files, in a `store-N`
        // directory. Use the oldest table file of the oldest such directory, because newer ones may
        // be unfinished. For any other learner, use the oldest checkpoint, because a newer
        // checkpoint is soon replaced.
        let ((_, path), repair) = match numbered_entries(directory, "store-").pop_first() {
            Some((_, store)) => (
                numbered_entries(&store.join("tables"), "").pop_first()?,
                "fetches the state from another learner",
            ),
            None => (
                numbered_entries(directory, "checkpoint-").pop_first()?,
                "rewrites its checkpoint from memory",
            ),
        };
        let offset = path.metadata().ok()?.len().checked_sub(1)? / 2;
        Some(Target { path, offset, repair })
    }
}

/// The entries of `directory` whose names consist of `prefix` and a number, ordered by that number.
/// All numbers are parsed as hexadecimal, which also preserves the order of decimal numbers.
fn numbered_entries(directory: &Path, prefix: &str) -> BTreeMap<u64, PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let number = |name: &str| u64::from_str_radix(name.strip_prefix(prefix)?, 16).ok();
    entries.filter_map(|entry| Some((number(entry.file_name().to_str()?)?, entry.path()))).collect()
}

#[test]
fn a_flip_that_stays_on_disk_counts_until_a_scrub_has_found_it() {
    let node = synod_protocol::AcceptorId(1).into();
    let path = std::env::current_exe().unwrap();
    let [byte] = read_at(&path, 0).unwrap();
    let corruptions = Corruptions(vec![Flip { node, path, offset: 0, byte, found_before: Some(1) }]);

    let report = |found_total| ScrubReport { found_total, ..ScrubReport::default() };
    assert!(corruptions.is_undetected(node, &report(1)));
    assert!(!corruptions.is_undetected(node, &report(2)));
}

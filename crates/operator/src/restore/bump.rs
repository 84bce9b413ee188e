//! Builds the messages that recommend a value for `--bump-revision`.
//!
//! A restored cluster would reuse revisions that clients have already seen. To avoid that, a
//! restore can *bump* the revision: it skips the given number of revisions. A disaster recovery
//! always skips at least `RECOVERY_SKIP` revisions.
//!
//! The original cluster may itself have skipped revisions after the backup was made, for example in
//! a recovery. The bump must cover those revisions too, but the backup has no record of them. So
//! every operation that skips revisions prints the bump that later restores will need. If the
//! operator follows this advice, revisions never go backwards.

use synod_protocol::Revision;

use super::lineage::RECOVERY_SKIP;

/// The default recommendation. Half of it covers the skip of one recovery or `--force-new-cluster`.
/// The other half covers the writes since the backup.
const USUAL_BUMP: u64 = 2 * RECOVERY_SKIP;

/// The advice for later restores, after a cluster has skipped to the revision `loaded`.
pub fn later_bump_advice(loaded: Revision) -> String {
    // Add half of `RECOVERY_SKIP` for this cluster's future writes, and round up to a multiple of
    // `RECOVERY_SKIP`. The result is enough even for a backup at revision 0. For example, revision
    // 1,000,000,000,100 becomes 1,500,000,000,100, and then 2,000,000,000,000.
    let bump =
        loaded.0.saturating_add(RECOVERY_SKIP / 2).div_ceil(RECOVERY_SKIP).saturating_mul(RECOVERY_SKIP);
    format!(
        "if you later restore or recover an earlier state, use --bump-revision {bump}, so that revisions don't go backwards"
    )
}

/// The warnings for a restore that skips `skipped` revisions, and ends at the revision `loaded`.
pub(super) fn advice(skipped: u64, loaded: Revision) -> Vec<String> {
    let remedy = format!(
        "in that case, restore it into empty directories with --bump-revision {USUAL_BUMP}, or with the \
         largest bump that a restore, recovery or --force-new-cluster has printed since this file was saved, \
         if that is larger"
    );
    let later = later_bump_advice(loaded);

    match skipped {
        0 => vec![format!(
            "no revisions are skipped. If clients have seen later revisions than this file has, fencing tokens \
             go backwards, and watches (such as those of Kubernetes) may miss changes; {remedy}"
        )],
        1..RECOVERY_SKIP => vec![
            format!(
                "this bump is too small if a recovery or --force-new-cluster came after this file was saved; {remedy}"
            ),
            later,
        ],
        RECOVERY_SKIP.. => vec![later],
    }
}

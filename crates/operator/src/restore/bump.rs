//! The messages that recommend a value for `--bump-revision`. If the operator follows them,
//! revisions never go backwards.
//!
//! A backup can't record the revisions that its cluster has skipped since the backup was made. So
//! every operation that skips revisions prints the bump that later restores will need. The standard
//! recommendation of a restore allows for one recovery.

use synod_protocol::Revision;

use super::lineage::RECOVERY_SKIP;

/// The standard recommendation. It covers the skip of one recovery or `--force-new-cluster`, and
/// the same number of writes.
const USUAL_BUMP: u64 = 2 * RECOVERY_SKIP;

/// The advice for later restores, after a cluster has skipped to the revision `loaded`.
pub fn later_bump_advice(loaded: Revision) -> String {
    // A round number that lifts even an empty backup above this cluster's revision and its future
    // writes. For example, revision 1,000,000,000,100 gives 2,000,000,000,000.
    let bump =
        loaded.0.saturating_add(RECOVERY_SKIP / 2).div_ceil(RECOVERY_SKIP).saturating_mul(RECOVERY_SKIP);
    format!(
        "to restore or recover an earlier state after this, use --bump-revision {bump}, or revisions will fall"
    )
}

/// The warnings for a restore that skips `skipped` revisions, and ends at the revision `loaded`.
pub(super) fn advice(skipped: u64, loaded: Revision) -> Vec<String> {
    let remedy = format!(
        "then restore it into empty directories with --bump-revision {USUAL_BUMP}, or with the largest number that a \
         restore, recovery or forced start has named since this file was saved, if that is more"
    );
    let later = later_bump_advice(loaded);

    match skipped {
        0 => vec![format!(
            "no revisions are skipped. If clients have seen later ones than this file has, fencing tokens fall, and \
             watches may miss changes, as Kubernetes' do: {remedy}"
        )],
        1..RECOVERY_SKIP => vec![
            format!(
                "this bump is too small if a recovery or --force-new-cluster came after this file was saved: {remedy}"
            ),
            later,
        ],
        RECOVERY_SKIP.. => vec![later],
    }
}

//! The advice on `--bump-revision`. Whoever follows it gets revisions that never fall.
//!
//! A file can't know what its cluster has skipped since it was saved. So whatever skips revisions
//! names the bump that is needed after it, and a restore's own advice allows for one recovery.

use synod_protocol::Revision;

use super::lineage::RECOVERY_SKIP;

/// Covers the skip of one recovery or forced start, and as many writes.
const USUAL_BUMP: u64 = 2 * RECOVERY_SKIP;

/// What to do later, since a cluster has skipped to the revision `loaded`.
pub fn later_bump_advice(loaded: Revision) -> String {
    // A round number that lifts even an empty state above that cluster and its writes.
    let bump =
        loaded.0.saturating_add(RECOVERY_SKIP / 2).div_ceil(RECOVERY_SKIP).saturating_mul(RECOVERY_SKIP);
    format!(
        "to restore or recover an earlier state after this, use --bump-revision {bump}, or revisions will fall"
    )
}

/// The warnings of a restore that skips so many revisions, and ends at `loaded`.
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

//! Chooses the revision from which a restored or recovered cluster continues.
//!
//! Clients may have seen revisions that the backup knows nothing of: later writes of its cluster,
//! and those of other clusters that were loaded since. None may be used again, because revisions
//! serve as fencing tokens, as conditions of writes, and as positions of watches.
//!
//! So the new cluster continues from a clock, as a hybrid logical clock does after a restart. The
//! clock counts steps of 10 µs since 2025. A cluster can't overtake it unless it averages 100,000
//! revisions per second from its load on. It stays below 10^14 until 2056, which matters because
//! Lua prints only 14 digits.

use synod_protocol::{Lineage, Revision};

/// The start of 2025, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_735_689_600_000;
const STEPS_PER_MS: u64 = 100;
/// The revisions to skip if the clock isn't above the backup's revision, for example because it is
/// wrong. That is 115 days of the clock.
const SKIP_WITHOUT_CLOCK: u64 = 1_000_000_000_000;

/// The revision that follows a backup at `revision`. It is higher by at least `bump`. `lineage` is
/// that of the backup's cluster, and `now_ms` is the time since 1970.
pub(super) fn continuation(revision: Revision, lineage: Option<Lineage>, bump: u64, now_ms: u64) -> Revision {
    let steps_since = |time_ms: u64| now_ms.saturating_sub(time_ms).saturating_mul(STEPS_PER_MS);
    let mut clock = steps_since(EPOCH_MS);

    // A large bump may have put the backup's cluster ahead of the clock. Keep its lead, so that two
    // loads of this backup still differ. `base_round` is the time of a load, except for an import.
    if let Some(lineage) = lineage.filter(|lineage| lineage.base_round >= EPOCH_MS) {
        clock = clock.max(lineage.loaded_revision().0.saturating_add(steps_since(lineage.base_round)));
    }

    Revision(if clock <= revision.0 {
        revision.0.saturating_add(bump.max(SKIP_WITHOUT_CLOCK))
    } else if clock - revision.0 >= bump {
        clock
    } else {
        clock.saturating_add(bump)
    })
}

/// Whether a load at `now_ms` that has only the clock to go by would stay below `revision`.
pub(super) fn is_ahead_of_clock(revision: Revision, now_ms: u64) -> bool {
    revision > continuation(Revision::ZERO, None, 0, now_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOW_MS: u64 = EPOCH_MS + 2 * 365 * 24 * HOUR_MS;
    const CLOCK: u64 = 6_307_200_000_000;

    /// The lineage of a cluster that was loaded at `NOW_MS`, up to this revision.
    fn loaded_at(revision: u64) -> Option<Lineage> {
        let mut lineage = Lineage::new(0, Revision(revision));
        lineage.base_round = NOW_MS;
        Some(lineage)
    }

    #[test]
    fn a_smaller_bump_than_the_clocks_lead_changes_nothing() {
        for bump in [0, 1, 1_000_000_000, 2_000_000_000_000] {
            assert_eq!(continuation(Revision(7), None, bump, NOW_MS), Revision(CLOCK));
        }
        assert_eq!(continuation(Revision(CLOCK + 7), loaded_at(CLOCK), 0, NOW_MS + 1), Revision(CLOCK + 100));
        assert!(
            !is_ahead_of_clock(Revision(CLOCK), NOW_MS) && is_ahead_of_clock(Revision(CLOCK + 1), NOW_MS)
        );
    }

    #[test]
    fn each_load_of_a_backup_continues_above_the_one_before_and_above_its_bump() {
        for (revision, lineage) in
            [(7, None), (CLOCK + 7, loaded_at(CLOCK)), (3 * CLOCK, loaded_at(3 * CLOCK))]
        {
            for bump in [0, 2_000_000_000_000, 2 * CLOCK] {
                let [first, second] = [1, 2]
                    .map(|hours| continuation(Revision(revision), lineage, bump, NOW_MS + hours * HOUR_MS));
                assert!(first.0 > revision + bump, "{first} after {revision} with {bump}");
                assert_eq!(second.0 - first.0, HOUR_MS * STEPS_PER_MS, "{revision} with {bump}");
            }
        }
    }

    #[test]
    fn a_clock_that_is_behind_skips_a_fixed_number() {
        for now_ms in [0, NOW_MS - HOUR_MS] {
            let next = continuation(Revision(CLOCK + 7), loaded_at(CLOCK), 0, now_ms);
            assert_eq!(next, Revision(CLOCK + 7 + SKIP_WITHOUT_CLOCK));
        }
    }
}

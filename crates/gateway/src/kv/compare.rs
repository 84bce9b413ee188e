//! Translates etcd's `Compare` into conditions of a Synod transaction.

use std::cmp::Ordering;

use bytes::Bytes;
use synod_client::txn::{Comparison, Condition, Predicate};
use synod_protocol::{LeaseId, Revision};

use crate::api::etcdserverpb::Compare;
use crate::api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::convert::{etcd_lease_id, key_range, parse_lease_id, parse_revision};

/// A predicate that is true for every key, even for a missing key.
const ALWAYS: Predicate<Bytes> = Predicate::Version(Comparison::Different, u64::MAX);
/// A predicate that is false for every key.
const NEVER: Predicate<Bytes> = Predicate::Version(Comparison::Equal, u64::MAX);

/// Returns the conditions that all hold exactly if `compare` does. That requires that it doesn't
/// [span both signs](spans_both_signs).
pub(crate) fn conditions(compare: &Compare) -> impl Iterator<Item = Condition<Bytes>> {
    let test = predicate(compare);

    // etcd's lease IDs are signed. Synod's are not, so the negative IDs follow the positive ones. A
    // second condition excludes the IDs of the other sign.
    let same_sign = match test {
        Predicate::Lease(Comparison::Greater, _) => {
            Some(Predicate::Lease(Comparison::Less, parse_lease_id(i64::MIN)))
        }
        Predicate::Lease(Comparison::Less, _) => {
            Some(Predicate::Lease(Comparison::Greater, parse_lease_id(i64::MAX)))
        }
        _ => None,
    };

    let on_keys = |test| Condition { keys: key_range(&compare.key, &compare.range_end), test };
    std::iter::once(test).chain(same_sign).map(on_keys)
}

/// Whether this is a comparison of leases that may hold for negative IDs and for others, such as
/// "less than 5". No conditions express that, so [`lease_order`](super::lease_order) evaluates it.
pub(super) fn spans_both_signs(compare: &Compare) -> bool {
    compare.target() == CompareTarget::Lease
        && match compare.result() {
            CompareResult::Greater => operand(compare) < 0,
            CompareResult::Less => operand(compare) >= 0,
            CompareResult::Equal | CompareResult::NotEqual => false,
        }
}

/// Whether a comparison that spans both signs holds for a key with this lease.
pub(super) fn holds_for(compare: &Compare, lease: Option<LeaseId>) -> bool {
    let wanted = if compare.result() == CompareResult::Less { Ordering::Less } else { Ordering::Greater };
    etcd_lease_id(lease).cmp(&operand(compare)) == wanted
}

/// The operand's type may not match the target, for example if a lease is compared with a version.
/// As in etcd, such an operand is treated as 0, or as an empty value.
fn operand(compare: &Compare) -> i64 {
    match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    }
}

fn predicate(compare: &Compare) -> Predicate<Bytes> {
    let comparison = match compare.result() {
        CompareResult::Equal => Comparison::Equal,
        CompareResult::Greater => Comparison::Greater,
        CompareResult::Less => Comparison::Less,
        CompareResult::NotEqual => Comparison::Different,
    };

    let number = operand(compare);
    match compare.target() {
        CompareTarget::Version => match u64::try_from(number) {
            Ok(version) => Predicate::Version(comparison, version),
            Err(_) => compare_with_negative(comparison),
        },
        CompareTarget::Create => compare_revision(comparison, number, Predicate::Created),
        CompareTarget::Mod => compare_revision(comparison, number, Predicate::Modified),
        CompareTarget::Lease => Predicate::Lease(comparison, parse_lease_id(number)),
        CompareTarget::Value => match &compare.target_union {
            Some(TargetUnion::Value(value)) => Predicate::Value(comparison, value.clone()),
            _ => Predicate::Value(comparison, Bytes::new()),
        },
    }
}

/// Returns the predicate for a comparison with a negative operand. Every version and revision is
/// greater than such an operand, so the result is the same for all keys.
fn compare_with_negative(comparison: Comparison) -> Predicate<Bytes> {
    match comparison {
        Comparison::Different | Comparison::Greater => ALWAYS,
        Comparison::Equal | Comparison::Less => NEVER,
    }
}

/// Returns the predicate that compares a key's revision with `number`, which is an etcd revision.
///
/// Synod's revision 1 is etcd's revision 2, and so on. But a missing key has revision 0 in both
/// systems. So no key has etcd's revision 1, and comparisons with 1 are special cases.
fn compare_revision(
    comparison: Comparison,
    number: i64,
    predicate: impl Fn(Comparison, Revision) -> Predicate<Bytes>,
) -> Predicate<Bytes> {
    match (number, comparison) {
        (..0, _) => compare_with_negative(comparison),
        (0, _) | (1, Comparison::Greater) => predicate(comparison, Revision::ZERO),
        (1, Comparison::Less) => predicate(Comparison::Equal, Revision::ZERO),
        (1, Comparison::Equal) => NEVER,
        (1, Comparison::Different) => ALWAYS,
        (2.., _) => predicate(comparison, parse_revision(number).unwrap_or_default()),
    }
}

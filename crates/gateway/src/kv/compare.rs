//! Translates etcd's `Compare` into a condition of a Synod transaction.

use bytes::Bytes;
use synod_client::txn::{Condition, Is, Test};
use synod_protocol::Revision;

use crate::api::etcdserverpb::Compare;
use crate::api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::convert::{key_range, parse_lease_id, parse_revision};

/// True for every key, also for one that doesn't exist.
const ALWAYS: Test<Bytes> = Test::Version(Is::Different, u64::MAX);
/// True for no key.
const NEVER: Test<Bytes> = Test::Version(Is::Equal, u64::MAX);

pub(crate) fn condition(compare: &Compare) -> Condition<Bytes> {
    Condition { keys: key_range(&compare.key, &compare.range_end), test: predicate(compare) }
}

fn predicate(compare: &Compare) -> Test<Bytes> {
    let comparison = match compare.result() {
        CompareResult::Equal => Is::Equal,
        CompareResult::Greater => Is::Greater,
        CompareResult::Less => Is::Less,
        CompareResult::NotEqual => Is::Different,
    };
    // As in etcd, an operand for another target counts as absent.
    let number = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };
    match compare.target() {
        CompareTarget::Version => match u64::try_from(number) {
            Ok(version) => Test::Version(comparison, version),
            Err(_) => compare_with_negative(comparison),
        },
        CompareTarget::Create => compare_revision(comparison, number, Test::Created),
        CompareTarget::Mod => compare_revision(comparison, number, Test::Modified),
        CompareTarget::Lease if number < 0 && matches!(comparison, Is::Greater | Is::Less) => {
            compare_with_negative(comparison)
        }
        CompareTarget::Lease => Test::Lease(comparison, parse_lease_id(number)),
        CompareTarget::Value => match &compare.target_union {
            Some(TargetUnion::Value(value)) => Test::Value(comparison, value.clone()),
            _ => Test::Value(comparison, Bytes::new()),
        },
    }
}

/// Compares with a negative number, which is less than every version and revision.
fn compare_with_negative(comparison: Is) -> Test<Bytes> {
    match comparison {
        Is::Different | Is::Greater => ALWAYS,
        Is::Equal | Is::Less => NEVER,
    }
}

/// Compares a revision. A key that doesn't exist has revision 0 in both systems. All other
/// revisions are one higher in etcd's numbering, so no key has revision 1 there.
fn compare_revision(
    comparison: Is,
    number: i64,
    predicate: impl Fn(Is, Revision) -> Test<Bytes>,
) -> Test<Bytes> {
    match (number, comparison) {
        (..0, _) => compare_with_negative(comparison),
        (0, _) | (1, Is::Greater) => predicate(comparison, Revision::ZERO),
        (1, Is::Less) => predicate(Is::Equal, Revision::ZERO),
        (1, Is::Equal) => NEVER,
        (1, Is::Different) => ALWAYS,
        (2.., _) => predicate(comparison, parse_revision(number).unwrap_or_default()),
    }
}

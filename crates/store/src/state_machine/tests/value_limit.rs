//! A raised limit of values.

use synod_protocol::MAX_VALUE_BYTES;
use synod_protocol::command::AdminCommand;
use synod_protocol::txn::{Action, Txn};

use super::*;
use crate::history::{HistoryEntry, RaisedLimit};
use crate::snapshot::{Cursor, SnapshotLoader};

/// Applies one call of the machine's only session, in a slot of this version.
fn run_at(rules: BatchVersion, machine: &mut Machine, operation: &Operation<Bytes>) -> Outcome {
    let session = machine.session_of(1).or_else(|| open(machine, 1)).unwrap();
    let slot = machine.applied().next();
    let calls = batch(&[call(session, slot.0, slot.0, operation.borrowed())]);
    let value = BatchHeader { time_us: 1, rules }.prepend_to(&[calls], &mut Default::default());
    machine.apply(slot, &value).replies[0].outcome
}

fn raise(machine: &mut Machine, bytes: u64) -> Outcome {
    run_at(BatchVersion::V6, machine, &AdminCommand::RaiseValueLimit(bytes).operation())
}

/// Checks that puts and transactions take values of `limit` bytes, and no longer ones.
fn assert_limit(machine: &mut Machine, limit: u64) {
    for bytes in [limit, limit + 1] {
        let value = Bytes::from(vec![7; bytes as usize]);
        let body = Txn::new().then(Action::put("t", value.clone())).encode();
        for operation in [Operation::Put { key: "p".into(), value }, Operation::Txn { body }] {
            let outcome = run_at(BatchVersion::V6, machine, &operation);
            let refusal = if let Outcome::Refused(refusal) = outcome { Some(refusal) } else { None };
            assert_eq!(
                refusal,
                (bytes > limit).then_some(Refusal::ValueTooLong { limit }),
                "a value of {bytes}"
            );
        }
    }
}

#[test]
fn s7_the_limit_of_a_value_rises_from_version_6_on_and_never_falls() {
    let mut machine = machine();
    let early = run_at(BatchVersion::V5, &mut machine, &AdminCommand::RaiseValueLimit(20).operation());
    assert_eq!(early, Outcome::Refused(Refusal::Unsound));
    assert_eq!(raise(&mut machine, 3), Outcome::number(8));
    assert_limit(&mut machine, 8);

    assert_eq!(raise(&mut machine, 20), Outcome::number(20));
    assert_eq!(raise(&mut machine, 19), Outcome::number(20), "the limit has fallen");
    let too_high = Refusal::ValueTooLong { limit: MAX_VALUE_BYTES };
    assert_eq!(raise(&mut machine, MAX_VALUE_BYTES + 1), Outcome::Refused(too_high));
    assert_limit(&mut machine, 20);

    raise(&mut machine, MAX_VALUE_BYTES);
    assert_limit(&mut machine, MAX_VALUE_BYTES);
    assert_eq!(*machine.limits(), LIMITS);
}

#[test]
fn i10_snapshots_and_deltas_have_a_raised_limit_before_their_keys() {
    let mut machine = machine();
    assert_limit(&mut machine, 8);
    let older = machine.clone();
    let base = machine.snapshot().delta_base();
    raise(&mut machine, 20);
    assert_limit(&mut machine, 20);

    let snapshot = machine.snapshot();
    let whole = snapshot.chunk(&Cursor::start(), u64::MAX);
    let delta = snapshot.delta_since(&base).chunk(&Cursor::start(), u64::MAX);
    for (below, chunk) in [(super::machine(), whole), (older, delta)] {
        let mut loader = SnapshotLoader::on_top_of(below);
        loader.push_chunk(&chunk.bytes).unwrap();
        assert_limit(&mut loader.finish().unwrap(), 20);
    }
}

#[test]
fn i23_the_entry_of_a_raise_ends_no_lease_that_exists() {
    let raised = RaisedLimit { value_bytes: 20 };
    let usual = raised.to_entry(|_| false);
    assert_ne!(raised.to_entry(|lease| HistoryEntry::Ended(lease) == usual), usual);
}

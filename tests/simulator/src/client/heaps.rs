//! Where caps are small, clients put heaps of keys and remove them, by range or with their lease.
//! So learners collect tombstones while later calls change the same keys, and calls meet each
//! limit.

use bytes::Bytes;
use synod_protocol::LeaseId;
use synod_protocol::command::Operation;
use synod_protocol::message::KeyRange;
use synod_protocol::txn::{Action, Comparison, Predicate, Txn};

use crate::random::Random;

/// The number of keys that all clients put in bulk.
const COUNT: u64 = 16;

fn key(number: u64) -> Bytes {
    format!("m{number:02}").into()
}

/// Some of these keys.
pub(super) fn range(random: &mut Random) -> KeyRange {
    KeyRange::range(key(random.between(0, COUNT / 2)), key(random.between(COUNT / 2, COUNT)))
}

/// Fills or clears two ranges, with reads in between.
pub(super) fn change(lease: Option<LeaseId>, random: &mut Random) -> Operation<Bytes> {
    let (mut txn, middle) = (Txn::new(), random.between(0, COUNT));
    if random.happens(200) {
        txn = txn.when(range(random), Predicate::Version(Comparison::Less, 4));
    }
    let mut ranges = [random.between(0, middle / 2)..middle, middle..random.between(middle, COUNT).max(1)];
    random.shuffle(&mut ranges);
    for numbers in ranges {
        if random.happens(400) {
            txn = txn.then(Action::Delete(KeyRange::range(key(numbers.start), key(numbers.end))));
        } else {
            for number in numbers.step_by(1 + random.below(2)).take(6) {
                let (value, lease) =
                    (random.below(1_000).to_string().into(), lease.filter(|_| random.happens(700)));
                txn = txn.then(Action::Put { key: key(number), value, lease });
            }
        }
        if random.happens(300) {
            txn = txn.then(Action::Read(range(random)));
        }
    }
    Operation::Txn { body: txn.encode() }
}

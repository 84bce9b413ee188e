//! Transactions of simulated clients: puts with a condition, and transfers between accounts, whose
//! sum never changes.

use bytes::Bytes;
use synod_client::Committed;
use synod_protocol::Revision;
use synod_protocol::command::Operation;
use synod_protocol::message::{KeyRange, KeyValue};
use synod_protocol::txn::{Action, Comparison, Predicate, Step, StepResult, Txn};

use super::ClientProcess;
use crate::coverage::Happening;
use crate::random::Random;
use crate::story::Tracer;
use crate::violation::{Check, check};
use crate::world::World;

/// The prefix of the accounts' keys.
pub(super) const ACCOUNTS: &str = "a";
/// Number of accounts.
const COUNT: usize = 3;
/// What each account has at first.
const FIRST: u64 = 100;

fn put(key: &Bytes, value: impl Into<Bytes>) -> Action<Bytes> {
    Action::put(key.clone(), value)
}

/// Puts a key if a condition holds for it. A condition within sees the key as it was before, so it
/// holds too.
pub(super) fn put_if(key: &Bytes, value: &Bytes, random: &mut Random) -> Operation<Bytes> {
    let tests = [
        Predicate::ABSENT,
        Predicate::Version(Comparison::Greater, 0),
        Predicate::Version(Comparison::Less, 3),
    ];
    let (test, keys) = (random.pick(&tests).clone(), KeyRange::one(key.clone()));
    let within = Txn::new().when(keys.clone(), test.clone()).then(Action::Read(keys.clone()));
    let mut txn = Txn::new().when(keys.clone(), test).then(put(key, value.clone()));
    txn.then.push(Step::Txn(within));
    Operation::Txn { body: txn.otherwise(Action::Read(keys)).encode() }
}

/// Moves something from one account to another, if both are as they were `known`. Opens the
/// accounts if none is known. Reads them all in any case.
pub(super) fn transfer(known: &[KeyValue], random: &mut Random) -> Operation<Bytes> {
    let mut txn = Txn::new();
    if known.is_empty() {
        let keys: Vec<Bytes> = (0..COUNT).map(|number| format!("{ACCOUNTS}{number}").into()).collect();
        txn = txn.when(KeyRange::one(keys[0].clone()), Predicate::ABSENT);
        txn = keys.iter().fold(txn, |txn, key| txn.then(put(key, FIRST.to_string())));
    } else {
        let from = random.below(known.len());
        let to = (from + 1 + random.below(known.len() - 1)) % known.len();
        let amount = random.between(1, 10).min(balance(&known[from]));
        let moved = [(from, balance(&known[from]) - amount), (to, balance(&known[to]) + amount)];
        for (account, after) in moved {
            let KeyValue { key, record } = &known[account];
            txn = txn
                .when(KeyRange::one(key.clone()), Predicate::Value(Comparison::Equal, record.value.clone()));
            txn = txn.then(put(key, after.to_string()));
        }
    }
    let read = Action::Read(KeyRange::prefix(ACCOUNTS));
    Operation::Txn { body: txn.then(read.clone()).otherwise(read).encode() }
}

fn balance(account: &KeyValue) -> u64 {
    let text = std::str::from_utf8(&account.record.value).ok();
    text.and_then(|text| text.parse().ok()).expect("only transfers write to accounts")
}

/// I18: every read of all accounts shows the initial sum.
pub(super) fn sum_is_preserved(accounts: &[KeyValue]) -> Check {
    let sum: u64 = accounts.iter().map(balance).sum();
    check(accounts.is_empty() || sum == COUNT as u64 * FIRST, "I18", || {
        format!("transfers have changed the sum of all accounts: {accounts:?}")
    })
}

impl<T: Tracer> World<T> {
    pub(super) fn transferred(&mut self, client: &mut ClientProcess, committed: &Committed) -> Check {
        let Committed { held, revision, seen } = committed;
        self.ledger.record_reply(revision.unwrap_or(Revision::ZERO));
        self.see(if *held { Happening::Transfer } else { Happening::TransferFailed });
        client.accounts = match seen.as_ref().and_then(|seen| seen.steps.last()) {
            Some(StepResult::Read(accounts)) => accounts.clone(),
            Some(StepResult::Put | StepResult::Deleted(_) | StepResult::Txn(_)) | None => Vec::new(),
        };
        sum_is_preserved(&client.accounts)
    }
}

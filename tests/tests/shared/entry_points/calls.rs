//! What is asked at every entry point, and how it is drawn. Revisions are Synod's own.

use std::ops::Range;

use rand::RngExt;
use rand::rngs::StdRng;
use synod_client::{Client, KeyRange, rights};

/// The keys from one up to another.
pub(super) type Span = Range<String>;

/// Calls are about the keys `k0` to `k8`. A user may read those below the first of these, and write
/// those below the second.
pub(super) const RIGHTS: (&str, &str) = ("k8", "k7");
/// Who works at each host if the cluster is encrypted.
pub(super) const USERS: [&str; 2] = ["root", "app"];

/// Adds the users with their rights, and switches logins on.
pub(super) async fn add_users(operator: &Client) {
    use rights::{Access, RightsChange};

    let (role, (reads, writes)) = (|| USERS[1].to_string(), RIGHTS);
    let mut changes = vec![RightsChange::AddRole { role: role() }];
    for (keys, access) in [
        (KeyRange::range("k", reads), Access::Read),
        (KeyRange::range("k", writes), Access::Write),
        (KeyRange::prefix("line/"), Access::ReadWrite),
    ] {
        changes.push(RightsChange::Grant { role: role(), keys, access });
    }
    for user in USERS {
        changes.push(RightsChange::AddUser { user: user.into(), password: None });
        changes.push(RightsChange::Give { user: user.into(), role: user.into() });
    }
    for change in changes {
        operator.change_rights(change).await.unwrap();
    }
    operator.require_login(true).await.unwrap();
}

#[derive(Clone, Debug)]
pub(super) enum Call {
    Put(String, String),
    Delete(String),
    /// If `key` has a lower version than `below`: deletes `clear` and sets `key`. Then it reads.
    Txn {
        key: String,
        below: u64,
        value: String,
        clear: Span,
        read: Span,
    },
    Get(String),
    List {
        keys: Span,
        limit: Option<usize>,
        reverse: bool,
        at: Option<u64>,
    },
    Count(Span),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Answer {
    /// The revision of its changes, if it has made any.
    pub(super) changed: Option<u64>,
    /// The revision of what it has read, if the entry point reports that.
    pub(super) as_of: Option<u64>,
    /// What it has read. A transaction may have lost that with its learner.
    pub(super) found: Option<Vec<Entry>>,
    pub(super) count: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Unanswered {
    Denied,
    /// It has no effect, and never will.
    Failed,
    Unknown,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) created: u64,
    pub(super) modified: u64,
    pub(super) version: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Change {
    pub(super) revision: u64,
    pub(super) key: String,
    pub(super) before: Option<String>,
    pub(super) after: Option<String>,
}

pub(super) fn span(first: &str, end: &str) -> Span {
    first.into()..end.into()
}

impl Call {
    /// A call that may write `label`, which no other does. `known` is a revision that was reached.
    pub(super) fn draw(random: &mut StdRng, label: &str, known: u64) -> Call {
        let name = |number: u32| format!("k{number}");
        let (own, value) =
            (random.random_range(0..9), format!("{label}{}", "v".repeat(random.random_range(0..60))));
        let (key, keys) = (name(own), name(random.random_range(0..4))..name(random.random_range(4..10)));
        match random.random_range(0..12) {
            0..3 => Call::Put(key, value),
            3 => Call::Delete(key),
            4..6 => {
                let first = if own < 4 { own + 1 } else { own - 4 };
                Call::Txn {
                    key,
                    below: random.random_range(1..4),
                    value,
                    clear: name(first)..name(first + random.random_range(2..5)),
                    read: keys,
                }
            }
            6..8 => Call::Get(key),
            8 => Call::Count(keys),
            _ => Call::List {
                keys,
                limit: random.random_bool(0.5).then(|| random.random_range(1..5)),
                reverse: random.random_bool(0.3),
                at: (known > 0 && random.random_bool(0.3)).then(|| random.random_range(1..=known)),
            },
        }
    }

    pub(super) fn is_for_users(&self) -> bool {
        let (reads, writes) = RIGHTS;
        match self {
            Call::Put(key, _) | Call::Delete(key) => **key < *writes,
            Call::Txn { key, clear, read, .. } => {
                **key < *writes && *clear.end <= *writes && *read.end <= *reads
            }
            Call::Get(key) => **key < *reads,
            Call::List { keys, .. } | Call::Count(keys) => *keys.end <= *reads,
        }
    }
}

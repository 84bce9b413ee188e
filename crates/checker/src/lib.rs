//! A linearizability checker (Herlihy and Wing 1990) for histories of calls to a key-value map. It
//! has two independent checks.
//!
//! ```
//! use synod_checker::{Call, History, Reply, certificate, search};
//!
//! let mut history = History::new();
//! let put = history.call(1, "key", Call::Put("X".into()), 10);
//! history.ok(put, Reply::Put, Some(1), 20);
//! let get = history.call(2, "key", Call::Get, 30);
//! history.ok(get, Reply::Found(None), Some(1), 40);
//! println!("{}", search(&history).unwrap_err());
//! println!("{}", certificate(&history).unwrap_err());
//! ```
//!
//! [`certificate`] trusts the slots in replies. It replays every reply in slot order, and checks that this order agrees with real time. It is fast and strict: a wrong order is a violation even if another order would explain the replies. [`search`] uses only calls, replies and times. Key by key (linearizability is local), it looks for any order that explains them. This is Wing and Gong's search (1993) with Lowe's memoization (2017), as in Porcupine.
//!
//! Time is any number that grows. If one call returns at the moment at which another begins, they
//! overlap. A call of unknown outcome takes effect at any time after it began, or never. A call
//! that failed for certain has no effect. Values need not be unique. The crate has no clocks or
//! threads, and uses no other code of Synod, because it judges that code.

mod backtracking;
mod certificate;
mod explain;
mod history;
mod partition;
mod search;
mod shrink;
#[cfg(test)]
mod tests;
mod verdict;

pub use certificate::certificate;
pub use history::{Call, CallId, History, Operation, Outcome, Reply};
pub use search::{DEFAULT_BOUND, search, search_within};
pub use verdict::{Check, Exhausted, Rejected, Stats, Violation};

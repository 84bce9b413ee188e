//! Recipes: locks, leader election and counters, built from transactions, leases and watches. They
//! stay correct when processes fail. Locks and elections are both built on `WaitQueue`.

mod counter;
mod election;
mod fencing_token;
mod lock;
mod wait_queue;

pub use counter::Counter;
pub use election::{Leader, Leadership, Observer};
pub use fencing_token::FencingToken;
pub use lock::Lock;
pub use wait_queue::{Ticket, WaitQueue};

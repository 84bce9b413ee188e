//! The acceptor keeps the votes. It is "Paxos Made Simple" (Lamport, 2001) for many slots.
//!
//! [`Acceptor`] promises ballots and votes for values, without I/O. Its [`Durable`] state changes
//! only through a [`Record`], which the [`VoteLog`] syncs to disk before any reply is sent. Start
//! reading at `voting.rs`.

mod acceptor;
mod chunks;
mod config;
mod corruption;
#[cfg(feature = "daemon")]
pub mod daemon;
mod disk_positions;
pub mod durable;
mod failure_detector;
mod formation;
mod free_space;
pub mod inspect;
mod record;
mod standing_probes;
mod timer;
pub mod vote;
mod vote_log;
mod voting;

pub use acceptor::Acceptor;
pub use config::Config;
pub use durable::{Durable, Head};
pub use free_space::Space;
pub use record::Record;
pub use record::legacy::{Admission, Admit, Row, Rows};
pub use timer::Timer;
pub use vote_log::replay::ForeignJournal;
pub use vote_log::{VoteLog, VoteLogError};

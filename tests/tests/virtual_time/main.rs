//! What Synod promises, shown on the whole stack in virtual time: event loops, links, disks, client
//! library, operator commands and gateways run on one thread, over a network in memory.
//!
//! Each test takes seeds, and a seed's run repeats exactly, whatever else loads the machine.
//! [`seeds`] says how to run one seed again, or many, and [`parameters`] how to select an engine.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

/// Makes tests of async functions that the process tests run too.
macro_rules! in_both_programs {
    ($($name:ident),* $(,)?) => {
        mod seeded {
            $(#[test]
            fn $name() {
                crate::for_seeds(super::$name);
            })*
        }
    };
}

mod acceptor_catch_up;
mod backfill;
mod backups;
mod client;
mod corrupt_learners;
mod daemons;
mod data_model;
mod disk_engine;
mod encrypted;
mod engine_move;
mod entry_points;
mod extremes;
#[path = "../shared/frames.rs"]
mod frames;
mod gateway;
mod generations;
#[path = "../shared/http.rs"]
mod http;
mod identity;
mod impostors;
#[path = "../shared/json.rs"]
mod json;
#[path = "../shared/json_client.rs"]
mod json_client;
#[path = "../shared/learners.rs"]
mod learners;
mod leases;
mod links;
#[path = "../shared/lossy.rs"]
mod lossy;
mod lost_disks;
mod members;
mod moving;
#[path = "../shared/observer.rs"]
mod observer;
mod operator;
mod parameters;
mod quiescence;
mod rollback;
mod seeds;
mod servers;
#[path = "../shared/service.rs"]
mod service;
#[path = "../shared/statements.rs"]
mod statements;
#[path = "../shared/steady.rs"]
mod steady;
#[path = "../shared/strangers.rs"]
mod strangers;
#[path = "../shared/turnover.rs"]
mod turnover;
mod unfinished_change;
mod value_limit;

use daemons::Daemons;
use seeds::{for_seeds, seed, small_caps};

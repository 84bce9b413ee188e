//! What Synod promises, shown on real processes: they are killed, restarted, misled and short of
//! resources, while clients go on.
//!
//! Each test has a small cluster of its own, and tests run side by side. No test checks how long
//! something takes, only that it ends. Interesting times are printed (`--nocapture`).
//! `SYNOD_PROCESS_SEED` repeats the random choices of a run.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

/// Makes tests of async functions that run in virtual time too.
macro_rules! in_both_programs {
    ($($name:ident),* $(,)?) => {
        $(mod $name {
            #[tokio::test]
            async fn with_real_programs() {
                super::$name().await;
            }
        })*
    };
}

mod anything_fails;
mod archives;
mod backups;
mod browser;
mod certificates;
mod cluster_version;
mod command;
mod console;
mod data_directory;
mod disk_engine;
mod earlier;
mod engine_move;
mod entry_points;
mod etcd;
mod examples;
mod explain;
#[path = "../shared/frames.rs"]
mod frames;
mod full_disk;
mod gateway;
mod help_examples;
mod history;
#[path = "../shared/http.rs"]
mod http;
mod identity;
mod io_errors;
#[path = "../shared/json.rs"]
mod json;
#[path = "../shared/json_client.rs"]
mod json_client;
mod learners;
mod leases;
mod locks;
#[path = "../shared/lossy.rs"]
mod lossy;
mod lost_disks;
mod metrics;
mod mounted;
mod names;
#[path = "../shared/observer.rs"]
mod observer;
mod page;
mod readmes;
mod recovery;
mod release;
mod released;
mod replaced;
mod server;
#[path = "../shared/service.rs"]
mod service;
mod shell;
mod sites;
#[path = "../shared/statements.rs"]
mod statements;
#[path = "../shared/steady.rs"]
mod steady;
#[path = "../shared/strangers.rs"]
mod strangers;
mod supervisor;
mod three_hosts;
#[path = "../shared/turnover.rs"]
mod turnover;
mod updates;
mod votes;

use synod_tests::{Daemons, small_caps};

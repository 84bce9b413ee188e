//! The cluster recovers from transient errors: a matrix of faults and processes.
//!
//! Each cell has a cluster with one process of each kind, so that none can stand in for another.
//! The fault lasts ten seconds, and until it has struck. Then a put must succeed, and all that was
//! acknowledged must be there. Nobody helps, except that processes are started again as their units
//! would do it. A run draws a few cells. `SYNOD_IO_ERRORS=all` runs all, and any other text those
//! with that text in their name.

mod cell;
mod reporting;
pub(crate) mod switch;
mod units;

use std::sync::Mutex;

use rustix::io::Errno;
use synod_protocol::random::Random;
use synod_tests::{SEED, seed};

use How::{Away, Calls, Flood, Moved, Stopped, Unconfigured, Unlocked};
use Meanwhile::{Ends, Returns, RunsOn, Serves};
use Victim::{Acceptor, DiskLearner, Gateway, Learner, Proposer};
use When::{AtManyStarts, AtStart, InService};

/// The number of cells that a run draws, unless it names some.
const DRAWN: usize = 8;
/// Cells that run side by side: they mostly wait.
const AT_ONCE: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Acceptor,
    Proposer,
    Learner,
    DiskLearner,
    Gateway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum How {
    /// These calls fail with this error: see `preload.c`. Calls on files fail in the victim's data
    /// directory, or on the cluster file if it has none.
    Calls(&'static str, i32),
    /// Reads of the cluster file fail.
    Unconfigured,
    /// The data directory isn't there. Later it takes the place of what is there instead.
    Away,
    /// The lock file is deleted.
    Unlocked,
    /// The process may open few files, and many callers connect.
    Flood,
    /// Its name means another address, for good.
    Moved,
    /// SIGSTOP.
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum When {
    InService,
    /// The victim is killed as the fault begins.
    AtStart,
    /// It is killed again and again.
    AtManyStarts,
}

/// What the victim must do while the fault lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meanwhile {
    /// It runs on, and puts succeed.
    Serves,
    RunsOn,
    /// It may end.
    Returns,
    /// It must end.
    Ends,
}

const ALL: &[Victim] = &[Acceptor, Proposer, Learner, DiskLearner, Gateway];
/// The others write no file but their log.
const DISKS: &[Victim] = &[Acceptor, Learner, DiskLearner];

const fn fail(calls: &'static str, error: Errno) -> How {
    Calls(calls, error.raw_os_error())
}

#[rustfmt::skip]
const IO_ERRORS: &[(&str, How, When, &[Victim], Meanwhile)] = &[
    ("the cluster file is unreadable", Unconfigured, AtStart, ALL, Returns),
    ("reads fail with ENOMEM", fail("read", Errno::NOMEM), AtStart, ALL, Returns),
    ("reads fail with ESTALE", fail("read", Errno::STALE), AtStart, ALL, Returns),
    ("some reads fail", fail("seldom read open stat", Errno::IO), AtManyStarts, DISKS, Returns),
    ("reads of data fail", fail("read", Errno::IO), AtStart, DISKS, RunsOn),
    ("reads of tables fail", fail("read", Errno::IO), InService, &[DiskLearner], Returns),
    ("some reads of tables fail", fail("seldom read", Errno::IO), InService, &[DiskLearner], Returns),
    ("opening fails at the start", fail("open", Errno::IO), AtStart, ALL, Returns),
    ("opening fails", fail("open", Errno::IO), InService, DISKS, Returns),
    ("files aren't found", fail("open stat", Errno::NOENT), InService, DISKS, Returns),
    ("files can't be looked at", fail("stat", Errno::STALE), InService, DISKS, Returns),
    ("access is denied", fail("open", Errno::ACCESS), InService, DISKS, Returns),
    ("writes fail", fail("write", Errno::IO), InService, DISKS, Ends),
    ("syncs fail", fail("sync", Errno::IO), InService, DISKS, Ends),
    ("renames and removals fail", fail("rename remove", Errno::IO), InService, DISKS, Returns),
    ("the disk hangs", Calls("write sync", 0), InService, DISKS, RunsOn),
    ("no room, even to overwrite", fail("write", Errno::NOSPC), InService, DISKS, Returns),
    ("no quota left", fail("write", Errno::DQUOT), AtStart, DISKS, RunsOn),
    ("the disk is read-only", fail("write open-to-write rename", Errno::ROFS), InService, DISKS, Returns),
    ("the directory is away", Away, InService, DISKS, Ends),
    ("the volume comes late", Away, AtStart, DISKS, Returns),
    ("the lock file is deleted", Unlocked, InService, DISKS, Serves),
    ("the process has no files", fail("open socket", Errno::MFILE), InService, ALL, RunsOn),
    ("the system has no files", fail("open socket", Errno::NFILE), AtStart, ALL, Returns),
    ("more callers than files", Flood, InService, ALL, RunsOn),
    ("no memory", fail("malloc", Errno::NOMEM), InService, ALL, Ends),
    ("no memory for sockets", fail("socket send", Errno::NOBUFS), InService, ALL, RunsOn),
    ("no threads", fail("thread", Errno::AGAIN), AtStart, ALL, Returns),
    ("the log is full", fail("log", Errno::NOSPC), AtStart, ALL, Serves),
    ("the log has no reader", fail("log", Errno::PIPE), AtStart, ALL, Serves),
    ("the log hangs", Calls("log", 0), AtStart, ALL, Serves),
    ("the clock jumps ahead", Calls("future", 0), InService, ALL, Serves),
    ("the clock jumps back", Calls("past", 0), InService, ALL, Serves),
    ("the name server is silent", Calls("name", 0), AtStart, ALL, Returns),
    ("names are unknown", fail("name", Errno::NOENT), AtStart, ALL, Returns),
    ("its address has changed", Moved, AtStart, ALL, Serves),
    ("its address comes late", fail("bind", Errno::ADDRNOTAVAIL), AtStart, ALL, Returns),
    ("no route", fail("connect send", Errno::NETUNREACH), InService, ALL, RunsOn),
    ("connections are reset", fail("receive", Errno::CONNRESET), InService, ALL, RunsOn),
    ("nobody hears it", Calls("mute", 0), InService, ALL, RunsOn),
    ("it hears nobody", Calls("deaf", 0), InService, ALL, RunsOn),
    ("no processor", Stopped, InService, ALL, RunsOn),
];

#[test]
fn the_cluster_recovers_from_transient_errors() {
    let mut cells = Vec::new();
    for &(name, how, when, victims, meanwhile) in IO_ERRORS {
        for &victim in victims {
            cells.push((format!("{name}: {victim:?}"), move || cell::run(victim, how, when, meanwhile)));
        }
    }
    // The second variable is the released name.
    match std::env::var("SYNOD_IO_ERRORS").or_else(|_| std::env::var("SYNOD_TROUBLES")) {
        Ok(text) => cells.retain(|(name, _)| text == "all" || name.contains(&text)),
        Err(_) => {
            let seed = seed();
            println!("{DRAWN} of {} cells, drawn by {SEED}={seed}", cells.len());
            let mut random = Random::new(seed);
            cells.sort_by_cached_key(|_| random.bits());
            cells.truncate(DRAWN);
        }
    }
    assert!(!cells.is_empty(), "SYNOD_IO_ERRORS must be `all`, or a part of a cell's name");
    let (waiting, failed) = (Mutex::new(cells.iter()), Mutex::new(Vec::new()));
    let work = || {
        for (name, run) in std::iter::from_fn(|| waiting.lock().unwrap().next()) {
            match std::thread::Builder::new().name(name.clone()).spawn(*run).unwrap().join() {
                Ok((took, ends)) => println!("{name:<45} a put after {took:>7.1?}; ended {ends} times"),
                Err(_) => failed.lock().unwrap().push(name),
            }
        }
    };
    std::thread::scope(|scope| (0..AT_ONCE).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "of {} cells, these failed: {failed:#?}", cells.len());
}

//! The timeline: what happened, and when. Printed as short aligned lines, and appended to a file as
//! JSON lines, whose fields `deploy/docs/command.md` documents.

use std::fs::File;
use std::io::{IsTerminal, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use synod_console::println;
use synod_protocol::{Ballot, Size};

const PLAIN: &str = "0";
const RED: &str = "31";
const GREEN: &str = "32";
const YELLOW: &str = "33";
const CYAN: &str = "36";

/// What was done to some processes. Each action is named after the command that does it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the commands' help describes them")]
pub enum Action {
    Kill,
    Start,
    Restart,
    Pause,
    Resume,
    Cut,
    Heal,
    Corrupt,
    Wipe,
}

/// Something that happened to the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// All processes of the cluster were started.
    Started {
        /// Number of processes.
        processes: usize,
    },
    /// The acceptors were formed into a cluster.
    Formed {
        /// The cluster's name.
        cluster: String,
    },
    /// A proposer leads at a ballot seen for the first time.
    Elected {
        /// The proposer.
        node: String,
        /// The ballot.
        ballot: String,
    },
    /// No proposer says that it leads.
    NoLeader,
    /// A fault begins.
    Fault {
        /// The fault, as a sentence.
        what: String,
        /// Milliseconds until it ends.
        lasts_ms: u64,
        /// What is done, unless this is one of the torture's other faults.
        action: Option<Action>,
        /// The processes to which that action is done.
        nodes: Vec<String>,
    },
    /// A process died, and no fault of this run killed it.
    Died {
        /// The node.
        node: String,
        /// Its process id.
        pid: u32,
        /// How it ended: exit code or signal.
        how: String,
        /// Milliseconds until it is started again.
        back_in_ms: u64,
    },
    /// A process dies repeatedly.
    CrashLoop {
        /// The node.
        node: String,
        /// Deaths in a row.
        deaths: u32,
        /// File name of its log.
        log: String,
        /// The last lines of its log.
        tail: Vec<String>,
    },
    /// A process was started again.
    Restarted {
        /// The node.
        node: String,
        /// Its process id.
        pid: u32,
    },
    /// A process couldn't be started; it will be tried again.
    NotStarted {
        /// The node.
        node: String,
        /// The error.
        why: String,
        /// Milliseconds until it is tried again.
        back_in_ms: u64,
    },
    /// A round of a torture is over.
    Round {
        /// Its number.
        round: String,
        /// The round's fault, as a sentence.
        what: String,
        /// Milliseconds that the round lasted.
        lasted_ms: u64,
        /// Longest time in milliseconds in which some session got no answer to a write.
        no_writes_ms: u64,
        /// Longest time in milliseconds in which some session got no answer to a read.
        no_reads_ms: u64,
        /// Number of calls checked at the end of this round. They are those of the round before.
        checked: u64,
    },
    /// The workload since the last report.
    Load {
        /// Calls answered per second.
        ok_per_s: u64,
        /// Calls that failed.
        failed: u64,
        /// Calls whose outcome is unknown.
        unknown: u64,
        /// 99th percentile of the latency in the worst second, in microseconds.
        p99_us: u64,
    },
    /// The largest memory and disk sizes of each role.
    Sizes {
        /// Bytes on disk of the largest acceptor.
        acceptor_disk_bytes: u64,
        /// Bytes of memory of the largest acceptor.
        acceptor_memory_bytes: u64,
        /// Bytes on disk of the largest learner.
        learner_disk_bytes: u64,
        /// Bytes of memory of the largest learner.
        learner_memory_bytes: u64,
    },
    /// Every process was stopped.
    Stopped {
        /// Number of processes that had to be killed.
        killed: usize,
        /// Why the supervisor stops.
        why: String,
    },
    /// The user has begun or ended a fault.
    ByHand {
        /// The change, as a sentence.
        what: String,
        /// What was done.
        action: Action,
        /// The processes to which it was done.
        nodes: Vec<String>,
        /// When it began, in seconds since 1970. The event is recorded once it is complete.
        began: f64,
        /// The number of acceptors that vote afterwards.
        voters: usize,
        /// Whether they are a quorum.
        quorum: bool,
    },
    /// A process has exited, and isn't restarted.
    StaysDown {
        /// The node.
        node: String,
        /// The reason.
        why: String,
    },
    /// The cluster has other members.
    Members {
        /// All members.
        members: Vec<String>,
    },
    /// A file was deleted, and is made again.
    Restored {
        /// The file, in a sentence.
        what: String,
    },
    /// The formation is tried again.
    Forming {
        /// The reason.
        why: String,
    },
}

/// One line of the timeline's file.
#[derive(Debug, Serialize, Deserialize)]
pub struct Line {
    /// The wall-clock time, in seconds since 1970.
    pub time: f64,
    /// Seconds since the supervisor started.
    pub at_s: f64,
    /// What happened.
    #[serde(flatten)]
    pub event: Event,
}

/// The wall-clock time in seconds since 1970, to the millisecond.
pub(crate) fn wall_clock() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as f64 / 1e3
}

impl Event {
    /// A leader was elected.
    pub fn elected(ballot: Ballot) -> Event {
        Event::Elected { node: ballot.proposer.to_string(), ballot: ballot.to_string() }
    }

    /// Whether it is printed even if only rounds are.
    fn is_printed_always(&self) -> bool {
        match self {
            Event::Started { .. }
            | Event::Formed { .. }
            | Event::Round { .. }
            | Event::Died { .. }
            | Event::CrashLoop { .. }
            | Event::NotStarted { .. }
            | Event::Stopped { .. }
            | Event::ByHand { .. }
            | Event::StaysDown { .. }
            | Event::Members { .. }
            | Event::Restored { .. }
            | Event::Forming { .. } => true,
            Event::Elected { .. }
            | Event::NoLeader
            | Event::Fault { .. }
            | Event::Restarted { .. }
            | Event::Load { .. }
            | Event::Sizes { .. } => false,
        }
    }

    /// The columns of the printed line: verb, ANSI colour, node, and details.
    fn columns(&self) -> (&'static str, &'static str, &str, String) {
        match self {
            Event::Started { processes } => ("started", GREEN, "all", format!("{processes} processes")),
            Event::Formed { cluster } => ("formed", GREEN, "", format!("cluster {cluster}")),
            Event::Elected { node, ballot } => ("elected", CYAN, node, format!("leads at ballot {ballot}")),
            Event::NoLeader => ("no leader", YELLOW, "", String::new()),
            Event::Fault { what, lasts_ms, .. } => ("fault", RED, "", format!("{what}, for {lasts_ms} ms")),
            Event::Died { node, pid, how, back_in_ms } => {
                ("died", RED, node, format!("pid {pid}, {how}; back in {back_in_ms} ms"))
            }
            Event::CrashLoop { node, deaths, log, tail } => {
                let tail: String = tail.iter().map(|line| format!("\n{:>29}| {line}", "")).collect();
                (
                    "crash loop",
                    RED,
                    node,
                    format!("exited {deaths} times in a row; last lines of {log}:{tail}"),
                )
            }
            Event::Restarted { node, pid } => ("restarted", GREEN, node, format!("pid {pid}")),
            Event::NotStarted { node, why, back_in_ms } => {
                ("not started", RED, node, format!("{why}; retrying in {back_in_ms} ms"))
            }
            Event::Round { round, what, lasted_ms, no_writes_ms, no_reads_ms, checked } => {
                let [lasted, writes, reads] =
                    [lasted_ms, no_writes_ms, no_reads_ms].map(|ms| *ms as f64 / 1e3);
                let rest = format!(
                    "{what}, for {lasted:.1} s; writes paused for {writes:.2} s, reads for {reads:.2} s; \
                     {checked} requests checked"
                );
                ("round", GREEN, round, rest)
            }
            Event::Load { ok_per_s, failed, unknown, p99_us } => {
                let p99_ms = *p99_us as f64 / 1e3;
                let rest =
                    format!("{ok_per_s} calls/s, {failed} failed, {unknown} unknown, p99 {p99_ms:.1} ms");
                ("load", PLAIN, "", rest)
            }
            Event::Sizes {
                acceptor_disk_bytes,
                acceptor_memory_bytes,
                learner_disk_bytes,
                learner_memory_bytes,
            } => {
                let rest = format!(
                    "largest acceptor: {} on disk, {} in memory; largest learner: {} on disk, {} in memory",
                    Size(*acceptor_disk_bytes),
                    Size(*acceptor_memory_bytes),
                    Size(*learner_disk_bytes),
                    Size(*learner_memory_bytes)
                );
                ("sizes", PLAIN, "", rest)
            }
            Event::Stopped { killed: 0, why } => ("stopped", GREEN, "all", format!("cleanly: {why}")),
            Event::Stopped { killed, why } => {
                ("stopped", YELLOW, "all", format!("{killed} had to be killed: {why}"))
            }
            Event::ByHand { what, .. } => ("by hand", YELLOW, "", what.clone()),
            Event::StaysDown { node, why } => ("stays down", RED, node, why.clone()),
            Event::Members { members } => ("members", CYAN, "", members.join(" ")),
            Event::Restored { what } => ("restored", YELLOW, "", what.clone()),
            Event::Forming { why } => ("forming", YELLOW, "", why.clone()),
        }
    }

    /// One printed line.
    fn line(&self, at_s: f64, colour: bool) -> String {
        let (verb, code, node, rest) = self.columns();
        let verb = format!("{verb:<11}");
        let verb = if colour { format!("\x1b[{code}m{verb}\x1b[0m") } else { verb };
        format!("{at_s:>9.3} s  {verb}  {node:<3}  {rest}").trim_end().to_string()
    }
}

/// Which events are printed. The file has all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verbosity {
    /// Every event.
    Everything,
    /// Only the start, formation and stop, the rounds of a torture, and unexpected events.
    Rounds,
}

/// Reports events on standard output and in a file.
#[derive(Debug)]
pub struct Timeline {
    started_at: Instant,
    path: PathBuf,
    file: File,
    verbosity: Verbosity,
    colour: bool,
}

impl Timeline {
    /// A timeline that starts at zero, and appends its JSON lines to `path`.
    ///
    /// # Errors
    /// If the file can't be made.
    pub fn begin(path: &Path, verbosity: Verbosity) -> std::io::Result<Timeline> {
        Ok(Timeline {
            started_at: Instant::now(),
            path: path.into(),
            file: create(path)?,
            verbosity,
            colour: std::io::stdout().is_terminal(),
        })
    }

    /// Records an event in the file, and prints it if the verbosity asks for that.
    pub fn record(&mut self, event: &Event) {
        let at_s = self.now_s();
        if self.verbosity == Verbosity::Everything || event.is_printed_always() {
            println!("{}", event.line(at_s, self.colour));
        }
        self.write(at_s, event);
    }

    /// Makes the file again after it was deleted. The open file still has all lines.
    pub(crate) fn restore(&mut self) -> std::io::Result<()> {
        let mut file = create(&self.path)?;
        self.file.rewind()?;
        std::io::copy(&mut self.file, &mut file)?;
        self.file = file;
        Ok(())
    }

    fn now_s(&self) -> f64 {
        (self.started_at.elapsed().as_secs_f64() * 1e3).round() / 1e3
    }

    fn write(&mut self, at_s: f64, event: &Event) {
        let line = Line { time: wall_clock(), at_s, event: event.clone() };
        let json = serde_json::to_string(&line).expect("plain data with string keys") + "\n";
        // One write, because supervisors with `--only` may share the file.
        if let Err(error) = self.file.write_all(json.as_bytes()) {
            tracing::debug!(%error, "failed to write some events to the timeline file");
        }
    }
}

fn create(path: &Path) -> std::io::Result<File> {
    let file = File::options().read(true).append(true).create(true).open(path);
    file.map_err(|error| {
        std::io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_aligned_and_plain_without_a_terminal() {
        let fault =
            Event::Fault { what: "a3 is killed".into(), lasts_ms: 700, action: None, nodes: Vec::new() };
        let restarted = Event::Restarted { node: "a3".into(), pid: 42 };
        assert_eq!(fault.line(3.2, false), "    3.200 s  fault             a3 is killed, for 700 ms");
        assert_eq!(restarted.line(12.9, false), "   12.900 s  restarted    a3   pid 42");
        assert_eq!(Event::NoLeader.line(0.5, false), "    0.500 s  no leader");
        assert!(fault.line(3.2, true).contains("\x1b[31mfault"));
    }

    #[test]
    fn events_are_written_as_json_lines() {
        let event = Event::Restarted { node: "a3".into(), pid: 42 };
        let json = serde_json::to_string(&Line { time: 9.5, at_s: 1.25, event }).unwrap();
        assert_eq!(json, r#"{"time":9.5,"at_s":1.25,"event":"restarted","node":"a3","pid":42}"#);
    }

    #[test]
    fn a_new_start_keeps_the_earlier_events() {
        let path = std::env::current_exe().unwrap().with_extension(format!("{}.jsonl", std::process::id()));
        for _ in 0..2 {
            Timeline::begin(&path, Verbosity::Rounds).unwrap().record(&Event::NoLeader);
        }
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(path).unwrap();
        assert_eq!(text.matches("no_leader").count(), 2, "{text}");
    }
}

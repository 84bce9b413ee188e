//! The process table of a supervised cluster. It starts the processes, restarts those that die,
//! kills or pauses them for injected faults, and stops them at the end.
//!
//! When a process is restarted depends on why it is down:
//!
//! - If it died by itself, it is restarted after its [`Backoff`].
//! - If an injected fault has killed it, it stays down until [`Fleet::restart`]. So does a process
//!   that isn't a member of the cluster, once its exits show that another start is unlikely to
//!   help.
//! - If the user has killed it, it has a [`Hold`], and stays down until the user starts it.
//!
//! Only processes that were started here are signalled. If a server runs several roles, an
//! operation on any of those roles affects the whole process.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use synod_protocol::NodeId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::restart_backoff::Backoff;
use crate::local_cluster::{Exit, Program, Servers, WatchedProcess, spawn_watched};
use crate::timeline::{Event, Timeline};

/// How many of a log's last lines are shown when its process has failed or is in a crash loop.
const TAIL_LINES: usize = 3;
/// How many bytes at the end of a log are searched for those lines.
const TAIL_BYTES: u64 = 4 << 10;

/// A daemon's exit code for an invalid configuration.
const EXIT_CONFIGURATION: i32 = 2;
/// A daemon's exit code if it was removed from the cluster, or its data is unusable.
const EXIT_DATA: i32 = 3;
/// The minimum delay before a restart after `EXIT_DATA`, in milliseconds. The process may have been
/// removed from the cluster. The delay lets the supervisor learn that in time to skip the restart.
const DATA_EXIT_DELAY_MS: u64 = 3_000;

/// Marks a process that the user has killed or paused with a control command. While a process has a
/// hold, it isn't restarted, even if an injected fault on it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    Killed,
    Paused,
}

/// The origin of a deliberate kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Killer {
    Fault,
    User,
}

/// Counts the injected kills, the restarts after those kills, and the unexpected exits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessCounts {
    /// The number of kills by injected faults. Kills by the user's commands aren't counted.
    pub kills: u64,
    /// The number of restarts after a kill by a fault.
    pub restarts: u64,
    /// The number of exits that weren't caused by an injected fault, the user or the shutdown.
    pub deaths: u64,
}

/// One supervised process.
#[derive(Debug)]
struct Member {
    program: Program,
    backoff: Backoff,
    state: State,
    /// Who has killed the process. `None` if it wasn't killed since its last start.
    killer: Option<Killer>,
    /// Whether the process stays down until [`Fleet::restart`] is called.
    kept_down: bool,
    hold: Option<Hold>,
    starts: u64,
    /// The reason why the process is down, if another start is unlikely to help.
    failure: Option<String>,
}

#[derive(Debug)]
enum State {
    Up {
        running: WatchedProcess,
        since: Instant,
        /// The executable that is running. The next start may use a different one.
        binary: PathBuf,
    },
    Down {
        /// The time at which to restart the process, unless `kept_down` or `hold` prevents that.
        restart_at: Instant,
    },
}

/// The processes of one cluster.
#[derive(Debug)]
pub struct Fleet {
    members: BTreeMap<NodeId, Member>,
    servers: Servers,
    timeline: Timeline,
    exits: mpsc::UnboundedSender<Exit>,
    counts: ProcessCounts,
    /// Whether the cluster is shutting down, so that no process may be started.
    is_stopping: bool,
}

impl Fleet {
    /// Starts every program. A program that can't be started is retried, like a process that died.
    pub fn start(programs: Vec<Program>, timeline: Timeline, exits: mpsc::UnboundedSender<Exit>) -> Fleet {
        let counts = ProcessCounts::default();
        let mut fleet = Fleet {
            members: BTreeMap::new(),
            servers: Servers::default(),
            timeline,
            exits,
            counts,
            is_stopping: false,
        };

        let now = Instant::now();
        for program in programs {
            let state = State::Down { restart_at: now };
            let backoff = Backoff::default();
            let member = Member {
                program,
                backoff,
                state,
                killer: None,
                kept_down: false,
                hold: None,
                starts: 0,
                failure: None,
            };
            fleet.members.insert(member.program.node, member);
        }

        let nodes: Vec<_> = fleet.nodes().collect();
        for node in nodes {
            fleet.start_one(node);
        }
        fleet
    }

    /// Declares which of the programs are servers, each of which runs several roles.
    pub(super) fn with_servers(self, servers: Servers) -> Fleet {
        Fleet { servers, ..self }
    }

    /// Which nodes share a process.
    pub(super) fn servers(&self) -> &Servers {
        &self.servers
    }

    /// Records an event in the timeline (the supervisor's event log).
    pub fn record(&mut self, event: &Event) {
        self.timeline.record(event);
    }

    pub(crate) fn timeline(&mut self) -> &mut Timeline {
        &mut self.timeline
    }

    fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&self.servers.process_of(node))
    }

    pub(crate) fn hold(&self, node: NodeId) -> Option<Hold> {
        self.member(node)?.hold
    }

    /// Sets or clears the user's hold on a process. This doesn't signal the process; the caller
    /// does that. It also resets the process's `failure`, its backoff and any pending restart
    /// delay, because the user may have fixed the cause of its crashes.
    pub(crate) fn set_hold(&mut self, node: NodeId, hold: Option<Hold>) {
        let Some(member) = self.members.get_mut(&self.servers.process_of(node)) else { return };
        member.hold = hold;
        member.failure = None;
        member.backoff = Backoff::default();
        if let State::Down { restart_at } = &mut member.state {
            *restart_at = Instant::now();
        }
    }

    /// How many times a process was started after its first start.
    pub(crate) fn restarts(&self, node: NodeId) -> u64 {
        self.member(node).map_or(0, |member| member.starts.saturating_sub(1))
    }

    /// The reason why a process is down, if another start is unlikely to help.
    pub(crate) fn failure(&self, node: NodeId) -> Option<&str> {
        self.member(node)?.failure.as_deref()
    }

    /// The numbers of kills, restarts and unexpected exits so far.
    pub fn counts(&self) -> ProcessCounts {
        self.counts
    }

    /// The process id, if the process runs.
    pub fn pid(&self, node: NodeId) -> Option<u32> {
        self.running(node).map(|running| running.pid)
    }

    /// Whether a process runs and wasn't killed.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.member(node)
            .is_some_and(|member| member.killer.is_none() && matches!(member.state, State::Up { .. }))
    }

    /// All nodes that these processes run. A server runs several nodes.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.keys().flat_map(|process| self.servers.roles_with(*process))
    }

    /// The program that the next start of a process will use.
    pub(crate) fn program(&self, node: NodeId) -> Option<&Program> {
        self.member(node).map(|member| &member.program)
    }

    /// Sets the program of a process's next start. A running process isn't affected.
    pub(crate) fn replace_program(&mut self, program: Program) {
        if let Some(member) = self.members.get_mut(&program.node) {
            member.program = program;
        }
    }

    /// The executable that a process is running. `None` if the process is down.
    pub(crate) fn running_binary(&self, node: NodeId) -> Option<&Path> {
        match &self.member(node)?.state {
            State::Up { binary, .. } => Some(binary),
            State::Down { .. } => None,
        }
    }

    fn running(&self, node: NodeId) -> Option<&WatchedProcess> {
        match &self.member(node)?.state {
            State::Up { running, .. } => Some(running),
            State::Down { .. } => None,
        }
    }

    /// Starts the processes whose restart delay has passed.
    pub(crate) fn start_due(&mut self, now: Instant) {
        let due = |member: &Member| match member.state {
            State::Down { restart_at } => {
                restart_at <= now && !member.kept_down && member.hold.is_none() && !self.is_stopping
            }
            State::Up { .. } => false,
        };
        let due: Vec<_> =
            self.members.iter().filter(|(_, member)| due(member)).map(|(node, _)| *node).collect();
        for node in due {
            if let Some(pid) = self.start_one(node) {
                self.record(&Event::Restarted { node: node.to_string(), pid });
            }
        }
    }

    /// Starts a process, and returns its id. If the start fails, schedules another attempt.
    fn start_one(&mut self, node: NodeId) -> Option<u32> {
        let member = self.members.get_mut(&self.servers.process_of(node))?;
        match spawn_watched(&member.program, &self.exits) {
            Ok(running) => {
                let pid = running.pid;
                let binary = member.program.binary.clone();
                member.state = State::Up { running, since: Instant::now(), binary };
                self.counts.restarts += u64::from(member.killer == Some(Killer::Fault));
                member.killer = None;
                member.failure = None;
                member.starts += 1;
                Some(pid)
            }
            Err(error) => {
                let restart = member.backoff.on_death(0);
                let why = error.to_string();
                member.failure = Some(why.clone());
                member.state =
                    State::Down { restart_at: Instant::now() + Duration::from_millis(restart.in_ms) };
                self.record(&Event::NotStarted { node: node.to_string(), why, back_in_ms: restart.in_ms });
                None
            }
        }
    }

    /// Kills a process, and keeps it down until [`Fleet::restart`].
    pub fn kill(&mut self, node: NodeId) {
        self.stop_with(node, WatchedProcess::kill);
    }

    /// Ends a process with `signal`, and keeps it down until [`Fleet::restart`].
    pub(crate) fn stop_with(&mut self, node: NodeId, signal: fn(&WatchedProcess)) {
        let Some(member) = self.members.get_mut(&self.servers.process_of(node)) else { return };
        member.kept_down = true;
        if let (State::Up { running, .. }, None) = (&member.state, member.killer) {
            signal(running);
            let killer = if member.hold == Some(Hold::Killed) { Killer::User } else { Killer::Fault };
            member.killer = Some(killer);
            self.counts.kills += u64::from(killer == Killer::Fault);
        }
    }

    /// Pauses a process if `paused` is true, and otherwise resumes it.
    pub fn pause(&self, node: NodeId, paused: bool) {
        if let Some(running) = self.running(node) {
            if paused { running.pause() } else { running.resume() }
        }
    }

    /// Restarts a process that was kept down: at once, or as soon as its previous incarnation has
    /// exited.
    pub fn restart(&mut self, node: NodeId) {
        if let Some(member) = self.members.get_mut(&self.servers.process_of(node)) {
            member.kept_down = false;
        }
        self.start_due(Instant::now());
    }

    /// Stops restarting a process that isn't a member of the cluster. Such a process may just be
    /// waiting to be added, so this has no effect until the process's `failure` is set. The caller
    /// must repeat the call until then.
    pub(super) fn retire(&mut self, node: NodeId) {
        let Some(member) = self.members.get_mut(&node).filter(|member| !member.kept_down) else { return };
        let Some(why) = member.failure.clone() else { return };
        member.kept_down = true;
        self.timeline.record(&Event::StaysDown { node: node.to_string(), why });
    }

    /// Handles the exit of a process. Unless a deliberate kill or the shutdown caused the exit,
    /// this records it in the timeline and schedules a restart.
    pub(crate) fn on_exit(&mut self, exit: &Exit) {
        let Some(member) = self.members.get_mut(&exit.node) else { return };
        let State::Up { since, .. } = member.state else { return };
        // A paused process that has exited must not stay marked as paused.
        member.hold.take_if(|hold| *hold == Hold::Paused);
        if member.killer.is_some() || self.is_stopping {
            member.state = State::Down { restart_at: Instant::now() };
            return;
        }

        let uptime_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut restart = member.backoff.on_death(uptime_ms);
        let node = exit.node.to_string();
        let how = exit.status.as_ref().map_or_else(ToString::to_string, |status| describe_exit(*status));
        let log = member.program.log.clone();
        self.counts.deaths += 1;

        // Record a failure if another start is unlikely to help. A restart is scheduled anyway.
        let code = exit.status.as_ref().ok().and_then(ExitStatus::code);
        let why = format!("{how}; {}", quote_log_end(&log));
        if restart.crash_loop || matches!(code, Some(EXIT_CONFIGURATION | EXIT_DATA)) {
            member.failure = Some(why);
        }
        if code == Some(EXIT_DATA) {
            restart.in_ms = restart.in_ms.max(DATA_EXIT_DELAY_MS);
        }
        member.state = State::Down { restart_at: Instant::now() + Duration::from_millis(restart.in_ms) };

        self.record(&Event::Died { node: node.clone(), pid: exit.pid, how, back_in_ms: restart.in_ms });
        if restart.crash_loop {
            let (log, tail) = (log.display().to_string(), tail(&log));
            self.record(&Event::CrashLoop { node, deaths: restart.deaths, log, tail });
        }
    }

    /// Asks every process to stop (SIGTERM), and stops restarting processes.
    pub fn terminate(&mut self) {
        self.is_stopping = true;
        self.each_running(|running| {
            running.terminate();
            running.resume();
        });
    }

    /// Kills the processes that still run. Returns their number.
    pub(crate) fn kill_rest(&self) -> usize {
        self.each_running(WatchedProcess::kill)
    }

    fn each_running(&self, action: impl Fn(&WatchedProcess)) -> usize {
        let running: Vec<_> = self.members.keys().filter_map(|node| self.running(*node)).collect();
        running.iter().for_each(|running| action(running));
        running.len()
    }
}

/// Describes an exit status for the user.
fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(9)) => "killed by SIGKILL".into(),
        (None, Some(6)) => "aborted (SIGABRT)".into(),
        (None, Some(signal)) => format!("ended by signal {signal}"),
        (None, None) => "exited with an unknown status".into(),
    }
}

/// Quotes the end of a log, for a message about why its process has exited.
pub(super) fn quote_log_end(log: &Path) -> String {
    let lines = tail(log);
    if lines.is_empty() {
        return format!("{} is empty or missing", log.display());
    }
    format!("{} ends with:\n    {}", log.display(), lines.join("\n    "))
}

/// The last lines of a log; empty if it can't be read.
fn tail(path: &Path) -> Vec<String> {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = std::fs::File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].iter().map(ToString::to_string).collect()
}

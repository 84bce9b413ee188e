//! The `logs` command, which prints the daemons' log files merged by timestamp (a k-way merge). It
//! holds one line of each file in memory, and needs no running supervisor.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use synod_console::{eprintln, println};
use synod_protocol::printable;

use super::lookup::{Lookup, WhichSupervisor};
use super::socket::peer_process;

/// Time between two checks for new lines.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);
/// The name of the log that the supervisor itself writes after `--detach`. That log has no
/// timestamps to merge by, so it is shown only if the user names it.
const SUPERVISOR: &str = "supervisor";

#[derive(Debug, Args)]
pub struct Logs {
    /// Names such as a1, `gateway`, or `supervisor` after --detach [default: all daemons]
    #[arg(value_name = "NAME", value_delimiter = ',')]
    names: Vec<String>,
    /// Keep printing new lines until the supervisor stops
    #[arg(long, short)]
    follow: bool,
    /// Print only the last N of the existing lines
    #[arg(long, short = 'n', value_name = "N")]
    tail: Option<usize>,
    #[command(flatten)]
    supervisor: WhichSupervisor,
}

impl Logs {
    pub(super) async fn run(mut self) -> Result<()> {
        let (directory, supervisor) = match self.supervisor.find().await? {
            Lookup::Running { data_dir, stream } => (data_dir.join("logs"), peer_process(&stream)),
            Lookup::Absent { data_dirs, message } => match &data_dirs[..] {
                [] => bail!("found no logs (for a stopped cluster, pass its --data-dir), and {message}"),
                [data_dir] => {
                    // Print which directory is used. The user may have just stopped some other
                    // cluster, and expect that cluster's logs.
                    let directory = data_dir.join("logs");
                    eprintln!("showing the logs of a stopped cluster, from {}", directory.display());
                    (directory, None)
                }
                several => {
                    bail!("several directories have logs: {several:?}\nhint: choose one with --data-dir")
                }
            },
        };

        self.names.retain(|name| !name.is_empty());
        let known = Vec::from_iter(log_files(&directory).into_keys());
        ensure!(self.follow || !known.is_empty(), "there are no logs in {}", directory.display());
        if let Some(name) = self.names.iter().find(|name| *name != "all" && !known.contains(name)) {
            bail!(
                "there is no log of {name:?} in {}\nhint: the available logs are {}",
                directory.display(),
                known.join(", ")
            );
        }

        let mut readers = BTreeMap::new();
        loop {
            // Check whether the supervisor is alive before reading the files, not afterwards.
            // Otherwise the last pass could miss lines that were written during the shutdown.
            let is_last = !(self.follow && supervisor.is_some_and(|process| process.is_alive()));
            self.open_new_files(&directory, &mut readers)?;

            let width = readers.keys().map(String::len).max().unwrap_or(0);
            let print = |name: &str, line: &str| println!("{name:<width$} | {}", printable(line));
            // Only the first pass is shortened. Later ones print the new lines of `--follow`.
            match self.tail.take() {
                Some(count) => {
                    last_lines(&mut readers, is_last, count)?
                        .iter()
                        .for_each(|(name, line)| print(name, line));
                }
                None => merge(&mut readers, is_last, print)?,
            }
            if is_last {
                return Ok(());
            }
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }

    /// Opens each requested log that has no reader yet, and reopens each log that was rotated.
    fn open_new_files(&self, directory: &Path, readers: &mut BTreeMap<String, LogReader>) -> Result<()> {
        let wants_all = self.names.is_empty() || self.names.iter().any(|name| name == "all");
        for (name, path) in log_files(directory) {
            let is_wanted = self.names.contains(&name) || (wants_all && name != SUPERVISOR);
            if is_wanted
                && readers.get_mut(&name).is_none_or(|reader| reader.is_rotated(&path).unwrap_or(false))
            {
                let file = File::open(&path).with_context(|| format!("cannot read {}", path.display()))?;
                readers.insert(
                    name,
                    LogReader { file: BufReader::new(file), line: Vec::new(), time: String::new() },
                );
            }
        }
        Ok(())
    }
}

fn log_files(directory: &Path) -> BTreeMap<String, PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some((entry.file_name().to_str()?.strip_suffix(".log")?.into(), entry.path())))
        .collect()
}

/// Prints all lines that are currently available in the files, oldest first. An incomplete line is
/// held back until its newline has been written, unless this pass is the last.
fn merge(
    readers: &mut BTreeMap<String, LogReader>,
    is_last: bool,
    mut print: impl FnMut(&str, &str),
) -> io::Result<()> {
    readers.values_mut().try_for_each(LogReader::read_line)?;
    let has_line = |reader: &LogReader| reader.line.last().is_some_and(|last| is_last || *last == b'\n');
    loop {
        let waiting = readers.iter_mut().filter(|(_, reader)| has_line(reader));
        let Some((name, oldest)) = waiting.min_by(|(_, one), (_, other)| one.time.cmp(&other.time)) else {
            return Ok(());
        };

        print(name, String::from_utf8_lossy(&oldest.line).trim_end());
        oldest.line.clear();
        oldest.read_line()?;
    }
}

/// The last `count` lines that [`merge`] would print, each with the name of its log.
fn last_lines(
    readers: &mut BTreeMap<String, LogReader>,
    is_last: bool,
    count: usize,
) -> io::Result<VecDeque<(String, String)>> {
    let mut lines = VecDeque::new();
    merge(readers, is_last, |name, line| {
        lines.push_back((name.into(), line.into()));
        if lines.len() > count {
            lines.pop_front();
        }
    })?;
    Ok(lines)
}

struct LogReader {
    file: BufReader<File>,
    /// The next line to print, which may still be incomplete.
    line: Vec<u8>,
    /// The most recent timestamp that was read from this file. A line without a timestamp, such as
    /// a panic message, is sorted by this time, so that it follows the line before it.
    time: String,
}

impl LogReader {
    fn read_line(&mut self) -> io::Result<()> {
        self.file.read_until(b'\n', &mut self.line)?;
        if let Some(time) = timestamp(&String::from_utf8_lossy(&self.line)) {
            self.time = time.into();
        }
        Ok(())
    }

    /// Whether the file at `path` was replaced or truncated.
    fn is_rotated(&mut self, path: &Path) -> io::Result<bool> {
        let named = path.metadata()?;
        Ok(named.ino() != self.file.get_ref().metadata()?.ino()
            || named.len() < self.file.stream_position()?)
    }
}

/// The timestamp of a log line in text or JSON format. Timestamps are in UTC and have a fixed
/// width, so they can be compared as strings.
fn timestamp(line: &str) -> Option<&str> {
    let time = line.strip_prefix(r#"{"timestamp":""#).unwrap_or(line).split([' ', '"']).next()?;
    (time.get(10..11) == Some("T") && time.ends_with('Z')).then_some(time)
}

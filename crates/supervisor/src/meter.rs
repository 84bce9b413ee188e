//! Measures memory and directory of each process now and then, and checks them against limits.
//!
//! Memory is what the kernel calls resident. A directory's size is the sum of its files' lengths,
//! with space kept for reuse: operators must provide it. Absent on purpose: any judgement.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_protocol::NodeId;
use tokio::time::sleep;

use crate::policy::Kind;
use crate::session::Session;
use crate::timeline::Event;

/// Time between two measurements.
const INTERVAL: Duration = Duration::from_secs(5);

/// Size of one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Resident memory, in bytes.
    pub memory_bytes: u64,
    /// Size of its directory, in bytes.
    pub disk_bytes: u64,
}

impl Size {
    fn max(self, other: Size) -> Size {
        Size {
            memory_bytes: self.memory_bytes.max(other.memory_bytes),
            disk_bytes: self.disk_bytes.max(other.disk_bytes),
        }
    }
}

/// All that one process holds of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holdings {
    /// Resident memory, in bytes.
    pub memory_bytes: u64,
    /// Size of its directory, in bytes.
    pub disk_bytes: u64,
    /// Files in its directory and below.
    pub files: u64,
    /// Descriptors that are no sockets.
    pub open_files: u64,
    /// Open sockets.
    pub sockets: u64,
    /// Threads.
    pub threads: u64,
}

impl Holdings {
    /// Counts them. What is gone counts as 0.
    pub fn of(pid: u32, directory: &Path) -> Holdings {
        let listed = |what| std::fs::read_dir(format!("/proc/{pid}/{what}")).into_iter().flatten().flatten();
        let open = Vec::from_iter(listed("fd").filter_map(|entry| entry.path().read_link().ok()));
        let sockets = open.iter().filter(|path| path.to_string_lossy().starts_with("socket:")).count() as u64;
        let lengths = lengths(directory);
        Holdings {
            memory_bytes: resident_bytes(pid),
            disk_bytes: lengths.iter().sum(),
            files: lengths.len() as u64,
            open_files: open.len() as u64 - sockets,
            sockets,
            threads: listed("task").count() as u64,
        }
    }

    /// What it has too much of, such as "70 files, more than 60".
    pub fn beyond(&self, most: &Holdings) -> impl Iterator<Item = String> {
        let all = [
            ("bytes in memory", self.memory_bytes, most.memory_bytes),
            ("bytes on disk", self.disk_bytes, most.disk_bytes),
            ("files", self.files, most.files),
            ("open files", self.open_files, most.open_files),
            ("sockets", self.sockets, most.sockets),
            ("threads", self.threads, most.threads),
        ];
        all.into_iter()
            .filter(|(_, has, most)| has > most)
            .map(|(what, has, most)| format!("{has} {what}, more than {most}"))
    }
}

/// Limits for each kind of process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// An acceptor.
    pub acceptor: Size,
    /// A learner.
    pub learner: Size,
}

/// Measures processes, and remembers each one's largest size.
#[derive(Clone, Debug)]
pub struct Meter {
    data_dir: PathBuf,
    peaks: BTreeMap<NodeId, Size>,
}

impl Meter {
    /// A meter of processes whose directories are in `data_dir`.
    pub fn new(data_dir: PathBuf) -> Meter {
        Meter { data_dir, peaks: BTreeMap::new() }
    }

    /// Measures every process now and then, for ever.
    pub async fn watch(&mut self, session: &Session) -> Infallible {
        loop {
            sleep(INTERVAL).await;
            self.look(session);
        }
    }

    /// Measures every process, and reports the largest of each kind to the timeline.
    pub fn look(&mut self, session: &Session) {
        let fleet = &mut session.see().fleet;
        let mut largest: BTreeMap<Kind, Size> = BTreeMap::new();
        for node in fleet.nodes().collect::<Vec<_>>() {
            let memory_bytes = fleet.pid(node).map_or(0, resident_bytes);
            let size = Size {
                memory_bytes,
                disk_bytes: lengths(&self.data_dir.join(node.to_string())).iter().sum(),
            };
            let peak = self.peaks.entry(node).or_default();
            *peak = peak.max(size);
            if let Some(kind) = Kind::of(node) {
                let of_kind = largest.entry(kind).or_default();
                *of_kind = of_kind.max(size);
            }
        }
        let of = |kind| largest.get(&kind).copied().unwrap_or_default();
        let (acceptor, learner) = (of(Kind::Acceptor), of(Kind::Learner));
        fleet.tell(&Event::Sizes {
            acceptor_disk_bytes: acceptor.disk_bytes,
            acceptor_memory_bytes: acceptor.memory_bytes,
            learner_disk_bytes: learner.disk_bytes,
            learner_memory_bytes: learner.memory_bytes,
        });
    }

    /// The processes that ever exceeded their limit, as sentences.
    pub fn excesses(&self, bounds: &Bounds) -> Vec<String> {
        let mut found = Vec::new();
        for (node, peak) in &self.peaks {
            let bound = match node {
                NodeId::Acceptor(_) => bounds.acceptor,
                NodeId::Learner(_) => bounds.learner,
                NodeId::Proposer(_) | NodeId::Client(_) => continue,
            };
            for (what, bytes, most) in [
                ("in memory", peak.memory_bytes, bound.memory_bytes),
                ("on disk", peak.disk_bytes, bound.disk_bytes),
            ] {
                if bytes > most {
                    found.push(format!("{node} took {} MiB {what}, more than {}", bytes >> 20, most >> 20));
                }
            }
        }
        found
    }
}

/// A process's resident memory in bytes; 0 if it is gone.
fn resident_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|rest| rest.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

/// Length in bytes of each file in a directory and below, without those that vanish meanwhile.
fn lengths(directory: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    Vec::from_iter(entries.flat_map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => lengths(&entry.path()),
        Ok(metadata) => vec![metadata.len()],
        Err(_) => Vec::new(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::{AcceptorId, LearnerId};

    #[test]
    fn peaks_above_a_bound_are_named() {
        let size = |memory_bytes, disk_bytes| Size { memory_bytes, disk_bytes };
        let mut meter = Meter::new(PathBuf::new());
        meter.peaks.insert(AcceptorId(1).into(), size(10 << 20, 20 << 20));
        meter.peaks.insert(LearnerId(1).into(), size(30 << 20, 40 << 20));
        let mut bounds = Bounds { acceptor: size(10 << 20, 20 << 20), learner: size(30 << 20, 40 << 20) };
        assert_eq!(meter.excesses(&bounds), Vec::<String>::new());
        bounds.acceptor.disk_bytes -= 1;
        bounds.learner.memory_bytes = 7 << 20;
        assert_eq!(
            meter.excesses(&bounds),
            ["a1 took 20 MiB on disk, more than 19", "l1 took 30 MiB in memory, more than 7"]
        );
    }

    #[test]
    fn this_process_has_memory_and_one_that_is_gone_has_none() {
        assert!(resident_bytes(std::process::id()) > 100_000);
        assert_eq!(resident_bytes(u32::MAX), 0);
        let _socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let own = Holdings::of(std::process::id(), Path::new(env!("CARGO_MANIFEST_DIR")));
        assert_eq!(own.beyond(&Holdings::of(u32::MAX, Path::new(""))).count(), 6, "{own:?}");
        assert_eq!(own.beyond(&own).count(), 0);
    }
}

//! Samples the memory, disk space and descriptors of processes, and compares them with limits that
//! the caller sets.
//!
//! Memory is the resident set size (RSS). A directory's size is the sum of its files' lengths. That
//! includes space that is kept for reuse, because operators must provide it too.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs_core::FromRead;
use procfs_core::process::Status;
use synod_protocol::NodeId;
use tokio::time::sleep;

use crate::local_cluster::RoleKind;
use crate::supervision::Supervisor;
use crate::timeline::Event;

/// Time between two measurements.
const INTERVAL: Duration = Duration::from_secs(5);

/// The memory and disk space of one process.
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

/// The resources that one process uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// Resident memory, in bytes.
    pub memory_bytes: u64,
    /// Size of its directory, in bytes.
    pub disk_bytes: u64,
    /// Files in its directory and below.
    pub files: u64,
    /// Open file descriptors other than sockets.
    pub open_files: u64,
    /// Open sockets.
    pub sockets: u64,
    /// Threads.
    pub threads: u64,
}

impl ResourceUsage {
    /// Measures process `pid` and its `directory`. If either is gone, its numbers are 0.
    pub fn of(pid: u32, directory: &Path) -> ResourceUsage {
        let listed = |what| std::fs::read_dir(format!("/proc/{pid}/{what}")).into_iter().flatten().flatten();
        let open = Vec::from_iter(listed("fd").filter_map(|entry| entry.path().read_link().ok()));
        let sockets = open.iter().filter(|path| path.to_string_lossy().starts_with("socket:")).count() as u64;
        let file_sizes = file_sizes(directory);
        ResourceUsage {
            memory_bytes: resident_bytes(pid),
            disk_bytes: file_sizes.iter().sum(),
            files: file_sizes.len() as u64,
            open_files: open.len() as u64 - sockets,
            sockets,
            threads: listed("task").count() as u64,
        }
    }

    /// Describes each resource that exceeds `max`, such as "70 files, more than 60".
    pub fn excess_over(&self, max: &ResourceUsage) -> impl Iterator<Item = String> {
        let all = [
            ("bytes in memory", self.memory_bytes, max.memory_bytes),
            ("bytes on disk", self.disk_bytes, max.disk_bytes),
            ("files", self.files, max.files),
            ("open files", self.open_files, max.open_files),
            ("sockets", self.sockets, max.sockets),
            ("threads", self.threads, max.threads),
        ];
        all.into_iter()
            .filter(|(_, used, max)| used > max)
            .map(|(what, used, max)| format!("{used} {what}, more than {max}"))
    }
}

/// Size limits for each role that has a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeLimits {
    /// The limit of an acceptor.
    pub acceptor: Size,
    /// The limit of a learner.
    pub learner: Size,
}

/// Measures processes, and remembers each one's largest size.
#[derive(Clone, Debug)]
pub(crate) struct SizeMonitor {
    data_dir: PathBuf,
    peaks: BTreeMap<NodeId, Size>,
}

impl SizeMonitor {
    /// A monitor of processes whose directories are in `data_dir`.
    pub(crate) fn new(data_dir: PathBuf) -> SizeMonitor {
        SizeMonitor { data_dir, peaks: BTreeMap::new() }
    }

    /// Samples every process periodically, and never returns.
    pub(crate) async fn run(&mut self, supervisor: &Supervisor) -> Infallible {
        loop {
            sleep(INTERVAL).await;
            self.sample(supervisor);
        }
    }

    /// Samples every process, and records the largest sizes of each role in the timeline.
    pub(crate) fn sample(&mut self, supervisor: &Supervisor) {
        let fleet = &mut supervisor.state().fleet;
        let mut largest: BTreeMap<RoleKind, Size> = BTreeMap::new();
        for node in fleet.nodes().collect::<Vec<_>>() {
            let memory_bytes = fleet.pid(node).map_or(0, resident_bytes);
            let size = Size {
                memory_bytes,
                disk_bytes: file_sizes(&self.data_dir.join(node.to_string())).iter().sum(),
            };
            let peak = self.peaks.entry(node).or_default();
            *peak = peak.max(size);
            if let Some(kind) = RoleKind::of(node) {
                let of_kind = largest.entry(kind).or_default();
                *of_kind = of_kind.max(size);
            }
        }
        let of = |kind| largest.get(&kind).copied().unwrap_or_default();
        let (acceptor, learner) = (of(RoleKind::Acceptor), of(RoleKind::Learner));
        fleet.record(&Event::Sizes {
            acceptor_disk_bytes: acceptor.disk_bytes,
            acceptor_memory_bytes: acceptor.memory_bytes,
            learner_disk_bytes: learner.disk_bytes,
            learner_memory_bytes: learner.memory_bytes,
        });
    }

    /// One sentence for each limit that a process has exceeded in any sample.
    pub(crate) fn violations(&self, limits: &SizeLimits) -> Vec<String> {
        let mut found = Vec::new();
        for (node, peak) in &self.peaks {
            let limit = match node {
                NodeId::Acceptor(_) => limits.acceptor,
                NodeId::Learner(_) => limits.learner,
                NodeId::Proposer(_) | NodeId::Client(_) => continue,
            };
            for (what, bytes, max) in [
                ("in memory", peak.memory_bytes, limit.memory_bytes),
                ("on disk", peak.disk_bytes, limit.disk_bytes),
            ] {
                if bytes > max {
                    found.push(format!(
                        "{node} used {} {what}, more than the limit of {}",
                        synod_protocol::Size(bytes),
                        synod_protocol::Size(max)
                    ));
                }
            }
        }
        found
    }
}

/// A process's resident memory in bytes; 0 if it is gone.
fn resident_bytes(pid: u32) -> u64 {
    let status = Status::from_file(format!("/proc/{pid}/status"));
    status.ok().and_then(|status| status.vmrss).unwrap_or(0) << 10
}

/// Length in bytes of each file in a directory and below, without those that vanish meanwhile.
fn file_sizes(directory: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    Vec::from_iter(entries.flat_map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => file_sizes(&entry.path()),
        Ok(metadata) => vec![metadata.len()],
        Err(_) => Vec::new(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::{AcceptorId, LearnerId};

    #[test]
    fn peaks_above_a_limit_are_reported() {
        let size = |memory_bytes, disk_bytes| Size { memory_bytes, disk_bytes };
        let mut monitor = SizeMonitor::new(PathBuf::new());
        monitor.peaks.insert(AcceptorId(1).into(), size(10 << 20, 20 << 20));
        monitor.peaks.insert(LearnerId(1).into(), size(30 << 20, 40 << 20));
        let mut limits = SizeLimits { acceptor: size(10 << 20, 20 << 20), learner: size(30 << 20, 40 << 20) };
        assert_eq!(monitor.violations(&limits), Vec::<String>::new());
        limits.acceptor.disk_bytes -= 1;
        limits.learner.memory_bytes = 7 << 20;
        assert_eq!(
            monitor.violations(&limits),
            [
                "a1 used 20 MiB on disk, more than the limit of 20 MiB",
                "l1 used 30 MiB in memory, more than the limit of 7 MiB"
            ]
        );
    }

    #[test]
    fn this_process_has_memory_and_one_that_is_gone_has_none() {
        assert!(resident_bytes(std::process::id()) > 100_000);
        assert_eq!(resident_bytes(u32::MAX), 0);
        let _socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let own = ResourceUsage::of(std::process::id(), Path::new(env!("CARGO_MANIFEST_DIR")));
        assert_eq!(own.excess_over(&ResourceUsage::of(u32::MAX, Path::new(""))).count(), 6, "{own:?}");
        assert_eq!(own.excess_over(&own).count(), 0);
    }
}

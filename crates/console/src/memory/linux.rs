//! Reads the memory limits on Linux: the machine's RAM, the limits of cgroups v1 and v2, and the
//! rlimits. A limit that can't be read is treated as absent.
//!
//! The `sysinfo` crate isn't used, for two reasons. The version that works with our oldest
//! supported Rust compiler reads only the root cgroup, and so misses the limit of a systemd unit.
//! The crate also reads `/proc/meminfo`, which Synod's systemd units hide from the process.

use std::fs;
use std::path::{Path, PathBuf};

use procfs_core::process::MountInfo;
use procfs_core::{FromRead, ProcessCGroups};
use rustix::process::{Resource, getrlimit};

use super::Usage;

#[derive(Clone, Debug)]
pub(super) struct System {
    /// The mounted cgroup hierarchies that can limit memory.
    mounts: Vec<MountInfo>,
    /// The minimum of the machine's RAM and the cgroups' limits.
    resident_limit_bytes: u64,
}

impl System {
    pub(super) fn new() -> System {
        let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
        let mounts = cgroup_mounts(&String::from_utf8_lossy(&mounts));
        let mut system = System { mounts, resident_limit_bytes: u64::MAX };
        system.refresh();
        system
    }

    pub(super) fn refresh(&mut self) {
        let machine = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |info| info.ram_total());
        let groups = ProcessCGroups::from_file("/proc/self/cgroup");
        let files = groups.map(|groups| limit_files(&self.mounts, &groups)).unwrap_or_default();

        // If there is no limit, the file contains `max` in cgroups v2, and a huge number in v1.
        let limits =
            files.iter().filter_map(|file| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok());
        self.resident_limit_bytes = limits.fold(machine, u64::min);
    }

    pub(super) fn usage(&self, given_bytes: Option<u64>) -> Usage {
        // Read `status`, which counts in KiB. `statm` counts in pages, so it would require the page
        // size, and rustix crashes under valgrind when it looks that up. `procfs-core` fails if any
        // field is missing, as in some sandboxes, and the process would then seem to use no memory.
        let status = fs::read("/proc/self/status").unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let bytes = |field: &str| field_bytes(&status, field).unwrap_or(0);

        // File-backed pages don't count, because the kernel can evict them when it needs memory.
        let used_bytes = bytes("VmRSS:").saturating_sub(bytes("RssFile:"));
        if let Some(limit_bytes) = given_bytes {
            return Usage { limit_bytes, used_bytes };
        }

        let rlimit = |resource| getrlimit(resource).current.unwrap_or(u64::MAX);
        tightest(&[
            Usage { limit_bytes: self.resident_limit_bytes, used_bytes },
            Usage { limit_bytes: rlimit(Resource::Data), used_bytes: bytes("VmData:") },
            Usage { limit_bytes: rlimit(Resource::As), used_bytes: bytes("VmSize:") },
        ])
    }
}

/// Parses a field of `/proc/self/status`, and converts it from KiB to bytes.
fn field_bytes(status: &str, field: &str) -> Option<u64> {
    let (_, rest) = status.split_once(field)?;
    Some(rest.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Combines several limits into one, which has the smallest limit and the smallest free amount. For
/// example, "30 of 100 used" and "180 of 200 used" become "80 of 100 used", because only 20 are
/// free under the second limit.
fn tightest(all: &[Usage]) -> Usage {
    let limit_bytes = all.iter().map(|it| it.limit_bytes).fold(u64::MAX, u64::min);
    let free_bytes =
        all.iter().map(|it| it.limit_bytes.saturating_sub(it.used_bytes)).fold(u64::MAX, u64::min);
    Usage { limit_bytes, used_bytes: limit_bytes - free_bytes }
}

fn cgroup_mounts(mountinfo: &str) -> Vec<MountInfo> {
    // Filter before parsing, because a host that runs containers has thousands of other mounts.
    let lines = mountinfo.lines().filter(|line| line.contains(" - cgroup"));
    let mounts = lines.filter_map(|line| MountInfo::from_line(line).ok());
    mounts.filter(|mount| mount.fs_type == "cgroup2" || mount.super_options.contains_key("memory")).collect()
}

/// The files that contain the memory limits of `groups` and of their visible ancestors.
fn limit_files(mounts: &[MountInfo], groups: &ProcessCGroups) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for mount in mounts {
        let mut groups = groups.0.iter();
        let (group, names) = if mount.fs_type == "cgroup2" {
            // Treat `memory.high` as a limit too. The kernel throttles a process that exceeds it,
            // almost to a halt if there is no swap.
            (groups.find(|it| it.hierarchy == 0), &["memory.max", "memory.high"][..])
        } else {
            (
                groups.find(|it| it.controllers.iter().any(|name| name == "memory")),
                &["memory.limit_in_bytes"][..],
            )
        };

        // A container may have mounted only its own subtree of the cgroup hierarchy, so make the
        // group's path relative to the root of the mount.
        let path = group.and_then(|group| Path::new(&group.pathname).strip_prefix(&mount.root).ok());
        for ancestor in path.into_iter().flat_map(Path::ancestors) {
            files.extend(names.iter().map(|name| mount.mount_point.join(ancestor).join(name)));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_looked_for_in_the_own_cgroup_and_all_above_it() {
        let v1 = "1 0 0:1 /pod /m rw - cgroup cgroup rw,memory\n2 0 0:2 /pod /c rw - cgroup cgroup rw,cpu";
        let v2 = "1 0 0:1 / /u rw shared:9 - cgroup2 cgroup2 rw\n2 0 8:1 / / rw - ext4 /dev/sda rw";
        for (mounts, groups, expected) in [
            (v1, "2:cpu:/pod/x\n1:memory:/pod", "/m/memory.limit_in_bytes"),
            (v1, "1:memory:/pod/a", "/m/a/memory.limit_in_bytes /m/memory.limit_in_bytes"),
            (v1, "1:memory:/other", ""),
            (v2, "0::/", "/u/memory.max /u/memory.high"),
            (v2, "0::/a", "/u/a/memory.max /u/a/memory.high /u/memory.max /u/memory.high"),
        ] {
            let found =
                limit_files(&cgroup_mounts(mounts), &ProcessCGroups::from_read(groups.as_bytes()).unwrap());
            assert_eq!(found, Vec::from_iter(expected.split_whitespace().map(PathBuf::from)), "{groups}");
        }
    }

    #[test]
    fn a_higher_limit_counts_if_it_leaves_less_room() {
        let usage = |limit_bytes, used_bytes| Usage { limit_bytes, used_bytes };
        assert_eq!(tightest(&[usage(100, 20), usage(u64::MAX, 900)]), usage(100, 20));
        assert_eq!(tightest(&[usage(100, 20), usage(1_000, 990)]), usage(100, 90));
    }

    #[test]
    fn this_process_is_measured_and_the_setting_replaces_its_limit() {
        let Usage { limit_bytes, used_bytes } = System::new().usage(None);
        assert!(0 < used_bytes && used_bytes < limit_bytes && limit_bytes < 1 << 50);
        assert_eq!(System::new().usage(Some(1 << 50)).limit_bytes, 1 << 50);
    }
}

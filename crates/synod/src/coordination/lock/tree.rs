//! All processes that one process has started, also those that left its group or session.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use anyhow::ensure;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};

/// Makes this process a subreaper, so that orphaned descendants stay in its tree.
pub(super) fn adopt_orphans() -> anyhow::Result<()> {
    // In the /proc of another namespace, the numbers mean other processes.
    let own = std::fs::read_link("/proc/self").unwrap_or_default();
    ensure!(
        own == Path::new(&std::process::id().to_string()),
        "`synod lock` needs /proc to track the command's child processes, but /proc isn't mounted; the \
         command was not run"
    );
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// The descendants of `root`, parents first, without the `spared` processes and their descendants.
pub(super) fn below(root: Pid, spared: &[Pid]) -> Vec<Pid> {
    let mut children: HashMap<Pid, Vec<Pid>> = HashMap::new();
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for (pid, parent) in entries.filter_map(|entry| with_parent(&entry.path())) {
        if !spared.contains(&pid) {
            children.entry(parent).or_default().push(pid);
        }
    }
    let (mut found, mut next) = (children.remove(&root).unwrap_or_default(), 0);
    while let Some(pid) = found.get(next) {
        found.extend(children.remove(pid).unwrap_or_default());
        next += 1;
    }
    found
}

/// Sends a signal to each of these processes that still exists.
pub(super) fn signal(processes: &[Pid], signal: Signal) {
    for pid in processes {
        let _gone = kill_process(*pid, signal);
    }
}

/// Sends SIGSTOP to all processes below `root`, also to those that they start meanwhile.
pub(super) fn stop(root: Pid) {
    let mut seen = HashSet::new();
    let mut is_stopped_now = |pid: &Pid| seen.insert(*pid) && kill_process(*pid, Signal::STOP).is_ok();
    while below(root, &[]).into_iter().filter(&mut is_stopped_now).count() > 0 {}
}

/// The process of a directory in /proc, and its parent.
fn with_parent(directory: &Path) -> Option<(Pid, Pid)> {
    let own = Pid::from_raw(directory.file_name()?.to_str()?.parse().ok()?)?;
    Some((own, Pid::from_raw(Stat::from_file(directory.join("stat")).ok()?.ppid)?))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn grandchildren_are_found_unless_their_parent_is_spared() {
        // Each shell tells its number, and the last one waits for the end of its input.
        let script = r#"echo $$; if [ $1 = 0 ]; then read _; else sh -c "$0" "$0" $(($1 - 1)); fi; :"#;
        let mut shell = Command::new("sh")
            .args(["-c", script, script, "3"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(shell.stdout.take().unwrap()).lines().take(4);
        let pids = Vec::from_iter(lines.map(|line| Pid::from_raw(line.unwrap().parse().unwrap()).unwrap()));
        let found = [below(pids[0], &[]), below(pids[0], &pids[2..3])];
        shell.wait().unwrap();
        assert_eq!(found, [&pids[1..], &pids[1..2]]);
    }
}

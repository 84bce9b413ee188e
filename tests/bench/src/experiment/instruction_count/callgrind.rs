//! Profiles a process with valgrind's callgrind, which counts instructions and function calls.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// The functions of the C library that hand out memory.
const ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];
/// Keeps glibc from `rep movsb` and `rep stosb`, which callgrind counts once for each byte.
const PLAIN_COPIES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff";
/// Leaves out the writing of checkpoints. A timer begins them, in whichever case happens to run.
const WITHOUT_CHECKPOINTS: [&str; 3] = [
    "--toggle-collect=*CheckpointWriter>::begin",
    "--toggle-collect=*CheckpointWriter>::step",
    "--collect-atstart=yes",
];

/// Collects the profiles of one process.
#[derive(Debug)]
pub(super) struct Profiler {
    /// The process's working directory.
    dir: PathBuf,
    /// The path of its profiles, without the extension.
    stem: PathBuf,
    /// Number of profiles that it has written.
    profiles: u32,
}

impl Profiler {
    /// A profiler for `program`, which will run in `dir`. That path must be absolute.
    pub(super) fn new(program: &Path, dir: &Path) -> Result<Profiler> {
        ensure!(
            program.is_file(),
            "{} is missing\nhint: build it with scripts/bench.sh --count",
            program.display()
        );
        let stem = dir.join(program.file_name().unwrap_or_default());
        Ok(Profiler { dir: dir.into(), stem, profiles: 0 })
    }

    /// The valgrind command, to which the caller appends the program and its arguments.
    pub(super) fn valgrind(&self) -> Command {
        let mut command = Command::new("valgrind");
        command.args(["--quiet", "--tool=callgrind", "--compress-strings=no"]).args(WITHOUT_CHECKPOINTS);
        command.arg(format!("--callgrind-out-file={}", self.stem.display()));
        command.arg(format!("--vgdb-prefix={}", self.stem.display()));
        command.current_dir(&self.dir).env("GLIBC_TUNABLES", PLAIN_COPIES);
        command
    }

    /// The profile of everything that the process did since the previous dump.
    pub(super) async fn dump(&mut self) -> Result<String> {
        let mut command = tokio::process::Command::new("vgdb");
        command.arg(format!("--vgdb-prefix={}", self.stem.display())).arg("dump").kill_on_drop(true);
        let output = command.output().await.context("cannot start vgdb, which comes with valgrind")?;
        ensure!(output.status.success(), "vgdb failed: {}", String::from_utf8_lossy(&output.stderr));
        self.profiles += 1;
        let file = self.stem.with_extension(self.profiles.to_string());
        std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))
    }
}

/// The instructions and the allocations in a profile.
pub(super) fn totals(profile: &str) -> Result<(u64, u64)> {
    let (mut instructions, mut allocations) = (None, 0);
    let (mut caller, mut called) = ("", "");
    for line in profile.lines() {
        match line.split_once(['=', ':']) {
            Some(("totals", total)) => instructions = Some(total.trim().parse()?),
            Some(("fn", name)) => caller = name,
            Some(("cfn", name)) => called = name,
            Some(("calls", rest)) if ALLOCATORS.contains(&called) && !ALLOCATORS.contains(&caller) => {
                allocations += rest.split(' ').next().unwrap_or(rest).parse::<u64>()?;
            }
            _ => {}
        }
    }
    Ok((instructions.context("callgrind's profile has no total")?, allocations))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_allocator_calls_count_once() {
        let profile = "fn=a::b\ncfn=malloc\ncalls=3 0\n0 90\ncfn=free\ncalls=5 0\n0 50\ncfn=realloc\ncalls=4 0\n\
                       fn=realloc\ncfn=malloc\ncalls=2 0\n\ntotals: 1234\n";
        assert_eq!(totals(profile).unwrap(), (1234, 7));
        assert!(totals("fn=a\n").is_err());
    }
}

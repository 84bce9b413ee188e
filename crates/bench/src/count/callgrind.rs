//! A process under valgrind's callgrind, which counts its instructions and its calls.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use tokio::process::{Child, Command};

/// The functions of the C library that hand out memory.
const ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];
/// Keeps glibc from `rep movsb` and `rep stosb`, which callgrind counts once for each byte.
const PLAIN_COPIES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff";

/// A process that is counted. It is killed when this is dropped.
#[derive(Debug)]
pub(super) struct Counted {
    pub(super) child: Child,
    /// Path of its log and its profiles, without their endings.
    stem: PathBuf,
    /// Number of profiles that it has written.
    profiles: u32,
}

impl Counted {
    /// Starts `program` in `folder`, with pipes as standard input and output.
    pub(super) fn start(program: &Path, arguments: &[OsString], folder: &Path) -> Result<Counted> {
        ensure!(program.is_file(), "{} is missing: scripts/bench.sh --count builds it", program.display());
        let name = program.file_name().unwrap_or_default();
        let stem = std::path::absolute(folder.join(name))?;
        let mut command = Command::new("valgrind");
        command.args(["--quiet", "--tool=callgrind", "--compress-strings=no"]);
        command.arg(format!("--callgrind-out-file={}", stem.display()));
        command.arg(format!("--vgdb-prefix={}", stem.display()));
        command.arg(std::path::absolute(program)?).args(arguments).current_dir(folder);
        command.env("GLIBC_TUNABLES", PLAIN_COPIES).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(std::fs::File::create(stem.with_extension("log"))?).kill_on_drop(true);
        let child = command.spawn().context("cannot start valgrind, which counts: install it")?;
        Ok(Counted { child, stem, profiles: 0 })
    }

    /// The profile of all that the process did since the last one.
    pub(super) async fn profile(&mut self) -> Result<String> {
        let mut command = Command::new("vgdb");
        command.arg(format!("--vgdb-prefix={}", self.stem.display())).arg("dump").kill_on_drop(true);
        let said = command.output().await.context("cannot start vgdb, which comes with valgrind")?;
        ensure!(said.status.success(), "vgdb failed: {}", String::from_utf8_lossy(&said.stderr));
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
    fn each_call_for_memory_counts_once() {
        let profile = "fn=a::b\ncfn=malloc\ncalls=3 0\n0 90\ncfn=free\ncalls=5 0\n0 50\ncfn=realloc\ncalls=4 0\n\
                       fn=realloc\ncfn=malloc\ncalls=2 0\n\ntotals: 1234\n";
        assert_eq!(totals(profile).unwrap(), (1234, 7));
        assert!(totals("fn=a\n").is_err());
    }
}

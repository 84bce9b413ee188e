//! A small file system for one daemon's directory. It needs root and a loop device. Without them,
//! the test is skipped, or fails in CI.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Keeps a file system mounted until standard input closes. That happens however the test ends,
/// even by a kill.
const HOLD: &str = r#"trap '' PIPE; mount -o loop "$1" "$2" || exit 1; rm "$1"; echo mounted; cat >/dev/null; umount --lazy "$2""#;

/// A mounted file system; unmounted when this is dropped.
pub(crate) struct Mounted(Child);

impl Mounted {
    /// Makes a file system with the content of `directory`, and mounts it there; or says why that
    /// isn't possible.
    pub(crate) fn over(directory: &Path, bytes: u64) -> Result<Mounted, String> {
        let image = directory.with_extension("image");
        let file = std::fs::File::create(&image).and_then(|file| file.set_len(bytes));
        file.map_err(|error| format!("{}: {error}", image.display()))?;
        let mut make = Command::new("mkfs.ext4");
        let made = make.args(["-q", "-m", "0", "-d"]).arg(directory).arg(&image).output();
        let made = made.map_err(|error| format!("mkfs.ext4: {error}"))?;
        if !made.status.success() {
            return Err(format!("mkfs.ext4: {}", String::from_utf8_lossy(&made.stderr).trim()));
        }
        let mut shell = Command::new("sh");
        shell.args(["-c", HOLD, "sh"]).arg(&image).arg(directory).process_group(0);
        let shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut shell = shell.map_err(|error| format!("sh: {error}"))?;
        let first_line = shell.stdout.take().and_then(|stdout| BufReader::new(stdout).lines().next());
        if first_line.is_none() {
            let why = shell.wait_with_output().map(|output| output.stderr).unwrap_or_default();
            return Err(String::from_utf8_lossy(&why).trim().to_string());
        }
        Ok(Mounted(shell))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ended = self.0.wait();
    }
}

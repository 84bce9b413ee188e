//! Implements etcd's `--log-outputs` and log rotation. Rotated files are named as in etcd:
//! `etcd.log` becomes `etcd-TIME.log`, where `TIME` is the time of the rotation in UTC.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::flag_types::Rotation;
use super::flags::Flags;

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The size at which etcd rotates a file by default, in MiB.
const DEFAULT_MAX_SIZE: u64 = 100;

#[derive(Debug)]
enum Output {
    Stderr,
    Stdout,
    File(File, PathBuf),
}

/// The destinations of the log.
#[derive(Debug)]
pub(super) struct LogOutputs {
    outputs: Vec<Output>,
    rotation: Option<Rotation>,
}

/// Opens a log file and makes it private, because the log names keys and users. An existing file
/// that only its owner and its group can access keeps its mode, for a log collector.
fn open(path: &Path) -> io::Result<File> {
    let file = File::options().append(true).create(true).mode(0o600).open(path)?;

    // A device, or the file behind /dev/stdout, isn't this member's to change.
    let is_stream = path.starts_with("/dev") || path.starts_with("/proc");
    if !is_stream && file.metadata().is_ok_and(|it| it.is_file() && it.mode() & 0o007 != 0) {
        // This fails if the file belongs to another user, who has then chosen its mode.
        let _ = file.set_permissions(Permissions::from_mode(0o600));
    }
    Ok(file)
}

impl LogOutputs {
    /// Opens the log files. A problem adds a message to `warnings`, and never prevents the start.
    pub(super) fn open(flags: &Flags, warnings: &mut Vec<String>) -> LogOutputs {
        let rotation = flags
            .enable_log_rotation
            .is_on()
            .then(|| flags.log_rotation_config_json.or_warn(warnings).unwrap_or_default());
        if rotation.is_some_and(|rotation| rotation.compress) {
            warnings.push("--log-rotation-config-json: ignoring `compress`, because rotated log files aren't compressed".into());
        }

        let mut outputs = Vec::new();
        let mut uses_stderr = false;
        let names = if flags.log_outputs.is_empty() { &flags.log_output } else { &flags.log_outputs };
        for name in names {
            match name.trim_start_matches("file://") {
                "default" | "stderr" | "systemd/journal" => uses_stderr = true,
                "stdout" => outputs.push(Output::Stdout),
                path => match open(path.as_ref()) {
                    Ok(file) => outputs.push(Output::File(file, path.into())),
                    Err(error) => {
                        uses_stderr = true;
                        warnings.push(format!(
                            "--log-outputs: logging to standard error, because {path} cannot be opened: {error}"
                        ));
                    }
                },
            }
        }

        if uses_stderr || outputs.is_empty() {
            outputs.push(Output::Stderr);
        }
        LogOutputs { outputs, rotation }
    }

    pub(super) fn is_only_stderr(&self) -> bool {
        matches!(self.outputs[..], [Output::Stderr])
    }

    /// Writes `line` to all outputs. Fails only if every output fails.
    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let results = self.outputs.iter_mut().map(|output| match output {
            Output::Stderr => io::stderr().write_all(line),
            Output::Stdout => io::stdout().write_all(line),
            Output::File(file, path) => {
                // If the rotation fails, the file keeps growing, and the next line tries again.
                let _ = self.rotation.map(|rotation| rotation.rotate_if_full(file, path, line.len()));
                file.write_all(line)
            }
        });
        results.reduce(Result::or).unwrap_or(Ok(()))
    }
}

impl Rotation {
    /// Rotates the log file if writing `bytes` more would reach the size limit, and then deletes
    /// the rotated files that are too old or too many.
    fn rotate_if_full(self, file: &mut File, path: &Path, bytes: usize) -> io::Result<()> {
        let max_mib = if self.maxsize == 0 { DEFAULT_MAX_SIZE } else { self.maxsize };
        if (file.metadata()?.len() + bytes as u64) >> 20 < max_mib {
            return Ok(());
        }

        let prefix = format!("{}-", path.file_stem().unwrap_or_default().display());
        let suffix = path.extension().map(|it| format!(".{}", it.display())).unwrap_or_default();
        let time = jiff::Timestamp::now().strftime(TIME_FORMAT);
        let renamed = fs::rename(path, path.with_file_name(format!("{prefix}{time}{suffix}")));

        // Reopen the path even if the rename failed, because another program may have moved the
        // file.
        *file = open(path)?;
        renamed?;

        let is_backup = |name: &str| {
            let time = name.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(&suffix));
            time.is_some_and(|time| jiff::civil::DateTime::strptime(TIME_FORMAT, time).is_ok())
        };
        let entries = fs::read_dir(path.with_file_name("."))?.flatten();
        let mut backups = Vec::from_iter(entries.filter(|it| it.file_name().to_str().is_some_and(is_backup)));
        backups.sort_by_key(fs::DirEntry::file_name);

        for (newer, backup) in backups.iter().rev().enumerate() {
            let age = backup.metadata()?.modified()?.elapsed().unwrap_or_default();
            if self.maxbackups > 0 && newer >= self.maxbackups || self.maxage > 0 && age > DAY * self.maxage {
                fs::remove_file(backup.path())?;
            }
        }
        Ok(())
    }
}

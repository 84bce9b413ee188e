//! One scrub, which is a check for corrupt files. A thread verifies a list of files, and sends its
//! findings to the event loop.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, Sender};

use rustix::io::Errno;
use synod_link::host;
use synod_protocol::scrub::{ScrubProgress, ScrubTarget};

use super::reader::{Pace, UncachedReader};

/// A message from the scrub thread, about one file or about the end of the scrub.
#[derive(Debug)]
pub(super) enum Finding {
    Corrupt(String, io::Error),
    /// The file couldn't be checked, and the error doesn't imply that it is corrupt.
    Unchecked(String, io::Error),
    End {
        files: u64,
        bytes: u64,
    },
}

/// A running scrub. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct Pass {
    pace: Arc<Pace>,
    findings: Receiver<Finding>,
}

impl Pass {
    pub(super) fn start(directory: PathBuf, targets: Vec<ScrubTarget>, bytes_per_s: u64) -> Pass {
        let (sender, findings) = mpsc::channel();

        // A virtual-time test has neither threads nor a real clock, so run the whole scrub right
        // here.
        if host::is_virtual() {
            let pace = Arc::new(Pace::new(u64::MAX));
            run(&directory, targets, &pace, &sender);
            return Pass { pace, findings };
        }

        let pace = Arc::new(Pace::new(bytes_per_s));
        let work = {
            let pace = Arc::clone(&pace);
            let sender = sender.clone();
            move || run(&directory, targets, &pace, &sender)
        };
        if let Err(error) = std::thread::Builder::new().name("scrub".into()).spawn(work) {
            for finding in
                [Finding::Unchecked("all files".into(), error), Finding::End { files: 0, bytes: 0 }]
            {
                sender.send(finding).expect("the receiver is still here");
            }
        }
        Pass { pace, findings }
    }

    pub(super) fn next_finding(&self) -> Option<Finding> {
        self.findings.try_recv().ok()
    }

    pub(super) fn progress(&self) -> ScrubProgress {
        let total_bytes = self.pace.total_bytes.load(Relaxed);
        ScrubProgress { done_bytes: self.pace.read_bytes.load(Relaxed).min(total_bytes), total_bytes }
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        self.pace.is_cancelled.store(true, Relaxed);
    }
}

/// Checks `targets` on this thread and at full speed. Returns the names of the corrupt ones.
pub fn find_corrupt_files(directory: &Path, targets: Vec<ScrubTarget>) -> Vec<String> {
    let (sender, findings) = mpsc::channel();
    run(directory, targets, &Pace::new(u64::MAX), &sender);
    let name = |finding| if let Finding::Corrupt(name, _) = finding { Some(name) } else { None };
    findings.try_iter().filter_map(name).collect()
}

fn run(directory: &Path, targets: Vec<ScrubTarget>, pace: &Pace, findings: &Sender<Finding>) {
    let files = targets.len() as u64;
    let sizes = targets.iter().filter_map(|target| Some(directory.join(&target.name).metadata().ok()?.len()));
    pace.total_bytes.store(sizes.sum(), Relaxed);

    for ScrubTarget { name, verify } in targets {
        let attempt = || {
            let (mut reader, length) = UncachedReader::open(&directory.join(&name), pace)?;
            verify(&mut reader, length)
        };

        // Retry once before reporting the file. A concurrent write, or a transient fault between
        // the disk and memory, causes an error that doesn't recur.
        let finding = match attempt().or_else(|_| attempt()) {
            Ok(()) => continue,
            Err(error) if is_corruption(&error) => Finding::Corrupt(name, error),
            Err(error) => Finding::Unchecked(name, error),
        };
        if findings.send(finding).is_err() {
            return;
        }
    }

    // The receiver is gone if the scrub was cancelled.
    let _ = findings.send(Finding::End { files, bytes: pace.read_bytes.load(Relaxed) });
}

/// Whether the error means that data is lost. The OS error numbers are those for a bad sector, and
/// for a checksum mismatch in the file system.
fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::NotFound)
        || matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG | Errno::NODATA))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn only_a_repeated_loss_of_data_counts_as_corruption() {
        let program = std::env::current_exe().unwrap();
        let name = format!("scrubbed-{}", std::process::id());
        let content = Vec::from_iter((0..700_001_u32).map(|at| (at % 251) as u8));
        std::fs::write(program.with_file_name(&name), &content).unwrap();

        let scrub = |name: &str, failures: u32, error: fn() -> io::Error| {
            let (left, content) = (Cell::new(failures), content.clone());
            let verify = move |reader: &mut dyn io::Read, length| {
                let mut read = Vec::new();
                reader.read_to_end(&mut read)?;
                assert!(read == content && length == 700_001);
                if left.replace(left.get().saturating_sub(1)) > 0 { Err(error()) } else { Ok(()) }
            };
            let target = ScrubTarget { name: name.into(), verify: Box::new(verify) };
            Pass::start(program.with_file_name(""), vec![target], u64::MAX).findings.recv().unwrap()
        };

        let mismatch = || ErrorKind::InvalidData.into();
        assert!(matches!(scrub(&name, 0, mismatch), Finding::End { files: 1, bytes: 700_001 }));
        assert!(matches!(scrub(&name, 1, mismatch), Finding::End { .. }));
        assert!(matches!(scrub(&name, 2, mismatch), Finding::Corrupt(..)));
        assert!(matches!(scrub(&name, 2, || Errno::IO.into()), Finding::Corrupt(..)));
        assert!(matches!(scrub(&name, 2, || Errno::MFILE.into()), Finding::Unchecked(..)));
        assert!(matches!(scrub("missing", 0, mismatch), Finding::Corrupt(..)));
        std::fs::remove_file(program.with_file_name(name)).unwrap();
    }
}

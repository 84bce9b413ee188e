//! The student's program as a child process. Each of its pipes has a thread, so the judge never
//! blocks on a program that doesn't read, or doesn't write.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Bytes of a line. A longer one is cut, and so is no JSON.
const MAX_BYTES: u64 = 1 << 16;
/// Lines that wait in each direction.
const QUEUE: usize = 64;
/// Lines of standard error that are kept: the last ones.
const ERRORS: usize = 12;
/// How long to wait for what a program has probably written already.
const GRACE_PERIOD: Duration = Duration::from_millis(50);

pub(super) struct Program {
    command: Vec<String>,
    timeout: Duration,
    child: Child,
    input: SyncSender<String>,
    output: Receiver<String>,
    /// When the answer to the last line is overdue.
    deadline: Instant,
    errors: Arc<Mutex<Vec<String>>>,
    errors_reader: JoinHandle<()>,
}

fn lines(pipe: Option<impl Read>) -> impl Iterator<Item = String> {
    let mut pipe = BufReader::new(pipe.expect("all three are pipes"));
    std::iter::from_fn(move || {
        let mut line = Vec::new();
        pipe.by_ref().take(MAX_BYTES).read_until(b'\n', &mut line).ok().filter(|bytes| *bytes > 0)?;
        Some(String::from_utf8_lossy(&line).trim_start_matches('\u{feff}').trim_end().to_string())
    })
}

impl Program {
    pub(super) fn start(command: &[String], timeout: Duration) -> Result<Program, String> {
        let mut child = Command::new(&command[0])
            .args(&command[1..])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("can't start `{}`: {error}\nhint: after `--`, give a command such as `python3 acceptor.py` or `./acceptor`", command[0]))?;
        let mut stdin = child.stdin.take().expect("it is a pipe");
        let (stdout, stderr) = (lines(child.stdout.take()), lines(child.stderr.take()));
        let ((input, unwritten), (printed, output)) = (sync_channel::<String>(QUEUE), sync_channel(QUEUE));
        // A write error is ignored: the end of the program shows in its output.
        spawn(move || unwritten.iter().for_each(|line| drop(stdin.write_all(line.as_bytes()))));
        spawn(move || stdout.into_iter().try_for_each(|line| printed.send(line)));
        let errors = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&errors);
        let errors_reader = spawn(move || {
            for line in stderr {
                let mut kept = kept.lock();
                kept.push(line);
                if kept.len() > ERRORS {
                    kept.remove(0);
                }
            }
        });
        Ok(Program {
            command: command.to_vec(),
            timeout,
            child,
            input,
            output,
            deadline: Instant::now(),
            errors,
            errors_reader,
        })
    }

    /// Really ends the program, and starts it again.
    pub(super) fn restart(&mut self) -> Result<(), String> {
        self.kill();
        *self = Program::start(&self.command, self.timeout)?;
        Ok(())
    }

    fn kill(&mut self) {
        // It may have ended by itself.
        let _gone = (self.child.kill(), self.child.wait());
    }

    pub(super) fn write(&mut self, line: &str) -> Result<(), String> {
        self.deadline = Instant::now() + self.timeout;
        self.input
            .try_send(format!("{line}\n"))
            .map_err(|_| "your program prints, but doesn't read its input".into())
    }

    /// Its next line. The error says that it hangs, or has ended.
    pub(super) fn read(&mut self) -> Result<String, String> {
        match self.output.recv_timeout(self.deadline.saturating_duration_since(Instant::now())) {
            Ok(line) => Ok(line),
            Err(RecvTimeoutError::Timeout) => Err(format!(
                "your program hangs: no {{\"type\":\"done\"}} came for {} s. Print that line after each one that you read, and flush your output. If it is only slow, raise --patience",
                self.timeout.as_secs()
            )),
            Err(RecvTimeoutError::Disconnected) => {
                while Instant::now() < self.deadline {
                    if let Ok(Some(status)) = self.child.try_wait()
                        && self.errors_reader.is_finished()
                    {
                        return Err(format!(
                            "your program ended ({status}). It must keep running until its input ends"
                        ));
                    }
                    sleep(GRACE_PERIOD / 10);
                }
                Err("your program closed its output".into())
            }
        }
    }

    /// A line that it has printed though it was done.
    pub(super) fn stray(&mut self) -> Option<String> {
        std::iter::from_fn(|| self.output.recv_timeout(GRACE_PERIOD).ok())
            .take(QUEUE)
            .find(|line| !line.is_empty())
    }

    /// The end of its standard error.
    pub(super) fn errors(&self) -> String {
        self.errors.lock().join("\n")
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}

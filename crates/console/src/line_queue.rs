//! A bounded queue between a program and the thread that writes its log lines and messages. If the
//! process that reads the output is slow or has exited, lines are dropped, but the program keeps
//! running.
//!
//! There are two queues. "Request lines" are the lines of the audit log and the slow request log.
//! All other lines are "ordinary". Clients can cause request lines at any rate, so these lines have
//! their own queue, with a lower priority. A flood of requests therefore can't displace a warning,
//! and a warning is written before all queued request lines.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// The size limit of the queue of ordinary lines.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// The size limit of the queue of request lines. It is large enough for all audit lines of a large
/// transaction.
const MAX_REQUEST_BYTES: usize = 8 << 20;
/// How long `push_in_order` waits for its line to be written.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct LineQueue {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    lines: VecDeque<Vec<u8>>,
    /// The total size of `lines`, plus the ordinary line that is being written.
    bytes: usize,
    /// Lines dropped since the last report of dropped lines.
    lost: u64,
    /// Dropped lines that have already been reported.
    reported: u64,
    request_lines: VecDeque<Vec<u8>>,
    /// Like `bytes`, but for `request_lines`.
    request_bytes: usize,
}

impl LineQueue {
    pub(crate) const fn new() -> LineQueue {
        LineQueue {
            state: Mutex::new(State {
                lines: VecDeque::new(),
                bytes: 0,
                lost: 0,
                reported: 0,
                request_lines: VecDeque::new(),
                request_bytes: 0,
            }),
            changed: Condvar::new(),
        }
    }

    /// Queues a line, or drops it if the queue is full.
    pub(crate) fn push(&self, line: &[u8]) {
        let mut state = self.state();
        if state.bytes < MAX_QUEUED_BYTES {
            state.bytes += line.len();
            state.lines.push_back(line.into());
            self.changed.notify_all();
        } else {
            state.lost += 1;
        }
    }

    /// Queues a request line, or drops it if the queue of request lines is full.
    pub(crate) fn push_request(&self, line: &[u8]) {
        let mut state = self.state();
        if state.request_bytes >= MAX_REQUEST_BYTES {
            state.lost += 1;
            return;
        }

        // Wake the writer thread only if it has no request line left. Otherwise, it is busy and
        // will find this line by itself, so the system call can be saved.
        if state.request_bytes == 0 {
            self.changed.notify_all();
        }
        state.request_bytes += line.len();
        state.request_lines.push_back(line.into());
    }

    /// The number of lines dropped so far.
    pub(crate) fn dropped(&self) -> u64 {
        let state = self.state();
        state.reported + state.lost
    }

    /// Queues a line, and waits briefly until it is written. The wait keeps the line in order with
    /// the program's other output to the same terminal. There is no wait if the writer thread is
    /// already behind with ordinary lines.
    pub(crate) fn push_in_order(&self, line: &[u8]) {
        let is_behind = self.state().bytes > 0;
        self.push(line);
        if !is_behind {
            self.flush(WRITE_TIMEOUT);
        }
    }

    /// Waits until all lines are written, at most for `timeout`.
    pub(crate) fn flush(&self, timeout: Duration) {
        self.changed.wait_while_for(
            &mut self.state(),
            |state| state.bytes + state.request_bytes > 0,
            timeout,
        );
    }

    /// Runs the writer thread's loop, and never returns. Each line is passed to `write`, which
    /// returns whether it succeeded.
    ///
    /// If lines were dropped, `report_loss` is called with their number. That call is delayed until
    /// the output works again: a write has succeeded, and both queues are less than half full.
    pub(crate) fn drain(&self, mut write: impl FnMut(&[u8]) -> bool, report_loss: impl Fn(u64)) {
        loop {
            let mut state = self.state();
            self.changed
                .wait_while(&mut state, |state| state.lines.is_empty() && state.request_lines.is_empty());
            let is_request = state.lines.is_empty();
            let line =
                state.lines.pop_front().or_else(|| state.request_lines.pop_front()).unwrap_or_default();
            drop(state);
            let is_written = write(&line);

            let mut state = self.state();
            if is_request {
                state.request_bytes -= line.len();
            } else {
                state.bytes -= line.len();
            }
            state.lost += u64::from(!is_written);
            if state.bytes + state.request_bytes == 0 {
                self.changed.notify_all();
            }

            let has_recovered =
                state.bytes < MAX_QUEUED_BYTES / 2 && state.request_bytes < MAX_REQUEST_BYTES / 2;
            if is_written && state.lost > 0 && has_recovered {
                let lines = std::mem::take(&mut state.lost);
                state.reported += lines;
                drop(state);
                report_loss(lines);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

#[test]
fn request_lines_in_a_blocked_log_are_dropped_and_counted_but_displace_no_warning() {
    static QUEUE: LineQueue = LineQueue::new();
    let line = vec![0; MAX_REQUEST_BYTES / 4];
    (0..10).for_each(|_| QUEUE.push_request(&line));
    QUEUE.push(b"warning");
    assert_eq!(QUEUE.dropped(), 6);

    let (write, written) = std::sync::mpsc::channel();
    let (report, reported) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        QUEUE.drain(|line| write.send(line.len()).is_ok(), |lost| report.send(lost).unwrap())
    });
    assert_eq!(Vec::from_iter(written.iter().take(2)), [b"warning".len(), line.len()]);
    assert_eq!((reported.recv().unwrap(), QUEUE.dropped()), (6, 6));
}

//! A bounded queue between a program and the thread that writes its messages. A reader that is slow
//! or gone costs lines, but never stops the program.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum size of a queue, in bytes.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// How long a write may take before its reader counts as blocked.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct LineQueue {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    lines: VecDeque<Vec<u8>>,
    /// Bytes of these lines, and of the one that is being written.
    bytes: usize,
    /// Lines dropped since the last report of dropped lines.
    lost: u64,
}

impl LineQueue {
    pub(crate) const fn new() -> LineQueue {
        LineQueue {
            state: Mutex::new(State { lines: VecDeque::new(), bytes: 0, lost: 0 }),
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

    /// Also waits for the write unless the reader is behind. This keeps the line in order with
    /// other output to the same terminal.
    pub(crate) fn push_in_order(&self, line: &[u8]) {
        let is_behind = self.state().bytes > 0;
        self.push(line);
        if !is_behind {
            self.flush(WRITE_TIMEOUT);
        }
    }

    /// Waits until all lines are written, at most for `timeout`.
    pub(crate) fn flush(&self, timeout: Duration) {
        drop(self.changed.wait_timeout_while(self.state(), timeout, |state| state.bytes > 0));
    }

    /// Passes each line to `write`, which returns whether it succeeded. Once writes work again,
    /// `report_loss` gets the number of dropped lines. It never returns.
    pub(crate) fn drain(&self, mut write: impl FnMut(&[u8]) -> bool, report_loss: impl Fn(u64)) {
        loop {
            let waiting = self.changed.wait_while(self.state(), |state| state.lines.is_empty());
            let line = waiting.unwrap_or_else(PoisonError::into_inner).lines.pop_front().unwrap_or_default();
            let is_written = write(&line);

            let mut state = self.state();
            state.bytes -= line.len();
            state.lost += u64::from(!is_written);
            self.changed.notify_all();

            if is_written && state.lost > 0 && state.bytes < MAX_QUEUED_BYTES / 2 {
                let lines = std::mem::take(&mut state.lost);
                drop(state);
                report_loss(lines);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

//! Frees large structures on another thread, so that the thread that serves clients doesn't wait.
//! If that thread can't be started, the caller does its work.

use std::thread;

/// Anything smaller than this many bytes is freed on the calling thread.
const BACKGROUND_DROP_BYTES: u64 = 8 << 20;

/// Drops `garbage`, which holds `bytes` of memory or of files, on another thread if that is much.
pub(super) fn drop_in_background(garbage: impl Send + 'static, bytes: u64) {
    if bytes >= BACKGROUND_DROP_BYTES {
        let _tried = thread::Builder::new().spawn(move || drop(garbage));
    }
}

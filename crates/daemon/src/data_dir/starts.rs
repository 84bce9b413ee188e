//! The file in an acceptor's directory that lists the server's latest [starts](Starts). Each start
//! adds a random id.
//!
//! Suppose that an old copy of the directory is started by mistake. Peers see that its disk
//! position is too low, and refuse it because it has lost votes (rule S12 of the specification).
//! That start gave the copy an id that the original lacks. So the peers can keep refusing the copy,
//! and still accept the original when it returns.

use std::io::{self, ErrorKind};
use std::path::Path;

use synod_journal::directory::replace_file;
use synod_link::host;
use synod_protocol::Starts;

const FILE: &str = "starts";

/// Durably records a new start. Returns the recorded starts, including the new one.
pub(crate) fn add(directory: &Path) -> io::Result<Starts> {
    let text = match std::fs::read_to_string(directory.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read?,
    };
    let mut starts =
        Starts(text.lines().map(str::parse).collect::<Result<_, _>>().map_err(io::Error::other)?);
    starts.push(host::random());

    let lines = String::from_iter(starts.0.iter().map(|id| format!("{id}\n")));
    replace_file(directory, FILE, lines.as_bytes()).map(|()| starts)
}

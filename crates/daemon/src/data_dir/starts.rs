//! The file in an acceptor's directory that lists the server's latest [starts](Starts). Each start
//! adds a random id.
//!
//! If an old copy of the directory is started by mistake, the copy gets an id that the original
//! lacks. Peers can then tell the two apart. They refuse the copy, which has lost votes, but still
//! accept the original (rule S12 of the specification).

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

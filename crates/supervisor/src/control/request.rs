//! The messages of the supervisor's control socket. Each connection carries one request and one
//! reply, both as JSON.

use serde::{Deserialize, Serialize};

/// A command for the running supervisor. Processes are identified by the names that the user has
/// typed, such as `a1` or `leader`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    Ps,
    Kill(Vec<String>),
    Start(Vec<String>),
    Restart(Vec<String>),
    Pause(Vec<String>),
    Resume(Vec<String>),
    Cut(Vec<String>),
    Heal,
    PsJson,
    Down,
    /// For `exec`: places the sending process on the same side of every network partition as the
    /// named member. The reply is the path of the cluster file.
    Place(String),
    Corrupt(Victim),
    Wipe(Victim),
}

/// The process whose data is to be corrupted or wiped.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Victim {
    pub(super) name: String,
    /// Whether the user gave `--force`, which skips the check that the cluster can recover the
    /// data.
    pub(super) is_forced: bool,
}

/// The text to print, or an error message.
pub(super) type Reply = Result<String, String>;

//! What passes through the control socket: one request and one reply, each as JSON.

use serde::{Deserialize, Serialize};

/// What the user asks for. Processes have the names that the user has typed.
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
    /// Places the sender's process beside a member. The reply is the path of the cluster file.
    Place(String),
    Corrupt(Victim),
    Wipe(Victim),
}

/// The process whose data is to be damaged.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Victim {
    pub(super) name: String,
    pub(super) is_forced: bool,
}

/// The text to print, or the error.
pub(super) type Reply = Result<String, String>;

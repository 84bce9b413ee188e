//! The contents of journal records from old releases, which had no rosters and replaced a lost disk
//! with a separate procedure. These records are only read, never written.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synod_protocol::{AcceptorId, Ballot, DiskId, Slot};

/// One acceptor's current disk. The votes of `disk` count from the ballot `since` on, and the disk
/// is known to have reached `position`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Row {
    pub(crate) since: Ballot,
    pub(crate) disk: DiskId,
    pub(crate) position: u64,
}

/// The current disk of each acceptor.
pub type Rows = BTreeMap<AcceptorId, Row>;

/// A disk replacement: from `ballot` on, the votes of `disk` count for `acceptor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Admit {
    pub(crate) ballot: Ballot,
    pub(crate) acceptor: AcceptorId,
    pub(crate) disk: DiskId,
}

/// The initial state of a new disk that replaced a lost disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Admission {
    pub(crate) admit: Admit,
    pub(crate) formation: u128,
    pub(crate) disks: Vec<(AcceptorId, DiskId)>,
    pub(crate) rows: Rows,
    pub(crate) floor: Slot,
    pub(crate) highest: Slot,
}

//! The acceptor's timers, and the type of its effects.

use synod_protocol::role::Effects;

use crate::record::Record;

/// The outputs of an acceptor's event handlers: records for its journal, messages, and changes to
/// its timers.
pub(crate) type Out = Effects<Record, Timer>;

/// An acceptor's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// The leader of the promised ballot has sent nothing for an election timeout.
    LeaderSilent,
    /// The journal may have preallocated more space, so the deferred Accepts are tried again.
    Preallocated,
}

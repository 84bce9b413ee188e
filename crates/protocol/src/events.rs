//! What a process remembers of its latest work, and how viewers ask for it.
//!
//! Each daemon keeps its latest messages about slots and its latest rarer events, without keys and
//! values. Any client may ask for them. The daemon's shell answers, so the roles know nothing of
//! it. Nothing here is needed for agreement: a process that forgets all of it loses nothing.

use serde::{Deserialize, Serialize};

use crate::brief::Brief;
use crate::durations::Durations;
use crate::ids::{NodeId, Slot, SlotRange};

#[doc(hidden)]
pub use Noted as Event;

/// Events in one answer, at most: so many always fit 64 KiB.
pub const MOST_EVENTS: usize = 800;

/// What a process did or noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Noted {
    /// Its number, from 1 in each life of the process. Later events have higher numbers.
    pub seq: u64,
    /// When, in microseconds of the process's own clock.
    pub at_us: u64,
    /// Microseconds that a disk took to sync what had to be durable before this message left; 0 if
    /// nothing had to.
    pub sync_us: u32,
    /// The other process.
    pub peer: NodeId,
    /// What happened between the two.
    pub what: What,
}

/// What happened between a process and another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum What {
    /// It sent this. Of clients that were sent the same at once, only the first is named.
    Sent(Brief),
    /// This came. Of clients that sent the same at once, only the first is named.
    Received(Brief),
    /// A connection came up.
    Connected,
    /// The connection ended.
    Disconnected,
}

impl What {
    /// What was said, if it was a message.
    pub fn brief(&self) -> Option<&Brief> {
        match self {
            What::Sent(brief) | What::Received(brief) => Some(brief),
            What::Connected | What::Disconnected => None,
        }
    }
}

/// The question for events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskEvents {
    /// Only events with higher numbers.
    pub after: u64,
    /// Of the work on slots, only that on slots divisible by this. So viewers that ask for the same
    /// number follow the same slots through all processes. 0 and 1 ask for every slot.
    pub every: u64,
    /// Only work on this slot, and no rarer events.
    pub slot: Option<Slot>,
}

impl AskEvents {
    /// Whether it asks for work on some of these slots.
    pub fn wants(&self, slots: SlotRange) -> bool {
        let SlotRange { first, last } = slots;
        let every = self.every.max(1);
        self.slot.is_none_or(|slot| first <= slot && slot <= last) && last.0 / every * every >= first.0.max(1)
    }

    /// Whether it asks for every event after that number.
    pub fn wants_all(&self) -> bool {
        self.every <= 1 && self.slot.is_none()
    }
}

/// The answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Events {
    /// Random bits drawn when the process started. If they are new, it has started again, and its
    /// numbers, clock and counts with it.
    pub life: u64,
    /// The process's own clock at this answer, in microseconds.
    pub now_us: u64,
    /// The events asked for, oldest first.
    pub events: Vec<Noted>,
    /// Ask for events after this number next.
    pub upto: u64,
    /// Events after the number asked for that were overwritten by newer ones.
    pub overwritten: u64,
    /// What it has done in this life.
    pub counts: Counts,
    /// How it is.
    pub health: Health,
}

/// How a process is, beside its role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Health {
    /// The version of its program.
    pub version: String,
    /// Free room on its disk, if it has one.
    pub free_bytes: Option<u64>,
    /// When others will refuse its certificate, in seconds since 1970; absent if it needs none.
    pub certified_until: Option<u64>,
    /// Whether its disk takes no writes.
    pub is_read_only: bool,
    /// Whether its data directory is in memory, and so is lost when the host stops.
    pub is_in_memory: bool,
}

/// What a process has done since it started. The difference of two answers tells what it did in
/// between.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Counts {
    /// Puts, deletes and other writes that it answered; a learner does.
    pub writes: u64,
    /// Reads that it answered; a learner does.
    pub reads: u64,
    /// How long slots took from the first request for votes until they were chosen; the leader
    /// knows.
    pub chosen: Durations,
    /// How long the disk took to sync what had to be durable.
    pub synced: Durations,
    /// How long all else waited while messages were handled, syncs included.
    pub turns: Durations,
}

/// What viewers and daemons say to each other, past the roles.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Aside {
    /// What have you done lately?
    Ask(AskEvents),
    /// This.
    Events(Box<Events>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Ballot, ClientId};
    use crate::wire;

    fn slots(first: u64, last: u64) -> SlotRange {
        SlotRange { first: Slot(first), last: Slot(last) }
    }

    #[test]
    fn a_question_picks_slots_by_number() {
        let every = AskEvents { every: 10, ..AskEvents::default() };
        for (first, last, wanted) in
            [(10, 10, true), (9, 11, true), (11, 19, false), (0, 9, false), (1, 30, true)]
        {
            assert_eq!(every.wants(slots(first, last)), wanted, "{first}-{last}");
        }
        let one = AskEvents { slot: Some(Slot(7)), ..AskEvents::default() };
        assert!(one.wants(slots(7, 7)) && one.wants(slots(1, 9)) && !one.wants(slots(8, 9)));
        assert!(AskEvents::default().wants(slots(3, 3)));
    }

    #[test]
    fn the_largest_answer_fits_64_kib() {
        let ballot = Ballot::NONE;
        let what = What::Sent(Brief::Nack { ballot, promised: ballot });
        let event = Noted { seq: 1, at_us: 2, sync_us: 3, peer: ClientId(4).into(), what };
        let mut chosen = Durations::default();
        chosen.note(u64::MAX);
        let (synced, turns) = (chosen.clone(), chosen.clone());
        let counts = Counts { chosen, synced, turns, ..Counts::default() };
        let events = vec![event; MOST_EVENTS];
        let health = Health {
            version: "10.10.10".into(),
            free_bytes: Some(u64::MAX),
            certified_until: Some(u64::MAX),
            ..Health::default()
        };
        let told = Events { life: 1, now_us: 2, events, upto: 3, overwritten: 4, counts, health };
        let mut frame = Vec::new();
        wire::encode_aside(&Aside::Events(Box::new(told)), &mut frame);
        assert!(frame.len() <= 64 << 10, "{} bytes", frame.len());
    }
}

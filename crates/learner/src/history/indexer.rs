//! Builds the history's index in the background, so that readers rarely wait for it.
//!
//! The index isn't kept across a restart, and a backfill brings pages without one. So after either,
//! the learner indexes the history in short slices, with pauses for its clients in between.
//!
//! Only the slots that were chosen by then are indexed in this way. Later slots are indexed as they
//! are applied, except under a flood of writes. Such a gap is left to the first reader that needs
//! it, because the history may well have dropped it before there is one.

use synod_protocol::Slot;
use synod_protocol::metamorphic::Cap;
use synod_protocol::role::Delay;
use synod_store::Storage;
use synod_store::history::History;

use crate::state::State;
use crate::timer::{Out, Timer};

/// The work of one slice, expressed as bytes read. It takes two or three milliseconds.
const SLICE_BYTES: Cap<u64> = Cap::size(2 << 20, 0..=10_000);
/// The pause between two slices, in milliseconds.
const PAUSE_MS: u64 = 4;
/// The number of slices, about 1 GiB, after which the pauses grow to `LONG_PAUSE_MS`. Few readers
/// need the older changes of such a long history. Reading them at full speed would slow down other
/// work that follows a restart, such as sending a snapshot to a peer.
const FAST_SLICES: u64 = 512;
const LONG_PAUSE_MS: u64 = 60;

#[derive(Clone, Debug, Default)]
pub(super) struct Indexer {
    /// Whether some of the history may still have to be indexed.
    has_work: bool,
    /// The last slot to index. `None` until a leader has reported which slots are chosen.
    last: Option<Slot>,
    is_timer_set: bool,
    /// The number of pauses since the last restart.
    pauses: u64,
}

impl Indexer {
    /// Starts over, because the history has pages without an index, or is about to get some.
    pub(super) fn restart(&mut self) {
        self.has_work = true;
        self.last = None;
        self.pauses = 0;
    }

    /// Resumes the work if it has paused. `known` is the highest slot that is known to be chosen.
    pub(super) fn on_tick<S: Storage>(
        &mut self,
        known: Slot,
        history: &History,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if !self.has_work || self.is_timer_set {
            return;
        }
        if state.leader().is_some() {
            self.last.get_or_insert(known);
        }
        self.build_slice(history, state, effects);
    }

    pub(super) fn build_slice<S: Storage>(&mut self, history: &History, state: &State<S>, effects: &mut Out) {
        self.is_timer_set = false;
        let applied = state.machine.applied();
        match history.index().fill_gaps(self.last.unwrap_or(applied), SLICE_BYTES.get()) {
            Ok(true) => self.has_work = state.expects_history || self.last.is_none_or(|last| applied < last),
            Ok(false) => {
                self.is_timer_set = true;
                effects.set_timer(Timer::HistoryIndex, Delay::exactly(self.begin_pause()));
            }
            // The disk is behind or failing, which the store has logged. The next tick tries again.
            Err(_) => {}
        }
    }

    /// Counts a pause, and returns its length in milliseconds.
    fn begin_pause(&mut self) -> u64 {
        self.pauses += 1;
        if self.pauses <= FAST_SLICES { PAUSE_MS } else { LONG_PAUSE_MS }
    }
}

#[test]
fn only_the_newest_part_of_a_history_is_indexed_at_full_speed() {
    let mut indexer = Indexer::default();
    for _ in 0..2 {
        indexer.restart();
        assert!((0..FAST_SLICES).all(|_| indexer.begin_pause() == PAUSE_MS));
        assert_eq!(indexer.begin_pause(), LONG_PAUSE_MS);
    }
}

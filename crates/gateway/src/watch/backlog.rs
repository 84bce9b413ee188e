//! The events that a watcher has fetched but not yet sent, and their memory (rule I14: memory stays
//! within its limits). Events are counted from the moment they arrive until they are written.

use std::sync::Arc;

use synod_client::{Revision, WatchEvent};
use synod_protocol::metamorphic::Cap;

use super::response_queue::{Charge, ResponseSender};
use super::responses::{RESPONSE_BYTES, memory_bytes};
use crate::limits::CallerLimiter;
use crate::limits::memory_quota::SMALL_MESSAGE_BYTES;

/// A revision is *huge* if its events exceed this size before all of them have arrived. Such a
/// revision is sent while it is still being fetched, unless all of it fits into the budget.
const HUGE_REVISION_BYTES: Cap<usize> = Cap::size(1 << 20, 1..=1_000);

#[derive(Default)]
pub(super) struct Backlog {
    /// The events, in revision order.
    events: Vec<WatchEvent>,
    /// `None` as long as the events are so small that the watch's fixed charge covers them.
    charge: Option<Box<Charge>>,
}

/// Returns the memory size of the events after `fetched`, whose revision is incomplete.
fn incomplete_bytes(events: &[WatchEvent], fetched: Revision) -> usize {
    memory_bytes(&events[events.partition_point(|event| event.revision <= fetched)..])
}

/// Returns the memory that is needed to send the events in `parts`. A huge revision also needs
/// space for the fragment that is being filled.
fn needed_bytes(parts: &[&[WatchEvent]], fetched: Revision) -> usize {
    let bytes: usize = parts.iter().map(|events| memory_bytes(events)).sum();
    let incomplete: usize = parts.iter().map(|events| incomplete_bytes(events, fetched)).sum();
    bytes + if incomplete > HUGE_REVISION_BYTES.get() { RESPONSE_BYTES.get() } else { 0 }
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        memory_bytes(&self.events)
    }

    /// Whether the events count against a memory limit.
    pub(super) fn is_charged(&self) -> bool {
        self.charge.is_some()
    }

    /// Whether the backlog may grow only so that its events go into fewer responses.
    pub(super) fn may_grow(&self) -> bool {
        self.charge.as_ref().is_none_or(|charge| charge.has_plenty())
    }

    /// Whether the revision after `fetched` is huge.
    pub(super) fn ends_in_huge_revision(&self, fetched: Revision) -> bool {
        incomplete_bytes(&self.events, fetched) > HUGE_REVISION_BYTES.get()
    }

    /// Appends `events`, which complete the revisions up to `fetched`. Returns false if there is no
    /// memory for them. Then [discard](Backlog::discard) the backlog, and [wait](Backlog::wait).
    pub(super) fn try_append(
        &mut self,
        events: &[WatchEvent],
        fetched: Revision,
        limiter: &Arc<CallerLimiter>,
    ) -> bool {
        let bytes = needed_bytes(&[&self.events, events], fetched);
        if bytes == 0 {
            self.charge = None;
        }
        let fits = bytes <= SMALL_MESSAGE_BYTES
            || self.charge.get_or_insert_with(|| Charge::new(limiter)).try_cover(bytes);
        if fits {
            self.events.extend_from_slice(events);
        }
        fits
    }

    /// Appends the next `events` of a huge revision, which bring the backlog to `bytes`. They
    /// replace events that have been sent, or their memory is reserved already. A response that has
    /// begun can't start again, so this needs no permission.
    pub(super) fn refill(&mut self, events: &[WatchEvent], bytes: usize, limiter: &Arc<CallerLimiter>) {
        self.events.extend_from_slice(events);
        self.charge.get_or_insert_with(|| Charge::new(limiter)).force(bytes + RESPONSE_BYTES.get());
    }

    /// Reserves memory for `bytes` of a huge revision's events, if the budget has room for them.
    pub(super) fn try_reserve(&mut self, bytes: usize) -> bool {
        self.charge.as_mut().is_some_and(|charge| charge.try_read_ahead(bytes + RESPONSE_BYTES.get()))
    }

    /// Keeps only the memory for `bytes` of a huge revision's events.
    pub(super) fn release_beyond(&mut self, bytes: usize) {
        if let Some(charge) = &mut self.charge {
            charge.shrink_to(bytes + RESPONSE_BYTES.get());
        }
    }

    /// Removes the previous records from the events up to `revision`.
    pub(super) fn hide_previous(&mut self, revision: Revision) {
        let events = self.events.iter_mut().take_while(|event| event.revision <= revision);
        events.for_each(|event| event.before = None);
    }

    /// Drops the events, and returns the revision of the first.
    pub(super) fn discard(&mut self) -> Option<Revision> {
        std::mem::take(&mut self.events).first().map(|event| event.revision)
    }

    /// Waits for the memory that `try_append` was denied.
    pub(super) async fn wait(&mut self, sender: &ResponseSender) {
        if let Some(charge) = &mut self.charge {
            charge.wait(sender).await;
        }
    }

    /// Removes the events up to `revision`. The backlog's charge keeps covering them.
    pub(super) fn take(&mut self, revision: Revision) -> Vec<WatchEvent> {
        let later = self.events.split_off(self.events.partition_point(|event| event.revision <= revision));
        std::mem::replace(&mut self.events, later)
    }

    /// Splits off the charge for `taken`, which are the events that `take` has just returned.
    pub(super) fn split_charge(
        &mut self,
        taken: &[WatchEvent],
        fetched: Revision,
        limiter: &Arc<CallerLimiter>,
    ) -> Option<Box<Charge>> {
        if taken.is_empty() && !self.events.is_empty() {
            return None;
        }

        let mut charge = self.charge.take()?;
        let later_bytes = needed_bytes(&[&self.events], fetched);
        if later_bytes > SMALL_MESSAGE_BYTES {
            self.charge.insert(Charge::new(limiter)).force(later_bytes);
        }
        charge.shrink_to(memory_bytes(taken));
        Some(charge)
    }
}

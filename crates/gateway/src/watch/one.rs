//! One watch: it asks the cluster for changes, and tells them in answers that clients can take.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use prost::Message;
use synod_client::{CallError, Consistency, Event, Failure, Found, Keys, Revision};
use synod_protocol::cap::Cap;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio::time::{Instant, sleep_until};

use super::{Conversation, Order, Out, reason};
use crate::api::etcdserverpb::event::EventType;
use crate::api::etcdserverpb::watch_create_request::FilterType;
use crate::api::etcdserverpb::{self as api, KeyValue, ResponseHeader, WatchCreateRequest, WatchResponse};
use crate::convert::{key_value, named, told};
use crate::counts::WATCHES;
use crate::share::Held;
use crate::{Gateway, now};

/// Most bytes of changes in an answer, for clients that ask for fragments.
const FRAGMENT_BYTES: Cap<usize> = Cap::part(1 << 20, 1..=200);
/// The same for all others. gRPC's clients take 4 MiB, and the header needs some of that.
const ANSWER_BYTES: Cap<usize> = Cap::part((4 << 20) - 128, 1..=400);
/// Parts of the past, about a MiB each, that are told in one answer.
const PARTS: Cap<usize> = Cap::part(16, 1..=3);

/// Bytes that each answer counts in its caller's budget for asking the cluster again.
const ASKING_BYTES: usize = 8 << 10;

/// One watch.
pub(super) struct Watch {
    id: i64,
    gateway: Arc<Gateway>,
    out: Out,
    turn: Arc<Mutex<()>>,
    keys: Keys,
    wants: WatchCreateRequest,
    changes: synod_client::Watch,
    /// Changes that have come and aren't told.
    events: Vec<Event>,
    /// Only changes after this revision are wanted.
    after: Revision,
    /// Everything up to this revision has come.
    known: Revision,
    /// Everything up to this revision is told.
    told: Revision,
}

/// The stream is over.
struct Over;

impl Drop for Watch {
    fn drop(&mut self) {
        WATCHES.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Watch {
    pub(super) fn new(
        id: i64,
        wants: WatchCreateRequest,
        keys: Keys,
        now: Revision,
        stream: &Conversation,
    ) -> Watch {
        let after = named(wants.start_revision).map_or(now, |first| Revision(first.0.saturating_sub(1)));
        let (gateway, out) = (Arc::clone(&stream.gateway), stream.out.clone());
        let changes = gateway.client.watch(keys.clone()).after(after);
        WATCHES.fetch_add(1, Ordering::Relaxed);
        Watch {
            id,
            gateway,
            out,
            turn: Arc::clone(&stream.turn),
            keys,
            wants,
            changes,
            events: Vec::new(),
            after,
            known: after,
            told: after.min(now),
        }
    }

    pub(super) async fn run(mut self, now: Revision, mut orders: mpsc::Receiver<Order>) {
        if self.tell_past(now).await.is_err() {
            return;
        }
        let mut is_paused = false;
        let interval = self.gateway.members.settings.watch_progress_notify_interval;
        let mut quiet = Instant::now() + interval;
        loop {
            let ended = tokio::select! {
                order = orders.recv() => match order {
                    Some(Order::Pause(upto, told)) => {
                        is_paused = true;
                        let ended = self.reach(upto).await;
                        let _gone = told.send(self.told);
                        ended
                    }
                    Some(Order::GoOn) => {
                        is_paused = false;
                        self.tell_all().await
                    }
                    Some(Order::End) => {
                        let _gone = self.answer(WatchResponse { canceled: true, ..self.empty() }).await;
                        return;
                    }
                    None => return,
                },
                changes = self.changes.some(false), if !is_paused => {
                    quiet = Instant::now() + interval;
                    self.take(changes).await
                }
                () = sleep_until(quiet), if !is_paused && self.wants.progress_notify => {
                    quiet = Instant::now() + interval;
                    self.notify().await
                }
            };
            if ended.is_err() {
                return;
            }
        }
    }

    /// Tells what was before `now`: together, unless it is much.
    async fn tell_past(&mut self, now: Revision) -> Result<(), Over> {
        if self.wants.start_revision == 1 {
            // Nothing changed there, so only a list tells whether it was compacted.
            let first = self.gateway.client.list(Keys::none()).at(Revision::ZERO).next().await;
            self.add(first.map(|_| Vec::new())).await?;
        }
        for _ in 0..PARTS.get() {
            let mut held = self.gateway.share.nothing();
            if self.known < now && held.grow_if_spare(self.bytes()) {
                let changes = self.changes.some(true).await;
                self.add(changes).await?;
            }
        }
        // What a key had before the revision of a compaction is gone. Kubernetes then lists anew.
        let first = self.events.partition_point(|event| event.revision <= self.after.next());
        if first > 0 && self.wants.prev_kv && self.after < now {
            let before = self.gateway.client.list(Keys::none()).at(self.after).next().await;
            if matches!(before, Err(CallError::Failed(Failure::Compacted { .. }))) {
                self.events[..first].iter_mut().for_each(|event| event.before = None);
            }
        }
        self.tell_all().await
    }

    /// Tells changes that have come.
    async fn take(&mut self, changes: Result<Vec<Event>, CallError>) -> Result<(), Over> {
        self.add(changes).await?;
        self.tell_all().await
    }

    async fn add(&mut self, changes: Result<Vec<Event>, CallError>) -> Result<(), Over> {
        match changes {
            Ok(events) => self.events.extend(events),
            Err(CallError::Failed(Failure::Compacted { oldest })) => {
                // After a compaction, etcd's clients read all again, as another history needs.
                let is_other = oldest == Revision::ZERO;
                let oldest = if is_other { self.gateway.now().await.unwrap_or(oldest) } else { oldest };
                let compact_revision = told(oldest);
                // Its header tells no revision, as nothing was seen.
                let header = self.empty().header.map(|header| ResponseHeader { revision: 0, ..header });
                let canceled = WatchResponse { header, canceled: true, compact_revision, ..self.empty() };
                self.answer(canceled).await?;
                return Err(Over);
            }
            Err(CallError::Failed(Failure::Refused(refusal))) => {
                let cancel_reason = reason(refusal.into());
                self.answer(WatchResponse { canceled: true, cancel_reason, ..self.empty() }).await?;
                return Err(Over);
            }
            Err(error) => {
                let _gone = self.out.send(Err(error.into())).await;
                return Err(Over);
            }
        }
        self.known = self.changes.place().map_or(self.known, |place| place.revision);
        Ok(())
    }

    /// Tells everything up to a revision, and nothing more.
    async fn reach(&mut self, upto: Revision) -> Result<(), Over> {
        self.fetch(upto).await?;
        self.tell(upto).await
    }

    /// Waits until everything up to a revision has come.
    async fn fetch(&mut self, upto: Revision) -> Result<(), Over> {
        while self.known < upto {
            let changes = self.changes.some(true).await;
            self.add(changes).await?;
        }
        Ok(())
    }

    /// Tells up to where nothing has changed.
    async fn notify(&mut self) -> Result<(), Over> {
        let now = now(&self.gateway.client, Consistency::Linearizable).await;
        let Some(now) = now.ok().filter(|now| *now >= self.after) else { return Ok(()) };
        self.fetch(now).await?;
        let is_quiet = self.events.is_empty();
        self.tell(self.known).await?;
        self.tell_all().await?;
        if is_quiet { self.answer(self.empty()).await } else { Ok(()) }
    }

    /// Tells all that has come. A watch from the future knows nothing of the present.
    async fn tell_all(&mut self) -> Result<(), Over> {
        // More may come while changes are fetched again.
        while self.known > self.after {
            self.tell(self.known).await?;
            if self.told >= self.known {
                break;
            }
        }
        Ok(())
    }

    /// Bytes of the changes that aren't told.
    fn bytes(&self) -> usize {
        let values =
            |event: &Event| event.before.iter().chain(&event.after).map(|it| it.value.len()).sum::<usize>();
        self.events.iter().map(|event| size_of::<Event>() + event.key.len() + values(event)).sum()
    }

    /// Counts changes until the stream takes them. Without room for them, the watches of a stream
    /// take turns: one that has to wait drops its changes, and fetches them again.
    async fn room(&mut self, upto: Revision) -> Result<Option<(Held, Option<OwnedMutexGuard<()>>)>, Over> {
        let Some(first) = self.events.first().filter(|first| first.revision <= upto) else { return Ok(None) };
        let (mut held, mut turn) = (self.gateway.share.nothing(), None);
        if !held.grow_if_spare(self.bytes()) {
            turn = Arc::clone(&self.turn).try_lock_owned().ok();
            if turn.is_none() {
                (self.known, self.events) = (Revision(first.revision.0 - 1), Vec::new());
                self.changes = self.gateway.client.watch(self.keys.clone()).after(self.known);
                turn = Some(Arc::clone(&self.turn).lock_owned().await);
                Box::pin(self.fetch(upto)).await?;
            }
        }
        self.gateway.share.pace(ASKING_BYTES).await;
        Ok(Some((held, turn)))
    }

    /// Tells what has come, up to this revision.
    async fn tell(&mut self, upto: Revision) -> Result<(), Over> {
        // The changes of one revision go together.
        let upto = upto.min(self.known);
        let _room = self.room(upto).await?;
        let count = self.events.partition_point(|event| event.revision <= upto);
        self.told = self.told.max(upto);
        let WatchCreateRequest { prev_kv, fragment, .. } = self.wants;
        let filters: Vec<FilterType> = self.wants.filters().collect();
        let wanted = |event: &Event| {
            !filters.contains(if event.after.is_some() { &FilterType::Noput } else { &FilterType::Nodelete })
        };
        let events = self.events.drain(..count).filter(wanted).map(|event| written(event, prev_kv));
        let pieces = cut(events, if fragment { FRAGMENT_BYTES.get() } else { ANSWER_BYTES.get() });
        // Clients that know fragments put them together, also if they haven't asked for any.
        let answer = |events| WatchResponse { events, fragment: true, ..self.empty() };
        let mut answers: Vec<_> = pieces.into_iter().map(answer).collect();
        let Some(last) = answers.last_mut() else { return Ok(()) };
        last.fragment = false;
        self.out.send(Ok(answers)).await.map_err(|_| Over)
    }

    fn empty(&self) -> WatchResponse {
        WatchResponse {
            header: self.gateway.header(self.told),
            watch_id: self.id,
            ..WatchResponse::default()
        }
    }

    async fn answer(&self, response: WatchResponse) -> Result<(), Over> {
        self.out.send(Ok(vec![response])).await.map_err(|_| Over)
    }
}

/// Cuts changes into pieces of at most so many bytes: between revisions, unless one is longer.
fn cut(events: impl Iterator<Item = api::Event>, most_bytes: usize) -> Vec<Vec<api::Event>> {
    let size = |event: &api::Event| event.encoded_len() + 5;
    let revision = |event: &api::Event| event.kv.as_ref().map(|kv| kv.mod_revision);
    let (mut pieces, mut piece, mut bytes) = (Vec::new(), Vec::new(), 0);
    for event in events {
        while !piece.is_empty() && bytes + size(&event) > most_bytes {
            let earlier = piece.partition_point(|other| revision(other) < revision(&event));
            let same = if earlier > 0 { piece.split_off(earlier) } else { Vec::new() };
            pieces.push(std::mem::replace(&mut piece, same));
            bytes = piece.iter().map(size).sum();
        }
        bytes += size(&event);
        piece.push(event);
    }
    pieces.extend(Some(piece).filter(|piece| !piece.is_empty()));
    pieces
}

/// A change as etcd tells it.
fn written(event: Event, with_previous: bool) -> api::Event {
    let Event { revision, key, before, after } = event;
    let record = |record| key_value(Found { key: key.clone(), record });
    let prev_kv = before.filter(|_| with_previous).map(record);
    match after {
        Some(after) => api::Event { r#type: EventType::Put.into(), kv: Some(record(after)), prev_kv },
        None => {
            let kv = KeyValue { key: key.clone(), mod_revision: told(revision), ..KeyValue::default() };
            api::Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv }
        }
    }
}

#[test]
fn pieces_keep_to_their_size_and_divide_only_a_revision_that_is_longer() {
    let event = |mod_revision| api::Event {
        kv: Some(KeyValue { mod_revision, ..KeyValue::default() }),
        ..Default::default()
    };
    let pieces =
        cut([1, 2, 2, 3, 3, 4, 4, 5, 6, 6, 6, 6, 7].map(event).into_iter(), 3 * (event(1).encoded_len() + 5));
    assert_eq!(Vec::from_iter(pieces.iter().map(Vec::len)), [3, 2, 3, 3, 2]);
}

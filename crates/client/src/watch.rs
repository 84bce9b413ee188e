//! Watches: the changes of a range of keys, as they happen.
//!
//! A watch is a series of long polls, each of which resumes at the cursor that the previous one
//! returned. So it gets each change once and in order, at whichever learner (D17, D18, D21).

use std::collections::VecDeque;

use futures::stream::BoxStream;
use synod_protocol::message::{KeyRange, RangePage, WatchCursor, WatchEvent};
use synod_protocol::selection::OldValues;
use synod_protocol::{Revision, message};

use crate::client::Client;
use crate::driver::ReplyReceiver;
use crate::outcome::{CallError, Failure, Response};
use crate::session::{QueryOptions, QueryRequest};
use crate::stream;

/// A stream of the changes of some keys, created by [`Client::watch`]. Each change comes once and
/// in order, also if it happened while this client was failing over to another learner.
///
/// A slow watch takes no memory in the cluster, but learners keep only a limited history. A watch
/// that falls further behind fails with [`Failure::Compacted`], and so does a watch whose cluster
/// was restored meanwhile. Then list the keys, and watch from that list's revision on.
#[derive(Debug)]
#[must_use = "dropping a watch ends it"]
pub struct Watch {
    client: Client,
    keys: KeyRange,
    /// Where the next poll resumes. A watch without a start revision has none until it has begun.
    cursor: Option<WatchCursor>,
    /// The reply with the revision after which the watch starts, until it has begun.
    start: Option<ReplyReceiver>,
    /// Whether `begin` or `next` was called, after which the start can't move.
    is_start_fixed: bool,
    /// The changes that have arrived and weren't returned yet.
    buffered: VecDeque<WatchEvent>,
    /// The position before the first buffered change.
    returned: WatchCursor,
    /// The reply to the poll in flight.
    reply: Option<ReplyReceiver>,
    /// Whether that reply comes even if nothing changes.
    at_once: bool,
    /// Identifies the cluster whose revisions `cursor` counts.
    cluster_generation: u64,
    old_values: OldValues,
}

impl Client {
    /// Watches some keys from now on. Each change comes once and in order.
    ///
    /// The watch reports every write that this client or a clone makes after this call: such a
    /// write is sent only once the watch has begun, which takes one read. To be sure of other
    /// clients' writes too, call [`Watch::begin`] right away, and wait for it.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut watch = client.watch(KeyRange::prefix("config/"));
    /// loop {
    ///     let event = watch.next().await?;
    ///     println!("{:?} is now {:?}", event.key, event.after.map(|record| record.value));
    /// }
    /// # }
    /// ```
    pub fn watch(&self, keys: KeyRange) -> Watch {
        Watch::new(self.clone(), keys)
    }

    /// How often this client has found that another cluster has replaced its own, as after a
    /// restore. When the number changes, forget all revisions: the new cluster counts its own.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let before = client.cluster_generation();
    /// client.get("greeting").await?;
    /// assert_eq!(client.cluster_generation(), before);
    /// # Ok(())
    /// # }
    /// ```
    pub fn cluster_generation(&self) -> u64 {
        self.driver().cluster_generation()
    }
}

impl Watch {
    fn new(client: Client, keys: KeyRange) -> Watch {
        Watch {
            cluster_generation: client.driver().cluster_generation(),
            start: client.driver().submit_watch_start(keys.clone()).ok(),
            client,
            keys,
            is_start_fixed: false,
            cursor: None,
            buffered: VecDeque::new(),
            returned: WatchCursor::default(),
            reply: None,
            at_once: false,
            old_values: OldValues::Included,
        }
    }

    /// Leaves out the values that changes have replaced, which saves bandwidth and memory.
    /// [`WatchEvent::before`] keeps its revisions and its lease, and has an empty value.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut watch = client.watch(KeyRange::prefix("images/")).without_old_values();
    /// println!("{:?} has changed", watch.next().await?.key);
    /// # Ok(())
    /// # }
    /// ```
    pub fn without_old_values(mut self) -> Watch {
        self.old_values = OldValues::Omitted;
        self
    }

    /// Starts the watch after this revision. With the revision of a [`List`](crate::List), no
    /// change is missed between the list and the watch.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let put = client.put("greeting", "hello").await?;
    /// client.delete("greeting").await?;
    /// let event = client.watch(KeyRange::one("greeting")).after(put.value).next().await?;
    /// assert_eq!(event.after, None);
    /// # Ok(())
    /// # }
    /// ```
    pub fn after(self, revision: Revision) -> Watch {
        self.resume(WatchCursor { revision, more: 0 })
    }

    /// Continues where an earlier watch of the same keys has stopped: at its [`Watch::cursor`],
    /// which may lie between two changes of one revision.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut watch = client.watch(KeyRange::prefix("config/"));
    /// let events = watch.next_batch(false).await?;
    /// if let Some(cursor) = watch.cursor() {
    ///     let later = client.watch(KeyRange::prefix("config/")).resume(cursor).next().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn resume(mut self, cursor: WatchCursor) -> Watch {
        self.cancel_poll();
        (self.start, self.cursor) = (None, Some(cursor));
        self.buffered.clear();
        self.cluster_generation = self.client.driver().cluster_generation();
        self
    }

    /// Fixes the revision after which the watch starts, and returns it. No later change is missed,
    /// whichever client makes it.
    ///
    /// That is the current revision, so **the changes since [`Client::watch`] are skipped**, unless
    /// [`Watch::after`], [`Watch::next`] or this call has fixed the start before.
    ///
    /// This is cancel-safe. If the deadline comes first, the watch still begins as soon as it can.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut watch = client.watch(KeyRange::prefix("config/"));
    /// watch.begin().await?;
    /// client.put("config/colour", "blue").await?;
    /// assert_eq!(watch.next().await?.key, "config/colour");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn begin(&mut self) -> Result<Revision, CallError> {
        if let Some(cursor) = self.cursor {
            return Ok(cursor.revision);
        }
        if !std::mem::replace(&mut self.is_start_fixed, true) {
            self.start = None;
        }
        let start = match &mut self.start {
            Some(start) => start,
            None => self.start.insert(self.client.driver().submit_watch_start(self.keys.clone())?),
        };
        // The start query has no deadline. This one has, and says why no answer comes.
        let mut probe = self.client.list(self.keys.clone()).limit(0);
        let started = tokio::select! {
            biased;
            started = start => started.unwrap_or(Err(Failure::Closed.into())),
            Err(error) = probe.next() => return Err(error),
        };
        self.start = None;
        let Response::Part(RangePage { revision, count: generation, .. }) = started?.value else {
            return Err(Failure::Closed.into());
        };
        (self.cursor, self.cluster_generation) = (Some(WatchCursor { revision, more: 0 }), generation);
        Ok(revision)
    }

    /// Waits for the next change. This is cancel-safe: no change is lost if the future is dropped.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut watch = client.watch(KeyRange::prefix("config/"));
    /// loop {
    ///     let event = watch.next().await?;
    ///     println!("{:?} is now {:?}", event.key, event.after.map(|record| record.value));
    /// }
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<WatchEvent, CallError> {
        loop {
            if let Some(event) = self.buffered.pop_front() {
                let revision = Revision(event.revision.0.saturating_sub(1));
                self.returned = self.returned.max(WatchCursor { revision, more: 0 });
                self.returned.more += 1;
                return Ok(event);
            }
            self.buffered = self.next_batch(false).await?.into();
        }
    }

    /// Waits for changes, and returns all that have arrived together. This is cancel-safe: no
    /// change is lost if the future is dropped.
    ///
    /// With `at_once` it returns soon, possibly without changes, like a progress request in etcd.
    /// [`Watch::cursor`] then says up to where all changes have been returned.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut watch = client.watch(KeyRange::prefix("config/"));
    /// let events = watch.next_batch(true).await?;
    /// println!("{} changes up to {:?}", events.len(), watch.cursor());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next_batch(&mut self, at_once: bool) -> Result<Vec<WatchEvent>, CallError> {
        self.is_start_fixed = true;
        if self.cursor.is_none() {
            // Boxed, because a gateway keeps this future for each of thousands of idle watches.
            Box::pin(self.begin()).await?;
        }
        if !self.buffered.is_empty() {
            return Ok(std::mem::take(&mut self.buffered).into());
        }
        loop {
            let events = self.poll_learner(at_once).await?;
            if at_once || !events.is_empty() {
                return Ok(events);
            }
        }
    }

    async fn poll_learner(&mut self, at_once: bool) -> Result<Vec<WatchEvent>, CallError> {
        // The poll in flight isn't replaced by a new one. After a quiet time the cursor may be
        // compacted, and only the session knows up to which revision nothing was missed.
        if at_once && !self.at_once && self.reply.is_some() {
            self.client.driver().request_watch_progress(self.keys.clone());
        }
        self.at_once = at_once;
        let reply = match &mut self.reply {
            Some(reply) => reply,
            None if self.cluster_generation != self.client.driver().cluster_generation() => {
                return Err(Failure::OTHER_HISTORY.into());
            }
            None => {
                let after = self.cursor.unwrap_or_default();
                let watch = message::WatchRequest { id: 0, keys: self.keys.clone(), after, at_once };
                let options = QueryOptions { old_values: self.old_values, ..QueryOptions::default() };
                self.reply.insert(self.client.driver().submit_query(QueryRequest::Watch(watch), options)?)
            }
        };
        let result = reply.await.unwrap_or(Err(Failure::Closed.into()));
        self.reply = None;
        if self.cluster_generation != self.client.driver().cluster_generation() {
            return Err(Failure::OTHER_HISTORY.into());
        }
        let Response::Changes(events, upto) = result?.value else { return Ok(Vec::new()) };
        self.returned = self.cursor.replace(upto).unwrap_or_default();
        Ok(events)
    }

    /// The position up to which all changes have been returned, or `None` before the watch has
    /// begun.
    pub fn cursor(&self) -> Option<WatchCursor> {
        if self.buffered.is_empty() { self.cursor } else { Some(self.returned) }
    }

    /// Turns the watch into a [`Stream`](futures::Stream), which ends after an error that isn't
    /// [retryable](CallError::is_retryable).
    pub fn into_stream(self) -> BoxStream<'static, Result<WatchEvent, CallError>> {
        stream::until_error(self, CallError::is_retryable, async |mut watch| {
            (watch.next().await.map(Some), watch)
        })
    }

    fn cancel_poll(&mut self) {
        if self.reply.take().is_some() {
            self.client.driver().cancel_dropped_watches();
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // A watch waits for at most one of the two.
        self.reply = self.reply.take().or(self.start.take());
        self.cancel_poll();
    }
}

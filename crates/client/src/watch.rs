//! Changes of some keys, as they happen.

use std::collections::VecDeque;

use synod_protocol::Revision;
use synod_protocol::message::{self, Event, Keys, Place};
use tokio::sync::oneshot;

use crate::client::Client;
use crate::outcome::{CallError, Ended, Failure, Told};
use crate::session::Question;

/// The changes of some keys; [`Client::watch`] begins it. Each change comes once and in order, also
/// if it happened while this client had to find another learner.
///
/// A slow watch takes no memory in the cluster. But learners remember only so many changes. A
/// client that falls further behind is told [`Failure::Compacted`]: then list the keys, and watch
/// from that list's revision on. So is a client whose cluster was restored meanwhile.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    keys: Keys,
    /// From where on; absent until the first answer of a watch from now on.
    after: Option<Place>,
    /// Changes that have come and weren't handed out.
    events: VecDeque<Event>,
    /// The answer that is waited for.
    answer: Option<oneshot::Receiver<Ended>>,
    /// Whether it comes even if nothing changes.
    at_once: bool,
    /// The history to which `after` belongs.
    history: u64,
}

impl Watch {
    pub(crate) fn new(client: Client, keys: Keys) -> Watch {
        Watch {
            history: client.admission.history(),
            client,
            keys,
            after: None,
            events: VecDeque::new(),
            answer: None,
            at_once: false,
        }
    }

    /// All changes after that revision. After that of a list, none is missed.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let put = client.put("greeting", "hello").await?;
    /// client.delete("greeting").await?;
    /// let event = client.watch(Keys::one("greeting")).after(put.value).next().await?;
    /// assert_eq!(event.after, None);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn after(mut self, revision: Revision) -> Watch {
        self.after = Some(Place { revision, more: 0 });
        self
    }

    /// Finds out which revision is now, unless [`Watch::after`] has said where to begin: from here
    /// on, no change is missed. [`Watch::next`] does this too, if it wasn't done.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let mut watch = client.watch(Keys::prefix("config/"));
    /// watch.begin().await?;
    /// client.put("config/colour", "blue").await?;
    /// assert_eq!(watch.next().await?.key, "config/colour");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn begin(&mut self) -> Result<Revision, CallError> {
        if let Some(after) = self.after {
            return Ok(after.revision);
        }
        let mut list = self.client.list(self.keys.clone()).limit(0);
        list.next().await?;
        self.history = self.client.admission.history();
        let now = list.revision().unwrap_or(Revision::ZERO);
        self.after = Some(Place { revision: now, more: 0 });
        Ok(now)
    }

    /// Waits for the next change. Nothing is lost if its future is dropped before.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let mut watch = client.watch(Keys::prefix("config/"));
    /// loop {
    ///     let event = watch.next().await?;
    ///     println!("{:?} is now {:?}", event.key, event.after.map(|record| record.value));
    /// }
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<Event, CallError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            self.events = self.some(false).await?.into();
        }
    }

    /// Waits for changes, and returns as many as have come together. Nothing is lost if its future
    /// is dropped before.
    ///
    /// With `at_once` it returns soon, perhaps without changes. [`Watch::place`] tells up to where
    /// all have been returned.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let mut watch = client.watch(Keys::prefix("config/"));
    /// let events = watch.some(true).await?;
    /// println!("{} changes up to {:?}", events.len(), watch.place());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn some(&mut self, at_once: bool) -> Result<Vec<Event>, CallError> {
        self.begin().await?;
        if !self.events.is_empty() {
            return Ok(std::mem::take(&mut self.events).into());
        }
        loop {
            let events = self.answer(at_once).await?;
            if at_once || !events.is_empty() {
                return Ok(events);
            }
        }
    }

    async fn answer(&mut self, at_once: bool) -> Result<Vec<Event>, CallError> {
        // Don't ask anew: after a quiet time `after` may be forgotten, and only the session knows
        // up to where nothing was missed.
        if at_once && !self.at_once && self.answer.is_some() {
            self.client.hurry(self.keys.clone());
        }
        self.at_once = at_once;
        let answer = match &mut self.answer {
            Some(answer) => answer,
            None if self.history != self.client.admission.history() => {
                return Err(Failure::OTHER_HISTORY.into());
            }
            None => {
                let after = self.after.unwrap_or_default();
                let watch = message::Watch { id: 0, keys: self.keys.clone(), after, at_once };
                self.answer.insert(self.client.ask(Question::Watch(watch))?)
            }
        };
        let ended = answer.await.unwrap_or(Err(Failure::Closed.into()));
        self.answer = None;
        if self.history != self.client.admission.history() {
            return Err(Failure::OTHER_HISTORY.into());
        }
        let Told::Changes(events, upto) = ended?.value else { return Ok(Vec::new()) };
        self.after = Some(upto);
        Ok(events)
    }

    /// All changes before this place have been returned by [`Watch::some`]. Absent before the watch
    /// has begun.
    pub fn place(&self) -> Option<Place> {
        self.after
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if self.answer.take().is_some() {
            self.client.forget();
        }
    }
}

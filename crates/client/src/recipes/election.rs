//! Leader election among clients, as in etcd's `concurrency` package: the candidate with the first
//! ticket of a wait queue leads, and any client can observe who that is.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use synod_protocol::message::{KeyValue, WatchEvent};
use synod_protocol::wire::hash_of;

use super::FencingToken;
use super::wait_queue::{Holder, Ticket, WaitQueue};
use crate::client::Client;
use crate::error::Error;
use crate::outcome::CallError;
use crate::recipe_error::RecipeError;
use crate::stream;
use crate::watch::Watch;

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The value that the leader has published, such as its address.
    pub value: Bytes,
    /// The leader's fencing token, which is higher than that of every earlier leader.
    pub token: FencingToken,
}

/// The leadership of an election, returned by [`Client::elect`]. Dropping it resigns.
///
/// It guarantees what a [`Lock`](crate::Lock) does, and no more: a leader that was paused may
/// believe for a moment that it still leads. So it should send its fencing token with all its
/// requests.
#[derive(Debug)]
#[must_use = "dropping a leadership resigns it: bind it, as in `let _leadership = ..`"]
pub struct Leadership {
    holder: Holder,
}

impl Client {
    /// Campaigns in the election of this name, and waits to become its leader, as [`Client::lock`]
    /// waits for a lock. Observers see `value`.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::RecipeError> {
    /// let ttl = std::time::Duration::from_secs(10);
    /// let leadership = client.elect("scheduler", "10.0.0.7:80", ttl).await?;
    /// println!("I lead, with token {}", leadership.token());
    /// leadership.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn elect(
        &self,
        name: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Leadership, RecipeError> {
        let holder = self.wait_queue(name).hold(value.into(), ttl).await?;
        Ok(Leadership { holder })
    }

    /// Returns the current leader of the election of this name, if it has one.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// match client.leader("scheduler").await? {
    ///    Some(leader) => println!("{:?} leads", leader.value),
    ///    None => println!("nobody leads"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> Result<Option<Leader>, CallError> {
        let (first, _) = self.wait_queue(name).leader().await?;
        Ok(first.map(Leader::from))
    }

    /// Observes the election of this name: first its current leader, and then each new one.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let mut observer = client.observe("scheduler");
    /// loop {
    ///    println!("{:?} leads", observer.next().await?.value);
    /// }
    /// # }
    /// ```
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Observer {
        self.wait_queue(name).observe()
    }
}

impl Leadership {
    /// The fencing token, which is higher than that of every earlier leader.
    pub fn token(&self) -> FencingToken {
        self.holder.ticket().token()
    }

    /// The key that exists for as long as the leadership lasts.
    pub fn key(&self) -> &Bytes {
        &self.holder.ticket().key
    }

    /// Publishes another value, without a new election. Fails with [`Error::Fenced`] if the
    /// leadership has ended. If the future is dropped, the value may still be published.
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let value = Bytes::copy_from_slice(value.as_ref());
        if self.holder.rewrite(value).await? { Ok(()) } else { Err(Error::Fenced) }
    }

    /// Whether the leadership is [lost](Leadership::lost), or may be.
    pub fn is_lost(&self) -> bool {
        self.holder.is_lost()
    }

    /// Waits until the leadership is lost, or may be, as [`Lock::lost`](crate::Lock::lost) does.
    pub async fn lost(&self) {
        self.holder.lost().await;
    }

    /// Resigns, and waits until that is done, as [`Lock::unlock`](crate::Lock::unlock) does.
    pub async fn resign(self) -> Result<(), CallError> {
        self.holder.release().await
    }
}

impl AsRef<Ticket> for Leadership {
    fn as_ref(&self) -> &Ticket {
        self.holder.ticket()
    }
}

impl WaitQueue {
    /// Observes the first ticket of this queue: the current one, and then each new one.
    pub fn observe(self) -> Observer {
        Observer { queue: self, last_leader: None, last_ticket: None, watch: None }
    }
}

impl From<KeyValue> for Leader {
    fn from(first: KeyValue) -> Leader {
        Leader { value: first.record.value, token: FencingToken::of_key(first.record.stamp.created) }
    }
}

/// A stream of the leaders of an election, created by [`Client::observe`].
#[derive(Debug)]
#[must_use = "an observer does nothing until `next` is called"]
pub struct Observer {
    queue: WaitQueue,
    /// The hashes of the last leader and of its whole record, so that an observer keeps no value.
    last_leader: Option<u128>,
    last_ticket: Option<u128>,
    /// The changes of the queue since it was last listed.
    watch: Option<Watch>,
}

impl Observer {
    /// Waits until the leader differs from the one returned last, and returns it. Leaders that led
    /// only for a moment may be skipped. This is cancel-safe: nothing is lost if the future is
    /// dropped.
    pub async fn next(&mut self) -> Result<Leader, CallError> {
        let last = self.last_leader;
        loop {
            let leader = Leader::from(self.next_ticket().await?);
            if last != self.last_leader {
                return Ok(leader);
            }
        }
    }

    /// Turns the observer into a [`Stream`](futures::Stream), which ends after an error that isn't
    /// [retryable](CallError::is_retryable).
    pub fn into_stream(self) -> BoxStream<'static, Result<Leader, CallError>> {
        stream::until_error(self, CallError::is_retryable, async |mut observer| {
            (observer.next().await.map(Some), observer)
        })
    }

    /// Like [`Observer::next`], but returns the leader's ticket, and also returns when the ticket
    /// was rewritten with the same value.
    pub async fn next_ticket(&mut self) -> Result<KeyValue, CallError> {
        loop {
            self.wait_for_change().await?;
            if let Some(leader) = self.read_new_ticket().await? {
                return Ok(leader);
            }
        }
    }

    /// The first half of [`Observer::next_ticket`]: waits until the queue must be read again. A
    /// gateway calls the halves separately, to limit how many observers read at once.
    #[doc(hidden)]
    pub async fn wait_for_change(&mut self) -> Result<(), CallError> {
        while let Some(watch) = &mut self.watch {
            let changed = watch.next().await;
            if let Ok(WatchEvent { key, before, after, .. }) = &changed
                && !before.iter().chain(after).any(|record| self.queue.is_ticket(key, record))
            {
                continue;
            }

            // From here on, this method returns immediately until a read has succeeded.
            self.watch = None;
            if let Err(error) = changed
                && !error.needs_new_snapshot()
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// The second half: reads the queue, and returns its first ticket if that has changed.
    #[doc(hidden)]
    pub async fn read_new_ticket(&mut self) -> Result<Option<KeyValue>, CallError> {
        // Boxed, because a gateway keeps this future for each of thousands of observers.
        let (leader, revision) = Box::pin(self.queue.leader()).await?;
        self.watch = Some(self.queue.watch_after(revision));

        let Some(leader) = leader.filter(|leader| self.last_ticket != Some(hash_of(leader))) else {
            return Ok(None);
        };
        self.last_ticket = Some(hash_of(&leader));
        self.last_leader = Some(hash_of(&(&leader.record.value, leader.record.stamp.created)));
        Ok(Some(leader))
    }
}

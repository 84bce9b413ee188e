//! A range of keys, read a part at a time.

use std::collections::VecDeque;

use synod_protocol::command::Operation;
use synod_protocol::message::{Consistency, Found, Keys, Query, Want};
use synod_protocol::{LeaseId, Revision};

use crate::client::Client;
use crate::outcome::{CallError, Failure, Told};
use crate::session::Question;

/// The keys in a range; [`Client::list`] begins one. Everything is as it was at one revision, while
/// others go on writing.
///
/// A learner remembers that revision for some seconds after it was last asked. Whoever pauses for
/// longer between two keys may be told that the revision is too old.
#[derive(Debug)]
pub struct List {
    client: Client,
    look: Query,
    /// Keys that have come and weren't handed out.
    found: VecDeque<Found>,
    /// Whether nothing more is to be asked for.
    is_over: bool,
}

impl Client {
    /// Forgets how keys were before a revision, sooner than it would be forgotten anyway: each
    /// learner keeps as many old revisions as fit its `history_bytes`. Who lists, or watches from,
    /// an older revision is told [`Failure::Compacted`].
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let put = client.put("password", "new").await?;
    /// client.compact(put.value).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn compact(&self, revision: Revision) -> Result<(), CallError> {
        self.operate(Operation::Compact { revision }).await.map(|_| ())
    }
}

impl List {
    pub(crate) fn new(client: Client, keys: Keys) -> List {
        let (consistency, want) = (Consistency::Linearizable, Want::Records);
        let look = Query { id: 0, consistency, revision: None, keys, limit: u64::MAX, want };
        List { client, look, found: VecDeque::new(), is_over: false }
    }

    /// As the keys were at that revision.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let put = client.put("greeting", "hello").await?;
    /// client.put("greeting", "goodbye").await?;
    /// let then = client.list(Keys::one("greeting")).at(put.value).next().await?;
    /// assert!(then.is_some_and(|found| found.record.value == "hello"));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn at(mut self, revision: Revision) -> List {
        self.look.revision = Some(revision);
        self
    }

    /// With [`Consistency::Stale`]: as one learner knows them. May be old, but needs no quorum.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    /// use synod_client::Consistency;
    ///
    /// let known = client.list(Keys::prefix("service/")).with(Consistency::Stale).next().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with(mut self, consistency: Consistency) -> List {
        self.look.consistency = consistency;
        self
    }

    /// At most so many.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let first = client.list(Keys::prefix("queue/")).limit(1).next().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn limit(mut self, limit: u64) -> List {
        self.look.limit = limit;
        self
    }

    /// Without their values.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let mut names = client.list(Keys::prefix("service/")).keys_only();
    /// while let Some(found) = names.next().await? {
    ///     println!("{:?}", found.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn keys_only(mut self) -> List {
        self.look.want = Want::Keys;
        self
    }

    /// Only those that are attached to this lease now, without their values.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// let mut its = client.list(Keys::all()).attached_to(lease.id());
    /// while let Some(found) = its.next().await? {
    ///     println!("{:?}", found.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn attached_to(mut self, lease: LeaseId) -> List {
        self.look.want = Want::Attached(lease);
        self
    }

    /// The revision of all that is told; known after the first key.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let mut list = client.list(Keys::prefix("config/"));
    /// while let Some(found) = list.next().await? {
    ///     println!("{found:?}");
    /// }
    /// // No change is missed between the list and the watch.
    /// if let Some(revision) = list.revision() {
    ///     let next = client.watch(Keys::prefix("config/")).after(revision).next().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn revision(&self) -> Option<Revision> {
        self.look.revision
    }

    /// The next key with its record, or nothing behind the last.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// let mut list = client.list(Keys::range("a", "c"));
    /// while let Some(found) = list.next().await? {
    ///     println!("{:?} = {:?}", found.key, found.record.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<Option<Found>, CallError> {
        while self.found.is_empty() && !self.is_over {
            self.part().await?;
        }
        Ok(self.found.pop_front())
    }

    /// How many there are.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Keys;
    ///
    /// println!("{} services", client.list(Keys::prefix("service/")).count().await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn count(&mut self) -> Result<u64, CallError> {
        self.look.want = Want::Count;
        let mut count = 0;
        while !self.is_over {
            count += self.part().await?;
        }
        Ok(count)
    }

    /// Asks for the next part. Returns how many keys are in it.
    async fn part(&mut self) -> Result<u64, CallError> {
        let part = match self.client.ask(Question::Look(self.look.clone()))?.await {
            Ok(ended) => match ended?.value {
                Told::Part(part) => part,
                _ => return Err(Failure::Closed.into()),
            },
            Err(_) => return Err(Failure::Closed.into()),
        };
        self.is_over = !self.look.go_on(&part);
        self.found.extend(part.found);
        Ok(part.count)
    }
}

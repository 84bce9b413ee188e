//! A counter: a key whose value is a decimal integer, which many clients may change at once by
//! compare-and-swap.

use bytes::Bytes;
use synod_protocol::message::Consistency;

use crate::background::parse_count;
use crate::client::Client;
use crate::recipe_error::RecipeError;

/// An atomic counter in one key, created by [`Client::counter`].
#[derive(Clone, Debug)]
pub struct Counter {
    client: Client,
    key: Bytes,
}

impl Client {
    /// Returns the counter in this key. A key that doesn't exist counts as 0. For a borrowed key,
    /// such as a `&str` that isn't a literal, use
    /// [`Namespace::counter`](crate::Namespace::counter).
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::RecipeError> {
    /// let visits = client.counter("visits");
    /// println!("{} so far", visits.add(1).await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn counter(&self, key: impl Into<Bytes>) -> Counter {
        Counter { client: self.clone(), key: key.into() }
    }
}

impl Counter {
    /// Reads the counter's value. This is cancel-safe.
    pub async fn get(&self) -> Result<i64, RecipeError> {
        let read = self.client.record(self.key.clone(), Consistency::Linearizable).await?.value;
        parse_count(read.record.as_ref()).ok_or(RecipeError::NotANumber)
    }

    /// Adds `delta` atomically, and returns the sum. No concurrent addition is lost. The concurrent
    /// additions of a client and its clones share one write. If other clients keep changing the key
    /// until the deadline, the call fails with [`Failure::Busy`](crate::Failure::Busy).
    ///
    /// The key keeps its lease. Once the lease has ended, the next addition creates the key anew,
    /// without a lease. Below cluster version 5, the key loses a lease with keys that the user may
    /// not write, and a warning is logged.
    ///
    /// If the call ends as [`Unknown`](crate::CallError::Unknown) or its future is dropped, the
    /// addition may have happened, or may still happen, so a retry may count twice. Where that
    /// matters, update the count in the [transaction](Client::transact) that does the counted work.
    ///
    /// # A rate limiter
    ///
    /// A counter would lose its lease in the second window, and never be reset again. So let one
    /// transaction create the key with a lease, and count by the key's version:
    ///
    /// ```
    #[doc = include_str!("counter/rate_limiter.rs")]
    /// ```
    pub async fn add(&self, delta: i64) -> Result<i64, RecipeError> {
        let background = self.client.background();
        let sum = background.additions().add(self.client.driver(), background.runtime(), &self.key, delta);
        sum.await?.ok_or(RecipeError::NotANumber)
    }
}

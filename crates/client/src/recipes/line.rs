//! A line: many wait for the same thing, and the first in it has it.
//!
//! A place in the line is a key with a lease, `NAME/LEASE`, and the revision that made the key is
//! the order. Everybody watches only the place before the own one, so when one goes, one is woken.
//! etcd's clients write the same keys, so both may stand in one line.

use std::time::Duration;

use bytes::Bytes;
use synod_protocol::message::{Consistency, Found, Keys};
use synod_protocol::{LeaseId, Revision};

use super::{RecipeError, may_pass};
use crate::client::Client;
use crate::lease::Lease;
use crate::outcome::CallError;
use crate::txn::{Action, Test, Txn};

/// A line of this name, of which locks and elections are made; [`Client::line`] finds it.
#[derive(Clone, Debug)]
pub struct Line {
    pub(super) client: Client,
    /// What the keys of all places begin with.
    prefix: Bytes,
}

/// A place in a line, for as long as its lease lives.
#[derive(Clone, Debug)]
pub struct Turn {
    line: Line,
    /// The key that is there for as long as the place is.
    pub key: Bytes,
    /// The revision that made it: higher than that of every place that was first before.
    pub made: Revision,
}

/// A place with a lease of its own. It is given up when this is dropped.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) turn: Turn,
    pub(super) lease: Lease,
}

impl Client {
    /// The line of this name. Most programs want [`Client::lock`] or [`Client::elect`]; a line is
    /// for those with leases of their own.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::RecipeError> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// let turn = client.line("reports").enter(lease.id(), "").await?;
    /// turn.first().await?;
    /// println!("alone, for as long as {:?} is there", turn.key);
    /// # Ok(())
    /// # }
    /// ```
    pub fn line(&self, name: impl AsRef<[u8]>) -> Line {
        Line { client: self.clone(), prefix: [name.as_ref(), b"/"].concat().into() }
    }
}

impl Line {
    pub(super) fn keys(&self) -> Keys {
        Keys::prefix(self.prefix.clone())
    }

    /// Whether a key is a place in this line, not in one with a longer name.
    fn has(&self, key: &[u8]) -> bool {
        key.strip_prefix(&self.prefix[..])
            .is_some_and(|lease| !lease.is_empty() && lease.iter().all(u8::is_ascii_hexdigit))
    }

    /// All places in order, and the revision at which it is so.
    pub(super) async fn places(&self) -> Result<(Vec<Found>, Revision), CallError> {
        let mut list = self.client.list(self.keys());
        let mut places = Vec::new();
        while let Some(found) = list.next().await? {
            if self.has(&found.key) {
                places.push(found);
            }
        }
        places.sort_by_key(|found| found.record.stamp.created);
        Ok((places, list.revision().unwrap_or(Revision::ZERO)))
    }

    /// Goes to the end of the line and waits to be the first.
    pub(super) async fn wait(self, value: Bytes, ttl: Duration) -> Result<Held, RecipeError> {
        let lease = self.client.kept_lease(ttl, true).await?;
        let turn = self.enter(lease.id(), value).await?;
        tokio::select! {
            is_first = turn.first() => is_first?,
            () = lease.lost() => return Err(RecipeError::Lost),
        }
        Ok(Held { turn, lease })
    }

    /// The key of this lease's place, whether it has one or not.
    pub fn key(&self, lease: LeaseId) -> Bytes {
        [&self.prefix[..], lease.to_string().as_bytes()].concat().into()
    }

    /// Goes to the end of the line, unless this lease has a place in it.
    pub async fn enter(&self, lease: LeaseId, value: impl Into<Bytes>) -> Result<Turn, CallError> {
        let key = self.key(lease);
        let put = Action::Put { key: key.clone(), value: value.into(), lease: Some(lease) };
        let txn = Txn::new().when(Keys::one(key.clone()), Test::ABSENT).then(put);
        let made = match self.client.txn(txn).await?.value.revision {
            Some(revision) => revision,
            None => {
                let known = self.client.record(key.clone(), Consistency::Linearizable).await?.value;
                known.record.map_or(known.revision, |record| record.stamp.created)
            }
        };
        Ok(Turn { line: self.clone(), key, made })
    }
}

impl Held {
    /// Gives the place up.
    pub(super) async fn leave(self) -> Result<(), CallError> {
        self.lease.revoke().await
    }
}

impl Turn {
    /// Waits to be the first in the line, for as long as it takes.
    pub async fn first(&self) -> Result<(), RecipeError> {
        loop {
            match self.step().await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(RecipeError::Call(error)) if may_pass(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether it is the first in the line at this moment.
    pub async fn is_first(&self) -> Result<bool, CallError> {
        Ok(self.line.places().await?.0.first().is_some_and(|first| first.key == self.key))
    }

    /// Waits until the cluster tells that this place is gone. A client that is cut off hears
    /// nothing: wait for [`Lease::lost`] too.
    pub async fn gone(&self) -> Result<(), CallError> {
        let client = &self.line.client;
        loop {
            let deleted = async {
                let known = client.record(self.key.clone(), Consistency::Linearizable).await?.value;
                let mut watch = client.watch(Keys::one(self.key.clone())).after(known.revision);
                while known.record.is_some() && watch.next().await?.after.is_some() {}
                Ok(())
            };
            match deleted.await {
                Err(error) if may_pass(&error) => {}
                ended => return ended,
            }
        }
    }

    /// Waits until the place before this one is gone. Returns whether there was none.
    async fn step(&self) -> Result<bool, RecipeError> {
        let (places, revision) = self.line.places().await?;
        let own = places.iter().position(|found| found.key == self.key).ok_or(RecipeError::Lost)?;
        let Some(before) = own.checked_sub(1).map(|before| &places[before]) else { return Ok(true) };
        let mut watch = self.line.client.watch(Keys::one(before.key.clone())).after(revision);
        while watch.next().await?.after.is_some() {}
        Ok(false)
    }
}

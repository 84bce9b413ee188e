//! The key-value methods of `Client`: put, get, delete, transactions and compaction. They
//! correspond to etcd's KV service, except that ranges are read through `list`.

use std::time::Duration;

use bytes::Bytes;
use synod_protocol::Receipt;
use synod_protocol::Revision;
use synod_protocol::command::{Operation, Outcome};
use synod_protocol::message::Consistency;
use synod_protocol::txn::Txn;
use tokio::sync::oneshot;

use crate::client::Client;
use crate::outcome::{At, CallError, CallResult, Committed, Failure, ReadResult, Response};

impl Client {
    /// Sets `key` to `value`, and returns the revision of this put. If the key has a lease, it is
    /// detached from that lease.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let put = client.put("greeting", "hello").await?;
    /// println!("set by revision {}", put.value);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<At<Revision>, CallError> {
        // Submit the write before the first `await`. This keeps the future small, because it has to
        // store only the reply's receiver.
        let reply = self.driver().submit_write(Operation::Put { key: key.into(), value: value.into() })?;
        let At { value: Response::Outcome(Outcome::Put { revision }), slot } =
            reply.await.unwrap_or(Err(CallError::Unknown))?
        else {
            return Err(CallError::Unknown);
        };
        Ok(At { value: revision, slot })
    }

    /// Deletes `key`. Returns the revision of this delete, or `None` if the key didn't exist.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// match client.delete("greeting").await?.value {
    ///     Some(revision) => println!("removed by revision {revision}"),
    ///     None => println!("it wasn't there"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<At<Option<Revision>>, CallError> {
        let delete = Operation::Delete { key: key.into() };
        let At { value: Outcome::Deleted { revision }, slot } = self.driver().write(delete).await? else {
            return Err(CallError::Unknown);
        };
        Ok(At { value: revision, slot })
    }

    /// Reads the value of `key`. The read is linearizable: it sees every write that was
    /// acknowledged before this call began.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// match client.get("greeting").await?.value {
    ///     Some(value) => println!("{} bytes", value.len()),
    ///     None => println!("it isn't there"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<At<Option<Bytes>>, CallError> {
        let reply = self.driver().submit_read(key.into(), Consistency::Linearizable)?;
        read_result(reply.await).map(value_of)
    }

    /// Reads the value of `key` from one learner's state, without a quorum, so the value may be
    /// stale. The slot in the result is the last one that this learner had applied.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let found = client.get_stale("greeting").await?;
    /// println!("{:?} as of slot {}", found.value, found.slot);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_stale(&self, key: impl Into<Bytes>) -> Result<At<Option<Bytes>>, CallError> {
        self.record(key, Consistency::Stale).await.map(value_of)
    }

    /// Reads the value of `key` together with its metadata: its revisions, version and lease.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Consistency;
    ///
    /// let read = client.record("greeting", Consistency::Linearizable).await?.value;
    /// if let Some(record) = read.record {
    ///     println!("set {} times, last by {}", record.stamp.version, record.stamp.modified);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn record(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<At<ReadResult>, CallError> {
        let reply = self.driver().submit_read(key.into(), consistency)?;
        read_result(reply.await)
    }

    /// Runs a transaction atomically. If all its conditions are true, its `then` steps run, and
    /// otherwise its `otherwise` steps. In the result, `held` corresponds to etcd's `succeeded`.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::{KeyRange, txn::{Action, Predicate, Txn}};
    ///
    /// let put = Action::put("leader", "me");
    /// let first = Txn::new().when(KeyRange::one("leader"), Predicate::ABSENT).then(put);
    /// println!("am I the leader? {}", client.txn(first).await?.value.held);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn txn(&self, txn: Txn) -> Result<At<Committed>, CallError> {
        match self
            .driver()
            .submit_write(Operation::Txn { body: txn.encode() })?
            .await
            .unwrap_or(Err(CallError::Unknown))?
        {
            At { value: Response::Committed(value), slot } => Ok(At { value, slot }),
            _ => Err(CallError::Unknown),
        }
    }

    /// Extends the deadline of transactions that delete very many keys. Such a transaction commits
    /// immediately, but its results include the number of deleted keys, which learners need time to
    /// count. After this call, this client and all its clones wait for the results for up to
    /// `longer` beyond their deadline.
    ///
    /// ```no_run
    /// # fn example(client: synod_client::Client) {
    /// client.wait_for_counts(std::time::Duration::from_secs(600));
    /// # }
    /// ```
    pub fn wait_for_counts(&self, longer: Duration) {
        self.driver().wait_for_counts(longer);
    }

    /// Discards the history before `revision`. Listing or watching from an older revision then
    /// fails with [`Failure::Compacted`]. Without explicit compaction, a learner by default keeps
    /// ten minutes of history, and older changes while the history is smaller than 128 MiB. If
    /// `history_bytes` is set, it keeps up to that many bytes instead. A user needs the role
    /// `root`.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let put = client.put("password", "new").await?;
    /// client.compact(put.value).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn compact(&self, revision: Revision) -> Result<(), CallError> {
        // Below cluster version 7, the state machine lets every writer compact. So first make a
        // read that is denied without the role `root`.
        if revision > Revision::ZERO {
            self.roster_number().await?;
        }
        self.driver().write(Operation::Compact { revision }).await.map(|_| ())
    }

    /// Sends a write that is neither a put nor a transaction. Returns its outcome, and its
    /// *receipt*: the extra details that a gateway needs for an etcd response.
    ///
    /// A client gets receipts only if it was created by `Client::acting_for` with a user, who may
    /// be anonymous. There is also no receipt if the learner runs release 0.1.1, or if it installed
    /// a snapshot instead of applying the write's slot.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let revision = client.put("greeting", "hello").await?.value;
    /// let compact = synod_protocol::command::Operation::Compact { revision };
    /// let (_, receipt) = client.write_with_receipt(compact).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn write_with_receipt(
        &self,
        operation: Operation<Bytes>,
    ) -> Result<(Outcome, Option<Receipt>), CallError> {
        self.driver().write_with_receipt(operation).await
    }
}

#[inline]
fn read_result(reply: Result<CallResult, oneshot::error::RecvError>) -> Result<At<ReadResult>, CallError> {
    match reply {
        Ok(Ok(At { value: Response::Known(value), slot })) => Ok(At { value, slot }),
        Ok(Err(error)) => Err(error),
        Ok(Ok(_)) | Err(_) => Err(Failure::Closed.into()),
    }
}

#[inline]
fn value_of(read: At<ReadResult>) -> At<Option<Bytes>> {
    At { value: read.value.record.map(|record| record.value), slot: read.slot }
}

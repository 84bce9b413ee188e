//! Example of a rate limiter with fixed windows.

use std::time::Duration;

use synod_client::txn::{Action, Comparison, Predicate, Txn};
use synod_client::{CallError, Client, Consistency, KeyRange};

/// Admits two requests in each window of ten seconds. The key's version counts the requests, and
/// the key's lease ends the window by deleting the key.
pub(crate) async fn admit(client: &Client, key: &'static str) -> Result<bool, CallError> {
    loop {
        let found = client.record(key, Consistency::Linearizable).await?.value.record;
        let (seen, lease) = match found {
            Some(record) if record.stamp.version >= 2 => return Ok(false),
            Some(record) => (record.stamp.modified, record.lease),
            None => (Default::default(), Some(client.grant(Duration::from_secs(10)).await?)),
        };
        let count = Txn::new()
            .when(KeyRange::one(key), Predicate::Modified(Comparison::Equal, seen))
            .then(Action::Put { key: key.into(), value: "".into(), lease });
        if client.txn(count).await?.value.held {
            return Ok(true);
        }
    }
}

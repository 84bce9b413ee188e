//! The guard before work: who asks, and how much, is checked before a large request is decoded.
//!
//! The cluster decides about each key later. Here only those are kept out who may do nothing.

use std::time::{Duration, Instant};

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use synod_client::txn::{DEEPEST, MOST_LATER};
use synod_client::{CallError, Failure, Keys};

use crate::Gateway;
use crate::failed::Failed;
use crate::login::lock;

/// Requests of more bytes are worth a question to the cluster.
pub(crate) const LARGE_BYTES: usize = 16 << 10;
/// How long its answer counts, if it was yes.
const TRUST: Duration = Duration::from_secs(10);
/// Bytes of memory that a condition or operation takes while its transaction is under way.
const ENTRY_BYTES: usize = 1 << 10;

impl Gateway {
    /// Refuses a caller that has no right to any key.
    pub(crate) async fn check_caller(&self) -> Result<(), Failed> {
        if lock(&self.share.trusted).is_some_and(|since| since.elapsed() < TRUST) {
            return Ok(());
        }
        let verdict = async {
            // A user whose roles have no grant may do everything, or nothing.
            if self.client.rights().await?.roles.values().all(|grants| grants.is_empty()) {
                self.client.list(Keys::all()).limit(0).next().await?;
            }
            Ok(())
        };
        match verdict.await {
            Err(CallError::Failed(Failure::Refused(refusal))) => return Err(refusal.into()),
            // The call itself will tell any other trouble.
            Ok(()) | Err(_) => *lock(&self.share.trusted) = Some(Instant::now()),
        }
        Ok(())
    }
}

/// Bytes of memory that an encoded transaction will take. Refuses one that no cluster takes.
pub(crate) fn measure_txn(txn: &[u8]) -> Result<usize, Failed> {
    let mut entries = 0;
    let fits = count(txn, DEEPEST, &mut entries);
    if fits { Ok(entries * ENTRY_BYTES) } else { Err(Failed::invalid("too many operations in txn request")) }
}

/// Fields 2 and 3 of a transaction are operations, and field 4 of those is a transaction.
fn count(txn: &[u8], depth: u8, entries: &mut usize) -> bool {
    fields(txn).all(|(number, entry)| {
        *entries += 1;
        let mut inner = fields(entry).filter(|(kind, _)| matches!((number, kind), (2 | 3, 4)));
        *entries <= 2 * MOST_LATER && inner.all(|(_, txn)| depth > 0 && count(txn, depth - 1, entries))
    })
}

/// The fields of a message that have a length, up to the first mistake: decoding ends there too.
fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let (number, kind) = decode_key(&mut rest).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                return Some((number, rest.split_off(..length)?));
            }
            skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
        }
        None
    })
}

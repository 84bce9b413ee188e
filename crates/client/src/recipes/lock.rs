//! A distributed lock with fencing tokens: the first ticket of a wait queue holds it.

use std::time::Duration;

use bytes::Bytes;

use super::FencingToken;
use super::wait_queue::{Holder, Ticket};
use crate::client::Client;
use crate::outcome::CallError;
use crate::recipe_error::RecipeError;

/// A held lock, returned by [`Client::lock`]. Dropping it releases the lock.
///
/// **What it guarantees.** Waiters get the lock in the order of their arrival. If the holder dies
/// or is partitioned, its lease expires after its time to live, and not before. Then the next
/// waiter gets the lock.
///
/// **What no lock can guarantee.** A holder that was paused, by its machine or a debugger, may go
/// on for a moment without knowing that its lease has expired, while the next waiter holds the
/// lock. So send the fencing [`token`](Lock::token) with each request to the protected resource,
/// and make that resource refuse a token below the highest that it has seen. For keys in the
/// cluster itself, use [`Transaction::fence`](crate::Transaction::fence).
///
/// The compiler warns of a lock that is dropped at once, but not after `let _ =`:
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # async fn example(client: synod_client::Client) -> Result<(), synod_client::RecipeError> {
/// client.lock("reports", std::time::Duration::from_secs(10)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping a lock releases it: bind it, as in `let _lock = ..`"]
pub struct Lock {
    holder: Holder,
}

impl Client {
    /// Waits for the lock of this name, without a deadline. The lock has a lease with this time to
    /// live, but at least a second, which is renewed in the background. If an outage keeps the
    /// lease from being renewed in time, the wait ends with [`RecipeError::Lost`]. Dropping the
    /// future leaves the queue.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::RecipeError> {
    /// let lock = client.lock("reports", std::time::Duration::from_secs(10)).await?;
    /// println!("alone, with token {}", lock.token());
    /// lock.unlock().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock, RecipeError> {
        let holder = self.wait_queue(name).hold(Bytes::new(), ttl).await?;
        Ok(Lock { holder })
    }

    /// Takes the lock of this name if nobody holds it or waits for it, and returns `None`
    /// otherwise. The deadline applies to each of its few calls. If the future is dropped, nothing
    /// is held. Bind the lock: after `.is_some()` it is released already, without a warning.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::RecipeError> {
    /// match client.try_lock("reports", std::time::Duration::from_secs(10)).await? {
    ///     Some(lock) => println!("alone, with token {}", lock.token()),
    ///     None => println!("another process writes the report"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn try_lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lock>, RecipeError> {
        Ok(self.wait_queue(name).try_hold(ttl).await?.map(|holder| Lock { holder }))
    }
}

impl Lock {
    /// The fencing token, which is higher than that of every earlier holder.
    pub fn token(&self) -> FencingToken {
        self.holder.ticket().token()
    }

    /// The key that exists for as long as the lock is held.
    pub fn key(&self) -> &Bytes {
        &self.holder.ticket().key
    }

    /// Waits until the lock is lost, or may be: its key was deleted or overwritten, its lease was
    /// revoked or not renewed in time, or the client was closed. Another client may hold the lock
    /// then. This is cancel-safe, and returns in time even while the client's runtime is blocked.
    pub async fn lost(&self) {
        self.holder.lost().await;
    }

    /// Whether the lock is [lost](Lock::lost), or may be. A lost lock stays lost.
    pub fn is_lost(&self) -> bool {
        self.holder.is_lost()
    }

    /// Releases the lock, and waits until that is done. After an error, or if the future is
    /// dropped, the client keeps trying in the background.
    pub async fn unlock(self) -> Result<(), CallError> {
        self.holder.release().await
    }
}

impl AsRef<Ticket> for Lock {
    fn as_ref(&self) -> &Ticket {
        self.holder.ticket()
    }
}

//! Hashes and verifies passwords on blocking threads.
//!
//! A password is stored as an Argon2 hash. A request may contain a bcrypt hash instead of the
//! password, and that hash is stored unchanged.

use std::ops::RangeInclusive;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use synod_client::Password;
use synod_client::rights::Secret;
use synod_link::host;
use tokio::sync::Semaphore;

use crate::error::EtcdError;

/// Limits how many hashes are computed at once, because each takes 19 MiB of memory.
static HASHING: Semaphore = Semaphore::const_new(2);
/// The accepted bcrypt costs. At cost 14, a login takes about a second, and each further step would
/// double that time.
const COSTS: RangeInclusive<u32> = 4..=14;

/// Computes the Argon2 hash to store for a password.
pub(crate) async fn hash(password: String) -> Result<Secret, EtcdError> {
    run_blocking(|| Password::new(password).hash()).await
}

/// Whether `stored` is the hash of this password. A hash is computed even if `stored` is `None`, so
/// that the timing doesn't reveal which users exist.
pub(crate) async fn verify(password: String, stored: Option<Secret>) -> Result<bool, EtcdError> {
    run_blocking(move || match stored {
        Some(stored) if is_bcrypt(&stored) => bcrypt::verify(password, &stored.0).unwrap_or(false),
        stored => Password::new(password).verify(stored.as_ref()),
    })
    .await
}

/// Decodes and validates a request's `hashedPassword` field. Returns the hash to store.
pub(crate) fn from_hashed(base64: &str) -> Result<Secret, EtcdError> {
    let text = BASE64_STANDARD.decode(base64).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    text.map(Secret).filter(is_bcrypt).ok_or_else(|| {
        let (min, max) = COSTS.into_inner();
        EtcdError::invalid(&format!("hashedPassword must be a bcrypt hash of cost {min} to {max}, in base64"))
    })
}

/// Whether this is a well-formed bcrypt hash with an accepted cost.
pub(crate) fn is_bcrypt(Secret(hash): &Secret) -> bool {
    hash.is_ascii() && hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| COSTS.contains(&parts.get_cost()))
}

/// Runs a hash computation on a blocking thread, within the concurrency limit of [`HASHING`].
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, EtcdError> {
    if host::is_virtual() {
        // Tests with a simulated clock hash inline, without a permit. Tests on other threads share
        // the semaphore, and the simulated clock would jump ahead while this task waited for them.
        return Ok(work());
    }

    let permit = HASHING.acquire().await;
    let task = host::spawn_blocking(move || {
        // The work continues if the request is cancelled, so the blocking thread holds the permit.
        let _permit = permit;
        work()
    });
    task.await.map_err(|_| EtcdError::internal("the task that hashes passwords panicked"))
}

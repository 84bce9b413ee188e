//! Passwords: the requests that set them, and their hashes, which are computed on other threads.
//!
//! A password is stored as an Argon2 hash. A request may bring a bcrypt hash instead, which is
//! stored as it is.

use std::ops::RangeInclusive;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use synod_client::Password;
use synod_client::rights::Secret;
use synod_link::host;
use tokio::sync::Semaphore;

use crate::api::authpb::UserAddOptions;
use crate::error::EtcdError;

/// Limits concurrent hashing: each hash takes 19 MiB.
static HASHING: Semaphore = Semaphore::const_new(2);
/// Costs of bcrypt that are accepted. At 14 a login takes about a second; each step doubles that.
const COSTS: RangeInclusive<u32> = 4..=14;

/// All of `AuthUserAddRequest`. The public type lacks the last field: see `build.rs`.
#[derive(Message)]
pub(crate) struct UserAdd {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) password: String,
    #[prost(message, optional, tag = "3")]
    pub(crate) options: Option<UserAddOptions>,
    #[prost(string, tag = "4")]
    pub(crate) hashed_password: String,
}

/// All of `AuthUserChangePasswordRequest`, for the same reason.
#[derive(Message)]
pub(crate) struct UserChangePassword {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) password: String,
    #[prost(string, tag = "3")]
    pub(crate) hashed_password: String,
}

/// The hash to store for a password.
pub(crate) async fn hash(password: String) -> Result<Secret, EtcdError> {
    run_blocking(|| Password::new(password).hash()).await
}

/// Whether `stored` is the hash of this password. It takes time even if nothing is stored.
pub(crate) async fn verify(password: String, stored: Option<Secret>) -> Result<bool, EtcdError> {
    run_blocking(move || match stored {
        Some(stored) if is_bcrypt(&stored) => bcrypt::verify(password, &stored.0).unwrap_or(false),
        stored => Password::new(password).verify(stored.as_ref()),
    })
    .await
}

/// The hash to store for a request's `hashedPassword`.
pub(crate) fn from_hashed(base64: &str) -> Result<Secret, EtcdError> {
    let text = BASE64_STANDARD.decode(base64).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    text.map(Secret).filter(is_bcrypt).ok_or_else(|| {
        let (min, max) = COSTS.into_inner();
        EtcdError::invalid(&format!("hashedPassword must be a bcrypt hash of cost {min} to {max}, in base64"))
    })
}

pub(crate) fn is_bcrypt(Secret(hash): &Secret) -> bool {
    hash.is_ascii() && hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| COSTS.contains(&parts.get_cost()))
}

/// Runs a hash on a blocking thread, within the limit of [`HASHING`].
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, EtcdError> {
    if host::is_virtual() {
        // Waiting for the tests on other threads would let the paused clock run on.
        return Ok(work());
    }
    let permit = HASHING.acquire().await;
    let task = host::spawn_blocking(move || {
        // The work continues if the call is cancelled, so the thread holds the permit.
        let _permit = permit;
        work()
    });
    task.await.map_err(|_| EtcdError::internal("hashing a password has panicked"))
}

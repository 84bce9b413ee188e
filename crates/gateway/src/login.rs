//! Logins: a client shows a password once, and then what it got for it with each call.
//!
//! That text names the user, and is sealed with a secret that all gateways know: so each of them
//! believes what another one gave, also after a start. It counts for `--auth-token-ttl`, and for as
//! long as it is used. The cluster itself ends it when the password changes.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use synod_client::rights::{Actor, Rights, Secret};
use synod_client::{Client, Password};
use synod_protocol::cap::Cap;
use tokio::sync::Semaphore;

use crate::failed::Failed;
use crate::guesses::Guesses;
use crate::snapshot::EtcdHashes;

/// Logins whose last use is remembered before those that are over are looked for.
const REMEMBERED: Cap<usize> = Cap::part(1_024, 1..=2);
/// Passwords that are hashed at once: each takes 19 MiB.
static HASHING: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(2));

/// What all threads of a gateway know about logins.
#[derive(Debug, Default)]
pub(crate) struct Logins {
    pub(crate) for_etcd: EtcdHashes,
    pub(crate) guesses: Guesses,
    seal: Mutex<Option<Secret>>,
    /// When each login was used last.
    used: Mutex<HashMap<String, Instant>>,
}

pub(crate) fn lock<T>(what: &Mutex<T>) -> MutexGuard<'_, T> {
    what.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Does slow work with a password on another thread.
pub(crate) async fn with_password<T: Send + 'static>(
    password: String,
    work: impl FnOnce(Password) -> T + Send + 'static,
) -> Result<T, Failed> {
    let turn = HASHING.acquire().await.map_err(|_| Failed::lost())?;
    let done = tokio::task::spawn_blocking(move || {
        // The work goes on if its caller leaves.
        let _turn = turn;
        work(Password::new(password))
    })
    .await;
    done.map_err(|_| Failed::lost())
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn sealed(text: &str, seal: &Secret) -> Hmac<Sha256> {
    let mac = Hmac::new_from_slice(seal.0.as_bytes()).expect("any length will do");
    mac.chain_update(text)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    pairs.iter().map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()).collect()
}

/// What a client gets that has shown its password.
pub(crate) fn give(user: &str, since: u64, seal: &Secret) -> String {
    let text = format!("{}.{since}.{}", hex(user.as_bytes()), now());
    let mac = sealed(&text, seal).finalize().into_bytes();
    format!("{text}.{}", hex(&mac))
}

/// Whom such a text names, and when it was given, if the seal is right.
fn read(token: &str, seal: &Secret) -> Option<(Actor, u64)> {
    let (text, mac) = token.rsplit_once('.')?;
    sealed(text, seal).verify_slice(&from_hex(mac)?).ok()?;
    let mut parts = text.split('.');
    let user = String::from_utf8(from_hex(parts.next()?)?).ok()?;
    let (since, given) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    Some((Actor::Login { user, since: Some(since) }, given))
}

impl Logins {
    /// For whom a client acts that shows this. Nothing if nobody has to log in. A login
    /// ends when it isn't used for `ttl_s` seconds.
    pub(crate) async fn actor(&self, token: &str, ttl_s: u64, own: &Client) -> Result<Option<Actor>, Failed> {
        let known = lock(&self.seal).clone();
        let read = match known.and_then(|seal| read(token, &seal)) {
            Some(read) => read,
            None => {
                let Rights { login, seal, .. } = own.rights().await?;
                let Some(seal) = seal.filter(|_| login) else { return Ok(None) };
                let read = read(token, &seal);
                *lock(&self.seal) = Some(seal);
                read.ok_or_else(Failed::bad_token)?
            }
        };
        let (actor, given) = read;
        if self.is_fresh(token, given, ttl_s) { Ok(Some(actor)) } else { Err(Failed::bad_token()) }
    }

    fn is_fresh(&self, token: &str, given: u64, ttl_s: u64) -> bool {
        let (mut used, is_recent) = (lock(&self.used), |last: &Instant| last.elapsed().as_secs() < ttl_s);
        if let Some(last) = used.get_mut(token).filter(|last| is_recent(last)) {
            *last = Instant::now();
            return true;
        }
        // The clocks of two gateways may differ a little.
        let is_fresh = now().abs_diff(given) <= ttl_s;
        if is_fresh {
            if used.len() >= REMEMBERED.get() {
                used.retain(|_, last| is_recent(last));
            }
            used.insert(token.into(), Instant::now());
        }
        is_fresh
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i14_logins_that_are_over_are_forgotten() {
        let logins = Logins::default();
        let long_ago = Instant::now() - std::time::Duration::from_secs(400);
        lock(&logins.used).extend((0..REMEMBERED.get()).map(|token| (token.to_string(), long_ago)));
        lock(&logins.used).insert("in use".into(), Instant::now());
        assert!(logins.is_fresh("new", now(), 300));
        assert_eq!(lock(&logins.used).len(), 2);
    }

    #[test]
    fn a_login_names_its_user_and_no_letter_of_it_can_be_changed() {
        let (seal, other) = (Secret("seal".into()), Secret("other".into()));
        let token = give("ann.\u{e9} 1", 7, &seal);
        let actor = Actor::Login { user: "ann.\u{e9} 1".into(), since: Some(7) };
        assert_eq!(read(&token, &seal).map(|(actor, _)| actor), Some(actor));
        assert_eq!(read(&token, &other), None, "sealed with another secret");
        for at in 0..token.len() {
            let mut changed = token.clone().into_bytes();
            changed[at] = if changed[at] == b'1' { b'2' } else { b'1' };
            assert_eq!(read(std::str::from_utf8(&changed).unwrap(), &seal), None, "letter {at}");
        }
        for nonsense in ["", ".", "...", "abc", "x.y.z", "61.7.8"] {
            assert_eq!(read(nonsense, &seal), None, "{nonsense:?}");
        }
    }

    #[test]
    fn an_old_login_counts_only_where_it_was_used_lately() {
        let logins = Logins::default();
        assert!(!logins.is_fresh("old", now() - 1_000, 300) && logins.is_fresh("new", now(), 300));
        assert!(logins.is_fresh("new", now() - 1_000, 300), "it was used a moment ago");
        assert!(!logins.is_fresh("new", now() - 1, 0) && logins.is_fresh("old", now() - 1_000, 2_000));
    }
}

//! Password authentication at the gateway: a client logs in once, and then sends a token with each
//! request.
//!
//! [`identity`] determines which user a request comes from, [`token`] defines the format and
//! signature of tokens, and [`password`] hashes and verifies passwords. This file holds the
//! authentication state that all threads share, and expires tokens according to the
//! [`TokenPolicy`].

pub(crate) mod bcrypt_cache;
pub(crate) mod identity;
pub(crate) mod password;
pub(crate) mod token;

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use synod_protocol::metamorphic::Cap;
use tokio::time::Instant;

use crate::authentication::bcrypt_cache::BcryptCache;
use crate::authentication::token::Lifetime;
use crate::limits::login_rate_limit::LoginRateLimiter;
use crate::membership::signing_keys::SigningKey;
use crate::origin::DenialLog;
use crate::util::unix_seconds;

/// Once this many tokens are tracked, the expired tokens are pruned before another is added.
const PRUNE_THRESHOLD: Cap<usize> = Cap::size(1_024, 1..=2);

/// How tokens expire and whether this gateway issues them, as set by etcd's `--auth-token` flag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TokenPolicy {
    /// `simple`: each use restarts a token's time to live.
    #[default]
    Sliding,
    /// `jwt`: a token's time to live counts from the login, and using the token doesn't extend it.
    Fixed,
    /// `jwt` with only a public key: this gateway accepts tokens, but issues none. Tokens expire as
    /// with `Fixed`.
    VerifyOnly,
}

/// How a gateway issues and accepts tokens.
#[derive(Default)]
pub struct TokenConfig {
    /// When tokens expire, and whether the gateway issues any.
    pub policy: TokenPolicy,
    /// The signing key derived from the key file in `--auth-token jwt`. Tokens signed with this key
    /// survive a restart of all members at once. Other signing keys exist only in memory, and are
    /// lost then.
    pub lasting_key: Option<SigningKey>,
}

/// The authentication state that all threads of a gateway share.
#[derive(Debug, Default)]
pub(crate) struct Logins {
    policy: TokenPolicy,
    bcrypt_cache: BcryptCache,
    rate_limiter: LoginRateLimiter,
    denials: Arc<DenialLog>,
    /// When each token was last used at this gateway.
    last_used: Mutex<HashMap<String, Instant>>,
}

impl Logins {
    pub(crate) fn new(policy: TokenPolicy) -> Logins {
        Logins { policy, ..Logins::default() }
    }

    pub(crate) fn policy(&self) -> TokenPolicy {
        self.policy
    }

    pub(crate) fn bcrypt_cache(&self) -> &BcryptCache {
        &self.bcrypt_cache
    }

    pub(crate) fn rate_limiter(&self) -> &LoginRateLimiter {
        &self.rate_limiter
    }

    pub(crate) fn denials(&self) -> &Arc<DenialLog> {
        &self.denials
    }

    /// Whether a token has passed its fixed expiry time. That time is `lifetime.end` if the token
    /// has one, and otherwise `ttl_s` seconds after the login. Under the `Sliding` policy, a token
    /// without `lifetime.end` has no fixed expiry time.
    fn is_past_fixed_end(&self, lifetime: Lifetime, ttl_s: u64) -> bool {
        match lifetime.end {
            Some(end) => unix_seconds() >= end,
            None => self.policy != TokenPolicy::Sliding && unix_seconds().abs_diff(lifetime.issued) >= ttl_s,
        }
    }

    /// Whether a token is within its time to live at this gateway. If so, records this use.
    fn is_fresh(&self, token: &str, lifetime: Lifetime, ttl_s: u64) -> bool {
        if lifetime.end.is_some() || self.policy != TokenPolicy::Sliding {
            return !self.is_past_fixed_end(lifetime, ttl_s);
        }

        let (mut last_used, is_recent) =
            (self.last_used.lock(), |last: &Instant| last.elapsed().as_secs() < ttl_s);
        if let Some(last) = last_used.get_mut(token).filter(|last| is_recent(last)) {
            *last = Instant::now();
            return true;
        }

        // The token has no recent use at this gateway, so its time to live counts from the login.
        // Use the absolute difference, because the token may come from a gateway whose clock is
        // slightly ahead.
        let is_fresh = unix_seconds().abs_diff(lifetime.issued) <= ttl_s;
        if is_fresh {
            if last_used.len() >= PRUNE_THRESHOLD.get() {
                last_used.retain(|_, last| is_recent(last));
            }
            last_used.insert(token.into(), Instant::now());
        }
        is_fresh
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aged(seconds: u64) -> Lifetime {
        Lifetime { issued: unix_seconds() - seconds, end: None }
    }

    #[test]
    fn a7_the_end_in_a_token_overrides_the_gateways_ttl() {
        let ending = |end| Lifetime { end: Some(end), ..aged(1_000) };
        for policy in [TokenPolicy::Sliding, TokenPolicy::Fixed, TokenPolicy::VerifyOnly] {
            let logins = Logins::new(policy);
            assert!(logins.is_fresh("a", ending(u64::MAX), 300));
            assert!(!logins.is_fresh("a", ending(unix_seconds()), 9_000), "A7: it outlives its end");
            assert!(!logins.is_fresh("b", aged(1_000), 300) && logins.is_fresh("b", aged(1_000), 9_000));
        }
    }

    #[test]
    fn i14_expired_tokens_are_pruned() {
        let logins = Logins::default();
        let long_ago = Instant::now() - std::time::Duration::from_secs(400);
        logins.last_used.lock().extend((0..PRUNE_THRESHOLD.get()).map(|token| (token.to_string(), long_ago)));
        logins.last_used.lock().insert("in use".into(), Instant::now());
        assert!(logins.is_fresh("new", aged(0), 300));
        assert_eq!(logins.last_used.lock().len(), 2);
    }

    #[test]
    fn an_old_token_is_valid_only_where_it_was_used_recently() {
        let logins = Logins::default();
        assert!(!logins.is_fresh("old", aged(1_000), 300) && logins.is_fresh("new", aged(0), 300));
        assert!(logins.is_fresh("new", aged(1_000), 300), "it was used a moment ago");
        assert!(!logins.is_fresh("new", aged(1), 0) && logins.is_fresh("old", aged(1_000), 2_000));
    }
}

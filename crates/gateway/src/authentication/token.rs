//! Issues, parses and verifies authentication tokens.
//!
//! A token has the form `USER.SINCE.ISSUED.SIGNATURE.MAC`. The last two parts are HMAC-SHA256
//! values. The first three parts are the token's *claims*:
//!
//! - `USER` is the user name in hex.
//! - `SINCE` identifies the user's current password. The cluster numbers the changes to its users,
//!   and this is the number of the change that created the user or last set the password.
//! - `ISSUED` is the time of the login.
//!
//! The signature is made with a [signing key](crate::membership::signing_keys). No backup contains
//! that key, so a backup isn't enough to forge a signature. Besides the claims, the signature
//! covers three random values: the cluster ID, the user's salted password hash, and the *seal*,
//! which is a secret that the cluster stores with its users. A token is therefore invalid in any
//! other cluster and for any other password, even if `SINCE` happens to match.
//!
//! The MAC covers all the text before it, and uses the seal as its key. A token with a fixed expiry
//! time has `ISSUED-END` in place of `ISSUED`.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use synod_client::rights::{Rights, Secret};
use synod_protocol::ClusterId;

use crate::membership::signing_keys::SigningKey;
use crate::util::unix_seconds;

/// The times in a token, in seconds since 1970.
#[derive(Clone, Copy)]
pub(super) struct Lifetime {
    pub(super) issued: u64,
    /// The fixed expiry time. If it is `None`, each gateway applies its own time to live.
    pub(super) end: Option<u64>,
}

impl Lifetime {
    fn parse(text: &str) -> Option<Lifetime> {
        let (issued, end) = match text.split_once('-') {
            Some((issued, end)) => (issued, Some(end.parse().ok()?)),
            None => (text, None),
        };
        Some(Lifetime { issued: issued.parse().ok()?, end })
    }
}

/// A token that has passed all checks except that of its signature. Its MAC is valid, and its user
/// hasn't been recreated or given a new password since the token was issued.
pub(super) struct Token<'a> {
    pub(super) user: String,
    /// The number of the change that created the user or set the password. The cluster checks this
    /// number for each request.
    pub(super) since: u64,
    pub(super) lifetime: Lifetime,
    /// The `USER.SINCE.ISSUED` part of the token.
    claims: &'a str,
    signature: Vec<u8>,
    /// The seal and the password hash.
    secrets: [&'a Secret; 2],
}

/// Issues a token for an authenticated user. With `fixed_ttl_s`, the token carries its expiry time.
/// Returns `None` for a user without a password.
pub(crate) fn issue(
    user: &str,
    rights: &Rights,
    cluster: ClusterId,
    key: &SigningKey,
    fixed_ttl_s: Option<u64>,
) -> Option<String> {
    let (account, seal) = (rights.users.get(user)?, rights.seal.as_ref()?);
    let issued = unix_seconds();
    let end = fixed_ttl_s.map(|ttl_s| format!("-{}", issued.saturating_add(ttl_s))).unwrap_or_default();
    let claims = format!("{}.{}.{issued}{end}", hex(user.as_bytes()), account.since);
    let signature = signature(&claims, [seal, account.password.as_ref()?], cluster, key);
    let text = format!("{claims}.{}", hex(&signature.finalize().into_bytes()));
    let mac = hmac(seal.0.as_bytes()).chain_update(&text).finalize().into_bytes();
    Some(format!("{text}.{}", hex(&mac)))
}

impl<'a> Token<'a> {
    /// Returns the user name in a token, without verifying the token.
    pub(super) fn claimed_user(token: &str) -> Option<String> {
        String::from_utf8(from_hex(token.split_once('.')?.0)?).ok()
    }

    /// Parses a token, and verifies everything but its signature.
    pub(super) fn parse(token: &'a str, rights: &'a Rights) -> Option<Token<'a>> {
        let ((text, mac), seal) = (token.rsplit_once('.')?, rights.seal.as_ref()?);
        hmac(seal.0.as_bytes()).chain_update(text).verify_slice(&from_hex(mac)?).ok()?;

        let (claims, signature) = text.rsplit_once('.')?;
        let signature = from_hex(signature)?;

        let user = Token::claimed_user(claims)?;
        let mut parts = claims.split('.').skip(1);
        let (since, lifetime) = (parts.next()?.parse().ok()?, Lifetime::parse(parts.next()?)?);
        let password = rights.users.get(&user).filter(|account| account.since == since)?.password.as_ref()?;
        Some(Token { user, since, lifetime, claims, signature, secrets: [seal, password] })
    }

    /// Whether one of `keys` signed the token for this cluster.
    pub(super) fn is_signed(&self, cluster: ClusterId, keys: &[SigningKey]) -> bool {
        keys.iter().any(|key| {
            signature(self.claims, self.secrets, cluster, key).verify_slice(&self.signature).is_ok()
        })
    }
}

fn hmac(key: &[u8]) -> Hmac<Sha256> {
    Hmac::new_from_slice(key).expect("HMAC takes keys of any length")
}

fn signature(claims: &str, secrets: [&Secret; 2], cluster: ClusterId, key: &SigningKey) -> Hmac<Sha256> {
    let mut mac = hmac(key).chain_update(cluster.0.to_be_bytes());
    for Secret(secret) in secrets {
        mac = mac.chain_update((secret.len() as u64).to_be_bytes()).chain_update(secret);
    }
    mac.chain_update(claims)
}

const DIGITS: &[u8; 16] = b"0123456789abcdef";

fn hex(bytes: &[u8]) -> String {
    let halves = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    halves.map(|half| char::from(DIGITS[usize::from(half)])).collect()
}

/// Accepts only the lowercase digits that [`hex`] writes, so that each token has exactly one valid
/// spelling.
fn from_hex(text: &str) -> Option<Vec<u8>> {
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    let half = |digit: u8| match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'a'..=b'f' => Some(digit - b'a' + 10),
        _ => None,
    };
    pairs.iter().map(|[high, low]| Some(half(*high)? << 4 | half(*low)?)).collect()
}

#[cfg(test)]
mod tests {
    use synod_client::rights::User;

    use super::*;

    const USER: &str = "ann.\u{e9} 1";

    fn rights(seal: &str, password: &str, since: u64) -> Rights {
        let user = User { password: Some(Secret(password.into())), since, ..User::default() };
        Rights { seal: Some(Secret(seal.into())), users: [(USER.into(), user)].into(), ..Rights::default() }
    }

    fn is_valid(token: &str, rights: &Rights, cluster: u128, key: u8) -> bool {
        Token::parse(token, rights).is_some_and(|token| token.is_signed(ClusterId(cluster), &[[key; 32]]))
    }

    #[test]
    fn a_token_names_its_user_and_detects_any_changed_byte() {
        let rights = rights("seal", "hash", 7);
        let token = issue(USER, &rights, ClusterId(1), &[1; 32], Some(30)).unwrap();
        assert!(is_valid(&token, &rights, 1, 1) && Token::parse(&token, &rights).unwrap().user == USER);
        for at in 0..token.len() {
            let mut changed = token.clone().into_bytes();
            changed[at] = if changed[at] == b'1' { b'2' } else { b'1' };
            assert!(Token::parse(std::str::from_utf8(&changed).unwrap(), &rights).is_none(), "letter {at}");
        }
        for nonsense in ["", ".", "...", "abc", "x.y.z", "61.7.8", &token.to_uppercase()] {
            assert!(Token::parse(nonsense, &rights).is_none(), "{nonsense:?}");
        }
    }

    #[test]
    fn a7_a_token_is_bound_to_cluster_key_seal_and_password() {
        let own = rights("seal", "hash", 7);
        let token = issue(USER, &own, ClusterId(1), &[1; 32], None).unwrap();
        assert!(token.split('.').nth(2).unwrap().parse::<u64>().is_ok(), "it has a fixed expiry time");
        assert!(!is_valid(&token, &own, 2, 1), "A7: it is valid in another cluster");
        assert!(!is_valid(&token, &own, 1, 2), "A7: it is valid without the key");
        for other in [rights("other", "hash", 7), rights("seal", "other", 7), rights("seal", "hash", 8)] {
            assert!(!is_valid(&token, &other, 1, 1), "A7: it is valid after a change");
        }
    }
}

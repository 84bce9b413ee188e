//! Identifies the caller. [`Authenticator::identify`] does so for every route, in gRPC and in JSON
//! (A7).
//!
//! | token | logins on | logins off |
//! |---|---|---|
//! | none | the certificate's user, or nobody | the same |
//! | valid | the token's user | as without a token |
//! | invalid | refused | as without a token |
//!
//! Whom a certificate names is a [`ClientIdentity`]. A foreign one is never taken for nobody, who
//! may do everything while logins are off: its calls need a valid token.
//!
//! Tokens are checked against a cached [`AuthView`] of the users. A stale view does no harm within
//! one history of one cluster, since the cluster checks [`Actor::Login`] again with each operation.
//! A wipe or a rollback breaks the connections to the learners, and that discards the view.
//!
//! The cluster lets an [`Actor::Login`] do everything once logins are off, which the holder of a
//! user's certificate must not gain. So such a caller acts as an [`Actor::User`], and its token is
//! checked against a fresh view of that one user each time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use synod_client::rights::{Actor, Rights};
use synod_client::{CallError, Client, Consistency};
use synod_link::ClientIdentity;
use synod_protocol::ClusterId;
use tokio::time::Instant;
use tokio::time::timeout;

use super::Logins;
use super::token::{Lifetime, Token};
use crate::error::EtcdError;
use crate::membership::Membership;
use crate::membership::signing_keys::SigningKey;
use crate::settings::REQUEST_TIMEOUT;
use crate::util::lock;

/// The headers that carry a token: in gRPC, and in JSON.
static TOKEN_HEADERS: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];
/// How long the check of a formerly valid token waits for a quorum before it uses the cached view.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two checks of an idle stream's token.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of tokens that a view remembers as verified.
const MAX_VERIFIED: usize = 1_024;

/// The state that tokens are checked against.
struct AuthView {
    rights: Rights,
    cluster: ClusterId,
    keys: Vec<SigningKey>,
    /// The poller's epoch before the read.
    epoch: u64,
    /// When the read began.
    read_at: Instant,
    /// The actor and lifetime of tokens that have a valid signature in this view.
    verified: Mutex<HashMap<Box<str>, (Actor, Lifetime)>>,
}

/// Identifies the callers of one thread.
pub(crate) struct Authenticator {
    /// May read all users.
    admin_client: Client,
    membership: Arc<Membership>,
    logins: Arc<Logins>,
    view: Mutex<Option<Arc<AuthView>>>,
    /// Locked during a read, so that the calls that wait for it share the next read.
    read_lock: tokio::sync::Mutex<()>,
}

/// The token with which a call began. A long-lived call [confirms](Login::confirm) it repeatedly.
#[derive(Clone)]
pub(crate) struct Login {
    authenticator: Arc<Authenticator>,
    header: HeaderValue,
    lifetime: Lifetime,
    /// Whether the connection's certificate restricts it even while logins are off.
    is_certified: bool,
    /// The epoch of the view in which the token was last valid.
    epoch: u64,
}

/// The token in a header, without the scheme that some clients put before it.
fn token(header: &HeaderValue) -> &str {
    let text = header.to_str().unwrap_or_default();
    match text.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
        Some(_) | None => text,
    }
}

/// The actor of a call that has no token, or one that doesn't count.
fn without_token(identity: &ClientIdentity) -> Result<Actor, EtcdError> {
    match identity {
        ClientIdentity::NoCertificate | ClientIdentity::Operator | ClientIdentity::Subject(None) => {
            Ok(Actor::Nobody)
        }
        ClientIdentity::User(user) => Ok(Actor::User(user.clone())),
        ClientIdentity::Subject(Some(user)) => Ok(Actor::Login { user: user.clone(), since: None }),
        ClientIdentity::Foreign => Err(EtcdError::ForeignCertificate),
    }
}

/// The name of the user that a call claims to come from, for the log. It is empty for none.
pub(crate) fn claimed_user(identity: &ClientIdentity, headers: &HeaderMap) -> String {
    let in_token = token_header(headers).and_then(|header| Token::claimed_user(token(header)));
    let in_certificate = || Some(without_token(identity).ok()?.borrowed().name().into());
    in_token.or_else(in_certificate).unwrap_or_default()
}

/// Whether a header begins as our tokens do, valid or not.
pub(crate) fn looks_like_token(header: &HeaderValue) -> bool {
    Token::claimed_user(token(header)).is_some()
}

fn token_header(headers: &HeaderMap) -> Option<&HeaderValue> {
    TOKEN_HEADERS.iter().find_map(|name| headers.get(name))
}

impl Authenticator {
    pub(crate) fn new(
        admin_client: Client,
        membership: Arc<Membership>,
        logins: Arc<Logins>,
    ) -> Arc<Authenticator> {
        Arc::new(Authenticator {
            admin_client,
            membership,
            logins,
            view: Mutex::default(),
            read_lock: Default::default(),
        })
    }

    /// The actor of a call, and the login if a token determined it.
    pub(crate) async fn identify(
        self: &Arc<Self>,
        identity: &ClientIdentity,
        headers: &HeaderMap,
    ) -> Result<(Actor, Option<Login>), EtcdError> {
        let Some(header) = token_header(headers) else { return Ok((without_token(identity)?, None)) };

        let text = token(header);
        let is_certified = matches!(identity, ClientIdentity::User(_) | ClientIdentity::Foreign);
        let (view, valid) = match self.verified(text) {
            Some((view, valid)) if !is_certified => (view, Some(valid)),
            Some(_) | None => Box::pin(self.verify(text, is_certified)).await?,
        };

        let ttl_s = self.membership.settings().auth_token_ttl;
        match valid {
            Some((actor, lifetime)) if self.logins.is_fresh(text, lifetime, ttl_s) => {
                let (authenticator, header) = (Arc::clone(self), header.clone());
                Ok((actor, Some(Login { authenticator, header, lifetime, is_certified, epoch: view.epoch })))
            }
            // The view may be the cached one if the token has only expired.
            Some(_) if self.admin_client.rights_of("", Consistency::Linearizable).await?.login => {
                Err(EtcdError::BadToken)
            }
            None if view.rights.login => Err(EtcdError::BadToken),
            Some(_) | None => Ok((without_token(identity)?, None)),
        }
    }

    /// What the cached view has found for this token before, if that view still counts.
    fn verified(&self, text: &str) -> Option<(Arc<AuthView>, (Actor, Lifetime))> {
        let view = lock(&self.view).clone().filter(|view| view.epoch == self.membership.poller().epoch())?;
        let valid = lock(&view.verified).get(text).cloned()?;
        Some((view, valid))
    }

    /// A token's actor and lifetime, if it is valid. Only a fresh view finds a token invalid.
    async fn verify(
        &self,
        text: &str,
        is_certified: bool,
    ) -> Result<(Arc<AuthView>, Option<(Actor, Lifetime)>), EtcdError> {
        let poller = self.membership.poller();
        let check = |view: &AuthView, keys: &[SigningKey]| {
            let token = Token::parse(text, &view.rights).filter(|_| view.rights.login || !is_certified)?;
            // A running gateway without signing keys accepts unsigned tokens anyway, and its
            // clients may call any gateway.
            let is_signed = token.is_signed(view.cluster, keys);
            let is_valid = is_signed.unwrap_or_else(|| poller.accepts_unsigned(token.lifetime.issued));
            let Token { user, since, lifetime, .. } = token;
            let actor =
                if is_certified { Actor::User(user) } else { Actor::Login { user, since: Some(since) } };

            if is_signed == Some(true) {
                let mut verified = lock(&view.verified);
                if verified.len() == MAX_VERIFIED {
                    verified.clear();
                }
                verified.insert(text.into(), (actor.clone(), lifetime));
            }
            is_valid.then_some((actor, lifetime))
        };

        let cached = if is_certified { None } else { lock(&self.view).clone() };
        let view = match cached.and_then(|view| Some((check(&view, &view.keys)?, view))) {
            Some((valid, view)) if view.epoch == poller.epoch() => return Ok((view, Some(valid))),
            Some((valid, view)) => match self.read_view(QUORUM_TIMEOUT).await {
                Ok(fresh) => fresh,
                // Serializable reads go on without a quorum.
                Err(_) if poller.cluster().await? == view.cluster => return Ok((view, Some(valid))),
                Err(_) => self.read_view(REQUEST_TIMEOUT).await?,
            },
            None if is_certified => {
                let user = Token::claimed_user(text).unwrap_or_default();
                Arc::new(self.read(self.admin_client.rights_of(&user, Consistency::Linearizable)).await?)
            }
            None => match poller.while_has_leader(self.read_view(REQUEST_TIMEOUT)).await {
                Ok(fresh) => fresh,
                // Each thread has its own view, and this one may never have needed any.
                Err(error) if lock(&self.view).is_none() => {
                    let view = Arc::new(self.read(self.admin_client.rights_with(Consistency::Stale)).await?);
                    return check(&view, &view.keys).map(|valid| (view, Some(valid))).ok_or(error);
                }
                Err(_) if !poller.has_leader() => self.read_view(REQUEST_TIMEOUT).await?,
                Err(error) => return Err(error),
            },
        };

        let mut valid = check(&view, &view.keys);
        if valid.is_none() && view.rights.login && Token::parse(text, &view.rights).is_some() {
            // The token may come from a gateway whose card hasn't arrived yet.
            poller.refresh().await;
            valid = check(&view, &poller.accepted_keys());
        }
        Ok((view, valid))
    }

    /// The view of the users that `rights` reads.
    async fn read(
        &self,
        rights: impl Future<Output = Result<Rights, CallError>>,
    ) -> Result<AuthView, EtcdError> {
        let poller = self.membership.poller();
        let read_at = Instant::now();
        let epoch = poller.epoch();
        let rights = rights.await?;
        let cluster = poller.cluster().await?;
        Ok(AuthView {
            rights,
            cluster,
            keys: poller.accepted_keys(),
            epoch,
            read_at,
            verified: Mutex::default(),
        })
    }

    /// A view with every change that was acknowledged before this call.
    async fn read_view(&self, limit: Duration) -> Result<Arc<AuthView>, EtcdError> {
        let requested_at = Instant::now();
        let poller = self.membership.poller();
        let read = async {
            let _guard = self.read_lock.lock().await;
            loop {
                let known = lock(&self.view).clone();
                if let Some(view) =
                    known.filter(|view| view.read_at > requested_at && view.epoch == poller.epoch())
                {
                    return Ok(view);
                }
                let view = self.read(self.admin_client.rights()).await?;
                *lock(&self.view) = Some(view.into());
            }
        };

        timeout(limit, read).await.unwrap_or_else(|_| Err(EtcdError::NoLeader))
    }
}

impl Login {
    /// Whether the token may begin nothing more, not even on its open stream.
    pub(crate) async fn has_expired(&self) -> bool {
        let Authenticator { admin_client, membership, logins, .. } = &*self.authenticator;
        logins.is_past_fixed_end(self.lifetime, membership.settings().auth_token_ttl)
            && !admin_client.rights_of("", Consistency::Stale).await.is_ok_and(|rights| !rights.login)
    }

    /// Fails if the token has become invalid in a way that the cluster would not notice by itself.
    pub(crate) async fn confirm(&mut self) -> Result<(), EtcdError> {
        if self.is_certified || self.epoch != self.authenticator.membership.poller().epoch() {
            let (view, valid) =
                Box::pin(self.authenticator.verify(token(&self.header), self.is_certified)).await?;
            valid.ok_or(EtcdError::BadToken)?;
            self.epoch = view.epoch;
        }
        Ok(())
    }

    /// Waits until [`Login::confirm`] finds the token invalid. This is cancel-safe.
    pub(crate) async fn revoked(&mut self) {
        loop {
            if !self.is_certified {
                self.authenticator.membership.poller().epoch_ended(self.epoch).await;
            }
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;

            // Any other error leaves open whether the token is valid.
            if matches!(self.confirm().await, Err(EtcdError::BadToken)) {
                return;
            }
        }
    }
}

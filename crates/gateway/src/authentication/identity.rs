//! Determines which user a request comes from, based on its token and the client's certificate.
//! [`Authenticator::identify`] does this for every gRPC and JSON method. It upholds rule A7: an
//! invalid token stays invalid, and never allows more than having no token.
//!
//! | token | authentication enabled | authentication disabled |
//! |---|---|---|
//! | none | the certificate's user, or anonymous | the certificate's user, or anonymous |
//! | valid | the token's user | the token is ignored |
//! | invalid | rejected | the token is ignored |
//!
//! A [`ClientIdentity`] is the identity in the client's certificate. A *foreign* certificate is one
//! that the cluster's CA issued for a Synod process or for another cluster. A client with a foreign
//! certificate is an exception to the table: it is rejected unless a valid token identifies it.
//! Treating it as anonymous would give it full access while authentication is disabled.
//!
//! An *actor* is the identity on whose behalf the cluster runs a request. A valid token normally
//! yields an [`Actor::Login`].
//!
//! Tokens are checked against a *view* ([`AuthView`]), which is a cached copy of the cluster's
//! users. A stale view is normally harmless. Each operation carries the number of the change that
//! set the user's password, and the cluster checks that this number is still current. But a cluster
//! that was wiped or rolled back may reuse the number for another password, so the view must then
//! be read again. The gateway's cluster poller notices both events, because they break its
//! connections to the learners. It then advances a counter, the *epoch*, which makes all views
//! outdated.
//!
//! Some clients are *restricted by their certificate*: they have a foreign certificate, or one that
//! the cluster's CA issued for a user. They must stay restricted even while authentication is
//! disabled, but an [`Actor::Login`] has full access then. Their token therefore yields an
//! [`Actor::User`], whose permissions always apply. The cluster can't tell whether the token of
//! such an actor is still valid, so the gateway reads the token's user from the cluster every time
//! that it checks the token.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use parking_lot::Mutex;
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

/// The headers that can carry a token: `token` in gRPC, and `Authorization` in JSON.
static TOKEN_HEADERS: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];
/// How long to wait for a quorum when rechecking a token that is valid in an outdated view. After
/// this time, the outdated view is used.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two checks of an idle stream's token.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of verified tokens that a view caches.
const MAX_VERIFIED: usize = 1_024;

/// A copy of the users, the cluster ID and the signing keys, against which tokens are checked.
struct AuthView {
    rights: Rights,
    cluster: ClusterId,
    keys: Vec<SigningKey>,
    /// The epoch just before the view was read. The view is outdated once the epoch changes, which
    /// happens whenever the cluster may have been replaced or rolled back.
    epoch: u64,
    /// When the read began.
    read_at: Instant,
    /// A cache of the tokens whose signature was found valid in this view, with the actor and the
    /// lifetime of each.
    verified: Mutex<HashMap<Box<str>, (Actor, Lifetime)>>,
}

/// Authenticates the requests of one worker thread.
pub(crate) struct Authenticator {
    /// A client with permission to read all users.
    admin_client: Client,
    membership: Arc<Membership>,
    logins: Arc<Logins>,
    view: Mutex<Option<Arc<AuthView>>>,
    /// Held while a view is read from the cluster. The requests that queue on this lock meanwhile
    /// then share a single further read.
    read_lock: tokio::sync::Mutex<()>,
}

/// The token with which an RPC was authenticated. A long-lived RPC, such as a watch,
/// [confirms](Login::confirm) the token repeatedly.
#[derive(Clone)]
pub(crate) struct Login {
    authenticator: Arc<Authenticator>,
    header: HeaderValue,
    lifetime: Lifetime,
    /// Whether the connection has a user's certificate or a foreign certificate. Such a client
    /// stays restricted even while authentication is disabled.
    is_restricted_by_cert: bool,
    /// The epoch of the view in which the token was last valid.
    epoch: u64,
}

/// Returns the token in a header, without the `Bearer` prefix that some clients add.
fn token(header: &HeaderValue) -> &str {
    let text = header.to_str().unwrap_or_default();
    match text.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
        Some(_) | None => text,
    }
}

/// Returns the actor of a request that has no token, or whose token is ignored.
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

/// Returns the unverified user name in a request's token or certificate, for the log. The name is
/// empty if neither has one.
pub(crate) fn claimed_user(identity: &ClientIdentity, headers: &HeaderMap) -> String {
    let in_token = token_header(headers).and_then(|header| Token::claimed_user(token(header)));
    let in_certificate = || Some(without_token(identity).ok()?.borrowed().name().into());
    in_token.or_else(in_certificate).unwrap_or_default()
}

/// Whether the header's value begins like a Synod token. The token may still be invalid.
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

    /// Returns the actor on whose behalf a request runs. Also returns a `Login` if the actor was
    /// determined by a token.
    pub(crate) async fn identify(
        self: &Arc<Self>,
        identity: &ClientIdentity,
        headers: &HeaderMap,
    ) -> Result<(Actor, Option<Login>), EtcdError> {
        let Some(header) = token_header(headers) else { return Ok((without_token(identity)?, None)) };

        let text = token(header);
        let is_restricted_by_cert = matches!(identity, ClientIdentity::User(_) | ClientIdentity::Foreign);
        let (view, valid) = match self.verified(text) {
            Some((view, valid)) if !is_restricted_by_cert => (view, Some(valid)),
            Some(_) | None => Box::pin(self.verify(text, is_restricted_by_cert)).await?,
        };

        let ttl_s = self.membership.settings().auth_token_ttl;
        match valid {
            Some((actor, lifetime)) if self.logins.is_fresh(text, lifetime, ttl_s) => {
                let (authenticator, header) = (Arc::clone(self), header.clone());
                Ok((
                    actor,
                    Some(Login { authenticator, header, lifetime, is_restricted_by_cert, epoch: view.epoch }),
                ))
            }
            // The token has expired, which is an error only while authentication is enabled. Read
            // from the cluster whether it is enabled, because `view` may be stale.
            Some(_) if self.admin_client.rights_of("", Consistency::Linearizable).await?.login => {
                Err(EtcdError::BadToken)
            }
            None if view.rights.login => Err(EtcdError::BadToken),
            Some(_) | None => Ok((without_token(identity)?, None)),
        }
    }

    /// Looks up a token that was verified earlier. Returns `None` if the cached view is outdated or
    /// hasn't verified this token.
    fn verified(&self, text: &str) -> Option<(Arc<AuthView>, (Actor, Lifetime))> {
        let view = self.view.lock().clone().filter(|view| view.epoch == self.membership.poller().epoch())?;
        let valid = view.verified.lock().get(text).cloned()?;
        Some((view, valid))
    }

    /// Verifies a token. Returns the view that was used and, if the token is valid, its actor and
    /// lifetime. If the token is invalid in the cached view, it is checked again in a fresh view
    /// before it is rejected.
    async fn verify(
        &self,
        text: &str,
        is_restricted_by_cert: bool,
    ) -> Result<(Arc<AuthView>, Option<(Actor, Lifetime)>), EtcdError> {
        let poller = self.membership.poller();
        let check = |view: &AuthView, keys: &[SigningKey]| {
            let token =
                Token::parse(text, &view.rights).filter(|_| view.rights.login || !is_restricted_by_cert)?;
            if !token.is_signed(view.cluster, keys) {
                return None;
            }

            let Token { user, since, lifetime, .. } = token;
            let actor = if is_restricted_by_cert {
                Actor::User(user)
            } else {
                Actor::Login { user, since: Some(since) }
            };

            let mut verified = view.verified.lock();
            if verified.len() == MAX_VERIFIED {
                verified.clear();
            }
            verified.insert(text.into(), (actor.clone(), lifetime));
            Some((actor, lifetime))
        };

        let cached = if is_restricted_by_cert { None } else { self.view.lock().clone() };
        let view = match cached.and_then(|view| Some((check(&view, &view.keys)?, view))) {
            Some((valid, view)) if view.epoch == poller.epoch() => return Ok((view, Some(valid))),

            // The token is valid in an outdated view, so try to read a fresh view.
            Some((valid, view)) => match self.read_view(QUORUM_TIMEOUT).await {
                Ok(fresh) => fresh,
                // The read has failed, but stale reads must keep working without a quorum. So trust
                // the outdated view, provided that the cluster ID hasn't changed.
                Err(_) if poller.cluster().await? == view.cluster => return Ok((view, Some(valid))),
                Err(_) => self.read_view(REQUEST_TIMEOUT).await?,
            },
            None if is_restricted_by_cert => {
                let user = Token::claimed_user(text).unwrap_or_default();
                Arc::new(self.read(self.admin_client.rights_of(&user, Consistency::Linearizable)).await?)
            }
            None => match poller.while_has_leader(self.read_view(REQUEST_TIMEOUT)).await {
                Ok(fresh) => fresh,
                // The read has failed, and this thread has no cached view yet. (Each thread reads
                // its own view on first use.) Fall back to a stale read, which needs no quorum.
                Err(error) if self.view.lock().is_none() => {
                    let view = Arc::new(self.read(self.admin_client.rights_with(Consistency::Stale)).await?);
                    return check(&view, &view.keys).map(|valid| (view, Some(valid))).ok_or(error);
                }
                Err(_) if !poller.has_leader() => self.read_view(REQUEST_TIMEOUT).await?,
                Err(error) => return Err(error),
            },
        };

        let mut valid = check(&view, &view.keys);
        if valid.is_none() && view.rights.login && Token::parse(text, &view.rights).is_some() {
            // The token may have been signed by a gateway whose key hasn't arrived here yet.
            // Gateways exchange their keys through the learners, so poll the learners and check
            // again.
            poller.refresh().await;
            valid = check(&view, &poller.accepted_keys());
        }
        Ok((view, valid))
    }

    /// Builds a view from the result of `rights`, which is a request for the cluster's users.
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

    /// Returns a view that reflects every change acknowledged before this function was called.
    /// Fails with `NoLeader` if that takes longer than `limit`.
    async fn read_view(&self, limit: Duration) -> Result<Arc<AuthView>, EtcdError> {
        let requested_at = Instant::now();
        let poller = self.membership.poller();
        let read = async {
            let _guard = self.read_lock.lock().await;
            loop {
                let known = self.view.lock().clone();
                if let Some(view) =
                    known.filter(|view| view.read_at > requested_at && view.epoch == poller.epoch())
                {
                    return Ok(view);
                }
                let view = self.read(self.admin_client.rights()).await?;
                *self.view.lock() = Some(view.into());
            }
        };

        timeout(limit, read).await.unwrap_or_else(|_| Err(EtcdError::NoLeader))
    }
}

impl Login {
    /// Whether the token has passed its fixed expiry time. An expired token can't create watches,
    /// even on a stream that is already open. Returns false if authentication is known to be
    /// disabled.
    pub(crate) async fn has_expired(&self) -> bool {
        let Authenticator { admin_client, membership, logins, .. } = &*self.authenticator;
        logins.is_past_fixed_end(self.lifetime, membership.settings().auth_token_ttl)
            && !admin_client.rights_of("", Consistency::Stale).await.is_ok_and(|rights| !rights.login)
    }

    /// Fails if the token has become invalid. The cluster normally detects that itself, so the
    /// token is verified again only if the client is restricted by its certificate, or the epoch
    /// has changed.
    pub(crate) async fn confirm(&mut self) -> Result<(), EtcdError> {
        if self.is_restricted_by_cert || self.epoch != self.authenticator.membership.poller().epoch() {
            let (view, valid) =
                Box::pin(self.authenticator.verify(token(&self.header), self.is_restricted_by_cert)).await?;
            valid.ok_or(EtcdError::BadToken)?;
            self.epoch = view.epoch;
        }
        Ok(())
    }

    /// Waits until [`Login::confirm`] finds the token invalid. This is cancel-safe.
    pub(crate) async fn revoked(&mut self) {
        loop {
            if !self.is_restricted_by_cert {
                self.authenticator.membership.poller().epoch_ended(self.epoch).await;
            }
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;

            // Keep waiting after any other error, because the token may still be valid.
            if matches!(self.confirm().await, Err(EtcdError::BadToken)) {
                return;
            }
        }
    }
}

//! A client of a real etcd, as far as copying from it needs one. Tests call the gateway with it.

mod access;

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use hyper::http::uri::PathAndQuery;
use prost::Message;
use synod_client::Keys;
use synod_client::rights::Secret;
use tokio::sync::mpsc;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::api::etcdserverpb::watch_request::RequestUnion;
use crate::api::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest,
    RangeResponse, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
pub use access::Access;

/// A connection to it, which is made anew when it breaks.
#[derive(Clone, Debug)]
pub struct Etcd {
    calls: Grpc<Channel>,
    /// A user and a password.
    login: Option<(String, Secret)>,
    token: Option<Secret>,
}

/// Changes as they happen there.
#[derive(Debug)]
pub struct Changes {
    ask: mpsc::Sender<RequestUnion>,
    answers: Streaming<WatchResponse>,
}

impl Etcd {
    /// Connects to `HOST:PORT`, or to a URL.
    ///
    /// # Errors
    /// If that is no address, or nobody answers there.
    pub async fn connect(endpoint: &str) -> Result<Etcd> {
        Etcd::connect_with(endpoint, &Access::default()).await
    }

    /// The same with certificates, or a login.
    ///
    /// # Errors
    /// Also if these can't be read, or are refused.
    pub async fn connect_with(endpoint: &str, access: &Access) -> Result<Etcd> {
        let calls = Grpc::new(access.channel(endpoint).await?).max_decoding_message_size(usize::MAX);
        let mut etcd = Etcd { calls, login: access.login()?, token: None };
        etcd.log_in().await?;
        Ok(etcd)
    }

    /// Shows the password again, if there is one: a login ends when its etcd is restarted.
    pub(crate) async fn log_in(&mut self) -> Result<()> {
        let Some((name, Secret(password))) = self.login.clone() else { return Ok(()) };
        self.token = None;
        match self.ask("/etcdserverpb.Auth/Authenticate", AuthenticateRequest { name, password }).await {
            Ok(AuthenticateResponse { token, .. }) => self.token = Some(Secret(token)),
            Err(error) if format!("{error:#}").contains("authentication is not enabled") => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// A call, and the connection that is ready for it. It fails if there is no leader: a member
    /// that is cut off would tell no changes.
    async fn prepare<Q>(&self, ask: Q) -> Result<(Grpc<Channel>, Request<Q>)> {
        let (mut calls, mut request) = (self.calls.clone(), Request::new(ask));
        calls.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        request.metadata_mut().insert("hasleader", "true".parse()?);
        if let Some(Secret(token)) = &self.token {
            request.metadata_mut().insert("token", token.parse()?);
        }
        Ok((calls, request))
    }

    /// Makes a call with many requests, or many answers.
    ///
    /// # Errors
    /// If it is refused, or nobody answers.
    pub async fn stream<Q, A>(
        &self,
        path: &'static str,
        asks: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (mut calls, request) = self.prepare(asks).await?;
        let answers = calls.streaming(request, PathAndQuery::from_static(path), ProstCodec::default()).await;
        Ok(answers.context("etcd refuses")?.into_inner())
    }

    /// Makes a call with one answer.
    ///
    /// # Errors
    /// If it is refused, or nobody answers.
    pub async fn ask<Q, A>(&self, path: &'static str, ask: Q) -> Result<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (mut calls, request) = self.prepare(ask).await?;
        let path = PathAndQuery::from_static(path);
        let answer = calls.unary(request, path, ProstCodec::default()).await;
        Ok(answer.context("etcd refuses")?.into_inner())
    }

    /// Some keys, as `how` asks for them.
    pub(crate) async fn range(&self, keys: &Keys, how: RangeRequest) -> Result<RangeResponse> {
        let (key, range_end) = named(keys);
        let request = RangeRequest { key, range_end, ..how };
        self.ask("/etcdserverpb.KV/Range", request).await
    }

    /// The time to live that a lease was granted with, unless it has ended.
    pub(crate) async fn ttl(&self, id: i64) -> Result<Option<Duration>> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let answer: LeaseTimeToLiveResponse =
            self.ask("/etcdserverpb.Lease/LeaseTimeToLive", request).await?;
        Ok(u64::try_from(answer.granted_ttl).ok().filter(|ttl| *ttl > 0).map(Duration::from_secs))
    }

    /// Watches keys.
    ///
    /// # Errors
    /// If it is refused, or nobody answers.
    pub async fn watch(&self, create: WatchCreateRequest) -> Result<Changes> {
        let (ask, mut asked) = mpsc::channel(1);
        ask.send(RequestUnion::CreateRequest(create)).await.context("nobody hears")?;
        let requests = stream::poll_fn(move |context| asked.poll_recv(context));
        let requests = requests.map(|one| WatchRequest { request_union: Some(one) });
        Ok(Changes { ask, answers: self.stream("/etcdserverpb.Watch/Watch", requests).await? })
    }
}

impl Changes {
    /// The next answer. Nothing if the connection is lost.
    ///
    /// # Errors
    /// If the watch was ended.
    pub async fn next(&mut self) -> Result<Option<WatchResponse>> {
        let answer: Result<_, Status> = self.answers.message().await;
        let Ok(Some(answer)) = answer else { return Ok(None) };
        if answer.canceled {
            let code = if answer.compact_revision > 0 { Code::OutOfRange } else { Code::Aborted };
            bail!(Status::new(code, format!("etcd has ended the watch. {}", answer.cancel_reason)));
        }
        Ok(Some(answer))
    }

    /// Asks etcd to say up to where everything was told.
    pub fn ask_progress(&self) {
        // If it is still busy with the last question, that will do.
        let _busy = self.ask.try_send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }
}

/// Keys as etcd's calls name them.
pub(crate) fn named(keys: &Keys) -> (Bytes, Bytes) {
    let zero = || Bytes::from_static(&[0]);
    let first = if keys.first.is_empty() { zero() } else { keys.first.clone() };
    (first, keys.end.clone().unwrap_or_else(zero))
}

//! A minimal gRPC client for etcd, as far as an import needs one. Tests call the gateway with it
//! too.

mod options;

use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use hyper::http::uri::PathAndQuery;
use prost::Message;
use synod_client::KeyRange;
use synod_client::rights::Secret;
use tokio::sync::mpsc;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::api::etcdserverpb::watch_request::RequestUnion;
use crate::api::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse,
};
use crate::util::lock;
pub use options::ConnectOptions;

/// A connection to an etcd. It reconnects when it breaks.
#[derive(Clone, Debug)]
pub struct EtcdClient {
    grpc: Grpc<Channel>,
    /// The user name and the password.
    login: Option<(String, Secret)>,
    /// Clones share it.
    token: Arc<Mutex<Option<Secret>>>,
}

/// The responses of one watch.
#[derive(Debug)]
pub struct WatchStream {
    requests: mpsc::Sender<RequestUnion>,
    responses: Streaming<WatchResponse>,
}

impl EtcdClient {
    /// Connects to `HOST:PORT`, or to a URL.
    ///
    /// # Errors
    /// If `endpoint` is malformed or unreachable.
    pub async fn connect(endpoint: &str) -> Result<EtcdClient> {
        EtcdClient::connect_with(endpoint, &ConnectOptions::default()).await
    }

    /// Connects with TLS, or as a user.
    ///
    /// # Errors
    /// As [`EtcdClient::connect`], and if the credentials can't be read or are refused.
    pub async fn connect_with(endpoint: &str, options: &ConnectOptions) -> Result<EtcdClient> {
        let grpc = Grpc::new(options.channel(endpoint).await?).max_decoding_message_size(usize::MAX);
        let etcd = EtcdClient { grpc, login: options.login()?, token: Arc::default() };
        etcd.log_in().await?;
        Ok(etcd)
    }

    /// The same connection, on which a longer response fails its call.
    pub(crate) fn with_max_response(&self, bytes: usize) -> EtcdClient {
        EtcdClient { grpc: self.grpc.clone().max_decoding_message_size(bytes), ..self.clone() }
    }

    /// Authenticates again, if there is a password: a token ends when its etcd restarts.
    pub(crate) async fn log_in(&self) -> Result<()> {
        let Some((name, Secret(password))) = self.login.clone() else { return Ok(()) };
        let anonymous = EtcdClient { token: Arc::default(), ..self.clone() };
        let token = match anonymous
            .unary("/etcdserverpb.Auth/Authenticate", AuthenticateRequest { name, password })
            .await
        {
            Ok(AuthenticateResponse { token, .. }) => Some(Secret(token)),
            Err(error) if format!("{error:#}").contains("authentication is not enabled") => None,
            Err(error) => return Err(error),
        };
        *lock(&self.token) = token;
        Ok(())
    }

    /// Builds a request, and waits until the channel is ready for it. The request requires a
    /// leader, because a partitioned member would silently report no changes.
    async fn prepare<Q>(&self, message: Q) -> Result<(Grpc<Channel>, Request<Q>)> {
        let (mut grpc, mut request) = (self.grpc.clone(), Request::new(message));
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        request.metadata_mut().insert("hasleader", "true".parse()?);
        if let Some(Secret(token)) = &*lock(&self.token) {
            request.metadata_mut().insert("token", token.parse()?);
        }
        Ok((grpc, request))
    }

    /// Makes a streaming call.
    ///
    /// # Errors
    /// If etcd refuses the call, or is unreachable.
    pub async fn stream<Q, A>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (mut grpc, request) = self.prepare(requests).await?;
        let responses = grpc.streaming(request, PathAndQuery::from_static(path), ProstCodec::default()).await;
        Ok(responses.context("etcd refuses")?.into_inner())
    }

    /// Makes a call with one request and one response.
    ///
    /// # Errors
    /// If etcd refuses the call, or is unreachable.
    pub async fn unary<Q, A>(&self, path: &'static str, message: Q) -> Result<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (mut grpc, request) = self.prepare(message).await?;
        let path = PathAndQuery::from_static(path);
        let response = grpc.unary(request, path, ProstCodec::default()).await;
        Ok(response.context("etcd refuses")?.into_inner())
    }

    /// Like [`EtcdClient::unary`], but logs in again if the token has ended.
    pub(crate) async fn read<Q, A>(&self, path: &'static str, message: Q) -> Result<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let has_ended = |status: &Status| status.code() == Code::Unauthenticated;
        match self.unary(path, message.clone()).await {
            Err(error) if self.login.is_some() && error.downcast_ref().is_some_and(has_ended) => {
                self.log_in().await?;
                self.unary(path, message).await
            }
            response => response,
        }
    }

    /// Reads `keys`, with the other options taken from `template`.
    pub(crate) async fn range(&self, keys: &KeyRange, template: RangeRequest) -> Result<RangeResponse> {
        let (key, range_end) = etcd_key_range(keys);
        let request = RangeRequest { key, range_end, ..template };
        self.read("/etcdserverpb.KV/Range", request).await
    }

    /// Watches keys.
    ///
    /// # Errors
    /// If etcd refuses the call, or is unreachable.
    pub async fn watch(&self, create: WatchCreateRequest) -> Result<WatchStream> {
        let (sender, mut receiver) = mpsc::channel(1);
        sender.send(RequestUnion::CreateRequest(create)).await.context("nobody hears")?;
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
        let requests = requests.map(|request| WatchRequest { request_union: Some(request) });
        Ok(WatchStream {
            requests: sender,
            responses: self.stream("/etcdserverpb.Watch/Watch", requests).await?,
        })
    }
}

impl WatchStream {
    /// The next response, or `None` if the connection is lost.
    ///
    /// # Errors
    /// If etcd has cancelled the watch.
    pub async fn next(&mut self) -> Result<Option<WatchResponse>> {
        let response: Result<_, Status> = self.responses.message().await;
        let Ok(Some(response)) = response else { return Ok(None) };
        if response.canceled {
            let code = if response.compact_revision > 0 { Code::OutOfRange } else { Code::Aborted };
            bail!(Status::new(code, format!("etcd has ended the watch. {}", response.cancel_reason)));
        }
        Ok(Some(response))
    }

    /// Asks etcd for a progress notification.
    pub fn request_progress(&self) {
        // If the previous request is still queued, that one will do.
        let _busy = self.requests.try_send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }
}

/// A key range as the `key` and `range_end` of etcd's requests.
pub(crate) fn etcd_key_range(keys: &KeyRange) -> (Bytes, Bytes) {
    let zero = || Bytes::from_static(&[0]);
    let first = if keys.first.is_empty() { zero() } else { keys.first.clone() };
    (first, keys.end.clone().unwrap_or_else(zero))
}

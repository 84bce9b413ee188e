//! A minimal gRPC client for etcd, as far as an import needs one. Tests call the gateway with it
//! too.

mod options;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use anyhow::{Context, Result, bail, ensure};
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
    AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse, ResponseHeader,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use crate::util::lock;
pub use options::ConnectOptions;

/// A connection to an etcd. It reconnects when it breaks, to the next endpoint if it has several.
#[derive(Clone, Debug)]
pub struct EtcdClient {
    channels: Arc<[Channel]>,
    /// The index of the channel in use. Clones share it.
    current: Arc<AtomicUsize>,
    /// The cluster id at the endpoint that has answered first.
    cluster_id: Arc<OnceLock<u64>>,
    max_response_bytes: usize,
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
    /// Connects to `HOST:PORT` or to a URL, or to the first that answers in a list with commas.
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
        let mut channels = Vec::new();
        let mut first = Err(anyhow::anyhow!("no endpoint of etcd was named"));
        for one in endpoint.split(',').map(str::trim).filter(|one| !one.is_empty()) {
            let mut channel = options.channel(one, true).await?;
            if first.is_err() {
                first = options.channel(one, false).await.map(|connected| {
                    channel = connected;
                    channels.len()
                });
            }
            channels.push(channel);
        }

        let etcd = EtcdClient {
            channels: channels.into(),
            current: AtomicUsize::new(first?).into(),
            cluster_id: Arc::default(),
            max_response_bytes: usize::MAX,
            login: options.login()?,
            token: Arc::default(),
        };
        etcd.log_in().await?;
        Ok(etcd)
    }

    /// The same connection, on which a longer response fails its call.
    pub(crate) fn with_max_response(&self, bytes: usize) -> EtcdClient {
        EtcdClient { max_response_bytes: bytes, ..self.clone() }
    }

    /// Authenticates again, if there is a password: a token ends when its etcd restarts.
    pub(crate) async fn log_in(&self) -> Result<()> {
        let Some((name, Secret(password))) = self.login.clone() else { return Ok(()) };
        let anonymous = EtcdClient { token: Arc::default(), ..self.clone() };
        let token = match anonymous
            .at_any_endpoint("/etcdserverpb.Auth/Authenticate", AuthenticateRequest { name, password })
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
        let channel = self.channels[self.current.load(Ordering::Relaxed)].clone();
        let mut grpc = Grpc::new(channel).max_decoding_message_size(self.max_response_bytes);
        let mut request = Request::new(message);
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

    /// Like [`EtcdClient::unary`], for a call that may be repeated. It tries each endpoint once.
    async fn at_any_endpoint<Q, A>(&self, path: &'static str, message: Q) -> Result<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        // An error of the transport has a source, and one that etcd has sent doesn't.
        let is_down = |status: &Status| {
            status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
        };
        for _ in 1..self.channels.len() {
            let index = self.current.load(Ordering::Relaxed);
            match self.unary(path, message.clone()).await {
                Err(error) if error.downcast_ref().is_some_and(is_down) => {
                    let next = (index + 1) % self.channels.len();
                    // Another call may have moved on already.
                    let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
                }
                response => return response,
            }
        }
        self.unary(path, message).await
    }

    /// Fails if several endpoints answer for different clusters.
    pub(crate) fn check_cluster(&self, header: Option<&ResponseHeader>) -> Result<()> {
        let is_same = header
            .is_none_or(|header| *self.cluster_id.get_or_init(|| header.cluster_id) == header.cluster_id);
        ensure!(
            is_same || self.channels.len() == 1,
            "another cluster answers at one of etcd's endpoints; nothing of it was copied"
        );
        Ok(())
    }

    /// Like [`EtcdClient::unary`], at any endpoint. It logs in again if the token has ended.
    pub(crate) async fn read<Q, A>(&self, path: &'static str, message: Q) -> Result<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let has_ended = |status: &Status| status.code() == Code::Unauthenticated;
        match self.at_any_endpoint(path, message.clone()).await {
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
        let response: RangeResponse = self.read("/etcdserverpb.KV/Range", request).await?;
        self.check_cluster(response.header.as_ref()).map(|()| response)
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

//! A minimal gRPC client for etcd, with just the features that a live migration (`import`) needs.
//! Tests also use this client to send requests to the gateway.

mod options;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use hyper::http::uri::PathAndQuery;
pub use options::ConnectOptions;
use parking_lot::Mutex;
use prost::Message;
use synod_client::KeyRange;
use synod_client::rights::Secret;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse, ResponseHeader,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// A connection to an etcd cluster. It reconnects after a failure, and fails over to the next
/// endpoint if it has several.
#[derive(Clone, Debug)]
pub struct EtcdClient {
    channels: Arc<[Channel]>,
    /// The index of the channel in use, shared by all clones of this client.
    current: Arc<AtomicUsize>,
    /// The cluster ID in the first response that `check_cluster` has checked.
    cluster_id: Arc<OnceLock<u64>>,
    max_response_bytes: usize,
    /// The user name and the password.
    login: Option<(String, Secret)>,
    /// The token from the last login, shared by all clones of this client.
    token: Arc<Mutex<Option<Secret>>>,
    has_certificate: bool,
}

/// The responses of one watch.
#[derive(Debug)]
pub struct WatchStream {
    requests: mpsc::Sender<RequestUnion>,
    responses: Streaming<WatchResponse>,
}

impl EtcdClient {
    /// Connects to `endpoint`, with the TLS settings and the user credentials in `options`.
    ///
    /// # Errors
    /// If `endpoint` is malformed or unreachable, or the credentials are unreadable or refused.
    pub async fn connect(endpoint: &str, options: &ConnectOptions) -> Result<EtcdClient> {
        let mut channels = Vec::new();
        let mut first = Err(anyhow::anyhow!("no etcd endpoint was given"));
        for address in endpoint.split(',').map(str::trim).filter(|address| !address.is_empty()) {
            // Every endpoint gets a channel, for failover. A lazy channel connects at its first
            // use. Until one endpoint has accepted a connection, also try to connect right away.
            let mut channel = options.channel(address, true).await?;
            if first.is_err() {
                first = options.channel(address, false).await.map(|connected| {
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
            has_certificate: options.cert.is_some(),
        };
        etcd.log_in().await?;
        Ok(etcd)
    }

    /// Whether this client presents a certificate.
    pub(crate) fn has_certificate(&self) -> bool {
        self.has_certificate
    }

    /// Returns a client that shares this connection, but fails any request whose response is larger
    /// than `bytes`.
    pub(crate) fn with_max_response(&self, bytes: usize) -> EtcdClient {
        EtcdClient { max_response_bytes: bytes, ..self.clone() }
    }

    /// Logs in and stores the new token, if a user and password were given. This must be repeated
    /// after etcd restarts, because a restart may invalidate its tokens.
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
        *self.token.lock() = token;
        Ok(())
    }

    /// Builds a request, and waits until the channel is ready for it. The request has etcd's
    /// "require leader" option, so that a partitioned member returns an error instead of silently
    /// reporting no changes.
    async fn prepare<Q>(&self, message: Q) -> Result<(Grpc<Channel>, Request<Q>)> {
        let channel = self.channels[self.current.load(Ordering::Relaxed)].clone();
        let mut grpc = Grpc::new(channel).max_decoding_message_size(self.max_response_bytes);
        let mut request = Request::new(message);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        request.metadata_mut().insert("hasleader", "true".parse()?);
        if let Some(Secret(token)) = &*self.token.lock() {
            request.metadata_mut().insert("token", token.parse()?);
        }
        Ok((grpc, request))
    }

    /// Starts a streaming RPC to the gRPC method at `path`.
    ///
    /// # Errors
    /// If etcd rejects the request, or is unreachable.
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
        Ok(responses.context("the request to etcd failed")?.into_inner())
    }

    /// Sends one request to the gRPC method at `path`, and returns its response.
    ///
    /// # Errors
    /// If etcd rejects the request, or is unreachable.
    pub async fn unary<Q, A>(&self, path: &'static str, message: Q) -> Result<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (mut grpc, request) = self.prepare(message).await?;
        let path = PathAndQuery::from_static(path);
        let response = grpc.unary(request, path, ProstCodec::default()).await;
        Ok(response.context("the request to etcd failed")?.into_inner())
    }

    /// Like [`EtcdClient::unary`], but fails over while endpoints are down, and tries each endpoint
    /// once. The request must be safe to repeat.
    async fn at_any_endpoint<Q, A>(&self, path: &'static str, message: Q) -> Result<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        // An endpoint counts as down if it replies `Unavailable`, or after a transport error. A
        // transport error has a `source`, whereas a status that etcd has sent doesn't.
        let is_down = |status: &Status| {
            status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
        };
        for _ in 1..self.channels.len() {
            let index = self.current.load(Ordering::Relaxed);
            match self.unary(path, message.clone()).await {
                Err(error) if error.downcast_ref().is_some_and(is_down) => {
                    let next = (index + 1) % self.channels.len();
                    // A concurrent request may have switched the endpoint already.
                    let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
                }
                response => return response,
            }
        }
        self.unary(path, message).await
    }

    /// Fails if this client has several endpoints, and `header` comes from a different cluster than
    /// the earlier responses.
    pub(crate) fn check_cluster(&self, header: Option<&ResponseHeader>) -> Result<()> {
        let is_same = header
            .is_none_or(|header| *self.cluster_id.get_or_init(|| header.cluster_id) == header.cluster_id);
        ensure!(
            is_same || self.channels.len() == 1,
            "another cluster answers at one of the etcd endpoints; none of its data was copied"
        );
        Ok(())
    }

    /// Like [`EtcdClient::unary`], but fails over to other endpoints, and logs in again if the
    /// token has become invalid.
    pub(crate) async fn read<Q, A>(&self, path: &'static str, message: Q) -> Result<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let is_token_invalid = |status: &Status| status.code() == Code::Unauthenticated;
        match self.at_any_endpoint(path, message.clone()).await {
            Err(error) if self.login.is_some() && error.downcast_ref().is_some_and(is_token_invalid) => {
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

    /// Opens a stream with a single watch, which `create` describes.
    ///
    /// # Errors
    /// If etcd rejects the request, or is unreachable.
    pub async fn watch(&self, create: WatchCreateRequest) -> Result<WatchStream> {
        let (sender, mut receiver) = mpsc::channel(1);
        sender
            .send(RequestUnion::CreateRequest(create))
            .await
            .context("can't send the watch request to etcd")?;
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
            bail!(Status::new(code, format!("etcd canceled the watch. {}", response.cancel_reason)));
        }
        Ok(Some(response))
    }

    /// Requests a progress notification from etcd.
    pub fn request_progress(&self) {
        // If the queue is full, the previous request hasn't been sent yet, and a second one is
        // unnecessary.
        let _busy = self.requests.try_send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }
}

/// Converts a key range into the `key` and `range_end` fields of etcd's requests.
pub(crate) fn etcd_key_range(keys: &KeyRange) -> (Bytes, Bytes) {
    let zero = || Bytes::from_static(&[0]);
    let first = if keys.first.is_empty() { zero() } else { keys.first.clone() };
    (first, keys.end.clone().unwrap_or_else(zero))
}

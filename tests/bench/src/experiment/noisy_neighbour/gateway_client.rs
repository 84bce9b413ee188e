//! The noisy neighbour at a gateway. It has a source address of its own, and discards the
//! responses.

use std::iter::{once, repeat_n};

use anyhow::Result;
use bytes::Bytes;
use prost::Message;
use synod_client::KeyRange;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use super::fixtures::{KEY, LARGE_PREFIX, VALUE, WATCHES};

/// Any of etcd's requests, as far as its first fields are bytes or messages.
#[derive(Clone, PartialEq, Message)]
struct Fields {
    #[prost(bytes = "bytes", tag = "1")]
    first: Bytes,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    second: Vec<Bytes>,
}

/// A message that has only the field of this number.
fn field(number: u32, inner: &Fields) -> Bytes {
    let mut bytes = Vec::new();
    prost::encoding::message::encode(number, inner, &mut bytes);
    bytes.into()
}

fn key(key: impl Into<Bytes>) -> Fields {
    Fields { first: key.into(), second: Vec::new() }
}

/// A binary tree of nested transactions. Each leaf puts one key and deletes another.
fn nested(depth: u32, number: u32) -> Fields {
    let second = match depth {
        0 => [2, 3].map(|kind| field(kind, &key(format!("greedy/{kind}/{number}")))),
        _ => [0, 1].map(|half| field(4, &nested(depth - 1, 2 * number + half))),
    };
    Fields { first: Bytes::new(), second: second.into() }
}

pub(super) struct GatewayClient {
    channel: Channel,
    txn: Fields,
}

impl GatewayClient {
    pub(super) async fn connect(port: u16) -> Result<GatewayClient> {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?
            .local_address(Some([127, 0, 0, 2].into()));
        Ok(GatewayClient { channel: endpoint.connect().await?, txn: nested(13, 0) })
    }

    pub(super) async fn put(&self) -> Result<()> {
        self.call("/etcdserverpb.KV/Put", once(Fields { first: KEY.into(), second: vec![VALUE.into()] }))
            .await
    }

    pub(super) async fn list(&self) -> Result<()> {
        let KeyRange { first, end } = KeyRange::prefix(LARGE_PREFIX);
        self.call("/etcdserverpb.KV/Range", once(Fields { first, second: Vec::from_iter(end) })).await
    }

    pub(super) async fn txn(&self) -> Result<()> {
        self.call("/etcdserverpb.KV/Txn", once(self.txn.clone())).await
    }

    pub(super) async fn watch(&self) -> Result<()> {
        let [short, long] = [key(KEY), key(vec![b'g'; 1_000_000])].map(|create| key(create.encode_to_vec()));
        self.call("/etcdserverpb.Watch/Watch", repeat_n(short, WATCHES).chain(repeat_n(long, 300))).await
    }

    async fn call(
        &self,
        path: &'static str,
        requests: impl Iterator<Item = Fields> + Send + 'static,
    ) -> Result<()> {
        let (mut grpc, requests) =
            (Grpc::new(self.channel.clone()), tonic::Request::new(futures::stream::iter(requests)));
        grpc.ready().await?;
        let mut answers =
            grpc.streaming(requests, PathAndQuery::from_static(path), ProstCodec::<_, ()>::default()).await?;
        while answers.get_mut().message().await?.is_some() {}
        Ok(())
    }
}

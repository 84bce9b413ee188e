//! A gRPC client that sends each message in an HTTP/2 frame of its own, as etcd's Go client does,
//! and reads only when it is told to.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use synod_link::{Socket, host};
use ureq::http::Request;

pub(crate) struct Connection(SendRequest<Bytes>);

impl Connection {
    pub(crate) async fn open(address: &str) -> Connection {
        let stream = Socket::connect(address).await.unwrap().into_stream().unwrap();
        let mut builder = Builder::new();
        builder.initial_connection_window_size(1 << 30).data_frame_budget(usize::MAX);
        let (calls, connection) = builder.handshake(stream).await.unwrap();
        host::spawn(connection);
        Connection(calls)
    }

    /// Begins a call of `/SERVICE/METHOD`, with more headers.
    pub(crate) async fn call(&self, path: &str, headers: &[(&str, &str)]) -> Call {
        let request =
            Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let mut calls = self.0.clone().ready().await.unwrap();
        let (response, requests) = calls.send_request(request.body(()).unwrap(), false).unwrap();
        Call { requests, response, body: None, unread: BytesMut::new() }
    }

    /// Makes a call with one request.
    pub(crate) async fn unary(&self, path: &str, request: &impl Message) -> Call {
        let mut call = self.call(path, &[]).await;
        call.send(request);
        call.finish();
        call
    }
}

/// Dropping it cancels the call.
pub(crate) struct Call {
    requests: SendStream<Bytes>,
    response: ResponseFuture,
    body: Option<RecvStream>,
    unread: BytesMut,
}

impl Call {
    pub(crate) fn send(&mut self, request: &impl Message) {
        let mut frame = vec![0];
        frame.put_u32(request.encoded_len() as u32);
        request.encode(&mut frame).unwrap();
        // If the call has failed, its responses say so.
        let _ended = self.requests.send_data(frame.into(), false);
    }

    pub(crate) fn finish(&mut self) {
        let _ended = self.requests.send_data(Bytes::new(), true);
    }

    /// Waits until the response has begun, without reading any of it.
    pub(crate) async fn begin(&mut self) -> Result<(), h2::Error> {
        if self.body.is_none() {
            self.body = Some((&mut self.response).await?.into_body());
        }
        Ok(())
    }

    /// Waits for the call's gRPC status code. It must have no unread response.
    pub(crate) async fn code(mut self) -> String {
        let headers = match self.body {
            Some(mut body) => body.trailers().await.unwrap().unwrap(),
            None => (&mut self.response).await.unwrap().into_parts().0.headers,
        };
        headers["grpc-status"].to_str().unwrap().into()
    }

    /// The next response, `None` after the last, or the error of the connection.
    pub(crate) async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, h2::Error> {
        self.next_slowly(Duration::ZERO).await
    }

    /// The same, with a pause after each frame.
    pub(crate) async fn next_slowly<A: Message + Default>(
        &mut self,
        pause: Duration,
    ) -> Result<Option<A>, h2::Error> {
        self.begin().await?;
        let body = self.body.as_mut().unwrap();
        loop {
            let length = self.unread.get(1..5).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.unread.len() >= 5 + length) {
                return Ok(Some(A::decode(&self.unread.split_to(5 + length)[5..]).unwrap()));
            }
            let Some(data) = body.data().await.transpose()? else { return Ok(None) };
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            let _closed = body.flow_control().release_capacity(data.len());
            self.unread.extend_from_slice(&data);
        }
    }
}

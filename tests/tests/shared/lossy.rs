//! A learner whose replies to writes get lost on the way to its clients.

use synod_link::{Listener, Socket, host};
use synod_protocol::message::ToClient;
use synod_protocol::wire;
use tokio::io::{AsyncReadExt, AsyncWriteExt, split};

/// Whether a connection's reply of this number gets lost. The first has number 1.
pub(crate) type IsLost = fn(u64) -> bool;

/// Lets `address` lead to the learner, for as long as the runtime lives.
pub(crate) async fn listen(address: &str, learner: &str, is_lost: IsLost) {
    let mut listener = Listener::bind(address).await.unwrap();
    let learner = learner.to_string();
    host::spawn(async move {
        loop {
            let (client, _) = listener.accept_socket().await.unwrap();
            host::spawn(pass_on(learner.clone(), client, is_lost));
        }
    });
}

async fn pass_on(learner: String, client: Socket, is_lost: IsLost) {
    let server = Socket::connect(&learner).await.unwrap();
    let (mut from_client, mut to_client) = split(client.into_stream().unwrap());
    let (mut from_server, mut to_server) = split(server.into_stream().unwrap());
    host::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
    let mut frames = 0_u64;
    let mut replies = 0_u64;
    while let Ok(length) = from_server.read_u32_le().await {
        let mut body = vec![0; length as usize];
        if from_server.read_exact(&mut body).await.is_err() {
            return;
        }
        frames += 1;
        // The first frame is the greeting, which isn't a message.
        if frames > 1 && matches!(wire::decode_frame(body.clone().into()), Ok(ToClient::Replies(_))) {
            replies += 1;
            if is_lost(replies) {
                continue;
            }
        }
        if to_client.write_all(&[&length.to_le_bytes()[..], &body].concat()).await.is_err() {
            return;
        }
    }
}

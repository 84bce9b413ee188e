//! The tasks of one connection: one dials a peer, another reads until the connection ends. Both
//! only pass inputs to the event loop.
//!
//! Credit-based flow control bounds the memory for inbound frames (invariant I14 of the
//! specification). A connection has `inbound_bytes` of credit. Each message uses some credit from
//! when it is read until it is handled. When the credit runs out, reading pauses, and TCP's flow
//! control slows the sender.
//!
//! A malformed frame ends only its own connection.

use std::sync::Arc;

use synod_link::host;
use synod_link::{Frame, FrameReader, LinkError, Received};
use synod_process::HostEvent;
use synod_protocol::Control;
use synod_protocol::rights::Actor;
use synod_protocol::trace::events::TraceMessage;
use synod_protocol::transport::handshake::Greeting;
use synod_protocol::wire::Payload;
use synod_protocol::{Cluster, Introduction};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tracing::warn;

use crate::inbox::{Chore, InboxSender, Input, Peer};

/// The minimum credit that trace requests and most control messages use. Such a request is small,
/// but may cause a large reply. Charging it for the reply limits how many replies a peer can ask
/// for at once.
const REPLY_CREDIT_BYTES: usize = 64 << 10;

/// A handle that aborts its task when it is dropped.
pub(crate) struct AbortOnDrop(AbortHandle);

impl AbortOnDrop {
    pub(crate) fn spawn(work: impl Future<Output = ()> + Send + 'static) -> AbortOnDrop {
        AbortOnDrop(host::spawn(work).abort_handle())
    }

    /// Aborts the task, and waits until the task's resources have been dropped.
    pub(crate) async fn end(self) {
        self.0.abort();
        while !self.is_finished() {
            tokio::task::yield_now().await;
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Dials a node at this address, and passes its reply to the event loop.
pub(crate) async fn dial<M>(
    cluster: Arc<Cluster>,
    (to, connection): Peer,
    address: String,
    (greeting, introduction): (Box<Greeting>, Option<Introduction>),
    inputs: InboxSender<M>,
) {
    let opening = (&*greeting, introduction.as_ref());
    let called = synod_link::send_introduced(&cluster, Some(to), &address, opening).await;
    if let (Greeting::Stop(..), Err(error)) = (&*greeting, &called) {
        warn!(peer = %to, %error, "can't send a stop request to an acceptor whose disk was rolled back; retrying");
    }

    // Another process of the cluster's name has this address, and may belong to a successor or wait
    // for a restore (S13). Greet it as one does without TLS. Its certificate isn't that of `to`, so
    // take only the replies that open no link.
    if called.as_ref().is_err_and(LinkError::is_unexpected_name)
        && matches!(*greeting, Greeting::Hello(_) | Greeting::AskRosters { .. })
        && let Ok(called) = synod_link::send_introduced(&cluster, None, &address, opening).await
        && let Ok((reply @ (Greeting::Refused(_) | Greeting::Rosters(_)), link)) =
            called.read_greeting().await
    {
        return inputs.send(Input::Greeted(connection, None, reply.into(), link.into()));
    }

    match async { called?.read_greeting().await }.await {
        Ok((reply, link)) => inputs.send(Input::Greeted(connection, None, reply.into(), link.into())),
        Err(error) => inputs.ended(connection, error),
    }
}

/// Reads frames and passes them to the event loop, until the connection ends. `user` is set if the
/// peer acts as a user with limited permissions.
pub(crate) async fn read<M: Payload>(
    from: Peer,
    user: Option<Actor>,
    mut reader: FrameReader,
    window_bytes: u64,
    inputs: InboxSender<M>,
) {
    let (node, connection) = from;
    let window_bytes = window_bytes.min(u64::from(u32::MAX)).min(Semaphore::MAX_PERMITS as u64) as usize;
    let credit = &Arc::new(Semaphore::new(window_bytes));
    let acquire = |bytes: usize| async move {
        // `window_bytes` is the connection's total credit. A larger frame takes all of the credit,
        // so it waits until all earlier frames have been handled.
        let bytes = bytes.min(window_bytes) as u32;
        match Arc::clone(credit).try_acquire_many_owned(bytes) {
            Ok(permit) => permit,
            Err(_) => {
                Arc::clone(credit).acquire_many_owned(bytes).await.expect("nobody closes this semaphore")
            }
        }
    };

    if let Some(message) = user.clone().and_then(M::introduction) {
        inputs.send(Input::Event(HostEvent::Message { connection, message }.into()));
    }

    loop {
        let frame = match reader.receive::<M>().await {
            Ok(Received::Frame(frame)) => Ok(frame),
            Ok(Received::Control(control, bytes)) => {
                if let Some(user) = &user
                    && !control.is_for_any_user()
                {
                    inputs.chore(Chore::Forbidden(user.clone()));
                    return inputs.ended(connection, "a user sent an administrative request");
                }
                // These two messages are hints that modify the client's next requests. They have no
                // reply and may be frequent, so they are charged only their own size.
                let is_hint = matches!(*control, Control::OldValues(_) | Control::Select(..));
                let credit = acquire(if is_hint { bytes } else { bytes.max(REPLY_CREDIT_BYTES) }).await;
                inputs.send(Input::Control(from, control, credit));
                continue;
            }
            Ok(Received::Progress) => {
                inputs.send(Input::Progress(connection));
                continue;
            }
            Ok(_) => continue,
            Err(error) => Err(error),
        };

        match frame {
            Ok(Frame::Message(mut message, bytes)) => {
                let credit = acquire(bytes).await;
                if let Some(user) = &user {
                    let Some(signed) = message.by_user(user) else {
                        inputs.chore(Chore::Forbidden(user.clone()));
                        return inputs.ended(connection, "a user sent an administrative request");
                    };
                    message = signed;
                }
                inputs.send(Input::Message { from, message, bytes: bytes as u32, credit });
            }
            // Traces contain no keys, so every user may read them.
            Ok(Frame::Aside(TraceMessage::Ask(ask))) => {
                inputs.chore(Chore::ReportTrace(from, ask, acquire(REPLY_CREDIT_BYTES).await))
            }
            Ok(Frame::Aside(TraceMessage::Events(_))) => {
                return inputs.ended(connection, "the peer sent trace events that weren't requested");
            }
            Ok(Frame::Question) => inputs.send(Input::Ping(from)),
            Ok(Frame::Answer) => inputs.send(Input::Pong(connection)),
            Err(error) => {
                inputs.ended(connection, &error);
                let is_broken = matches!(&error, LinkError::Io(error) if error.raw_os_error().is_some());
                if !is_broken && !matches!(error, LinkError::Closed) {
                    inputs.chore(Chore::Garbage(node, error));
                }
                return;
            }
        }
    }
}

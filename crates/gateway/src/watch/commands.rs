//! The channels on which a watch stream's session sends commands to its watchers.
//!
//! A watcher polls its channel at every event, but commands are rare. With thousands of watchers,
//! each of those polls would miss the CPU's cache. So the channels of a stream share a count of the
//! commands in flight, and a watcher looks into its own channel only while there are any.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Poll;

use futures::StreamExt;
use futures::channel::mpsc;
use synod_client::Revision;
use tokio::sync::oneshot;

/// A command from the stream's `WatchSession` to one watcher.
pub(super) enum WatcherCommand {
    /// Send every event up to this revision, and then pause. The reply is the revision up to which
    /// all events have been sent. That revision is higher if the watcher was already further ahead.
    Pause(Revision, oneshot::Sender<Revision>),
    Resume,
}

/// The channels of one stream. Each command in flight holds a reference to this `Arc`.
#[derive(Default)]
pub(super) struct Channels(Arc<()>);

/// A channel holds at most a `Resume` and the next `Pause`. Tokio's would take 1.3 kB more.
pub(super) struct CommandSender(mpsc::UnboundedSender<(WatcherCommand, Arc<()>)>);

/// Only one task may use this, because the channel keeps the waker of an earlier poll.
pub(super) struct CommandReceiver {
    channel: mpsc::UnboundedReceiver<(WatcherCommand, Arc<()>)>,
    in_flight: Weak<()>,
    /// Whether the last poll has found the channel empty, so that a new command wakes the task.
    is_waiting: bool,
}

impl Channels {
    pub(super) fn open(&self) -> (CommandSender, CommandReceiver) {
        let (sender, channel) = mpsc::unbounded();
        let in_flight = Arc::downgrade(&self.0);
        (CommandSender(sender), CommandReceiver { channel, in_flight, is_waiting: false })
    }

    /// Sends a command, or drops it if its watcher has ended.
    pub(super) fn send(&self, to: &CommandSender, command: WatcherCommand) {
        let _ = to.0.unbounded_send((command, Arc::clone(&self.0)));
    }
}

impl CommandSender {
    /// Whether the watcher has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

impl CommandReceiver {
    /// Waits for the next command. Returns `None` once the stream's session has ended. This is
    /// cancel-safe.
    pub(super) async fn next(&mut self) -> Option<WatcherCommand> {
        poll_fn(|context| {
            // The session itself holds one reference.
            if self.is_waiting && self.in_flight.strong_count() == 1 {
                return Poll::Pending;
            }

            let polled = self.channel.poll_next_unpin(context);
            self.is_waiting = polled.is_pending();
            polled.map(|received| received.map(|(command, _)| command))
        })
        .await
    }
}

#[tokio::test(start_paused = true)]
async fn every_command_wakes_its_own_watcher() {
    use std::time::Duration;

    let channels = Channels::default();
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..2).map(|_| channels.open()).unzip();
    let count = |mut receiver: CommandReceiver| async move {
        let mut received = 0;
        while let Some(WatcherCommand::Pause(_, reply)) = receiver.next().await {
            received += 1;
            reply.send(Revision(received)).unwrap();
        }
    };
    let tasks = Vec::from_iter(receivers.into_iter().map(|receiver| tokio::spawn(count(receiver))));

    for (watcher, expected) in [(0, 1), (0, 2), (1, 1), (0, 3)] {
        // Both watchers are waiting by now.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (reply, replied) = oneshot::channel();
        channels.send(&senders[watcher], WatcherCommand::Pause(Revision::ZERO, reply));
        let replied = tokio::time::timeout(Duration::from_secs(1), replied).await;
        assert_eq!(replied, Ok(Ok(Revision(expected))), "a command is lost");
    }

    drop((channels, senders));
    for task in tasks {
        task.await.unwrap();
    }
}

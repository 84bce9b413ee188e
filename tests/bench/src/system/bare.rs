//! A *bare pipeline*: a mock system that imitates the messages and syncs of Synod's puts, and does
//! nothing else. Its throughput is an upper bound on what this machine allows.
//!
//! A leader sends bytes to a quorum of acceptors. They write the bytes durably, and reply with the
//! total number of bytes that they have written. Then one learner gets the bytes, and replies to
//! the client. The other acceptors and learners get the same bytes in larger batches, as in Synod.
//! Each role runs in its own process, which is another instance of this program. There are no
//! frames, checksums, keys, history, checkpoints or timers, and there is no fault tolerance.

mod roles;

use std::collections::VecDeque;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use crate::case::{Case, RequestKind};
use crate::process::{Process, ProcessKind, free_ports};
pub use roles::serve;
use roles::{REPLY_BYTES, Role, connect};

/// The number of zeros that are sent before each put's key and value, to imitate a put's overhead.
const HEADER_BYTES: usize = 52;

/// A put's key and value, and the channel that signals its reply.
type Put = (Bytes, Bytes, oneshot::Sender<()>);

/// The client's end of a bare pipeline.
#[derive(Clone, Debug)]
pub struct Bare(mpsc::UnboundedSender<Put>);

impl Bare {
    /// Starts the processes for `case`, with their files in `dir`.
    pub(crate) async fn start(case: &Case, dir: &Path) -> Result<(Bare, Vec<Process>)> {
        ensure!(case.case == RequestKind::Puts, "--against bare supports only puts\nhint: leave out --case");
        std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        let ports = free_ports(1 + case.shape.acceptors + case.shape.learners)?;
        let (acceptors, learners) = ports[1..].split_at(case.shape.acceptors);

        let mut processes_to_start = Vec::new();
        for port in acceptors {
            processes_to_start.push((
                ProcessKind::Acceptor,
                *port,
                Role::Acceptor { file: dir.join(format!("{port}.votes")) },
            ));
        }
        for port in learners {
            let put_bytes = (*port == learners[0]).then_some(HEADER_BYTES + 16 + case.value_bytes);
            processes_to_start.push((ProcessKind::Learner, *port, Role::Learner { put_bytes }));
        }

        let start = |(kind, port, role): (ProcessKind, u16, Role)| {
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("--bare").arg(serde_json::to_string(&(port, role))?);
            Process::start(kind, port.into(), command, &dir.join(format!("{port}.log")))
        };
        let mut processes = processes_to_start.into_iter().map(start).collect::<Result<Vec<_>>>()?;

        // The learner treats its first connection as the client's, so connect before the leader
        // starts.
        let learner = connect(learners[0]).await?;
        let lead = Role::Leader { acceptors: acceptors.into(), learners: learners.into() };
        processes.push(start((ProcessKind::Proposer, ports[0], lead))?);

        let (puts, waiting) = mpsc::unbounded_channel();
        // If this task fails, the puts fail too.
        tokio::spawn(drive(waiting, connect(ports[0]).await?, learner));
        Ok((Bare(puts), processes))
    }

    pub(crate) async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        let (reply, answer) = oneshot::channel();
        drop(self.0.send((key, value, reply)));
        answer.await.context("a process of the bare pipeline has ended")
    }
}

/// Sends the queued puts to the leader, and completes them in order as the learner's replies
/// arrive.
async fn drive(
    mut puts: mpsc::UnboundedReceiver<Put>,
    mut leader: TcpStream,
    mut learner: TcpStream,
) -> Result<()> {
    let (mut batch, mut pending_replies, mut out) = (Vec::new(), VecDeque::new(), BytesMut::new());
    let (mut replies, mut unread_bytes) = (vec![0; 64 << 10], 0);
    loop {
        tokio::select! {
            count = puts.recv_many(&mut batch, usize::MAX) => {
                if count == 0 {
                    return Ok(());
                }
                for (key, value, reply) in batch.drain(..) {
                    [&[0; HEADER_BYTES][..], &key, &value].into_iter().for_each(|part| out.put_slice(part));
                    pending_replies.push_back(reply);
                }
                leader.write_all_buf(&mut out).await?;
            }
            read = learner.read(&mut replies) => {
                unread_bytes += Some(read?).filter(|bytes| *bytes > 0).context("the learner of the bare pipeline closed its connection")?;
                pending_replies.drain(..unread_bytes / REPLY_BYTES).for_each(|reply| _ = reply.send(()));
                unread_bytes %= REPLY_BYTES;
            }
        }
    }
}

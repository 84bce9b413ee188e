//! A bare pipeline: the messages and syncs of puts, and nothing else. It shows what this machine
//! allows.
//!
//! A leader passes bytes to a quorum of acceptors, which write them durably and tell how many they
//! have. Then one learner gets them, and answers. The other acceptors and learners get the same
//! bytes in larger pieces, as in Synod. Each is a process: this program, started again. Absent on
//! purpose: frames, checksums, keys, the past, checkpoints, timers, and any care for faults.

mod parts;

use std::collections::VecDeque;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use crate::process::{Part, Started, free_ports};
use crate::shape::{Calls, Case};
pub use parts::serve;
use parts::{Duty, REPLY_BYTES};

/// Bytes of a put beside its key and value.
const HEAD_BYTES: usize = 52;

type Put = (Bytes, Bytes, oneshot::Sender<()>);

/// The client's end of a bare pipeline.
#[derive(Clone, Debug)]
pub struct Bare(mpsc::UnboundedSender<Put>);

impl Bare {
    /// Starts the processes for `case`, with their files in `folder`.
    pub(crate) async fn start(case: &Case, folder: &Path) -> Result<(Bare, Vec<Started>)> {
        ensure!(case.case == Calls::Puts, "a bare pipeline has only puts: leave out --case");
        std::fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
        let ports = free_ports(1 + case.shape.acceptors + case.shape.learners)?;
        let (acceptors, learners) = ports[1..].split_at(case.shape.acceptors);
        let mut duties = Vec::new();
        for port in acceptors {
            duties.push((Part::Acceptor, *port, Duty::Vote { file: folder.join(format!("{port}.votes")) }));
        }
        for port in learners {
            let put_bytes = (*port == learners[0]).then_some(HEAD_BYTES + 16 + case.value_bytes);
            duties.push((Part::Learner, *port, Duty::Learn { put_bytes }));
        }
        let start = |(part, port, duty): (Part, u16, Duty)| {
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("--bare").arg(serde_json::to_string(&(port, duty))?);
            Started::start(part, port.into(), command, &folder.join(format!("{port}.log")))
        };
        let mut processes = duties.into_iter().map(start).collect::<Result<Vec<_>>>()?;
        // The learner takes its first caller for the client.
        let learner = connect(learners[0]).await?;
        let lead = Duty::Lead { acceptors: acceptors.into(), learners: learners.into() };
        processes.push(start((Part::Proposer, ports[0], lead))?);
        let (puts, waiting) = mpsc::unbounded_channel();
        // If it fails, so do the puts.
        tokio::spawn(drive(waiting, connect(ports[0]).await?, learner));
        Ok((Bare(puts), processes))
    }

    pub(crate) async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        let (ticket, answer) = oneshot::channel();
        drop(self.0.send((key, value, ticket)));
        answer.await.context("a process of the bare pipeline has ended")
    }
}

async fn drive(
    mut puts: mpsc::UnboundedReceiver<Put>,
    mut leader: TcpStream,
    mut learner: TcpStream,
) -> Result<()> {
    let (mut batch, mut tickets, mut out) = (Vec::new(), VecDeque::new(), BytesMut::new());
    let (mut replies, mut unread_bytes) = (vec![0; 64 << 10], 0);
    loop {
        tokio::select! {
            count = puts.recv_many(&mut batch, usize::MAX) => {
                if count == 0 {
                    return Ok(());
                }
                for (key, value, ticket) in batch.drain(..) {
                    [&[0; HEAD_BYTES][..], &key, &value].into_iter().for_each(|part| out.put_slice(part));
                    tickets.push_back(ticket);
                }
                leader.write_all_buf(&mut out).await?;
            }
            read = learner.read(&mut replies) => {
                unread_bytes += Some(read?).filter(|bytes| *bytes > 0).context("the learner has ended")?;
                tickets.drain(..unread_bytes / REPLY_BYTES).for_each(|ticket| _ = ticket.send(()));
                unread_bytes %= REPLY_BYTES;
            }
        }
    }
}

/// Connects to a process that may not listen yet.
async fn connect(port: u16) -> Result<TcpStream> {
    let attempts = async {
        loop {
            match TcpStream::connect(("127.0.0.1", port)).await {
                Ok(stream) => return stream,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let stream = tokio::time::timeout(Duration::from_secs(60), attempts).await;
    let stream = stream.context("a process of the bare pipeline doesn't listen; its log tells why")?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

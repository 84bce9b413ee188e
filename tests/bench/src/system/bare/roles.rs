//! The three roles of a bare pipeline. Each process ends when its upstream connection closes.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::{Buf, Bytes, BytesMut};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use synod_protocol::tuning::Tuning;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::mpsc;

/// Bytes of the answer to a put.
pub(super) const REPLY_BYTES: usize = 40;
const PAGE_BYTES: usize = 4096;
/// Maximum size of one read or write.
const CHUNK_BYTES: usize = 1 << 20;
/// Size of an acceptor's file, which is written as a ring.
const FILE_BYTES: usize = 16 << 20;

/// The role of a process. Its peers are named by their ports.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Role {
    Leader {
        acceptors: Vec<u16>,
        learners: Vec<u16>,
    },
    Acceptor {
        file: PathBuf,
    },
    /// A learner answers each put if it is given their size.
    Learner {
        put_bytes: Option<usize>,
    },
}

/// Runs as the process that `--bare` describes.
///
/// # Errors
/// If a socket or the disk fails.
pub async fn serve(description: &str) -> Result<()> {
    // Standard input ends with the benchmark, however that ends.
    std::thread::spawn(|| {
        let _ended = std::io::stdin().read(&mut [0]);
        std::process::exit(0)
    });
    match serde_json::from_str(description)? {
        (port, Role::Leader { acceptors, learners }) => run_leader(port, &acceptors, &learners).await,
        (port, Role::Acceptor { file }) => run_acceptor(port, &file),
        (port, Role::Learner { put_bytes }) => run_learner(port, put_bytes),
    }
}

fn accept(listener: &TcpListener) -> Result<TcpStream> {
    let stream = listener.accept()?.0;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn run_acceptor(port: u16, path: &Path) -> Result<()> {
    let open = |flags: OFlags| {
        File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .custom_flags(flags.bits().cast_signed())
            .open(path)
    };
    #[cfg(target_os = "linux")]
    let open = |flags| open(flags | OFlags::DIRECT).or_else(|_| open(flags));
    let file = open(OFlags::DSYNC)?;
    let mut memory = vec![0; CHUNK_BYTES + PAGE_BYTES];
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    let chunk = &mut memory[start..start + CHUNK_BYTES];
    (0..=FILE_BYTES).step_by(CHUNK_BYTES).try_for_each(|at| file.write_all_at(chunk, at as u64))?;
    let (mut leader, mut at, mut synced_bytes) = (accept(&TcpListener::bind(("127.0.0.1", port))?)?, 0, 0);
    while let bytes @ 1.. = leader.read(chunk)? {
        let pages = &chunk[..bytes.next_multiple_of(PAGE_BYTES)];
        file.write_all_at(pages, at as u64)?;
        (at, synced_bytes) = ((at + pages.len()) % FILE_BYTES, synced_bytes + bytes as u64);
        leader.write_all(&synced_bytes.to_le_bytes())?;
    }
    Ok(())
}

fn run_learner(port: u16, put_bytes: Option<usize>) -> Result<()> {
    let listener = TcpListener::bind(("127.0.0.1", port))?;
    let mut client = put_bytes.map(|_| accept(&listener)).transpose()?;
    let (mut leader, mut chunk, mut unanswered) = (accept(&listener)?, vec![0; CHUNK_BYTES], 0);
    while let bytes @ 1.. = leader.read(&mut chunk)? {
        if let Some((client, put_bytes)) = client.as_mut().zip(put_bytes) {
            client.write_all(&chunk[..(unanswered + bytes) / put_bytes * REPLY_BYTES])?;
            unanswered = (unanswered + bytes) % put_bytes;
        }
    }
    Ok(())
}

/// An event for the leader.
enum Input {
    Puts(Bytes),
    /// This acceptor has synced so many bytes in all.
    Synced(usize, u64),
}

/// An acceptor or learner, as the leader sees it.
struct Peer {
    socket: OwnedWriteHalf,
    waiting: VecDeque<Bytes>,
    waiting_bytes: usize,
    /// Bytes that are batched before they are sent to this peer.
    min_batch_bytes: usize,
}

impl Peer {
    fn push(&mut self, puts: &Bytes) {
        self.waiting_bytes += puts.len();
        self.waiting.push_back(puts.clone());
    }

    async fn flush(&mut self) -> Result<()> {
        while self.waiting_bytes >= self.min_batch_bytes {
            let slices: Vec<_> = self.waiting.iter().map(|puts| IoSlice::new(puts)).collect();
            let mut written = self.socket.write_vectored(&slices).await?;
            self.waiting_bytes -= written;
            while let Some(first) = self.waiting.front_mut() {
                if written < first.len() {
                    first.advance(written);
                    break;
                }
                written -= first.len();
                self.waiting.pop_front();
            }
        }
        Ok(())
    }
}

async fn run_leader(port: u16, acceptors: &[u16], learners: &[u16]) -> Result<()> {
    let (quorum, mut peers) = (acceptors.len() / 2 + 1, Vec::new());
    let (inputs, mut inbox) = mpsc::unbounded_channel();
    for (number, port) in acceptors.iter().chain(learners).enumerate() {
        let ((answers, socket), inputs) = (connect(*port).await?.into_split(), inputs.clone());
        let is_on_critical_path = number < quorum || number == acceptors.len();
        let min_batch_bytes =
            if is_on_critical_path { 1 } else { Tuning::default().thrifty_flush_bytes() as usize };
        peers.push(Peer { socket, waiting: VecDeque::new(), waiting_bytes: 0, min_batch_bytes });
        tokio::spawn(async move {
            let mut answers = tokio::io::BufReader::new(answers);
            while let Ok(synced_bytes) = answers.read_u64_le().await {
                drop(inputs.send(Some(Input::Synced(number, synced_bytes))));
            }
            inputs.send(None).is_ok()
        });
    }
    let mut client = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?.accept().await?.0;
    tokio::spawn(async move {
        let mut puts = BytesMut::with_capacity(CHUNK_BYTES);
        while let Ok(1..) = client.read_buf(&mut puts).await {
            drop(inputs.send(Some(Input::Puts(puts.split().freeze()))));
            if puts.capacity() < CHUNK_BYTES / 4 {
                puts = BytesMut::with_capacity(CHUNK_BYTES);
            }
        }
        inputs.send(None).is_ok()
    });
    let (mut synced_bytes, mut open, mut sent, mut batch) =
        (vec![0; acceptors.len()], VecDeque::new(), 0, Vec::new());
    while inbox.recv_many(&mut batch, usize::MAX).await > 0 {
        for input in batch.drain(..) {
            match input.context("lost the connection to another process of the bare pipeline")? {
                Input::Synced(acceptor, bytes) => synced_bytes[acceptor] = bytes,
                Input::Puts(puts) => {
                    peers[..acceptors.len()].iter_mut().for_each(|peer| peer.push(&puts));
                    sent += puts.len() as u64;
                    open.push_back((sent, puts));
                }
            }
        }
        let chosen = open.partition_point(|(end, _)| {
            synced_bytes.iter().filter(|synced_bytes| *synced_bytes >= end).count() >= quorum
        });
        for (_, puts) in open.drain(..chosen) {
            peers[acceptors.len()..].iter_mut().for_each(|peer| peer.push(&puts));
        }
        for peer in &mut peers {
            peer.flush().await?;
        }
    }
    Ok(())
}

/// Connects to a process that may not listen yet.
pub(super) async fn connect(port: u16) -> Result<tokio::net::TcpStream> {
    let attempts = async {
        loop {
            match tokio::net::TcpStream::connect(("127.0.0.1", port)).await {
                Ok(stream) => return stream,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let stream = tokio::time::timeout(Duration::from_secs(60), attempts).await;
    let stream = stream.context("a process of the bare pipeline doesn't listen; see its log")?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

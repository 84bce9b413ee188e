//! The processes of a bare pipeline. Each ends when its caller does.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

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
/// Most bytes of one read or write.
const PIECE_BYTES: usize = 1 << 20;
/// Bytes of an acceptor's file, which is written round and round.
const FILE_BYTES: usize = 16 << 20;

/// What a process does. Others are named by their ports.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Duty {
    Lead {
        acceptors: Vec<u16>,
        learners: Vec<u16>,
    },
    Vote {
        file: PathBuf,
    },
    /// It answers each put if it knows their size.
    Learn {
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
        (port, Duty::Lead { acceptors, learners }) => lead(port, &acceptors, &learners).await,
        (port, Duty::Vote { file }) => vote(port, &file),
        (port, Duty::Learn { put_bytes }) => learn(port, put_bytes),
    }
}

fn accept(listener: &TcpListener) -> Result<TcpStream> {
    let stream = listener.accept()?.0;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn vote(port: u16, path: &Path) -> Result<()> {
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
    let mut memory = vec![0; PIECE_BYTES + PAGE_BYTES];
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    let piece = &mut memory[start..start + PIECE_BYTES];
    (0..=FILE_BYTES).step_by(PIECE_BYTES).try_for_each(|at| file.write_all_at(piece, at as u64))?;
    let (mut leader, mut at, mut held) = (accept(&TcpListener::bind(("127.0.0.1", port))?)?, 0, 0);
    while let bytes @ 1.. = leader.read(piece)? {
        let pages = &piece[..bytes.next_multiple_of(PAGE_BYTES)];
        file.write_all_at(pages, at as u64)?;
        (at, held) = ((at + pages.len()) % FILE_BYTES, held + bytes as u64);
        leader.write_all(&held.to_le_bytes())?;
    }
    Ok(())
}

fn learn(port: u16, put_bytes: Option<usize>) -> Result<()> {
    let listener = TcpListener::bind(("127.0.0.1", port))?;
    let mut client = put_bytes.map(|_| accept(&listener)).transpose()?;
    let (mut leader, mut piece, mut unanswered) = (accept(&listener)?, vec![0; PIECE_BYTES], 0);
    while let bytes @ 1.. = leader.read(&mut piece)? {
        if let Some((client, put_bytes)) = client.as_mut().zip(put_bytes) {
            client.write_all(&piece[..(unanswered + bytes) / put_bytes * REPLY_BYTES])?;
            unanswered = (unanswered + bytes) % put_bytes;
        }
    }
    Ok(())
}

/// What comes to the leader.
enum Input {
    Puts(Bytes),
    /// This acceptor has synced so many bytes in all.
    Held(usize, u64),
}

/// An acceptor or learner, as the leader sees it.
struct Peer {
    socket: OwnedWriteHalf,
    waiting: VecDeque<Bytes>,
    waiting_bytes: usize,
    /// Bytes that are gathered for it before they are sent.
    least_bytes: usize,
}

impl Peer {
    fn push(&mut self, puts: &Bytes) {
        self.waiting_bytes += puts.len();
        self.waiting.push_back(puts.clone());
    }

    async fn flush(&mut self) -> Result<()> {
        while self.waiting_bytes >= self.least_bytes {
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

async fn lead(port: u16, acceptors: &[u16], learners: &[u16]) -> Result<()> {
    let (quorum, mut peers) = (acceptors.len() / 2 + 1, Vec::new());
    let (inputs, mut inbox) = mpsc::unbounded_channel();
    for (number, port) in acceptors.iter().chain(learners).enumerate() {
        let ((answers, socket), inputs) = (super::connect(*port).await?.into_split(), inputs.clone());
        let is_awaited = number < quorum || number == acceptors.len();
        let least_bytes = if is_awaited { 1 } else { Tuning::default().late_bytes() as usize };
        peers.push(Peer { socket, waiting: VecDeque::new(), waiting_bytes: 0, least_bytes });
        tokio::spawn(async move {
            let mut answers = tokio::io::BufReader::new(answers);
            while let Ok(held) = answers.read_u64_le().await {
                drop(inputs.send(Some(Input::Held(number, held))));
            }
            inputs.send(None).is_ok()
        });
    }
    let mut client = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?.accept().await?.0;
    tokio::spawn(async move {
        let mut puts = BytesMut::with_capacity(PIECE_BYTES);
        while let Ok(1..) = client.read_buf(&mut puts).await {
            drop(inputs.send(Some(Input::Puts(puts.split().freeze()))));
            if puts.capacity() < PIECE_BYTES / 4 {
                puts = BytesMut::with_capacity(PIECE_BYTES);
            }
        }
        inputs.send(None).is_ok()
    });
    let (mut held, mut open, mut sent, mut turn) = (vec![0; acceptors.len()], VecDeque::new(), 0, Vec::new());
    while inbox.recv_many(&mut turn, usize::MAX).await > 0 {
        for input in turn.drain(..) {
            match input.context("another process has ended")? {
                Input::Held(acceptor, bytes) => held[acceptor] = bytes,
                Input::Puts(puts) => {
                    peers[..acceptors.len()].iter_mut().for_each(|peer| peer.push(&puts));
                    sent += puts.len() as u64;
                    open.push_back((sent, puts));
                }
            }
        }
        let chosen =
            open.partition_point(|(end, _)| held.iter().filter(|held| *held >= end).count() >= quorum);
        for (_, puts) in open.drain(..chosen) {
            peers[acceptors.len()..].iter_mut().for_each(|peer| peer.push(&puts));
        }
        for peer in &mut peers {
            peer.flush().await?;
        }
    }
    Ok(())
}

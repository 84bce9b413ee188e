//! Batch mode, `synod < file`: runs the prompt's lines from a file or a pipe, each as soon as it
//! arrives.

use std::io::{self, BufRead, BufReader};

use anyhow::Context;
use rustix::process::Signal;
use synod_console::{Shutdown, eprintln};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{Receiver, channel};

use super::{commands, is_quit, parse, words};
use crate::exit::{Exit, report_exit};
use crate::input::utf8;
use crate::invocation::{Invocation, Source};

/// Runs the lines of standard input. The exit code is that of the first line that fails.
pub(in crate::cli) async fn run(invocation: &mut Invocation, keep_going: bool) -> anyhow::Result<Exit> {
    invocation.source = Source::Script;
    let (mut commands, mut input, deadline) = (commands(), input(), invocation.deadline);
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut stopped = std::pin::pin!(async {
        tokio::select! {
            _ = interrupt.recv() => Exit::Signal(Signal::INT),
            _ = terminate.recv() => Exit::Signal(Signal::TERM),
        }
    });
    let (mut first, mut failures) = (None, 0);
    for number in 1.. {
        let line = tokio::select! {
            biased;
            exit = &mut stopped => return Ok(exit),
            line = input.recv() => line.transpose().context("cannot read standard input")?,
        };
        let Some(line) = line else { break };
        let parsed = match utf8::decode(&line, number).map(words::without_comment) {
            Ok(line) if is_quit(line) => break,
            Ok(line) => parse(&mut commands, line),
            Err(error) => Err(report_exit(Err(error.into()))),
        };
        let exit = match parsed {
            Err(exit) => exit,
            Ok((command, own_deadline)) => {
                invocation.deadline = own_deadline.unwrap_or(deadline);
                let mut running = std::pin::pin!(command.run(invocation));
                tokio::select! {
                    biased;
                    exit = &mut stopped => {
                        // A command that listens itself cleans up first.
                        if Shutdown::is_listening() {
                            report_exit(running.await);
                        }
                        exit
                    }
                    ended = &mut running => report_exit(ended),
                }
            }
        };
        if let Exit::Signal(_) = exit {
            eprintln!(
                "synod: interrupted at line {number}, which may have taken effect; later lines were not run"
            );
            return Ok(exit);
        }
        if exit.code() != 0 {
            let rest = if keep_going { "" } else { "; later lines were not run" };
            eprintln!("synod: line {number} failed with exit code {}{rest}", exit.code());
            if !keep_going {
                return Ok(exit);
            }
            first.get_or_insert((number, exit));
            failures += 1;
        }
    }
    let Some((number, exit)) = first else { return Ok(Exit::Ok) };
    eprintln!("synod: {failures} of the lines failed; the first was line {number}");
    Ok(exit)
}

/// Reads the lines of standard input on a thread, because reading blocks.
fn input() -> Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = channel(16);
    std::thread::spawn(move || {
        let is_in_quotes = |line: &str| words::split(words::without_comment(line)).open.is_some();
        BufReader::new(utf8::reader(io::stdin().lock())).split(b'\n').try_for_each(|line| {
            match line.as_deref().map(str::from_utf8) {
                Ok(Ok(text)) => utf8::lines(text, is_in_quotes)
                    .into_iter()
                    .try_for_each(|line| sender.blocking_send(Ok(line.into()))),
                Ok(Err(_)) | Err(_) => sender.blocking_send(line),
            }
        })
    });
    receiver
}

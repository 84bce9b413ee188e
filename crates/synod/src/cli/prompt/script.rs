//! Batch mode, `synod < file`: runs the prompt's lines from a file or a pipe, each as soon as it
//! arrives.

use std::io::{self, BufRead, BufReader};

use anyhow::{Context, ensure};
use rustix::process::Signal;
use synod_console::{Shutdown, eprintln};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{Receiver, channel};

use super::{commands, is_quit, parse, words};
use crate::exit::{Exit, Usage, report_exit};
use crate::input::utf8::{self, MAX_TEXT_MIB};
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
            line = input.recv() => line.transpose().with_context(|| format!("cannot read line {number} of standard input"))?,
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
fn input() -> Receiver<anyhow::Result<Vec<u8>>> {
    let (sender, receiver) = channel(16);
    std::thread::spawn(move || {
        let mut input = BufReader::new(utf8::reader(io::stdin().lock()));
        std::iter::from_fn(|| read_line(&mut input).transpose()).try_for_each(|line| {
            match line.as_deref().map(str::from_utf8) {
                Ok(Ok(text)) => utf8::lines(text, words::open_quote)
                    .into_iter()
                    .try_for_each(|line| sender.blocking_send(Ok(line.into()))),
                Ok(Err(_)) | Err(_) => sender.blocking_send(line),
            }
        })
    });
    receiver
}

/// The next line without its line feed, or `None` at the end of the input.
fn read_line(input: impl BufRead) -> anyhow::Result<Option<Vec<u8>>> {
    let line = input.take((MAX_TEXT_MIB << 20) + 1).split(b'\n').next().transpose()?;
    ensure!(
        line.as_ref().is_none_or(|line| line.len() as u64 <= MAX_TEXT_MIB << 20),
        Usage(format!(
            "it exceeds the limit of {MAX_TEXT_MIB} MiB; this line and later ones were not run\n\
             hint: a script has one command per line; to store a file, run `synod put KEY < FILE`"
        ))
    );
    Ok(line)
}

#[test]
fn a_line_is_read_up_to_the_limit_and_no_further() {
    use std::io::Read;

    let longest = io::repeat(b'y').take(MAX_TEXT_MIB << 20);
    let mut input = BufReader::new(longest.chain(&b"\n\n"[..]).chain(io::repeat(b'y')));
    for length in [MAX_TEXT_MIB << 20, 0] {
        assert_eq!(read_line(&mut input).unwrap().unwrap().len() as u64, length);
    }
    assert!(read_line(&mut input).unwrap_err().is::<Usage>());
}

//! The interactive prompt (a REPL). It accepts the same commands as the command line, all in one
//! session.
//!
//! Another thread reads the lines: reading blocks, and the client's connections need this one.

mod complete;
pub(super) mod script;
mod words;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::task::Waker;
use std::time::Duration;

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser};
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use synod_admin::text;
use synod_console::flags::without_empty_variables;
use synod_console::{Shutdown, eprintln};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;

use super::Command;
use super::DeadlineFlag;
use crate::cli::{aliases, examples, typos};
use crate::exit::{Exit, report_exit};
use crate::input::utf8;
use crate::invocation::{Invocation, Source};
use complete::Completer;
use words::Words;

/// The number of lines in the history file.
const MAX_HISTORY_LINES: usize = 1_000;

const KEYS: &str = "\
Tab completes commands, flags and keys. Ctrl-C interrupts a command, and Ctrl-D exits.
Put words with spaces in 'quotes' or \"quotes\". `help COMMAND` describes a command.";

/// A line of the prompt.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_version_flag = true)]
#[command(override_usage = "COMMAND [ARGUMENT]...", after_help = KEYS)]
#[command(help_template = "{subcommands}{after-help}")]
struct Line {
    #[command(flatten)]
    deadline_flag: DeadlineFlag,
    #[command(subcommand)]
    command: Command,
}

type Reader = Editor<Completer, FileHistory>;

/// Reads lines and runs their commands, until Ctrl-D.
pub(super) async fn run(invocation: &mut Invocation) -> anyhow::Result<Exit> {
    invocation.source = Source::Prompt;
    let (deadline, history) = (invocation.deadline, history());
    let mut reader = reader(Completer::new(invocation.client()), history.as_deref())?;
    let terminal = tcgetattr(std::io::stdin())?;
    let mut terminate = signal(SignalKind::terminate())?;
    eprintln!("cluster {}; type `help` for the commands, or Ctrl-D to exit", invocation.cluster.name);

    // The lines that haven't run yet. A paste delivers several at once.
    let mut pending = VecDeque::<String>::new();
    loop {
        let Some(line) = pending.pop_front() else {
            let readline = spawn_blocking(move || {
                let read = reader.readline("synod> ");
                (reader, read)
            });
            let read = tokio::select! {
                read = readline => read?,
                _ = terminate.recv() => {
                    // The line editor has changed the terminal's settings.
                    tcsetattr(std::io::stdin(), OptionalActions::Now, &terminal)?;
                    return Ok(Exit::Ok);
                }
            };
            reader = read.0;
            match read.1 {
                Ok(text) => pending.extend(words::lines(&text).into_iter().map(String::from)),
                Err(ReadlineError::Interrupted) => {}
                Err(ReadlineError::Eof) => return Ok(Exit::Ok),
                Err(error) => return Err(error).context("cannot read from this terminal"),
            }
            continue;
        };

        remember(&mut reader, &line, history.as_deref());
        let line = words::without_comment(&line);
        if is_quit(line) {
            return Ok(Exit::Ok);
        }
        let Ok((command, own_deadline)) = parse(&mut commands(), line) else { continue };
        invocation.deadline = own_deadline.unwrap_or(deadline);
        let (is_write, mut interrupt) = (command.is_write(), signal(SignalKind::interrupt())?);
        let mut any_interrupt = signal(SignalKind::interrupt())?;
        tokio::select! {
            // Signals are polled first, because a command that handles them itself stops listening
            // when it ends.
            biased;
            () = unhandled(&mut interrupt) => report_unknown_outcome(is_write),
            () = unhandled(&mut terminate) => return Ok(Exit::Ok),
            ended = command.run(invocation) => {
                if let exit @ Exit::Signal(_) = report_exit(ended) {
                    return Ok(exit);
                }
            }
        }

        // Ctrl-C cancels the rest of a paste, even if the command has handled the signal itself.
        if any_interrupt.poll_recv(&mut std::task::Context::from_waker(Waker::noop())).is_ready() {
            pending.clear();
        }
    }
}

fn commands() -> clap::Command {
    examples::below(aliases::below(without_empty_variables(Line::command())), "")
}

fn is_quit(line: &str) -> bool {
    ["exit", "quit"].contains(&line.trim())
}

/// Parses a line into its command and optional deadline. If it has no command, prints the error or
/// the requested help, and returns the exit code.
fn parse(commands: &mut clap::Command, line: &str) -> Result<(Command, Option<Duration>), Exit> {
    let Words { words, open } = words::split(line);
    if let Some(quote) = open {
        eprintln!(
            "the line has an unclosed {quote}\n\
             hint: to use {quote} inside a word, enclose the word in the other kind of quotes"
        );
        return Err(Exit::Usage);
    }
    if let Err(error) = words.iter().try_for_each(|(at, _)| utf8::check_quotes(&line[*at..], &['"', '\''])) {
        return Err(report_exit(Err(error.into())));
    }
    let words: Vec<String> = words.into_iter().map(|(_, word)| word).collect();
    let words = words::without_program(&words);
    if words.is_empty() {
        return Err(Exit::Ok);
    }
    let parsed = typos::parse(commands, self::commands, words).and_then(|matches| {
        let has_deadline = matches.value_source("deadline_ms") == Some(ValueSource::CommandLine);
        let Line { deadline_flag, command } = Line::from_arg_matches(&matches)?;
        Ok((command, has_deadline.then(|| Duration::from_millis(deadline_flag.deadline_ms))))
    });
    parsed.map_err(|error| {
        // Of `--flag=value`, an error may quote either half.
        let halves = words.iter().filter_map(|word| word.split_once('=')).flat_map(<[&str; 2]>::from);
        let quoted = words.iter().map(String::as_str).chain(halves);
        let long = Vec::from_iter(quoted.filter(|word| text::excerpt(word) != *word));
        if long.is_empty() || !error.use_stderr() {
            // If the terminal is gone, the next line can't be read either.
            let _printed = error.print();
        } else {
            let shorten = |message: String, word: &&str| message.replace(*word, &text::excerpt(word));
            eprintln!("{}", long.iter().fold(error.to_string(), shorten).trim_end());
        }
        if error.use_stderr() { Exit::Usage } else { Exit::Ok }
    })
}

/// Warns, after the terminal's `^C`, that an interrupted write has an unknown outcome.
fn report_unknown_outcome(is_write: bool) {
    let warning = "interrupted: the command may have taken effect, or may still take effect later";
    eprintln!("{}", if is_write { format!("\n{warning}") } else { String::new() });
}

/// Completes at the next signal that no command listens to.
async fn unhandled(signals: &mut Signal) {
    signals.recv().await;
    while Shutdown::is_listening() {
        signals.recv().await;
    }
}

/// The history file: `synod/history` in the user's XDG state directory.
fn history() -> Option<PathBuf> {
    let of = |variable| std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = of("XDG_STATE_HOME").or_else(|| Some(of("HOME")?.join(".local/state")))?;
    Some(state.join("synod/history"))
}

fn reader(completer: Completer, history: Option<&Path>) -> anyhow::Result<Reader> {
    let config =
        Config::builder().completion_type(CompletionType::List).max_history_size(MAX_HISTORY_LINES)?;
    let mut reader = Editor::with_config(config.build())?;
    reader.set_helper(Some(completer));
    if let Some(file) = history {
        // The file doesn't exist before the first use.
        let _absent = reader.load_history(file);
    }
    Ok(reader)
}

/// Appends a line to the history file at once, so that it survives if this process is killed.
fn remember(reader: &mut Reader, line: &str, history: Option<&Path>) {
    let is_new = reader.add_history_entry(line).unwrap_or(false);
    let Some(file) = history.filter(|_| is_new) else { return };
    let folder = file.parent().map_or(Ok(()), std::fs::create_dir_all);
    if let Err(error) = folder.map_err(ReadlineError::from).and_then(|()| reader.append_history(file)) {
        tracing::info!(%error, file = %file.display(), "failed to save a line to the prompt's history file");
    }
}

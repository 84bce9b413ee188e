//! Tab completion of commands, flags, their values, and the cluster's keys.

use std::time::Duration;

use clap::{Arg, Command, CommandFactory};
use rustyline::completion::{self, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};
use synod_admin::text;
use synod_client::{Client, KeyRange};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::Line;
use super::words::{self, Words};
use crate::cli::aliases;

/// How long Tab waits for keys.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of keys that are offered.
const MAX_KEYS: usize = 50;

pub(super) struct Completer {
    commands: Command,
    client: Client,
    runtime: Handle,
}

/// The kind of completion candidates at a position in a line.
#[derive(Debug, PartialEq, Eq)]
enum Candidates {
    /// One of these words.
    Words(Vec<String>),
    Key,
    Other,
}

impl Completer {
    /// Must be called within the client's runtime.
    pub(super) fn new(client: Client) -> Completer {
        Completer { commands: commands(), client, runtime: Handle::current() }
    }

    /// Lists keys with this prefix, as far as they arrive within the timeout.
    fn keys(&self, beginning: &str) -> Vec<String> {
        let Ok(beginning) = text::unescape(beginning) else { return Vec::new() };
        let mut list = self.client.list(KeyRange::prefix(beginning)).keys_only().limit(MAX_KEYS as u64 + 1);
        let mut keys = Vec::new();
        let all = async {
            while let Ok(Some(found)) = list.next().await {
                keys.push(text::for_terminal(text::escape(&found.key).as_bytes()).replace("..", r"\x2e\x2e"));
            }
        };
        // What has come by then is offered.
        let _late = self.runtime.block_on(async { timeout(COMPLETION_TIMEOUT, all).await });
        keys
    }
}

/// The commands of a line, each with the flags that all have.
fn commands() -> Command {
    let mut commands = aliases::below(Line::command());
    commands.build();
    commands
}

/// Determines the candidates for the partial word `begun`, which follows the words `before`.
fn candidates(commands: &Command, before: &[String], begun: &str) -> Candidates {
    let (mut command, mut arguments, mut waiting) = (commands, 0, None::<&Arg>);
    for word in words::without_program(before) {
        if waiting.take().is_some() {
            continue;
        }
        if let Some(chosen) = command.find_subcommand(word) {
            command = chosen;
        } else if let Some(flag) = word.strip_prefix("--") {
            let known = command.get_arguments().find(|argument| argument.get_long() == Some(flag));
            waiting = known
                .filter(|argument| argument.get_action().takes_values() && !argument.is_require_equals_set());
        } else {
            arguments += 1;
        }
    }
    if waiting.is_none() && command.has_subcommands() && arguments > 0 {
        return Candidates::Other;
    }
    let argument = waiting.or_else(|| command.get_positionals().nth(arguments));
    let visible = |argument: &&Arg| !argument.is_hide_set();
    if waiting.is_none() && begun.starts_with('-') {
        let flags = command.get_arguments().filter(visible).filter_map(Arg::get_long);
        return Candidates::Words(flags.map(|flag| format!("--{flag}")).collect());
    }
    if waiting.is_none() && command.has_subcommands() {
        return Candidates::Words(
            command.get_subcommands().map(|command| command.get_name().to_string()).collect(),
        );
    }
    match argument {
        Some(argument) if ["key", "keys", "from", "to"].contains(&argument.get_id().as_str()) => {
            Candidates::Key
        }
        Some(argument) if !argument.get_possible_values().is_empty() => {
            let values = argument.get_possible_values();
            Candidates::Words(values.iter().map(|value| value.get_name().to_string()).collect())
        }
        Some(_) | None => Candidates::Other,
    }
}

impl completion::Completer for Completer {
    type Candidate = Pair;

    fn complete(&self, line: &str, at: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let typed = &line[..at];
        let Words { mut words, open } = words::split(typed);
        let is_between = open.is_none() && typed.ends_with(char::is_whitespace);
        let (start, begun) = if is_between { None } else { words.pop() }.unwrap_or((at, String::new()));
        let before: Vec<String> = words.into_iter().map(|(_, word)| word).collect();
        let mut offered = match candidates(&self.commands, &before, &begun) {
            Candidates::Words(words) => {
                let fit = words.into_iter().filter(|word| word.starts_with(&begun));
                fit.map(|word| Pair { replacement: format!("{word} "), display: word }).collect()
            }
            Candidates::Key => {
                let keys = self.keys(&begun);
                let is_whole = open.is_some() || keys.len() == 1;
                let typed = |key: &str| match is_whole {
                    true => words::quote(key, open.is_some()),
                    // With several candidates, the editor inserts their common prefix.
                    false => words::plain_beginning(key).to_string(),
                };
                keys.into_iter().map(|key| Pair { replacement: typed(&key), display: key }).collect()
            }
            Candidates::Other => Vec::new(),
        };
        if offered.len() > MAX_KEYS {
            // The keys that aren't shown may have another prefix, so nothing is inserted.
            offered.truncate(MAX_KEYS);
            offered.push(Pair { replacement: typed[start..].to_string(), display: "...".to_string() });
        }
        Ok((start, offered))
    }
}

impl Helper for Completer {}
impl Highlighter for Completer {}
impl Validator for Completer {}

impl Hinter for Completer {
    type Hint = String;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(line: &[&str], begun: &str) -> Candidates {
        let before: Vec<String> = line.iter().map(ToString::to_string).collect();
        candidates(&commands(), &before, begun)
    }

    #[track_caller]
    fn has(candidates: &Candidates, word: &str) {
        let Candidates::Words(words) = candidates else { panic!("{word} isn't in {candidates:?}") };
        assert!(words.iter().any(|offered| offered == word), "{word} isn't in {words:?}");
    }

    #[test]
    fn each_position_gets_its_candidates() {
        has(&offered(&[], ""), "put");
        has(&offered(&["help"], "p"), "put");
        has(&offered(&["synod"], ""), "put");
        has(&offered(&["admin"], ""), "form");
        has(&offered(&["list"], "--"), "--reverse");
        has(&offered(&["list"], "--"), "--deadline-ms");
        has(&offered(&["list", "--output"], ""), "json");
        has(&offered(&["completions"], ""), "fish");
        for line in [
            &["get"][..],
            &["put"],
            &["list"],
            &["watch"],
            &["delete", "--prefix"],
            &["get", "--revision", "3"],
        ] {
            assert_eq!(offered(line, "a"), Candidates::Key, "{line:?}");
        }
        for line in [&["put", "list"][..], &["get", "--revision"], &["fly"], &["get", "k"]] {
            assert_eq!(offered(line, ""), Candidates::Other, "{line:?}");
        }
    }
}

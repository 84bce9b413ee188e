//! Detects mistyped flags, and improves clap's suggestions. Clap suggests names with a similar
//! spelling, whereas this module suggests synonyms, such as `put` for `set`.
//!
//! `put` needs special care. Its value may begin with a hyphen, so clap would accept a mistyped
//! flag as the value. If the value looks like a flag, the command line is therefore parsed a second
//! time, with hyphens forbidden at the start of the value. The user then gets an error, unless the
//! value follows `--`.

use std::ffi::OsStr;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command, Error};

/// Groups of synonyms for a command, mostly from other programs. If the user types an unknown
/// command that is in a group, the suggestion is the group's first name that is valid at that
/// position. For example, `synod create` suggests `put`, and `synod user create` suggests `add`.
const COMMANDS: &[&[&str]] = &[
    &["put", "add", "grant", "set", "write", "create", "insert", "update", "new", "cas"],
    &["get", "read", "cat", "show", "fetch"],
    &["delete", "remove", "revoke", "del", "rm", "unset", "drop"],
    &["list", "ls", "keys", "scan", "range", "export", "dump", "timetolive"],
    &["incr", "increment", "incrby", "decr", "counter"],
    &["watch", "subscribe", "tail", "follow"],
    &["status", "health", "info", "ping", "endpoint", "alarm"],
    &["backup", "snapshot", "save"],
    &["log", "history"],
    &["txn", "transaction", "multi"],
    &["lease", "ttl", "expire"],
    &["keep", "keep-alive", "renew"],
    &["admin members", "members", "member"],
    &["admin move-leader", "move-leader"],
    &["user login", "auth"],
];
/// Groups of synonyms for a flag, used like `COMMANDS`.
const FLAGS: &[&[&str]] = &[
    &["lease", "ttl", "expire", "expires", "ex"],
    &["if-absent", "if-not-exists", "if-missing", "nx"],
    &["prefix", "recurse", "recursive"],
    &["output", "write-out", "format", "json", "w", "o"],
    &["revision", "after", "rev"],
    &["from", "from-key"],
    &["reverse", "order", "sort-by"],
    &["stale", "consistency"],
    &["deadline-ms", "timeout", "command-timeout", "dial-timeout"],
    &["tls", "cacert", "cert"],
];

/// Parses `words` with `commands`, and adds suggestions to any error. `build` must create a fresh
/// copy of `commands`, for the second parse.
pub(super) fn parse(
    commands: &mut Command,
    build: fn() -> Command,
    words: &[impl AsRef<OsStr>],
) -> Result<ArgMatches, Error> {
    let mut parsed = commands.try_get_matches_from_mut(words);
    let is_doubtful = match &parsed {
        Ok(matches) => {
            let value = matches.subcommand_matches("put").and_then(|put| put.get_one::<String>("value"));
            value.is_some_and(|value| is_flag(value))
        }
        // This error may blame the wrong word. In `put KEY --typo VALUE`, clap takes `--typo` as
        // the value, and reports `VALUE` as the unknown argument.
        Err(error) => error.kind() == ErrorKind::UnknownArgument,
    };

    if is_doubtful {
        let strict = build()
            .mut_subcommand("put", |put| put.mut_arg("value", |value| value.allow_hyphen_values(false)));
        if let Err(error) = strict.try_get_matches_from(words)
            && text(&error, ContextKind::InvalidArg).is_some_and(|word| is_flag(&word))
        {
            parsed = Err(error);
        }
    }
    parsed.map_err(|error| advise(error, commands, words))
}

/// Whether a word has the form `--name` or `--name=value`.
fn is_flag(word: &str) -> bool {
    let name = word.strip_prefix("--").and_then(|rest| rest.split('=').next()).unwrap_or_default();
    name.starts_with(char::is_alphabetic) && name.chars().all(|c| c.is_alphanumeric() || "-_".contains(c))
}

fn text(error: &Error, kind: ContextKind) -> Option<String> {
    error.get(kind).map(ToString::to_string)
}

fn synonym(table: &[&[&'static str]], typed: &str, exists: impl Fn(&str) -> bool) -> Option<&'static str> {
    let typed = typed.to_lowercase();
    table.iter().find(|names| names.contains(&typed.as_str()))?.iter().copied().find(|name| exists(name))
}

/// Adds a synonym or a tip to an error about an unknown subcommand or flag.
fn advise(mut error: Error, commands: &Command, words: &[impl AsRef<OsStr>]) -> Error {
    // Returns the subcommand to which the word `typed` belongs, by following the subcommand names
    // before that word.
    let command_at = |typed: &str| {
        let earlier = words.iter().map(AsRef::as_ref).take_while(|word| *word != typed);
        earlier.fold(commands, |command, word| command.find_subcommand(word).unwrap_or(command))
    };

    if error.kind() == ErrorKind::InvalidSubcommand
        && let Some(typed) = text(&error, ContextKind::InvalidSubcommand)
        && let Some(name) = synonym(COMMANDS, &typed, |name| {
            name.split(' ').try_fold(command_at(&typed), Command::find_subcommand).is_some()
        })
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(name.into()));
    }

    if error.kind() == ErrorKind::UnknownArgument
        && let Some(typed) = text(&error, ContextKind::InvalidArg)
    {
        let command = command_at(&typed);
        let exists = |name: &str| command.get_arguments().any(|flag| flag.get_long() == Some(name));
        if typed.starts_with('-')
            && let Some(name) = synonym(FLAGS, typed.trim_start_matches('-'), exists)
        {
            // Remove clap's own tip, which is to pass the flag as a value.
            error.remove(ContextKind::Suggested);
            error.insert(ContextKind::SuggestedArg, ContextValue::String(format!("--{name}")));
            // Replace clap's usage line, because it shows the flag that clap itself would have
            // suggested.
            error.insert(ContextKind::Usage, ContextValue::StyledStr(command.clone().render_usage()));
        }
        if let Some(tip) = tip(command.get_name(), &typed) {
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
    }
    error
}

/// A tip for the case that `command` doesn't accept the word `typed`.
fn tip(command: &str, typed: &str) -> Option<&'static str> {
    const RANGES: &str = "`list` reads ranges: `list FROM..TO`, `list --from KEY`, `list PREFIX --reverse`";

    match (command, typed) {
        ("put", _) if is_flag(typed) => {
            Some("nothing was done; to store a value that looks like a flag, write `put KEY -- VALUE`")
        }
        ("get", "--print-value-only") => Some("`get KEY` prints only the value"),
        ("get", "--from-key" | "--from" | "--to" | "--order" | "--sort-by" | "--reverse") => Some(RANGES),
        ("get", _) if !typed.starts_with('-') => Some(RANGES),
        ("delete", "--prev-kv") => Some("`log KEY` shows a key's earlier values"),
        ("synod", "-w" | "--write-out") => Some("write `--output json` after the command"),
        _ => None,
    }
}

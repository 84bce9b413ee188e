//! The spellings that users bring along from `etcdctl` and other tools. One is accepted only where
//! it means the same here; for the others, `typos` has a tip. `--rev` and `compaction` are among
//! those, since etcd's clients see each revision one higher.

use clap::{Arg, Command};

/// Our name of a command, at any depth, and the other one.
const COMMANDS: &[(&str, &str)] = &[
    ("delete", "del"),
    ("list", "ls"),
    ("keep", "keep-alive"),
    ("remove", "delete"),
    ("password", "passwd"),
    ("give", "grant-role"),
    ("take", "revoke-role"),
];

/// Adds the aliases to each subcommand of `parent`, and to theirs.
pub(super) fn below(parent: Command) -> Command {
    parent.mut_subcommands(|command| {
        let name = command.get_name().to_string();
        let aliases = COMMANDS.iter().filter(|(ours, _)| *ours == name).map(|(_, other)| *other);
        below(command.visible_aliases(aliases).mut_args(|flag| with_aliases(flag, &name)))
    })
}

fn with_aliases(flag: Arg, command: &str) -> Arg {
    match (command, flag.get_long()) {
        // `put KEY -w` stores that value.
        ("put", Some("output")) => flag.alias("write-out"),
        (_, Some("output")) => flag.alias("write-out").short('o').visible_short_alias('w'),
        ("get" | "list", Some("keys")) => flag.alias("keys-only"),
        ("get" | "list", Some("count")) => flag.alias("count-only"),
        _ => flag,
    }
}

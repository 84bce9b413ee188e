//! Aliases for commands and flags that users know from `etcdctl` and other tools.
//!
//! An alias is accepted only if it has the same meaning in Synod. For other spellings, clap or the
//! `typos` module prints a tip instead. For example, `--rev` and `compaction` are not aliases,
//! because the revision numbers differ: revision 7 for an etcd client is revision 6 for `synod`.

use clap::{Arg, Command};

/// Pairs of a subcommand's name and its alias. They apply at any depth of subcommands.
const COMMANDS: &[(&str, &str)] = &[
    ("delete", "del"),
    ("list", "ls"),
    ("keep", "keep-alive"),
    ("remove", "delete"),
    ("password", "passwd"),
    ("give", "grant-role"),
    ("take", "revoke-role"),
];

/// Adds the aliases to all subcommands of `parent`, recursively.
pub(super) fn below(parent: Command) -> Command {
    parent.mut_subcommands(|command| {
        let name = command.get_name().to_string();
        let aliases = COMMANDS.iter().filter(|(ours, _)| *ours == name).map(|(_, other)| *other);
        below(command.visible_aliases(aliases).mut_args(|flag| with_aliases(flag, &name)))
    })
}

fn with_aliases(flag: Arg, command: &str) -> Arg {
    match (command, flag.get_long()) {
        // `put` doesn't get the short flags `-o` and `-w`, because `put KEY -w` must store the
        // value `-w`.
        ("put", Some("output")) => flag.alias("write-out"),
        (_, Some("output")) => flag.alias("write-out").short('o').visible_short_alias('w'),
        ("get" | "list", Some("keys")) => flag.alias("keys-only"),
        ("get" | "list", Some("count")) => flag.alias("count-only"),
        _ => flag,
    }
}

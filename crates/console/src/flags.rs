//! Rules that the command lines of all programs share.

use std::ffi::OsString;

use clap::{Arg, Command, Parser};

/// Parses this program's command line, or exits. An empty variable counts as unset.
pub fn parse<Flags: Parser>() -> Flags {
    parse_from(std::env::args_os())
}

/// Like [`parse`], for these words.
pub fn parse_from<Flags: Parser>(words: impl Iterator<Item = OsString>) -> Flags {
    let matches = without_empty_variables(Flags::command()).get_matches_from(words);
    Flags::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Makes a command and its subcommands ignore the environment variables that are empty. Templates
/// of systemd units, Compose files and charts leave such variables for settings without a value.
pub fn without_empty_variables(command: Command) -> Command {
    let ignore_if_empty = |flag: Arg| {
        let is_empty = flag.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
        if is_empty { flag.env(None) } else { flag }
    };
    command.mut_args(ignore_if_empty).mut_subcommands(without_empty_variables)
}

/// A parser for the ID of a process, which is given as a number or as the process's name: `1` or
/// `a1`. `roles` has the letters with which the name may begin.
pub fn id(roles: &'static str) -> impl Fn(&str) -> Result<u16, String> + Clone + Send + Sync {
    move |text| {
        let number = text.strip_prefix(|letter| roles.contains(letter)).unwrap_or(text);
        let id = number.parse().ok().filter(|id| *id > 0);
        id.ok_or_else(|| format!("expected a number from 1 to 65535, or a name such as {}1", &roles[..1]))
    }
}

#[test]
fn an_id_is_a_number_or_a_name_of_the_right_role() {
    assert_eq!(["1", "a1", "a65535"].map(id("a")), [Ok(1), Ok(1), Ok(65535)]);
    assert_eq!(id("apl")("l2"), Ok(2));
    for wrong in ["p1", "a", "aa1", "a0", "0", "65536", ""] {
        assert!(id("a")(wrong).is_err(), "{wrong}");
    }
}

//! The syntax of key ranges, as `list`, `watch`, `txn` and `role` accept it.

use anyhow::ensure;
use clap::Args;
use synod_admin::text;
use synod_client::KeyRange;

use crate::exit::Usage;

#[derive(Debug, Args)]
pub(crate) struct KeyRangeArgs {
    /// A key prefix; or FROM..TO for the keys from FROM up to, but excluding, TO. Either bound may
    /// be left out: `..` is all keys. \x2e\x2e is two dots in a name
    #[arg(value_name = "PREFIX|FROM..TO")]
    pub(crate) keys: Option<String>,
    /// Treat the argument as a prefix, even if it contains `..`
    #[arg(long, require_equals = true, conflicts_with = "exact")]
    prefix: Option<Option<String>>,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY", conflicts_with = "exact")]
    from: Option<String>,
    /// Only keys before this one
    #[arg(long, value_name = "KEY", conflicts_with = "exact")]
    to: Option<String>,
    /// Only the key with exactly this name
    #[arg(long)]
    exact: bool,
}

impl KeyRangeArgs {
    /// The arguments `--prefix TYPED`.
    pub(crate) fn prefix(typed: &str) -> KeyRangeArgs {
        KeyRangeArgs { keys: Some(typed.into()), prefix: Some(None), from: None, to: None, exact: false }
    }

    /// The intersection of all given bounds; all keys if none is given.
    pub(crate) fn keys(&self) -> anyhow::Result<KeyRange> {
        let typed = self.keys.as_deref().unwrap_or_default();
        let mut keys = match &self.prefix {
            Some(Some(prefix)) => {
                ensure!(
                    self.keys.is_none(),
                    Usage(format!(
                        "two prefixes were given, `{prefix}` and `{typed}`, but only one is allowed"
                    ))
                );
                KeyRange::prefix(text::unescape(prefix)?)
            }
            Some(None) => KeyRange::prefix(text::unescape(typed)?),
            None if self.exact => KeyRange::one(text::unescape(typed)?),
            None => parse(typed)?,
        };
        narrow(&mut keys, self.from.as_deref().unwrap_or_default(), self.to.as_deref().unwrap_or_default())?;
        Ok(keys)
    }

    /// Like `keys`, but refuses empty input: for rights, a script's unset variable must not mean
    /// all keys.
    pub(crate) fn named_keys(&self) -> anyhow::Result<KeyRange> {
        let words = [&self.keys, self.prefix.as_ref().unwrap_or(&None), &self.from, &self.to];
        let shortest = words.into_iter().flatten().map(String::len).min();
        ensure!(
            shortest > Some(0),
            Usage(
                "no keys were specified; nothing was done\n\
             hint: give a prefix, a range FROM..TO, or `..` for all keys"
                    .into()
            )
        );
        self.keys()
    }

    /// The argument, if it is taken as FROM..TO.
    pub(crate) fn range(&self) -> Option<&str> {
        self.keys.as_deref().filter(|typed| typed.contains("..") && self.prefix.is_none() && !self.exact)
    }
}

/// Parses a prefix or range: `service/`, `a..b`, `a..` or the empty text.
pub(crate) fn parse(typed: &str) -> anyhow::Result<KeyRange> {
    let Some((from, to)) = typed.split_once("..") else {
        return Ok(KeyRange::prefix(text::unescape(typed)?));
    };
    let mut keys = KeyRange::all();
    narrow(&mut keys, from, to)?;
    Ok(keys)
}

/// Leaves only the keys from `from` up to `to`. An empty text is no bound.
fn narrow(keys: &mut KeyRange, from: &str, to: &str) -> anyhow::Result<()> {
    keys.first = keys.first.clone().max(text::unescape(from)?.into());
    if !to.is_empty() {
        keys.end = keys.end.take().into_iter().chain([text::unescape(to)?.into()]).min();
    }
    ensure!(
        !keys.is_empty(),
        Usage(format!(
            "the range from {:?} to {:?} is empty, because its end doesn't sort after its start\n\
             hint: if the two dots are part of a key, write them as \\x2e\\x2e",
            text::escape(&keys.first),
            text::escape(keys.end.as_deref().unwrap_or_default())
        ))
    );
    Ok(())
}

/// Formats a key range in the syntax that this module parses.
pub(crate) fn typed(keys: &KeyRange) -> String {
    let first = word(&keys.first);
    // In `a...b`, the first two dots divide.
    let from = first.strip_suffix('.').map_or_else(|| first.clone(), |rest| format!("{rest}\\x2e"));
    match &keys.end {
        None => format!("{from}.."),
        _ if keys.single().is_some_and(|key| !key.is_empty()) => format!("{first} --exact"),
        _ if *keys == KeyRange::prefix(keys.first.clone()) => first,
        Some(end) => format!("{from}..{}", word(end)),
    }
}

/// A key as one word that is neither a range nor a flag.
fn word(key: &[u8]) -> String {
    let marks = [("..", r"\x2e\x2e"), (" ", r"\x20"), ("'", r"\x27"), ("\"", r"\x22")];
    let word = marks.iter().fold(text::escape(key), |word, (mark, written)| word.replace(mark, written));
    word.strip_prefix('-').map_or_else(|| word.clone(), |rest| format!("\\x2d{rest}"))
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn named(line: &str) -> anyhow::Result<KeyRange> {
        let command = KeyRangeArgs::augment_args(Command::new("").no_binary_name(true));
        KeyRangeArgs::from_arg_matches(&command.try_get_matches_from(line.split(' '))?)?.named_keys()
    }

    #[test]
    fn two_dots_are_a_range_unless_a_flag_or_escape_says_otherwise() {
        assert_eq!(named("a..b").unwrap(), KeyRange::range("a", "b"));
        for line in ["--prefix a..b", "a..b --prefix", "--prefix=a..b", r"a\x2e\x2eb"] {
            assert_eq!(named(line).unwrap(), KeyRange::prefix("a..b"), "{line}");
        }
        assert_eq!(named("--from a..b --to c..").unwrap(), KeyRange::range("a..b", "c.."));
        assert_eq!(named("a --from ak --to z").unwrap(), KeyRange::range("ak", "b"));
        for line in ["", "--prefix", "--from a --to=", "b..a", "--prefix=a b"] {
            assert!(named(line).unwrap_err().is::<Usage>(), "{line}");
        }
    }

    #[test]
    fn whatever_keys_are_shown_can_be_typed() {
        let names: [&[u8]; 11] =
            [b"", b"\0", b"-a", b".", b"...", b"a --exact", b"a.", b"a..b", b"a\xff", b"c:\\", b"\xff"];
        for (at, name) in names.into_iter().enumerate() {
            let ranges = names[at + 1..].iter().map(|end| KeyRange::range(name, *end));
            for keys in ranges.chain([
                KeyRange::one(name),
                KeyRange::prefix(name),
                KeyRange { first: name.into(), end: None },
            ]) {
                assert_eq!(named(&typed(&keys)).unwrap(), keys, "{}", typed(&keys));
            }
        }
    }
}

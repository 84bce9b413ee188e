//! `synod txn`: parses a transaction from lines of text, and runs it.

use std::io::IsTerminal;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};
use synod_admin::text;
use synod_client::txn::{Action, Comparison, Condition, Predicate, Step, StepResult, Txn};
use synod_client::{Committed, KeyRange};
use synod_console::eprintln;
use synod_protocol::Revision;
use synod_protocol::input::read_at_most;

use crate::exit::{Exit, Usage};
use crate::input::{key_range, utf8};
use crate::invocation::Invocation;
use crate::output::{Format, object, print_json};

const LINES: &str = "\
Lines:
  if KEY = VALUE               also != < >; all are false for a missing key
  if version KEY = 3           number of puts since the key was created; 0 if it is missing
  if modified KEY = 17         revision of the last put; `created` is that of the first
  if absent KEY
  if present KEY
  then put KEY VALUE           runs if every condition holds
  then delete KEY
  then get KEY
  then list PREFIX|FROM..TO    `then delete-all PREFIX|FROM..TO` removes them
  else ...                     runs if a condition doesn't hold

Put words with spaces in \"double quotes\"; \\xNN is any byte; # begins a comment.

Exit code 1 if a condition didn't hold, 2 if a line can't be parsed, 4 if the results of the reads are
unavailable.";

/// Run an atomic transaction: one list of steps if all conditions hold, otherwise another.
#[derive(Debug, Args)]
#[command(after_help = LINES)]
pub(crate) struct TxnCommand {
    /// The lines; read from standard input if none are given
    #[arg(value_name = "LINE")]
    lines: Vec<String>,
    /// Allow a `delete-all` that removes every key of the cluster
    #[arg(long)]
    all: bool,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl TxnCommand {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let text = if self.lines.is_empty() { read_lines(invocation)? } else { self.lines.join("\n").into() };
        let txn = parse(utf8::decode(&text, 1)?).map_err(|error| Usage(format!("{error:#}")))?;
        ensure!(
            self.all || !txn.then.iter().chain(&txn.otherwise).any(deletes_everything),
            Usage(
                "a `delete-all` line would delete every key; nothing was done\n\
                 hint: if that is what you want, add --all"
                    .into()
            )
        );

        let Committed { held, revision, seen } = invocation.client().txn(txn.clone()).await?.value;
        let branch = if held { &txn.then } else { &txn.otherwise };
        let lacks_reads =
            seen.is_none() && branch.iter().any(|step| matches!(step, Step::Do(Action::Read(_))));
        let steps = seen.map(|seen| seen.steps);
        match &steps {
            _ if self.output == Format::Json => {
                let steps = steps.map(|steps| steps.iter().map(step).collect::<Vec<_>>());
                let revision = revision.map(|revision| revision.0);
                print_json(&json!({"held": held, "revision": revision, "steps": steps}));
            }
            Some(steps) => steps.iter().for_each(|done| print(done, self.output)),
            None => {}
        }
        let held_words = if held { "the conditions held" } else { "a condition didn't hold" };
        match revision {
            Some(revision) => eprintln!("{held_words}; revision {revision}"),
            None => eprintln!("{held_words}; nothing was changed"),
        }

        // With any other exit code, the empty output would tell a script that no key exists.
        if lacks_reads {
            eprintln!(
                "the transaction ran, but the results of its reads are unavailable: they exceed the 8 \
                 MiB limit of a response, or the learner that had them has stopped\n\
                 hint: read the keys with `synod list`"
            );
            return Ok(Exit::Unknown);
        }
        Ok(if held { Exit::Ok } else { Exit::Failed })
    }
}

/// Whether a step deletes all keys. The bounds `\x00` and `\xff` are common ways to write that too.
fn deletes_everything(step: &Step) -> bool {
    let Step::Do(Action::Delete(KeyRange { first, end })) = step else { return false };
    first[..] <= [0][..] && end.as_ref().is_none_or(|end| end.starts_with(&[0xff]))
}

fn print(done: &StepResult, format: Format) {
    match done {
        StepResult::Put | StepResult::Txn(_) => {}
        StepResult::Deleted(count) => eprintln!("{count} deleted"),
        StepResult::Read(found) => found.iter().for_each(|found| format.found(found, false)),
    }
}

/// The result of a step, as JSON.
fn step(done: &StepResult) -> Value {
    match done {
        StepResult::Put => json!({"put": true}),
        StepResult::Deleted(count) => json!({"deleted": count}),
        StepResult::Read(found) => {
            json!({"found": found.iter().map(|found| object(found, false)).collect::<Vec<_>>()})
        }
        StepResult::Txn(held) => json!({"held": held}),
    }
}

fn read_lines(invocation: &Invocation) -> anyhow::Result<Vec<u8>> {
    let stdin = invocation.input()?;
    if stdin.is_terminal() {
        eprintln!("reading lines such as `if absent KEY`, `then put KEY VALUE`; end them with Ctrl-D");
    }
    read_at_most(utf8::reader(stdin.lock()), utf8::MAX_TEXT_MIB)
        .context("nothing was done, because the transaction can't be read from standard input")
}

/// The transaction that the lines describe.
fn parse(lines: &str) -> anyhow::Result<Txn> {
    let mut txn = Txn::new();
    for (number, line) in utf8::lines(lines, open_quote).into_iter().enumerate() {
        add_commented(&mut txn, line).with_context(|| {
            format!(
                "cannot parse line {} ({}), so nothing was done (see `synod txn --help`)",
                number + 1,
                text::excerpt(line)
            )
        })?;
    }
    if txn == Txn::new() {
        bail!(
            "the transaction has no steps\n\
             hint: write lines such as `then put KEY VALUE`; `synod txn --help` shows the syntax"
        );
    }
    Ok(txn)
}

/// Adds a line. A word that begins with # is a key or value where the line needs one, as in `then
/// put colour #fff`. Elsewhere it begins a comment.
fn add_commented(txn: &mut Txn, line: &str) -> anyhow::Result<()> {
    let mut parts = before_comments(line);
    add(txn, line).or_else(|error| if parts.any(|part| add(txn, part).is_ok()) { Ok(()) } else { Err(error) })
}

/// The beginnings of a line that a comment may follow.
fn before_comments(line: &str) -> impl Iterator<Item = &str> {
    word_starts(line).filter(|at| line[*at..].starts_with('#')).map(|at| &line[..at])
}

/// The quote that is still open at the end of a line. A quote in a comment doesn't count.
fn open_quote(line: &str) -> Option<char> {
    // A line that begins with a quote is the rest of a quoted word.
    let is_complete = |part: &str| part.starts_with('"') || add(&mut Txn::new(), part).is_ok();
    (text::raw_words(line).is_err() && !before_comments(line).any(is_complete)).then_some('"')
}

/// The offsets of a line's first words: the five of the longest valid line, and one more.
fn word_starts(line: &str) -> impl Iterator<Item = usize> {
    let (mut is_quoted, mut is_escaped, mut is_between) = (false, false, true);
    let begins_word = move |(at, character): (usize, char)| {
        let was_between = is_between;
        is_quoted ^= character == '"' && !is_escaped;
        is_between = character.is_ascii_whitespace() && !is_quoted && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        (was_between && !is_between).then_some(at)
    };
    line.char_indices().filter_map(begins_word).take(6)
}

fn add(txn: &mut Txn, line: &str) -> anyhow::Result<()> {
    let words = text::raw_words(line)?;
    // Refuse the quotes that a shell or a script would read otherwise.
    word_starts(line).try_for_each(|at| utf8::check_quotes(&line[at..], &['"']))?;
    let Some((first, rest)) = words.split_first() else { return Ok(()) };
    match first.as_str() {
        "if" => {
            let (key, test) = condition(&text::words(line)?[1..])?;
            txn.when.push(Condition { keys: KeyRange::one(key), test });
        }
        "then" => txn.then.push(Step::Do(action(rest)?)),
        "else" => txn.otherwise.push(Step::Do(action(rest)?)),
        _ => bail!("a line must begin with `if`, `then` or `else`"),
    }
    Ok(())
}

fn condition(words: &[Vec<u8>]) -> anyhow::Result<(Vec<u8>, Predicate<Bytes>)> {
    let (key, test) = match words {
        [word, key] if word == b"absent" => (key, Predicate::ABSENT),
        [word, key] if word == b"present" => (key, Predicate::Version(Comparison::Greater, 0)),
        [key, is, value] => (key, Predicate::Value(comparison(is)?, value.clone().into())),
        [what, key, is, number] => {
            let (is, number) = (comparison(is)?, text::excerpt(&text::escape(number)));
            let number: u64 = number.parse().with_context(|| format!("{number:?} is not a number"))?;
            let test = match &what[..] {
                b"version" => Predicate::Version(is, number),
                b"created" => Predicate::Created(is, Revision(number)),
                b"modified" => Predicate::Modified(is, Revision(number)),
                _ => bail!("only `version`, `created` and `modified` can be compared with a number"),
            };
            (key, test)
        }
        _ => bail!(
            "expected a condition such as `absent KEY`, `present KEY`, `KEY = VALUE` or `version KEY = 3`"
        ),
    };
    Ok((key.clone(), test))
}

fn comparison(word: &[u8]) -> anyhow::Result<Comparison> {
    Ok(match word {
        b"=" => Comparison::Equal,
        b"!=" => Comparison::Different,
        b"<" => Comparison::Less,
        b">" => Comparison::Greater,
        _ => bail!("`{}` must be one of = != < >", text::excerpt(&text::escape(word))),
    })
}

fn action(words: &[String]) -> anyhow::Result<Action<Bytes>> {
    let [what, key, rest @ ..] = words else {
        bail!("expected an operation and a key after `then` or `else`")
    };
    let one = || text::unescape(key).map(KeyRange::one);
    Ok(match (&what[..], rest) {
        ("put", [value]) => Action::put(text::unescape(key)?, text::unescape(value)?),
        ("put", _) => bail!("`put` needs a key and a value; enclose a value with spaces in double quotes"),
        ("delete", []) => Action::Delete(one()?),
        ("get", []) => Action::Read(one()?),
        ("delete-all", []) => Action::Delete(key_range::parse(key)?),
        ("list", []) => Action::Read(key_range::parse(key)?),
        _ => bail!("expected put, get, delete, list or delete-all, followed by one key"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_become_a_transaction() {
        let lines =
            "if a = \"x y\"\n\nif version b > 3\nif absent c\nthen put a \\x00\nthen list s/\nelse get a";
        let expected = Txn::new()
            .when(KeyRange::one("a"), Predicate::Value(Comparison::Equal, "x y".into()))
            .when(KeyRange::one("b"), Predicate::Version(Comparison::Greater, 3))
            .when(KeyRange::one("c"), Predicate::ABSENT)
            .then(Action::put("a", "\0"))
            .then(Action::Read(KeyRange::prefix("s/")))
            .otherwise(Action::Read(KeyRange::one("a")));
        assert_eq!(parse(lines).unwrap(), expected);
    }

    #[test]
    fn comments_are_left_out_and_escaped_dots_are_no_range() {
        let lines =
            "# a \" \\\r\nthen put a #fff # white\nthen put b \"x # y\"\n #\nthen delete-all a\\x2e\\x2eb #c";
        let puts = Txn::new().then(Action::put("a", "#fff")).then(Action::put("b", "x # y"));
        assert_eq!(parse(lines).unwrap(), puts.then(Action::Delete(KeyRange::prefix("a..b"))));
    }

    #[test]
    fn lines_end_in_any_way_and_quoted_words_stay_as_they_are() {
        let puts =
            Txn::new().then(Action::put("it's", "x\r 'y' \u{201c}")).then(Action::put("b", "{\"c\":1}"));
        let lines = ["# 5\"", "then put it's \"x\r 'y' \u{201c}\" # 'z'", r#"then put b "{\"c\":1}""#];
        for end in ["\n", "\r\n", "\r", "\n\u{feff}"] {
            assert_eq!(parse(&lines.join(end)).unwrap(), puts, "{end:?}");
        }
    }

    /// In quadratic time, this would take hours.
    #[test]
    fn long_quoted_values_are_parsed_in_linear_time() {
        for part in ["x\r", " # ", "\r # "] {
            let value = part.repeat(100_000);
            let txn = parse(&format!("then put a \"{value}\" # 5\"\rthen get b")).unwrap();
            assert!(txn == Txn::new().then(Action::put("a", value)).then(Action::Read(KeyRange::one("b"))));
        }
    }

    #[test]
    fn a_syntax_error_is_reported_with_its_line() {
        for (lines, why) in [
            ("", "has no steps"),
            ("then put a b c", "double quotes"),
            ("then put a \"b # c", "isn't closed"),
            ("if a ~ b", "must be one of"),
            ("if version a = x", "is not a number"),
            ("if size a = 3", "only `version`"),
            ("then get a\nwhen a", "line 2 (when a)"),
            ("then get a\rwhen a", "line 2 (when a)"),
            ("if a = 'x'", "single quotes can't"),
            ("then put a \u{201c}x\u{201d}", "typographic"),
            ("then put a {\"b\":1}", "JSON"),
            (&format!("when {}", "x".repeat(9_999))[..], "x...), so nothing"),
            ("else frob a", "expected put, get"),
            ("then put \\q b", "write \\\\ for a backslash"),
        ] {
            let error = format!("{:#}", parse(lines).unwrap_err());
            assert!(error.contains(why), "{lines}: {error}");
        }
    }
}

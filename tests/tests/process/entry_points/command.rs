//! The `synod` command as an entry point: a process for each call.

use std::process::{Command, Stdio};

use futures::future::LocalBoxFuture;
use futures::stream::{self, LocalBoxStream};
use futures::{FutureExt, StreamExt};
use rustix::process::Signal;
use serde_json::Value;
use synod_tests::signal;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdout};

use super::calls::{Answer, Call, Change, Entry, Span, Unanswered};
use super::{End, EntryPoint, Heard, Hold, Line};

/// The flags that each command gets.
pub(super) struct Synod(pub(super) Vec<String>);

/// A program that is asked to stop when this is dropped.
pub(super) struct Running {
    pub(super) child: Child,
    output: BufReader<ChildStdout>,
}

impl Running {
    pub(super) fn start(mut command: Command) -> Running {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = tokio::process::Command::from(command).spawn().unwrap();
        Running { output: BufReader::new(child.stdout.take().unwrap()), child }
    }

    pub(super) async fn line(&mut self) -> Option<String> {
        (&mut self.output).lines().next_line().await.unwrap()
    }

    fn stop(&self) {
        if let Some(pid) = self.child.id() {
            signal(pid, Signal::TERM);
            signal(pid, Signal::CONT);
        }
    }

    /// Its exit code, output and messages.
    async fn ended(mut self) -> (Option<i32>, String, String) {
        let (mut output, mut said, mut errors) =
            (String::new(), String::new(), self.child.stderr.take().unwrap());
        tokio::try_join!(self.output.read_to_string(&mut output), errors.read_to_string(&mut said)).unwrap();
        (self.child.wait().await.unwrap().code(), output, said)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Synod {
    /// Spaces divide the words of `line`; `+` is a space within a word.
    pub(super) fn start(&self, line: &str) -> Running {
        let mut command = synod_tests::command("synod");
        command.args(&self.0).args(line.split(' ').map(|word| word.replace('+', " ")));
        // Files lie beside the cluster file.
        command.stderr(Stdio::piped()).current_dir(std::path::Path::new(&self.0[1]).parent().unwrap());
        Running::start(command)
    }

    /// What a command prints, if it succeeds.
    pub(super) async fn prints(&self, line: &str) -> Option<String> {
        let (code, output, _) = self.start(line).ended().await;
        (code == Some(0)).then_some(output)
    }
}

impl EntryPoint for Synod {
    fn name(&self) -> &'static str {
        "command"
    }

    fn call<'a>(&'a self, call: &'a Call) -> LocalBoxFuture<'a, Result<Answer, Unanswered>> {
        Box::pin(self.start(&typed(call)).ended().map(move |(code, output, said)| match code {
            Some(3) => Err(Unanswered::Failed),
            Some(4) => Err(Unanswered::Unknown),
            Some(1) if said.contains("permission denied") => Err(Unanswered::Denied),
            Some(1) if said.contains("overloaded") => Err(Unanswered::Failed),
            _ => {
                assert!(!said.contains("synod: "), "{call:?}: exit code {code:?}: {said}");
                let (answer, is_ok) = answer(call, &output, &said);
                assert_eq!(code, Some(i32::from(!is_ok)), "{call:?}: {output}{said}");
                Ok(answer)
            }
        }))
    }

    fn watch(&self, keys: Span, after: u64) -> LocalBoxStream<'_, Heard> {
        let watch = self.start(&format!("watch {} --after {after} --output json", range(&keys)));
        let next = async |mut watch: Running| {
            let message: Value = watch.line().await?.parse().unwrap();
            let [key, before, after] =
                ["key", "before", "value"].map(|name| message[name].as_str().map(String::from));
            let revision = message["revision"].as_u64().unwrap();
            Some((Heard::Change(Change { revision, key: key.unwrap(), before, after }), watch))
        };
        stream::unfold(watch, next).boxed_local()
    }

    fn hold<'a>(&'a self, line: Line, name: &'a str, ttl_s: u64) -> LocalBoxFuture<'a, Option<Hold>> {
        let (typed, lost) = match line {
            Line::Lock => {
                (format!("lock {name} --ttl {ttl_s} -- sh -c echo+$SYNOD_FENCING_TOKEN;exec+cat"), 75)
            }
            Line::Election => (format!("elect {name} me --ttl {ttl_s}"), 1),
        };
        let mut holder = self.start(&typed);
        Box::pin(async move {
            let token = holder.line().await?.split('\t').next().unwrap().parse().unwrap();
            let end = move |end| match end {
                End::GiveUp => {
                    holder.stop();
                    holder.ended().map(drop).boxed_local()
                }
                End::HearOfLoss => holder
                    .ended()
                    .map(move |(code, _, said)| assert_eq!(code, Some(lost), "{said}"))
                    .boxed_local(),
            };
            Some(Hold { token, end: Box::new(end) })
        })
    }
}

fn range(keys: &Span) -> String {
    format!("{}..{}", keys.start, keys.end)
}

fn typed(call: &Call) -> String {
    match call {
        Call::Put(key, value) => format!("put {key} {value}"),
        Call::Delete(key) => format!("delete {key}"),
        Call::Txn { key, below, value, clear, read } => {
            let (clear, read) = (range(clear), range(read));
            let then = format!("then+delete-all+{clear} then+put+{key}+{value} then+list+{read}");
            format!("txn --all --output json if+version+{key}+<+{below} {then} else+list+{read}")
        }
        Call::Get(key) => format!("get {key} --output json"),
        Call::List { keys, limit, reverse, at } => {
            let mut line = format!("list {} --output json", range(keys));
            line.extend(limit.map(|limit| format!(" --limit {limit}")));
            line.extend(at.map(|at| format!(" --revision {at}")));
            line + if *reverse { " --reverse" } else { "" }
        }
        Call::Count(keys) => format!("list {} --count", range(keys)),
    }
}

/// The answer, and whether the exit code must be 0.
fn answer(call: &Call, output: &str, said: &str) -> (Answer, bool) {
    let lines: Vec<Value> = output.lines().map(|line| line.parse().unwrap()).collect();
    let revision =
        said.split_once("revision ").map(|(_, rest)| rest.lines().next().unwrap().parse().unwrap());
    let (none, entries) = (Answer::default(), |all: &Vec<Value>| all.iter().map(entry).collect());
    match call {
        Call::Put(..) | Call::Delete(_) => (Answer { changed: revision, ..none }, revision.is_some()),
        Call::Txn { .. } => {
            let read = lines[0]["steps"].as_array().map(|steps| &steps[steps.len() - 1]["found"]);
            let found = read.map(|found| entries(found.as_array().unwrap()));
            (Answer { changed: lines[0]["revision"].as_u64(), found, ..none }, revision.is_some())
        }
        Call::Get(_) => (Answer { found: Some(entries(&lines)), ..none }, !lines.is_empty()),
        Call::List { at, .. } => {
            (Answer { found: Some(entries(&lines)), as_of: revision.filter(|_| at.is_none()), ..none }, true)
        }
        Call::Count(_) => (Answer { count: Some(lines[0].as_u64().unwrap()), ..none }, true),
    }
}

fn entry(message: &Value) -> Entry {
    let [key, value] = ["key", "value"].map(|name| message[name].as_str().unwrap().into());
    let [created, modified, version] =
        ["created", "modified", "version"].map(|name| message[name].as_u64().unwrap());
    Entry { key, value, created, modified, version }
}

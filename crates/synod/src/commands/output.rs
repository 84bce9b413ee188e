//! How commands print data: for people, for programs, or byte for byte.

use std::fmt::Display;
use std::io::Write;

use clap::ValueEnum;
use serde::Serialize;
use serde_json::{Value, json};
use synod_client::Found;
use synod_console::{Output, println};
use synod_operator::text;

/// The form of what a command prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Form {
    /// Lines for people; bytes that a terminal can't show are written \xNN
    Table,
    /// JSON for programs, an object a line; keys and values are written as in a table
    Json,
    /// Keys and values byte for byte; otherwise the same as a table
    Raw,
}

impl Form {
    /// Prints a line of keys, values and other words, which tabs divide.
    pub(super) fn line(self, words: &[&[u8]]) {
        let mut line = match self {
            Form::Table | Form::Json => {
                let shown: Vec<String> = words.iter().map(|word| text::show(word)).collect();
                shown.join("\t").into_bytes()
            }
            Form::Raw => words.join(&b'\t'),
        };
        line.push(b'\n');
        // After an error, the program was asked to stop already.
        let _asked = Output.write_all(&line);
    }

    /// Prints a key with its value and revisions, or without the value.
    pub(super) fn found(self, found: &Found, keys_only: bool) {
        let Found { key, record } = found;
        match self {
            Form::Json => println!("{}", object(found, keys_only)),
            Form::Table | Form::Raw if keys_only => self.line(&[key]),
            Form::Table | Form::Raw => self.line(&[key, &record.value]),
        }
    }

    /// Prints what has no keys or values in it.
    pub(super) fn report(self, report: &(impl Serialize + Display)) -> anyhow::Result<()> {
        match self {
            Form::Json => println!("{}", serde_json::to_string(report)?),
            Form::Table | Form::Raw => println!("{}", report.to_string().trim_end()),
        }
        Ok(())
    }
}

/// A key as JSON.
pub(super) fn object(Found { key, record }: &Found, keys_only: bool) -> Value {
    let stamp = record.stamp;
    let mut object = json!({
        "key": text::show(key),
        "created": stamp.created.0, "modified": stamp.modified.0, "version": stamp.version,
    });
    if !keys_only {
        object["value"] = text::show(&record.value).into();
    }
    object
}

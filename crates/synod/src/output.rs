//! Prints the results of commands as tables for people, as JSON for programs, or as raw bytes.

use std::fmt::Display;
use std::io::{IsTerminal, Write, stdout};
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::ValueEnum;
use serde::Serialize;
use serde_json::{Value, json};
use synod_admin::text;
use synod_client::KeyValue;
use synod_console::{Output, println};
use synod_protocol::printable;

/// The output format of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Lines for people; bytes that a terminal can't show are written \xNN
    Table,
    /// JSON for programs, one object per line; keys are escaped, values are not
    Json,
    /// Keys and values byte for byte, except on a terminal; otherwise the same as a table
    Raw,
}

impl Format {
    /// Prints one line of tab-separated fields.
    pub(crate) fn line(self, words: &[&[u8]]) {
        let mut line = match self {
            Format::Table | Format::Json => {
                let shown: Vec<String> = words.iter().map(|word| text::escape(word)).collect();
                shown.join("\t").into_bytes()
            }
            Format::Raw => words.join(&b'\t'),
        };
        line.push(b'\n');
        print(&line);
    }

    /// Prints a key and, unless `keys_only` is set, its value. JSON also includes the key's
    /// revisions and version.
    pub(crate) fn found(self, found: &KeyValue, keys_only: bool) {
        let KeyValue { key, record } = found;
        match self {
            Format::Json => print_json(&object(found, keys_only)),
            Format::Table | Format::Raw if keys_only => self.line(&[key]),
            Format::Table | Format::Raw => self.line(&[key, &record.value]),
        }
    }

    /// Prints a command's result: `object` for programs, or `text` for people.
    pub(crate) fn result(self, object: &Value, text: impl Display) {
        match self {
            Format::Json => print_json(object),
            Format::Table | Format::Raw => print_report(text),
        }
    }

    /// Prints the outcome of a command, but only if the format is JSON. In the other formats,
    /// nothing is needed, because the command already describes its outcome on standard error.
    pub(crate) fn receipt(self, object: &Value) {
        if self == Format::Json {
            print_json(object);
        }
    }

    /// Prints a report, such as the cluster's status. Don't use this for stored keys or values,
    /// because it ignores `Raw` and always escapes control characters.
    pub(crate) fn report(self, report: &(impl Serialize + Display)) -> anyhow::Result<()> {
        match self {
            Format::Json => println!("{}", escape_json(&serde_json::to_string(report)?)),
            Format::Table | Format::Raw => print_report(report),
        }
        Ok(())
    }
}

/// Prints JSON objects, one per line, so that the output is valid JSON only once it is complete.
///
/// The end of each object is held back until the next one begins. If the program fails or is
/// killed, its last line is therefore unfinished, and no reader takes the output for a whole list.
#[derive(Default)]
pub(crate) struct JsonLines {
    has_open_line: bool,
}

impl JsonLines {
    /// The size up to which POSIX guarantees that a write to a pipe is atomic.
    const ATOMIC_BYTES: usize = 512;

    pub(crate) fn print(&mut self, object: &Value) {
        if is_terminal() {
            return print_json(object);
        }

        let line = object.to_string();
        let previous_end = if self.has_open_line { "}\n" } else { "" };
        let bytes = [previous_end, line.strip_suffix('}').unwrap_or(&line)].concat().into_bytes();
        self.has_open_line = true;

        // The standard library would split the write after the line break, so that part bypasses
        // it. If that write fails, `print` tries again, and handles the error.
        let written = rustix::io::write(stdout(), &bytes[..bytes.len().min(JsonLines::ATOMIC_BYTES)]);
        print(&bytes[written.unwrap_or(0)..]);
    }

    /// Ends the last line. With `has_more`, marks it to say that further keys were left out.
    pub(crate) fn finish(self, has_more: bool) {
        if self.has_open_line {
            print(if has_more { b",\"more\":true}\n" } else { b"}\n" });
        }
    }
}

/// Converts a key and its record to a JSON object.
pub(crate) fn object(KeyValue { key, record }: &KeyValue, keys_only: bool) -> Value {
    let stamp = record.stamp;
    let mut object = json!({
        "key": text::escape(key),
        "created": stamp.created.0, "modified": stamp.modified.0, "version": stamp.version,
    });
    if !keys_only {
        set_value(&mut object, "value", &record.value);
        // A null tells `import` that the key had no lease. Exports of 0.1.6 lack the field.
        object["lease"] = record.lease.map(|lease| lease.to_string()).into();
    }
    object
}

/// Stores `value` in the JSON field `field`. If the value isn't UTF-8, that field gets an escaped
/// form, and a second field with the suffix `_base64` gets the exact bytes.
pub(crate) fn set_value(object: &mut Value, field: &str, value: &[u8]) {
    if let Ok(text) = str::from_utf8(value) {
        object[field] = text.into();
    } else {
        object[field] = text::escape(value).into();
        object[format!("{field}_base64")] = BASE64_STANDARD.encode(value).into();
    }
}

/// Prints untrusted bytes. They are written unchanged to files and pipes, but control characters
/// are escaped on a terminal.
pub(crate) fn print(bytes: &[u8]) {
    let shown = is_terminal().then(|| text::for_terminal(bytes));
    // Ignore a write error. `Output` handles it by asking the program to shut down.
    let _asked =
        Output.write_all(shown.as_ref().map_or(bytes, String::as_bytes)).and_then(|()| Output.flush());
}

/// Prints a line of JSON. On a terminal, control and invisible characters are written as JSON
/// escapes.
pub(crate) fn print_json(object: &Value) {
    let line = object.to_string();
    println!("{}", if is_terminal() { escape_json(&line) } else { line });
}

/// Replaces control and invisible characters with `\uXXXX` escapes, which doesn't change the JSON
/// value.
fn escape_json(json: &str) -> String {
    let mut line = String::with_capacity(json.len());
    for character in json.chars() {
        if text::is_hidden(character) {
            line.extend(character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            line.push(character);
        }
    }
    line
}

/// Prints a report for people. Control and invisible characters are escaped even if the output is a
/// file or a pipe, because people often display such output on a terminal later.
pub(crate) fn print_report(report: impl Display) {
    println!("{}", printable(report.to_string().trim_end()));
}

pub(crate) fn is_terminal() -> bool {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| stdout().is_terminal());
    *IS_TERMINAL
}

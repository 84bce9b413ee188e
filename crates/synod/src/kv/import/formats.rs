//! Parses the JSON exports of Synod, Consul and etcd, for `synod import`.
//!
//! All three formats have objects with `key` and `value`, but encode these fields differently. etcd
//! encodes both in base64, Consul only the value, and Synod neither.
//!
//! Unless `--from` specifies the format, it is detected from an object's other fields. For example,
//! etcd's objects have a `mod_revision`, and Consul's have a number called `flags`. An object
//! without such fields is "unmarked", and is read in Synod's format, unless it is part of a range
//! response from etcd.

use anyhow::{Context, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::ValueEnum;
use serde_json::{Deserializer, Value};
use synod_admin::text;
use synod_protocol::Revision;

/// The program that wrote an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Source {
    /// Keys have escapes such as \xNN, and values are text, unless there is a `value_base64`
    Synod,
    /// Keys are text, and values are base64
    Consul,
    /// Keys and values are base64
    Etcd,
}

/// What an export says about a key's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leased {
    No,
    Yes,
    /// The export was written by Synod 0.1.6 or earlier, which didn't show leases.
    Unknown,
}

/// A decoded key and its value.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) leased: Leased,
    /// The revisions that created and last modified the key, in Synod's numbering.
    pub(super) created: Option<Revision>,
    pub(super) modified: Option<Revision>,
}

/// What is known about the input as a whole.
#[derive(Debug, Default)]
pub(super) struct Summary {
    /// Whether there was no JSON at all. An export without keys, such as `[]`, doesn't count.
    pub(super) is_blank: bool,
    /// Why the export lacks keys or values, if it does.
    pub(super) gap: Option<&'static str>,
    pub(super) has_consul_flags: bool,
}

/// Escapes and shortens a key for an error message.
pub(super) fn name(key: &[u8]) -> String {
    text::excerpt(&text::escape(key))
}

/// Parses a sequence of JSON objects or arrays of objects, regardless of line breaks, and passes
/// each entry to `take`.
pub(super) fn read(
    input: &str,
    from: Option<Source>,
    take: impl FnMut(Entry) -> anyhow::Result<()>,
) -> anyhow::Result<Summary> {
    let summary = Summary { is_blank: input.trim().is_empty(), ..Summary::default() };
    let mut reader = Reader { from, take, summary, evidence: MisreadEvidence::default() };
    let mut stream = Deserializer::from_str(input).into_iter::<Value>();
    loop {
        let start = input.len() - input[stream.byte_offset()..].trim_start().len();
        let line = || format!("line {}", input[..start].matches('\n').count() + 1);
        match stream.next() {
            None => break,
            Some(Ok(document)) => reader.document(&document).with_context(line)?,
            Some(Err(error)) if error.is_eof() => {
                bail!("the input is incomplete: the JSON that begins in {} has no end", line())
            }
            Some(Err(error)) => bail!(
                "{} isn't the JSON that `synod list --output json`, `consul kv export` or `etcdctl get -w json` \
                 writes: {error}",
                line()
            ),
        }
    }

    if from.is_none() {
        reader.evidence.check()?;
    }
    if reader.evidence.etcd_keys > 0 && reader.evidence.etcd_values == 0 {
        reader.summary.gap = Some("no key has a value, as after `etcdctl get --keys-only`");
    }
    Ok(reader.summary)
}

struct Reader<F> {
    from: Option<Source>,
    take: F,
    summary: Summary,
    evidence: MisreadEvidence,
}

/// Evidence that the format was detected wrongly, which would import garbled keys or values. It is
/// judged after the whole input has been read.
///
/// Plain words such as `true` or `8080` happen to be valid base64. So a string counts as "evidently
/// base64" only if it also ends with the padding `=`, or decodes to printable ASCII.
#[derive(Default)]
struct MisreadEvidence {
    /// The number of objects in etcd's format.
    etcd_keys: usize,
    /// How many of those objects have a `value` field. etcd omits that field for an empty value, so
    /// a few objects without it are normal. If no object has it, the export was probably made with
    /// `--keys-only`.
    etcd_values: usize,
    /// The number of unmarked objects.
    unmarked: usize,
    /// How many unmarked objects could be etcd's, because the value is valid base64 and the key is
    /// the base64 encoding of text.
    encoded: usize,
    /// Whether one of the `encoded` objects is evidently base64: its key or value has padding, or
    /// both decode to printable ASCII.
    is_evident: bool,
    /// Whether an unmarked object looks like an edited Consul object. It has a base64 value and a
    /// `flags` field, but `flags` isn't a plain number. For example, a script may have turned the
    /// number into `null` or `"0x2a"`.
    may_be_consuls: bool,
    /// Whether any object is in Consul's format.
    has_consuls: bool,
    /// Whether an unmarked object has a value that is evidently base64. This is suspicious if other
    /// objects are in Consul's format. The whole input may then come from Consul, and a script may
    /// have removed each `flags` field that was 0.
    has_encoded_value: bool,
    /// Whether any value is evidently base64, among the objects that were read as Consul's and
    /// whose `flags` is a number in quotes, such as `"1"`. `None` if no such object has a value.
    ///
    /// `Some(false)` is suspicious. `flags` may be a field that a user has added to a Synod export,
    /// and the values may be plain text that must not be decoded.
    quoted_is_evident: Option<bool>,
}

impl MisreadEvidence {
    fn note_unmarked(&mut self, object: &Value) {
        let [key, value] = ["key", "value"].map(|field| object[field].as_str().unwrap_or("?"));
        let is_text =
            |bytes: Vec<u8>| str::from_utf8(&bytes).is_ok_and(|key| !key.contains(char::is_control));
        self.unmarked += 1;
        if BASE64_STANDARD.decode(value).is_ok_and(|value| !value.is_empty()) {
            let is_encoded = value.ends_with('=') || is_readable(value);
            self.has_encoded_value |= is_encoded;
            self.may_be_consuls |= match object.get("flags").or(object.get("Flags")) {
                None | Some(Value::Array(_) | Value::Object(_)) => false,
                // A boolean or a word in `flags` may be a field that a user has added to a Synod
                // export. So suspect Consul only if the value is evidently base64.
                Some(Value::Bool(_)) => is_encoded,
                Some(Value::String(word)) if word.starts_with(char::is_alphabetic) => is_encoded,
                Some(_) => true,
            };
        }
        if BASE64_STANDARD.decode(key).is_ok_and(is_text) && BASE64_STANDARD.decode(value).is_ok() {
            self.encoded += 1;
            self.is_evident |=
                key.ends_with('=') || value.ends_with('=') || [key, value].into_iter().all(is_readable);
        }
    }

    fn note_consuls(&mut self, object: &Value) {
        self.has_consuls = true;
        let value = object["value"].as_str().unwrap_or_default();
        if object["flags"].is_string() && !value.is_empty() {
            *self.quoted_is_evident.get_or_insert(false) |= value.ends_with('=') || is_readable(value);
        }
    }

    /// Fails if the evidence suggests that the input was read in the wrong format.
    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            !self.is_evident || self.encoded < self.unmarked,
            "all keys and values look like base64, as in etcd's exports: add --from etcd to decode them, or \
             --from synod to store them as they are"
        );
        ensure!(
            !(self.may_be_consuls
                || (self.has_consuls && self.has_encoded_value)
                || self.quoted_is_evident == Some(false)),
            "the input has `flags` and a value that looks like base64, as in Consul's exports: add --from consul to \
             decode the values, or --from synod to store them as they are"
        );
        Ok(())
    }
}

impl<F: FnMut(Entry) -> anyhow::Result<()>> Reader<F> {
    /// Reads one JSON document: an object, an array of objects, or etcd's response to a range
    /// query.
    fn document(&mut self, document: &Value) -> anyhow::Result<()> {
        let is_response = document.get("key").is_none() && has_any(document, &["header", "kvs"]);
        let (objects, source) = match document {
            Value::Array(objects) => (objects, self.from),
            _ if !is_response => return self.object(document, self.from),
            _ => {
                let length = document["kvs"].as_array().map_or(0, Vec::len) as u64;
                if document["more"] == true || number(document, &["count"]) > Some(length) {
                    self.summary.gap = Some("etcd has left out some keys, as with `etcdctl get --limit`");
                }
                let Some(objects) = document["kvs"].as_array() else {
                    ensure!(
                        document.as_object().is_some_and(|fields| fields.keys().eq(["header"])),
                        "this etcd response has no field `kvs`; export the keys with `etcdctl get \
                         --prefix '' -w json`"
                    );
                    return Ok(());
                };
                (objects, self.from.or(Some(Source::Etcd)))
            }
        };
        let mut numbered = (1..).zip(objects);
        numbered.try_for_each(|(number, object)| {
            self.object(object, source).with_context(|| format!("object {number}"))
        })
    }

    fn object(&mut self, object: &Value, source: Option<Source>) -> anyhow::Result<()> {
        let source = source.or_else(|| detect_source(object)).unwrap_or_else(|| {
            self.evidence.note_unmarked(object);
            Source::Synod
        });

        // Consul's HTTP API capitalizes the field names.
        let field = |lower: &str, upper: &str| match object.get(upper) {
            Some(field) if source == Source::Consul => field,
            _ => &object[lower],
        };

        let key = field("key", "Key").as_str().context("each object needs a string field `key`")?;
        let key = match source {
            Source::Synod => text::unescape(key)?,
            Source::Consul => key.into(),
            Source::Etcd => decode(key, "key", key.as_bytes(), source)?,
        };

        let value = match (source, field("value", "Value")) {
            (Source::Synod, _) if object["value_base64"].is_string() => {
                let coded = object["value_base64"].as_str().unwrap_or_default();
                BASE64_STANDARD.decode(coded).context("`value_base64` isn't base64")?
            }
            (Source::Synod, Value::String(value)) => value.clone().into(),
            (Source::Synod, Value::Null) => {
                bail!("{} needs a string field `value`, which `list --keys` doesn't export", name(&key))
            }
            (_, Value::String(coded)) => decode(coded, "value", &key, source)?,
            (Source::Etcd, Value::Null) => Vec::new(),
            (Source::Consul, Value::Null) if has_any(object, &["value", "Value"]) => Vec::new(),
            _ => bail!("{} needs a string field `value`", name(&key)),
        };

        let is_set = |field: &Value| !(field.is_null() || *field == 0 || *field == "0");
        if source == Source::Consul {
            self.evidence.note_consuls(object);
        }
        if source == Source::Consul && is_set(field("flags", "Flags")) {
            self.summary.has_consul_flags = true;
        }
        if object["more"] == true {
            self.summary.gap = Some("`synod list --limit` has left out some keys");
        }
        if source == Source::Etcd {
            self.evidence.etcd_keys += 1;
            self.evidence.etcd_values += usize::from(has_any(object, &["value"]));
        }

        let revision = |synod: &str, etcd: [&str; 2], consul: &str| match source {
            Source::Synod => number(object, &[synod]).map(Revision),
            Source::Consul => number(object, &[consul]).map(Revision),
            // etcd's revisions are one higher than Synod's.
            Source::Etcd => number(object, &etcd).map(|it| Revision(it.saturating_sub(1))),
        };
        let created = revision("created", ["create_revision", "createRevision"], "CreateIndex");
        let modified = revision("modified", ["mod_revision", "modRevision"], "ModifyIndex");

        let leased = match object.get("lease") {
            Some(lease) if is_set(lease) && *lease != "" => Leased::Yes,
            None if source == Source::Synod && created.is_some() && modified.is_some() => Leased::Unknown,
            Some(_) | None => Leased::No,
        };
        (self.take)(Entry { key, value, leased, created, modified })
    }
}

/// The whole number in the first of these fields that has one. It may be in quotes or end in `.0`,
/// because etcd's JSON API and some conversion tools write numbers like that.
fn number(object: &Value, fields: &[&str]) -> Option<u64> {
    fields.iter().find_map(|field| {
        let text = object[field].as_str().map_or_else(|| object[field].to_string(), String::from);
        text.trim().trim_end_matches(".0").parse().ok()
    })
}

/// Whether `coded` is the base64 encoding of printable ASCII text.
fn is_readable(coded: &str) -> bool {
    let is_printable = |byte: &u8| (b' '..=b'~').contains(byte);
    !coded.is_empty() && BASE64_STANDARD.decode(coded).is_ok_and(|it| it.iter().all(is_printable))
}

fn has_any(object: &Value, fields: &[&str]) -> bool {
    fields.iter().any(|field| object.get(field).is_some())
}

/// Detects which program wrote an object, from the fields that are specific to that program.
///
/// Users may add fields to a Synod export, and their names may clash with those of etcd or Consul.
/// So Synod's fields are checked first, and the fields of etcd and Consul count only if they
/// contain numbers.
fn detect_source(object: &Value) -> Option<Source> {
    let is_number = |field: &str| object[field].is_number() || number(object, &[field]).is_some();
    if has_any(object, &["created", "modified", "value_base64"]) {
        Some(Source::Synod)
    } else if ["create_revision", "mod_revision", "createRevision", "modRevision"].into_iter().any(is_number)
    {
        Some(Source::Etcd)
    } else {
        ["flags", "Flags", "CreateIndex", "ModifyIndex"].into_iter().any(is_number).then_some(Source::Consul)
    }
}

fn decode(coded: &str, field: &str, key: &[u8], source: Source) -> anyhow::Result<Vec<u8>> {
    let program = if source == Source::Etcd { "etcd" } else { "Consul" };
    BASE64_STANDARD.decode(coded).ok().with_context(|| {
        format!(
            "{} looks like an export of {program}, but its `{field}` isn't base64; if it is plain text, \
             add --from synod",
            name(key)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entries as `KEY=VALUE`, then what the export lacks; or the error.
    fn outcome(input: &str, from: Option<Source>) -> String {
        let mut words = Vec::new();
        let summary = read(input, from, |Entry { key, value, .. }| {
            words.push(format!("{}={}", text::escape(&key), text::escape(&value)));
            Ok(())
        });
        match summary {
            Ok(summary) => {
                words.extend(summary.gap.map(String::from));
                words.extend(summary.has_consul_flags.then(|| "with flags".into()));
                words.join(" ")
            }
            Err(error) => format!("{error:#}"),
        }
    }

    #[test]
    fn each_export_is_decoded_in_its_own_way() {
        for (input, expected) in [
            (
                r#"{"key":"a\\x00","value":"ODA="} [{"key":"b","value":"?","value_base64":"/w=="}]"#,
                r"a\x00=ODA= b=\xff",
            ),
            (r#"{"key":"YQ==","value":"ODA=","created":1}"#, "YQ===ODA="),
            (
                r#"[{"key":"c:\\q","flags":0,"value":"ODA="},{"key":"d/","flags":0,"value":""}]"#,
                r"c:\\q=80 d/=",
            ),
            (r#"[{"Key":"a","Flags":0,"Value":null},{"Key":"b","Flags":0,"Value":"/w=="}]"#, r"a= b=\xff"),
            (
                r#"{"header":{},"kvs":[{"key":"YQ=="},{"key":"/w==","value":"ODA="}],"count":2}"#,
                r"a= \xff=80",
            ),
            (r#"{"key":"YQ==","mod_revision":"2","value":"ODA="}"#, "a=80"),
            (
                r#"[{"key":"a","flags":"0","value":"ODA="},{"Key":"b","Flags":"0","Value":"ODA="}]"#,
                "a=80 b=80",
            ),
            (r#"{"header":{"revision":1}}"#, ""),
            (r#"{"key":"a","value":"abcd","created":1,"flags":0,"mod_revision":2}"#, "a=abcd"),
            (r#"{"key":"a","value":"abcd","flags":["x"],"mod_revision":"new"}"#, "a=abcd"),
            (r#"{"key":"user","value":"root"}"#, "user=root"),
            (r#"{"key":"a","flags":"beta","value":"true"}"#, "a=true"),
            (r#"{"key":"a","flags":false,"value":"8080"}"#, "a=8080"),
            (r#"{"key":"a","flags":0,"value":"ODA="} {"key":"b","value":"8080"}"#, "a=80 b=8080"),
        ] {
            assert_eq!(outcome(input, None), expected);
        }
        let bare = r#"{"key":"YQ==","value":"ODA="}"#;
        let forced = [Source::Synod, Source::Consul, Source::Etcd].map(|from| outcome(bare, Some(from)));
        assert_eq!(forced, ["YQ===ODA=", "YQ===80", "a=80"]);
    }

    #[test]
    fn only_an_export_of_an_earlier_release_has_unknown_leases() {
        for (fields, expected) in [
            (r#""created":1"#, Leased::No),
            (r#""created":1,"modified":2,"lease":null"#, Leased::No),
            (r#""created":1,"modified":2,"lease":"7f""#, Leased::Yes),
            (r#""created":1.0,"modified":"2""#, Leased::Unknown),
            (r#""mod_revision":2"#, Leased::No),
            (r#""mod_revision":2,"lease":-7"#, Leased::Yes),
        ] {
            let mut leased = None;
            let input = format!(r#"{{"key":"YQ==","value":"",{fields}}}"#);
            read(&input, None, |entry| {
                leased = Some(entry.leased);
                Ok(())
            })
            .unwrap();
            assert_eq!(leased, Some(expected), "{fields}");
        }
    }

    #[test]
    fn what_might_be_misread_or_lost_is_named() {
        for (input, words) in [
            (r#"{"key":"YQ==","value":"ODA="}"#, "look like base64"),
            (r#"{"key":"Zm9v","value":"YmFy"}"#, "look like base64"),
            (r#"{"header":{},"kvs":[{"key":"YQ=="}]}"#, "--keys-only"),
            (r#"{"header":{},"count":3}"#, "no field `kvs`"),
            (r#"[{"key":"a","flags":0,"value":"x y"}]"#, "object 1: a looks like an export of Consul"),
            (r#"{"key":"a","flags":null,"value":"ODA="}"#, "--from consul"),
            (r#"{"key":"a","flags":"0x2a","value":"ODA="}"#, "--from consul"),
            (r#"{"key":"a","flags":"1","value":"8080"}"#, "--from synod"),
            (r#"{"key":"a","Flags":null,"value":"ODA="}"#, "--from consul"),
            (r#"{"key":"a","flags":"none","value":"YmFy"}"#, "--from consul"),
            (r#"[{"key":"a","value":"ODA="},{"key":"b","flags":7,"value":"ODA="}]"#, "--from consul"),
            (r#"{"key":"a","flags":0}"#, "needs a string field `value`"),
            (r#"{"key":"a","value":1}"#, "needs a string field `value`"),
            (r#"{"key":"a","flags":7,"value":""}"#, "with flags"),
            (r#"{"kvs":[],"more":true}"#, "left out"),
            (r#"{"kvs":[{"key":"YQ==","value":"ODA="}],"count":"2"}"#, "left out"),
            (r#"{"key":"a","value":"","more":true}"#, "left out"),
            ("{\"key\":\"a\",\"value\":\"\"}\n{\"key\":\"b\",\"value\":\"\"", "begins in line 2 has no end"),
            (r#"[{"key":"a","flags":0,"value":""},"#, "has no end"),
            (&format!(r#"{{"key":"{}"}}"#, "k".repeat(9_999))[..], "k... needs"),
        ] {
            let outcome = outcome(input, None);
            assert!(outcome.contains(words), "{words}: {outcome}");
        }
    }
}

//! Reads etcd's configuration file, which is YAML or JSON, and keeps the source text of each value.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

use anyhow::{Result, anyhow};
use encoding_rs_io::DecodeReaderBytesBuilder;
use serde::Deserialize;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Spanned};

pub(super) type Table = BTreeMap<String, Spanned<Node>>;

/// A value in the file.
pub(super) enum Node {
    Null,
    Scalar(serde_json::Value),
    List(Vec<Node>),
    Table(Table),
}

/// Reads UTF-8, or like etcd also UTF-16 with a byte order mark.
pub(super) fn read_text(path: &str) -> Result<String> {
    let file = std::fs::File::open(path)?;
    let mut bytes = Vec::new();
    DecodeReaderBytesBuilder::new().utf8_passthru(true).build(file).read_to_end(&mut bytes)?;

    String::from_utf8(bytes).map_err(|error| {
        let line = error.as_bytes()[..error.utf8_error().valid_up_to()].split(|byte| *byte == b'\n').count();
        anyhow!("line {line} isn't UTF-8: save the file as UTF-8")
    })
}

pub(super) fn parse(text: &str) -> Result<Table> {
    // As in etcd, a line that a script has appended overrides an earlier one.
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    let table: Option<Table> =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| anyhow!("{error}"))?;
    Ok(table.unwrap_or_default())
}

/// How `node` is written in `file`. A table is elided, because it may contain secrets.
pub(super) fn source_text(node: &Spanned<Node>, file: &str) -> String {
    let span = node.defined.span();
    match node.value {
        Node::Null | Node::Scalar(_) => {
            file.chars().skip(span.offset() as usize).take(span.len() as usize).collect()
        }
        Node::List(_) => format!("[{}]", node.value.as_flag()),
        Node::Table(_) => "{...}".into(),
    }
}

/// The integer that etcd reads from this source text. This follows `resolve` in go-yaml 2, which
/// differs from YAML 1.2. etcd then converts the file to JSON, where `8e9` becomes an integer.
pub(super) fn integer(source: &str) -> Option<i128> {
    let plain = source.replace('_', "").to_ascii_lowercase();
    let unsigned = plain.strip_prefix(['+', '-']).unwrap_or(&plain);
    if source.starts_with('_') {
        return None;
    }

    let (digits, radix) = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)]
        .into_iter()
        .find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, radix)))
        .unwrap_or((unsigned, 10));
    if !digits.starts_with('+')
        && let Ok(magnitude) = u64::from_str_radix(digits, radix).map(i128::from)
    {
        return Some(if plain.starts_with('-') { -magnitude } else { magnitude });
    }

    let float: f64 = plain.parse().ok()?;
    (float.fract() == 0.0 && float.abs() < u64::MAX as f64).then_some(float as i128)
}

impl Node {
    /// The value in the syntax of the command line.
    pub(super) fn as_flag(&self) -> String {
        match self {
            Node::Null => String::new(),
            Node::Scalar(serde_json::Value::String(text)) => text.clone(),
            Node::List(items) => Vec::from_iter(items.iter().map(Node::as_flag)).join(","),
            Node::Scalar(_) | Node::Table(_) => self.to_json().to_string(),
        }
    }

    fn to_json(&self) -> serde_json::Value {
        match self {
            Node::Null => serde_json::Value::Null,
            Node::Scalar(value) => value.clone(),
            Node::List(items) => items.iter().map(Node::to_json).collect(),
            Node::Table(table) => table.iter().map(|(key, node)| (key, node.value.to_json())).collect(),
        }
    }
}

// A derived untagged enum would buffer its content, and so lose the spans.
impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! visit_scalars {
    ($($method:ident: $kind:ty),*) => {
        $(fn $method<E: Error>(self, value: $kind) -> Result<Node, E> {
            Ok(Node::Scalar(serde_json::to_value(value).unwrap_or_else(|_| value.to_string().into())))
        })*
    };
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    visit_scalars!(visit_bool: bool, visit_str: &str, visit_f64: f64);
    visit_scalars!(visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128);

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Node, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(items)).map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<Node, A::Error> {
        Table::deserialize(MapAccessDeserializer::new(entries)).map(Node::Table)
    }
}

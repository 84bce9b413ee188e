//! Parses etcd's config file, which is YAML or JSON. The syntax is that of YAML 1.2. The meaning
//! follows go-yaml 2, the library that etcd uses, so that both programs read a file alike.
//!
//! This module builds a tree of nodes from the events of a YAML parser, and keeps every scalar as
//! text. So a name or path that looks like a number, a boolean or a date stays as it was written. A
//! scalar is converted to a [number](Node::integer) only if its flag expects one.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use encoding_rs_io::DecodeReaderBytesBuilder;
use serde_saphyr::granit_parser::{self, ErrorKind, Event, Parser, ScalarStyle, ScanError, Span, Tag};
use synod_protocol::input::{MAX_FILE_MIB, read_at_most};

use super::flag_types::{is_plain_false, is_true};

/// The maximum nesting depth of lists and mappings, which is the same as in go-yaml.
const MAX_NESTING: usize = 10_000;
/// How many comments may lack the space before them. Each makes the file be parsed again.
const MAX_UNSEPARATED_COMMENTS: usize = 200;
/// How many levels of nested lists and mappings are included when a value is converted to a flag's
/// text. Deeper levels become `...`, because aliases could expand them to an enormous size.
const FLAG_LEVELS: usize = 3;

pub(super) type Table = BTreeMap<String, Node>;

/// A value, with its line in the file. For an alias, `line` is the line of the alias itself.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) value: Rc<Value>,
    pub(super) line: u64,
    /// Whether a YAML anchor (`&name`) is defined on this value or anywhere inside it.
    pub(super) has_anchor: bool,
}

pub(super) enum Value {
    Null,
    Scalar(Scalar),
    List(Vec<Node>),
    Table(Table),
}

pub(super) struct Scalar {
    text: String,
    /// The scalar as it is written in the file, including any quotation marks.
    source: String,
    /// Whether quotation marks or a tag such as `!!str` force the scalar to be a string, even if it
    /// looks like a number.
    is_string: bool,
}

/// The first YAML document in a file. etcd ignores any further documents.
pub(super) struct Document {
    pub(super) settings: Table,
    /// The line at which ignored content begins, if the file continues after the document.
    pub(super) ignored_line: Option<u64>,
}

/// Reads a text file. As in etcd, it may be UTF-8, or UTF-16 with a byte order mark.
pub(super) fn read_text(path: &str) -> Result<String> {
    let file = std::fs::File::open(path)?;
    let bytes = read_at_most(DecodeReaderBytesBuilder::new().utf8_passthru(true).build(file), MAX_FILE_MIB)?;

    String::from_utf8(bytes).map_err(|error| {
        let line = error.as_bytes()[..error.utf8_error().valid_up_to()].split(|byte| *byte == b'\n').count();
        anyhow!("line {line} isn't UTF-8: save the file as UTF-8")
    })
}

pub(super) fn parse(text: &str) -> Result<Document> {
    // go-yaml follows YAML 1.1, in which U+0085 is a line break.
    let mut text = text.trim_start_matches('\u{feff}').replace('\u{85}', "\n");
    let mut separated = 0;
    loop {
        let error = match compose(&text).map_err(anyhow::Error::downcast::<ScanError>) {
            Ok(document) => return Ok(document),
            Err(syntax_error) => syntax_error?,
        };
        let line = error.marker().line() as u64;
        let at = error.marker().byte_offset().unwrap_or_default();

        // In a file in JSON style, go-yaml ignores everything after the closing brace. So if the
        // text before the error is such a document, accept it.
        if let Some(start) = text.get(..at).map(str::trim)
            && start.starts_with('{')
            && start.ends_with('}')
            && let Ok(document) = compose(&text[..at])
        {
            return Ok(Document { ignored_line: Some(line), ..document });
        }

        // go-yaml needs no space before a comment, and published files have `'value'#comment`.
        let is_comment = text.get(at..).is_some_and(|rest| rest.starts_with('#'));
        if !(is_comment && matches!(error.kind(), ErrorKind::CommentNotSeparated))
            || separated == MAX_UNSEPARATED_COMMENTS
        {
            bail!("invalid YAML in line {line}, column {}: {}", error.marker().col() + 1, error.info());
        }
        text.insert(at, ' ');
        separated += 1;
    }
}

fn compose(text: &str) -> Result<Document> {
    let options = granit_parser::options! {
        emit_comments: false,
        bom_inside_document_as_content: true,
        block_scalar_eof_without_line_feed: true,
        flow_nesting_limit: MAX_NESTING,
        block_nesting_limit: MAX_NESTING,
    };
    let mut events = Parser::new_from_str_with_options(text, options);

    let mut composer = Composer::default();
    let mut root = None;
    while root.is_none()
        && let Some((event, span)) = events.next().transpose()?
    {
        root = composer.on_event(event, span, text).with_context(|| format!("line {}", span.start.line()))?;
    }

    let settings = match root.as_ref().map(|root| (&*root.value, root.line)) {
        Some((Value::Table(table), _)) => table.clone(),
        Some((Value::Null, _)) | None => Table::new(),
        Some((Value::Scalar(_) | Value::List(_), line)) => {
            bail!("line {line} isn't a setting: write `key: value`, with an ordinary space after the colon")
        }
    };
    let ignored_line = events.find_map(|event| match event {
        Ok((Event::Scalar { .. }, span)) if !span.is_empty() => Some(span.start.line()),
        Ok(_) => None,
        Err(error) => Some(error.marker().line()),
    });
    Ok(Document { settings, ignored_line: ignored_line.map(|line| line as u64) })
}

/// Builds the tree of nodes from the parser's events.
#[derive(Default)]
struct Composer {
    /// The lists and mappings that have begun but not yet ended, with the innermost last.
    open: Vec<Collection>,
    anchors: HashMap<usize, Rc<Value>>,
}

struct Collection {
    line: u64,
    /// The parser's ID for the anchor on this collection, or 0 if it has no anchor.
    anchor: usize,
    /// In a mapping, keys and values alternate.
    children: Vec<Node>,
}

impl Composer {
    /// Handles one event of the parser. Returns the root node once it is complete.
    fn on_event(&mut self, event: Event<'_>, span: Span, file: &str) -> Result<Option<Node>> {
        let line = span.start.line() as u64;
        let node = match event {
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                let source = span.slice(file).unwrap_or_default();
                // The parser reports an omitted value as `~`. Use the empty text instead.
                let text =
                    if matches!(style, ScalarStyle::Plain { implicit: true, .. }) { "" } else { &value };
                self.define(scalar(text, source, style, tag.as_deref())?, line, anchor_id)
            }
            Event::Alias { anchor_id, .. } => {
                let value = self
                    .anchors
                    .get(&anchor_id)
                    .context("a YAML alias refers to the anchor that contains it")?;
                Node { value: Rc::clone(value), line, has_anchor: false }
            }
            Event::SequenceStart { anchor_id, .. } | Event::MappingStart { anchor_id, .. } => {
                self.open.push(Collection { line, anchor: anchor_id, children: Vec::new() });
                return Ok(None);
            }
            Event::SequenceEnd { .. } => self.close(|items| Ok(Value::List(items)))?,
            Event::MappingEnd { .. } => self.close(|children| table(&children).map(Value::Table))?,
            _ => return Ok(None),
        };

        let Some(parent) = self.open.last_mut() else { return Ok(Some(node)) };
        parent.children.push(node);
        Ok(None)
    }

    fn close(&mut self, build: impl FnOnce(Vec<Node>) -> Result<Value>) -> Result<Node> {
        let Collection { line, anchor, children } = self.open.pop().expect("the parser pairs its events");
        let contains_anchor = children.iter().any(|child| child.has_anchor);

        let mut node = self.define(build(children)?, line, anchor);
        node.has_anchor |= contains_anchor;
        Ok(node)
    }

    fn define(&mut self, value: Value, line: u64, anchor: usize) -> Node {
        let node = Node { value: Rc::new(value), line, has_anchor: anchor != 0 };
        if node.has_anchor {
            self.anchors.insert(anchor, Rc::clone(&node.value));
        }
        node
    }
}

fn scalar(text: &str, source: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value> {
    let standard_tag = tag.and_then(|tag| tag.suffix_in_namespace("tag:yaml.org,2002:"));
    let is_string = match standard_tag.as_deref() {
        Some("null" | "bool" | "int" | "float" | "merge") => false,
        _ => tag.is_some() || !matches!(style, ScalarStyle::Plain { .. }),
    };
    if !is_string && ["", "~", "null", "Null", "NULL"].contains(&text) {
        return Ok(Value::Null);
    }

    let text = if standard_tag.as_deref() == Some("binary") {
        let bytes = BASE64_STANDARD.decode(text.replace(['\r', '\n'], "")).ok();
        String::from_utf8_lossy(&bytes.context("a !!binary value isn't valid base64")?).into()
    } else {
        text.into()
    };
    Ok(Value::Scalar(Scalar { text, source: source.into(), is_string }))
}

/// Builds a mapping from alternating keys and values. As in etcd, a later entry overrides an
/// earlier one, even if the later entry comes from a merge key (`<<`).
fn table(children: &[Node]) -> Result<Table> {
    let mut table = Table::new();
    for [key, node] in children.as_chunks().0 {
        if !matches!(&*key.value, Value::Scalar(key) if key.text == "<<" && !key.is_string) {
            table.insert(key.as_flag(), node.clone());
            continue;
        }

        // If a merge key lists several mappings, the first takes precedence, so apply it last.
        let sources = if let Value::List(items) = &*node.value { items } else { std::slice::from_ref(node) };
        for source in sources.iter().rev() {
            match &*source.value {
                Value::Table(entries) => table.extend(entries.clone()),
                Value::Null => {}
                Value::Scalar(_) | Value::List(_) => {
                    bail!("the merge key `<<` in line {} needs a mapping or a list of mappings", key.line)
                }
            }
        }
    }
    Ok(table)
}

impl Node {
    /// The value as it is written in the file, for messages. A table is shown as `{...}`, because
    /// it may contain secrets.
    pub(super) fn source_text(&self) -> String {
        match &*self.value {
            Value::Null => String::new(),
            Value::Scalar(scalar) => scalar.source.clone(),
            Value::List(_) => format!("[{}]", self.as_flag()),
            Value::Table(_) => "{...}".into(),
        }
    }

    /// The integer that etcd would read from this value, if any. The syntax follows the function
    /// `resolve` in go-yaml 2, which differs from YAML 1.2. A float without a fraction, such as
    /// `8e9`, counts too, because it becomes an integer when etcd converts the file to JSON.
    pub(super) fn integer(&self) -> Option<i128> {
        let Value::Scalar(Scalar { text, is_string: false, .. }) = &*self.value else { return None };
        let plain = text.replace('_', "").to_ascii_lowercase();
        let unsigned = plain.strip_prefix(['+', '-']).unwrap_or(&plain);
        if text.starts_with('_') {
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

    /// The texts that release 0.1.5 may have read instead of this value. That release converts
    /// unquoted text that looks like a number or a boolean, such as `007` to `7.0`.
    pub(super) fn conversions(&self) -> Vec<String> {
        let Value::Scalar(Scalar { text, is_string: false, .. }) = &*self.value else { return Vec::new() };
        let digits = text.replace('_', "");
        let float = digits.parse().ok().and_then(serde_json::Number::from_f64);
        let numbers = [self.integer(), digits.parse().ok()].into_iter().flatten().map(|it| it.to_string());
        numbers.chain(float.map(|it| it.to_string())).chain(self.boolean().map(|it| it.to_string())).collect()
    }

    fn boolean(&self) -> Option<bool> {
        let Value::Scalar(Scalar { text, is_string: false, .. }) = &*self.value else { return None };
        (is_true(text) || is_plain_false(text)).then(|| is_true(text))
    }

    /// The value as it would be written on the command line. A list is joined with commas, and a
    /// table becomes JSON.
    pub(super) fn as_flag(&self) -> String {
        self.flag_text(FLAG_LEVELS)
    }

    fn flag_text(&self, levels: usize) -> String {
        match &*self.value {
            Value::Null => String::new(),
            Value::Scalar(scalar) => scalar.text.clone(),
            Value::List(_) | Value::Table(_) if levels == 0 => "...".into(),
            Value::List(items) => Vec::from_iter(items.iter().map(|it| it.flag_text(levels - 1))).join(","),
            Value::Table(table) if table.is_empty() => String::new(),
            Value::Table(table) => {
                let fields = table.iter().map(|(key, node)| (key, node.json_field(levels - 1)));
                serde_json::Value::from_iter(fields).to_string()
            }
        }
    }

    /// Converts the value to a field of a JSON object, for a flag such as
    /// `--log-rotation-config-json`.
    fn json_field(&self, levels: usize) -> serde_json::Value {
        if let Some(number) = self.integer().and_then(serde_json::Number::from_i128) {
            return number.into();
        }
        if let Some(boolean) = self.boolean() {
            return boolean.into();
        }

        match &*self.value {
            Value::Null => serde_json::Value::Null,
            Value::Scalar(_) | Value::List(_) | Value::Table(_) => self.flag_text(levels).into(),
        }
    }
}

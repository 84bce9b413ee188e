//! Escaping of keys and values. Bytes that a terminal can't show are written `\xNN`, and can be
//! typed in the same way.

use std::fmt::Write;

/// A text with an invalid escape or an unclosed quote.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EscapeError(String);

/// The beginning of a text, for an error that quotes its input.
pub fn excerpt(text: &str) -> String {
    const MAX_CHARACTERS: usize = 80;
    match text.char_indices().nth(MAX_CHARACTERS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.into(),
    }
}

/// Escapes bytes as one line of text, which [`unescape`] reverses.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                '\n' => text.push_str("\\n"),
                '\t' => text.push_str("\\t"),
                '\r' => text.push_str("\\r"),
                other if other.is_control() => {
                    let mut buffer = [0; 4];
                    other.encode_utf8(&mut buffer).bytes().for_each(|byte| push_byte(&mut text, byte));
                }
                other => text.push(other),
            }
        }
        chunk.invalid().iter().for_each(|byte| push_byte(&mut text, *byte));
    }
    text
}

/// Whether a terminal acts on this character or doesn't show it: controls, and the marks that hide,
/// join or turn text. The two marks that choose an emoji's look aren't among them.
pub fn is_hidden(character: char) -> bool {
    synod_protocol::is_unprintable(character)
}

/// Makes bytes safe for a terminal. Newlines, tabs and backslashes stay. Other control characters
/// are written as [`escape`] does, and invisible marks like `\u{202e}`.
pub fn for_terminal(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\n' | '\t' => text.push(character),
                _ if character.is_control() => text += &escape(character.to_string().as_bytes()),
                _ if is_hidden(character) => text.extend(character.escape_unicode()),
                _ => text.push(character),
            }
        }
        text += &escape(chunk.invalid());
    }
    text
}

fn push_byte(text: &mut String, byte: u8) {
    write!(text, "\\x{byte:02x}").expect("a string takes everything");
}

/// Decodes the escapes in a text.
pub fn unescape(text: &str) -> Result<Vec<u8>, EscapeError> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((plain, escape)) = rest.split_once('\\') {
        bytes.extend(plain.bytes());
        rest = unescape_one(escape, &mut bytes).ok_or_else(|| {
            let advice = "write \\\\ for a backslash, and \\xNN for any byte";
            EscapeError(format!("`{}` contains an invalid escape sequence; {advice}", excerpt(text)))
        })?;
    }
    bytes.extend(rest.bytes());
    Ok(bytes)
}

/// Splits a line at whitespace outside double quotes, and unescapes each word.
pub fn words(line: &str) -> Result<Vec<Vec<u8>>, EscapeError> {
    raw_words(line)?.iter().map(|word| unescape(word)).collect()
}

/// Like [`words`], but leaves the escapes as they were typed.
pub fn raw_words(line: &str) -> Result<Vec<String>, EscapeError> {
    let (mut words, mut word, mut is_quoted) = (Vec::new(), None::<String>, false);
    let mut rest = line.chars();
    while let Some(character) = rest.next() {
        if character.is_ascii_whitespace() && !is_quoted {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match character {
            '"' => is_quoted = !is_quoted,
            '\\' => word.extend([character].into_iter().chain(rest.next())),
            _ => word.push(character),
        }
    }
    if is_quoted {
        return Err(EscapeError("a quote isn't closed: write \\\" for a quote in a word".into()));
    }
    words.extend(word);
    Ok(words)
}

/// Decodes the escape that follows a backslash into `bytes`, and returns the rest of the text.
fn unescape_one<'a>(text: &'a str, bytes: &mut Vec<u8>) -> Option<&'a str> {
    let number = |digits: &str| u32::from_str_radix(digits, 16).ok().filter(|_| !digits.starts_with('+'));
    let (mark, rest) = text.split_at_checked(1)?;
    match mark {
        "\\" | "\"" => bytes.extend(mark.bytes()),
        "n" => bytes.push(b'\n'),
        "t" => bytes.push(b'\t'),
        "r" => bytes.push(b'\r'),
        "x" => {
            let (digits, rest) = rest.split_at_checked(2)?;
            bytes.push(number(digits)? as u8);
            return Some(rest);
        }
        "u" => {
            let (digits, rest) = rest.strip_prefix('{')?.split_once('}')?;
            bytes.extend(char::from_u32(number(digits)?)?.to_string().bytes());
            return Some(rest);
        }
        _ => return None,
    }
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_shown_can_be_typed() {
        let all: Vec<u8> = (0..=u8::MAX).collect();
        for bytes in [&b"greeting"[..], "h\u{e4}lt \u{2014} \u{85}".as_bytes(), b"\\x41\\", b"", &all] {
            let shown = escape(bytes);
            assert_eq!(unescape(&shown).unwrap(), bytes, "{shown}");
            assert!(!shown.chars().any(char::is_control), "{shown:?}");
        }
        assert_eq!(escape(b"a b\0\xff"), "a b\\x00\\xff");
    }

    #[test]
    fn a_terminal_gets_only_text() {
        let value = "\u{1b}[2J\u{9b}\r\u{202e}\u{e4}\u{200b}\u{e0041}\n\t".as_bytes();
        assert_eq!(for_terminal(value), "\\x1b[2J\\xc2\\x9b\\r\\u{202e}\u{e4}\\u{200b}\\u{e0041}\n\t");
        assert_eq!(unescape(&for_terminal(escape(value).as_bytes())).unwrap(), value);
    }

    #[test]
    fn words_may_have_spaces_in_quotes() {
        let words = |line| words(line).unwrap().into_iter().map(|word| escape(&word)).collect::<Vec<_>>();
        assert_eq!(words("then  put k \"a b\" "), ["then", "put", "k", "a b"]);
        assert_eq!(words(r#"a"b c"d "" \" \x00"#), ["ab cd", "", "\"", "\\x00"]);
        assert!(words("  ").is_empty());
    }

    #[test]
    fn an_unknown_escape_is_reported_with_advice() {
        for text in ["\\", "a\\q", "\\x4", "\\xg1", "\\x+1", "\\u{d800}", "\\users"] {
            assert!(unescape(text).unwrap_err().to_string().contains("write \\\\ for a backslash"), "{text}");
        }
    }
}

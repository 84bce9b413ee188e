//! Keys and values as text. Bytes that a terminal can't show are written `\xNN`, and can be typed
//! like that.

use std::fmt::Write;

/// A text that isn't bytes written like that.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` has a backslash that begins nothing known: write \\\\ for a backslash, and \\xNN for any byte"
)]
pub struct NotBytes(String);

/// Shows bytes in one line.
pub fn show(bytes: &[u8]) -> String {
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

fn push_byte(text: &mut String, byte: u8) {
    write!(text, "\\x{byte:02x}").expect("a string takes everything");
}

/// The bytes that a text stands for.
pub fn parse(text: &str) -> Result<Vec<u8>, NotBytes> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((byte, after)) = next(rest).map_err(|()| NotBytes(text.to_string()))? {
        bytes.push(byte);
        rest = after;
    }
    Ok(bytes)
}

/// The words of a line, which spaces divide. Spaces within double quotes belong to the word.
pub fn words(line: &str) -> Result<Vec<Vec<u8>>, NotBytes> {
    let (mut words, mut word, mut is_quoted) = (Vec::new(), None::<Vec<u8>>, false);
    let mut rest = line.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        match first {
            b'"' => {
                is_quoted = !is_quoted;
                word.get_or_insert_default();
                rest = after;
            }
            first if first.is_ascii_whitespace() && !is_quoted => {
                words.extend(word.take());
                rest = after;
            }
            _ => {
                let taken = next(rest).map_err(|()| NotBytes(line.to_string()))?;
                let Some((byte, after)) = taken else { break };
                word.get_or_insert_default().push(byte);
                rest = after;
            }
        }
    }
    words.extend(word);
    Ok(words)
}

/// The first byte that a text stands for, and the rest of the text.
fn next(text: &[u8]) -> Result<Option<(u8, &[u8])>, ()> {
    let Some((first, after)) = text.split_first() else { return Ok(None) };
    Ok(Some(match (first, after) {
        (b'\\', [mark @ (b'\\' | b'"'), after @ ..]) => (*mark, after),
        (b'\\', [b'n', after @ ..]) => (b'\n', after),
        (b'\\', [b't', after @ ..]) => (b'\t', after),
        (b'\\', [b'r', after @ ..]) => (b'\r', after),
        (b'\\', [b'x', high, low, after @ ..]) => {
            let digit = |digit: &u8| char::from(*digit).to_digit(16);
            let byte = digit(high).zip(digit(low)).map(|(high, low)| (high * 16 + low) as u8);
            (byte.ok_or(())?, after)
        }
        (b'\\', _) => return Err(()),
        (other, after) => (*other, after),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_shown_can_be_typed() {
        let all: Vec<u8> = (0..=u8::MAX).collect();
        for bytes in [&b"greeting"[..], "h\u{e4}lt \u{2014} \u{85}".as_bytes(), b"\\x41\\", b"", &all] {
            let shown = show(bytes);
            assert_eq!(parse(&shown).unwrap(), bytes, "{shown}");
            assert!(!shown.chars().any(char::is_control), "{shown:?}");
        }
        assert_eq!(show(b"a b\0\xff"), "a b\\x00\\xff");
    }

    #[test]
    fn words_may_have_spaces_in_quotes() {
        let words = |line| words(line).unwrap().into_iter().map(|word| show(&word)).collect::<Vec<_>>();
        assert_eq!(words("then  put k \"a b\" "), ["then", "put", "k", "a b"]);
        assert_eq!(words(r#"a"b c"d "" \" \x00"#), ["ab cd", "", "\"", "\\x00"]);
        assert!(words("  ").is_empty());
    }

    #[test]
    fn a_lonely_backslash_is_told_with_what_to_write() {
        for text in ["\\", "a\\q", "\\x4", "\\xg1"] {
            assert!(parse(text).unwrap_err().to_string().contains("write \\\\ for a backslash"), "{text}");
        }
    }
}

//! Splits a line into words as a shell does: spaces within quotes belong to the word. Backslashes
//! outside double quotes are kept, because keys use them as escapes.

use crate::input::utf8;

/// The words of a complete or partial line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Words {
    /// Where each word begins in the line, and the word without its quotes.
    pub(super) words: Vec<(usize, String)>,
    /// The quote that isn't closed.
    pub(super) open: Option<char>,
}

pub(super) fn split(line: &str) -> Words {
    let (mut words, mut open, mut word) = (Vec::new(), None, None::<(usize, String)>);
    let mut rest = line.char_indices().peekable();
    while let Some((at, character)) = rest.next() {
        if open.is_none() && character.is_whitespace() {
            words.extend(word.take());
            continue;
        }
        let (_, word) = word.get_or_insert((at, String::new()));
        match (character, open) {
            ('\'' | '"', None) => open = Some(character),
            (_, Some(quote)) if character == quote => open = None,
            ('\\', Some('"')) => {
                let escaped = rest.next_if(|(_, next)| matches!(next, '"' | '\\'));
                word.push(escaped.map_or('\\', |(_, escaped)| escaped));
            }
            _ => word.push(character),
        }
    }
    words.extend(word);
    Words { words, open }
}

/// Splits pasted text into lines. As in a shell, a line break within quotes belongs to the word.
pub(super) fn lines(text: &str) -> Vec<&str> {
    utf8::split_unquoted(text, '\n', open_quote)
}

/// The quote that is still open at the end of a line. A quote in a comment doesn't count.
pub(super) fn open_quote(line: &str) -> Option<char> {
    split(without_comment(line)).open
}

/// Strips the comment from a line. After a command, a comment begins with a # that stands
/// alone, so `put colour #fff` has none.
pub(super) fn without_comment(line: &str) -> &str {
    let begins = |(number, (at, word)): &(usize, (usize, String))| {
        line[*at..].starts_with('#') && (*number == 0 || word == "#")
    };
    split(line).words.into_iter().enumerate().find(begins).map_or(line, |(_, (at, _))| &line[..at])
}

/// The words without the program's name, with which examples begin.
pub(super) fn without_program(words: &[String]) -> &[String] {
    match words {
        [program, rest @ ..] if program == "synod" => rest,
        _ => words,
    }
}

/// Quotes a key if it needs quotes, or if the user has already opened one.
pub(super) fn quote(key: &str, is_begun: bool) -> String {
    let is_plain = !is_begun && !key.is_empty() && plain_beginning(key) == key;
    if is_plain { key.to_string() } else { format!("'{}'", key.replace('\'', "\\x27")) }
}

/// The part of a key up to the first character that must stand in quotes.
pub(super) fn plain_beginning(key: &str) -> &str {
    key.split(|other: char| other.is_whitespace() || "'\"".contains(other)).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use synod_admin::text;

    use super::*;

    fn words(line: &str) -> Vec<String> {
        let Words { words, open } = split(line);
        assert_eq!(open, None, "{line}");
        words.into_iter().map(|(_, word)| word).collect()
    }

    #[test]
    fn a_line_is_divided_as_a_shell_does() {
        assert_eq!(words("  put  k 'a b' "), ["put", "k", "a b"]);
        assert_eq!(
            words(r#"a"b c"d "" "\"x\" \\ \n" 'say "hi"\'"#),
            ["ab cd", "", "\"x\" \\ \\n", "say \"hi\"\\"]
        );
        assert_eq!(words(r"get \x00\\"), ["get", r"\x00\\"]);
        assert_eq!(split("put don't").open, Some('\''));
        assert_eq!(split(" get 'a b").words, [(1, "get".into()), (5, "a b".into())]);
    }

    #[test]
    fn a_paste_is_split_at_the_line_breaks_outside_quotes() {
        assert_eq!(
            lines("put a 1\n# don't\nput b 'x\ny'\nget b"),
            ["put a 1", "# don't", "put b 'x\ny'", "get b"]
        );
    }

    #[test]
    fn whatever_key_is_completed_means_that_key() {
        for key in [&b"plain/key"[..], b"a b", b"it's", b"say \"hi\"", b"", b"\\ \0\xff"] {
            for is_begun in [false, true] {
                let typed = words(&quote(&text::escape(key), is_begun));
                assert_eq!(typed.len(), 1, "{typed:?}");
                assert_eq!(text::unescape(&typed[0]).unwrap(), key);
            }
        }
    }
}

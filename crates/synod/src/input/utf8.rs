//! Decodes text from an editor: scripts, transactions, and files to import.

use std::io::Read;

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::exit::Usage;

/// Turns UTF-16 with a byte order mark into UTF-8: Windows' PowerShell saves a command's output so.
/// All other bytes pass unchanged.
pub(crate) fn reader(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).build(input)
}

/// Decodes UTF-8, and strips a byte order mark. `first` is the number of the first line, for
/// errors.
pub(crate) fn decode(bytes: &[u8], first: usize) -> Result<&str, Usage> {
    let not_utf8 = |line| Usage(format!("line {line} isn't UTF-8: save the file as UTF-8"));
    // ASCII in UTF-16 or UTF-32 is valid UTF-8 too, with zero bytes between the letters.
    if bytes.iter().take(2).any(|byte| *byte == 0) {
        return Err(not_utf8(first));
    }
    let text = str::from_utf8(bytes).map_err(|error| {
        not_utf8(first + bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count())
    })?;
    Ok(text.trim_start_matches('\u{feff}'))
}

/// Splits text at LF, CRLF and CR. A CR in quotes is part of its word: `is_in_quotes` says whether
/// the beginning of a line ends in them. Joined files may have a byte order mark on any line.
pub(crate) fn lines(text: &str, is_in_quotes: impl Fn(&str) -> bool) -> Vec<&str> {
    let mut lines = Vec::new();
    for line in text.split('\n').map(|line| line.trim_start_matches('\u{feff}').trim_end_matches('\r')) {
        let mut start = 0;
        for (end, _) in line.match_indices('\r') {
            if !is_in_quotes(&line[start..end]) {
                lines.push(&line[start..end]);
                start = end + 1;
            }
        }
        lines.push(&line[start..]);
    }
    lines
}

/// Refuses a word that would lose quotes which belong to it, or keep quotes which don't. `typed` is
/// the line from the word's first character on, and `quotes` are the marks that enclose words.
pub(crate) fn check_quotes(typed: &str, quotes: &[char]) -> Result<(), Usage> {
    // A mark that no other closes is text, as in 'tis.
    let is_enclosed = |opening: &[char], closing: &[char]| {
        typed
            .strip_prefix(opening)
            .is_some_and(|rest| rest.split_whitespace().any(|it| it.ends_with(closing)))
    };
    if is_enclosed(&['\u{201c}', '\u{201e}', '\u{2018}'], &['\u{201d}', '\u{201c}', '\u{2019}', '"']) {
        let advice = "use \"straight quotes\"; if the marks belong to the word, put those around it";
        return Err(Usage(format!("a word stands in typographic quotation marks: {advice}")));
    }
    if !quotes.contains(&'\'') && is_enclosed(&['\''], &['\'']) {
        let advice = "if the ' belongs to it, put those around it";
        return Err(Usage(format!("only \"double quotes\" enclose a word; {advice}")));
    }
    let word = typed.split(char::is_whitespace).next().unwrap_or_default();
    if word.starts_with(['{', '['])
        && let Some((before, quoted)) = word.find(quotes).map(|at| word.split_at(at))
        && before.ends_with(['{', '[', ',', ':'])
        && !quoted.starts_with("'\"")
    {
        let advice = r#"write it like "{\"a\":1}""#;
        return Err(Usage(format!("a word looks like JSON, and would lose its quotes: {advice}")));
    }
    Ok(())
}

#[test]
fn only_quotes_that_would_be_misread_are_refused() {
    let is_refused = |typed| [&['"', '\''][..], &['"']].map(|quotes| check_quotes(typed, quotes).is_err());
    for typed in ["\u{2018}tis", "'tis it's", "'90s-'00s", "[a] \"b\"", r#"{\"a\":1}"#, r#"{'"a"':1}"#] {
        assert_eq!(is_refused(typed), [false, false], "{typed}");
    }
    for typed in ["\u{201c}a b\u{201d}", "\u{201e}a\u{201c}", r#"[1,"x"]"#, r#"{a:"x"}"#, r#"[{"a": 1}]"#] {
        assert_eq!(is_refused(typed), [true, true], "{typed}");
    }
    assert_eq!(["{'a':1}", "'a b'"].map(is_refused), [[true, false], [false, true]]);
}

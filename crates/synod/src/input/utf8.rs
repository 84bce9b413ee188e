//! Decodes scripts, transactions and import files. It handles what editors and shells may
//! introduce: UTF-16, byte order marks, different line endings, and the wrong kind of quotes.

use std::io::Read;

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::exit::Usage;

/// The size limit of a transaction's text, and of one line of a script. The largest value has
/// 4 MiB, and an escape takes four characters per byte.
pub(crate) const MAX_TEXT_MIB: u64 = 20;

/// Converts UTF-16 with a byte order mark to UTF-8, because Windows PowerShell saves a command's
/// output in that encoding. Any other input passes through unchanged.
pub(crate) fn reader(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).build(input)
}

/// Decodes UTF-8, and strips a byte order mark. `first` is the line number of the first line, for
/// error messages.
pub(crate) fn decode(bytes: &[u8], first: usize) -> Result<&str, Usage> {
    let not_utf8 = |line| Usage(format!("line {line} isn't valid UTF-8\nhint: save the file as UTF-8"));
    // Reject UTF-16 and UTF-32. ASCII text in those encodings would pass as valid UTF-8, but it has
    // a zero among its first two bytes.
    if bytes.iter().take(2).any(|byte| *byte == 0) {
        return Err(not_utf8(first));
    }
    let text = str::from_utf8(bytes).map_err(|error| {
        not_utf8(first + bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count())
    })?;
    Ok(text.trim_start_matches('\u{feff}'))
}

/// Splits text into lines at LF, CRLF and CR. A byte order mark is stripped from every line,
/// because concatenated files may have several.
///
/// A CR inside quotes is part of the quoted word, and doesn't end the line.
pub(crate) fn lines(text: &str, open_quote: fn(&str) -> Option<char>) -> Vec<&str> {
    let lines = text.split('\n').map(|line| line.trim_start_matches('\u{feff}').trim_end_matches('\r'));
    lines.flat_map(|line| split_unquoted(line, '\r', open_quote)).collect()
}

/// Splits text at each ASCII `separator` that is outside quotes. `open_quote` returns the quote
/// that is still open at the end of a line. It sees each part of the text only once: a part that
/// begins inside quotes is passed with the opening quote in front.
pub(crate) fn split_unquoted(text: &str, separator: char, open_quote: fn(&str) -> Option<char>) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut open = None;
    let (mut line_start, mut part_start) = (0, 0);
    for (end, _) in text.match_indices(separator) {
        open = open_quote(&(String::from_iter(open) + &text[part_start..end]));
        part_start = end + 1;
        if open.is_none() {
            lines.push(&text[line_start..end]);
            line_start = part_start;
        }
    }
    lines.push(&text[line_start..]);
    lines
}

/// Rejects a word that would probably not be parsed as the user intends, because of its quotes. For
/// example, the JSON `{"a":1}` would lose its quotes and become `{a:1}`. Conversely, typographic
/// (curly) quotation marks would become part of the word. So would single quotes, if the calling
/// parser doesn't accept them.
///
/// `typed` is the rest of the line, starting at the word's first character. `quotes` are the
/// characters that the calling parser accepts as quotes.
pub(crate) fn check_quotes(typed: &str, quotes: &[char]) -> Result<(), Usage> {
    // An opening quote without a closing quote is ordinary text, as in `'tis`. The search ends at
    // the next opening quote, whose word is checked separately.
    let is_enclosed = |opening: &[char], closing: &[char]| {
        let mut words = typed.strip_prefix(opening).into_iter().flat_map(str::split_whitespace);
        let last = words.find(|word| word.ends_with(closing) || word.starts_with(opening));
        last.is_some_and(|word| word.ends_with(closing))
    };

    if is_enclosed(&['\u{201c}', '\u{201e}', '\u{2018}'], &['\u{201d}', '\u{201c}', '\u{2019}', '"']) {
        let advice =
            "use \"straight quotes\"; if the marks are part of the word, put straight quotes around them";
        return Err(Usage(format!("a word is enclosed in typographic quotation marks\nhint: {advice}")));
    }
    if !quotes.contains(&'\'') && is_enclosed(&['\''], &['\'']) {
        let advice = "use \"double quotes\"; if the ' is part of the word, put double quotes around it";
        return Err(Usage(format!("single quotes can't enclose a word here\nhint: {advice}")));
    }

    let word = typed.split(char::is_whitespace).next().unwrap_or_default();
    if word.starts_with(['{', '['])
        && let Some((before, quoted)) = word.find(quotes).map(|at| word.split_at(at))
        && before.ends_with(['{', '[', ',', ':'])
        && !quoted.starts_with("'\"")
    {
        let advice = r#"write it like "{\"a\":1}""#;
        return Err(Usage(format!(
            "a word looks like JSON, but its quotes would be removed when the line is parsed\nhint: {advice}"
        )));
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

#[test]
fn each_part_of_a_quoted_value_is_examined_once() {
    let open_quote = |part: &str| {
        assert!(part.len() <= 3, "{part:?} was examined before");
        (part.matches('"').count() % 2 == 1).then_some('"')
    };
    assert_eq!(lines("a\"\rb\rc\rd\"\re\r\nf", open_quote), ["a\"\rb\rc\rd\"", "e", "f"]);
}

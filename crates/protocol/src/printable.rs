//! Escapes untrusted text, such as the name of a site or a cluster, before it is printed.
//!
//! A name may contain Unicode characters that reorder or hide the text around it ("Trojan Source",
//! Boucher and Anderson, 2021). Existing cluster files may contain such names, so the names are
//! escaped when they are printed, instead of being refused.

use std::borrow::Cow;

/// Whether a terminal would interpret this character or leave it invisible. This is true for
/// control characters, and for the characters that hide text, join it or change its direction. The
/// two variation selectors for emoji count as printable.
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(u32::from(character),
            0xad | 0x34f | 0x61c | 0x115f..=0x1160 | 0x17b4..=0x17b5 | 0x180b..=0x180f | 0x200b..=0x200f
            | 0x2028..=0x202e | 0x2060..=0x206f | 0x3164 | 0xfe00..=0xfe0d | 0xfeff | 0xffa0 | 0xfff0..=0xfffb
            | 0x1_bca0..=0x1_bca3 | 0x1_d173..=0x1_d17a | 0xe_0000..=0xe_0fff)
}

/// Returns `text` with its unprintable characters escaped like `\u{202e}`. Newlines and tabs are
/// kept.
pub fn printable(text: &str) -> Cow<'_, str> {
    let is_escaped = |character| is_unprintable(character) && !matches!(character, '\n' | '\t');
    if !text.contains(is_escaped) {
        return text.into();
    }

    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if is_escaped(character) {
            shown.extend(character.escape_unicode());
        } else {
            shown.push(character);
        }
    }
    shown.into()
}

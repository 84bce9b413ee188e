//! Formats an error with its causes, so that there is at most one hint, and it comes last.

use std::error::Error;

/// The text that separates a message from its hint.
pub(crate) const HINT: &str = "\nhint: ";

/// The error, each cause that its text doesn't contain yet, and then the outermost hint. The code
/// that added that hint knew most about what the user was doing.
pub(crate) fn describe(error: &(dyn Error + 'static)) -> String {
    let (mut text, mut hint) = split_hint(&error.to_string());
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        let (cause_text, cause_hint) = split_hint(&cause.to_string());
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        hint = hint.or(cause_hint);
    }

    match hint {
        Some(hint) => format!("{text}{HINT}{hint}"),
        None => text,
    }
}

/// Splits a message into its text and its last hint. Earlier hints belong to quoted causes, and are
/// dropped.
fn split_hint(message: &str) -> (String, Option<String>) {
    let Some((text, hint)) = message.rsplit_once(HINT) else { return (message.into(), None) };
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with(HINT.trim_start())).collect();
    (lines.join("\n"), Some(hint.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum Chain {
        #[error("{0}")]
        Root(&'static str),
        #[error("{0}")]
        Context(&'static str, #[source] std::io::Error),
    }

    fn described(outer: &'static str, cause: &'static str) -> String {
        describe(&Chain::Context(outer, std::io::Error::other(Chain::Root(cause))))
    }

    #[test]
    fn the_hint_follows_the_causes() {
        assert_eq!(described("no port", "in use"), "no port: in use");
        assert_eq!(described("no port\nhint: retry", "in use"), "no port: in use\nhint: retry");
        assert_eq!(described("no port", "in use\nhint: wait"), "no port: in use\nhint: wait");
    }

    #[test]
    fn only_the_outermost_hint_is_printed() {
        let cause = "in use\nhint: wait";
        assert_eq!(described("no port\nhint: retry", cause), "no port: in use\nhint: retry");
        assert_eq!(described("no port: in use\nhint: wait", cause), "no port: in use\nhint: wait");
        assert_eq!(
            described("no port: in use\nhint: wait\nhint: retry", cause),
            "no port: in use\nhint: retry"
        );
    }

    #[test]
    fn other_lines_are_kept() {
        let error = Chain::Root("a1 failed\nhint: wait\na2 failed\nhint: run\n  this command");
        assert_eq!(describe(&error), "a1 failed\na2 failed\nhint: run\n  this command");
    }
}

//! The interface through which long-running tasks, such as a restore, report their progress as
//! lines of text with a severity level.

/// The severity of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Progress.
    Info,
    /// The operator may have to act.
    Warning,
}

impl Level {
    /// Formats `line` for an output that has no levels: a warning gets the prefix `warning: `.
    pub(crate) fn worded(self, line: &str) -> String {
        match self {
            Level::Info => line.into(),
            Level::Warning => format!("warning: {line}"),
        }
    }
}

/// A receiver of progress lines. A closure receives each line as plain text, in which a warning has
/// the prefix `warning: `.
pub trait Report {
    /// Receives one line.
    fn line(&mut self, level: Level, line: &str);
}

impl<F: FnMut(&str)> Report for F {
    fn line(&mut self, level: Level, line: &str) {
        self(&level.worded(line));
    }
}

/// Logs each line at its level.
#[derive(Clone, Copy, Debug)]
pub struct LogReport;

impl Report for LogReport {
    fn line(&mut self, level: Level, line: &str) {
        match level {
            Level::Info => tracing::info!("{line}"),
            Level::Warning => tracing::warn!("{line}"),
        }
    }
}

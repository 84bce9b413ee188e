//! The lines in which a task tells of its progress, each with a level.

/// How much a line matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Progress.
    Info,
    /// The operator may have to act.
    Warning,
}

impl Level {
    /// The line for a reader who sees only text.
    pub(crate) fn worded(self, line: &str) -> String {
        match self {
            Level::Info => line.into(),
            Level::Warning => format!("warning: {line}"),
        }
    }
}

/// Where the lines go. A closure gets each as text, with its level spelled out.
pub trait Report {
    /// Takes one line.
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

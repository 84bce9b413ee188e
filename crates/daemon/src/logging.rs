//! Log lines on standard error, as text or JSON. A span around the whole process puts its name into
//! each line.
//!
//! A panic means a violated invariant or a bug. It is logged with its location, and aborts the
//! process before anything half done can be sent.

use clap::ValueEnum;
use synod_console::log::{self, Style};
use synod_journal::io_errors::ClassifiedError;
use synod_protocol::NodeId;
use tracing::{Span, error, error_span};
use tracing_subscriber::EnvFilter;

use crate::config::{ConfigError, LogFormat};

/// The message logged when a daemon is ready. A supervisor may wait for it.
pub const READY: &str = "listening";

/// Parses a filter; fails with what is wrong.
pub(crate) fn filter(text: &str) -> Result<EnvFilter, ConfigError> {
    // The LSM library logs each of its files at info level. Silence it unless the filter names it.
    let is_noisy =
        !text.contains("lsm_tree") && text.split(',').any(|part| part.eq_ignore_ascii_case("info"));
    EnvFilter::try_new(if is_noisy { format!("lsm_tree=warn,{text}") } else { text.into() })
        .map_err(|error| ConfigError::Filter { filter: text.to_string(), error: error.to_string() })
}

/// Starts logging, in the process that is called `node`.
pub(crate) fn start(node: String, format: LogFormat, filter: EnvFilter) {
    log::begin(style(format), filter);
    std::panic::set_hook(Box::new(move |panic| {
        // An I/O error in code that can't return one, such as a read of the state.
        if let Some(failure) = panic.payload().downcast_ref::<ClassifiedError>() {
            error!(%node, "{failure}");
            log::flush();
            std::process::exit(1);
        }
        error!(%node, place = %place(panic), "stopping because an internal assertion failed; please report this bug: {}", panic_text(panic));
        log::flush();
        std::process::abort();
    }));
}

/// Starts the log of a gateway without roles: warnings, in the format that its environment gives
/// to daemons. It has no state to protect, so a panic ends only its task.
pub fn begin_gateway_log() {
    let asked =
        std::env::var("SYNOD_LOG_FORMAT").ok().and_then(|name| LogFormat::from_str(&name, false).ok());
    log::begin(asked.map_or(Style::Text, style), EnvFilter::new("warn"));
    std::panic::set_hook(Box::new(|panic| {
        error!(place = %place(panic), "a task has panicked; please report this bug: {}", panic_text(panic));
        log::flush();
    }));
}

fn style(format: LogFormat) -> Style {
    match format {
        LogFormat::Text => Style::Text,
        LogFormat::Json => Style::Json,
    }
}

/// The span in which every line names this role.
pub(crate) fn span(node: NodeId) -> Span {
    // At error level, so that every filter but "off" shows the process's name.
    error_span!("node", id = %node)
}

fn place(panic: &std::panic::PanicHookInfo<'_>) -> String {
    panic.location().map_or_else(|| "an unknown place".into(), ToString::to_string)
}

fn panic_text<'a>(panic: &'a std::panic::PanicHookInfo<'_>) -> &'a str {
    let payload = panic.payload();
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

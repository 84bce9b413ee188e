//! Log lines on standard error, as text or JSON. A span around the whole process puts its name into
//! each line.
//!
//! A panic means a violated invariant or a bug. It is logged with its location, and aborts the
//! process before anything half done can be sent.

use synod_console::log;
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
    log::detach();
    let builder = synod_console::log_lines().with_env_filter(filter);
    // Fails only if this process has a subscriber already: then that one logs.
    let _already_there = match format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().flatten_event(true).with_span_list(false).try_init(),
    };
    std::panic::set_hook(Box::new(move |panic| {
        // An I/O error in code that can't return one, such as a read of the state.
        if let Some(failure) = panic.payload().downcast_ref::<ClassifiedError>() {
            error!(%node, "{failure}");
            log::flush();
            std::process::exit(1);
        }
        let location = panic.location().map_or_else(|| "an unknown place".into(), ToString::to_string);
        error!(%node, place = %location, message = panic_text(panic), "stopped by a broken assertion; nothing more is sent");
        log::flush();
        std::process::abort();
    }));
}

/// The span in which every line names this role.
pub(crate) fn span(node: NodeId) -> Span {
    // At error level, so that every filter but "off" shows the process's name.
    error_span!("node", id = %node)
}

fn panic_text<'a>(panic: &'a std::panic::PanicHookInfo<'_>) -> &'a str {
    let payload = panic.payload();
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

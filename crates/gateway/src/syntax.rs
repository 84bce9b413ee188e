//! Parses URLs and durations in the syntax of etcd's flags.

use std::time::Duration;

use hyper::Uri;
use synod_admin::text::excerpt;
pub use synod_console::host_check::host;
pub use synod_protocol::cluster::parse_duration as duration;

/// Parses an interval. It is either a duration in Go's syntax, such as `5s`, or a number of
/// nanoseconds, as in etcd's config file. As in etcd, 0 means ten minutes, and any other interval
/// is at least 100 ms.
///
/// # Errors
/// If the text is in neither form.
pub fn interval(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    Ok(if time.is_zero() { Duration::from_secs(600) } else { time.max(Duration::from_millis(100)) })
}

/// Validates a URL, and normalizes it to `SCHEME://HOST:PORT`. `unix://PATH` and `unixs://PATH`
/// are returned unchanged.
///
/// # Errors
/// If the URL lacks a scheme, host or port, has a scheme other than `http` or `https`, or has a
/// path.
pub fn url(text: &str) -> Result<String, String> {
    if socket_path(text.trim()).is_some() {
        return Ok(text.trim().into());
    }
    let uri = text.trim().parse::<Uri>().unwrap_or_default();
    match (uri.scheme_str(), uri.host(), uri.port_u16(), uri.path()) {
        (Some(scheme @ ("http" | "https")), Some(host), Some(port), "/") => {
            Ok(format!("{scheme}://{}:{port}", if host.is_empty() { "0.0.0.0" } else { host }))
        }
        _ => Err(format!("{text:?} isn't like http://127.0.0.1:2379", text = excerpt(text))),
    }
}

/// The file that a `unix://` or `unixs://` URL names.
pub fn socket_path(url: &str) -> Option<&str> {
    url.strip_prefix("unix://").or_else(|| url.strip_prefix("unixs://")).filter(|path| !path.is_empty())
}

/// Whether a URL's scheme uses TLS.
pub fn is_https(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs://")
}

/// A URL without its scheme.
pub fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}

/// Whether a client can connect to this URL: its host isn't a wildcard address such as 0.0.0.0, and
/// its port isn't 0.
pub fn is_connectable(url: &str) -> bool {
    !host(url).parse().is_ok_and(|ip: std::net::IpAddr| ip.is_unspecified()) && !url.ends_with(":0")
}

//! Checks the `Host` header of HTTP requests, to protect against DNS rebinding.
//!
//! In this attack, the attacker makes their own domain name resolve to this host. A browser then
//! lets the attacker's web page read this server's responses. The page's requests still have the
//! attacker's domain in their `Host` header, so the server can recognize and refuse them.

use std::net::IpAddr;

/// The host part of a URL or of a `host:port` address, without the brackets of an IPv6 address.
pub fn host(url: &str) -> &str {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    match address.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => address.split(':').next(),
    }
    .unwrap_or_default()
}

/// This host's name, or an empty string if the system doesn't report a name.
#[cfg(unix)]
pub fn own_name() -> String {
    hostname::get().unwrap_or_default().to_string_lossy().into()
}

/// Whether a request may be served, given its `Host` header `requested`. The header must name an IP
/// address, `localhost`, or the host of an address in `allowed`. If `allowed` contains `*`, every
/// host is allowed.
pub fn is_allowed<'a>(requested: &str, allowed: impl Iterator<Item = &'a str>) -> bool {
    let name = host(requested).trim_end_matches('.');
    let mut allowed = allowed.map(|allowed| host(allowed.trim()).trim_end_matches('.')).chain(["localhost"]);
    name.parse::<IpAddr>().is_ok()
        || allowed.any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(name))
}

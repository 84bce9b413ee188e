//! Checks the `Host` header of HTTP requests, against DNS rebinding.
//!
//! A web page may read a server's responses if its site's name resolves to this host. That foreign
//! name is then in the request's `Host` header.

use std::net::IpAddr;

/// The host in a URL or an address, without brackets.
pub fn host(url: &str) -> &str {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    match address.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => address.split(':').next(),
    }
    .unwrap_or_default()
}

/// This host's name, or an empty text if the system doesn't report one.
#[cfg(unix)]
pub fn own_name() -> String {
    hostname::get().unwrap_or_default().to_string_lossy().into()
}

/// Whether `requested` can't be a foreign site: it is an IP address, `localhost`, or the host of
/// one of the `allowed` addresses. `*` stands for all.
pub fn is_allowed<'a>(requested: &str, allowed: impl Iterator<Item = &'a str>) -> bool {
    let name = host(requested).trim_end_matches('.');
    let mut allowed = allowed.map(|allowed| host(allowed.trim()).trim_end_matches('.')).chain(["localhost"]);
    name.parse::<IpAddr>().is_ok()
        || allowed.any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(name))
}

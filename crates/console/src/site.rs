//! Under which names a server on this host may be called.
//!
//! A page in a browser may read a server's answers if its site's name leads to this host. That name
//! is then in the request's `Host`.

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

/// Whether `called` can't be a foreign site: it is an IP address, `localhost`, or the host of one
/// of the `own` addresses. `*` stands for all.
pub fn is_own<'a>(called: &str, own: impl Iterator<Item = &'a str>) -> bool {
    let name = host(called).trim_end_matches('.');
    let mut own = own.map(|own| host(own.trim()).trim_end_matches('.')).chain(["localhost"]);
    name.parse::<IpAddr>().is_ok() || own.any(|own| own == "*" || own.eq_ignore_ascii_case(name))
}

//! Checks the `Origin` and `Host` headers, to protect against cross-site requests and DNS rebinding
//! from a browser.
//!
//! There are two attacks:
//!
//! - A browser lets any web page send a POST request to any address. It names the page's site in
//!   `Origin`, so the gateway rejects requests from other sites, unless `--cors` allows them.
//! - In DNS rebinding, the attacker makes the site's name resolve to this host, which also lets the
//!   page read the response. That name then appears in `Host`, so the gateway rejects names that
//!   aren't its own.
//!
//! The check against DNS rebinding applies to loopback connections without TLS. With TLS, the
//! browser itself detects the wrong name. Connections from other hosts may use any name, because
//! load balancers and services have their own names. There are two exceptions:
//!
//! - If a request has an `Origin` that `--cors` doesn't allow, its `Host` must always be one of the
//!   gateway's own names.
//! - In etcd mode, `--host-whitelist` can restrict the names on a port: see `unlisted_host`.

use hyper::header::{self, HOST, HeaderMap, HeaderValue, ORIGIN};
use hyper::{Request, StatusCode};
use synod_console::host_check;

use crate::server::authority::BLANK;
use crate::server::rules::PortRules;
use crate::syntax::{address, host};

/// The request's origin, if `--cors` allows it.
#[inline]
pub(crate) fn allowed<'a, B>(request: &'a Request<B>, rules: &PortRules) -> Option<&'a HeaderValue> {
    rules
        .origins
        .iter()
        .find_map(|one| request.headers().get(ORIGIN).filter(|origin| one == "*" || one == *origin))
}

/// Adds the CORS headers that let pages from `origin` read the response.
pub(crate) fn share_with(origin: HeaderValue, headers: &mut HeaderMap) {
    let text = HeaderValue::from_static;
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, text("GET, POST, OPTIONS"));
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, text("accept, content-type, authorization"));
    headers.append(header::VARY, text("origin"));
}

/// Returns an error message if the request's host isn't in etcd's `--host-whitelist`.
pub(crate) fn unlisted_host<B>(request: &Request<B>, rules: &PortRules) -> Option<String> {
    let in_header = || request.headers().get(HOST)?.to_str().ok();
    let name = host(request.uri().authority().map(|it| it.as_str()).or_else(in_header).unwrap_or_default());
    let is_listed =
        rules.only_hosts.is_empty() || rules.only_hosts.iter().any(|one| one == "*" || one == name);
    (!is_listed).then(|| format!("{name:?} isn't in this member's --host-whitelist\n"))
}

/// Returns the status and the error message if a request looks like a cross-site request or like
/// DNS rebinding. `names` are the gateway's own host names. `is_local` is true if the request
/// arrived over loopback without TLS.
pub(crate) fn refusal<B>(
    request: &Request<B>,
    names: &[String],
    is_local: bool,
) -> Option<(StatusCode, String)> {
    let header = |name| request.headers().get(name).map(|text| text.to_str().unwrap_or("?"));
    if !is_local && header(ORIGIN).is_none() {
        return None;
    }

    let authority = request.uri().authority().map(|authority| authority.as_str());
    let authority = authority.or_else(|| header(HOST)).unwrap_or("localhost");
    let name = host(authority).trim_end_matches('.');
    // `AuthorityFilter` overwrites each byte of an invalid HTTP/2 authority with `BLANK`. The
    // result can't be a web site's name, so it is accepted.
    let is_own = host_check::is_allowed(authority, names.iter().map(String::as_str))
        || name.bytes().all(|byte| byte == BLANK);
    if is_local && !is_own {
        let text = format!(
            "{name} isn't a known host name of this gateway. To allow it, start the gateway with \
             --host-whitelist {name}\n"
        );
        return Some((StatusCode::MISDIRECTED_REQUEST, text));
    }

    let foreign =
        header(ORIGIN).filter(|origin| !is_own || !address(origin).eq_ignore_ascii_case(authority))?;
    Some((StatusCode::FORBIDDEN, format!("cross-origin requests from {foreign} are not allowed\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_sites_are_refused() {
        for (authority, origin, is_local, expected) in [
            ("127.0.0.1:2379", None, true, None),
            ("[::1]:2379", None, true, None),
            ("LOCALHOST.", None, true, None),
            ("own.example:80", None, true, None),
            ("balancer.example", None, false, None),
            ("localhost:2379", Some("http://localhost:2379"), true, None),
            ("localhost.evil.example:2379", None, true, Some(421)),
            ("localhost:2379", Some("http://localhost:8080"), true, Some(403)),
            ("10.0.0.1:2379", Some("null"), false, Some(403)),
            ("evil.example:2379", Some("http://evil.example:2379"), false, Some(403)),
        ] {
            let mut request = Request::post("/").header(HOST, authority).body(()).unwrap();
            request.headers_mut().extend(origin.map(|origin: &str| (ORIGIN, origin.parse().unwrap())));
            let refused = refusal(&request, &["https://own.example:2379".into()], is_local);
            assert_eq!(refused.map(|(code, _)| code.as_u16()), expected, "{authority} {origin:?}");
        }
    }
}

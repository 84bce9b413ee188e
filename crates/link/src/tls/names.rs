//! The hosts that a certificate names, matched by the rules of Go's `VerifyHostname`.
//!
//! webpki has the rules of the public web, where `*.etcd` would cover a top-level domain.

use std::net::IpAddr;

use x509_cert::der::oid::db::rfc5280;
use x509_cert::der::{Tag, Tagged};

use super::der::{Parts, implicit};

/// The kinds of names that Go knows (RFC 5280, 4.2.1.6).
const EMAIL: Tag = implicit(1);
const DNS: Tag = implicit(2);
const URI: Tag = implicit(6);
const ADDRESS: Tag = implicit(7);

/// The subject alternative names.
#[derive(Debug, Default)]
pub(super) struct Names<'a> {
    dns: Vec<&'a str>,
    addresses: Vec<IpAddr>,
    has_email_or_uri: bool,
}

impl<'a> Names<'a> {
    /// `None` if one is malformed.
    pub(super) fn of(parts: &Parts<'a>) -> Option<Names<'a>> {
        let mut names = Names::default();
        for name in parts.list(rfc5280::ID_CE_SUBJECT_ALT_NAME)? {
            match (name.tag(), name.value()) {
                (EMAIL | DNS | URI, text) if !text.is_ascii() => return None,
                (EMAIL | URI, _) => names.has_email_or_uri = true,
                (DNS, text) => names.dns.push(str::from_utf8(text).ok()?),
                (ADDRESS, &[a, b, c, d]) => names.addresses.push([a, b, c, d].into()),
                (ADDRESS, bytes) => names.addresses.push(<[u8; 16]>::try_from(bytes).ok()?.into()),
                _ => {}
            }
        }
        Some(names)
    }

    /// Whether there is a DNS name or an IP address.
    pub(super) fn has_hosts(&self) -> bool {
        !self.dns.is_empty() || !self.addresses.is_empty()
    }

    /// Whether there is none of a kind that Go knows.
    pub(super) fn is_empty(&self) -> bool {
        !self.has_hosts() && !self.has_email_or_uri
    }

    /// The well-formed DNS names, with or without a wildcard.
    pub(super) fn valid_dns(&self) -> impl Iterator<Item = &'a str> {
        self.dns.iter().copied().filter(|name| is_pattern(name))
    }

    /// Whether one of them stands for `host`, which is a name or an address.
    pub(super) fn cover(&self, host: &str) -> bool {
        match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => {
                self.addresses.contains(&address) || self.addresses.contains(&address.to_canonical())
            }
            Err(_) => self.dns.iter().any(|name| stands_for(name, host)),
        }
    }
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    name.split('.').all(|label| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed))
}

fn is_pattern(name: &str) -> bool {
    is_host_name(name.strip_prefix("*.").unwrap_or(name))
}

fn stands_for(name: &str, host: &str) -> bool {
    // What is no host's name, such as an allowed wildcard, must be there as it is written.
    let relative = host.strip_suffix('.').unwrap_or(host);
    if !is_pattern(name) || !is_host_name(relative) {
        return !relative.is_empty() && name.eq_ignore_ascii_case(host);
    }

    match name.strip_prefix("*.") {
        Some(domain) => relative.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        None => name.eq_ignore_ascii_case(relative),
    }
}

//! Matches host names against a certificate's subject alternative names, by the rules of Go's
//! `VerifyHostname`. Also parses a CA's name constraints.
//!
//! webpki can't do the matching, because it follows the rules of the public web. For example, it
//! rejects the name `*.etcd`, because that wildcard would cover a whole top-level domain.

use std::net::IpAddr;

use x509_cert::der::oid::db::rfc5280;
use x509_cert::der::{AnyRef, Decode, Encode, Tag, Tagged};

use super::der::{Parts, encode, implicit, items, sequence};

/// The kinds of names that Go supports (RFC 5280, 4.2.1.6).
const EMAIL: Tag = implicit(1);
const DNS: Tag = implicit(2);
const URI: Tag = implicit(6);
const ADDRESS: Tag = implicit(7);

/// The subject alternative names.
#[derive(Debug, Default)]
pub(super) struct Names<'a> {
    dns: Vec<&'a str>,
    addresses: Vec<IpAddr>,
    has_hosts: bool,
}

impl<'a> Names<'a> {
    /// Parses the subject alternative names. `None` if the extension isn't a list. Go would reject
    /// a certificate with a malformed name, but here such a name just matches nothing.
    pub(super) fn of(parts: &Parts<'a>) -> Option<Names<'a>> {
        let mut names = Names::default();
        for name in parts.list(rfc5280::ID_CE_SUBJECT_ALT_NAME)? {
            names.has_hosts |= matches!(name.tag(), DNS | ADDRESS);
            match (name.tag(), name.value()) {
                (DNS, text) if text.is_ascii() => names.dns.push(str::from_utf8(text).ok()?),
                (ADDRESS, &[a, b, c, d]) => names.addresses.push([a, b, c, d].into()),
                (ADDRESS, bytes) => names.addresses.extend(<[u8; 16]>::try_from(bytes).map(IpAddr::from)),
                _ => {}
            }
        }
        Some(names)
    }

    /// Whether there is a DNS name or an IP address, even a malformed one.
    pub(super) fn has_hosts(&self) -> bool {
        self.has_hosts
    }

    /// The well-formed DNS names, with or without a wildcard.
    pub(super) fn valid_dns(&self) -> impl Iterator<Item = &'a str> {
        self.dns.iter().copied().filter(|name| is_pattern(name))
    }

    /// The IP addresses.
    pub(super) fn addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    /// Whether one of the names matches `host`, which is a DNS name or an IP address.
    pub(super) fn cover(&self, host: &str) -> bool {
        match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => {
                self.addresses.contains(&address) || self.addresses.contains(&address.to_canonical())
            }
            Err(_) => self.dns.iter().any(|name| matches_host(name, host)),
        }
    }
}

/// A CA's name constraints (RFC 5280, 4.2.1.10), as far as Go enforces them.
#[derive(Debug)]
pub(super) struct Constraints {
    /// The extension's value, reduced to the constraints that Go enforces. Constraints on directory
    /// names, for example, are removed.
    pub(super) enforced: Vec<u8>,
    /// Whether there is at least one constraint, and Go enforces all of them. Only then may the
    /// extension be critical.
    pub(super) are_understood: bool,
}

impl Constraints {
    /// `None` if the extension's `value` is malformed.
    pub(super) fn of(value: &[u8]) -> Option<Constraints> {
        let (mut lists, mut has_known, mut has_unknown) = (Vec::new(), false, false);
        for list in sequence(&AnyRef::from_der(value).ok()?)? {
            let mut known = Vec::new();
            for subtree in items(&list)? {
                if matches!(sequence(&subtree)?.first()?.tag(), EMAIL | DNS | URI | ADDRESS) {
                    known.extend(subtree.to_der().ok()?);
                    has_known = true;
                } else {
                    has_unknown = true;
                }
            }
            lists.extend(encode(list.tag(), &known)?);
        }
        Some(Constraints {
            enforced: encode(Tag::Sequence, &lists)?,
            are_understood: has_known && !has_unknown,
        })
    }
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    name.split('.').all(|label| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed))
}

fn is_pattern(name: &str) -> bool {
    is_host_name(name.strip_prefix("*.").unwrap_or(name))
}

fn matches_host(name: &str, host: &str) -> bool {
    // If either side isn't a well-formed name, compare them literally. For example, `host` may be
    // `*.example.com`, from the list of allowed hosts. It then matches only that same wildcard.
    let relative = host.strip_suffix('.').unwrap_or(host);
    if !is_pattern(name) || !is_host_name(relative) {
        return !relative.is_empty() && name.eq_ignore_ascii_case(host);
    }

    match name.strip_prefix("*.") {
        Some(domain) => relative.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        None => name.eq_ignore_ascii_case(relative),
    }
}

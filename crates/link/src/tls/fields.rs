//! Parses and checks the certificate fields that Go's `crypto/x509` checks and webpki doesn't (RFC
//! 5280, 4.1). This lets Synod accept and reject certificates much as etcd does.

use x509_cert::der::asn1::BitStringRef;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::{AnyRef, DateTime, Tag, Tagged};

use super::der::{Parts, content, integer, items};
use super::names::{Constraints, Names};
use super::policies::{self, Policies};

/// The number of bits in the key usage extension, and the index of the `keyCertSign` bit.
const KEY_USAGES: usize = 9;
const KEY_CERT_SIGN: usize = 5;

/// The extensions that a certificate may mark as critical. The policy extensions and name
/// constraints are handled separately.
const UNDERSTOOD: [ObjectIdentifier; 5] = [
    rfc5280::ID_CE_BASIC_CONSTRAINTS,
    rfc5280::ID_CE_KEY_USAGE,
    rfc5280::ID_CE_EXT_KEY_USAGE,
    rfc5280::ID_CE_SUBJECT_ALT_NAME,
    rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS,
];

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

#[derive(Debug)]
pub(super) struct Fields<'a> {
    pub(super) parts: Parts<'a>,
    /// The start of the validity period, in seconds since 1970. A time before 1970 is stored as 0.
    pub(super) not_before: u64,
    pub(super) not_after: u64,
    /// The subject's common name. If there are several, the last one counts, as in Go. `None` if
    /// that name is missing or empty.
    pub(super) common_name: Option<String>,
    pub(super) names: Names<'a>,
    pub(super) policies: Policies<'a>,
    /// Whether the basic constraints say `CA:TRUE`.
    pub(super) is_authority: bool,
    /// The path length constraint: how many intermediates may be below this certificate.
    max_path_length: Option<u64>,
    /// The key usage bits. If no bit is set, every usage is allowed.
    key_usage: Vec<bool>,
    /// The object identifiers in the extended key usage. If there are none, every purpose is
    /// allowed.
    pub(super) purposes: Vec<&'a [u8]>,
}

/// Parses each pair of ASCII digits as a number. For example, `2601` becomes 26 and 1.
fn pairs(digits: &[u8]) -> Option<Vec<u8>> {
    let number = |pair: &[u8]| match *pair {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => Some((tens - b'0') * 10 + (ones - b'0')),
        _ => None,
    };
    digits.chunks(2).map(number).collect()
}

/// Parses an ASN.1 time into seconds since 1970. Like Go, and unlike the Rust libraries, this
/// accepts years before 1970, zone offsets, and times without seconds.
fn seconds(time: &AnyRef<'_>) -> Option<u64> {
    let (local, zone) = time.value().split_at(time.value().iter().position(|byte| !byte.is_ascii_digit())?);
    let to_utc = match (zone[0], pairs(&zone[1..])?.as_slice()) {
        (b'Z', []) => 0,
        (sign @ (b'+' | b'-'), &[hours @ 0..24, minutes @ 0..60]) if hours + minutes > 0 => {
            (i64::from(hours) * 60 + i64::from(minutes)) * if sign == b'+' { -60 } else { 60 }
        }
        _ => return None,
    };

    let mut numbers = pairs(local)?;
    match (time.tag(), numbers.len()) {
        (Tag::UtcTime, 5 | 6) => {
            let century = if numbers[0] < 50 { 20 } else { 19 };
            numbers.insert(0, century);
            numbers.resize(7, 0);
        }
        (Tag::GeneralizedTime, _) => {}
        _ => return None,
    }
    let [century, year, month, day, hour, minute, second] = numbers[..] else { return None };

    let in_year = |year: u16| DateTime::new(year, month, day, hour, minute, second).ok();
    match u16::from(century) * 100 + u16::from(year) {
        // A date before 1970 becomes 0, but must still be a valid date. `DateTime` can't represent
        // such years, so check the day in 1972, a leap year.
        0..1970 => in_year(1972).and(Some(0)),
        year => Some(in_year(year)?.unix_duration().as_secs().saturating_add_signed(to_utc)),
    }
}

/// Whether an arc (one of the dot-separated numbers) of this object identifier exceeds Go's limit
/// of 31 bits. Each byte holds seven bits of the arc, and its top bit is set if more bytes follow.
/// So 31 bits take five bytes, and the first of those holds only three bits: it is at most 0x87.
fn has_large_arc(id: &[u8]) -> bool {
    id.split_inclusive(|byte| *byte < 0x80).any(|arc| (arc.len(), arc[0]) > (5, 0x87))
}

fn common_name(subject: &AnyRef<'_>) -> Option<String> {
    let attributes = items(subject)?.into_iter().filter_map(|set| items(&set)).flatten();
    let value = attributes.rev().find_map(|attribute| match items(&attribute)?[..] {
        [kind, value] if kind.value() == rfc4519::COMMON_NAME.as_bytes() => Some(value),
        _ => None,
    })?;

    let text = match (value.tag(), value.value().as_chunks()) {
        (Tag::Utf8String | Tag::PrintableString | Tag::Ia5String, _) => {
            String::from_utf8(value.value().into()).ok()?
        }
        (Tag::TeletexString, _) => value.value().iter().copied().map(char::from).collect(),
        (Tag::BmpString, (pairs, [])) => {
            String::from_utf16(&Vec::from_iter(pairs.iter().copied().map(u16::from_be_bytes))).ok()?
        }
        _ => return None,
    };
    (!text.is_empty()).then_some(text)
}

/// Explains why a certificate is refused if it marks this extension as critical. `None` if the
/// extension may be critical. The text completes a sentence that begins with "the certificate".
fn defect_of_critical(id: &[u8], value: &[u8]) -> Option<String> {
    if id == rfc5280::ID_CE_NAME_CONSTRAINTS.as_bytes() {
        let defect = "has critical name constraints that are empty, or not only for DNS, IP, email and URI: make them non-critical";
        return Constraints::of(value).is_none_or(|it| !it.are_understood).then(|| defect.into());
    }
    if UNDERSTOOD.iter().chain(&policies::EXTENSIONS).any(|known| known.as_bytes() == id) {
        return None;
    }
    let id = ObjectIdentifier::from_bytes(id).map_or_else(|_| "of a vendor".into(), |id| id.to_string());
    Some(format!("has the unknown critical extension {id}"))
}

impl<'a> Fields<'a> {
    /// Parses a DER certificate. `None` if it is malformed.
    pub(super) fn of(certificate: &'a [u8]) -> Option<Fields<'a>> {
        let parts = Parts::of(certificate)?;
        let [not_before, not_after] = items(&parts.validity)?[..] else { return None };

        let count = |length: &AnyRef<'_>| u64::try_from(integer(length, Tag::Integer)?).ok();
        let (is_authority, max_path_length) = match parts.list(rfc5280::ID_CE_BASIC_CONSTRAINTS)?[..] {
            [] => (false, None),
            [length] if length.tag() == Tag::Integer => (false, Some(count(&length)?)),
            [flag] => (flag.decode_as::<bool>().ok()?, None),
            [flag, length] => (flag.decode_as::<bool>().ok()?, Some(count(&length)?)),
            _ => return None,
        };
        let key_usage = match parts.extension(rfc5280::ID_CE_KEY_USAGE)? {
            Some(usage) => usage.decode_as::<BitStringRef<'_>>().ok()?.bits().take(KEY_USAGES).collect(),
            None => Vec::new(),
        };
        let purposes = parts.list(rfc5280::ID_CE_EXT_KEY_USAGE)?;

        Some(Fields {
            not_before: seconds(&not_before)?,
            not_after: seconds(&not_after)?,
            common_name: common_name(&parts.subject),
            names: Names::of(&parts)?,
            policies: Policies::of(&parts)?,
            is_authority,
            max_path_length,
            key_usage,
            purposes: purposes
                .iter()
                .map(|one| content(one, Tag::ObjectIdentifier))
                .collect::<Option<_>>()?,
            parts,
        })
    }

    /// Like [`Fields::defect`], but checks only the extended key usage.
    pub(super) fn missing_purpose(&self, side: Side) -> Option<String> {
        let (purpose, name) = match side {
            Side::Client => (rfc5280::ID_KP_CLIENT_AUTH, "clientAuth"),
            Side::Server => (rfc5280::ID_KP_SERVER_AUTH, "serverAuth"),
        };
        let has = |id: ObjectIdentifier| self.purposes.contains(&id.as_bytes());
        let is_allowed = self.purposes.is_empty() || has(purpose) || has(rfc5280::ANY_EXTENDED_KEY_USAGE);
        (!is_allowed).then(|| format!("lacks {name} in its extended key usage"))
    }

    /// Explains why this certificate can't be part of a chain that `side` presents. The validity
    /// period isn't checked. The text completes a sentence that begins with "the certificate".
    pub(super) fn defect(&self, side: Side) -> Option<String> {
        if let Some(defect) = self.missing_purpose(side) {
            return Some(defect);
        }
        if self.parts.serial[0] >= 0x80 {
            return Some("has a negative serial number".into());
        }

        if self.parts.extensions.keys().chain(&self.purposes).copied().any(has_large_arc) {
            return Some(
                "has an extension or usage whose identifier has too large a number, such as a UUID".into(),
            );
        }

        let mut critical = self.parts.extensions.iter().filter(|(_, extension)| extension.is_critical);
        critical.find_map(|(id, extension)| defect_of_critical(id, extension.value))
    }

    /// Explains why this certificate may not act as a CA in a chain. `below` is the number of
    /// intermediates between it and the leaf. The text completes a sentence whose subject is the
    /// certificate.
    pub(super) fn defect_as_signer(&self, below: usize) -> Option<&'static str> {
        if self.parts.version == 3 && !self.is_authority {
            Some("lacks CA:TRUE in its basic constraints")
        } else if self.key_usage.contains(&true) && self.key_usage.get(KEY_CERT_SIGN) != Some(&true) {
            Some("lacks keyCertSign in its key usage")
        } else if self.max_path_length.is_some_and(|max| below as u64 > max) {
            Some(
                "has a path length constraint (pathlen) that allows fewer intermediate CAs than the chain has",
            )
        } else {
            None
        }
    }
}

//! The fields of a certificate that Go's `crypto/x509` judges, and webpki doesn't (RFC 5280, 4.1).

use x509_cert::der::asn1::BitStringRef;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::{AnyRef, Decode, Encode, Tag, Tagged};
use x509_cert::time::Time;

use super::der::{Parts, content, count, items};
use super::names::Names;
use super::policies::Policies;

/// The number of bits that a key usage has, and the index of `keyCertSign` among them.
const KEY_USAGES: usize = 9;
const KEY_CERT_SIGN: usize = 5;

/// The extensions that may be critical, besides the alternative names.
const UNDERSTOOD: [ObjectIdentifier; 9] = [
    rfc5280::ID_CE_BASIC_CONSTRAINTS,
    rfc5280::ID_CE_KEY_USAGE,
    rfc5280::ID_CE_EXT_KEY_USAGE,
    rfc5280::ID_CE_NAME_CONSTRAINTS,
    rfc5280::ID_CE_CERTIFICATE_POLICIES,
    rfc5280::ID_CE_POLICY_MAPPINGS,
    rfc5280::ID_CE_POLICY_CONSTRAINTS,
    rfc5280::ID_CE_INHIBIT_ANY_POLICY,
    rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS,
];

/// The side of a connection on which a certificate is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

#[derive(Debug)]
pub(super) struct Fields<'a> {
    pub(super) parts: Parts<'a>,
    /// In seconds since 1970. An earlier time counts as 0.
    pub(super) not_before: u64,
    pub(super) not_after: u64,
    /// The last one in the subject, as in Go. Absent if that is empty.
    pub(super) common_name: Option<String>,
    pub(super) names: Names<'a>,
    pub(super) policies: Policies<'a>,
    /// Whether it has `CA:TRUE`.
    pub(super) is_authority: bool,
    /// The path length: how many intermediates may be below it.
    max_below: Option<u64>,
    /// If no bit is set, the key may do everything.
    key_usage: Vec<bool>,
    /// The object identifiers in the extended key usage. If there is none, all are allowed.
    purposes: Vec<&'a [u8]>,
}

fn seconds(time: &AnyRef<'_>) -> u64 {
    time.to_der().and_then(|bytes| Time::from_der(&bytes)).map_or(0, |time| time.to_unix_duration().as_secs())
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

impl<'a> Fields<'a> {
    /// `None` if the certificate is malformed.
    pub(super) fn of(certificate: &'a [u8]) -> Option<Fields<'a>> {
        let parts = Parts::of(certificate)?;
        let [not_before, not_after] = items(&parts.validity)?[..] else { return None };

        let (is_authority, max_below) = match parts.list(rfc5280::ID_CE_BASIC_CONSTRAINTS)?[..] {
            [] => (false, None),
            [length] if length.tag() == Tag::Integer => (false, Some(count(&length, Tag::Integer)?)),
            [flag] => (flag.decode_as::<bool>().ok()?, None),
            [flag, length] => (flag.decode_as::<bool>().ok()?, Some(count(&length, Tag::Integer)?)),
            _ => return None,
        };
        let key_usage = match parts.extension(rfc5280::ID_CE_KEY_USAGE)? {
            Some(usage) => usage.decode_as::<BitStringRef<'_>>().ok()?.bits().take(KEY_USAGES).collect(),
            None => Vec::new(),
        };
        let purposes = parts.list(rfc5280::ID_CE_EXT_KEY_USAGE)?;

        Some(Fields {
            not_before: seconds(&not_before),
            not_after: seconds(&not_after),
            common_name: common_name(&parts.subject),
            names: Names::of(&parts)?,
            policies: Policies::of(&parts)?,
            is_authority,
            max_below,
            key_usage,
            purposes: purposes
                .iter()
                .map(|one| content(one, Tag::ObjectIdentifier))
                .collect::<Option<_>>()?,
            parts,
        })
    }

    fn understands(&self, extension: &[u8]) -> bool {
        if extension == rfc5280::ID_CE_SUBJECT_ALT_NAME.as_bytes() {
            return !self.names.is_empty();
        }
        UNDERSTOOD.iter().any(|id| id.as_bytes() == extension)
    }

    /// Why no chain for this side may have this certificate, at whatever time. It is a predicate.
    pub(super) fn defect(&self, side: Side) -> Option<String> {
        let (purpose, name) = match side {
            Side::Client => (rfc5280::ID_KP_CLIENT_AUTH, "clientAuth"),
            Side::Server => (rfc5280::ID_KP_SERVER_AUTH, "serverAuth"),
        };
        let has = |id: ObjectIdentifier| self.purposes.contains(&id.as_bytes());
        if !self.purposes.is_empty() && !has(purpose) && !has(rfc5280::ANY_EXTENDED_KEY_USAGE) {
            return Some(format!("lacks {name} in its extended key usage"));
        }
        if self.parts.serial[0] >= 0x80 {
            return Some("has a negative serial number".into());
        }

        let (id, _) =
            self.parts.extensions.iter().find(|(id, it)| it.is_critical && !self.understands(id))?;
        let id = ObjectIdentifier::from_bytes(id).map_or_else(|_| "of a vendor".into(), |id| id.to_string());
        Some(format!("has the unknown critical extension {id}"))
    }

    /// Why it may not sign, with this many intermediates below it. It is a predicate.
    pub(super) fn defect_as_signer(&self, below: usize) -> Option<&'static str> {
        if !self.parts.is_version_1 && !self.is_authority {
            Some("lacks CA:TRUE in its basic constraints")
        } else if self.key_usage.contains(&true) && self.key_usage.get(KEY_CERT_SIGN) != Some(&true) {
            Some("lacks keyCertSign in its key usage")
        } else if self.max_below.is_some_and(|max| below as u64 > max) {
            Some("allows fewer intermediates (pathlen)")
        } else {
            None
        }
    }
}

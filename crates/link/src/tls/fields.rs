//! The fields of a certificate that Go's `crypto/x509` judges, and webpki doesn't (RFC 5280, 4.1).
//!
//! It decodes only those, since x509-cert refuses whole certificates that Go takes, such as one
//! with a long serial number.

use std::collections::BTreeSet;

use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{AnyRef, Decode, Encode, Reader, SliceReader, Tag, Tagged};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAltName};
use x509_cert::time::Time;

/// The extensions that may be critical.
const UNDERSTOOD: [ObjectIdentifier; 7] = [
    rfc5280::ID_CE_BASIC_CONSTRAINTS,
    rfc5280::ID_CE_KEY_USAGE,
    rfc5280::ID_CE_EXT_KEY_USAGE,
    rfc5280::ID_CE_SUBJECT_ALT_NAME,
    rfc5280::ID_CE_NAME_CONSTRAINTS,
    rfc5280::ID_CE_CERTIFICATE_POLICIES,
    rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS,
];

/// The side of a connection on which a certificate is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

#[derive(Debug)]
pub(super) struct Fields {
    pub(super) is_version_1: bool,
    /// In seconds since 1970. An earlier time counts as 0.
    pub(super) not_before: u64,
    pub(super) not_after: u64,
    /// The last one in the subject, as in Go. Absent if that is empty.
    pub(super) common_name: Option<String>,
    /// Whether it has a DNS name or an IP address.
    pub(super) names_hosts: bool,
    has_negative_serial: bool,
    constraints: Option<BasicConstraints>,
    key_usage: Option<KeyUsage>,
    purposes: Option<ExtendedKeyUsage>,
    unknown_critical: Option<ObjectIdentifier>,
}

/// The items of a sequence, a set or an explicit tag.
pub(super) fn items<'a>(outer: &AnyRef<'a>) -> Option<Vec<AnyRef<'a>>> {
    let mut reader = SliceReader::new(outer.value()).ok()?;
    std::iter::from_fn(|| (!reader.is_finished()).then(|| AnyRef::decode(&mut reader).ok())).collect()
}

/// `None` if it is malformed, and `Some(None)` if it is absent.
fn extension<'a, T: AssociatedOid + Decode<'a>>(all: &'a [Extension]) -> Option<Option<T>> {
    let found = all.iter().find(|one| one.extn_id == T::OID);
    found.map(|one| T::from_der(one.extn_value.as_bytes())).transpose().ok()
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

impl Fields {
    /// `None` if the certificate is malformed.
    pub(super) fn of(certificate: &[u8]) -> Option<Fields> {
        let all = items(items(&AnyRef::from_der(certificate).ok()?)?.first()?)?;
        // Version 1 has no version field, and begins with the serial number.
        let is_version_1 = all.first()?.tag() == Tag::Integer;
        let [serial, _algorithm, _issuer, validity, subject, _key, optional @ ..] =
            &all[usize::from(!is_version_1)..]
        else {
            return None;
        };

        let extensions: Vec<Extension> = match optional.last() {
            Some(tagged) if tagged.tag().is_constructed() => Vec::from_der(tagged.value()).ok()?,
            Some(_) | None => Vec::new(),
        };
        // No extension may occur twice (RFC 5280, 4.2).
        if BTreeSet::from_iter(extensions.iter().map(|one| one.extn_id)).len() < extensions.len() {
            return None;
        }

        let [not_before, not_after] = items(validity)?[..] else { return None };
        let is_host =
            |name: &GeneralName| matches!(name, GeneralName::DnsName(_) | GeneralName::IpAddress(_));
        let mut critical = extensions.iter().filter(|one| one.critical).map(|one| one.extn_id);
        Some(Fields {
            is_version_1,
            not_before: seconds(&not_before),
            not_after: seconds(&not_after),
            common_name: common_name(subject),
            names_hosts: extension(&extensions)
                .is_none_or(|names| names.is_some_and(|SubjectAltName(names)| names.iter().any(is_host))),
            has_negative_serial: *serial.value().first()? >= 0x80,
            constraints: extension(&extensions)?,
            key_usage: extension(&extensions)?,
            purposes: extension(&extensions)?,
            unknown_critical: critical.find(|id| !UNDERSTOOD.contains(id)),
        })
    }

    /// Why no chain for this side may have this certificate, at whatever time. It is a predicate.
    pub(super) fn defect(&self, side: Side) -> Option<String> {
        let (purpose, name) = match side {
            Side::Client => (rfc5280::ID_KP_CLIENT_AUTH, "clientAuth"),
            Side::Server => (rfc5280::ID_KP_SERVER_AUTH, "serverAuth"),
        };
        let allows = |one: &ObjectIdentifier| [purpose, rfc5280::ANY_EXTENDED_KEY_USAGE].contains(one);
        if self.purposes.as_ref().is_some_and(|purposes| !purposes.0.iter().any(allows)) {
            return Some(format!("lacks {name} in its extended key usage"));
        }
        if self.has_negative_serial {
            return Some("has a negative serial number".into());
        }
        self.unknown_critical.map(|id| format!("has the unknown critical extension {id}"))
    }

    /// Why it may not sign, with this many intermediates below it. It is a predicate.
    pub(super) fn defect_as_signer(&self, below: usize) -> Option<&'static str> {
        let max_below = self.constraints.as_ref().and_then(|it| it.path_len_constraint);
        if !self.is_version_1 && !self.constraints.as_ref().is_some_and(|it| it.ca) {
            Some("lacks CA:TRUE in its basic constraints")
        } else if self.key_usage.is_some_and(|usage| !usage.0.is_empty() && !usage.key_cert_sign()) {
            Some("lacks keyCertSign in its key usage")
        } else if max_below.is_some_and(|max| below > max.into()) {
            Some("allows fewer intermediates (pathlen)")
        } else {
            None
        }
    }
}

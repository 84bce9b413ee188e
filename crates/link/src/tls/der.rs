//! Splits a DER certificate into its parts (RFC 5280, 4.1), without validating their content.
//!
//! The types of the x509-cert crate reject many certificates that Go, and therefore etcd, accepts.
//! Examples are a long serial number, a path length above 255, and an object identifier with a
//! large arc. So this module uses only that crate's reader of tags and lengths. Each function
//! returns `None` for malformed input.

use std::collections::BTreeMap;

use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::{AnyRef, Decode, Encode, Reader, SliceReader, Tag, TagNumber, Tagged};

pub(super) const VERSION_TAG: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
pub(super) const EXTENSIONS_TAG: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };
/// The content of the version field for X.509 version 3, which is encoded as the integer 2.
pub(super) const VERSION_3: &[u8] = &[2, 1, 2];

/// The tag of an implicitly tagged primitive.
pub(super) const fn implicit(number: u32) -> Tag {
    Tag::ContextSpecific { constructed: false, number: TagNumber(number) }
}

/// The items of a sequence, a set or an explicit tag.
pub(super) fn items<'a>(outer: &AnyRef<'a>) -> Option<Vec<AnyRef<'a>>> {
    let mut reader = SliceReader::new(outer.value()).ok()?;
    std::iter::from_fn(|| (!reader.is_finished()).then(|| AnyRef::decode(&mut reader).ok())).collect()
}

/// The content of an item that must have this tag.
pub(super) fn content<'a>(item: &AnyRef<'a>, tag: Tag) -> Option<&'a [u8]> {
    (item.tag() == tag).then(|| item.value())
}

/// The items of `item`, which must be a sequence.
pub(super) fn sequence<'a>(item: &AnyRef<'a>) -> Option<Vec<AnyRef<'a>>> {
    content(item, Tag::Sequence)?;
    items(item)
}

/// Decodes an integer that must have this tag and fit Go's 64-bit `int`.
pub(super) fn integer(item: &AnyRef<'_>, tag: Tag) -> Option<i64> {
    AnyRef::new(Tag::Integer, content(item, tag)?).ok()?.decode_as().ok()
}

pub(super) fn encode(tag: Tag, content: &[u8]) -> Option<Vec<u8>> {
    AnyRef::new(tag, content).and_then(|item| item.to_der()).ok()
}

#[derive(Debug)]
pub(super) struct Extension<'a> {
    pub(super) is_critical: bool,
    pub(super) value: &'a [u8],
}

#[derive(Debug)]
pub(super) struct Parts<'a> {
    /// The part that the issuer has signed (`tbsCertificate`).
    pub(super) signed: AnyRef<'a>,
    /// The signature's algorithm, and its bits.
    pub(super) signature: [AnyRef<'a>; 2],
    /// The X.509 version, from 1 to 3. Only version 3 has extensions.
    pub(super) version: u8,
    pub(super) serial: &'a [u8],
    pub(super) algorithm: AnyRef<'a>,
    pub(super) issuer: AnyRef<'a>,
    pub(super) validity: AnyRef<'a>,
    pub(super) subject: AnyRef<'a>,
    pub(super) key: AnyRef<'a>,
    /// The extensions, by their object identifiers.
    pub(super) extensions: BTreeMap<&'a [u8], Extension<'a>>,
}

impl<'a> Parts<'a> {
    pub(super) fn of(certificate: &'a [u8]) -> Option<Parts<'a>> {
        let [signed, outer_algorithm, bits] = sequence(&AnyRef::from_der(certificate).ok()?)?[..] else {
            return None;
        };

        // A version 1 certificate may omit the version field, and then begins with the serial
        // number.
        let all = sequence(&signed)?;
        let (version, rest) = match content(all.first()?, VERSION_TAG) {
            None => (1, &all[..]),
            Some(&[2, 1, number @ 0..=2]) => (number + 1, &all[1..]),
            Some(_) => return None,
        };
        let [serial, algorithm, issuer, validity, subject, key, ref optional @ ..] = *rest else {
            return None;
        };

        // Skip the optional unique IDs of the issuer and the subject, which are unused.
        let optional = [implicit(1), implicit(2)].into_iter().fold(optional, |rest, id| match rest {
            [first, others @ ..] if first.tag() == id => others,
            _ => rest,
        });
        let extensions = match optional {
            [] => BTreeMap::new(),
            [tagged] if version == 3 => extensions(content(tagged, EXTENSIONS_TAG)?)?,
            _ => return None,
        };
        Some(Parts {
            signed,
            signature: [outer_algorithm, bits],
            version,
            serial: content(&serial, Tag::Integer).filter(|digits| !digits.is_empty())?,
            algorithm,
            issuer,
            validity,
            subject,
            key,
            extensions,
        })
    }

    /// The value of an extension. `Some(None)` if the extension is absent, and `None` if it is
    /// malformed.
    pub(super) fn extension(&self, id: ObjectIdentifier) -> Option<Option<AnyRef<'a>>> {
        self.extensions.get(id.as_bytes()).map(|found| AnyRef::from_der(found.value)).transpose().ok()
    }

    pub(super) fn is_critical(&self, id: ObjectIdentifier) -> bool {
        self.extensions.get(id.as_bytes()).is_some_and(|found| found.is_critical)
    }

    /// The items of an extension whose value is a sequence. Empty if the extension is absent.
    pub(super) fn list(&self, id: ObjectIdentifier) -> Option<Vec<AnyRef<'a>>> {
        self.extension(id)?.as_ref().map_or(Some(Vec::new()), sequence)
    }
}

fn extensions(list: &[u8]) -> Option<BTreeMap<&[u8], Extension<'_>>> {
    let mut all = BTreeMap::new();
    for one in sequence(&AnyRef::from_der(list).ok()?)? {
        let (id, is_critical, value) = match sequence(&one)?[..] {
            [id, value] => (id, false, value),
            [id, critical, value] => (id, critical.decode_as::<bool>().ok()?, value),
            _ => return None,
        };

        // No extension may occur twice (RFC 5280, 4.2).
        let extension = Extension { is_critical, value: content(&value, Tag::OctetString)? };
        if all.insert(content(&id, Tag::ObjectIdentifier)?, extension).is_some() {
            return None;
        }
    }
    Some(all)
}

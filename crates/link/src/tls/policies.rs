//! Validates the certificate policies along a certification path (RFC 5280, 6.1), as Go's
//! `crypto/x509` does since Go 1.24. Synod must accept the same certificates as etcd, which uses
//! that library.
//!
//! etcd doesn't ask for any particular policy. But a CA can demand that the chain below it has at
//! least one valid policy (`requireExplicitPolicy`). So the only question is whether any policy
//! stays valid all the way down to the leaf certificate. For that, it is enough to keep the deepest
//! level of the RFC's policy tree. The policies and constraints of the trusted CA itself are
//! ignored.

use std::collections::BTreeSet;

use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280;
use x509_cert::der::{AnyRef, Tag, Tagged};

use super::der::{Parts, content, implicit, integer, sequence};

pub(super) const EXTENSIONS: [ObjectIdentifier; 4] = [
    rfc5280::ID_CE_CERTIFICATE_POLICIES,
    rfc5280::ID_CE_POLICY_MAPPINGS,
    rfc5280::ID_CE_POLICY_CONSTRAINTS,
    rfc5280::ID_CE_INHIBIT_ANY_POLICY,
];
/// The object identifier of `anyPolicy`: 2.5.29.32.0.
const ANY: &[u8] = &[0x55, 0x1d, 0x20, 0];
const UNLIMITED: u64 = u64::MAX;

/// The policy extensions of one certificate.
#[derive(Debug)]
pub(super) struct Policies<'a> {
    asserted: BTreeSet<&'a [u8]>,
    /// The policy mappings. Each pairs a policy of the issuer with the subject's equivalent policy.
    mappings: Vec<[&'a [u8]; 2]>,
    /// `requireExplicitPolicy`: a policy is required after this many more certificates.
    until_required: u64,
    /// `inhibitPolicyMapping`: mappings are inhibited after this many more certificates.
    until_no_mapping: u64,
    /// `inhibitAnyPolicy`: `anyPolicy` is inhibited after this many more certificates.
    until_no_any: u64,
    is_self_issued: bool,
}

impl<'a> Policies<'a> {
    /// Parses a certificate's policy extensions.
    ///
    /// Go rejects a certificate if these extensions are malformed. This function does so (returns
    /// `None`) only if one of them is critical. Otherwise it assumes the strictest meaning: the
    /// certificate has no policy, and if it has a policy constraints extension, it requires a
    /// policy.
    pub(super) fn of(parts: &Parts<'a>) -> Option<Policies<'a>> {
        Policies::well_formed(parts).or_else(|| {
            if EXTENSIONS.into_iter().any(|id| parts.is_critical(id)) {
                return None;
            }
            let has_constraints = parts.extensions.contains_key(rfc5280::ID_CE_POLICY_CONSTRAINTS.as_bytes());
            Some(Policies {
                asserted: BTreeSet::new(),
                mappings: Vec::new(),
                until_required: if has_constraints { 0 } else { UNLIMITED },
                until_no_mapping: 0,
                until_no_any: 0,
                is_self_issued: false,
            })
        })
    }

    fn well_formed(parts: &Parts<'a>) -> Option<Policies<'a>> {
        let id_at =
            |item: &AnyRef<'a>, index: usize| content(sequence(item)?.get(index)?, Tag::ObjectIdentifier);
        let mut asserted = BTreeSet::new();
        for policy in parts.list(rfc5280::ID_CE_CERTIFICATE_POLICIES)? {
            if !asserted.insert(id_at(&policy, 0)?) {
                return None;
            }
        }

        let mappings = parts.list(rfc5280::ID_CE_POLICY_MAPPINGS)?;
        let constraints = parts.list(rfc5280::ID_CE_POLICY_CONSTRAINTS)?;
        let constraint = |tag| limit(constraints.iter().copied().find(|item| item.tag() == tag), tag);
        Some(Policies {
            asserted,
            mappings: mappings
                .iter()
                .map(|it| Some([id_at(it, 0)?, id_at(it, 1)?]))
                .collect::<Option<_>>()?,
            until_required: constraint(implicit(0))?,
            until_no_mapping: constraint(implicit(1))?,
            until_no_any: limit(parts.extension(rfc5280::ID_CE_INHIBIT_ANY_POLICY)?, Tag::Integer)?,
            is_self_issued: parts.issuer == parts.subject,
        })
    }

    /// Whether this leaf certificate has a valid policy, or its chain requires none.
    /// `intermediates` must be in order from the CA down to the leaf.
    pub(super) fn satisfy(&self, intermediates: impl Iterator<Item = &'a Policies<'a>>) -> bool {
        let mut expected = BTreeSet::from([ANY]);
        let [mut until_required, mut until_no_mapping, mut until_no_any] = [UNLIMITED; 3];

        for signer in intermediates {
            if signer.mappings.as_flattened().contains(&ANY) {
                return false;
            }
            let valid = signer.valid_among(&expected, until_no_any > 0 || signer.is_self_issued);

            // Replace each mapped policy by the policies that it maps to. If mappings are
            // inhibited, the mapped policy is just dropped.
            expected = &valid - &signer.mappings.iter().map(|[from, _]| *from).collect();
            if until_no_mapping > 0 {
                let mapped = signer.mappings.iter().filter(|[from, _]| covers(&valid, from));
                expected.extend(mapped.map(|[_, to]| *to));
            }

            let step = u64::from(!signer.is_self_issued);
            until_required = until_required.saturating_sub(step).min(signer.until_required);
            until_no_mapping = until_no_mapping.saturating_sub(step).min(signer.until_no_mapping);
            until_no_any = until_no_any.saturating_sub(step).min(signer.until_no_any);
        }

        let is_required = until_required <= 1 || self.until_required == 0;
        !is_required || !self.valid_among(&expected, until_no_any > 0).is_empty()
    }

    fn valid_among(&self, expected: &BTreeSet<&'a [u8]>, allows_any: bool) -> BTreeSet<&'a [u8]> {
        let named = self.asserted.iter().copied().filter(|policy| *policy != ANY && covers(expected, policy));
        let mut valid = BTreeSet::from_iter(named);
        if allows_any && self.asserted.contains(ANY) {
            valid.extend(expected);
        }
        valid
    }
}

/// Parses an optional count of certificates. As in Go, an absent or negative count means no limit.
fn limit(item: Option<AnyRef<'_>>, tag: Tag) -> Option<u64> {
    let Some(item) = item else { return Some(UNLIMITED) };
    Some(u64::try_from(integer(&item, tag)?).unwrap_or(UNLIMITED))
}

fn covers(policies: &BTreeSet<&[u8]>, policy: &[u8]) -> bool {
    policies.contains(policy) || policies.contains(ANY)
}

//! The options of a `RangeRequest`: consistency, limit, revision filters and sort order, with
//! etcd's semantics.

use std::cmp::Ordering;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::message::Consistency;
use synod_protocol::selection::{Detail, Selection, SortField};

use crate::api::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::api::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use crate::convert::{parse_revision, to_i64};
use crate::error::EtcdError;

pub(crate) fn read_consistency(request: &RangeRequest) -> Consistency {
    if request.serializable { Consistency::Stale } else { Consistency::Linearizable }
}

/// The maximum number of keys in the response.
pub(crate) fn max_keys(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Whether the response is in ascending key order.
pub(crate) fn is_key_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

/// Whether the request filters keys by their revisions.
pub(crate) fn is_filtered(request: &RangeRequest) -> bool {
    let RangeRequest { min_mod_revision, max_mod_revision, .. } = *request;
    let RangeRequest { min_create_revision, max_create_revision, .. } = *request;
    [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4]
}

pub(crate) fn matches_filters(request: &RangeRequest, kv: &KeyValue) -> bool {
    let within = |revision, min, max| (min == 0 || revision >= min) && (max == 0 || revision <= max);
    within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(kv.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Whether the limit is applied before the sort, so that only the first keys in key order are
/// sorted. etcd does this if a request has a limit, its `sort_order` is `None`, and it has no
/// revision filter.
pub(crate) fn limits_before_sorting(request: &RangeRequest) -> bool {
    request.limit > 0 && request.sort_order() == SortOrder::None && !is_filtered(request)
}

pub(crate) fn validate_range(request: &RangeRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() {
        return Err(EtcdError::invalid("key is not provided"));
    }
    let is_known = SortOrder::is_valid(request.sort_order) && SortTarget::is_valid(request.sort_target);
    if is_known { Ok(()) } else { Err(EtcdError::invalid("invalid sort option")) }
}

/// Builds the response to `request` by applying its filters, sort order and limit to `kvs`. `kvs`
/// must be the records of the request's range, in key order.
pub(crate) fn build_range_response(request: &RangeRequest, mut kvs: Vec<KeyValue>) -> RangeResponse {
    let count = to_i64(kvs.len() as u64);
    if request.count_only {
        return RangeResponse { count, ..RangeResponse::default() };
    }

    if limits_before_sorting(request) {
        kvs.truncate(usize::try_from(request.limit).unwrap_or(usize::MAX).saturating_add(1));
    }
    kvs.retain(|kv| matches_filters(request, kv));
    if !is_key_order(request) {
        kvs.sort_by(|one, other| SortSpec::of(request).compare(one, other));
    }

    let more = kvs.len() > max_keys(request);
    kvs.truncate(max_keys(request));
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    RangeResponse { header: None, kvs, more, count }
}

/// Returns a request for the *candidates*: the stored records that may end up in the response to
/// `request`. [`build_range_response`] makes the final choice.
///
/// A read in a transaction also sees that transaction's earlier puts, which may replace up to
/// `overwritten` candidates. The limit therefore grows by `overwritten`, and by one more key that
/// shows whether there are more. For example, a limit of 10 with 3 puts becomes 14. The candidates
/// include their values if the request sorts by value.
pub(crate) fn candidates_request(request: &RangeRequest, overwritten: usize) -> RangeRequest {
    RangeRequest {
        limit: if request.limit > 0 {
            request.limit.saturating_add(to_i64(overwritten as u64) + 1)
        } else {
            0
        },
        sort_target: if limits_before_sorting(request) {
            SortTarget::Key.into()
        } else {
            request.sort_target
        },
        keys_only: request.keys_only && request.sort_target() != SortTarget::Value,
        ..request.clone()
    }
}

/// Whether the response may lack some of the range's keys or values.
pub(crate) fn is_partial(request: &RangeRequest) -> bool {
    let is_limited = request.limit > 0 && !request.range_end.is_empty();
    is_limited || request.count_only || request.keys_only || is_filtered(request)
}

/// Returns the request's filters, order and limit as a *selection*, which is a hint for the
/// learner. With this hint, the learner may send only the records of [`candidates_request`], and
/// omit the others.
pub(crate) fn selection(request: &RangeRequest) -> Selection {
    if request.count_only {
        return Selection { limit: 0, ..Selection::ALL };
    }

    let candidates = candidates_request(request, 0);
    let bounds = |min, max| {
        [parse_revision(min).unwrap_or_default(), parse_revision(max).unwrap_or(Revision(u64::MAX))]
    };
    Selection {
        created: bounds(request.min_create_revision, request.max_create_revision),
        modified: bounds(request.min_mod_revision, request.max_mod_revision),
        sort_field: match candidates.sort_target() {
            SortTarget::Key => SortField::Key,
            SortTarget::Version => SortField::Version,
            SortTarget::Create => SortField::Created,
            SortTarget::Mod => SortField::Modified,
            SortTarget::Value => SortField::Value,
        },
        is_descending: request.sort_order() == SortOrder::Descend,
        limit: max_keys(&candidates) as u64,
        detail: if candidates.keys_only { Detail::Metadata } else { Detail::Value },
    }
}

/// The sort order of a request. Ties are broken by key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SortSpec(SortTarget, SortOrder);

impl SortSpec {
    pub(crate) fn of(request: &RangeRequest) -> SortSpec {
        SortSpec(request.sort_target(), request.sort_order())
    }

    pub(crate) fn target(self) -> SortTarget {
        self.0
    }

    pub(crate) fn compare(self, one: &KeyValue, other: &KeyValue) -> Ordering {
        let ascending = match self.0 {
            SortTarget::Key => one.key.cmp(&other.key),
            SortTarget::Version => one.version.cmp(&other.version),
            SortTarget::Create => one.create_revision.cmp(&other.create_revision),
            SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
            SortTarget::Value => one.value.cmp(&other.value),
        };
        let ordering = if self.1 == SortOrder::Descend { ascending.reverse() } else { ascending };
        ordering.then_with(|| one.key.cmp(&other.key))
    }
}

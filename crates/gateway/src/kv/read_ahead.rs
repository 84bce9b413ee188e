//! Reads a transaction's short ranges concurrently, so that they share round trips.
//!
//! This is only an optimization. If a range turns out to be long, or its read fails, the
//! transaction reads the range again in the usual way, which also reports any error. Only an outage
//! is reported immediately.

use std::collections::VecDeque;

use futures::future::join_all;
use synod_client::Client;

use crate::api::etcdserverpb::{RangeRequest, RangeResponse};
use crate::context::CallContext;
use crate::convert::key_range;
use crate::error::EtcdError;
use crate::kv::pagination::RangeCursor;
use crate::kv::range_options::is_key_order;
use crate::limits::response_budget::Share;

/// The maximum number of concurrent reads of one transaction.
pub(crate) const MAX_CONCURRENT_READS: usize = 16;
/// A range counts as short if its request has a `limit` of at most this many keys.
const MAX_SHORT_LIMIT: i64 = 64;

/// The responses to the transaction's next ranges, with `None` for a range that wasn't read ahead.
/// Each response comes with a `Share`, which counts its memory against the gateway's budget (rule
/// I14: memory stays within its limits).
#[derive(Default)]
pub(crate) struct ReadAhead(VecDeque<Option<(RangeResponse, Share)>>);

impl ReadAhead {
    /// Returns the response to the first of `ranges`, or `None` if that range must be read in the
    /// usual way. `ranges` are the ranges that are still unread, so each call must pass one range
    /// fewer than the previous call.
    pub(crate) async fn next(
        &mut self,
        ctx: &CallContext,
        client: &Client,
        ranges: &[RangeRequest],
    ) -> Result<Option<RangeResponse>, EtcdError> {
        if self.0.is_empty() && ranges.len() > 1 {
            let reads =
                ranges.iter().take(MAX_CONCURRENT_READS).map(|range| read_if_short(ctx, client, range));
            self.0 = join_all(reads).await.into_iter().collect::<Result<_, _>>()?;
        }
        Ok(self.0.pop_front().flatten().map(|(response, _)| response))
    }
}

/// Reads a range that is likely to fit into one page. Returns `None` if the range must be read in
/// the usual way.
async fn read_if_short(
    ctx: &CallContext,
    client: &Client,
    range: &RangeRequest,
) -> Result<Option<(RangeResponse, Share)>, EtcdError> {
    let keys = key_range(&range.key, &range.range_end);
    let is_short =
        range.count_only || range.range_end.is_empty() || (1..=MAX_SHORT_LIMIT).contains(&range.limit);
    let mut share = Share::new(&ctx.limiter);
    if !is_short
        || !is_key_order(range)
        || keys.is_empty()
        || !share.add_optional_buffer(ctx.max_page_bytes())
    {
        return Ok(None);
    }

    match RangeCursor::of_keys(ctx, client, keys, range.clone()).pager().next(None).await {
        Ok(page) if page.header.is_some() => Ok(Some((page, share))),
        // Report an outage now. Reading again in the usual way would make the client wait for a
        // second timeout.
        Err(error) if error.is_outage() => Err(error),
        Ok(_) | Err(_) => Ok(None),
    }
}

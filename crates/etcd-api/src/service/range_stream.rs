//! Streams a range in chunks, for results too large for one message or for memory.
//!
//! All chunks are read at the same revision. The first chunk is small, so that it arrives quickly.
//! Later chunks grow up to the request size limit. Only the last chunk carries the header, the
//! count and `more`.
//!
//! The sort order must be either `NONE`, or `ASCEND` with the key as the sort target.
//!
//! A request with the order `NONE` may name another sort target, such as the value. The results are
//! then sorted by that field in ascending order. They are sent in a single chunk, because sorting
//! requires reading all of them. (etcd sorts each chunk separately, and omits keys as a result.)

use balsa_kv_service::{Consistency, Error};
use balsa_kv_statemachine::codec::requests;
use balsa_kv_statemachine::{
    RangeRequest, RangeResponse, Revision, SortOrder, SortTarget, check_range,
};
use balsa_proto::etcdserverpb as wire;
use futures_util::{Stream, stream};
use tonic::Status;

use super::{CallContext, consistency};
use crate::{convert, status};

/// The number of keys in the first chunk.
const FIRST_KEYS: i64 = 10;

/// Streams a range in chunks. Each chunk is read after the previous chunk has been sent.
pub(crate) fn start(
    context: CallContext,
    request: wire::RangeRequest,
) -> Result<impl Stream<Item = Result<wire::RangeStreamResponse, Status>>, Status> {
    let consistency = consistency(request.serializable);
    let request = requests::range(request).map_err(status::from_kv_error)?;
    check_range(&request).map_err(status::from_kv_error)?;
    check(&request)?;
    let chunks = RangeChunks::new(context, request, consistency);
    Ok(stream::try_unfold(Some(chunks), async |chunks: Option<RangeChunks>| {
        let Some(mut chunks) = chunks else { return Ok(None) };
        let (chunk, is_last) = chunks.next().await?;
        Ok(Some((chunk, (!is_last).then_some(chunks))))
    }))
}

/// Rejects revision filters, and sort orders other than ascending by key. The order `NONE` is
/// accepted with any sort target.
fn check(request: &RangeRequest) -> Result<(), Status> {
    let is_order_supported = match request.sort_order {
        SortOrder::None => true,
        SortOrder::Ascend => request.sort_target == SortTarget::Key,
        SortOrder::Descend => false,
    };
    if !is_order_supported {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }

    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters.iter().any(|revision| *revision != 0) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// The progress of a streamed range.
struct RangeChunks {
    context: CallContext,
    consistency: Consistency,
    request: RangeRequest,
    /// How many keys may still be sent.
    left: i64,
    /// How many keys were sent.
    sent: i64,
    /// The store's revision when the first chunk was read, or 0 if no chunk has been read yet.
    start_revision: Revision,
    /// The number of keys in the whole range.
    count: i64,
}

impl RangeChunks {
    fn new(
        context: CallContext,
        mut request: RangeRequest,
        consistency: Consistency,
    ) -> RangeChunks {
        let left = if request.limit > 0 { request.limit } else { i64::MAX };
        // Keys that are sorted by another field come in one chunk.
        if request.sort_target == SortTarget::Key {
            request.limit = FIRST_KEYS.min(left);
        }
        RangeChunks {
            context,
            consistency,
            request,
            left,
            sent: 0,
            start_revision: Revision::NONE,
            count: 0,
        }
    }

    fn has_begun(&self) -> bool {
        self.start_revision != 0
    }

    /// The next chunk, and whether it is the last one.
    async fn next(&mut self) -> Result<(wire::RangeStreamResponse, bool), Status> {
        let response = loop {
            match self.context.backend.serve_range(self.request.clone(), self.consistency).await {
                // Retry with fewer keys. The limit may have grown on small values, and be too high
                // for the large values that follow.
                Err(Error::ReadTooLarge { .. })
                    if self.request.limit > 1 && self.request.sort_target == SortTarget::Key =>
                {
                    self.request.limit = (self.request.limit / 16).max(1);
                }
                result => break self.context.hold(result.map_err(status::from_error)?),
            }
        };

        // Only the first read needs to be linearizable; the others use its revision.
        self.consistency = Consistency::Serializable;

        if !self.has_begun() {
            self.context.metrics.count_range();
            self.start_revision = response.revision;
            self.count = response.count;
            if self.request.revision <= 0 {
                self.request.revision = response.revision;
            }
        }

        let keys = response.kvs.len() as i64;
        self.sent += keys;
        self.left -= keys;

        let is_last = self.request.count_only || !response.more || self.left <= 0;
        if !is_last {
            self.advance(&response);
        }

        let chunk = wire::RangeResponse {
            header: is_last.then(|| self.context.header(self.start_revision)),
            more: is_last && response.more,
            count: if is_last { self.count } else { 0 },
            kvs: convert::key_values(response.kvs),
        };
        Ok((wire::RangeStreamResponse { range_response: Some(chunk) }, is_last))
    }

    /// Prepares the request for the next chunk. The range then starts after the last key that was
    /// read, and the key limit is adjusted to bring the chunk closer to the target size.
    fn advance(&mut self, response: &RangeResponse) {
        let Some(last) = response.kvs.last() else { return };
        let mut next = last.key.to_vec();
        next.push(0);
        self.request.range.key = next.into();
        let bytes: usize = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        self.request.limit =
            next_limit(self.request.limit, bytes, self.context.chunk_bytes).min(self.left);
    }
}

/// Returns the key limit for the next chunk. The limit doubles if the last chunk was much smaller
/// than the target size, and halves if it was much larger.
fn next_limit(limit: i64, bytes: usize, target: usize) -> i64 {
    if bytes < target / 2 {
        limit.saturating_mul(2)
    } else if bytes / 2 > target {
        (limit / 2).max(1)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_grow_and_shrink_towards_the_target_size() {
        assert_eq!(next_limit(10, 100, 1000), 20);
        assert_eq!(next_limit(10, 700, 1000), 10);
        assert_eq!(next_limit(10, 2500, 1000), 5);
        assert_eq!(next_limit(1, 2500, 1000), 1, "never none");
    }

    #[test]
    fn other_orders_than_ascending_by_key_and_filters_are_rejected() {
        let descending = RangeRequest { sort_order: SortOrder::Descend, ..RangeRequest::default() };
        let by_value = RangeRequest {
            sort_order: SortOrder::Ascend,
            sort_target: SortTarget::Value,
            ..RangeRequest::default()
        };
        let filtered = RangeRequest { max_mod_revision: Revision(1), ..RangeRequest::default() };
        for request in [descending, by_value, filtered] {
            let rejected = check(&request).expect_err("it is not supported");
            assert_eq!(rejected.code(), tonic::Code::Unimplemented);
        }
        assert!(check(&RangeRequest::default()).is_ok());
    }
}

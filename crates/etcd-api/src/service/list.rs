//! Sends the response to a large range request as one gRPC message, without ever holding the whole
//! message in memory.
//!
//! Protobuf decodes a concatenation of messages as a single message, and joins their repeated
//! fields. The server therefore encodes the response in parts, each a separate `RangeResponse`. The
//! client receives their concatenation, which is the whole response:
//!
//! ```text
//!   ├ length of all ┼ header, keys ┤├ keys ┤├ keys ┤ … ├ keys, more, count ┤
//! ```
//!
//! The connection asks for the next part only after it has written the previous part. If memory is
//! plentiful, the next part is read from the store in the meantime.

use std::sync::Arc;

use balsa_kv_service::server::{ListReader, MeteredResponse};
use balsa_kv_service::{Consistency, Error};
use balsa_kv_statemachine::{KeyValue, RangeRequest};
use balsa_proto::etcdserverpb::RangeResponse;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Response, Status};

use super::CallContext;
use crate::chunks::Chunks;
use crate::messages::response_in_parts;
use crate::metrics::KvMethod;
use crate::{convert, status};

/// Serves a range request that may return many keys; see [`RangeRequest::is_list`].
pub(crate) async fn serve(
    context: CallContext,
    request: RangeRequest,
    consistency: Consistency,
) -> Result<Response<RangeResponse>, Status> {
    let result = context.backend.serve_list(request, consistency).await;
    let (first, rest) = result.map_err(status::from_error)?;
    let first = context.executed(KvMethod::Range, first);
    context.metrics.count_range();

    let header = context.header(first.revision);

    let first = convert::range_response(first, header);
    let Some(rest) = rest else { return Ok(Response::new(first)) };

    let length = first.encoded_len() as u64 + rest.encoded_bytes();
    let length = i32::try_from(length).map_err(|_| status::too_large_for_grpc())?;
    let end = RangeResponse { more: first.more, count: first.count, ..RangeResponse::default() };
    let first = encode(Some(length), RangeResponse { more: false, count: 0, ..first });

    context.call.set_has_parts().map_err(status::from_call_error)?;
    // Do not read the second part ahead yet, because the client may never read the first.
    let rest = NextPart::Unread(Box::new(rest));
    let call = Arc::clone(&context.call);
    let others = stream::try_unfold(Some(ResponseTail { context, rest, end }), async |remaining| {
        match remaining {
            Some(remaining) => ResponseTail::next_part(remaining).await.map(Some),
            None => Ok(None),
        }
    });

    Ok(response_in_parts(call, stream::iter([Ok(first)]).chain(others)))
}

/// The parts of a response that have not been sent yet.
struct ResponseTail {
    context: CallContext,
    rest: NextPart,
    /// The fields that follow the last key.
    end: RangeResponse,
}

impl ResponseTail {
    async fn next_part(self) -> Result<(Chunks, Option<ResponseTail>), Status> {
        let ResponseTail { context, rest, end } = self;
        let (part, rest) = rest.read().await.map_err(status::from_error)?;
        context.call.hold(part.memory);
        let kvs = convert::key_values(part.response);

        let Some(rest) = rest else {
            return Ok((encode(None, RangeResponse { kvs, ..end }), None));
        };
        let rest = NextPart::new(rest);
        let part = encode(None, RangeResponse { kvs, ..RangeResponse::default() });
        Ok((part, Some(ResponseTail { context, rest, end })))
    }
}

/// The keys of one part, and a reader for the remaining keys if there are any.
type Part = (MeteredResponse<Vec<KeyValue>>, Option<ListReader>);

enum NextPart {
    Unread(Box<ListReader>),
    Reading(AbortOnDropHandle<Result<Part, Error>>),
}

impl NextPart {
    fn new(reader: ListReader) -> NextPart {
        if reader.can_read_ahead() {
            NextPart::Reading(AbortOnDropHandle::new(tokio::spawn(reader.read_part())))
        } else {
            NextPart::Unread(Box::new(reader))
        }
    }

    async fn read(self) -> Result<Part, Error> {
        match self {
            NextPart::Unread(reader) => reader.read_part().await,
            NextPart::Reading(task) => task.await.unwrap_or(Err(Error::Stopped)),
        }
    }
}

/// Encodes one part of the response. The first part starts with the gRPC prefix, which contains the
/// `length` of the whole message.
fn encode(length: Option<i32>, part: RangeResponse) -> Chunks {
    balsa_http_server::encode_protobuf(part.encoded_len(), move || {
        let mut out = Chunks::default();
        if let Some(length) = length {
            out.put_prefix(length);
        }
        out.put_range_response(part);
        out
    })
}

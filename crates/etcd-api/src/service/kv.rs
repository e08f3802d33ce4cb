//! The service `etcdserverpb.KV`.

use std::sync::Arc;

use balsa_kv_service::server::Store as _;
use balsa_kv_statemachine::codec::requests;
use balsa_kv_statemachine::{KeyRange, RequestOp, Revision, TxnRequest};
use balsa_proto::etcdserverpb::{self as wire, kv_server::Kv};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::{Context, LearnerPolicy, consistency, list, range_stream};
use crate::chunks::Chunks;
use crate::messages::stream_response;
use crate::metrics::KvMethod;
use crate::{convert, status};

/// Reads and writes keys.
pub(crate) struct KvHandler {
    context: Arc<Context>,
}

impl KvHandler {
    pub(crate) fn new(context: Arc<Context>) -> KvHandler {
        KvHandler { context }
    }
}

#[tonic::async_trait]
impl Kv for KvHandler {
    type RangeStreamStream = BoxStream<wire::RangeStreamResponse>;

    async fn range(
        &self,
        request: Request<wire::RangeRequest>,
    ) -> Result<Response<wire::RangeResponse>, Status> {
        let context = self
            .context
            .admit(&request, LearnerPolicy::for_read(request.get_ref().serializable))?;

        let consistency = consistency(request.get_ref().serializable);
        let range = requests::range(request.into_inner()).map_err(status::from_kv_error)?;
        context.describe(&range.range);

        if range.is_list() && !context.call.is_json() {
            // Box this large future, so that it does not enlarge the future of every single-key
            // read.
            return Box::pin(list::serve(context, range, consistency)).await;
        }

        let metered = context.backend.serve_range(range, consistency).await;
        let result = context.executed(KvMethod::Range, metered.map_err(status::from_error)?);
        context.metrics.count_range();

        let header = context.header(result.revision);
        Ok(Response::new(convert::range_response(result, header)))
    }

    async fn range_stream(
        &self,
        request: Request<wire::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let call = Arc::clone(&context.call);
        let responses = range_stream::start(context, request.into_inner())?;
        Ok(stream_response(call, responses, Chunks::put_message))
    }

    async fn put(
        &self,
        request: Request<wire::PutRequest>,
    ) -> Result<Response<wire::PutResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let put = requests::put(request.into_inner());
        context.describe(&KeyRange::single(put.key.clone()));
        let metered = context.backend.serve_put(put).await;
        let metered = metered.map_err(|error| context.write_error(error))?;
        let result = context.executed(KvMethod::Put, metered);
        let header = context.header(result.revision);
        Ok(Response::new(convert::put_response(result, header)))
    }

    async fn delete_range(
        &self,
        request: Request<wire::DeleteRangeRequest>,
    ) -> Result<Response<wire::DeleteRangeResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let delete = requests::delete_range(request.into_inner());
        context.describe(&delete.range);
        let metered = context.backend.serve_delete_range(delete).await;
        let metered = metered.map_err(|error| context.write_error(error))?;
        let result = context.executed(KvMethod::DeleteRange, metered);
        let header = context.header(result.revision);
        Ok(Response::new(convert::delete_range_response(result, header)))
    }

    async fn txn(
        &self,
        request: Request<wire::TxnRequest>,
    ) -> Result<Response<wire::TxnResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let consistency = consistency(requests::is_serializable(request.get_ref()));
        let txn = requests::client_txn(request.into_inner(), context.txn_ops);
        let txn = txn.map_err(status::from_kv_error)?;
        first_keys(&txn).inspect(|keys| context.describe(keys));
        let metered = context.backend.serve_txn(txn, consistency).await;
        let metered = metered.map_err(|error| context.write_error(error))?;
        let result = context.executed(KvMethod::Txn, metered);
        let header = context.header(result.revision);
        Ok(Response::new(convert::txn_response(result, header)))
    }

    async fn compact(
        &self,
        request: Request<wire::CompactionRequest>,
    ) -> Result<Response<wire::CompactionResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let wire::CompactionRequest { revision, physical } = request.into_inner();
        let result = context.backend.compact(Revision(revision), physical).await;

        let result = result.map_err(|error| context.write_error(error))?;
        let header = Some(context.header(result.revision));
        Ok(Response::new(wire::CompactionResponse { header }))
    }
}

/// Returns the keys that identify a transaction in the log of slow requests. These are the keys of
/// its first comparison, or of its first operation if it has no comparison.
fn first_keys(txn: &TxnRequest) -> Option<KeyRange> {
    match (txn.compare.first(), txn.success.first()) {
        (Some(compare), _) => Some(compare.range.clone()),
        (None, step) => match step? {
            RequestOp::Range(read) => Some(read.range.clone()),
            RequestOp::Put(put) => Some(KeyRange::single(put.key.clone())),
            RequestOp::DeleteRange(delete) => Some(delete.range.clone()),
            RequestOp::Txn(txn) => first_keys(txn),
        },
    }
}

//! The service `etcdserverpb.KV`.

use kv_service::Consistency;
use kv_statemachine::codec::requests;
use proto::etcdserverpb::{self as wire, kv_server::Kv};
use tonic::{Request, Response, Status};

use super::range_stream::Chunks;
use super::{Context, OnLearner, range_stream};
use crate::limits::UnreadBytes;
use crate::{convert, status};

/// Reads and writes keys.
///
/// In each method, `unread` counts the response bytes that the client has not read yet. Too many
/// cause its requests to be rejected.
pub struct KvService {
    context: Context,
}

impl KvService {
    pub fn new(context: Context) -> KvService {
        KvService { context }
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    type RangeStreamStream = Chunks;

    async fn range(
        &self,
        request: Request<wire::RangeRequest>,
    ) -> Result<Response<wire::RangeResponse>, Status> {
        let context = self.context.admit(&request, on_learner(request.get_ref()))?;
        let consistency = consistency(request.get_ref().serializable);
        let unread = UnreadBytes::of(request.extensions());
        let range = requests::range(request.into_inner()).map_err(status::of_kv_error)?;
        let client = &context.client;
        let prepared = client.prepare_range(range, consistency).await.map_err(status::of_error)?;
        let permit =
            if prepared.is_large() { Some(context.read_permit(&unread).await?) } else { None };
        let (result, permit) =
            client.read_range(prepared, permit).await.map_err(status::of_error)?;
        context.metrics.count_range();
        let header = context.header(result.revision);
        let response = context.respond(convert::range_response(result, header), &unread);
        // The response is counted as unread now; see `Context::read_permit`.
        drop(permit);
        Ok(response)
    }

    async fn range_stream(
        &self,
        request: Request<wire::RangeRequest>,
    ) -> Result<Response<Chunks>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let unread = UnreadBytes::of(request.extensions());
        let chunks = range_stream::start(context.into_owned(), request.into_inner(), unread);
        chunks.map(Response::new)
    }

    async fn put(
        &self,
        request: Request<wire::PutRequest>,
    ) -> Result<Response<wire::PutResponse>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let unread = UnreadBytes::of(request.extensions());
        let put = requests::put(request.into_inner());
        let result = context.client.put_with(put).await;
        let result = result.map_err(|error| context.write_error(error))?;
        let header = context.header(result.revision);
        Ok(context.respond(convert::put_response(result, header), &unread))
    }

    async fn delete_range(
        &self,
        request: Request<wire::DeleteRangeRequest>,
    ) -> Result<Response<wire::DeleteRangeResponse>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let unread = UnreadBytes::of(request.extensions());
        let delete = requests::delete_range(request.into_inner());
        let prepared = context.client.prepare_deletion(delete).await;
        let prepared = prepared.map_err(|error| context.write_error(error))?;
        let permit = context.txn_permit(&unread, prepared.read_size).await?;
        let result = context.client.execute_deletion(prepared).await;
        let result = result.map_err(|error| context.write_error(error))?;
        let header = context.header(result.revision);
        let result = convert::delete_range_response(result, header);
        let response = context.respond(result, &unread);
        drop(permit);
        Ok(response)
    }

    async fn txn(
        &self,
        request: Request<wire::TxnRequest>,
    ) -> Result<Response<wire::TxnResponse>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let unread = UnreadBytes::of(request.extensions());
        let consistency = consistency(requests::is_serializable(request.get_ref()));
        let txn = requests::client_txn(request.into_inner(), context.txn_ops);
        let txn = txn.map_err(status::of_kv_error)?;
        let prepared = context.client.prepare_txn(txn, consistency).await;
        let prepared = prepared.map_err(|error| context.write_error(error))?;
        let permit = context.txn_permit(&unread, prepared.read_size).await?;
        let result = context.client.execute_txn(prepared, permit).await;
        let (result, permit) = result.map_err(|error| context.write_error(error))?;
        let header = context.header(result.revision);
        let response = context.respond(convert::txn_response(result, header), &unread);
        drop(permit);
        Ok(response)
    }

    async fn compact(
        &self,
        request: Request<wire::CompactionRequest>,
    ) -> Result<Response<wire::CompactionResponse>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let wire::CompactionRequest { revision, physical } = request.into_inner();
        let result = context.client.compact(revision, physical).await;
        let result = result.map_err(|error| context.write_error(error))?;
        let header = Some(context.header(result.revision));
        Ok(Response::new(wire::CompactionResponse { header }))
    }
}

fn on_learner(request: &wire::RangeRequest) -> OnLearner {
    if request.serializable { OnLearner::Serve } else { OnLearner::Reject }
}

fn consistency(is_serializable: bool) -> Consistency {
    if is_serializable { Consistency::Serializable } else { Consistency::Linearizable }
}

//! The services `v3lockpb.Lock` and `v3electionpb.Election`.

use std::sync::Arc;

use balsa_kv_service::ElectionObserver;
use balsa_kv_service::server::{Backend, LockKey, Store as _, keys_below, queue};
use balsa_kv_statemachine::{DeleteRangeRequest, GrantLeaseRequest, KeyRange, LeaseId, Revision};
use balsa_proto::v3electionpb::{self as wire, election_server::Election};
use balsa_proto::v3lockpb::{
    LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock,
};
use bytes::Bytes;
use futures_util::stream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::{CallContext, Context, LearnerPolicy, StreamEnd};
use crate::chunks::Chunks;
use crate::messages::stream_response;
use crate::status::from_lock_error;

/// The TTL of the lease that the server grants if a request names no lease. As in etcd, the server
/// never renews that lease.
const TTL_SECONDS: i64 = 60;

/// Locks and elections for clients that cannot build them from transactions and watches.
#[derive(Clone)]
pub(crate) struct LockHandler {
    context: Arc<Context>,
}

impl LockHandler {
    pub(crate) fn new(context: Arc<Context>) -> LockHandler {
        LockHandler { context }
    }
}

/// Returns the client's lease, or grants a new lease if the client supplied none.
async fn lease_or_new(backend: &Backend, lease: LeaseId) -> Result<LeaseId, Status> {
    if lease != LeaseId::NONE {
        return Ok(lease);
    }
    let request = GrantLeaseRequest { lease: LeaseId::NONE, ttl_seconds: TTL_SECONDS };
    let granted = backend.grant_lease(request).await;
    Ok(granted.map_err(from_lock_error)?.lease)
}

#[tonic::async_trait]
impl Lock for LockHandler {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let end = context.end_of_stream(request.metadata());
        let LockRequest { name, lease } = request.into_inner();
        let lease = lease_or_new(&context.backend, LeaseId(lease)).await?;

        let backend = &context.backend;
        let (lock_key, revision) = tokio::select! {
            acquired = backend.acquire_lock(&name, lease, Bytes::new()) => {
                acquired.map_err(from_lock_error)?
            }
            status = end => return Err(status),
        };

        let header = Some(context.header(revision));
        Ok(Response::new(LockResponse { header, key: lock_key.key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let range = KeyRange::single(request.into_inner().key);
        let request = DeleteRangeRequest { range, prev_kv: false };
        let deleted = context.backend.delete_range(request).await;
        let deleted = deleted.map_err(from_lock_error)?;
        let header = Some(context.header(deleted.revision));
        Ok(Response::new(UnlockResponse { header }))
    }
}

/// Extracts the lock key and the lease from the `leader` field of an election request.
fn lock_key_of(leader: Option<wire::LeaderKey>) -> Result<(LockKey, LeaseId), Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    let wire::LeaderKey { key, rev, lease, .. } = leader;
    Ok((LockKey { key, create_revision: Revision(rev), revision: Revision::NONE }, LeaseId(lease)))
}

#[tonic::async_trait]
impl Election for LockHandler {
    type ObserveStream = BoxStream<wire::LeaderResponse>;

    async fn campaign(
        &self,
        request: Request<wire::CampaignRequest>,
    ) -> Result<Response<wire::CampaignResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let end = context.end_of_stream(request.metadata());
        let wire::CampaignRequest { name, lease, value } = request.into_inner();
        let lease = lease_or_new(&context.backend, LeaseId(lease)).await?;

        let (lock_key, _) = tokio::select! {
            acquired = context.backend.acquire_lock(&name, lease, value) => {
                acquired.map_err(from_lock_error)?
            }
            status = end => return Err(status),
        };

        let header = Some(context.header(lock_key.revision));
        let LockKey { key, create_revision: rev, .. } = lock_key;
        let leader = Some(wire::LeaderKey { name, key, rev: rev.0, lease: lease.0 });
        Ok(Response::new(wire::CampaignResponse { header, leader }))
    }

    async fn proclaim(
        &self,
        request: Request<wire::ProclaimRequest>,
    ) -> Result<Response<wire::ProclaimResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let wire::ProclaimRequest { leader, value } = request.into_inner();
        let (lock_key, lease) = lock_key_of(leader)?;
        let lease = lease_or_new(&context.backend, lease).await?;
        let revision = queue::set_value(&context.backend, &lock_key, lease, value).await;
        let header = Some(context.header(revision.map_err(from_lock_error)?));
        Ok(Response::new(wire::ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<wire::LeaderRequest>,
    ) -> Result<Response<wire::LeaderResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let elected = context.backend.elected(&keys_below(&request.into_inner().name)).await;
        let (revision, elected) = context.hold(elected.map_err(from_lock_error)?);
        let elected = elected.ok_or_else(|| Status::unknown("election: no leader"))?;
        let header = Some(context.header(revision));
        Ok(Response::new(wire::LeaderResponse { header, kv: Some(elected.into()) }))
    }

    async fn observe(
        &self,
        request: Request<wire::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let end = context.end_of_stream(request.metadata());
        let observer = context.backend.client().observe(request.into_inner().name);

        let next =
            async |(context, mut observer, mut end): (CallContext, ElectionObserver, StreamEnd)| {
                let (revision, elected) = tokio::select! {
                    status = &mut end => return Err(status),
                    elected = observer.next_with_revision() => elected.map_err(from_lock_error)?,
                };
                let header = Some(context.header(revision));
                let kv = Some(elected.into());
                Ok(Some((wire::LeaderResponse { header, kv }, (context, observer, end))))
            };

        let call = Arc::clone(&context.call);
        let responses = stream::try_unfold((context, observer, end), next);
        Ok(stream_response(call, responses, Chunks::put_message))
    }

    async fn resign(
        &self,
        request: Request<wire::ResignRequest>,
    ) -> Result<Response<wire::ResignResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let (lock_key, _) = lock_key_of(request.into_inner().leader)?;
        let revision = queue::resign(&context.backend, &lock_key).await;
        let header = Some(context.header(revision.map_err(from_lock_error)?));
        Ok(Response::new(wire::ResignResponse { header }))
    }
}

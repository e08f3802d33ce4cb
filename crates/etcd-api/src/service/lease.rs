//! The service `etcdserverpb.Lease`.

use std::sync::Arc;
use std::time::Duration;

use balsa_kv_service::server::{RenewalBatch, Store as _};
use balsa_kv_statemachine::LeaseId;
use balsa_kv_statemachine::codec::requests;
use balsa_memory_budget::{Permit, SMALL_BYTES};
use balsa_proto::etcdserverpb::{self as wire, lease_server::Lease};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::{CallContext, Context, LearnerPolicy, StreamEnd};
use crate::chunks::Chunks;
use crate::messages::stream_response;
use crate::status;

/// The TTL that `LeaseTimeToLive` reports for a lease that does not exist.
const NO_LEASE: i64 = -1;

/// Grants, renews and revokes leases.
pub(crate) struct LeaseHandler {
    context: Arc<Context>,
}

impl LeaseHandler {
    pub(crate) fn new(context: Arc<Context>) -> LeaseHandler {
        LeaseHandler { context }
    }
}

#[tonic::async_trait]
impl Lease for LeaseHandler {
    type LeaseKeepAliveStream = BoxStream<wire::LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: Request<wire::LeaseGrantRequest>,
    ) -> Result<Response<wire::LeaseGrantResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let request = requests::grant_lease(request.get_ref());

        let granted = context.backend.grant_lease(request).await;
        let granted = granted.map_err(|error| context.write_error(error))?;
        context.metrics.count_lease(granted.ttl_seconds);

        Ok(Response::new(wire::LeaseGrantResponse {
            header: Some(context.header(granted.revision)),
            id: granted.lease.0,
            ttl: granted.ttl_seconds,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<wire::LeaseRevokeRequest>,
    ) -> Result<Response<wire::LeaseRevokeResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let revoked = context.backend.revoke_lease(LeaseId(request.get_ref().id)).await;
        let revision = revoked.map_err(|error| context.write_error(error))?;
        Ok(Response::new(wire::LeaseRevokeResponse { header: Some(context.header(revision)) }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<wire::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;

        let memory = context.call.accounts().calls.empty_permit();
        let call = Arc::clone(&context.call);
        let keep_alive = KeepAlive {
            memory,
            end: context.end_of_stream(request.metadata()),
            renewals: context.backend.renewals(),
            requests: request.into_inner(),
            outcome: None,
            context,
        };

        let batches = stream::try_unfold(keep_alive, async |mut keep_alive| {
            let batch = keep_alive.next().await?;
            Ok::<_, Status>(batch.map(|batch| (stream::iter(batch).map(Ok), keep_alive)))
        });
        Ok(stream_response(call, batches.try_flatten(), Chunks::put_message))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<wire::LeaseTimeToLiveRequest>,
    ) -> Result<Response<wire::LeaseTimeToLiveResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let wire::LeaseTimeToLiveRequest { id, keys } = request.into_inner();

        let backend = &context.backend;
        let time = backend.lease_time(LeaseId(id)).await.map_err(status::from_error)?;
        let mut found = time.map(|time| (time, Vec::new()));

        if let Some((time, _)) = found
            && keys
        {
            // The TTL comes from the leader, but the keys come from this node, which may lag.
            backend.read_barrier().await.map_err(status::from_error)?;
            let metered =
                backend.serve_lease_keys(LeaseId(id)).await.map_err(status::from_error)?;
            found = context.hold(metered).map(|keys| (time, keys));
        }

        let header = Some(context.header(backend.revision()));
        let response = match found {
            Some((time, keys)) => wire::LeaseTimeToLiveResponse {
                header,
                id,
                ttl: seconds(time.remaining),
                granted_ttl: seconds(time.ttl),
                keys,
            },
            None => {
                wire::LeaseTimeToLiveResponse { header, id, ttl: NO_LEASE, ..Default::default() }
            }
        };
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<wire::LeaseLeasesRequest>,
    ) -> Result<Response<wire::LeaseLeasesResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let backend = &context.backend;
        let leases = context.hold(backend.serve_leases().await.map_err(status::from_error)?);
        let leases = leases.into_iter().map(|id| wire::LeaseStatus { id: id.0 }).collect();
        let header = Some(context.header(backend.revision()));
        Ok(Response::new(wire::LeaseLeasesResponse { header, leases }))
    }
}

fn seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

/// A keep-alive stream reserves [`BLOCK_BYTES`] of memory each time its batch grows by this many
/// renewals. A smaller batch fits in the memory that every call reserves anyway.
const BLOCK_RENEWALS: u64 = 32;
/// The memory for [`BLOCK_RENEWALS`] renewals and their responses, in bytes.
const BLOCK_BYTES: u64 = SMALL_BYTES;

/// A keep-alive stream. It collects all requests that have already arrived, and renews their leases
/// in one batch.
struct KeepAlive {
    context: CallContext,
    requests: Streaming<wire::LeaseKeepAliveRequest>,
    renewals: RenewalBatch,
    /// The memory reserved for the largest batch so far.
    memory: Permit,
    /// The final result of the stream, which is returned after the pending renewals have been
    /// answered. Once this is set, no more requests are read.
    outcome: Option<Result<(), Status>>,
    end: StreamEnd,
}

impl KeepAlive {
    /// Renews the next batch of leases, and returns the responses. The list may be empty. Returns
    /// `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<Vec<wire::LeaseKeepAliveResponse>>, Status> {
        let KeepAlive { context, requests, renewals, memory, outcome, end } = self;
        let mut has_room = |count: usize| {
            memory.try_resize(memory.amount().max(count as u64 / BLOCK_RENEWALS * BLOCK_BYTES))
        };

        let renew = async {
            while outcome.is_none() && !renewals.is_full() && has_room(renewals.len()) {
                let request = if renewals.is_empty() {
                    Some(requests.message().await)
                } else {
                    requests.message().now_or_never()
                };
                *outcome = match request {
                    Some(Ok(Some(request))) => renewals
                        .add(LeaseId(request.id))
                        .await
                        .map_err(status::from_error)
                        .err()
                        .map(Err),
                    Some(ended) => Some(ended.map(drop)),
                    None => break,
                };
            }

            if renewals.is_empty() {
                return outcome.take().unwrap_or(Ok(())).map(|()| None);
            }

            // As in etcd, the header has the revision from before the renewal. At that revision,
            // the lease still exists.
            let header = Some(context.header(context.backend.revision()));
            let renewed = renewals.send().await.map_err(status::from_error)?.into_iter();

            let ttls = renewed.map(|(id, time)| (id.0, time.map_or(0, |time| seconds(time.ttl))));
            Ok(Some(
                ttls.map(|(id, ttl)| wire::LeaseKeepAliveResponse { header, id, ttl }).collect(),
            ))
        };

        tokio::select! {
            status = end => Err(status),
            batch = renew => batch,
        }
    }
}

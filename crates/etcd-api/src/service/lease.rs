//! The service `etcdserverpb.Lease`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kv_statemachine::codec::requests;
use proto::etcdserverpb::{self as wire, lease_server::Lease};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{Context, OnLearner};
use crate::limits::{Overloaded, RenewalStreams, UnreadBytes};
use crate::status;

/// The maximum number of keep-alive streams across all connections.
const MAX_STREAMS: usize = 50_000;

/// How many renewals one stream may have in flight. The next request is read when one completes.
const MAX_RENEWALS: usize = 64;

/// The TTL that `LeaseTimeToLive` reports for a lease that does not exist.
const NO_LEASE: i64 = -1;

/// Grants, renews and revokes leases.
pub struct LeaseService {
    context: Context,
    /// Limits the keep-alive streams. They stay open, so they do not count as requests.
    streams: Arc<Semaphore>,
}

impl LeaseService {
    pub fn new(context: Context) -> LeaseService {
        LeaseService { context, streams: Arc::new(Semaphore::new(MAX_STREAMS)) }
    }
}

/// A renewal in flight.
type Renewal = AbortOnDropHandle<Result<wire::LeaseKeepAliveResponse, Status>>;

#[tonic::async_trait]
impl Lease for LeaseService {
    type LeaseKeepAliveStream = BoxStream<wire::LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: Request<wire::LeaseGrantRequest>,
    ) -> Result<Response<wire::LeaseGrantResponse>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let request = requests::grant_lease(request.get_ref());
        let granted = context.client.grant_lease_with(request).await;
        let granted = granted.map_err(|error| context.write_error(error))?;
        context.metrics.count_lease(granted.ttl_seconds);
        Ok(Response::new(wire::LeaseGrantResponse {
            header: Some(context.header(granted.revision)),
            id: granted.lease,
            ttl: granted.ttl_seconds,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<wire::LeaseRevokeRequest>,
    ) -> Result<Response<wire::LeaseRevokeResponse>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let revoked = context.client.revoke_lease(request.get_ref().id).await;
        let revision = revoked.map_err(|error| context.write_error(error))?;
        Ok(Response::new(wire::LeaseRevokeResponse { header: Some(context.header(revision)) }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<wire::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let of_connection = RenewalStreams::of(request.extensions()).admit();
        let of_connection = of_connection.map_err(|Overloaded| status::too_many_requests())?;
        let permit = Arc::clone(&self.streams).try_acquire_owned();
        let permit = permit.map_err(|_| status::too_many_requests())?;
        let (sender, responses) = mpsc::channel(1);
        let end = context.end_of_stream(request.metadata());
        let context = context.into_owned();
        tokio::spawn(async move {
            serve_renewals(context, request.into_inner(), end, sender).await;
            drop((permit, of_connection));
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<wire::LeaseTimeToLiveRequest>,
    ) -> Result<Response<wire::LeaseTimeToLiveResponse>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let unread = UnreadBytes::of(request.extensions());
        let wire::LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let client = &context.client;
        let time = client.lease_time(id).await.map_err(status::of_error)?;
        let (mut found, mut permit) = (time.map(|time| (time, Vec::new())), None);
        if let Some((time, _)) = found
            && keys
        {
            // The TTL comes from the leader, but the keys come from this node, which may lag.
            client.ready().await.map_err(status::of_error)?;
            permit = Some(context.read_permit(&unread).await?);
            let (read, returned_permit) =
                client.read_lease_keys(id, permit).await.map_err(status::of_error)?;
            (found, permit) = (read.map(|keys| (time, keys)), returned_permit);
        }
        let header = Some(context.header(client.revision()));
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
        let response = context.respond(response, &unread);
        drop(permit);
        Ok(response)
    }

    async fn lease_leases(
        &self,
        request: Request<wire::LeaseLeasesRequest>,
    ) -> Result<Response<wire::LeaseLeasesResponse>, Status> {
        let context = self.context.admit(&request, OnLearner::Reject)?;
        let unread = UnreadBytes::of(request.extensions());
        let permit = context.read_permit(&unread).await?;
        let client = &context.client;
        let (leases, permit) = client.read_leases(Some(permit)).await.map_err(status::of_error)?;
        let leases = leases.into_iter().map(|id| wire::LeaseStatus { id }).collect();
        let header = Some(context.header(client.revision()));
        let response = context.respond(wire::LeaseLeasesResponse { header, leases }, &unread);
        drop(permit);
        Ok(response)
    }
}

fn seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

/// Renews a lease for each request on a stream, several at a time, and responds in request order.
async fn serve_renewals(
    context: Context,
    mut requests: Streaming<wire::LeaseKeepAliveRequest>,
    end: impl Future<Output = Status>,
    responses: mpsc::Sender<Result<wire::LeaseKeepAliveResponse, Status>>,
) {
    let mut end = std::pin::pin!(end);
    let mut renewals: VecDeque<Renewal> = VecDeque::new();
    let mut is_open = true;
    while is_open || !renewals.is_empty() {
        let response = tokio::select! {
            status = &mut end => Err(status),
            request = requests.message(), if is_open && renewals.len() < MAX_RENEWALS => {
                match request {
                    Ok(Some(request)) => {
                        let renewal = tokio::spawn(renew(context.clone(), request.id));
                        renewals.push_back(AbortOnDropHandle::new(renewal));
                        continue;
                    }
                    Ok(None) => {
                        is_open = false;
                        continue;
                    }
                    Err(status) => Err(status),
                }
            }
            response = first(&mut renewals) => response,
            // The client has disconnected.
            () = responses.closed() => return,
        };
        let is_last = response.is_err();
        if responses.send(response).await.is_err() || is_last {
            return;
        }
    }
}

/// Waits for the first renewal, and removes it.
async fn first(renewals: &mut VecDeque<Renewal>) -> Result<wire::LeaseKeepAliveResponse, Status> {
    let Some(renewal) = renewals.front_mut() else { return std::future::pending().await };
    let response = renewal.await;
    renewals.pop_front();
    response.unwrap_or_else(|_| Err(status::stopped()))
}

async fn renew(context: Context, id: i64) -> Result<wire::LeaseKeepAliveResponse, Status> {
    // As in etcd, the header has the revision from before the renewal. At that revision, the lease
    // still exists.
    let header = Some(context.header(context.client.revision()));
    let renewed = context.client.renew_lease(id).await;
    let ttl = renewed.map_err(status::of_error)?.map_or(0, seconds);
    Ok(wire::LeaseKeepAliveResponse { header, id, ttl })
}

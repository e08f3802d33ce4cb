//! The [`Store`] of a remote client: etcd's gRPC API, with failover.

mod admin;
mod builder;
mod errors;
mod last_event;
mod loan;
mod responses;
mod starting;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use balsa_kv_types::codec::{delete_range_message, put_message, range_message, txn_message};
use balsa_kv_types::{
    CompactResponse, Consistency, DeleteRangeRequest, DeleteRangeResponse, Error,
    GrantLeaseRequest, GrantLeaseResponse, LeaseId, LeaseTime, PutRequest, PutResponse,
    RangeRequest, RangeResponse, Revision, TxnRequest, TxnResponse, WatchRequest,
};
use balsa_proto::etcdserverpb as wire;
use balsa_proto::etcdserverpb::request_op::Request;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

pub use builder::{ClientBuilder, ConnectError};
use errors::Failure;
use starting::{StartingWatches, Turns};

use crate::grpc::{CallError, Config, Connection, RECONNECT_BACKOFF, RequestKind, Servers};
use crate::store::{Admin, Changes, Store, is_transient};

/// If a member has not responded to a small read for this long, another member is asked too.
const READ_PATIENCE: Duration = Duration::from_secs(2);

/// How often a guard asks whether its lease still exists.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The least time between two such questions of one client, so that many guards do not load the
/// leader.
const LEASE_POLL_GAP: Duration = Duration::from_millis(4);

#[derive(Debug)]
struct Remote {
    servers: Arc<Servers>,
    runtime: Handle,
    starting: StartingWatches,
    turns: Arc<Turns>,
    /// The store's revision at the last read.
    last_read: AtomicI64,
    /// Held for [`LEASE_POLL_GAP`] before each poll of a lease.
    lease_polls: Mutex<()>,
}

impl Remote {
    fn new(config: Config) -> Result<Remote, CallError> {
        // A member that is cut off then turns requests away, so that they move to another one.
        Ok(Remote::on(Arc::new(Servers::new(config)?.requiring_leader())))
    }

    fn on(servers: Arc<Servers>) -> Remote {
        Remote {
            servers,
            runtime: Handle::current(),
            starting: StartingWatches::default(),
            turns: Arc::default(),
            last_read: AtomicI64::new(0),
            lease_polls: Mutex::default(),
        }
    }

    async fn connect(&self) -> Result<(), Error> {
        Ok(self.servers.request(RequestKind::Read, async |_| Ok::<_, Failure>(())).await?)
    }

    /// Sends a request with the usual timeout.
    async fn call<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        kind: RequestKind,
        request: R,
        send: impl Fn(Connection, R) -> F,
    ) -> Result<T, Error> {
        if kind == RequestKind::Write {
            self.starting.wait(self.servers.config().request_timeout).await?;
        }

        let attempt = |connection| message(send(connection, request.clone()));
        Ok(self.servers.request(kind, attempt).await?)
    }

    /// Makes a call that concerns one member and may take any time. It is not repeated on another
    /// member, and needs no leader.
    async fn call_slowly<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        send: impl Fn(Connection) -> F,
    ) -> Result<T, Error> {
        // The timeout covers only finding a member. This small call renews an expired token too.
        let find = |connection: Connection| async {
            let connection = connection.requiring_leader(false);
            connection.maintenance().status(wire::StatusRequest {}).await?;
            Ok::<_, Failure>(connection)
        };
        let connection = self.servers.request(RequestKind::Read, find).await?;
        Ok(message(send(connection)).await?)
    }

    async fn time_to_live(
        &self,
        lease: LeaseId,
        keys: bool,
    ) -> Result<Option<wire::LeaseTimeToLiveResponse>, Error> {
        let request = wire::LeaseTimeToLiveRequest { id: lease.0, keys };
        let attempt =
            |to: Connection| message(async move { to.lease().lease_time_to_live(request).await });
        let response = self.servers.hedged_request(READ_PATIENCE, attempt).await?;
        Ok((response.granted_ttl > 0).then_some(response))
    }
}

/// Awaits the message of a unary call.
async fn message<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Failure> {
    Ok(call.await?.into_inner())
}

/// Reads a range. Serializable reads are served without a leader too.
async fn read(
    servers: &Servers,
    request: wire::RangeRequest,
) -> Result<wire::RangeResponse, Error> {
    let attempt = |connection: Connection| {
        let mut client = connection.requiring_leader(!request.serializable).kv();
        let request = request.clone();
        message(async move { client.range(request).await })
    };

    if request.range_end.is_empty() {
        Ok(servers.hedged_request(READ_PATIENCE, attempt).await?)
    } else {
        Ok(servers.request(RequestKind::Read, attempt).await?)
    }
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(seconds.max(0).unsigned_abs())
}

#[async_trait]
impl Store for Remote {
    async fn range(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> Result<RangeResponse, Error> {
        let serializable = consistency == Consistency::Serializable;
        let request = wire::RangeRequest { serializable, ..range_message(&request) };
        let response = responses::range(read(&self.servers, request).await?);
        self.last_read.store(response.revision.0, Ordering::Relaxed);
        Ok(response)
    }

    async fn put(&self, request: PutRequest) -> Result<PutResponse, Error> {
        let send = async |to: Connection, request| to.kv().put(request).await;
        self.call(RequestKind::Write, put_message(&request), send).await.map(responses::put)
    }

    async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let send = async |to: Connection, request| to.kv().delete_range(request).await;
        let response = self.call(RequestKind::Write, delete_range_message(&request), send).await;
        response.map(responses::delete_range)
    }

    async fn txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> Result<TxnResponse, Error> {
        let kind = if request.is_read_only() { RequestKind::Read } else { RequestKind::Write };
        let is_serializable = kind == RequestKind::Read && consistency == Consistency::Serializable;

        // A member takes a transaction without steps as serializable, and otherwise looks at its
        // steps. A nested transaction is never serializable.
        let mut request = txn_message(&request);
        let needs_step =
            !is_serializable && request.success.is_empty() && request.failure.is_empty();
        if needs_step {
            let nothing = Some(Request::RequestTxn(wire::TxnRequest::default()));
            request.success.push(wire::RequestOp { request: nothing });
        }
        for step in request.success.iter_mut().chain(&mut request.failure) {
            if let Some(Request::RequestRange(range)) = &mut step.request {
                range.serializable = is_serializable;
            }
        }

        let send = move |to: Connection, request| async move {
            to.requiring_leader(!is_serializable).kv().txn(request).await
        };
        let mut response = responses::txn(self.call(kind, request, send).await?);
        if needs_step {
            response.responses.clear();
        }
        Ok(response)
    }

    async fn compact(
        &self,
        revision: Revision,
        is_physical: bool,
    ) -> Result<CompactResponse, Error> {
        let request = wire::CompactionRequest { revision: revision.0, physical: is_physical };
        let send = async |to: Connection, request| to.kv().compact(request).await;
        let response = if is_physical {
            self.read_barrier().await?;
            self.call_slowly(|to| send(to, request)).await?
        } else {
            self.call(RequestKind::Write, request, send).await?
        };
        Ok(CompactResponse { revision: responses::revision(response.header) })
    }

    async fn read_barrier(&self) -> Result<(), Error> {
        self.starting.wait(self.servers.config().request_timeout).await?;
        // Unlike a read of a key, this needs no permission.
        self.members(Consistency::Linearizable).await.map(drop)
    }

    async fn wait_until_ready(&self) -> Result<(), Error> {
        loop {
            match self.read_barrier().await {
                Err(error) if is_transient(&error) => sleep(RECONNECT_BACKOFF).await,
                outcome => return outcome,
            }
        }
    }

    fn watch(&self, request: WatchRequest) -> Result<Box<dyn Changes>, Error> {
        Ok(Box::new(watch::start(self, request)))
    }

    async fn grant_lease(&self, request: GrantLeaseRequest) -> Result<GrantLeaseResponse, Error> {
        let request = wire::LeaseGrantRequest { id: request.lease.0, ttl: request.ttl_seconds };
        let send = async |to: Connection, request| to.lease().lease_grant(request).await;
        let response = self.call(RequestKind::Write, request, send).await?;
        Ok(GrantLeaseResponse {
            revision: responses::revision(response.header),
            lease: LeaseId(response.id),
            ttl_seconds: response.ttl,
        })
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<Revision, Error> {
        let request = wire::LeaseRevokeRequest { id: lease.0 };
        let send = async |to: Connection, request| to.lease().lease_revoke(request).await;
        Ok(responses::revision(self.call(RequestKind::Write, request, send).await?.header))
    }

    async fn renew_lease(
        &self,
        lease: LeaseId,
        patience: Duration,
    ) -> Result<Option<Duration>, Error> {
        let attempt =
            |to: Connection| async move { to.renew_lease(lease.0).await.map_err(Failure::from) };
        let response = self.servers.hedged_request(patience.min(READ_PATIENCE), attempt).await?;
        Ok((response.ttl > 0).then(|| seconds(response.ttl)))
    }

    async fn lease_time(&self, lease: LeaseId) -> Result<Option<LeaseTime>, Error> {
        let found = self.time_to_live(lease, false).await?;
        Ok(found
            .map(|time| LeaseTime { ttl: seconds(time.granted_ttl), remaining: seconds(time.ttl) }))
    }

    async fn lease_keys(&self, lease: LeaseId) -> Result<Option<Vec<Bytes>>, Error> {
        let mut keys = self.time_to_live(lease, true).await?.map(|found| found.keys);
        // etcd lists them in any order.
        keys.iter_mut().for_each(|keys| keys.sort_unstable());
        Ok(keys)
    }

    async fn leases(&self) -> Result<Vec<LeaseId>, Error> {
        let send = async |to: Connection, request| to.lease().lease_leases(request).await;
        let response = self.call(RequestKind::Read, wire::LeaseLeasesRequest {}, send).await?;
        Ok(response.leases.iter().map(|lease| LeaseId(lease.id)).collect())
    }

    async fn wait_until_lease_is_missing(&self, lease: LeaseId) {
        loop {
            sleep(LEASE_POLL_INTERVAL).await;
            let turn = self.lease_polls.lock().await;
            sleep(LEASE_POLL_GAP).await;
            drop(turn);

            if matches!(self.time_to_live(lease, false).await, Ok(None)) {
                return;
            }
        }
    }

    fn member(&self) -> Option<&str> {
        None
    }

    fn now(&self) -> Instant {
        // The caller's runtime may have a clock of its own.
        let _entered = self.runtime.enter();
        Instant::now()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(task);
    }

    fn spawn_release(&self, task: BoxFuture<'static, ()>) {
        self.spawn(task);
    }

    fn has_stopped(&self) -> bool {
        false
    }
}

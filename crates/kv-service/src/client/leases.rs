//! Leases: the client's calls, expiry on the leader, and forwarding renewals to the leader.
//!
//! ```text
//!   follower                               leader
//!   renew_lease ─▶ queue ═══ batches ════▶ round of heartbeats ─▶ LeaseKeeper ─▶ back
//!                                                                 ▲       │ on a timer
//!   renew_lease (at the leader itself) ───────────────────────────┘       ▼
//!                                                             proposes expired leases
//! ```
//!
//! Grants and revocations are ordinary writes. The timing rules are in [`LeaseKeeper`], which the
//! simulator runs too.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_statemachine::auth::{Access, Need};
use kv_statemachine::background::leases::{LeaseKeeper, LeaseResponse, LeaseTiming};
use kv_statemachine::{
    GrantLeaseRequest, GrantLeaseResponse, KvError, LeaseTimeEvent, LeaseTimeRequest, Operation,
    Response, check_grant,
};
use raft_core::{RoleName, Term, Time};
use raft_replica::RETRY_BACKOFF;
use raft_storage::StorageError;
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::{Client, Inner, Permit};
use crate::calls::{self, LeaseReply, LeaseRequest, MAX_LEASE_REQUESTS};
use crate::error::Error;

/// The maximum number of lease batches in flight to the leader. Requests that arrive meanwhile
/// share the next batch.
const MAX_BATCHES_IN_FLIGHT: usize = 4;

/// The maximum number of requests queued for the leader.
const MAX_WAITING: usize = 100_000;

/// How often a node that is not the leader checks whether it has ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks lease deadlines while this node is the leader, and otherwise queues requests for the
/// leader.
pub struct Leases {
    keeper: Arc<Mutex<LeaseKeeper>>,
    /// The start of the keeper's clock.
    began: Instant,
    election_timeout: Duration,
    /// To the task that sends requests to the leader.
    to_leader: mpsc::Sender<Waiting>,
    renewed: AtomicU64,
    expired: AtomicU64,
}

/// A request that is waiting for the leader's reply.
type Waiting = (LeaseRequest, oneshot::Sender<LeaseReply>);

/// The requests that wait to be sent to the leader.
pub type LeaseQueue = mpsc::Receiver<Waiting>;

/// Lease statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseCounts {
    /// The leases that exist.
    pub existing: u64,
    /// The leases ever granted in this cluster.
    pub granted: u64,
    /// The renewals that this node served as the leader.
    pub renewed: u64,
    /// The leases that expired while this node was the leader.
    pub expired: u64,
}

/// The granted and the remaining TTL of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    /// The granted TTL.
    pub ttl: Duration,
    /// How long the lease has left, unless it is renewed.
    pub remaining: Duration,
}

impl Leases {
    /// Starts the clock. Also returns the queue of requests to the leader, for [`run`].
    pub fn new(election_timeout: Duration) -> (Leases, LeaseQueue) {
        let (to_leader, queue) = mpsc::channel(MAX_WAITING);
        let leases = Leases {
            keeper: Arc::new(Mutex::new(LeaseKeeper::new(LeaseTiming::new(election_timeout)))),
            began: Instant::now(),
            election_timeout,
            to_leader,
            renewed: AtomicU64::new(0),
            expired: AtomicU64::new(0),
        };
        (leases, queue)
    }

    fn now(&self) -> Time {
        Time(0).after(self.began.elapsed())
    }

    /// The shortest TTL that is granted, in seconds, as in etcd. A client must be able to renew a
    /// lease after an election.
    fn min_ttl_seconds(&self) -> i64 {
        (self.election_timeout.as_secs_f64() * 1.5).ceil() as i64
    }
}

/// Leases.
impl Client {
    /// Grants a lease with a new id. Keys are attached with
    /// [`PutRequest::lease`](kv_statemachine::PutRequest::lease), and deleted when the lease ends.
    /// The TTL is raised to a minimum of 1.5 election timeouts.
    ///
    /// To renew the lease automatically, use [`Client::hold_lease`].
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn grant_lease(&self, ttl: Duration) -> Result<GrantLeaseResponse, Error> {
        let seconds = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
        let ttl_seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
        self.grant_lease_with(GrantLeaseRequest { lease: 0, ttl_seconds }).await
    }

    /// Grants a lease with this id, or a new one if it is 0.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn grant_lease_with(
        &self,
        request: GrantLeaseRequest,
    ) -> Result<GrantLeaseResponse, Error> {
        let GrantLeaseRequest { mut lease, ttl_seconds } = request;
        while lease == 0 {
            let random = getrandom::u64().map_err(|error| Error::Storage(error.to_string()))?;
            lease = (random >> 1).cast_signed();
        }
        let ttl_seconds = ttl_seconds.max(self.inner.leases.min_ttl_seconds());
        let request = GrantLeaseRequest { lease, ttl_seconds };
        check_grant(&request)?;
        match self.write(Operation::GrantLease(request)).await? {
            Response::GrantLease(response) => Ok(response),
            _ => unreachable!("the response to a grant is a grant response"),
        }
    }

    /// Ends a lease and deletes its keys. Returns the revision after that.
    ///
    /// # Errors
    ///
    /// [`KvError::LeaseNotFound`]; see [`Error`].
    pub async fn revoke_lease(&self, lease: i64) -> Result<i64, Error> {
        match self.write(Operation::RevokeLease { lease }).await? {
            Response::RevokeLease { revision } => Ok(revision),
            _ => unreachable!("the response to a revocation is a revoke response"),
        }
    }

    /// Renews a lease for its full TTL, and returns the TTL; `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn renew_lease(&self, lease: i64) -> Result<Option<Duration>, Error> {
        self.authorize(&[Need::LeaseKeys(Access::Write, lease)], "").await?;
        Ok(self.lease_request(LeaseRequest { lease, renews: true }).await?.map(|time| time.ttl))
    }

    /// How long a lease has left. `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn lease_time(&self, lease: i64) -> Result<Option<LeaseTime>, Error> {
        self.authorize(&[], "").await?;
        self.lease_request(LeaseRequest { lease, renews: false }).await
    }

    /// The keys of a lease, in order. `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn lease_keys(&self, lease: i64) -> Result<Option<Vec<Bytes>>, Error> {
        self.inner.handle.read_index().await?;
        Ok(self.read_lease_keys(lease, None).await?.0)
    }

    /// The ids of all leases that this node knows of.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn leases(&self) -> Result<Vec<i64>, Error> {
        Ok(self.read_leases(None).await?.0)
    }

    /// Like [`Client::leases`], with a permit for a large read.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn read_leases(&self, permit: Permit) -> Result<(Vec<i64>, Permit), Error> {
        let read = |view: &kv_statemachine::KvView| {
            view.leases().map(|lease| Ok(lease.map_err(storage_error)?.id)).collect()
        };
        self.read_authorized(vec![Need::AllLeaseKeys], permit, read).await
    }

    /// The keys of a lease in this node's local state.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn read_lease_keys(
        &self,
        lease: i64,
        permit: Permit,
    ) -> Result<(Option<Vec<Bytes>>, Permit), Error> {
        let read = move |view: &kv_statemachine::KvView| match view.lease(lease) {
            Ok(None) => Ok(None),
            Ok(Some(_)) => view.lease_keys(lease).map(Some).map_err(storage_error),
            Err(error) => Err(storage_error(error)),
        };
        self.read_authorized(vec![Need::LeaseKeys(Access::Read, lease)], permit, read).await
    }

    /// The election timeout of the node.
    pub fn election_timeout(&self) -> Duration {
        self.inner.leases.election_timeout
    }

    /// Lease statistics, for metrics.
    pub(crate) fn lease_counts(&self) -> LeaseCounts {
        let (view, leases) = (self.inner.reader.view(), &self.inner.leases);
        LeaseCounts {
            existing: view.lease_count(),
            granted: view.leases_granted(),
            renewed: leases.renewed.load(Ordering::Relaxed),
            expired: leases.expired.load(Ordering::Relaxed),
        }
    }

    /// Sends a request to the leader, which may be this node, and retries until it is served.
    ///
    /// A reply that arrives more than an election timeout after the request is discarded. A client
    /// counts the TTL from the reply, but the next leader counts it from its election, so after a
    /// late reply the lease could expire earlier than the client expects.
    async fn lease_request(&self, request: LeaseRequest) -> Result<Option<LeaseTime>, Error> {
        let (inner, began) = (&self.inner, Instant::now());
        loop {
            let sent = Instant::now();
            let leader = inner.replica.leadership().borrow().leader;
            let reply = match leader {
                Some(leader) if leader == inner.handle.member => {
                    inner.handle_lease_requests(&[request]).await.pop().unwrap_or(LeaseReply::Retry)
                }
                Some(_) => self.forward_to_leader(request).await?,
                None => LeaseReply::Retry,
            };
            let reply = self.renew_by_log(request.lease, reply).await?;
            match reply {
                LeaseReply::NotFound => return Ok(None),
                LeaseReply::Remaining { ttl_seconds, remaining }
                    if sent.elapsed() <= inner.leases.election_timeout =>
                {
                    let ttl = Duration::from_secs(ttl_seconds.unsigned_abs());
                    return Ok(Some(LeaseTime { ttl, remaining }));
                }
                _ if inner.replica.has_ended() => return Err(Error::Stopped),
                _ if began.elapsed() + RETRY_BACKOFF >= inner.limits.timeout => {
                    return Err(Error::TimedOut);
                }
                _ => inner.handle.wait_for_leader_change().await,
            }
        }
    }

    async fn forward_to_leader(&self, request: LeaseRequest) -> Result<LeaseReply, Error> {
        let (caller, reply) = oneshot::channel();
        match self.inner.leases.to_leader.try_send((request, caller)) {
            Ok(()) => reply.await.map_err(|_dropped| Error::Stopped),
            Err(mpsc::error::TrySendError::Full(_)) => Err(Error::TooManyRequests),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(Error::Stopped),
        }
    }

    /// Renews a lease through the log if the leader's reply requires it, as it does for a TTL above
    /// one minute. The next leader then knows when the lease was renewed.
    async fn renew_by_log(&self, lease: i64, reply: LeaseReply) -> Result<LeaseReply, Error> {
        let LeaseReply::RenewByLog { ttl_seconds, granted_at } = reply else { return Ok(reply) };
        match self.write(Operation::RenewLease { lease, granted_at }).await {
            Ok(_) => {
                let remaining = Duration::from_secs(ttl_seconds.unsigned_abs());
                Ok(LeaseReply::Remaining { ttl_seconds, remaining })
            }
            Err(Error::Request(KvError::LeaseNotFound)) => Ok(LeaseReply::NotFound),
            Err(error) => Err(error),
        }
    }
}

fn storage_error(error: StorageError) -> Error {
    Error::Storage(error.to_string())
}

impl Inner {
    /// The term in which this node is the leader, if it is.
    pub fn leading_term(&self) -> Option<Term> {
        let leadership = *self.replica.leadership().borrow();
        (leadership.role == RoleName::Leader).then_some(leadership.term)
    }

    /// Serves a batch of lease requests if this node is the leader. One heartbeat round confirms
    /// the whole batch.
    pub async fn handle_lease_requests(&self, requests: &[LeaseRequest]) -> Vec<LeaseReply> {
        let leases = &self.leases;
        let retry = || vec![LeaseReply::Retry; requests.len()];
        // The term, and the time at which the requests arrived.
        let Some(call) = LeaseKeeper::begin(leases.now(), self.leading_term()) else {
            return retry();
        };
        if self.replica.read_index(leases.election_timeout).await.is_err() {
            return retry();
        }
        let mut keeper = leases.keeper.lock().await;
        // The view is taken before the time is read. In the other order, a lease could be granted
        // in between, and its TTL would begin before the grant.
        let view = self.reader.view();
        let (now, leading_term) = (leases.now(), self.leading_term());
        let mut serve = |request: &LeaseRequest| {
            let outcome = match request.renews {
                true => keeper.renew(now, &view, leading_term, call, request.lease),
                false => keeper.time_to_live(now, &view, leading_term, call, request.lease),
            };
            match outcome {
                Ok(LeaseResponse::Remaining { lease, remaining }) => {
                    leases.renewed.fetch_add(u64::from(request.renews), Ordering::Relaxed);
                    LeaseReply::Remaining { ttl_seconds: lease.ttl_seconds, remaining }
                }
                Ok(LeaseResponse::Propose(lease)) => {
                    leases.renewed.fetch_add(1, Ordering::Relaxed);
                    let (ttl_seconds, granted_at) = (lease.ttl_seconds, lease.granted_at);
                    LeaseReply::RenewByLog { ttl_seconds, granted_at }
                }
                Ok(LeaseResponse::NotFound) => LeaseReply::NotFound,
                Ok(LeaseResponse::Retry) => LeaseReply::Retry,
                Err(error) => {
                    tracing::warn!(%error, lease = request.lease, "the lease cannot be read");
                    LeaseReply::Retry
                }
            }
        };
        requests.iter().map(&mut serve).collect()
    }
}

/// Starts the node's background tasks for leases.
pub fn run(client: &Client, queue: LeaseQueue) {
    let runtime = &client.inner.runtime;
    runtime.spawn(send_to_leader(client.clone(), queue));
    runtime.spawn(expire_leases(client.clone()));
}

/// Forwards lease requests to the leader in batches.
async fn send_to_leader(client: Client, mut queue: LeaseQueue) {
    let permits = Arc::new(Semaphore::new(MAX_BATCHES_IN_FLIGHT));
    let mut waiting = Vec::new();
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        if queue.recv_many(&mut waiting, MAX_LEASE_REQUESTS).await == 0 {
            return;
        }
        let waiting = std::mem::take(&mut waiting);
        let inner = Arc::clone(&client.inner);
        client.inner.runtime.spawn(async move {
            let (requests, callers): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
            let leader = inner.replica.leadership().borrow().leader;
            let transport = inner.handle.transport.upgrade();
            let replies = match (leader, transport) {
                (Some(leader), Some(transport)) => {
                    let limit = inner.leases.election_timeout;
                    calls::forward_leases(&transport, leader, &requests, limit).await
                }
                _ => vec![LeaseReply::Retry; requests.len()],
            };
            for (caller, reply) in callers.into_iter().zip(replies) {
                // The caller may be gone.
                let _ = caller.send(reply);
            }
            drop(permit);
        });
    }
}

/// Runs the [`LeaseKeeper`] on a timer until the node has ended, and proposes what it returns.
async fn expire_leases(client: Client) {
    let inner = &client.inner;
    let mut leadership = inner.replica.leadership();
    while !inner.replica.has_ended() {
        leadership.mark_unchanged();
        let leading_term = inner.leading_term();
        let due = match run_keeper(&client, leading_term).await {
            Ok(due) => due,
            Err(error) => {
                tracing::warn!(%error, "cannot read the leases, will retry");
                Vec::new()
            }
        };
        let interval = match leading_term {
            None => CHECK_INTERVAL,
            Some(term) => {
                let keeper = inner.leases.keeper.lock().await;
                // The keeper begins when the first entry of the term is applied.
                if keeper.has_begun(term) {
                    keeper.next_run_in(inner.leases.now())
                } else {
                    RETRY_BACKOFF
                }
            }
        };
        // When the leadership changes, the keeper must run again without waiting for the proposals.
        tokio::select! {
            () = propose(&client, due) => {}
            _ = leadership.changed() => continue,
        }
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            _ = leadership.changed() => {}
        }
    }
}

async fn run_keeper(client: &Client, leading_term: Option<Term>) -> Result<Vec<Operation>, Error> {
    let inner = Arc::clone(&client.inner);
    // A new leader's first run reads all leases, so it needs a blocking thread. It does not use the
    // slow-read pool, since leases must expire even when that pool is busy. The lock is acquired on
    // the thread, so that it is not held while waiting for one.
    let run = move || {
        let mut keeper = inner.leases.keeper.blocking_lock();
        let view = inner.reader.view();
        keeper.run(inner.leases.now(), &view, leading_term)
    };
    let ran = client.inner.runtime.spawn_blocking(run).await;
    ran.unwrap_or(Ok(Vec::new())).map_err(storage_error)
}

/// Proposes operations concurrently, and waits for all of them. A later run proposes failed ones
/// again.
async fn propose(client: &Client, operations: Vec<Operation>) {
    let mut proposals = JoinSet::new();
    for operation in operations {
        let client = client.clone();
        proposals.spawn(async move {
            let event = match &operation {
                Operation::LeaseTime(LeaseTimeRequest { event, .. }) => Some(*event),
                _ => None,
            };
            match (event, client.write(operation).await) {
                (
                    Some(LeaseTimeEvent::Expired { lease, .. }),
                    Ok(Response::LeaseTime { has_effect: true }),
                ) => {
                    client.inner.leases.expired.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(lease = format!("{lease:x}"), "lease expired");
                }
                (_, Ok(_)) => {}
                (event, Err(error)) => {
                    tracing::debug!(?event, %error, "proposal failed, will retry");
                }
            }
        });
    }
    while proposals.join_next().await.is_some() {}
}

/// A guard that keeps a lease alive. Dropping it revokes the lease.
///
/// ```no_run
/// # async fn run(client: kv_service::Client) -> Result<(), kv_service::Error> {
/// let lease = client.hold_lease(std::time::Duration::from_secs(10)).await?;
/// let request = kv_statemachine::PutRequest::of("workers/7", "busy");
/// client.put_with(kv_statemachine::PutRequest { lease: lease.id(), ..request }).await?;
/// tokio::select! {
///     () = lease.lost() => { /* The key may be deleted: stop the work. */ }
///     () = async { /* The work. */ } => {}
/// }
/// # Ok(())
/// # }
/// ```
pub struct HeldLease {
    id: i64,
    client: Option<Client>,
    lost: watch::Receiver<bool>,
    _renewing: AbortOnDropHandle<()>,
}

impl Client {
    /// Grants a lease and keeps it alive until the returned [`HeldLease`] is dropped.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn hold_lease(&self, ttl: Duration) -> Result<HeldLease, Error> {
        let granted = Instant::now();
        let GrantLeaseResponse { lease, ttl_seconds, .. } = self.grant_lease(ttl).await?;
        let ttl = Duration::from_secs(ttl_seconds.unsigned_abs());
        let (is_lost, lost) = watch::channel(false);
        let client = self.clone();
        let renewing = self.inner.runtime.spawn(async move {
            renew_until_lost(&client, lease, ttl, granted).await;
            is_lost.send_replace(true);
        });
        Ok(HeldLease {
            id: lease,
            client: Some(self.clone()),
            lost,
            _renewing: AbortOnDropHandle::new(renewing),
        })
    }
}

impl HeldLease {
    /// The id, for [`PutRequest::lease`](kv_statemachine::PutRequest::lease).
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Whether the lease may have ended; see [`HeldLease::lost`].
    pub fn is_lost(&self) -> bool {
        *self.lost.borrow()
    }

    /// Waits until the lease may have ended: it was revoked, or could not be renewed for its TTL.
    pub async fn lost(&self) {
        // If the sender is dropped, the node has ended and renews nothing more.
        let _ = self.lost.clone().wait_for(|is_lost| *is_lost).await;
    }

    /// Ends the lease, and waits until its keys are deleted.
    ///
    /// # Errors
    ///
    /// See [`Error`]. Renewals stop in any case.
    pub async fn revoke(mut self) -> Result<(), Error> {
        let Some(client) = self.client.take() else { return Ok(()) };
        match client.revoke_lease(self.id).await {
            Ok(_) | Err(Error::Request(KvError::LeaseNotFound)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl Drop for HeldLease {
    /// Revokes the lease in the background. If that fails, the lease expires.
    fn drop(&mut self) {
        if let Some(client) = self.client.take() {
            let (runtime, id) = (client.inner.runtime.clone(), self.id);
            runtime.spawn(async move {
                if let Err(error) = client.revoke_lease(id).await {
                    tracing::debug!(%error, lease = format!("{id:x}"), "lease not revoked");
                }
            });
        }
    }
}

/// Renews a lease three times per TTL, and returns when it may have ended. `renewed` is when the
/// last successful renewal was requested.
async fn renew_until_lost(client: &Client, lease: i64, ttl: Duration, mut renewed: Instant) {
    loop {
        let left = ttl.saturating_sub(renewed.elapsed());
        tokio::time::sleep((ttl / 3).min(left / 2)).await;
        let left = ttl.saturating_sub(renewed.elapsed());
        if left < RETRY_BACKOFF {
            return;
        }
        let sent = Instant::now();
        match tokio::time::timeout(left, client.renew_lease(lease)).await {
            Ok(Ok(Some(_))) => renewed = sent,
            Ok(Ok(None) | Err(Error::Stopped)) | Err(_) => return,
            Ok(Err(error)) => {
                tracing::debug!(%error, lease = format!("{lease:x}"), "lease not renewed yet");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Handle;
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// More than the pool has.
    const READ_THREADS: usize = 100;

    #[tokio::test]
    async fn leases_expire_while_all_threads_for_reads_are_busy() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let client = service.client();
        client.ready().await.expect("a single node leads at once");
        let end = CancellationToken::new();
        for _ in 0..READ_THREADS {
            let end = end.clone();
            let read = move || Handle::current().block_on(end.cancelled());
            client.inner.read_threads.spawn_blocking(read);
        }
        let run = run_keeper(&client, client.inner.leading_term());
        let ran = tokio::time::timeout(Duration::from_secs(10), run).await;
        assert_eq!(ran.expect("the keeper runs without a read thread"), Ok(Vec::new()));
        end.cancel();
        service.stop().await;
    }
}

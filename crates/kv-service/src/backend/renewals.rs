//! Renews and expires leases. Any member forwards renewals to the leader, which serves them.
//!
//! ```text
//!   any member                             leader
//!   Renewals ─▶ queue ═══ batches ═══════▶ round of heartbeats ─▶ LeaseKeeper ─▶ back
//!                                                                      │ on a timer
//!                                                                      ▼
//!                                                           proposes expired leases
//! ```
//!
//! Renewals do not wait for the state machine, and do not queue behind other requests. The timing
//! rules are in [`LeaseKeeper`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use balsa_client::lease::LeaseTime;
use balsa_kv_statemachine::auth::{Access, Caller, RequiredPermission};
use balsa_kv_statemachine::background::leases::{
    LeaseCall, LeaseKeeper, LeaseResponse, LeaseTiming,
};
use balsa_kv_statemachine::standby::StandbyError;
use balsa_kv_statemachine::{
    KvError, Lease, LeaseId, LeaseTimeEvent, LeaseTimeRequest, Operation, codec, storage_error,
};
use balsa_raft_core::{LogId, RoleName, Term, Time};
use balsa_raft_runtime::RETRY_BACKOFF;
use balsa_raft_runtime::environment::Environment;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{Backend, Inner};
use crate::calls::{LeaseReply, LeaseRequest, MAX_LEASE_REQUESTS};
use crate::error::Error;

/// The maximum number of lease batches in flight to the leader. Requests that arrive meanwhile
/// share the next batch.
const MAX_BATCHES_IN_FLIGHT: usize = 4;

/// A batch of renewals waits for its log entries to commit for at most an election timeout divided
/// by this number.
///
/// Only leases with a long TTL are renewed through the log. If their renewals have not committed in
/// time, the rest of the batch is answered anyway, and those renewals must be retried.
const COMMIT_WAIT_DIVISOR: u32 = 10;

/// The wake-up interval of the lease expiry task while this node is not the leader. The task then
/// only checks whether the node has stopped.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between runs of the lease keeper.
///
/// If the keeper fails to read an expired lease, it asks to run again immediately. In a simulation,
/// such a busy loop would keep time from advancing.
const MIN_RUN_INTERVAL: Duration = Duration::from_millis(1);

/// Tracks lease deadlines while this node is the leader, and queues requests for the leader.
pub(crate) struct LeaseTracker {
    keeper: Mutex<LeaseKeeper>,
    environment: Environment,
    /// The instant that corresponds to time zero for the [`LeaseKeeper`].
    start: Instant,
    pub election_timeout: Duration,
    /// The queue of the task that sends requests to the leader. It is unbounded, but each caller
    /// has only one item in it at a time.
    to_leader: mpsc::UnboundedSender<QueuedRequests>,
    /// The number of items in `to_leader`.
    waiting: AtomicUsize,
    pub renewed: AtomicU64,
    pub expired: AtomicU64,
}

/// One caller's lease requests, and the channel on which the caller waits for the leader's replies.
type QueuedRequests = (Vec<LeaseRequest>, oneshot::Sender<Vec<LeaseReply>>);

/// The requests that wait to be sent to the leader.
pub(crate) type LeaseQueue = mpsc::UnboundedReceiver<QueuedRequests>;

impl LeaseTracker {
    /// Creates a tracker. Also returns the receiving end of its queue of requests for the leader,
    /// which must be passed to [`run`].
    pub(crate) fn new(
        election_timeout: Duration,
        environment: &Environment,
    ) -> (LeaseTracker, LeaseQueue) {
        let (to_leader, queue) = mpsc::unbounded_channel();
        let leases = LeaseTracker {
            keeper: Mutex::new(LeaseKeeper::new(LeaseTiming::new(election_timeout))),
            environment: environment.clone(),
            start: environment.now(),
            election_timeout,
            to_leader,
            waiting: AtomicUsize::new(0),
            renewed: AtomicU64::new(0),
            expired: AtomicU64::new(0),
        };
        (leases, queue)
    }

    fn now(&self) -> Time {
        Time(0).after(self.environment.with_drift(self.start.elapsed()))
    }
}

/// Renews many leases of one client in batches, as a keep-alive stream does.
/// [`Backend::renewals`](crate::server::Backend::renewals) returns it.
pub struct RenewalBatch {
    backend: Backend,
    /// The pending requests with their arrival times, oldest first.
    pending: Vec<(LeaseRequest, Instant)>,
    /// How many of the pending requests are retries from the last batch.
    retries: usize,
}

impl fmt::Debug for RenewalBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RenewalBatch").field("pending", &self.pending.len()).finish_non_exhaustive()
    }
}

impl Backend {
    /// Creates an empty [`RenewalBatch`], through which this client can renew many leases at once.
    pub fn renewals(&self) -> RenewalBatch {
        RenewalBatch { backend: self.clone(), pending: Vec::new(), retries: 0 }
    }

    /// Sends one request to the leader, which may be this node, and retries until it is served.
    pub(super) async fn lease_request(
        &self,
        request: LeaseRequest,
    ) -> Result<Option<LeaseTime>, Error> {
        // Fail at once on a standby. Its leases have no deadlines, so the leader would ask for
        // retries until the request timed out.
        if self.inner.reader.is_standby() {
            return Err(KvError::from(StandbyError::ReadOnly).into());
        }

        let mut batch = self.renewals();
        batch.pending.push((request, Instant::now()));
        loop {
            if let Some((_, time)) = batch.send().await?.pop() {
                return Ok(time);
            }
        }
    }
}

impl RenewalBatch {
    /// The number of pending renewals.
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Whether no renewal is pending.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether the next batch is full.
    ///
    /// The size limit of a batch is divided among all clients that are waiting for the leader, so
    /// that a client with many leases cannot delay the others for long. For example, a single
    /// client may send 1,000 renewals at once. If three other clients are waiting, it may add only
    /// 250.
    pub fn is_full(&self) -> bool {
        let clients = 1 + self.backend.inner.leases.waiting.load(Ordering::Relaxed);
        let share = MAX_LEASE_REQUESTS.div_ceil(clients);
        self.pending.len() >= MAX_LEASE_REQUESTS.min(self.retries + share)
    }

    /// Adds a lease to the next batch, which must not be full.
    ///
    /// # Errors
    ///
    /// If the client may not renew this lease.
    pub async fn add(&mut self, lease: LeaseId) -> Result<(), Error> {
        let needs = [RequiredPermission::LeaseKeys(Access::Write, lease)];
        self.backend.authorize_stream(&needs)?;
        self.backend.authorize(&needs, "").await?;
        self.pending.push((LeaseRequest { lease, renews: true }, Instant::now()));
        Ok(())
    }

    /// Sends the pending renewals to the leader, without retrying. Returns the results of the
    /// renewals that the leader served, in order. A result of `None` means that the lease does not
    /// exist.
    ///
    /// Renewals that were not served stay pending for the next call. A lease that is about to end
    /// therefore does not hold up the other leases in its batch.
    ///
    /// # Errors
    ///
    /// [`Error::TimedOut`] if a renewal has been pending for the timeout of a request, or
    /// [`Error::Stopped`].
    pub async fn send(&mut self) -> Result<Vec<(LeaseId, Option<LeaseTime>)>, Error> {
        let inner = &self.backend.inner;
        let sent = Instant::now();
        if self.pending.first().is_some_and(|(_, arrived)| sent - *arrived >= inner.limits.timeout)
        {
            return Err(Error::TimedOut);
        }

        let (caller, replies) = oneshot::channel();
        let requests = self.pending.iter().map(|(request, _)| *request).collect();
        inner.leases.waiting.fetch_add(1, Ordering::Relaxed);
        inner.leases.to_leader.send((requests, caller)).map_err(|_closed| Error::Stopped)?;
        let mut replies = replies.await.map_err(|_dropped| Error::Stopped)?.into_iter();

        // The client counts the TTL from the moment it gets the reply. If the leader has changed
        // meanwhile, the new leader counts from its election and adds one election timeout. The
        // full TTL is therefore guaranteed only for a reply within an election timeout. Subtract
        // any further delay from the TTL.
        let lateness = sent.elapsed().saturating_sub(inner.leases.election_timeout);

        let mut served = Vec::new();
        self.pending.retain(|(request, _)| {
            let time = match replies.next() {
                Some(LeaseReply::NotFound) => None,
                Some(LeaseReply::Remaining { ttl_seconds, remaining }) => {
                    let mut ttl = Duration::from_secs(ttl_seconds.unsigned_abs());
                    if request.renews {
                        ttl = Duration::from_secs(ttl.saturating_sub(lateness).as_secs());
                    }
                    if ttl.is_zero() {
                        return true;
                    }
                    Some(LeaseTime { ttl, remaining: remaining.saturating_sub(lateness) })
                }
                _ => return true,
            };
            served.push((request.lease, time));
            false
        });

        self.retries = self.pending.len();
        if served.is_empty() {
            if inner.replica.has_ended() {
                return Err(Error::Stopped);
            }
            inner.replica.wait_for_leader_change().await;
        }
        Ok(served)
    }
}

impl Inner {
    /// The term in which this node is the leader, if it is.
    pub(crate) fn leading_term(&self) -> Option<Term> {
        let leadership = *self.replica.leadership().borrow();
        (leadership.role == RoleName::Leader).then_some(leadership.term)
    }

    /// Serves a batch of lease requests if this node is the leader. One heartbeat round confirms
    /// the whole batch.
    pub(crate) async fn handle_lease_requests(
        self: &Arc<Inner>,
        requests: &[LeaseRequest],
    ) -> Vec<LeaseReply> {
        let leases = &self.leases;
        let Some(call) = self.confirm_leadership(requests).await else {
            return vec![LeaseReply::Retry; requests.len()];
        };

        let (mut replies, long, proposed_at) = self.ask_keeper(call, requests).await;
        if !long.is_empty() {
            let logging =
                self.runtime.spawn(Arc::clone(self).log_renewals(call.term, long, proposed_at));
            // After a timeout the task goes on, and a retry finds the renewals in the log.
            let _ = timeout(leases.election_timeout / COMMIT_WAIT_DIVISOR, logging).await;
            let (again, long, proposed_at) = self.ask_keeper(call, requests).await;
            self.runtime.spawn(Arc::clone(self).log_renewals(call.term, long, proposed_at));
            replies = again;
        }

        let is_renewed = |(request, reply): &(&LeaseRequest, &LeaseReply)| {
            request.renews && matches!(reply, LeaseReply::Remaining { .. })
        };
        let renewed = requests.iter().zip(&replies).filter(is_renewed).count();
        leases.renewed.fetch_add(renewed as u64, Ordering::Relaxed);
        replies
    }

    /// Records the arrival of the requests, and confirms with a round of heartbeats that this node
    /// is still the leader. These are the first two steps of a renewal; see [`LeaseKeeper`].
    async fn confirm_leadership(&self, requests: &[LeaseRequest]) -> Option<LeaseCall> {
        let leases = &self.leases;
        let renews = requests.iter().filter(|request| request.renews).map(|request| request.lease);
        let mut keeper = leases.keeper.lock().await;
        let mut call = keeper.arrive(leases.now(), self.leading_term(), renews)?;
        balsa_raft_core::planted!(
            RenewsUnconfirmed,
            return Some(planted::unconfirmed(&mut keeper, &self.reader.view(), call))
        );
        drop(keeper);
        let tail = self.replica.workers.read_log(call.known, self.limits.timeout).await.ok()?;
        let mut keeper = leases.keeper.lock().await;
        keeper.read_log(&self.reader.view(), &mut call, tail.read_index, &tail.entries);
        Some(call)
    }

    /// Passes the requests to the lease keeper. Returns the replies, the long leases whose renewal
    /// must be proposed, and the current time on the keeper's clock.
    async fn ask_keeper(
        &self,
        call: LeaseCall,
        requests: &[LeaseRequest],
    ) -> (Vec<LeaseReply>, Vec<Lease>, Time) {
        let mut keeper = self.leases.keeper.lock().await;
        // The view is taken before the time is read. In the other order, a lease could be granted
        // in between, and its TTL would begin before the grant.
        let view = self.reader.view();
        let now = self.leases.now();
        let leading_term = self.leading_term();

        let mut long = Vec::new();
        let serve = |request: &LeaseRequest| {
            let outcome = if request.renews {
                keeper.renew(now, &view, leading_term, call, request.lease)
            } else {
                keeper.time_to_live(now, &view, leading_term, call, request.lease)
            };
            match outcome {
                Ok(LeaseResponse::Remaining { lease, remaining }) => {
                    return LeaseReply::Remaining { ttl_seconds: lease.ttl_seconds, remaining };
                }
                Ok(LeaseResponse::NotFound) => return LeaseReply::NotFound,
                Ok(LeaseResponse::Propose(lease)) => long.push(lease),
                Ok(LeaseResponse::Retry) => {}
                Err(error) => {
                    tracing::warn!(%error, lease = request.lease.0, "cannot read the lease")
                }
            }
            LeaseReply::Retry
        };

        (requests.iter().map(serve).collect(), long, now)
    }

    /// Commits the renewals of long leases, so that the next leader knows of them.
    async fn log_renewals(self: Arc<Inner>, term: Term, long: Vec<Lease>, proposed_at: Time) {
        let renewal =
            |lease: &Lease| Operation::RenewLease { lease: lease.id, granted_at: lease.granted_at };
        let committed = self.commit(&long.iter().map(renewal).collect::<Vec<_>>()).await;
        if committed.is_some_and(|position| position.term == term) {
            let mut keeper = self.leases.keeper.lock().await;
            long.iter().for_each(|lease| keeper.logged(term, lease, proposed_at));
        }
    }

    /// Commits lease commands that the leader itself has issued, with priority over client writes.
    /// Returns the log position of the last command, or `None` if nothing was committed.
    async fn commit(&self, operations: &[Operation]) -> Option<LogId> {
        operations.first()?;
        let payloads =
            operations.iter().map(|operation| codec::encode_as(&Caller::Node, operation)).collect();
        let committed =
            self.replica.workers.commit(codec::FORMAT, payloads, self.limits.timeout).await;
        committed.inspect_err(|error| tracing::debug!(%error, "lease commands not committed")).ok()
    }
}

/// Starts the node's background tasks for leases.
pub(crate) fn run(backend: &Backend, queue: LeaseQueue) {
    let runtime = &backend.inner.runtime;
    runtime.spawn(send_to_leader(Arc::clone(&backend.inner), queue));
    runtime.spawn(expire_leases(backend.clone()));
}

/// Sends the requests of all callers to the leader, in batches.
async fn send_to_leader(inner: Arc<Inner>, mut queue: LeaseQueue) {
    let mut in_flight = JoinSet::new();
    let mut next = None;

    loop {
        while in_flight.len() >= MAX_BATCHES_IN_FLIGHT {
            in_flight.join_next().await;
        }
        if next.is_none() {
            next = queue.recv().await;
        }

        let mut requests = Vec::new();
        let mut callers = Vec::new();
        let fits = |requests: &Vec<_>, (more, _): &QueuedRequests| {
            requests.is_empty() || requests.len() + more.len() <= MAX_LEASE_REQUESTS
        };
        while let Some((more, caller)) = next.take_if(|next| fits(&requests, next)) {
            inner.leases.waiting.fetch_sub(1, Ordering::Relaxed);
            if !caller.is_closed() {
                callers.push((more.len(), caller));
                requests.extend(more);
            }
            next = queue.try_recv().ok();
        }

        let sender = Arc::clone(&inner);
        inner.runtime.spawn_in(&mut in_flight, async move {
            let mut replies = ask_leader(&sender, &requests).await.into_iter();
            for (count, caller) in callers {
                // The caller may be gone.
                let _ = caller.send(replies.by_ref().take(count).collect());
            }
        });
    }
}

/// Sends a batch of requests to the leader, which may be this node. The result is empty if there is
/// no leader, or if the leader changes during a forwarded call.
async fn ask_leader(inner: &Arc<Inner>, requests: &[LeaseRequest]) -> Vec<LeaseReply> {
    let mut leadership = inner.replica.leadership();
    let leader = leadership.borrow_and_update().leader;
    match leader {
        Some(leader) if leader == inner.replica.member => {
            inner.handle_lease_requests(requests).await
        }
        Some(leader) => {
            let peers = inner.peers();
            tokio::select! {
                biased;
                replies = peers.forward_leases(leader, requests, inner.limits.timeout) => replies,
                _ = leadership.changed() => Vec::new(),
            }
        }
        None => Vec::new(),
    }
}

/// Runs the [`LeaseKeeper`] on a timer until the node has ended, and proposes what it returns.
async fn expire_leases(backend: Backend) {
    let inner = &backend.inner;
    let mut leadership = inner.replica.leadership();

    while !inner.replica.has_ended() {
        leadership.mark_unchanged();
        let due = run_keeper(inner).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the leases, will retry");
            Vec::new()
        });

        let interval = match inner.leading_term() {
            None => CHECK_INTERVAL,
            Some(term) => {
                let keeper = inner.leases.keeper.lock().await;
                // The keeper begins when the first entry of the term is applied.
                if keeper.has_begun(term) {
                    keeper.next_run_in(inner.leases.now()).max(MIN_RUN_INTERVAL)
                } else {
                    RETRY_BACKOFF
                }
            }
        };

        // When the leadership changes, the keeper must run again without waiting for the proposals.
        tokio::select! {
            biased;
            () = propose(&backend, due) => {}
            _ = leadership.changed() => continue,
        }

        tokio::select! {
            biased;
            () = sleep(interval) => {}
            _ = leadership.changed() => {}
        }
    }
}

async fn run_keeper(inner: &Arc<Inner>) -> Result<Vec<Operation>, Error> {
    // A new leader's first run reads all leases, so it needs a blocking thread. It does not use the
    // read threads, because leases must expire even when all of those are busy. The lock is
    // acquired on the blocking thread, so that it is not held while the job waits to be scheduled.
    let runtime = &inner.runtime;
    let inner = Arc::clone(inner);

    let run = move || {
        // No task holds this lock across an `await`. In a single-threaded simulation it is
        // therefore always free, and `blocking_lock` is never reached.
        let keeper = &inner.leases.keeper;
        #[expect(clippy::disallowed_methods, reason = "see above")]
        let mut keeper = keeper.try_lock().unwrap_or_else(|_| keeper.blocking_lock());
        let view = inner.reader.view();
        keeper.run(inner.leases.now(), &view, inner.leading_term())
    };

    runtime.spawn_blocking(run).await.unwrap_or(Ok(Vec::new())).map_err(storage_error)
}

/// Proposes lease expiries and clock ticks. If the proposal fails, a later run of the keeper
/// repeats it.
///
/// This waits until they are applied. Otherwise a stalled state machine would make the keeper
/// propose the same expiries again and again.
async fn propose(backend: &Backend, mut operations: Vec<Operation>) {
    let inner = &backend.inner;
    operations.retain(|operation| backend.admit(operation).is_ok());
    let _guard = inner.keep_expiries_that_fit(&mut operations);
    let Some(position) = inner.commit(&operations).await else { return };

    while inner.reader.view().applied().index < position.index && !inner.replica.has_ended() {
        sleep(RETRY_BACKOFF / 10).await;
    }

    let view = inner.reader.view();
    for operation in operations {
        if let Operation::LeaseTime(LeaseTimeRequest { event, .. }) = operation
            && let LeaseTimeEvent::Expired { lease, .. } = event
            && matches!(view.lease(lease), Ok(None))
        {
            inner.leases.expired.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(lease = format!("{lease:x}"), "lease expired");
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
    async fn a_renewal_promises_the_ttl_less_the_lateness_of_its_reply() {
        const TTL: Duration = Duration::from_secs(1000);
        const LATENESS: Duration = Duration::from_secs(100);
        let (service, _directory) = crate::service::tests::single_node().await;
        let client = service.client();
        let lease = client.grant_lease(TTL).await.expect("grant a lease").lease;
        let backend = Backend::from(client);
        let leases = &backend.inner.leases;
        let timely = backend.lease_request(LeaseRequest { lease, renews: true }).await;
        assert_eq!(timely.expect("renew").expect("the lease exists").ttl, TTL);

        // Only the caller's clock jumps, while the leader cannot reply.
        let mut batch = backend.renewals();
        batch.add(lease).await.expect("add the lease");
        let keeper = leases.keeper.lock().await;
        let delay = async {
            tokio::time::pause();
            tokio::time::advance(leases.election_timeout + LATENESS).await;
            tokio::time::resume();
            drop(keeper);
        };
        let (served, ()) = tokio::join!(biased; batch.send(), delay);

        let (_, late) = served.expect("renew").pop().expect("the late reply is used");
        let promised = late.expect("the lease exists").ttl;
        assert!((TTL - 2 * LATENESS..=TTL - LATENESS).contains(&promised), "{promised:?}");
        service.stop().await.expect("stop the node");
    }

    #[tokio::test]
    async fn leases_expire_while_all_threads_for_reads_are_busy() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let backend = Backend::from(service.client());
        backend.read_barrier().await.expect("a single node leads at once");
        let inner = &backend.inner;
        // A lease from before the keeper's first run would last an election timeout longer.
        run_keeper(inner).await.expect("read the leases");

        let end = CancellationToken::new();
        let release = end.clone().drop_guard();
        for _ in 0..READ_THREADS {
            let end = end.clone();
            inner.read_threads.spawn_blocking(move || Handle::current().block_on(end.cancelled()));
        }
        let queued_read = inner.read_threads.spawn_blocking(|| ());

        // `grant_lease` would raise the TTL above the long election timeout.
        let lease = LeaseId(1);
        let grant = balsa_kv_statemachine::GrantLeaseRequest { lease, ttl_seconds: 1 };
        backend.write(Operation::GrantLease(grant)).await.expect("grant a lease");
        let expiry = async {
            while inner.reader.view().lease(lease).expect("read the lease").is_some() {
                sleep(RETRY_BACKOFF).await;
            }
        };
        timeout(Duration::from_secs(120), expiry).await.expect("the lease expires");
        assert!(!queued_read.is_finished(), "a thread for reads was free");

        drop(release);
        service.stop().await.expect("stop the node");
    }
}

//! The driver's workers on threads, with a transport and a clock.
//!
//! A replica runs the [driver](balsa_raft_driver) for any [`RawStateMachine`]. Each worker has a
//! thread, which sleeps while the worker's inbox is empty and drains the inbox when it wakes. The Raft
//! worker never blocks on a disk, so other threads run it too; see `context.rs`.
//!
//! ```text
//!   WorkerHandle ── requests ─▶ ┌ Raft ┐ ─ frames ─▶ transport
//!        ▲                      └──────┘ ◀─ events ─
//!        └───── responses ────── Log, Apply, Fetch, Snapshot
//! ```
//!
//! A [`WorkerSet`] ends when it is stopped, when the protocol requires it, or when a worker fails.
//! [`WorkerSet::wait`] returns the reason. In every case, all pending calls get a response.

#![expect(missing_debug_implementations, reason = "the workers are internal, and never printed")]

mod context;
mod group_commit;
mod observer;
mod traces;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Change, Event, Fitness, Index, LogId, NodeId, Raft, Rejection, Status};
use balsa_raft_driver::recovery::Stores;
use balsa_raft_driver::request::{
    Completion, IndeterminateReason, LogTail, RejectReason, RequestBody, RequestError,
    TooManyRequests,
};
use balsa_raft_driver::{DriverConfig, OpenError, RecoveryReport, Worker, Workers};
use balsa_raft_net::{EventSink, Transport, TransportEvent};
use balsa_raft_storage::{RawStateMachine, StorageError};
use bytes::Bytes;
use tokio::sync::oneshot;

pub use context::{Leadership, panic_message};
pub use observer::{NoopObserver, Observer};

use crate::environment::{Environment, Thread, watch, yield_now};
use crate::error::NodeError;
use context::{Clock, WorkerContext, WorkerThread, WorkerThreadHandle, start_raft_thread};

/// A value that the replica keeps alive until a request completes, even if the caller has given up.
///
/// Use it to hold the request's memory permit. A request that the client has cancelled then still
/// counts against the client's memory limit.
pub type Guard = Arc<dyn Send + Sync>;

/// The running workers of a replica. Dropping this value tells them to stop; use
/// [`WorkerSet::stop`] to also wait until they have stopped.
pub struct WorkerSet<R> {
    context: Arc<WorkerContext<R>>,
    outcome: watch::Receiver<Option<Result<(), NodeError>>>,
}

impl<R: Send + 'static> WorkerSet<R> {
    /// Recovers the workers from disk and starts their threads. The replica sends nothing before
    /// [`WorkerSet::connect`].
    ///
    /// # Errors
    ///
    /// The errors of [`Workers::open`], or if a thread cannot be spawned.
    pub fn start(
        config: &DriverConfig,
        stores: Stores<dyn RawStateMachine<Reply = R>>,
        environment: &Environment,
        observer: Arc<dyn Observer>,
    ) -> Result<(WorkerSet<R>, RecoveryReport), OpenError> {
        let clock = Clock::start(environment);
        let (workers, found) = Workers::open(config, stores, clock.now())?;
        let Workers { raft, log, apply, fetch, snapshot } = workers;
        let context = Arc::new(WorkerContext::new(clock, raft, &config.limits, observer));
        let (sender, outcome) = watch::channel(None);

        let start_threads = || {
            let start = |name, worker| WorkerThread::start(&context, name, worker);
            let raft = start_raft_thread(&context)?;
            let log = start(Worker::Log, Box::new(log))?;
            let others = [
                start(Worker::Apply, Box::new(apply))?,
                start(Worker::Fetch, Box::new(fetch))?,
                start(Worker::Snapshot, Box::new(snapshot))?,
            ];
            let supervisor = Supervisor { context: Arc::clone(&context), outcome: sender };
            Thread::spawn(environment, "balsa-end".to_owned(), supervisor.run(raft, others, log))
        };
        if let Err(error) = start_threads() {
            // Some threads may be running already.
            context.stop();
            return Err(OpenError::Thread(error));
        }
        Ok((WorkerSet { context, outcome }, found))
    }

    /// Sets the transport that sends the replica's frames. The transport's events go to
    /// [`WorkerSet::events`].
    ///
    /// # Panics
    ///
    /// If a transport is already set.
    pub fn connect(&self, transport: Arc<dyn Transport>) {
        self.context.connect(transport);
    }

    /// Returns the sink for the transport's events. It holds only a weak reference to the replica,
    /// since the replica owns the transport, which owns the sink.
    pub fn events(&self) -> EventSink {
        let context = Arc::downgrade(&self.context);
        Box::new(move |event| {
            if let Some(context) = context.upgrade() {
                context.deliver(event);
            }
        })
    }

    /// Returns a handle, which sends requests to the replica.
    pub fn handle(&self) -> WorkerHandle<R> {
        WorkerHandle { context: Arc::clone(&self.context) }
    }

    /// Whether the replica has ended, for any reason.
    pub fn has_ended(&self) -> bool {
        self.outcome.borrow().is_some()
    }

    /// Waits until the replica has ended.
    ///
    /// # Errors
    ///
    /// The reason why the replica ended, unless it ended because it was asked to stop.
    pub fn wait(&self) -> impl Future<Output = Result<(), NodeError>> + Send + use<R> {
        let mut outcome = self.outcome.clone();
        async move {
            match outcome.wait_for(Option::is_some).await {
                Ok(ended) => ended.clone().unwrap_or(Ok(())),
                Err(_) => Err(NodeError::Panicked("the supervisor thread is gone".to_owned())),
            }
        }
    }

    /// Stops the replica: completes all pending calls and makes the state durable. Does not
    /// transfer leadership; see [`WorkerHandle::transfer_leadership`].
    ///
    /// # Errors
    ///
    /// The error with which the replica had already ended, or the error from making its state
    /// durable.
    pub async fn stop(&self) -> Result<(), NodeError> {
        self.context.stop();
        self.wait().await
    }
}

impl<R> Drop for WorkerSet<R> {
    fn drop(&mut self) {
        self.context.stop();
    }
}

/// Sends requests to a running replica. Clones use the same replica. Any thread or task can use
/// it, with any async runtime.
///
/// A call returns within its timeout, unless the state machine is busy with a batch at that moment.
/// It then returns as soon as that batch is finished.
///
/// Keep polling a call until it returns, because the replica may do some of its work on the
/// caller's thread. Dropping a call does not cancel it: its write may still be applied.
pub struct WorkerHandle<R> {
    context: Arc<WorkerContext<R>>,
}

impl<R> Clone for WorkerHandle<R> {
    fn clone(&self) -> WorkerHandle<R> {
        WorkerHandle { context: Arc::clone(&self.context) }
    }
}

impl<R: Send + 'static> WorkerHandle<R> {
    /// Replicates a command through the leader, which may be another node. When the command is
    /// durable on a majority and applied on this node, returns its position in the log and the
    /// state machine's reply.
    ///
    /// # Errors
    ///
    /// [`CallError::TooMany`] or [`RequestError::Rejected`], after which the command may be sent
    /// again; [`RequestError::Unknown`] if it may have been applied.
    pub async fn write(
        &self,
        format: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<(LogId, R), CallError> {
        self.write_with_guard(format, payload, timeout, None).await
    }

    pub(crate) async fn write_with_guard(
        &self,
        format: u8,
        payload: Bytes,
        timeout: Duration,
        guard: Option<Guard>,
    ) -> Result<(LogId, R), CallError> {
        match self.call_with_guard(RequestBody::Write { format, payload }, timeout, guard).await? {
            Completion::Written { position, reply } => Ok((position, reply)),
            _ => unreachable!("the response to a write is `Written`"),
        }
    }

    /// Waits until the local state includes every write that was acknowledged before this call, no
    /// matter by which node (ReadIndex). Returns the applied index at that point.
    ///
    /// # Errors
    ///
    /// [`CallError::TooMany`], or [`CallError::Request`] without a leader or a quorum.
    pub async fn read_index(&self, timeout: Duration) -> Result<Index, CallError> {
        match self.call(RequestBody::Read, timeout).await? {
            Completion::Readable(index) => Ok(index),
            _ => unreachable!("the response to a read is `Readable`"),
        }
    }

    /// Like [`WorkerHandle::read_index`], but does not wait for the state machine to catch up.
    ///
    /// Instead, it returns the committed entries after index `after` that have not been applied
    /// yet. The limit on pending calls does not apply to this call.
    ///
    /// # Errors
    ///
    /// [`CallError::Request`] if there is no leader or no quorum, or the node stops.
    pub async fn read_log(&self, after: Index, timeout: Duration) -> Result<LogTail, CallError> {
        match self.call(RequestBody::ReadLog { after }, timeout).await? {
            Completion::Log(tail) => Ok(tail),
            _ => unreachable!("the response to a read of the log is `Log`"),
        }
    }

    /// Replicates one or more small commands, and returns the last one's position as soon as it is
    /// committed, without waiting until it is applied.
    ///
    /// This works only on the leader. Unlike an ordinary write, it also works while the node is
    /// overloaded or its state machine is stalled.
    ///
    /// # Errors
    ///
    /// [`CallError::Request`] if this node does not lead, or has no quorum. After any error, some
    /// of the commands may still have been committed.
    pub async fn commit(
        &self,
        format: u8,
        payloads: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<LogId, CallError> {
        match self.call(RequestBody::Commit { format, payloads }, timeout).await? {
            Completion::Committed(position) => Ok(position),
            _ => unreachable!("the response to a commit is `Committed`"),
        }
    }

    /// Changes the membership. This works only on the leader.
    ///
    /// # Errors
    ///
    /// [`CallError::Request`] if this node does not lead, has no quorum, or rejects the change.
    pub async fn change_membership(
        &self,
        change: Change,
        timeout: Duration,
    ) -> Result<LogId, CallError> {
        match self.call(RequestBody::ChangeMembership(change), timeout).await? {
            Completion::Changed(position) => Ok(position),
            _ => unreachable!("the response to a change is `Changed`"),
        }
    }

    /// Transfers leadership to the given voter, or to the most suitable one, and returns the new
    /// leader.
    ///
    /// # Errors
    ///
    /// [`CallError::Request`] if this node does not lead, or the voter does not take over in time.
    pub async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<NodeId, CallError> {
        match self.call(RequestBody::TransferLeadership(to), timeout).await? {
            Completion::Transferred(leader) => Ok(leader),
            _ => unreachable!("the response to a transfer is `Transferred`"),
        }
    }

    /// A watch channel with this node's role and the current leader.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.context.leadership.subscribe()
    }

    /// A watch channel with the index of each new snapshot, or why taking it failed.
    pub fn snapshots(&self) -> watch::Receiver<Result<Index, Arc<StorageError>>> {
        self.context.last_snapshot.subscribe()
    }

    /// Returns a copy of the Raft protocol's state. This clones the membership, so avoid calling it
    /// for every request.
    pub fn status(&self) -> Status {
        self.context.status()
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        let status = self.status();
        status.membership.all_voters().eq([status.id])
    }

    /// Calls `read` with the Raft core. This blocks the Raft worker, so `read` must be quick.
    pub(crate) fn with_core<T>(&self, read: impl FnOnce(&Raft) -> T) -> T {
        self.context.with_core(read)
    }

    /// The number of calls in flight.
    pub fn pending_calls(&self) -> u64 {
        self.context.pending_calls()
    }

    /// Whether a write of this node is in flight.
    pub(crate) fn has_pending_writes(&self) -> bool {
        self.context.has_pending_writes()
    }

    /// How many writes of this node have succeeded.
    pub(crate) fn completed_writes(&self) -> u64 {
        self.context.completed_writes.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Whether the replica is ending, or has ended.
    pub fn has_ended(&self) -> bool {
        self.context.is_stopping()
    }

    /// Like [`WorkerSet::stop`], but does not wait, and makes the replica end with this reason.
    pub fn stop_because(&self, reason: NodeError) {
        self.context.stop_because(reason);
    }

    /// Takes a snapshot even if none is due, and purges the log up to it.
    ///
    /// This frees the disk space of data that the state machine has deleted since the last
    /// snapshot. If `is_low_on_disk` is set, it also purges the entries that are retained for
    /// lagging members.
    pub fn reclaim_space(&self, is_low_on_disk: bool) {
        self.context.notify(Event::ReclaimSpace { is_low_on_disk });
    }

    /// Begins to make the state durable, if it has changed.
    pub(crate) fn begin_flush(&self) {
        self.context.begin_flush();
    }

    /// Deletes the log entries and the old snapshots that are kept only for read replicas.
    pub(crate) fn free_space_of_replicas(&self) {
        self.context.notify(Event::NoSpaceForReplicas);
    }

    /// Whether the snapshot that [`WorkerHandle::reclaim_space`] has requested is still in
    /// progress.
    pub fn is_reclaiming_space(&self) -> bool {
        self.with_core(Raft::is_reclaiming_space)
    }

    /// Starts or stops asking the leader for a snapshot to replace this node's damaged state; see
    /// [`Event::RepairState`].
    pub fn repair_state(&self, is_wanted: bool) {
        self.context.notify(Event::RepairState(is_wanted));
    }

    /// Takes a snapshot even if none is due, because the newest snapshot or the log is damaged; see
    /// [`Event::RenewSnapshot`].
    pub(crate) fn renew_snapshot(&self, purge_through: Index) {
        self.context.notify(Event::RenewSnapshot { purge_through });
    }

    /// Asks the log worker to check its files, and to restore those that are lost.
    pub(crate) fn restore_log_files(&self) {
        self.context.restore_log_files();
    }

    /// Reports the voters' health, which a leader uses to decide whether to hand over; see
    /// [`Event::Fitness`].
    pub(crate) fn report_fitness(&self, fitness: BTreeMap<NodeId, Fitness>) {
        self.context.notify(Event::Fitness(fitness));
    }

    /// Handles an event of the transport; see [`balsa_raft_net::Transport`].
    pub fn deliver(&self, event: TransportEvent) {
        self.context.deliver(event);
    }

    fn call(
        &self,
        body: RequestBody,
        timeout: Duration,
    ) -> impl Future<Output = Result<Completion<R>, CallError>> {
        self.call_with_guard(body, timeout, None)
    }

    async fn call_with_guard(
        &self,
        body: RequestBody,
        timeout: Duration,
        guard: Option<Guard>,
    ) -> Result<Completion<R>, CallError> {
        let (caller, response) = oneshot::channel();
        let is_alone = self.context.submit(body, timeout, (Some(caller), guard))?;
        if !is_alone {
            // Batch requests that arrive together into one run of the Raft worker: one log write,
            // one frame to each peer, one ReadIndex round.
            let if_dropped = WakeRaft(&self.context);
            yield_now().await;
            std::mem::forget(if_dropped);
        }
        self.context.run_raft();
        // The sender is dropped without a response when the replica ends.
        let result =
            response.await.unwrap_or(Err(RequestError::Unknown(IndeterminateReason::Stopping)));
        Ok(result?)
    }
}

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request was not admitted, and had no effect.
    #[error(transparent)]
    TooMany(#[from] TooManyRequests),
    /// The request was admitted, and failed.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl CallError {
    /// Whether the request was certainly not executed because there was no leader.
    pub fn lacks_leader(self) -> bool {
        let CallError::Request(RequestError::Rejected(why)) = self else { return false };
        matches!(
            why,
            RejectReason::NoLeader
                | RejectReason::Replaced
                | RejectReason::Core(
                    Rejection::NotLeader | Rejection::LeadershipLost | Rejection::Transferring
                )
        )
    }

    /// Whether the request was certainly not executed because a queue was full, here or on the
    /// leader.
    pub fn is_overload(self) -> bool {
        let overloaded = RequestError::Rejected(RejectReason::Core(Rejection::Overloaded));
        matches!(self, CallError::TooMany(_)) || self == CallError::Request(overloaded)
    }
}

/// A guard for a call that has queued input for the Raft worker, but has not run the worker yet.
///
/// If the call is dropped, the guard wakes the worker's own thread to handle the input. The
/// dropping thread may hold locks, so it must not run the worker itself.
struct WakeRaft<'a, R>(&'a WorkerContext<R>);

impl<R> Drop for WakeRaft<'_, R> {
    fn drop(&mut self) {
        self.0.wake(Worker::Raft);
    }
}

/// Waits for the end of a replica.
struct Supervisor<R> {
    context: Arc<WorkerContext<R>>,
    outcome: watch::Sender<Option<Result<(), NodeError>>>,
}

impl<R: Send + 'static> Supervisor<R> {
    /// Joins all threads, completes the remaining calls, and publishes why the replica ended.
    async fn run(
        self,
        raft: Thread<()>,
        others: [WorkerThreadHandle<R>; 3],
        log: WorkerThreadHandle<R>,
    ) {
        let context = &self.context;
        let mut failure = None;
        match raft.join().await {
            Ok(()) => context.abandon_raft(),
            Err(panic) => failure = Some(NodeError::Panicked(panic_message(panic.as_ref()))),
        }
        for thread in others {
            self.join(thread, &mut failure).await;
        }

        // Fail the pending calls before joining the log worker's thread, which may be stuck on a
        // hung disk.
        context.end_calls();
        self.join(log, &mut failure).await;

        // After a simulated crash, every disk operation fails. Report the crash instead of those
        // failures.
        failure.take_if(|failure| self.has_crashed() && matches!(failure, NodeError::Failed(_)));
        // A panic of the Raft worker is the root cause of any later failure.
        if let Some(message) = context.panicked.get() {
            failure = Some(NodeError::Panicked(message.clone()));
        }

        let error = failure.or_else(|| context.stop_reason.get().cloned());
        context.observer.ended(error.as_ref());
        self.outcome.send_replace(Some(error.map_or(Ok(()), Err)));
    }

    /// Joins a thread and closes its worker. An error is stored in `failure`, unless that already
    /// holds an earlier one.
    async fn join(&self, thread: WorkerThreadHandle<R>, failure: &mut Option<NodeError>) {
        match thread.join().await {
            Ok((worker, result)) => {
                let closed =
                    worker.close(failure.is_some() || result.is_err() || self.has_crashed());
                if let Err(fatal) = result.and(closed) {
                    failure.get_or_insert(NodeError::Failed(Arc::new(fatal)));
                }
            }
            Err(panic) => {
                failure.get_or_insert(NodeError::Panicked(panic_message(panic.as_ref())));
            }
        }
    }

    fn has_crashed(&self) -> bool {
        matches!(self.context.stop_reason.get(), Some(NodeError::Crashed))
    }
}

impl<R> Drop for Supervisor<R> {
    /// Completes the pending calls after a simulated crash. Such a crash drops the supervisor and
    /// the workers, but the callers survive it and are still waiting.
    fn drop(&mut self) {
        if self.context.environment.has_crashed() {
            self.context.end_calls();
            self.outcome.send_modify(|outcome| {
                outcome.get_or_insert(Err(NodeError::Crashed));
            });
        }
    }
}

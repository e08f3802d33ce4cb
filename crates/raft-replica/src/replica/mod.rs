//! A replica: the driver's workers on threads, with a transport and a clock.
//!
//! It runs the [driver](raft_driver) for any [`StateMachine`]. Each worker has a thread of its
//! own, or shares one ([`Threads`]). The thread sleeps while the worker's inbox is empty. When it
//! wakes, it handles everything in the inbox. The Raft worker never waits for a disk, so other
//! threads run it too; see this module's `shared.rs`.
//!
//! ```text
//!   ReplicaHandle ─ requests ─▶ ┌ Raft ┐ ─ frames ─▶ transport
//!        ▲                      └──────┘ ◀─ events ─
//!        └────── answers ─────── Log, Apply, Fetch, Snapshot
//! ```
//!
//! A [`Replica`] ends when it is stopped, when the protocol requires it, or when a worker fails.
//! [`Replica::wait`] returns the reason. In each case all waiting callers get an answer.

mod observer;
mod shared;
mod traces;

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Change, Index, NodeId, Position, Status, StopReason};
use raft_net::{Transport, TransportEvent};
use raft_storage::StateMachine;
use tokio::sync::{oneshot, watch};

use raft_driver::recovery::Stores;
use raft_driver::request::{Done, RequestBody, RequestError, TooManyRequests, Unknown};
use raft_driver::{AnyWorker, DriverConfig, Fatal, Found, OpenError, Worker, Workers};

pub use observer::{Observer, TRACE_TARGET, Unobserved};
pub(crate) use shared::lock;
pub use shared::{Leadership, Threads};
pub use traces::{Span, Trace};

use shared::{Clock, Shared, Started, WorkerThread, panic_message};

/// Handles the events of a transport before the call returns. It may call `send` of the same
/// transport, so the caller must not hold a lock that `send` needs.
pub type EventSink = Box<dyn Fn(TransportEvent) + Send + Sync>;

/// A running replica. It stops when it is dropped. [`Replica::stop`] also waits for the end.
pub struct Replica<R> {
    shared: Arc<Shared<R>>,
    ending: watch::Receiver<Option<Ending>>,
}

/// Why a replica ended.
#[derive(Clone, Debug)]
pub enum Ending {
    /// It was stopped. All that it had applied is durable.
    Stopped,
    /// The protocol required it. The node must not be started again with the same data.
    Dismissed(StopReason),
    /// A disk failed.
    Failed(Arc<Fatal>),
    /// A worker panicked because of a broken invariant.
    Panicked(String),
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ending::Stopped => f.write_str("stopped"),
            Ending::Dismissed(reason) => write!(f, "{reason}"),
            Ending::Failed(fatal) => write!(f, "{fatal}"),
            Ending::Panicked(message) => write!(f, "a broken invariant: {message}"),
        }
    }
}

impl<R: Send + 'static> Replica<R> {
    /// Opens the workers from what the disks hold and starts their threads. The replica sends
    /// nothing before [`Replica::connect`].
    ///
    /// # Errors
    ///
    /// As those of [`Workers::open`], or if the system refuses to start a thread.
    ///
    /// # Panics
    ///
    /// If `threads` does not have each worker exactly once.
    pub fn start<S: StateMachine<Reply = R>>(
        config: &DriverConfig,
        stores: Stores<S>,
        threads: &Threads,
        observer: Arc<dyn Observer>,
    ) -> Result<(Replica<R>, Found), OpenError> {
        assert!(threads.is_complete(), "each worker is served by exactly one thread");
        let clock = Clock::start();
        let (workers, found) = Workers::open(config, stores, clock.now())?;
        let Workers { raft, log, apply, fetch, snapshot } = workers;
        let shared = Arc::new(Shared::new(clock, raft, &config.limits, observer));
        let mut workers: Vec<(Worker, Box<dyn AnyWorker<R>>)> = vec![
            (Worker::Log, Box::new(log)),
            (Worker::Apply, Box::new(apply)),
            (Worker::Fetch, Box::new(fetch)),
            (Worker::Snapshot, Box::new(snapshot)),
        ];
        let mut started = Vec::new();
        for names in &threads.0 {
            let thread = WorkerThread::start(&shared, names, &mut workers).map_err(|error| {
                // If a thread does not start, the threads that already run must be stopped.
                shared.stop();
                OpenError::Thread(error)
            })?;
            started.push((names.contains(&Worker::Log), thread));
        }
        let (sender, ending) = watch::channel(None);
        let supervised = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("balsa-end".to_owned())
            .spawn(move || supervise(&supervised, started, &sender))
            .map_err(|error| {
                shared.stop();
                OpenError::Thread(error)
            })?;
        Ok((Replica { shared, ending }, found))
    }

    /// Sets the transport that sends the replica's frames. The transport's events go to
    /// [`Replica::events`].
    ///
    /// # Panics
    ///
    /// If there is a transport already.
    pub fn connect(&self, transport: Arc<dyn Transport>) {
        self.shared.connect(transport);
    }

    /// Returns the receiver of the transport's events. It has only a weak reference to the replica,
    /// since the replica owns the transport, which owns the receiver.
    pub fn events(&self) -> EventSink {
        let shared = Arc::downgrade(&self.shared);
        Box::new(move |event| {
            if let Some(shared) = shared.upgrade() {
                shared.deliver(event);
            }
        })
    }

    /// Returns a handle, which sends requests to the replica.
    pub fn handle(&self) -> ReplicaHandle<R> {
        ReplicaHandle { shared: Arc::clone(&self.shared) }
    }

    /// Whether it has ended, for any reason.
    pub fn has_ended(&self) -> bool {
        self.ending.borrow().is_some()
    }

    /// Waits until it has ended, for any reason.
    pub fn wait(&self) -> impl Future<Output = Ending> + Send + use<R> {
        let mut ending = self.ending.clone();
        async move {
            match ending.wait_for(Option::is_some).await {
                Ok(ended) => ended.clone().unwrap_or(Ending::Stopped),
                Err(_) => Ending::Panicked("the thread that ends the replica is gone".to_owned()),
            }
        }
    }

    /// Stops it. All callers that wait are answered, and the state is made durable. The
    /// leadership is not transferred; see [`ReplicaHandle::transfer_leadership`].
    pub async fn stop(&self) -> Ending {
        self.shared.stop();
        self.wait().await
    }
}

impl<R> Drop for Replica<R> {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

/// Sends requests to a running replica. Clones use the same replica. Any thread or task can use
/// it, with any async runtime.
///
/// Each call returns by its timeout, and must be polled until then. A call that is dropped
/// earlier is not cancelled: its write may still be done. The replica may do some of its work
/// on the caller's thread while the call is polled.
pub struct ReplicaHandle<R> {
    shared: Arc<Shared<R>>,
}

impl<R> Clone for ReplicaHandle<R> {
    fn clone(&self) -> ReplicaHandle<R> {
        ReplicaHandle { shared: Arc::clone(&self.shared) }
    }
}

impl<R: Send + 'static> ReplicaHandle<R> {
    /// Replicates a command through the leader, which may be another node. When the command is
    /// durable on a majority and applied on this node, returns its position in the log and the
    /// state machine's reply.
    ///
    /// # Errors
    ///
    /// See [`CallError`]. After [`RequestError::NotDone`] the command may be sent again.
    pub async fn write(
        &self,
        format: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<(Position, R), CallError> {
        match self.call(RequestBody::Write { format, payload }, timeout).await? {
            Done::Written { position, reply } => Ok((position, reply)),
            _ => unreachable!("the answer to a write is `Written`"),
        }
    }

    /// Waits until the local state includes all writes that any node acknowledged before this
    /// call. Returns the index that is applied then.
    ///
    /// # Errors
    ///
    /// See [`CallError`].
    pub async fn read_index(&self, timeout: Duration) -> Result<Index, CallError> {
        match self.call(RequestBody::Read, timeout).await? {
            Done::Readable(index) => Ok(index),
            _ => unreachable!("the answer to a read is `Readable`"),
        }
    }

    /// Changes the membership. This works only on the leader.
    ///
    /// # Errors
    ///
    /// See [`CallError`].
    pub async fn change_membership(
        &self,
        change: Change,
        timeout: Duration,
    ) -> Result<Position, CallError> {
        match self.call(RequestBody::ChangeMembership(change), timeout).await? {
            Done::Changed(position) => Ok(position),
            _ => unreachable!("the answer to a change is `Changed`"),
        }
    }

    /// Transfers the leadership to a voter, or to the most suitable one. Returns the new
    /// leader. This works only on the current leader.
    ///
    /// # Errors
    ///
    /// See [`CallError`].
    pub async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<NodeId, CallError> {
        match self.call(RequestBody::TransferLeadership(to), timeout).await? {
            Done::Transferred(leader) => Ok(leader),
            _ => unreachable!("the answer to a transfer is `Transferred`"),
        }
    }

    /// This node's role and the current leader, to be read or waited for.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.subscribe()
    }

    /// A copy of the protocol's state. It includes the membership, so it is too slow for every
    /// request.
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    /// How many calls have no answer yet.
    pub fn pending_calls(&self) -> u64 {
        self.shared.pending_calls()
    }

    /// Whether the replica is ending, or has ended.
    pub fn has_ended(&self) -> bool {
        self.shared.is_stopping()
    }

    /// Takes a snapshot even if none is due, and purges the log up to it. That frees the disk space
    /// of data that the state machine has deleted since the last snapshot. If `is_space_short`,
    /// entries that are kept for members that are catching up are purged too.
    pub fn reclaim_space(&self, is_space_short: bool) {
        self.shared.reclaim_space(is_space_short);
    }

    /// Handles an event of the transport; see [`raft_net::Transport`].
    pub fn deliver(&self, event: TransportEvent) {
        self.shared.deliver(event);
    }

    async fn call(&self, body: RequestBody, timeout: Duration) -> Result<Done<R>, CallError> {
        let (caller, answer) = oneshot::channel();
        let is_alone = self.shared.submit(body, timeout, caller)?;
        if !is_alone {
            // Requests that arrive together share a run of the Raft worker: one write to the
            // log, one frame to each peer, one round of reads.
            let if_dropped = WakeRaft(&self.shared);
            let_others_run().await;
            std::mem::forget(if_dropped);
        }
        self.shared.run_raft();
        // The caller is dropped without an answer when the replica ends.
        let result = answer.await.unwrap_or(Err(RequestError::Unknown(Unknown::Stopping)));
        Ok(result?)
    }
}

/// Why a request has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// It was not admitted, and nothing of it was done.
    #[error(transparent)]
    TooMany(#[from] TooManyRequests),
    /// It was admitted, and failed.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// If a call is dropped before it has run the Raft worker, this wakes the worker's own thread. The
/// thread that drops the call may hold locks, so it must not run the worker itself.
struct WakeRaft<'a, R>(&'a Shared<R>);

impl<R> Drop for WakeRaft<'_, R> {
    fn drop(&mut self) {
        self.0.wake(Worker::Raft);
    }
}

/// Lets the other tasks that are ready on this thread run first, in any async runtime.
async fn let_others_run() {
    let mut have_run = false;
    poll_fn(|context| {
        if std::mem::replace(&mut have_run, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Waits for all threads, answers the callers that still wait, and returns why the replica ended.
fn supervise<R>(
    shared: &Shared<R>,
    mut threads: Vec<(bool, Started<R>)>,
    ending: &watch::Sender<Option<Ending>>,
) {
    let mut failure = None;
    // The log's thread comes last, since it may hang with its disk. The callers at the other
    // workers get their answers before that.
    threads.sort_by_key(|(writes_log, _)| *writes_log);
    for (number, (writes_log, thread)) in threads.into_iter().enumerate() {
        if writes_log && number > 0 {
            shared.end_calls();
        }
        match thread.join() {
            Ok((workers, result)) => {
                let ended = workers.end_workers(failure.is_some() || result.is_err());
                if let Err(fatal) = result.and(ended) {
                    failure.get_or_insert(Ending::Failed(Arc::new(fatal)));
                }
            }
            Err(panic) => {
                failure.get_or_insert(Ending::Panicked(panic_message(panic.as_ref())));
            }
        }
    }
    shared.end_calls();
    // A panic of the Raft worker is the cause of a failure after it.
    if let Some(message) = shared.panicked.get() {
        failure = Some(Ending::Panicked(message.clone()));
    }
    let dismissed = || shared.stop_reason.get().cloned().map(Ending::Dismissed);
    let how = failure.or_else(dismissed).unwrap_or(Ending::Stopped);
    ending.send_replace(Some(how));
}

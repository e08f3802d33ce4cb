//! The threads of a replica, the data that they share, and how they run the workers.
//!
//! Each run of a worker has the same steps: take the worker's input out of the shared inboxes, run
//! the worker, and route its output to the other workers, to peers and to callers.
//!
//! The log, apply, fetch and snapshot workers block on disks, and each runs only on its own thread.
//! The Raft worker never blocks, so any thread that adds to its inbox runs it inline, unless
//! another thread is already running it. This is faster than waking the Raft worker's own thread.
//!
//! ```text
//!   a caller's thread ──┐
//!   the transport's ────┤ add input, try lock ──▶ run the Raft worker, route, unlock,
//!   log's and apply's ──┤                         check for new input
//!   the Raft worker's ──┘ timers
//! ```
//!
//! A thread's loop is an `async fn` only so that a simulation can run it as a task; see
//! [`crate::environment`].

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, TryLockError};
use std::time::Duration;

use balsa_panics::{lock, recover, uncontained};
use balsa_raft_core::{Event, Index, NodeId, RoleName, Status, Term, Time};
use balsa_raft_driver::queues::{ApplyItem, Inboxes, Notice, Outgoing, Output, RaftInbox};
use balsa_raft_driver::raft_worker::RaftWorker;
use balsa_raft_driver::request::{
    CallId, Completion, PendingCalls, RejectReason, Request, RequestBody, RequestError, Response,
};
use balsa_raft_driver::{AnyWorker, DriverLimits, FatalError, Worker};
use balsa_raft_net::{Transport, TransportEvent};
use balsa_raft_storage::StorageError;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::observer::Observer;
use super::traces::Tracer;
use super::{CallError, Guard, group_commit};
use crate::environment::{Environment, Parker, Thread, watch};
use crate::error::NodeError;
use crate::telemetry::{Span, Trace};

/// The maximum number of consecutive runs of the Raft worker before a thread returns to its own
/// work.
const MAX_RAFT_RUNS: usize = 4;

/// The maximum timeout of a request. It keeps deadlines within the clock's range.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// A worker counts as idle after this long without input.
///
/// The log worker begins its background work once it is idle. The apply worker pauses between the
/// steps of its background work until it is idle, and then runs them back to back.
const IDLE_AFTER: Duration = Duration::from_millis(50);

/// How long the apply worker pauses between two steps of the state machine's background work while
/// the worker is not yet idle. The arrival of new entries cuts the pause short.
const IDLE_STEP_PAUSE: Duration = Duration::from_millis(1);

/// How long committed entries may wait to be applied in a larger batch, if no caller is waiting for
/// them.
const APPLY_INTERVAL: Duration = Duration::from_millis(1);

/// What is kept for a pending request: the channel for its response, and the caller's [`Guard`].
/// The channel is `None` once the request has timed out.
type Caller<R> = (Option<oneshot::Sender<Result<Completion<R>, RequestError>>>, Option<Guard>);

/// This node's role, and the leader as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// This node's role.
    pub role: RoleName,
    /// The current term.
    pub term: Term,
    /// The leader of the term, if known.
    pub leader: Option<NodeId>,
}

/// The time since the start of the replica: monotonic, and the same for all threads.
#[derive(Clone, Debug)]
pub(crate) struct Clock {
    environment: Environment,
    start: Instant,
}

impl Clock {
    /// A clock that starts now.
    pub(crate) fn start(environment: &Environment) -> Clock {
        Clock { environment: environment.clone(), start: environment.now() }
    }

    /// The current time.
    pub(crate) fn now(&self) -> Time {
        self.at(self.environment.now())
    }

    fn at(&self, instant: Instant) -> Time {
        Time(0).after(self.environment.with_drift(instant.saturating_duration_since(self.start)))
    }

    /// The duration until `time`; `None` for [`Time::NEVER`].
    fn until(&self, time: Time) -> Option<Duration> {
        (time != Time::NEVER).then(|| time.since(self.now()))
    }
}

/// A thread's own buffers. They hold the input that the thread has taken from the shared inboxes,
/// and the output of the worker that it runs.
struct Buffers<R> {
    inboxes: Inboxes,
    output: Output<R>,
    completed: CompletedCalls<R>,
}

/// Calls with their results. Their callers are woken after the lock of the pending calls is released.
type CompletedCalls<R> = Vec<(Caller<R>, Result<Completion<R>, RequestError>)>;

impl<R> Buffers<R> {
    /// Empty buffers.
    fn new() -> Buffers<R> {
        Buffers { inboxes: Inboxes::default(), output: Output::new(), completed: Vec::new() }
    }
}

/// The Raft worker, and the time at which its own thread will wake for a timer.
struct Raft {
    worker: RaftWorker,
    thread_wakes_at: Time,
}

/// The data that the threads of a replica share.
pub(crate) struct WorkerContext<R> {
    pub environment: Environment,
    /// The clock of all workers.
    clock: Clock,
    /// The input that no thread has taken yet. Locked only briefly.
    inboxes: Mutex<Inboxes>,
    /// The Raft worker. The lock is held for one run, which takes microseconds.
    raft: Mutex<Raft>,
    /// The Raft worker's buffers. The thread that runs the worker holds this lock until it has
    /// routed the output, so that outputs are routed in order.
    raft_buffers: Mutex<Buffers<R>>,
    /// The pending requests; `None` once the replica has ended. When they are dropped, each caller
    /// gets an "unknown outcome" error.
    calls: Mutex<Option<PendingCalls<Caller<R>>>>,
    last_call: AtomicU64,
    /// How many calls with a command have succeeded.
    pub(crate) completed_writes: AtomicU64,
    /// This node's role and the current leader.
    pub leadership: watch::Sender<Leadership>,
    /// The result of the latest attempt to take a snapshot: the snapshot's index, or the error.
    pub last_snapshot: watch::Sender<Result<Index, Arc<StorageError>>>,
    /// Why the node is stopping on its own. This stays unset if the node was asked to stop.
    pub stop_reason: OnceLock<NodeError>,
    /// The message of a panic in the Raft worker.
    pub panicked: OnceLock<String>,
    threads: [OnceLock<Parker>; Worker::ALL.len()],
    /// Whether the apply worker's thread will wake by itself within [`APPLY_INTERVAL`].
    is_apply_scheduled: AtomicBool,
    is_stopping: AtomicBool,
    transport: OnceLock<Arc<dyn Transport>>,
    pub observer: Arc<dyn Observer>,
    /// Follows traced requests; unset until the first one, so that it costs nothing without them.
    tracer: OnceLock<Mutex<Tracer>>,
}

impl<R> WorkerContext<R> {
    /// Creates the context, with no pending requests and no transport yet.
    pub(crate) fn new(
        clock: Clock,
        raft_worker: RaftWorker,
        limits: &DriverLimits,
        observer: Arc<dyn Observer>,
    ) -> WorkerContext<R> {
        let Status { role, hard_state, leader, .. } = raft_worker.status();
        let inboxes = Inboxes { raft: RaftInbox::at_start(), ..Inboxes::default() };
        WorkerContext {
            environment: clock.environment.clone(),
            clock,
            inboxes: Mutex::new(inboxes),
            raft: Mutex::new(Raft { worker: raft_worker, thread_wakes_at: Time(0) }),
            raft_buffers: Mutex::new(Buffers::new()),
            calls: Mutex::new(Some(PendingCalls::new(limits))),
            completed_writes: AtomicU64::new(0),
            last_call: AtomicU64::new(0),
            leadership: watch::Sender::new(Leadership { role, term: hard_state.term, leader }),
            last_snapshot: watch::Sender::new(Ok(Index::ZERO)),
            stop_reason: OnceLock::new(),
            panicked: OnceLock::new(),
            threads: Default::default(),
            is_apply_scheduled: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            transport: OnceLock::new(),
            tracer: OnceLock::new(),
            observer,
        }
    }

    /// Sets the transport, which can be done only once. Frames that were sent before this call are
    /// dropped, and Raft treats them as lost on the network.
    pub(crate) fn connect(&self, transport: Arc<dyn Transport>) {
        assert!(self.transport.set(transport).is_ok(), "a replica has one transport");
    }

    /// Registers the calling thread as the thread of `worker`, so that [`WorkerContext::wake`] can
    /// wake it.
    fn register_thread(&self, worker: Worker) -> Parker {
        let parker = Parker::new(&self.environment);
        let set = self.threads[worker as usize].set(parker.clone());
        assert!(set.is_ok(), "a worker is served by one thread");
        parker
    }

    /// Wakes the worker's thread.
    pub(crate) fn wake(&self, worker: Worker) {
        // If the thread has not registered yet, no wake-up is needed: it checks for input before it
        // first sleeps.
        if let Some(thread) = self.threads[worker as usize].get() {
            thread.unpark();
        }
    }

    /// Signals all threads to exit.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        Worker::ALL.into_iter().for_each(|worker| self.wake(worker));
    }

    /// Whether the threads must exit. This is also true after a simulated crash, because callers
    /// survive the crash and must not run the Raft worker afterwards.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst) || self.environment.has_crashed()
    }

    /// A copy of the protocol's state.
    pub(crate) fn status(&self) -> Status {
        lock(&self.raft).worker.status()
    }

    /// Calls `read` with the Raft core, at a moment when the Raft worker is not running.
    pub(crate) fn with_core<T>(&self, read: impl FnOnce(&balsa_raft_core::Raft) -> T) -> T {
        read(lock(&self.raft).worker.core())
    }

    /// The number of requests in flight.
    pub(crate) fn pending_calls(&self) -> u64 {
        lock(&self.calls).as_ref().map_or(0, PendingCalls::count)
    }

    /// Whether a request with a command is in flight.
    pub(crate) fn has_pending_writes(&self) -> bool {
        lock(&self.calls).as_ref().is_some_and(PendingCalls::has_commands)
    }

    /// Fails all pending calls with an unknown outcome, and admits no more requests.
    pub(crate) fn end_calls(&self) {
        drop(lock(&self.calls).take());
    }

    /// Adds a request to the Raft worker's inbox. The caller must run the Raft worker afterwards.
    ///
    /// Returns `true` if no other request is pending, in which case there is no point in waiting to
    /// batch the request with others.
    ///
    /// # Errors
    ///
    /// If too many requests are pending, or the replica has ended.
    pub(crate) fn submit(
        &self,
        body: RequestBody,
        timeout: Duration,
        caller: Caller<R>,
    ) -> Result<bool, CallError> {
        // Make a panic here fatal. A call that was admitted but never reached the inbox would stay
        // pending forever.
        let _fatal = uncontained();
        let call = CallId(self.last_call.fetch_add(1, Ordering::Relaxed));
        let is_alone = match lock(&self.calls).as_mut() {
            Some(calls) => {
                calls.admit(call, &body, caller)?;
                calls.count() == 1
            }
            None => return Err(CallError::Request(RequestError::Rejected(RejectReason::Stopping))),
        };
        let deadline = self.clock.now().after(timeout.min(MAX_TIMEOUT));
        if let Some(trace) = Trace::current() {
            self.tracer().submitted(call, trace);
        }
        lock(&self.inboxes).raft.requests.push_back(Request { call, deadline, body });
        Ok(is_alone)
    }

    /// Handles an event of the transport.
    pub(crate) fn deliver(&self, event: TransportEvent) {
        if self.is_stopping() {
            return;
        }
        if let TransportEvent::Frame { frame, .. } = &event
            && !frame.traces.is_empty()
            && Span::is_enabled()
        {
            self.tracer().received(frame);
        }
        lock(&self.inboxes).raft.peers.push_back(event);
        // A simulated transport keeps delivering while the process is paused. Leave the event to
        // the Raft worker's own thread, which does honour the pause.
        if self.environment.is_paused() {
            self.wake(Worker::Raft);
        } else {
            self.run_raft();
        }
    }

    /// Passes an event to the protocol. Returns after the Raft worker has handled it.
    pub(crate) fn notify(&self, event: Event) {
        lock(&self.inboxes).raft.completions.push_back(event);
        self.wait_and_run_raft();
    }

    /// Asks the log worker to check its files, and to restore those that are lost.
    pub(crate) fn restore_log_files(&self) {
        lock(&self.inboxes).log.restores_files = true;
        self.wake(Worker::Log);
    }

    /// Asks the apply worker to begin a flush of the state.
    pub(crate) fn begin_flush(&self) {
        lock(&self.inboxes).apply.items.push_back(ApplyItem::BeginFlush);
        self.wake(Worker::Apply);
    }

    /// Moves a worker's input into the inboxes of the thread that runs it.
    fn take_input(&self, worker: Worker, inboxes: &mut Inboxes) {
        inboxes.take_input(worker, &mut lock(&self.inboxes));
    }

    /// Runs a worker on the input in `buffers`, which was taken at time `start`, and routes its
    /// output. Returns whether the worker had work.
    ///
    /// # Errors
    ///
    /// The errors of `run`. The output of a failed run is not routed, so that nothing is
    /// acknowledged.
    fn run(
        &self,
        worker: Worker,
        buffers: &mut Buffers<R>,
        start: Instant,
        run: impl FnOnce(Time, &mut Inboxes, &mut Output<R>) -> Result<bool, FatalError>,
    ) -> Result<bool, FatalError> {
        let Buffers { inboxes, output, completed } = buffers;
        if let (Worker::Log, Some(tracer)) = (worker, self.tracer.get()) {
            lock(tracer).begin_sync();
        }
        let result = run(self.clock.at(start), inboxes, output);
        if matches!(result, Ok(false)) {
            return result;
        }
        let took = self.environment.now() - start;
        self.observer.worker_ran(worker, took);
        if result.is_ok() {
            if let Some(tracer) = self.tracer.get() {
                // The spans end after the lock is released, since that runs the subscriber's code.
                let finished = lock(tracer).ran(output);
                drop(finished);
            }
            self.route(output, completed);
        }
        result
    }

    /// Locks the tracer, and creates it if this is the first traced request.
    fn tracer(&self) -> MutexGuard<'_, Tracer> {
        lock(self.tracer.get_or_init(|| Mutex::new(Tracer::new(self.observer.member()))))
    }

    /// Runs the Raft worker while there is input, unless another thread is running it. Call this
    /// after adding to its inbox.
    pub(crate) fn run_raft(&self) {
        self.run_raft_with(|| match self.raft_buffers.try_lock() {
            Ok(buffers) => Some(buffers),
            Err(TryLockError::Poisoned(poisoned)) => Some(recover(poisoned)),
            Err(TryLockError::WouldBlock) => None,
        });
    }

    /// Like [`WorkerContext::run_raft`], but waits for its turn if another thread is running the
    /// worker. Returns whether there was work.
    ///
    /// Use this when a timer is due. The other thread may have read the clock just before that
    /// moment, in which case its run would miss the timer.
    fn wait_and_run_raft(&self) -> bool {
        self.run_raft_with(|| Some(lock(&self.raft_buffers)))
    }

    /// Returns the time at which the Raft worker's next timer is due. The worker's thread calls
    /// this before it sleeps. If a run on another thread then sets an earlier timer, that thread
    /// wakes the sleeping one.
    fn raft_wakeup(&self) -> Time {
        let mut raft = lock(&self.raft);
        raft.thread_wakes_at = raft.worker.next_wakeup();
        raft.thread_wakes_at
    }

    /// Completes all calls waiting on the Raft worker, after the replica has stopped.
    pub(crate) fn abandon_raft(&self) {
        let mut output = Output::new();
        // Waits for a run in progress.
        let mut buffers = lock(&self.raft_buffers);
        if self.panicked.get().is_none() {
            self.take_input(Worker::Raft, &mut buffers.inboxes);
            lock(&self.raft).worker.abandon(&mut buffers.inboxes.raft, &mut output);
        }
        drop(buffers);
        self.respond(&mut output.outgoing, &mut Vec::new());
    }

    fn run_raft_with<'a>(
        &'a self,
        lock_buffers: impl Fn() -> Option<MutexGuard<'a, Buffers<R>>>,
    ) -> bool {
        // Make a panic here fatal. This thread may be serving a connection, where panics are
        // contained, but a panic in the Raft worker affects the whole replica.
        let _fatal = uncontained();
        let mut had_work = false;
        for _ in 0..MAX_RAFT_RUNS {
            let Some(mut buffers) = lock_buffers() else { return had_work };
            if self.is_stopping() {
                return had_work;
            }
            had_work |= self.run_raft_once(&mut buffers);
            drop(buffers);
            // If a thread added input during the run, it could not take the lock, so it did not run
            // the worker. This check finds that input.
            if lock(&self.inboxes).raft.is_empty() {
                return had_work;
            }
        }
        self.wake(Worker::Raft);
        had_work
    }

    fn run_raft_once(&self, buffers: &mut Buffers<R>) -> bool {
        let run = |now: Time, inboxes: &mut Inboxes, output: &mut Output<R>| {
            let mut raft = lock(&self.raft);
            let result = raft.worker.run_if_ready(now, inboxes, output);
            if raft.worker.next_wakeup() < raft.thread_wakes_at {
                self.wake(Worker::Raft);
            }
            result
        };
        self.take_input(Worker::Raft, &mut buffers.inboxes);
        let start = self.environment.now();
        // A panic ends the replica but not this thread, which may belong to a caller or the
        // transport.
        match catch_unwind(AssertUnwindSafe(|| self.run(Worker::Raft, buffers, start, run))) {
            Ok(result) => result.expect("the Raft worker does no I/O"),
            Err(panic) => {
                // The first panic wins.
                let _ = self.panicked.set(panic_message(panic.as_ref()));
                self.stop();
                false
            }
        }
    }

    /// Routes a worker's output to the other workers, to peers and to callers.
    fn route(&self, output: &mut Output<R>, completed: &mut CompletedCalls<R>) {
        let is_urgent = Worker::ALL.map(|worker| output.is_urgent_for(worker));
        if is_urgent.contains(&true) || !output.apply.is_empty() {
            output.route(&mut lock(&self.inboxes));
        }
        for worker in [Worker::Log, Worker::Apply, Worker::Fetch, Worker::Snapshot] {
            if is_urgent[worker as usize] && !(worker == Worker::Apply && self.can_apply_wait()) {
                self.wake(worker);
            }
        }
        self.send(&mut output.outgoing);
        self.respond(&mut output.outgoing, completed);
        // Run the Raft worker last, so that the responses above are not delayed by it.
        if is_urgent[Worker::Raft as usize] {
            self.run_raft();
        }
    }

    /// Whether new input for the apply worker can wait without waking it, because a run is already
    /// scheduled and no request is pending.
    fn can_apply_wait(&self) -> bool {
        self.is_apply_scheduled.load(Ordering::SeqCst) && self.pending_calls() == 0
    }

    fn send(&self, outgoing: &mut Outgoing<R>) {
        let frames = outgoing.frames.drain(..);
        let probes = outgoing.probes.drain(..);
        if let Some(transport) = self.transport.get() {
            frames.for_each(|(to, frame)| transport.send(to, frame));
            probes.for_each(|peer| transport.probe(peer));
        }
    }

    /// Delivers notices to the observer and responses to callers.
    fn respond(&self, outgoing: &mut Outgoing<R>, completed: &mut CompletedCalls<R>) {
        for notice in outgoing.notices.drain(..) {
            match &notice {
                &Notice::RoleChanged { role, term, leader } => {
                    self.leadership.send_replace(Leadership { role, term, leader });
                }
                Notice::SnapshotTaken(meta) | Notice::SnapshotInstalled(meta) => {
                    self.last_snapshot.send_modify(|last| *last = Ok(meta.position.index));
                }
                _ => {}
            }
            self.observer.notice(&notice);
            if let Notice::SnapshotFailed(error) = notice {
                self.last_snapshot.send_replace(Err(Arc::new(error)));
            }
        }
        if !outgoing.responses.is_empty() {
            let mut calls = lock(&self.calls);
            let complete =
                |Response { call, result }| Some((calls.as_mut()?.complete(call)?, result));
            completed.extend(outgoing.responses.drain(..).filter_map(complete));
            drop(calls);
            for ((caller, _guard), result) in completed.drain(..) {
                if matches!(result, Ok(Completion::Written { .. } | Completion::Committed(_))) {
                    self.completed_writes.fetch_add(1, Ordering::Relaxed);
                }
                // The caller may be gone.
                let _ = caller.map(|caller| caller.send(result));
            }
        }
        for timeout in outgoing.timeouts.drain(..) {
            let caller = lock(&self.calls)
                .as_mut()
                .and_then(|calls| calls.caller_mut(timeout.call)?.0.take());
            let _ = caller.map(|caller| caller.send(Err(timeout.error)));
        }
        if let Some(reason) = outgoing.stop.take() {
            self.stop_because(NodeError::Dismissed(reason));
        }
    }

    /// Tells the threads to stop, and records why. If a reason is already recorded, it is kept.
    pub(crate) fn stop_because(&self, reason: NodeError) {
        let _ = self.stop_reason.set(reason);
        self.stop();
    }
}

/// Starts the thread that runs the Raft worker whenever one of the worker's timers is due.
///
/// # Errors
///
/// If the thread cannot be spawned.
pub(crate) fn start_raft_thread<R: Send + 'static>(
    context: &Arc<WorkerContext<R>>,
) -> io::Result<Thread<()>> {
    let environment = &context.environment;
    let context = Arc::clone(context);
    Thread::spawn(environment, "balsa-raft".to_owned(), async move {
        let _stop = StopOthers(Arc::clone(&context));
        let parker = context.register_thread(Worker::Raft);
        while !context.is_stopping() {
            if !context.wait_and_run_raft() {
                parker.park(context.clock.until(context.raft_wakeup())).await;
            }
        }
    })
}

/// The thread of a worker that blocks on a disk.
pub(crate) struct WorkerThread<R> {
    context: Arc<WorkerContext<R>>,
    name: Worker,
    worker: Box<dyn AnyWorker<R>>,
    buffers: Buffers<R>,
    /// When the worker last had work.
    last_work: Instant,
    apply_schedule: ApplySchedule,
}

/// Batches the committed entries for which no local caller is waiting, as is usual on a follower.
///
/// Waking a thread for a small entry costs more than applying the entry. So while at least two
/// tasks arrive per [`APPLY_INTERVAL`], the apply worker runs once per interval instead of once per
/// task. A pending request still wakes the worker at once. Watch streams do not count as pending
/// requests, so their events may be delayed by one interval.
#[derive(Default)]
struct ApplySchedule {
    last_run: Option<Instant>,
    next_run: Option<Instant>,
}

impl ApplySchedule {
    /// Records a run of the apply worker that has performed `tasks` tasks. Schedules the next run
    /// if tasks are arriving quickly, unless this run has responded to a caller.
    fn ran(&mut self, now: Instant, tasks: usize, has_responded: bool) {
        let since_last = self.last_run.replace(now).map_or(Duration::MAX, |last| now - last);
        let is_busy = since_last <= APPLY_INTERVAL.mul_f64(tasks as f64 / 2.0);
        self.next_run = (is_busy && !has_responded).then(|| now + APPLY_INTERVAL);
    }

    /// The time until the next scheduled run, if there is one.
    fn left(&self, now: Instant) -> Option<Duration> {
        self.next_run?.checked_duration_since(now)
    }
}

/// The handle of a worker's thread. The thread returns its worker when it exits, so that the calls
/// that wait for that worker can be completed.
pub(crate) type WorkerThreadHandle<R> = Thread<(WorkerThread<R>, Result<(), FatalError>)>;

impl<R: Send + 'static> WorkerThread<R> {
    /// Starts a thread for a worker.
    ///
    /// # Errors
    ///
    /// If the thread cannot be spawned.
    pub(crate) fn start(
        context: &Arc<WorkerContext<R>>,
        name: Worker,
        worker: Box<dyn AnyWorker<R>>,
    ) -> io::Result<WorkerThreadHandle<R>> {
        let mut thread = WorkerThread {
            context: Arc::clone(context),
            name,
            worker,
            buffers: Buffers::new(),
            last_work: context.environment.now(),
            apply_schedule: ApplySchedule::default(),
        };
        Thread::spawn(&context.environment, format!("balsa-{name:?}").to_lowercase(), async move {
            let _stop = StopOthers(Arc::clone(&thread.context));
            let parker = thread.context.register_thread(name);
            let result = thread.run(&parker).await;
            (thread, result)
        })
    }
}

impl<R> WorkerThread<R> {
    /// Runs the worker until the replica stops or the worker fails. On a stop, the log and apply
    /// workers first finish their remaining input; the other workers exit at once.
    async fn run(&mut self, parker: &Parker) -> Result<(), FatalError> {
        let drains = matches!(self.name, Worker::Log | Worker::Apply);
        while !self.context.is_stopping() {
            if !self.run_once(parker).await? {
                self.sleep(parker).await?;
            }
        }
        while drains && self.run_once(parker).await? {}
        Ok(())
    }

    /// Runs the worker if it has work, and returns whether it ran.
    async fn run_once(&mut self, parker: &Parker) -> Result<bool, FatalError> {
        let WorkerThread { context, name, worker, buffers, .. } = self;
        context.take_input(*name, &mut buffers.inboxes);
        if group_commit::wait_for_more(&context.environment, &buffers.inboxes.log.writes) {
            context.take_input(*name, &mut buffers.inboxes);
        }

        let start = context.environment.now();
        if context.environment.is_simulated()
            && worker.has_work(&buffers.inboxes, context.clock.at(start))
        {
            // Simulate the duration of the run. Other tasks run during the delay, and one of them
            // may crash the process.
            parker.sleep(context.environment.worker_delay(*name)).await;
        }

        let tasks = buffers.inboxes.apply.items.len();
        let mut has_responded = false;
        let had_work = context.run(*name, buffers, start, |now, inboxes, output| {
            let result = worker.run_if_ready(now, inboxes, output);
            has_responded = !output.outgoing.responses.is_empty();
            result
        })?;

        if had_work {
            self.last_work = self.context.environment.now();
            if self.name == Worker::Apply {
                self.apply_schedule.ran(self.last_work, tasks, has_responded);
            }
        }
        Ok(had_work)
    }

    /// Performs one step of background work if any is due, and then sleeps until the thread is
    /// woken or a timer fires.
    ///
    /// Background work thus fills the gaps between writes, and delays a write by at most one step.
    async fn sleep(&mut self, parker: &Parker) -> Result<(), FatalError> {
        let mut timeout = self.context.clock.until(self.worker.next_wakeup());
        let now = self.context.environment.now();
        let inboxes = &self.buffers.inboxes;

        let until_quiet = IDLE_AFTER.saturating_sub(now - self.last_work);
        let is_apply = self.name == Worker::Apply;
        if self.worker.has_idle_work(inboxes) && (is_apply || until_quiet.is_zero()) {
            self.worker.idle(inboxes)?;
            // The background work may have produced something to report, so run the worker instead
            // of sleeping.
            if self.worker.has_work(inboxes, self.context.clock.now()) {
                return Ok(());
            }
        }
        if self.worker.has_idle_work(inboxes) {
            let pause = if is_apply { until_quiet.min(IDLE_STEP_PAUSE) } else { until_quiet };
            timeout = Some(timeout.map_or(pause, |timeout| timeout.min(pause)));
        }

        if let Some(left) = self.apply_schedule.left(now) {
            self.context.is_apply_scheduled.store(true, Ordering::SeqCst);
            parker.park(Some(timeout.map_or(left, |timeout| timeout.min(left)))).await;
            // Clear the flag before the inbox is read again. The next run then sees all input whose
            // sender skipped the wake-up because the flag was set.
            self.context.is_apply_scheduled.store(false, Ordering::SeqCst);
        } else {
            parker.park(timeout).await;
        }
        Ok(())
    }

    /// Closes the worker after its thread has exited, and completes the calls that wait for it.
    /// Unless `has_failed` is set, this first makes the worker's data durable.
    ///
    /// # Errors
    ///
    /// If a write to a disk fails.
    pub(crate) fn close(self, has_failed: bool) -> Result<(), FatalError> {
        let WorkerThread { context, name, mut worker, mut buffers, .. } = self;
        let inboxes = &mut buffers.inboxes;
        let result = if has_failed { Ok(()) } else { worker.close(inboxes) };

        let mut output = Output::new();
        context.take_input(name, inboxes);
        worker.abandon(inboxes, &mut output);

        // Close the stores before responding, so that a caller can reopen them as soon as it has
        // its response.
        drop(worker);
        context.respond(&mut output.outgoing, &mut Vec::new());
        result
    }
}

/// Stops the other threads when this one exits or panics.
struct StopOthers<R>(Arc<WorkerContext<R>>);

impl<R> Drop for StopOthers<R> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// The message of a panic.
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a worker panicked".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_entries_without_callers_are_batched() {
        let mut schedule = ApplySchedule::default();
        let mut now = Instant::now();
        let mut is_scheduled_after = |micros, tasks, has_responded| {
            now += Duration::from_micros(micros);
            schedule.ran(now, tasks, has_responded);
            assert_eq!(schedule.left(now + 2 * APPLY_INTERVAL), None, "an idle thread sleeps");
            schedule.left(now) == Some(APPLY_INTERVAL)
        };
        assert!(!is_scheduled_after(0, 1, false), "the first run");
        assert!(!is_scheduled_after(900, 1, false));
        assert!(is_scheduled_after(100, 1, false));
        assert!(is_scheduled_after(1100, 10, false));
        assert!(!is_scheduled_after(1100, 1, false));
        assert!(!is_scheduled_after(100, 1, true));
    }
}

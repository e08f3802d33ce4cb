//! Performs the effects of the Raft protocol: disk writes, messages to peers and responses to
//! clients. The protocol itself is in `raft_core` ("the core"), which takes events and returns
//! effects.
//!
//! The work is split among five workers. Each is a struct whose `run` method processes its inbox
//! and returns the results in an [`Output`], which is then routed to other workers, peers and
//! clients. The crate has no threads, clocks or sockets. A node runs the workers on threads; a test
//! runs them in any order, and can simulate a crash between any two runs.
//!
//! ```text
//!   clients, peers, clock ─▶ ┌──────┐ ─ frames, answers ─▶
//!                            │ Raft │
//!          completions  ┌──▶ └──────┘ ──┐  effects of the core
//!             ┌─────────┼───────┬───────┼──────────┐
//!             │     ┌───┴─┐ ┌───┴───┐ ┌─┴─────┐    │
//!             └─────│ Log │ │ Apply │ │ Fetch │◀───┘
//!                   └─────┘ └───────┘ └───────┘
//!                   writes   answers   old entries, snapshots
//! ```
//!
//! | module | holds |
//! |---|---|
//! | [`raft_worker`] | the core, and the requests that wait for it |
//! | [`log_worker`] | the log store: one group of writes and one sync in each run |
//! | [`apply_worker`] | the state machine, and the clients that wait for an entry |
//! | [`fetch_worker`] | reads for slow peers, transfers of snapshots |
//! | [`snapshot_worker`] | writes snapshots of this node's state |
//! | [`queues`] | the workers' inboxes and outputs |
//! | [`request`] | requests of clients, their answers, and how many may be pending |
//! | [`recovery`] | opening a node from what its disks hold |

pub mod apply_worker;
mod config;
mod error;
pub mod fetch_worker;
mod force_new_cluster;
pub mod log_worker;
#[cfg(feature = "planted-bugs")]
mod planted;
pub mod queues;
pub mod raft_worker;
pub mod recovery;
pub mod request;
pub mod snapshot_worker;

use raft_core::{Index, Position, Raft, Status, Term, Time, WriteOp};
use raft_net::TransportEvent;
use raft_storage::StateMachine;

use self::apply_worker::ApplyWorker;
use self::fetch_worker::FetchWorker;
use self::force_new_cluster::force_new_cluster;
use self::log_worker::LogWorker;
use self::queues::{Inboxes, Outgoing, Output, RaftInbox};
use self::raft_worker::RaftWorker;
use self::recovery::{Recovered, Stores, recover};
use self::request::{CallId, PendingCalls, Request, RequestBody, TooManyRequests};
use self::snapshot_worker::SnapshotWorker;

pub use config::{DriverConfig, DriverLimits, InvalidLimit};
pub use error::{Fatal, OpenError};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;

/// All of a node's workers and their inboxes, for the simulator, tests and single-threaded nodes.
/// The owner runs the workers in any order.
pub struct Driver<S: StateMachine> {
    workers: Workers<S>,
    inboxes: Inboxes,
    calls: PendingCalls<()>,
    output: Output<S::Reply>,
    /// The outputs of runs that have begun and not ended, by worker.
    begun: [Option<Output<S::Reply>>; Worker::ALL.len()],
    /// A worker failed or the driver was closed, so no worker runs again.
    has_ended: bool,
}

impl<S: StateMachine> Driver<S> {
    /// Opens a node from its stores.
    ///
    /// # Errors
    ///
    /// See [`Workers::open`].
    pub fn open(
        config: &DriverConfig,
        stores: Stores<S>,
        now: Time,
    ) -> Result<(Driver<S>, Found), OpenError> {
        let (workers, found) = Workers::open(config, stores, now)?;
        let driver = Driver {
            workers,
            inboxes: Inboxes { raft: RaftInbox::at_start(), ..Inboxes::default() },
            calls: PendingCalls::new(&config.limits),
            output: Output::new(),
            begun: Default::default(),
            has_ended: false,
        };
        Ok((driver, found))
    }

    /// Accepts a client request. It gets exactly one response, at the latest a timeout error at
    /// `deadline`.
    ///
    /// # Errors
    ///
    /// If too many requests are pending.
    ///
    /// # Panics
    ///
    /// If a request with this id is already pending.
    pub fn submit(
        &mut self,
        call: CallId,
        deadline: Time,
        body: RequestBody,
    ) -> Result<(), TooManyRequests> {
        self.calls.admit(call, &body, ())?;
        self.inboxes.raft.requests.push_back(Request { call, deadline, body });
        Ok(())
    }

    /// Accepts a transport event.
    pub fn deliver(&mut self, event: TransportEvent) {
        self.inboxes.raft.peers.push_back(event);
    }

    /// Whether a run of this worker would do something now.
    pub fn has_work(&self, worker: Worker, now: Time) -> bool {
        self.can_run(worker) && self.workers.get(worker).has_work(&self.inboxes, now)
    }

    /// When the next timer of a worker is due.
    pub fn next_wakeup(&self) -> Time {
        let wakeups = Worker::ALL.into_iter().map(|worker| self.workers.get(worker).next_wakeup());
        wakeups.fold(Time::NEVER, Time::min)
    }

    /// Runs a worker, if it has work.
    ///
    /// # Errors
    ///
    /// If a write fails. All waiting clients then get a response, and no worker runs again.
    pub fn run(&mut self, worker: Worker, now: Time) -> Result<(), Fatal> {
        if !self.can_run(worker) {
            return Ok(());
        }
        let worker = self.workers.get_mut(worker);
        let result = worker.run_if_ready(now, &mut self.inboxes, &mut self.output);
        self.route_after(result.map(drop))
    }

    /// Begins a slow run, to simulate a worker thread that waits for its disk. The work is done
    /// immediately, but the output is withheld until [`Driver::end`]. Until then only the other
    /// workers can run.
    ///
    /// # Errors
    ///
    /// See [`Driver::run`].
    pub fn begin(&mut self, worker: Worker, now: Time) -> Result<(), Fatal> {
        if !self.can_run(worker) {
            return Ok(());
        }
        let mut output = Output::new();
        let result = self.workers.get_mut(worker).run_if_ready(now, &mut self.inboxes, &mut output);
        self.begun[worker as usize] = Some(output);
        self.route_after(result.map(drop))
    }

    /// Ends the worker's slow run, if any, and routes its output.
    pub fn end(&mut self, worker: Worker) {
        if let Some(mut output) = self.begun[worker as usize].take() {
            output.route(&mut self.inboxes);
            self.output.outgoing.append(output.outgoing);
        }
    }

    /// Whether a worker has begun a run and not ended it.
    pub fn is_busy(&self, worker: Worker) -> bool {
        self.begun[worker as usize].is_some()
    }

    /// Whether [`Driver::idle`] would do something.
    pub fn has_idle_work(&self) -> bool {
        Worker::ALL.into_iter().any(|worker| self.can_do_idle_work(worker))
    }

    /// Lets the log store and the state machine do background work. Call this when input has
    /// briefly stopped.
    ///
    /// # Errors
    ///
    /// See [`Driver::run`].
    pub fn idle(&mut self) -> Result<(), Fatal> {
        let mut result = Ok(());
        for worker in Worker::ALL {
            if result.is_ok() && self.can_do_idle_work(worker) {
                result = self.workers.get_mut(worker).idle(&self.inboxes);
            }
        }
        self.route_after(result)
    }

    /// Makes the log and the state durable, and responds to all waiting clients. In a graceful
    /// shutdown, this is the last call before the driver is dropped.
    ///
    /// # Errors
    ///
    /// If a write to a disk fails.
    pub fn close(&mut self) -> Result<(), Fatal> {
        let mut result = Ok(());
        for worker in Worker::ALL {
            if result.is_ok() && !self.has_ended {
                result = self.workers.get_mut(worker).close(&self.inboxes);
            }
        }
        self.abandon();
        result
    }

    /// Whether [`Driver::take_outgoing`] would return anything.
    pub fn has_outgoing(&self) -> bool {
        !self.output.outgoing.is_empty()
    }

    /// Returns the output for peers, clients and operators since the last call. Requests with a
    /// response are no longer pending.
    pub fn take_outgoing(&mut self) -> Outgoing<S::Reply> {
        let outgoing = std::mem::take(&mut self.output.outgoing);
        for answer in &outgoing.answers {
            let caller = self.calls.complete(answer.call);
            assert!(caller.is_some(), "a request has one answer");
        }
        outgoing
    }

    /// A copy of the core's status.
    pub fn status(&self) -> Status {
        self.workers.raft.status()
    }

    /// Updates a copy that [`Driver::status`] returned. Returns whether anything changed.
    pub fn refresh(&self, status: &mut Status) -> bool {
        self.workers.raft.refresh(status)
    }

    /// The state machine, for reading.
    pub fn machine(&self) -> &S {
        self.workers.apply.machine()
    }

    /// Whether the log worker's inbox has a write that replaces entries up to `last`.
    pub fn is_replacement_waiting(&self, last: Index) -> bool {
        self.inboxes.log.writes.iter().any(|write| match &write.op {
            WriteOp::Append(entries) => entries.first().is_some_and(|first| first.index <= last),
            WriteOp::HardState(_) | WriteOp::Install { .. } | WriteOp::Purge(_) => false,
        })
    }

    /// The number of requests without a response.
    pub fn pending_calls(&self) -> u64 {
        self.calls.count()
    }

    fn can_run(&self, worker: Worker) -> bool {
        !self.has_ended && !self.is_busy(worker)
    }

    fn can_do_idle_work(&self, worker: Worker) -> bool {
        self.can_run(worker) && self.workers.get(worker).has_idle_work(&self.inboxes)
    }

    /// Routes the output of a run, or ends the driver if the run failed.
    fn route_after(&mut self, result: Result<(), Fatal>) -> Result<(), Fatal> {
        match &result {
            Ok(()) => self.output.route(&mut self.inboxes),
            Err(_) => self.abandon(),
        }
        result
    }

    /// Fails all waiting clients because the node is stopping. Nothing is acknowledged from now on:
    /// the output of the last run never reaches the other workers.
    fn abandon(&mut self) {
        self.has_ended = true;
        self.begun = Default::default();
        for worker in Worker::ALL {
            self.workers.get_mut(worker).abandon(&mut self.inboxes, &mut self.output);
        }
        self.output.route(&mut Inboxes::default());
    }
}

/// Identifies a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Worker {
    /// [`RaftWorker`].
    Raft,
    /// [`LogWorker`].
    Log,
    /// [`ApplyWorker`].
    Apply,
    /// [`FetchWorker`].
    Fetch,
    /// [`SnapshotWorker`].
    Snapshot,
}

impl Worker {
    /// All workers.
    pub const ALL: [Worker; 5] =
        [Worker::Raft, Worker::Log, Worker::Apply, Worker::Fetch, Worker::Snapshot];
}

/// The workers of a node.
pub struct Workers<S: StateMachine> {
    /// Steps the core.
    pub raft: RaftWorker,
    /// Writes the log.
    pub log: LogWorker,
    /// Applies entries.
    pub apply: ApplyWorker<S>,
    /// Reads old entries, sends and receives snapshots.
    pub fetch: FetchWorker,
    /// Writes snapshots.
    pub snapshot: SnapshotWorker,
}

/// What recovery found and repaired at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// Whether a crash had interrupted the installation of a snapshot. It is complete now.
    pub finished_install: bool,
    /// The size of an incomplete last write group that the log store truncated. Such a group was
    /// never synced.
    pub cut_off_bytes: u64,
    /// The log begins after this position.
    pub base: Position,
    /// The log ends at this position.
    pub last: Position,
    /// The term that the node was in.
    pub term: Term,
}

impl<S: StateMachine> Workers<S> {
    /// Opens a node from its stores, and reports what recovery found.
    ///
    /// # Errors
    ///
    /// If a setting is invalid, a disk operation fails, or the stores are inconsistent; see
    /// [`recovery`](crate::recovery).
    pub fn open(
        config: &DriverConfig,
        mut stores: Stores<S>,
        now: Time,
    ) -> Result<(Workers<S>, Found), OpenError> {
        config.check_messages()?;
        let own = (config.raft.id, config.raft.incarnation);
        let recovered = recover(&mut stores)?;
        let Recovered { mut saved, purge_bound, finished_install, cut_off_bytes } = recovered;
        if config.force_new_cluster {
            force_new_cluster(stores.log.as_mut(), &mut saved, config.raft.id)?;
        }
        let raft = Raft::restore(config.raft.clone(), saved, now)?;
        let Status { base, last, hard_state, .. } = raft.status();
        let found = Found { finished_install, cut_off_bytes, base, last, term: hard_state.term };
        let Stores { log, machine, snapshots } = stores;
        let reader = log.reader();
        let unflushed = config.limits.unflushed_bytes;
        let log = LogWorker::new(log, snapshots.clone(), purge_bound, unflushed);
        let workers = Workers {
            raft: RaftWorker::new(raft, &config.raft, config.storage_id),
            log,
            apply: ApplyWorker::new(machine, snapshots.clone(), own),
            fetch: FetchWorker::new(reader, snapshots.clone(), config.limits.clone()),
            snapshot: SnapshotWorker::new(snapshots),
        };
        Ok((workers, found))
    }

    fn get(&self, worker: Worker) -> &dyn AnyWorker<S::Reply> {
        match worker {
            Worker::Raft => &self.raft,
            Worker::Log => &self.log,
            Worker::Apply => &self.apply,
            Worker::Fetch => &self.fetch,
            Worker::Snapshot => &self.snapshot,
        }
    }

    fn get_mut(&mut self, worker: Worker) -> &mut dyn AnyWorker<S::Reply> {
        match worker {
            Worker::Raft => &mut self.raft,
            Worker::Log => &mut self.log,
            Worker::Apply => &mut self.apply,
            Worker::Fetch => &mut self.fetch,
            Worker::Snapshot => &mut self.snapshot,
        }
    }
}

/// The interface of all workers, so that the [`Driver`] and threads run them the same way. Each
/// worker uses only its own inbox.
pub trait AnyWorker<R>: Send {
    /// Whether a run would do something now.
    fn has_work(&self, inboxes: &Inboxes, now: Time) -> bool;

    /// Handles the worker's inbox.
    ///
    /// # Errors
    ///
    /// If the node must stop. The worker does no further work.
    fn run(&mut self, now: Time, inboxes: &mut Inboxes, out: &mut Output<R>) -> Result<(), Fatal>;

    /// Runs the worker if it has work, and returns whether it ran.
    ///
    /// # Errors
    ///
    /// See [`AnyWorker::run`].
    fn run_if_ready(
        &mut self,
        now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<R>,
    ) -> Result<bool, Fatal> {
        let has_work = self.has_work(inboxes, now);
        if has_work {
            self.run(now, inboxes, out)?;
        }
        Ok(has_work)
    }

    /// When the worker's next timer is due.
    fn next_wakeup(&self) -> Time {
        Time::NEVER
    }

    /// Whether [`AnyWorker::idle`] would do something.
    fn has_idle_work(&self, _inboxes: &Inboxes) -> bool {
        false
    }

    /// Does background work when input has briefly stopped.
    ///
    /// # Errors
    ///
    /// See [`AnyWorker::run`].
    fn idle(&mut self, _inboxes: &Inboxes) -> Result<(), Fatal> {
        Ok(())
    }

    /// Makes everything durable before a graceful shutdown.
    ///
    /// # Errors
    ///
    /// See [`AnyWorker::run`].
    fn close(&mut self, _inboxes: &Inboxes) -> Result<(), Fatal> {
        Ok(())
    }

    /// Fails all clients waiting at this worker, because the node is stopping.
    fn abandon(&mut self, _inboxes: &mut Inboxes, _out: &mut Output<R>) {}
}

impl<R> AnyWorker<R> for RaftWorker {
    fn has_work(&self, inboxes: &Inboxes, now: Time) -> bool {
        self.has_work(&inboxes.raft, now)
    }

    fn run(&mut self, now: Time, inboxes: &mut Inboxes, out: &mut Output<R>) -> Result<(), Fatal> {
        self.run(now, &mut inboxes.raft, out);
        Ok(())
    }

    fn next_wakeup(&self) -> Time {
        self.next_wakeup()
    }

    fn abandon(&mut self, inboxes: &mut Inboxes, out: &mut Output<R>) {
        self.abandon(&mut inboxes.raft, out);
    }
}

impl<R> AnyWorker<R> for LogWorker {
    fn has_work(&self, inboxes: &Inboxes, _now: Time) -> bool {
        self.has_work(&inboxes.log)
    }

    fn run(&mut self, _now: Time, inboxes: &mut Inboxes, out: &mut Output<R>) -> Result<(), Fatal> {
        self.run(&mut inboxes.log, out)
    }

    fn has_idle_work(&self, inboxes: &Inboxes) -> bool {
        self.has_idle_work(&inboxes.log)
    }

    fn idle(&mut self, inboxes: &Inboxes) -> Result<(), Fatal> {
        self.idle(&inboxes.log)
    }

    fn close(&mut self, inboxes: &Inboxes) -> Result<(), Fatal> {
        self.idle(&inboxes.log)
    }
}

impl<S: StateMachine> AnyWorker<S::Reply> for ApplyWorker<S> {
    fn has_work(&self, inboxes: &Inboxes, _now: Time) -> bool {
        self.has_work(&inboxes.apply)
    }

    fn run(
        &mut self,
        _now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<S::Reply>,
    ) -> Result<(), Fatal> {
        self.run(&mut inboxes.apply, out)
    }

    fn has_idle_work(&self, inboxes: &Inboxes) -> bool {
        self.has_idle_work(&inboxes.apply)
    }

    fn idle(&mut self, _inboxes: &Inboxes) -> Result<(), Fatal> {
        self.idle()
    }

    fn close(&mut self, _inboxes: &Inboxes) -> Result<(), Fatal> {
        self.flush()
    }

    fn abandon(&mut self, inboxes: &mut Inboxes, out: &mut Output<S::Reply>) {
        self.abandon(&mut inboxes.apply, out);
    }
}

impl<R> AnyWorker<R> for FetchWorker {
    fn has_work(&self, inboxes: &Inboxes, now: Time) -> bool {
        self.has_work(&inboxes.fetch, now)
    }

    fn run(&mut self, now: Time, inboxes: &mut Inboxes, out: &mut Output<R>) -> Result<(), Fatal> {
        self.run(now, &mut inboxes.fetch, out)
    }

    fn next_wakeup(&self) -> Time {
        self.next_wakeup()
    }
}

impl<R> AnyWorker<R> for SnapshotWorker {
    fn has_work(&self, inboxes: &Inboxes, _now: Time) -> bool {
        self.has_work(&inboxes.snapshot)
    }

    fn run(&mut self, _now: Time, inboxes: &mut Inboxes, out: &mut Output<R>) -> Result<(), Fatal> {
        self.run(&mut inboxes.snapshot, out);
        Ok(())
    }
}

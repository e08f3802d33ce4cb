//! A single-threaded driver that owns all workers and their inboxes.

use balsa_raft_core::{Index, Status, Term, Time, WriteOp};
use balsa_raft_net::TransportEvent;
use balsa_raft_storage::RawStateMachine;

use crate::config::DriverConfig;
use crate::error::{FatalError, OpenError};
use crate::queues::{Inboxes, Outgoing, Output, RaftInbox, Worker};
use crate::recovery::Stores;
use crate::request::{CallId, PendingCalls, Request, RequestBody, TooManyRequests};
use crate::workers::{RecoveryReport, Workers};

/// All of a node's workers and their inboxes, for the simulator, tests and single-threaded nodes.
/// The owner runs the workers in any order.
pub struct Driver<S: RawStateMachine> {
    workers: Workers<S>,
    inboxes: Inboxes,
    calls: PendingCalls<()>,
    output: Output<S::Reply>,
    /// For each worker, the output that is withheld between [`Driver::begin`] and [`Driver::end`].
    begun: [Option<Output<S::Reply>>; Worker::ALL.len()],
    /// A worker failed or the driver was closed, so no worker runs again.
    has_ended: bool,
}

impl<S: RawStateMachine> Driver<S> {
    /// Opens a node from its stores.
    ///
    /// # Errors
    ///
    /// [`OpenError::Limit`] or [`OpenError::Restore`] if a setting is invalid, and
    /// [`OpenError::Storage`] if a disk operation fails. [`OpenError::Restore`] or
    /// [`OpenError::StateOfAnotherLog`] if the stores contradict each other; see
    /// [`recovery`](crate::recovery).
    pub fn open(
        config: &DriverConfig,
        stores: Stores<S>,
        now: Time,
    ) -> Result<(Driver<S>, RecoveryReport), OpenError> {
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

    /// Accepts a client request. The request gets exactly one response. If it has not completed by
    /// `deadline`, the response is a timeout error.
    ///
    /// # Errors
    ///
    /// [`TooManyRequests`] if too many requests are pending. The request was not submitted.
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
    /// [`FatalError`] if a write fails, or entries that the state machine needs cannot be read. All
    /// waiting clients then get a response, and no worker runs again.
    pub fn run(&mut self, worker: Worker, now: Time) -> Result<(), FatalError> {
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
    /// The worker's [`FatalError`], which ends the driver as in [`Driver::run`].
    pub fn begin(&mut self, worker: Worker, now: Time) -> Result<(), FatalError> {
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
    /// [`FatalError::Log`] or [`FatalError::State`] if a write fails, which ends the driver as in
    /// [`Driver::run`].
    pub fn idle(&mut self) -> Result<(), FatalError> {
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
    /// [`FatalError::Log`] or [`FatalError::State`] if a last write fails.
    pub fn close(&mut self) -> Result<(), FatalError> {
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

    /// Returns the output for peers, clients and operators since the last call. A request stops
    /// counting as pending when its response is returned here.
    pub fn take_outgoing(&mut self) -> Outgoing<S::Reply> {
        let outgoing = std::mem::take(&mut self.output.outgoing);
        for response in &outgoing.responses {
            let caller = self.calls.complete(response.call);
            assert!(caller.is_some(), "a request has one response");
        }
        outgoing
    }

    /// A copy of the core's status.
    pub fn status(&self) -> Status {
        self.workers.raft.status()
    }

    /// See [`balsa_raft_core::Raft::term_at`].
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.workers.raft.term_at(index)
    }

    /// Updates a copy that [`Driver::status`] returned. Returns whether anything changed.
    pub fn refresh(&self, status: &mut Status) -> bool {
        self.workers.raft.refresh(status)
    }

    /// The state machine, for reading.
    pub fn machine(&self) -> &S {
        self.workers.apply.machine()
    }

    /// Whether a write that is queued for the log worker will overwrite any entry at or below index
    /// `last`.
    pub fn is_replacement_waiting(&self, last: Index) -> bool {
        self.inboxes.log.writes.iter().any(|write| match &write.op {
            WriteOp::Append(entries) => entries.first().is_some_and(|first| first.index <= last),
            WriteOp::HardState(_)
            | WriteOp::Install { .. }
            | WriteOp::KeepSnapshot { .. }
            | WriteOp::Purge(_) => false,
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
    fn route_after(&mut self, result: Result<(), FatalError>) -> Result<(), FatalError> {
        match &result {
            Ok(()) => self.output.route(&mut self.inboxes),
            Err(_) => self.abandon(),
        }
        result
    }

    /// Fails all waiting clients because the node is stopping. The output of the last run is not
    /// routed to the other workers, so nothing more is acknowledged.
    fn abandon(&mut self) {
        self.has_ended = true;
        self.begun = Default::default();
        for worker in Worker::ALL {
            self.workers.get_mut(worker).abandon(&mut self.inboxes, &mut self.output);
        }
        self.output.route(&mut Inboxes::default());
    }
}

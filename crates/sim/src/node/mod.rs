//! A simulated node: disks, which survive crashes, and a process whose workers the simulator
//! schedules.
//!
//! ```text
//!            ┌─ Process ──────────────────────────────────┐
//!  frames ─▶│ the driver, on an ObservedLog and          │─▶ frames, responses
//!   requests │ an ObservedMachine ── Observations ────────┼─▶ checks
//!            └──────┬─────────────────────────────────────┘
//!                   ▼
//!                 Disks   (keep what was synced)
//! ```

mod clock;
mod disks;
mod observed;
mod watches;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::auth::{Access, Caller, RequiredPermission, needs};
use balsa_kv_statemachine::background::leases::{
    LeaseCall, LeaseKeeper, LeaseResponse, LeaseTiming,
};
use balsa_kv_statemachine::background::{AutoCompaction, Compactor};
use balsa_kv_statemachine::watch::WatchConfig;
use balsa_kv_statemachine::{
    KvReader, KvView, Lease, LeaseId, Operation, RangeRequest, ReadError, Reply, codec,
};
use balsa_raft_core::{
    IgnoreReason, NodeId, RoleName, SnapshotMeta, Status, StopReason, Term, Time,
};
use balsa_raft_driver::queues::Notice;
use balsa_raft_driver::recovery::Stores;
use balsa_raft_driver::request::{CallId, Completion, RequestBody, RequestError, Response};
use balsa_raft_driver::{Driver, DriverConfig, OpenError};
use balsa_raft_net::Frame;
use balsa_raft_storage::{LogStore, RecoveredLog, SnapshotStore};

use crate::admin::{AdminRequest, AdminResponse};
use crate::workload::{LeaseOutcome, OpId, Outcome, Request};
use observed::{DurableIndex, ObservedLog, ObservedMachine};

pub use balsa_raft_driver::Worker;
pub use clock::Clock;
pub use disks::{DiskFailure, Disks, lineage};
pub use observed::{Observation, Observations};
pub use watches::{WakeFlag, WatchThread};

/// The settings of a process.
#[derive(Clone, Debug)]
pub struct ProcessConfig {
    /// The driver's configuration. [`Process::boot`] sets the storage id.
    pub driver: DriverConfig,
    /// The snapshot that a new node starts from.
    pub bootstrap: SnapshotMeta,
    /// The caller of writes that do not specify one.
    pub caller: Caller,
    /// The lease timing.
    pub lease_timing: LeaseTiming,
    /// How much memory the uncommitted rows of the state machine may take, in bytes.
    pub commit_bytes: usize,
    /// The watch limits, or `None` for the defaults.
    pub watch_limits: Option<WatchConfig>,
    /// The retention of auto-compaction on the leader. With `None`, only clients compact.
    pub auto_compaction: Option<AutoCompaction>,
}

/// The result of starting a process.
pub struct BootOutcome {
    /// The recovered log, if it could be opened.
    pub recovered_log: Option<RecoveredLog>,
    /// The observations made during startup.
    pub observations: Vec<Observation>,
    /// The process, or the error that kept it from starting.
    pub process: Result<Process, OpenError>,
}

/// A running process: the production driver on the node's simulated disks.
pub struct Process {
    /// The workers.
    pub(crate) driver: Driver<ObservedMachine>,
    /// The watch hub thread.
    pub(crate) watches: WatchThread,
    reader: KvReader,
    caller: Caller,
    observations: Observations,
    storage_id: u64,
    calls: BTreeMap<CallId, Call>,
    next_call: u64,
    /// The outcomes of requests that the driver did not run: local reads and rejected requests.
    immediate_outcomes: Vec<(OpId, Outcome)>,
    compactor: Option<Compactor>,
    leases: LeaseKeeper,
    /// The timeout of the command that renews a lease with a long TTL.
    lease_timeout: Duration,
    is_ready: bool,
}

/// A request in flight.
#[derive(Debug)]
enum Call {
    Write(OpId),
    Read(OpId, RangeRequest),
    /// The read of the log that confirms a lease renewal.
    Renew(OpId, LeaseId, LeaseCall),
    /// The command that renews a lease with a long TTL, and when it was proposed. Other leases are
    /// renewed without the log.
    RenewByLog(OpId, Lease, LeaseCall, Time),
    Admin {
        request: AdminRequest,
        request_term: Term,
    },
}

/// The output of a process.
#[derive(Debug, Default)]
pub struct Output {
    /// Frames to send, with their receivers.
    pub frames: Vec<(NodeId, Frame)>,
    /// The peers whose processes the transport must probe.
    pub probes: Vec<NodeId>,
    /// Responses to clients.
    pub outcomes: Vec<(OpId, Outcome)>,
    /// Responses to operators.
    pub admin: Vec<AdminResponse>,
    /// Retryable disk errors.
    pub failures: Vec<String>,
    /// The number of fetches that completed too late and were ignored by the core.
    pub stale_fetches: u64,
    /// Why the node must stop permanently, if it must.
    pub stop: Option<StopReason>,
}

impl Process {
    /// Starts a process on a node's disks.
    pub fn boot(config: &ProcessConfig, disks: &mut Disks, now: Time) -> BootOutcome {
        let observations = Observations::default();
        let mut recovered_log = None;
        let process = open(config, disks, now, &observations, &mut recovered_log);
        BootOutcome { recovered_log, observations: observations.take(), process }
    }

    /// The random id of the node's data directory.
    pub fn storage_id(&self) -> u64 {
        self.storage_id
    }

    /// Submits a client request. The response arrives by `deadline`.
    pub fn submit(&mut self, op: OpId, request: &Request, now: Time, deadline: Time) {
        let (call, body, rejected) = match request {
            Request::Write(operation) => {
                let payload = codec::encode_as(&self.caller, operation);
                let body = RequestBody::Write { format: codec::FORMAT, payload };
                (Call::Write(op), body, Outcome::NotWritten)
            }
            Request::WriteAs(caller, operation) => {
                // As on a real node, a write is proposed only if it is authorized now.
                if let rejected @ Outcome::Checked(_, Err(_)) =
                    self.check(caller, &needs(operation))
                {
                    self.immediate_outcomes.push((op, rejected));
                    return;
                }
                let payload = codec::encode_as(caller, operation);
                let body = RequestBody::Write { format: codec::FORMAT, payload };
                (Call::Write(op), body, Outcome::NotWritten)
            }
            Request::ReadAs(caller, range) => {
                let outcome =
                    self.check(caller, &[RequiredPermission::Keys(Access::Read, range.clone())]);
                self.immediate_outcomes.push((op, outcome));
                return;
            }
            Request::Read(range) => {
                (Call::Read(op, range.clone()), RequestBody::Read, Outcome::NotRead)
            }
            Request::LocalRead(range) => {
                self.immediate_outcomes.push((op, self.read(range)));
                return;
            }
            Request::RenewLease(lease) => {
                let rejected = Outcome::Lease(LeaseOutcome::NotRenewed);
                let Some(call) = self.leases.arrive(now, self.leading_term(), [*lease]) else {
                    self.immediate_outcomes.push((op, rejected));
                    return;
                };

                #[cfg(feature = "planted-bugs")]
                if balsa_raft_core::is_planted(balsa_kv_statemachine::Bug::RenewsUnconfirmed.name())
                {
                    let known = call.known;
                    let mut call = call;
                    self.leases.read_log(&self.view(), &mut call, known, &[]);
                    let outcome = self.renew(now, op, *lease, call);
                    self.immediate_outcomes.extend(outcome.map(|outcome| (op, outcome)));
                    return;
                }

                (
                    Call::Renew(op, *lease, call),
                    RequestBody::ReadLog { after: call.known },
                    rejected,
                )
            }
        };

        if !self.call(call, body, deadline) {
            self.immediate_outcomes.push((op, rejected));
        }
    }

    /// Submits an operator request. Returns `false` if it is rejected.
    pub fn submit_admin(&mut self, request: AdminRequest, deadline: Time) -> bool {
        let body = match request.clone() {
            AdminRequest::Change(change) => RequestBody::ChangeMembership(change),
            AdminRequest::Transfer(to) => RequestBody::TransferLeadership(to),
        };
        let request_term = self.status().hard_state.term;
        self.call(Call::Admin { request, request_term }, body, deadline)
    }

    fn call(&mut self, call: Call, body: RequestBody, deadline: Time) -> bool {
        self.next_call += 1;
        let id = CallId(self.next_call);
        let is_accepted = self.driver.submit(id, deadline, body).is_ok();
        if is_accepted {
            self.calls.insert(id, call);
        }
        is_accepted
    }

    /// The current term, if this node is the leader.
    fn leading_term(&self) -> Option<Term> {
        let status = self.status();
        (status.role == RoleName::Leader).then_some(status.hard_state.term)
    }

    /// Renews a lease after the log was read. Returns `None` if the renewal must go through the
    /// log.
    fn renew(&mut self, now: Time, op: OpId, lease: LeaseId, call: LeaseCall) -> Option<Outcome> {
        let view = self.view();
        let term = self.leading_term();
        Some(Outcome::Lease(match self.leases.renew(now, &view, term, call, lease) {
            Ok(LeaseResponse::Remaining { lease, .. }) => renewed(&lease),
            Ok(LeaseResponse::NotFound) => LeaseOutcome::NotFound,
            Ok(LeaseResponse::Propose(lease)) => {
                let id = lease.id;
                let granted_at = lease.granted_at;
                let payload = codec::encode_as(
                    &self.caller,
                    &Operation::RenewLease { lease: id, granted_at },
                );

                let body = RequestBody::Commit { format: codec::FORMAT, payloads: vec![payload] };
                let deadline = now.after(self.lease_timeout);
                if self.call(Call::RenewByLog(op, lease, call, now), body, deadline) {
                    return None;
                }
                LeaseOutcome::NotRenewed
            }
            Ok(LeaseResponse::Retry) | Err(_) => LeaseOutcome::NotRenewed,
        }))
    }

    /// Runs the background jobs (compaction and leases). Returns the operations
    /// that they propose.
    pub fn run_background(&mut self, now: Time) -> Vec<Operation> {
        let view = self.view();
        let status = self.status();
        let is_leader = status.role == RoleName::Leader;
        let compactor = self.compactor.as_mut();
        let compaction = compactor.and_then(|job| job.run(now, &view, is_leader));
        let compaction = compaction.map(Operation::Compact);

        // After a disk error, the next run retries.
        let leases = self.leases.run(now, &view, self.leading_term()).unwrap_or_default();
        compaction.into_iter().chain(leases).collect()
    }

    /// Runs a worker.
    ///
    /// # Errors
    ///
    /// If a write failed, in which case the process must exit.
    pub fn run(&mut self, worker: Worker, now: Time) -> Result<(), String> {
        self.driver.run(worker, now).map_err(|fatal| fatal.to_string())
    }

    /// Starts a worker run that takes simulated time. The other workers see its results after
    /// [`Driver::end`].
    ///
    /// # Errors
    ///
    /// See [`Process::run`].
    pub fn begin(&mut self, worker: Worker, now: Time) -> Result<(), String> {
        self.driver.begin(worker, now).map_err(|fatal| fatal.to_string())
    }

    /// Whether the log begins with a snapshot that has not yet replaced the state.
    pub fn is_installing(&self) -> bool {
        let Status { applied, base, .. } = self.status();
        applied < base.index
    }

    /// Lets the log store and the state machine do their idle work. Call this when there is nothing
    /// else to do.
    ///
    /// # Errors
    ///
    /// See [`Process::run`].
    pub fn idle(&mut self) -> Result<(), String> {
        self.driver.idle().map_err(|fatal| fatal.to_string())
    }

    /// Whether any output is pending.
    pub fn has_output(&self) -> bool {
        self.driver.has_outgoing() || !self.immediate_outcomes.is_empty()
    }

    /// Takes the pending output.
    pub fn take_output(&mut self, now: Time) -> Output {
        let outgoing = self.driver.take_outgoing();
        let mut output = Output {
            frames: outgoing.frames,
            probes: outgoing.probes,
            stop: outgoing.stop,
            outcomes: std::mem::take(&mut self.immediate_outcomes),
            ..Output::default()
        };

        #[cfg(feature = "planted-bugs")]
        if balsa_raft_core::is_planted(crate::mutation::NodeBug::ReadyAfterReplay.name())
            && self.status().applied >= self.status().commit
        {
            self.set_ready();
        }

        for Response { call, result } in outgoing.responses {
            if matches!(result, Ok(Completion::Readable(_))) {
                self.set_ready();
            }
            match self.calls.remove(&call) {
                Some(Call::Write(op)) => output.outcomes.push((op, write_outcome(result))),
                Some(Call::Read(op, range)) => {
                    let outcome = result.map_or(Outcome::NotRead, |_| self.read(&range));
                    output.outcomes.push((op, outcome));
                }
                Some(Call::Renew(op, lease, mut call)) => {
                    if let Ok(Completion::Log(tail)) = result {
                        self.leases.read_log(
                            &self.view(),
                            &mut call,
                            tail.read_index,
                            &tail.entries,
                        );
                    }
                    output.outcomes.extend(self.renew(now, op, lease, call).map(|it| (op, it)));
                }
                Some(Call::RenewByLog(op, lease, call, proposed_at)) => {
                    if matches!(result, Ok(Completion::Committed(at)) if at.term == call.term) {
                        self.leases.logged(call.term, &lease, proposed_at);
                    }
                    output.outcomes.extend(self.renew(now, op, lease.id, call).map(|it| (op, it)));
                }
                Some(Call::Admin { request, request_term }) => {
                    output.admin.push(AdminResponse { request, request_term, result });
                }
                None => {}
            }
        }

        for notice in outgoing.notices {
            match notice {
                Notice::SnapshotFailed(error) => {
                    output.failures.push(format!("take a snapshot: {error}"))
                }
                Notice::Failed { what, error } => output.failures.push(format!("{what}: {error}")),
                // A stale notice without a sender refers to fetched entries.
                Notice::Ignored { from: None, reason: IgnoreReason::Stale } => {
                    output.stale_fetches += 1
                }
                _ => {}
            }
        }

        output
    }

    /// As on a real node, the first read index that is applied makes the process ready. Requests are
    /// served before that too, as an embedded client's are.
    fn set_ready(&mut self) {
        if !self.is_ready {
            self.is_ready = true;
            self.observations.add(Observation::Ready(self.view().applied().index));
        }
    }

    fn check(&self, caller: &Caller, needs: &[RequiredPermission]) -> Outcome {
        let view = self.view();
        match view.authorize(caller, needs) {
            Ok(()) => Outcome::Checked(view.applied().index, Ok(())),
            Err(ReadError::Request(error)) => Outcome::Checked(view.applied().index, Err(error)),
            Err(_) => Outcome::NotRead,
        }
    }

    fn read(&self, range: &RangeRequest) -> Outcome {
        match self.view().range(range) {
            Ok(found) => Outcome::Read(Ok(found)),
            Err(ReadError::Request(error)) => Outcome::Read(Err(error)),
            Err(_) => Outcome::NotRead,
        }
    }

    /// Takes the observations made since the last call.
    pub fn take_observations(&self) -> Vec<Observation> {
        self.observations.take()
    }

    /// The current state of the store.
    pub fn view(&self) -> KvView {
        self.reader.view()
    }

    /// The status of the Raft core.
    pub fn status(&self) -> Status {
        self.driver.status()
    }
}

fn open(
    config: &ProcessConfig,
    disks: &mut Disks,
    now: Time,
    observations: &Observations,
    recovered_log: &mut Option<RecoveredLog>,
) -> Result<Process, OpenError> {
    let log = disks.open_log(&config.bootstrap)?;
    *recovered_log = Some(log.recovered().clone());
    let storage_id = log.storage_id();
    let snapshots: Arc<dyn SnapshotStore> = Arc::new(disks.open_snapshots()?);
    let durable = DurableIndex::default();
    let mut machine = disks.open_machine(&config.bootstrap)?;
    machine.set_commit_bytes(config.commit_bytes);

    // Simulated responses are all small. One node defers them anyway, so that both ways are checked.
    if config.driver.raft.id.0 == 2 {
        machine.set_read_bytes(0);
    }

    let machine = ObservedMachine::new(machine, observations.clone(), durable.clone())?;
    let reader = machine.reader();
    let log = ObservedLog::new(Box::new(log), observations.clone(), durable, snapshots.clone());
    let mut driver_config = config.driver.clone();
    driver_config.storage_id = Some(storage_id);

    let stores = Stores { log: Box::new(log), machine, snapshots };
    let (driver, _) = Driver::open(&driver_config, stores, now)?;
    let leases = LeaseKeeper::new(config.lease_timing);
    let limits = config.watch_limits.unwrap_or_default();
    reader.watch_hub().configure(limits);

    Ok(Process {
        driver,
        watches: WatchThread::new(reader.clone()),
        reader,
        caller: config.caller.clone(),
        observations: observations.clone(),
        storage_id,
        calls: BTreeMap::new(),
        next_call: 0,
        immediate_outcomes: Vec::new(),
        compactor: config.auto_compaction.map(Compactor::new),
        leases,
        lease_timeout: config.lease_timing.election_timeout,
        is_ready: false,
    })
}

fn renewed(lease: &Lease) -> LeaseOutcome {
    let Lease { id, granted_at, ttl_seconds, .. } = *lease;
    LeaseOutcome::Renewed { lease: id, granted_at, ttl_seconds }
}

/// Converts the result of a write to the outcome for its client.
fn write_outcome(result: Result<Completion<Reply>, RequestError>) -> Outcome {
    match result {
        Ok(Completion::Written { position, reply }) => Outcome::Written(position, reply.outcome),
        Ok(_) => Outcome::Unknown,
        Err(RequestError::NotDone(_)) => Outcome::NotWritten,
        Err(RequestError::Unknown(_)) => Outcome::Unknown,
    }
}

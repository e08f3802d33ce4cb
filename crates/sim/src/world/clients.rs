//! The simulated clients. Each sends a request to a random node from time to time, even if its last
//! one has no answer yet. So faults do not lower the load.
//!
//! The background jobs of the nodes are here too, since what they propose is sent like a request.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::Hash;
use std::time::Duration;

use kv_statemachine::{Alarm, AlarmAction, AlarmRequest, AlarmSource, KvError, Operation};
use raft_core::{Membership, NodeId, RoleName, Time};

use super::{Phase, World, WorldEvent};
use crate::checks::Fact;
use crate::counts::Counter;
use crate::report::Failure;
use crate::rng::Rng;
use crate::workload::{Generator, Mix, OpId, Outcome, Request, tag_of};

/// Clients continue for this long after chaos, the time of the faults, has ended.
const REQUESTS_AFTER_CHAOS: Duration = Duration::from_secs(2);

/// The longest time until a client retries a rejected request, in microseconds. It retries half of
/// them.
const RETRY_US: u64 = 50_000;

/// A request without an answer this long after its deadline is a failure. Slow disks and
/// installations of snapshots delay an answer by less.
const ANSWER_GRACE: Duration = Duration::from_secs(10);

/// All clients.
#[derive(Debug)]
pub(super) struct Clients {
    /// By client number.
    clients: Vec<Client>,
    /// The requests that have no answer yet.
    pending: BTreeMap<OpId, Pending>,
    /// The number of requests so far.
    sent: u64,
}

/// One client. Its requests do not depend on the other clients.
#[derive(Debug)]
struct Client {
    rng: Rng,
    generator: Generator,
}

#[derive(Debug)]
struct Pending {
    client: u64,
    node: NodeId,
    request: Request,
    since: Time,
}

impl Clients {
    pub(super) fn new(rng: &Rng, number: u64, mix: Mix) -> Clients {
        let client = |number| {
            let rng = rng.fork_number(number);
            Client { generator: Generator::new(rng.fork("requests"), mix, number), rng }
        };
        let clients = (0..number).map(client).collect();
        Clients { clients, pending: BTreeMap::new(), sent: 0 }
    }

    /// Whether a request waits for an answer of a node that `is_selected` accepts.
    pub(super) fn any_waits_for(&self, is_selected: impl Fn(NodeId) -> bool) -> bool {
        self.pending.values().any(|pending| is_selected(pending.node))
    }
}

impl World {
    /// A client sends its next request to a random node.
    pub(super) fn send_client_request(&mut self, client: u64) -> Result<(), Failure> {
        let continues = match self.phase {
            Phase::Chaos => true,
            Phase::Recovering { since, .. } => {
                self.now.since(since) < REQUESTS_AFTER_CHAOS || self.is_catching_up()
            }
            Phase::Done => false,
        };
        if !continues {
            return Ok(());
        }
        self.check_deadlines()?;
        let running: Vec<NodeId> = self.running();
        let revision = self.checks.known().seen_revision.max(1);
        let position = usize::try_from(client).unwrap_or(usize::MAX);
        let Some(Client { rng, generator }) = self.clients.clients.get_mut(position) else {
            return Ok(());
        };
        let pause_us = rng.between(1, self.setup.think_us);
        self.queue.push(Time(self.now.0 + pause_us), WorldEvent::ClientRequest { client });
        let request = generator.next(revision);
        match rng.pick(&running) {
            Some(&node) => self.send_request(client, node, request),
            None => Ok(()),
        }
    }

    /// Sends a request to a node.
    pub(super) fn send_request(
        &mut self,
        client: u64,
        node: NodeId,
        request: Request,
    ) -> Result<(), Failure> {
        self.clients.sent += 1;
        let op = OpId(self.clients.sent);
        let tag = match &request {
            Request::Write(operation) => tag_of(operation),
            _ => None,
        };
        self.observe(&Fact::Invoked { op, tag })?;
        self.counts.add(Counter::Operation);
        self.trace_request(node, "request", &TracedRequest { op, client, what: &request });
        let (now, timeout_us) = (self.now, self.setup.request_timeout_us);
        if let Some(target) = self.nodes.get_mut(&node)
            && let Some(process) = &mut target.process
        {
            let clock_time = target.clock.shows(now);
            process.submit(op, &request, clock_time, Time(clock_time.0 + timeout_us));
            self.clients.pending.insert(op, Pending { client, node, request, since: now });
        }
        self.handle_output(node)
    }

    /// Handles the answer to a request.
    pub(super) fn complete_request(&mut self, op: OpId, outcome: Outcome) -> Result<(), Failure> {
        let Some(Pending { client, node, request, since }) = self.clients.pending.remove(&op)
        else {
            return Ok(());
        };
        self.trace_request(node, "answer", &TracedRequest { op, client, what: &outcome });
        self.observe(&Fact::Completed { op, request: &request, outcome: &outcome })?;
        self.note_lease_answer(since, &outcome)?;
        self.count_outcome(node, &request, &outcome);
        self.note_final_answer(client, node, &outcome);
        if matches!(outcome, Outcome::NotWritten | Outcome::NotRead) {
            self.schedule_retry(client, &request);
        }
        Ok(())
    }

    /// A request was rejected. The client may retry it as a new request.
    fn schedule_retry(&mut self, client: u64, request: &Request) {
        let position = usize::try_from(client).unwrap_or(usize::MAX);
        let Some(Client { rng, generator }) = self.clients.clients.get_mut(position) else {
            return;
        };
        if rng.one_in(2)
            && let Some(request) = generator.retry(request)
        {
            let at = Time(self.now.0 + rng.between(1, RETRY_US));
            self.queue.push(at, WorldEvent::ClientRetry { client, request: Box::new(request) });
        }
    }

    /// Retries a request at a random node.
    pub(super) fn retry_client_request(
        &mut self,
        client: u64,
        request: Request,
    ) -> Result<(), Failure> {
        let running = self.running();
        match self.delays.pick(&running) {
            Some(&node) if self.phase == Phase::Chaos => {
                self.counts.add(Counter::Retried);
                self.send_request(client, node, request)
            }
            _ => Ok(()),
        }
    }

    /// Fails the run if the oldest request is past its deadline. All requests of a run have the
    /// same timeout.
    fn check_deadlines(&self) -> Result<(), Failure> {
        let Some((op, pending)) = self.clients.pending.first_key_value() else { return Ok(()) };
        let Some(node) = self.nodes.get(&pending.node) else { return Ok(()) };
        // Allow for clocks that lose time, and for pauses of the process or the state machine.
        let timeout = Duration::from_micros(self.setup.request_timeout_us) * 11 / 10 + ANSWER_GRACE;
        let since = pending.since.max(node.paused_until).max(node.hangs_until);
        if self.now.since(since) <= timeout {
            return Ok(());
        }
        let missing = format!("an answer to {op} ({}) from {}", pending.request, pending.node);
        Err(Failure::Stuck { missing })
    }

    /// Ends all requests at a node without an answer, because its process has ended.
    pub(super) fn fail_pending(&mut self, node: NodeId) -> Result<(), Failure> {
        let pending = self.clients.pending.iter().filter(|(_, pending)| pending.node == node);
        let failed: Vec<(OpId, Outcome)> =
            pending.map(|(op, pending)| (*op, pending.request.outcome_without_answer())).collect();
        failed.into_iter().try_for_each(|(op, outcome)| self.complete_request(op, outcome))
    }

    fn trace_request<T>(&mut self, node: NodeId, what: &'static str, traced: &TracedRequest<'_, T>)
    where
        T: fmt::Display + Hash,
    {
        self.trace.note_value(self.now, node, what, traced, || traced.to_string());
    }

    fn count_outcome(&mut self, node: NodeId, request: &Request, outcome: &Outcome) {
        let leads = self.nodes.get(&node).is_some_and(|node| {
            node.last_status.as_deref().is_some_and(|status| status.role == RoleName::Leader)
        });
        match outcome {
            Outcome::Written(_, Err(KvError::Auth(_)))
                if matches!(request, Request::WriteAs(..)) =>
            {
                self.counts.add(Counter::UserRejectedInLog)
            }
            Outcome::Written(..) if matches!(request, Request::WriteAs(..)) => {
                self.counts.add(Counter::UserPermitted)
            }
            Outcome::Checked(_, Ok(())) => self.counts.add(Counter::UserPermitted),
            Outcome::Checked(_, Err(_)) => self.counts.add(Counter::UserRejected),
            Outcome::Written(_, Err(KvError::NoSpace)) => self.counts.add(Counter::WriteNoSpace),
            Outcome::Written(_, Err(_)) => self.counts.add(Counter::WriteDeclined),
            Outcome::Written(_, Ok(_)) => {
                self.counts.add(Counter::WriteAcknowledged);
                self.counts.add_many(Counter::WriteForwarded, u64::from(!leads));
            }
            Outcome::NotWritten => self.counts.add(Counter::WriteRejected),
            Outcome::Unknown => self.counts.add(Counter::WriteUnknown),
            Outcome::Read(Err(_)) => self.counts.add(Counter::ReadDeclined),
            Outcome::Read(_) if matches!(request, Request::LocalRead(_)) => {
                self.counts.add(Counter::ReadSerializable);
            }
            Outcome::Read(_) if leads => self.counts.add(Counter::ReadOnLeader),
            Outcome::Read(_) => self.counts.add(Counter::ReadOnFollower),
            Outcome::NotRead => self.counts.add(Counter::ReadFailed),
            Outcome::Lease(_) => {}
        }
    }

    /// The nodes whose processes run, except those on wiped disks.
    pub(super) fn running(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|(_, node)| node.is_up_unwiped()).map(|(id, _)| *id).collect()
    }
}

/// A request or an answer, for the trace.
#[derive(Hash)]
struct TracedRequest<'a, T> {
    op: OpId,
    client: u64,
    what: &'a T,
}

impl<T: fmt::Display> fmt::Display for TracedRequest<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, client {}: {}", self.op, self.client, self.what)
    }
}

// The background jobs of the nodes, and disks that are nearly full. At the end of a run the
// operator clears the alarms that no member clears.

/// The client number of the nodes' background jobs.
const BACKGROUND_CLIENT: u64 = 998;
/// The client number of the operator at the end of a run.
const OPERATOR_CLIENT: u64 = 997;
/// The longest time between two runs of the jobs, in microseconds.
const BACKGROUND_US: u64 = 400_000;

impl World {
    /// Limits the free space of a disk to some bytes, for some microseconds.
    pub(super) fn fill_disk(
        &mut self,
        id: NodeId,
        bytes: u64,
        duration_us: u64,
    ) -> Result<(), Failure> {
        let until = Time(self.now.0 + duration_us);
        let Some(node) = self.nodes.get_mut(&id).filter(|node| !node.disks.has_space_limit())
        else {
            return Ok(());
        };
        node.disks.fill(bytes);
        node.full_until = until;
        self.counts.add(Counter::DiskFull);
        self.run_background(id)
    }

    /// Runs a node's background jobs and schedules the next time, unless the process has ended.
    pub(super) fn background(&mut self, id: NodeId, process_run: u64) -> Result<(), Failure> {
        let Some(node) =
            self.nodes.get(&id).filter(|node| node.process_run == process_run && node.is_up())
        else {
            return Ok(());
        };
        if node.paused_until > self.now {
            self.queue.push(node.paused_until, WorldEvent::Background { node: id, process_run });
            return Ok(());
        }
        let at = Time(self.now.0 + self.delays.between(50_000, BACKGROUND_US));
        self.queue.push(at, WorldEvent::Background { node: id, process_run });
        self.end_space_limit(id);
        self.notify_watches(id);
        self.run_background(id)
    }

    /// Ends the limit on a disk's space if its time is over.
    pub(super) fn end_space_limit(&mut self, id: NodeId) {
        let now = self.now;
        if let Some(node) = self.nodes.get_mut(&id)
            && node.full_until <= now
            && node.disks.has_space_limit()
        {
            node.disks.end_space_limit();
        }
    }

    /// Runs a node's background jobs and submits the operations that they propose.
    fn run_background(&mut self, id: NodeId) -> Result<(), Failure> {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up_unwiped()) else {
            return Ok(());
        };
        let (now, free_bytes) = (node.clock.shows(self.now), node.disks.free_bytes());
        let Some(process) = &mut node.process else { return Ok(()) };
        for operation in process.run_background(now, free_bytes) {
            if matches!(operation, Operation::LeaseTime(_)) {
                self.propose_lease_time(BACKGROUND_CLIENT, id, operation);
                continue;
            }
            self.counts.add(match operation {
                Operation::Alarm(AlarmRequest { action: AlarmAction::Raise, .. }) => {
                    Counter::AlarmRaised
                }
                Operation::Alarm(_) => Counter::AlarmCleared,
                _ => Counter::AutoCompaction,
            });
            self.send_request(BACKGROUND_CLIENT, id, Request::Write(operation))?;
        }
        Ok(())
    }

    /// Asks the leader to clear the alarms that no member clears: those that operators raised, and
    /// those of members that cannot reach the leader.
    pub(super) fn clear_alarms(
        &mut self,
        leader: NodeId,
        membership: &Membership,
    ) -> Result<(), Failure> {
        let reachable = self.healed_members_reaching(leader, membership);
        let alarms = self.alarms_at(leader);
        for (alarm, source) in alarms {
            let clears_itself = source == AlarmSource::Member && reachable.contains(&alarm.member);
            if !clears_itself && !self.is_left_full(alarm.member) {
                let (action, source) = (AlarmAction::Clear, AlarmSource::Operator);
                let request = AlarmRequest { action, alarm, source };
                let write = Request::Write(Operation::Alarm(request));
                self.send_request(OPERATOR_CLIENT, leader, write)?;
            }
        }
        Ok(())
    }

    /// The alarms that are still raised and should not be at the end.
    pub(super) fn remaining_alarms(&self, leader: NodeId) -> Vec<Alarm> {
        let alarms = self.alarms_at(leader).into_iter().map(|(alarm, _)| alarm);
        alarms.filter(|alarm| !self.is_left_full(alarm.member)).collect()
    }

    /// Whether puts are rejected permanently because a disk stays full.
    pub(super) fn has_no_space(&self, leader: NodeId) -> bool {
        self.alarms_at(leader).iter().any(|(alarm, _)| self.is_left_full(alarm.member))
    }

    /// The alarms that are raised, as a node knows them.
    fn alarms_at(&self, id: NodeId) -> Vec<(Alarm, AlarmSource)> {
        let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        process.map_or_else(Vec::new, |process| process.view().alarms().iter().collect())
    }

    fn is_left_full(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.full_until == Time::NEVER)
    }
}

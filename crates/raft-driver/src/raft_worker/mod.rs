//! The Raft worker: runs the protocol.
//!
//! The protocol is [`balsa_raft_core::Raft`], "the core". Each step passes the core an event, and this
//! worker routes the resulting effects to other workers, peers and clients. Each request has a
//! [`Ticket`], which the core returns with the response.
//!
//! A run handles all input in this order: completions from other workers, messages from peers,
//! client requests, and finally timers. Timers come last because of process pauses. After a pause
//! the election timer has expired, but a queued heartbeat may show that the leader is still alive
//! (docs/rules.md, rule 14). The worker does no I/O and never blocks.
//!
//! # Writes
//!
//! A leader proposes a client's write. The core returns the entry's position in the log, and the
//! apply worker responds to the client once that entry is applied.
//!
//! A follower forwards the write to the leader; see `forwarding.rs`.
//!
//! # Without the state machine
//!
//! This worker responds to [`RequestBody::ReadLog`] and [`RequestBody::Commit`] itself, so they
//! work while the apply worker is stalled.

mod forwarding;
mod pending;
mod storage_ids;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{
    Body, Effect, Effects, Event, IgnoreReason, Incarnation, Index, LogId, Membership, Message,
    NodeId, Proposal, Raft, Rejection, Reply, RoleName, Round, Status, StopReason, Term, Ticket,
    Time, planted,
};
use balsa_raft_net::{Frame, FrameBody, HandshakeError, TermLeader, TransportEvent};
use balsa_raft_storage::Validator;

use self::forwarding::{ReceivedForwards, respond_to_peer};
use self::pending::{PendingRequest, PendingRequests};
use self::storage_ids::StorageIds;
use crate::config::DriverConfig;
use crate::queues::{ApplyItem, FetchItem, Notice, Output, RaftInbox, WaitTarget};
use crate::request::{
    Completion, IndeterminateReason, LogTail, MAX_COMMAND_BYTES, RejectReason, Request,
    RequestBody, RequestError, Response, Timeout, Waiter,
};
use crate::term_leaders::TermLeaders;

/// Owns the core, and the requests that wait for it.
pub struct RaftWorker {
    raft: Raft,
    /// A buffer reused by all steps.
    effects: Effects,
    /// This node's id and incarnation.
    own: (NodeId, Incarnation),
    election_timeout: Duration,
    validator: Arc<dyn Validator>,
    role: RoleName,
    /// The leader of the current term, if known.
    leader: Option<NodeId>,
    term: Term,
    membership: Membership,
    /// The last entry that the apply worker has reported as applied.
    applied: Index,
    requests: PendingRequests,
    /// The [`PendingRequest::Commit`] requests whose entries are appended and wait to be committed,
    /// in log order.
    committing: VecDeque<(LogId, Ticket)>,
    forwards: ReceivedForwards,
    storage_ids: StorageIds,
    /// `None` if this node does not compare its history with that of its peers.
    term_leaders: Option<TermLeaders>,
    /// The newest heartbeat round that was sent, and its term.
    newest_round: (Term, Round),
    /// The node must stop. The core gets no more requests.
    is_stopping: bool,
    /// When the core's next timer is due. Cached, since it is read far more often than it changes.
    core_wakeup: Time,
}

impl RaftWorker {
    /// A worker for a freshly restored core. `validator` checks whether the state machine can decode
    /// a command.
    pub fn new(raft: Raft, config: &DriverConfig, validator: Arc<dyn Validator>) -> RaftWorker {
        let DriverConfig { raft: config, storage_id, term_leaders, .. } = config;
        let Status { role, leader, hard_state, membership, applied, .. } = raft.status();
        let core_wakeup = raft.next_wakeup();
        let mut storage_ids = StorageIds::default();
        if let Some(id) = *storage_id {
            storage_ids.learn(config.id, id, &membership);
        }

        RaftWorker {
            raft,
            effects: Effects::new(),
            own: (config.id, config.incarnation),
            election_timeout: config.election_timeout,
            validator,
            role,
            leader,
            term: hard_state.term,
            membership,
            applied,
            requests: PendingRequests::default(),
            committing: VecDeque::new(),
            forwards: ReceivedForwards::default(),
            storage_ids,
            term_leaders: term_leaders.as_deref().map(TermLeaders::new),
            newest_round: (hard_state.term, Round::default()),
            is_stopping: false,
            core_wakeup,
        }
    }

    /// Whether a run would do something now.
    pub fn has_work(&self, inbox: &RaftInbox, now: Time) -> bool {
        !inbox.is_empty() || self.next_wakeup() <= now
    }

    /// When the next timer is due.
    pub fn next_wakeup(&self) -> Time {
        self.core_wakeup.min(self.requests.next_deadline())
    }

    /// A copy of the core's status.
    pub fn status(&self) -> Status {
        self.raft.status()
    }

    /// The core, for reading a part of its state.
    pub fn core(&self) -> &Raft {
        &self.raft
    }

    /// See [`Raft::term_at`].
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.raft.term_at(index)
    }

    /// Updates a copy that [`RaftWorker::status`] returned. Returns whether anything changed.
    pub fn refresh(&self, status: &mut Status) -> bool {
        self.raft.refresh(status)
    }

    /// Handles all input, and the timers that are due.
    ///
    /// # Panics
    ///
    /// If another worker violates the core's contract; see [`Raft::step`].
    pub fn run<R>(&mut self, now: Time, inbox: &mut RaftInbox, out: &mut Output<R>) {
        inbox.responded.drain(..).for_each(|ticket| self.requests.remove_deadline(ticket));

        while let Some(event) = inbox.completions.pop_front() {
            match event {
                Event::Applied(index) => self.applied = self.applied.max(index),
                Event::NoSpaceForReplicas => {
                    let replicas = self.membership.read_replicas.iter().copied();
                    out.fetch.extend(replicas.map(FetchItem::AbortIfOutdated));
                }
                _ => {}
            }
            self.step(now, event, out);
        }

        let mut forwarded = Vec::new();
        while let Some(event) = inbox.peers.pop_front() {
            self.on_transport(now, event, &mut forwarded, out);
        }

        let proposals = self.check_forwarded(now, forwarded, out);
        self.handle_requests(now, inbox, proposals, out);
        self.expire(now, out);
        self.record_storage_ids(now, out);

        self.core_wakeup = self.raft.next_wakeup();
        if self.core_wakeup <= now {
            self.step(now, Event::Wakeup, out);
            self.core_wakeup = self.raft.next_wakeup();
        }

        self.respond_to_committed(out);
    }

    /// Fails all clients that wait at this worker, because the node is stopping. The apply worker
    /// fails the clients that wait there.
    pub fn abandon<R>(&mut self, inbox: &mut RaftInbox, out: &mut Output<R>) {
        let stopping = RequestError::Rejected(RejectReason::Stopping);
        for Request { call, .. } in inbox.requests.drain(..) {
            out.outgoing.responses.push(Response { call, result: Err(stopping) });
        }

        for request in self.requests.take_all() {
            let (waiter, error) = match request {
                PendingRequest::Read(waiter) | PendingRequest::ReadLog(waiter, _) => {
                    (waiter, stopping)
                }
                PendingRequest::Entry(waiter)
                | PendingRequest::Commit(waiter)
                | PendingRequest::Transfer(waiter) => {
                    (waiter, RequestError::Unknown(IndeterminateReason::Stopping))
                }
                PendingRequest::Forwarded(..) | PendingRequest::StorageIds => continue,
            };
            out.outgoing.responses.push(waiter.respond(Err(error)));
        }
    }

    fn on_transport<R>(
        &mut self,
        now: Time,
        event: TransportEvent,
        forwarded: &mut Vec<(Term, Proposal)>,
        out: &mut Output<R>,
    ) {
        match event {
            TransportEvent::Frame { from, incarnation, frame } => match frame.body {
                FrameBody::Raft(message) if message.from == from => {
                    if self.shares_history(incarnation, &message, &frame.leaders, out) {
                        self.step(now, Event::Message { incarnation, message }, out);
                    }
                }
                FrameBody::Raft(_) => ignore(from, IgnoreReason::Misdirected, out),
                FrameBody::Forward { term, request, format, payload } => {
                    if self.forwards.accept(from, incarnation, request) {
                        let ticket = self.requests.next_ticket();
                        self.requests.add(ticket, PendingRequest::Forwarded(from, request));
                        let request = Some(request);
                        forwarded.push((term, Proposal { ticket, format, payload, request }));
                    } else {
                        ignore(from, IgnoreReason::Stale, out);
                    }
                }
                FrameBody::ForwardRejected { request, reason } => {
                    self.on_forward_rejected(from, request, reason, out);
                }
                FrameBody::SnapshotHeader(header) => {
                    out.fetch.push(FetchItem::Header(from, *header));
                }
                FrameBody::SnapshotChunk(chunk) => out.fetch.push(FetchItem::Chunk(from, chunk)),
                FrameBody::SnapshotProgress(progress) => {
                    out.fetch.push(FetchItem::Progress(from, progress));
                }
                // The caller handles health reports itself.
                FrameBody::Health(_) => {}
            },
            TransportEvent::PeerConnected { peer, storage_id, .. } => {
                self.storage_ids.learn(peer, storage_id, &self.membership);
                if let Some(leaders) = &mut self.term_leaders {
                    leaders.on_connected(peer);
                }
            }
            TransportEvent::PeerUnreachable(peer) => {
                out.fetch.push(FetchItem::PeerLost(peer));
                self.step(now, Event::PeerUnreachable(peer), out);
            }
            TransportEvent::PeerGone { peer, incarnation } => {
                planted!(ForgetsForwardsOfGonePeer, self.forwards.last.remove(&peer));
                out.fetch.push(FetchItem::PeerLost(peer));
                self.step(now, Event::PeerGone { peer, incarnation }, out);
            }
            TransportEvent::Rejected { peer, by_peer, error } => {
                // The peer has committed this node's removal, so the removal is final and this node
                // must stop.
                if by_peer && matches!(error, HandshakeError::Removed { .. }) {
                    self.is_stopping = true;
                    out.outgoing.stop = Some(StopReason::Removed);
                }
                out.outgoing.notices.push(Notice::PeerRejected { peer, by_peer, error });
            }
        }
    }

    /// Compares the leaders that the sender of a message knows of with those that this node knows
    /// of, and returns whether the core may see the message. `process` is the sender's process.
    fn shares_history<R>(
        &mut self,
        process: Incarnation,
        message: &Message,
        attached: &[TermLeader],
        out: &mut Output<R>,
    ) -> bool {
        let Some(leaders) = &mut self.term_leaders else { return true };
        // The sender's later messages have no ids, and would pass.
        if self.is_stopping {
            return false;
        }

        leaders.on_message(message);

        // The only voter is a quorum by itself, so it would never give way. The core has a rule of
        // its own for this case.
        if self.membership.voters.iter().eq([&self.own.0]) && !self.membership.is_joint() {
            return true;
        }

        let Message { from, term, .. } = *message;
        let is_from_leader = matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. });
        let sender = is_from_leader.then_some(TermLeader { term, process });
        let theirs = attached.iter().copied().chain(sender);
        let has_entries = |term| self.raft.may_have_entries_of(term);
        if let Some(term) = leaders.find_conflict(theirs.clone(), has_entries) {
            out.outgoing.notices.push(Notice::RanApart { peer: from, term });
            // The side that has a leader has a quorum, and goes on.
            if is_from_leader && self.leader.is_none_or(|leader| leader == from) {
                self.is_stopping = true;
                out.outgoing.stop = Some(StopReason::Forked);
            }
            return false;
        }

        if is_from_leader && term >= self.term && leaders.learn(theirs) {
            out.outgoing.notices.push(Notice::LeadersLearned(leaders.list()));
        }
        true
    }

    /// Handles all queued requests. Local and forwarded commands are proposed as one batch, so that
    /// they share one log write and one fsync. The reads are passed to the core as one batch too.
    fn handle_requests<R>(
        &mut self,
        now: Time,
        inbox: &mut RaftInbox,
        mut proposals: Vec<Proposal>,
        out: &mut Output<R>,
    ) {
        let mut reads = Vec::new();
        while let Some(Request { call, deadline, body }) = inbox.requests.pop_front() {
            let ticket = self.requests.next_ticket();
            let client = Waiter { ticket, call };
            let rejection = match &body {
                _ if self.is_stopping => Some(RejectReason::Stopping),
                _ if deadline <= now => Some(RejectReason::TimedOut),
                RequestBody::Write { format, .. } | RequestBody::Commit { format, .. }
                    if !self.validator.knows_format(*format) =>
                {
                    Some(RejectReason::Core(Rejection::UnknownFormat))
                }
                RequestBody::Write { payload, .. } if payload.len() > MAX_COMMAND_BYTES => {
                    Some(RejectReason::TooLarge)
                }
                RequestBody::Commit { payloads, .. }
                    if payloads.iter().any(|payload| payload.len() > MAX_COMMAND_BYTES) =>
                {
                    Some(RejectReason::TooLarge)
                }
                _ => None,
            };
            if let Some(why) = rejection {
                out.outgoing.responses.push(client.respond(Err(RequestError::Rejected(why))));
                continue;
            }

            let error = match body {
                RequestBody::Read | RequestBody::ReadLog { .. } => {
                    RequestError::Rejected(RejectReason::TimedOut)
                }
                _ => RequestError::Unknown(IndeterminateReason::TimedOut),
            };
            self.requests.set_deadline(ticket, deadline, Timeout { call, error });
            match body {
                RequestBody::Write { format, payload } => {
                    if self.role == RoleName::Leader {
                        self.requests.add(ticket, PendingRequest::Entry(client));
                        proposals.push(Proposal { ticket, format, payload, request: None });
                    } else {
                        self.forward(client, format, payload, out);
                    }
                }
                RequestBody::Read => {
                    self.requests.add(ticket, PendingRequest::Read(client));
                    reads.push(ticket);
                }
                RequestBody::ReadLog { after } => {
                    self.requests.add(ticket, PendingRequest::ReadLog(client, after));
                    reads.push(ticket);
                }
                RequestBody::Commit { format, payloads } => {
                    // The core accepts a prefix of the batch. If it accepts the last command, it
                    // has accepted them all, so only the last command gets the client's ticket.
                    let last = payloads.len().saturating_sub(1);
                    let proposal = |(number, payload)| {
                        let ticket =
                            if number == last { ticket } else { self.requests.next_ticket() };
                        Proposal { ticket, format, payload, request: None }
                    };
                    let urgent = payloads.into_iter().enumerate().map(proposal).collect();
                    self.requests.add(ticket, PendingRequest::Commit(client));
                    self.step(now, Event::ProposeUrgent(urgent), out);
                }
                RequestBody::ChangeMembership(change) => {
                    // Earlier requests are proposed first.
                    self.propose(now, std::mem::take(&mut proposals), out);
                    self.requests.add(ticket, PendingRequest::Entry(client));
                    self.step(now, Event::ChangeMembership { ticket, change }, out);
                }
                RequestBody::TransferLeadership(to) => {
                    self.propose(now, std::mem::take(&mut proposals), out);
                    self.requests.add(ticket, PendingRequest::Transfer(client));
                    self.step(now, Event::TransferLeadership { ticket, to }, out);
                }
            }
        }

        if !reads.is_empty() {
            self.step(now, Event::Read(reads), out);
        }
        self.propose(now, proposals, out);
    }

    fn propose<R>(&mut self, now: Time, proposals: Vec<Proposal>, out: &mut Output<R>) {
        if !proposals.is_empty() {
            self.step(now, Event::Propose(proposals), out);
        }
    }

    /// Responds to the [`RequestBody::Commit`] requests whose entries are committed.
    ///
    /// If the term has changed, another leader may have replaced the entries. The outcome is then
    /// unknown, and the request times out at its deadline.
    fn respond_to_committed<R>(&mut self, out: &mut Output<R>) {
        while let Some(&(position, ticket)) = self.committing.front() {
            let is_same_term = position.term == self.term;
            if is_same_term && position.index > self.raft.commit_index() {
                return;
            }
            self.committing.pop_front();
            if is_same_term && let Some(PendingRequest::Commit(client)) = self.requests.take(ticket)
            {
                self.requests.remove_deadline(ticket);
                out.outgoing.responses.push(client.respond(Ok(Completion::Committed(position))));
            }
        }
    }

    /// Fails the requests whose deadline has passed.
    fn expire<R>(&mut self, now: Time, out: &mut Output<R>) {
        while let Some((ticket, timeout)) = self.requests.take_expired(now) {
            if self.requests.take(ticket).is_some() {
                out.outgoing
                    .responses
                    .push(Response { call: timeout.call, result: Err(timeout.error) });
            } else {
                out.apply.push(ApplyItem::Expired(ticket));
                out.outgoing.timeouts.push(timeout);
            }
        }
    }

    /// If this node is the leader, proposes a membership change that records the ids of members'
    /// data directories, where they are still missing.
    fn record_storage_ids<R>(&mut self, now: Time, out: &mut Output<R>) {
        if self.role != RoleName::Leader || self.is_stopping {
            return;
        }
        if let Some(change) = self.storage_ids.take_change(now, self.raft.commit_index()) {
            let ticket = self.requests.next_ticket();
            self.requests.add(ticket, PendingRequest::StorageIds);
            self.step(now, Event::ChangeMembership { ticket, change }, out);
        }
    }

    /// Steps the core and handles its effects.
    fn step<R>(&mut self, now: Time, event: Event, out: &mut Output<R>) {
        let mut effects = std::mem::take(&mut self.effects);
        self.raft.step(now, event, &mut effects);
        for effect in effects.drain() {
            self.handle_effect(now, effect, out);
        }
        self.effects = effects;
    }

    /// Routes an effect to its worker, peer or client.
    fn handle_effect<R>(&mut self, now: Time, effect: Effect, out: &mut Output<R>) {
        match effect {
            Effect::Persist(write) => out.writes.push(write),
            Effect::Send(message) => {
                self.notice_round(&message, out);
                let to = message.to;
                let leaders = self.term_leaders.as_ref().map(|known| known.to_attach(&message));
                let leaders = leaders.unwrap_or_default();
                let frame = Frame { leaders, ..Frame::new(FrameBody::Raft(message)) };
                out.outgoing.frames.push((to, frame));
            }
            Effect::Apply(entries) => {
                out.committed = entries.last().map(|entry| entry.index).or(out.committed);
                out.apply.push(ApplyItem::Entries(entries));
            }
            Effect::ApplyAhead(entries) => out.apply.push(ApplyItem::EntriesAhead(entries)),
            Effect::Synced(index) => {
                out.committed = Some(index);
                out.apply.push(ApplyItem::Synced(index));
            }
            Effect::ApplySnapshot(index) => out.apply.push(ApplyItem::InstallSnapshot(index)),
            Effect::Fetch { id, epoch, first, last, max_bytes, for_state } => {
                out.fetch.push(FetchItem::Read { id, epoch, first, last, max_bytes, for_state });
            }
            Effect::SendSnapshot { to, term, id } => {
                out.fetch.push(FetchItem::SendSnapshot { to, term, id });
            }
            Effect::TakeSnapshot => out.apply.push(ApplyItem::TakeSnapshot),
            Effect::NeedsAnotherSnapshot(peer) => {
                out.outgoing.notices.push(Notice::NeedsAnotherSnapshot(peer))
            }
            Effect::DiscardSnapshot { from, id } => {
                out.fetch.push(FetchItem::Discard { from, id });
            }
            Effect::Respond { ticket, reply } => self.on_reply(now, ticket, reply, out),
            Effect::RoleChanged { role, term, leader } => {
                self.role = role;
                self.term = term;
                self.leader = leader;
                out.outgoing.notices.push(Notice::RoleChanged { role, term, leader });
                if let (RoleName::Leader, Some(leaders)) = (role, &mut self.term_leaders) {
                    leaders.learn([TermLeader { term, process: self.own.1 }].into_iter());
                    out.outgoing.notices.push(Notice::LeadersLearned(leaders.list()));
                }
            }
            Effect::SteppedDown { reason, other } => {
                out.outgoing.notices.push(Notice::SteppedDown { reason, other });
            }
            Effect::TransferFailed { to, reason } => {
                out.outgoing.notices.push(Notice::TransferFailed { to, reason });
            }
            Effect::MembershipChanged { index, membership } => {
                self.storage_ids.update_unrecorded(&membership);
                // Do not notify the caller if only `term_starts` has changed. A new leader adds to
                // that list without changing any member.
                self.membership.term_starts.clone_from(&membership.term_starts);
                if self.membership != membership {
                    self.membership = membership.clone();
                    out.outgoing.notices.push(Notice::MembershipChanged { index, membership });
                }
            }
            Effect::Probe(peer) => out.outgoing.probes.push(peer),
            Effect::Ignored { from, reason } => {
                out.outgoing.notices.push(Notice::Ignored { from, reason });
            }
            Effect::Stop(reason) => {
                self.is_stopping = true;
                out.outgoing.stop = Some(reason);
            }
        }
    }

    /// Emits a notice if this message is the first heartbeat of a new round. Repeated heartbeats of
    /// the same round produce no notice.
    fn notice_round<R>(&mut self, message: &Message, out: &mut Output<R>) {
        let Body::Heartbeat { round, .. } = message.body else { return };
        let (term, newest) = self.newest_round;
        let newest = if term == message.term { newest } else { Round::default() };
        if round > newest {
            out.outgoing.notices.push(Notice::RoundBegun(round));
        }
        self.newest_round = (message.term, round.max(newest));
    }

    /// Handles the core's reply to a request. If the request has expired, the client already has
    /// its response.
    fn on_reply<R>(&mut self, now: Time, ticket: Ticket, reply: Reply, out: &mut Output<R>) {
        match self.requests.take(ticket) {
            Some(
                PendingRequest::Entry(client)
                | PendingRequest::Read(client)
                | PendingRequest::Transfer(client),
            ) => {
                self.respond_to_client(client, reply, out);
            }
            Some(PendingRequest::ReadLog(client, after)) => {
                let Reply::ReadAt(read_index) = reply else {
                    return self.respond_to_client(client, reply, out);
                };
                let entries = self.raft.committed_after(after.max(self.applied)).cloned().collect();
                let tail = LogTail { read_index, entries };
                self.requests.remove_deadline(ticket);
                out.outgoing.responses.push(client.respond(Ok(Completion::Log(tail))));
            }
            Some(PendingRequest::Commit(client)) => {
                let Reply::Accepted(position) = reply else {
                    return self.respond_to_client(client, reply, out);
                };
                self.requests.add(ticket, PendingRequest::Commit(client));
                self.committing.push_back((position, ticket));
            }
            Some(PendingRequest::Forwarded(peer, request)) => {
                respond_to_peer(peer, request, &reply, out)
            }
            Some(PendingRequest::StorageIds) => {
                let backoff = match reply {
                    Reply::Rejected { .. } => self.election_timeout,
                    _ => Duration::ZERO,
                };
                self.storage_ids.on_reply(now.after(backoff));
            }
            None => {}
        }
    }

    fn respond_to_client<R>(&mut self, client: Waiter, reply: Reply, out: &mut Output<R>) {
        let result = match reply {
            Reply::Accepted(position) => {
                out.apply.push(ApplyItem::Await(client, WaitTarget::LogId(position)));
                return;
            }
            Reply::ReadAt(index) if index > self.applied => {
                out.apply.push(ApplyItem::Await(client, WaitTarget::Read(index)));
                return;
            }
            Reply::ReadAt(_) => Ok(Completion::Readable(self.applied)),
            Reply::Transferred(to) => Ok(Completion::Transferred(to)),
            Reply::Rejected { reason, leader } => Err(match reason {
                // The other node may still win the election that the transfer started.
                Rejection::TransferTimedOut => RequestError::Unknown(IndeterminateReason::TimedOut),
                Rejection::NotLeader if leader.is_none() => {
                    RequestError::Rejected(RejectReason::NoLeader)
                }
                reason => RequestError::Rejected(RejectReason::Core(reason)),
            }),
        };

        self.requests.remove_deadline(client.ticket);
        out.outgoing.responses.push(client.respond(result));
    }
}

fn ignore<R>(from: NodeId, reason: IgnoreReason, out: &mut Output<R>) {
    out.outgoing.notices.push(Notice::Ignored { from: Some(from), reason });
}

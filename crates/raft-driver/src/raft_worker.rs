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
//! A follower gives the write an id and forwards it to the leader, which stores the id in the
//! entry. The follower responds to the client when its own state machine applies that entry. The
//! client can therefore read its own write on the follower (docs/rules.md, rule 11).
//!
//! A write is forwarded only once, since the leader may have accepted a write that seems lost. The
//! write names a term, and only that term's leader accepts it. If an entry of a later term is
//! applied first, the write will never be applied, and the caller may safely retry.
//!
//! # Without the state machine
//!
//! This worker responds to [`RequestBody::ReadLog`] and [`RequestBody::Commit`] itself, so they
//! work while the apply worker is stalled.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{
    Body, Change, Effect, Effects, Event, IgnoreReason, Incarnation, Index, LeaveMode, LogId,
    Membership, Message, NodeId, Proposal, Raft, Rejection, Reply, RequestId, RoleName, Round,
    Status, Step, StopReason, Term, Ticket, Time, planted,
};
use balsa_raft_net::{
    ForwardRejection, Frame, FrameBody, HandshakeError, TermLeader, TransportEvent,
};
use balsa_raft_storage::Validator;
use bytes::Bytes;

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

    /// Rejects the forwarded writes that this node must not propose, and returns the rest.
    ///
    /// A write is rejected if it was meant for the leader of another term, if its sender is a read
    /// replica whose log may have diverged, or if it cannot be decoded. Call this after handling
    /// all messages of a run, since they can change the term.
    fn check_forwarded<R>(
        &mut self,
        now: Time,
        forwarded: Vec<(Term, Proposal)>,
        out: &mut Output<R>,
    ) -> Vec<Proposal> {
        let mut proposals = Vec::with_capacity(forwarded.len());
        for (term, proposal) in forwarded {
            let Proposal { format, payload, request, .. } = &proposal;
            let is_doubtful = request.is_some_and(|id| self.raft.doubts_history_of(id.node));
            let reason = if term != self.term || is_doubtful {
                Rejection::NotLeader
            } else if !self.validator.knows_format(*format)
                || !self.validator.can_decode(*format, payload)
            {
                Rejection::UnknownFormat
            } else {
                proposals.push(proposal);
                continue;
            };
            let reply = Reply::Rejected { reason, leader: self.leader };
            self.on_reply(now, proposal.ticket, reply, out);
        }
        proposals
    }

    /// Handles the leader's rejection of a forwarded write. An acceptance needs no handling: the
    /// client gets its response when the entry is applied.
    fn on_forward_rejected<R>(
        &mut self,
        from: NodeId,
        request: RequestId,
        reason: ForwardRejection,
        out: &mut Output<R>,
    ) {
        if (request.node, request.incarnation) != self.own {
            ignore(from, IgnoreReason::Stale, out);
            return;
        }
        let ticket = Ticket(request.counter);
        let reason = rejection_of(reason);
        out.apply.push(ApplyItem::ForwardRejected { ticket, reason });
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

    /// Forwards a write to the leader. The write is never resent (docs/rules.md, rule 11). The
    /// client is registered with the apply worker before the write is sent, so the entry cannot be
    /// applied before the client waits for it.
    fn forward<R>(&mut self, client: Waiter, format: u8, payload: Bytes, out: &mut Output<R>) {
        // While this node applies no entries, it would never learn the outcome of the write. So
        // reject the write, which lets the client retry safely.
        let Some(leader) = self.leader.filter(|_| !self.raft.is_apply_paused()) else {
            let error = RequestError::Rejected(RejectReason::NoLeader);
            self.requests.remove_deadline(client.ticket);
            out.outgoing.responses.push(client.respond(Err(error)));
            return;
        };
        let (node, incarnation) = self.own;
        let request = RequestId { node, incarnation, counter: client.ticket.0 };
        out.apply.push(ApplyItem::Await(client, WaitTarget::Forwarded(self.term)));
        let body = FrameBody::Forward { term: self.term, request, format, payload };
        out.outgoing.frames.push((leader, Frame::new(body)));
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

impl fmt::Debug for RaftWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftWorker")
            .field("raft", &self.raft)
            .field("applied", &self.applied)
            .field("is_stopping", &self.is_stopping)
            .finish_non_exhaustive()
    }
}

fn ignore<R>(from: NodeId, reason: IgnoreReason, out: &mut Output<R>) {
    out.outgoing.notices.push(Notice::Ignored { from: Some(from), reason });
}

/// Tells a peer that its forwarded write was rejected. An accepted write needs no response, since
/// the peer applies the entry itself.
fn respond_to_peer<R>(peer: NodeId, request: RequestId, reply: &Reply, out: &mut Output<R>) {
    let Reply::Rejected { reason, .. } = *reply else { return };
    let reason = ForwardRejection::from_rejection(reason)
        .expect("each rejection of a proposal can be sent to a peer");
    out.outgoing.frames.push((peer, Frame::new(FrameBody::ForwardRejected { request, reason })));
}

/// Converts the leader's rejection of a forwarded write into the reason that the client is given.
fn rejection_of(rejection: ForwardRejection) -> Rejection {
    match rejection {
        ForwardRejection::NotLeader => Rejection::NotLeader,
        ForwardRejection::LeadershipLost => Rejection::LeadershipLost,
        ForwardRejection::Transferring => Rejection::Transferring,
        ForwardRejection::Overloaded => Rejection::Overloaded,
        ForwardRejection::UnknownFormat => Rejection::UnknownFormat,
    }
}

/// The requests awaiting the core's reply, and the deadlines of all client requests, including
/// those that wait at the apply worker.
///
/// A ticket is never reused while the process runs. The ticket of a forwarded write can therefore
/// also serve as the write's id in the log entry ([`RequestId::counter`]).
#[derive(Debug, Default)]
struct PendingRequests {
    last_ticket: u64,
    pending: BTreeMap<Ticket, PendingRequest>,
    deadlines: BTreeMap<Ticket, (Time, Timeout)>,
    by_deadline: BTreeSet<(Time, Ticket)>,
}

/// A request that waits for the core's reply. The variant says who made the request and why.
#[derive(Debug)]
enum PendingRequest {
    /// A client's write or membership change, which waits to be appended to the log.
    Entry(Waiter),
    /// A client's read, which waits for its read index.
    Read(Waiter),
    /// A client's [`RequestBody::ReadLog`], which asks for the committed entries that follow the
    /// given index.
    ReadLog(Waiter, Index),
    /// A client's batch of commands, which is answered as soon as it is committed.
    Commit(Waiter),
    /// A client's leadership transfer.
    Transfer(Waiter),
    /// A write that a peer forwarded.
    Forwarded(NodeId, RequestId),
    /// This worker's membership change that records storage ids.
    StorageIds,
}

impl PendingRequests {
    /// A new ticket.
    fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    /// Adds a request, before it is passed to the core.
    fn add(&mut self, ticket: Ticket, request: PendingRequest) {
        let before = self.pending.insert(ticket, request);
        assert!(before.is_none(), "request {ticket} was already made");
    }

    /// Removes a completed request; `None` if it has already expired.
    fn take(&mut self, ticket: Ticket) -> Option<PendingRequest> {
        self.pending.remove(&ticket)
    }

    /// Sets the deadline of a client's request.
    fn set_deadline(&mut self, ticket: Ticket, deadline: Time, timeout: Timeout) {
        self.deadlines.insert(ticket, (deadline, timeout));
        self.by_deadline.insert((deadline, ticket));
    }

    /// Removes the deadline of a completed request.
    fn remove_deadline(&mut self, ticket: Ticket) {
        if let Some((deadline, _)) = self.deadlines.remove(&ticket) {
            self.by_deadline.remove(&(deadline, ticket));
        }
    }

    /// The earliest deadline.
    fn next_deadline(&self) -> Time {
        self.by_deadline.first().map_or(Time::NEVER, |(deadline, _)| *deadline)
    }

    /// Removes an expired deadline, and returns its request's ticket.
    fn take_expired(&mut self, now: Time) -> Option<(Ticket, Timeout)> {
        let (deadline, ticket) = *self.by_deadline.first()?;
        if deadline > now {
            return None;
        }
        let (_, timeout) = self.deadlines[&ticket];
        self.remove_deadline(ticket);
        Some((ticket, timeout))
    }

    /// Removes all requests.
    fn take_all(&mut self) -> Vec<PendingRequest> {
        self.deadlines.clear();
        self.by_deadline.clear();
        std::mem::take(&mut self.pending).into_values().collect()
    }
}

/// How many past processes (incarnations) of each peer the leader keeps track of, to recognize
/// duplicates of forwarded writes.
const REMEMBERED_INCARNATIONS: usize = 16;

/// Deduplicates forwarded writes.
///
/// Each peer process numbers the writes that it forwards, and sends them in order. This type
/// remembers the last number received from each process. A write with that number or a lower one is
/// a duplicate, and accepting it would apply the write twice.
///
/// The number is kept even if the transport reports that the process has exited. The report may be
/// wrong, or may arrive before the last frames from that process.
#[derive(Debug, Default)]
struct ReceivedForwards {
    /// For each peer, the newest incarnation comes first.
    last: BTreeMap<NodeId, VecDeque<(Incarnation, u64)>>,
}

impl ReceivedForwards {
    /// Records the number of this write. Returns whether to accept the write.
    fn accept(&mut self, from: NodeId, incarnation: Incarnation, id: RequestId) -> bool {
        if (id.node, id.incarnation) != (from, incarnation) {
            return false;
        }

        let known = self.last.entry(from).or_default();
        let position = known.iter().position(|(other, _)| *other == incarnation);
        if position.is_none() {
            known.push_front((incarnation, 0));
            known.truncate(REMEMBERED_INCARNATIONS);
        }

        let (_, last) = &mut known[position.unwrap_or(0)];
        let is_new = id.counter > *last;
        *last = id.counter.max(*last);
        is_new
    }
}

/// The ids of the members' data directories, which the leader records in the membership.
///
/// A member whose disk was wiped has lost its votes and entries, and must not rejoin under its old
/// node id (docs/rules.md, rule 13). The leader therefore records each member's storage id when it
/// first learns it. From then on, the handshake rejects the member if it has a different directory.
#[derive(Debug, Default)]
struct StorageIds {
    known: BTreeMap<NodeId, u64>,
    /// One membership change step for each storage id that this node knows and that is not in the
    /// membership yet.
    unrecorded: Vec<Step>,
    /// A change was proposed, and the core has not replied yet.
    is_proposed: bool,
    /// When to retry after the core has rejected the change. The retry happens earlier if the
    /// commit index advances.
    retry_at: Time,
    /// The commit index when the last change was proposed. Once the commit index exceeds this
    /// index, a rejected change is retried without waiting for `retry_at`.
    proposed_at: Index,
}

impl StorageIds {
    /// Adds the storage id of a member, which may be this node.
    ///
    /// If a different id is already known for the member, the member's directory was wiped in the
    /// meantime. The first id is kept. Once it is recorded in the membership, handshakes with the
    /// wiped member fail.
    fn learn(&mut self, node: NodeId, id: u64, membership: &Membership) {
        self.known.entry(node).or_insert(id);
        self.update_unrecorded(membership);
    }

    /// Recomputes `unrecorded`, the storage ids that are known but not in the membership yet.
    fn update_unrecorded(&mut self, membership: &Membership) {
        let missing = |node: &NodeId| {
            membership.members.get(node).is_some_and(|member| member.storage_id.is_none())
        };
        let unrecorded = self.known.iter().filter(|(node, _)| missing(node));
        let step = |(id, storage_id): (&NodeId, &u64)| Step::SetStorage {
            id: *id,
            storage_id: *storage_id,
        };
        self.unrecorded =
            if membership.is_joint() { Vec::new() } else { unrecorded.map(step).collect() };
    }

    /// Returns the change that a leader must propose now, if any. The caller proposes it
    /// immediately.
    ///
    /// The core rejects a new leader's first attempt, because the leader has not committed an entry
    /// yet. The change is retried right after that commit, without a backoff, because recording the
    /// ids is urgent. Without them, a member cannot tell its real peers from peers that were wiped
    /// and have bootstrapped a new cluster.
    fn take_change(&mut self, now: Time, commit: Index) -> Option<Change> {
        let is_due = now >= self.retry_at || commit > self.proposed_at;
        if self.unrecorded.is_empty() || self.is_proposed || !is_due {
            return None;
        }

        self.is_proposed = true;
        self.proposed_at = commit;
        Some(Change::Steps { steps: self.unrecorded.clone(), leave: LeaveMode::Auto })
    }

    /// Records that the core has accepted or rejected the proposed change. Storage ids that are
    /// still missing are proposed again at `retry_at`, or earlier if the commit index advances.
    fn on_reply(&mut self, retry_at: Time) {
        self.is_proposed = false;
        self.retry_at = retry_at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_expire_in_deadline_order_unless_completed() {
        let mut requests = PendingRequests::default();
        let first = requests.next_ticket();
        let second = requests.next_ticket();
        let third = requests.next_ticket();
        let error = RequestError::Rejected(RejectReason::TimedOut);
        let timeout = Timeout { call: crate::request::CallId(1), error };
        requests.set_deadline(first, Time(30), timeout);
        requests.set_deadline(second, Time(10), timeout);
        requests.set_deadline(third, Time(20), timeout);
        assert_eq!(requests.next_deadline(), Time(10));
        assert_eq!(requests.take_expired(Time(9)), None);
        requests.remove_deadline(third);
        assert_eq!(requests.take_expired(Time(30)), Some((second, timeout)));
        assert_eq!(requests.take_expired(Time(30)), Some((first, timeout)));
        assert_eq!(requests.take_expired(Time(30)), None);
        assert_eq!(requests.next_deadline(), Time::NEVER);
    }

    #[test]
    fn a_forwarded_write_is_accepted_once_and_only_from_the_node_in_its_id() {
        let mut forwards = ReceivedForwards::default();
        let node = NodeId(2);
        let incarnation = Incarnation(7);
        let id = |counter| RequestId { node, incarnation, counter };
        assert!(forwards.accept(node, incarnation, id(3)));
        assert!(!forwards.accept(node, incarnation, id(3)), "a repeat");
        assert!(!forwards.accept(node, incarnation, id(2)), "a late repeat");
        assert!(!forwards.accept(NodeId(3), incarnation, id(4)), "of another node");
        assert!(!forwards.accept(node, Incarnation(8), id(4)), "of another process");
        assert!(forwards.accept(node, incarnation, id(4)));
    }

    #[test]
    fn duplicates_are_recognized_for_a_bounded_number_of_restarts() {
        let mut forwards = ReceivedForwards::default();
        let node = NodeId(2);
        let mut accept = |number| {
            let incarnation = Incarnation(number);
            forwards.accept(node, incarnation, RequestId { node, incarnation, counter: 1 })
        };

        assert!((1..=100).all(&mut accept));
        assert!(!(90..=100).any(accept));
        assert_eq!(forwards.last[&node].len(), REMEMBERED_INCARNATIONS);
    }

    #[test]
    fn unrecorded_storage_ids_are_proposed_again_only_after_a_reply() {
        let mut membership = Membership::from_voters([NodeId(1), NodeId(2)]);
        let mut ids = StorageIds::default();
        assert_eq!(ids.take_change(Time(0), Index(0)), None);
        ids.learn(NodeId(2), 22, &membership);
        ids.learn(NodeId(2), 23, &membership);
        ids.learn(NodeId(9), 99, &membership);
        let step = Step::SetStorage { id: NodeId(2), storage_id: 22 };
        let change = Change::Steps { steps: vec![step], leave: LeaveMode::Auto };
        assert_eq!(
            ids.take_change(Time(0), Index(0)),
            Some(change.clone()),
            "the first id, and none of a non-member"
        );
        assert_eq!(ids.take_change(Time(0), Index(0)), None, "a reply is pending");
        ids.on_reply(Time(5));
        assert_eq!(ids.take_change(Time(4), Index(0)), None);
        assert_eq!(ids.take_change(Time(5), Index(0)), Some(change.clone()));
        ids.on_reply(Time(6));
        membership = membership.changed(&change).expect("apply membership change");
        ids.update_unrecorded(&membership);
        assert_eq!(ids.take_change(Time(6), Index(0)), None);
    }
}

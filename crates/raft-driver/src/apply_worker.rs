//! The apply worker: applies committed entries and responds to the clients waiting for them.
//!
//! The worker owns the state machine. It processes its inbox in order, and applies consecutive
//! entries as one batch. The Raft worker always registers a waiting client here before it sends the
//! client's entry, so no response is missed. Clients are identified by [`Ticket`], the node's id
//! for a request.
//!
//! While the log's disk is slow, committed entries arrive before they are synced on this node
//! (docs/rules.md, rule 2). The state machine applies such an entry only if it can hold the result
//! in memory. All other entries wait in this worker until [`ApplyItem::Synced`] arrives, and so do
//! snapshots. The worker never blocks on the log.
//!
//! If the state machine finds damaged data, the node keeps running, because its vote does not
//! depend on its state. This worker then drops all entries until a snapshot replaces the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use balsa_raft_core::{
    Entry, Event, Incarnation, Index, LogId, NodeId, SnapshotMeta, Term, Ticket,
};
use balsa_raft_storage::{RawStateMachine, SnapshotStore, StorageError};

use crate::error::FatalError;
use crate::queues::{
    ApplyInbox, ApplyItem, Notice, Output, PreparedSnapshot, PurgeBound, WaitTarget,
};
use crate::request::{Completion, IndeterminateReason, RejectReason, RequestError, Waiter};

/// Owns the state machine and the clients that wait for it.
pub struct ApplyWorker<S: RawStateMachine + ?Sized> {
    machine: Box<S>,
    snapshots: Arc<dyn SnapshotStore>,
    /// This node's id and incarnation.
    own: (NodeId, Incarnation),
    /// The last entry applied.
    applied: LogId,
    /// The entries after `applied` that have arrived.
    entries: Vec<Entry>,
    /// The entries up to here are on this node's disk.
    synced: Index,
    /// The applied index when the log worker last asked for a flush of the state. If the state is
    /// durable beyond this index at the next request, the state machine has flushed by itself, and
    /// the flush is skipped.
    applied_at_flush_request: Index,
    /// The last entry that [`ApplyItem::BeginFlush`] has begun to make durable.
    flush_begun_at: Index,
    /// Whether the state machine has declined to apply the next entry until that entry is synced to
    /// the log.
    awaits_sync: bool,
    /// A snapshot that is on hold, together with the index up to which the log must be synced
    /// before the snapshot can proceed.
    snapshot: Option<(Index, WaitingSnapshot)>,
    waiters: Waiters,
    /// The state machine may have background work to do.
    has_background_work: bool,
    /// A buffer reused by all batches.
    replies: Vec<Option<S::Reply>>,
    failed: bool,
    /// The state machine has found damaged data. It is not called again, except to install a
    /// snapshot.
    pub(crate) is_damaged: bool,
    /// The state machine's error about damaged data. It is kept here until the worker has reported
    /// it.
    unreported_damage: Option<StorageError>,
}

/// A snapshot that is on hold until the log is synced. A snapshot can be held twice: before it is
/// prepared, and before it is written.
///
/// A snapshot must never be ahead of the durable log. If it were, crash recovery would mistake it
/// for a snapshot that was received from the leader.
enum WaitingSnapshot {
    /// The snapshot is not prepared yet. It must include all entries that were applied when it was
    /// requested. A state machine may leave out entries that are not synced, so the snapshot waits
    /// until those entries are synced.
    Requested,
    /// The snapshot is prepared, but not written yet. A state machine may have included entries
    /// that are not synced, so the snapshot waits until those entries are synced.
    Prepared(PreparedSnapshot),
}

impl<S: RawStateMachine + ?Sized> ApplyWorker<S> {
    /// A worker for a state machine that was just opened.
    pub fn new(
        machine: Box<S>,
        snapshots: Arc<dyn SnapshotStore>,
        own: (NodeId, Incarnation),
    ) -> ApplyWorker<S> {
        let applied = machine.applied().position;
        ApplyWorker {
            applied,
            entries: Vec::new(),
            synced: applied.index,
            applied_at_flush_request: applied.index,
            flush_begun_at: applied.index,
            awaits_sync: false,
            snapshot: None,
            machine,
            snapshots,
            own,
            waiters: Waiters::default(),
            has_background_work: true,
            replies: Vec::new(),
            failed: false,
            is_damaged: false,
            unreported_damage: None,
        }
    }

    /// Whether a run would do something.
    pub fn has_work(&self, inbox: &ApplyInbox) -> bool {
        !self.failed && (!inbox.items.is_empty() || self.unreported_damage.is_some())
    }

    /// Whether [`ApplyWorker::idle`] would do something.
    pub fn has_idle_work(&self, inbox: &ApplyInbox) -> bool {
        self.has_background_work && !self.failed && !self.is_damaged && !self.has_work(inbox)
    }

    /// Lets the state machine do some background work. Call this when the inbox is empty, since it
    /// delays new entries.
    ///
    /// # Errors
    ///
    /// If the state cannot be written. The worker does no further work.
    pub fn idle(&mut self) -> Result<(), FatalError> {
        if self.failed {
            return Ok(());
        }
        let result = self.unless_damaged(|worker| worker.machine.idle());
        self.failed = result.is_err();
        self.has_background_work = result.map_err(FatalError::State)?.unwrap_or(false);
        Ok(())
    }

    /// The state machine, for reading.
    pub fn machine(&self) -> &S {
        &self.machine
    }

    /// Performs all tasks in the inbox.
    ///
    /// # Errors
    ///
    /// If the state cannot be written, or an entry or snapshot was written by a newer version. The
    /// worker does no further work.
    ///
    /// # Panics
    ///
    /// If entries come out of order.
    pub fn run(
        &mut self,
        inbox: &mut ApplyInbox,
        out: &mut Output<S::Reply>,
    ) -> Result<(), FatalError> {
        if self.failed {
            return Ok(());
        }
        let result = self.work(inbox, out);
        self.failed = result.is_err();
        result.map_err(|error| match error {
            StorageError::Rejected { .. } => FatalError::Outdated(error),
            _ => FatalError::State(error),
        })
    }

    /// Makes the state durable, so that a restart after a graceful shutdown has no entries to
    /// replay.
    ///
    /// # Errors
    ///
    /// If the state cannot be written.
    pub fn flush(&mut self) -> Result<(), FatalError> {
        if self.failed {
            return Ok(());
        }
        let result = self.unless_damaged(|worker| worker.machine.flush()).map(drop);
        self.failed = result.is_err();
        result.map_err(FatalError::State)
    }

    /// Fails all waiting clients, because the node is stopping.
    pub fn abandon(&mut self, inbox: &mut ApplyInbox, out: &mut Output<S::Reply>) {
        for item in inbox.items.drain(..) {
            if let ApplyItem::Await(waiter, target) = item {
                self.waiters.add(waiter, target);
            }
        }

        for (waiter, awaited) in self.waiters.take_all() {
            let error = match awaited {
                WaitTarget::Read(_) => RequestError::Rejected(RejectReason::Stopping),
                WaitTarget::LogId(_) | WaitTarget::Forwarded(_) => {
                    RequestError::Unknown(IndeterminateReason::Stopping)
                }
            };
            respond(waiter, Err(error), out);
        }
    }

    fn work(
        &mut self,
        inbox: &mut ApplyInbox,
        out: &mut Output<S::Reply>,
    ) -> Result<(), StorageError> {
        let mut flush = false;
        while let Some(item) = inbox.items.pop_front() {
            match item {
                ApplyItem::Entries(entries) => {
                    self.on_synced(entries.last().map_or(self.synced, |last| last.index))?;
                    self.add_entries(entries);
                }
                ApplyItem::EntriesAhead(entries) => self.add_entries(entries),
                ApplyItem::Synced(index) => self.on_synced(index)?,
                // The entry that this client waits for comes later in the inbox, so there is no
                // need to apply the collected entries first.
                ApplyItem::Await(waiter, target) => {
                    self.waiters.add(waiter, target);
                    if let WaitTarget::Read(_) = target {
                        self.serve_reads(out);
                    }
                }
                ApplyItem::ForwardRejected { ticket, reason } => {
                    self.apply(out)?;
                    if let Some(waiter) = self.waiters.take_forwarded(ticket) {
                        respond(waiter, rejected(RejectReason::Core(reason)), out);
                    }
                }
                ApplyItem::Expired(ticket) => {
                    self.apply(out)?;
                    self.expire(ticket, out);
                }
                ApplyItem::TakeSnapshot => {
                    self.apply(out)?;
                    self.snapshot = Some((self.applied.index, WaitingSnapshot::Requested));
                    self.advance_snapshot(out);
                }
                ApplyItem::SnapshotWritten(meta) => {
                    if self.unless_damaged(|worker| worker.announce_snapshot(*meta, out))?.is_none()
                    {
                        out.completions.push(Event::SnapshotFailed);
                    }
                }
                ApplyItem::InstallSnapshot(index) => {
                    self.apply(out)?;
                    self.install_snapshot(index, out)?;
                }
                ApplyItem::Flush => flush = true,
                ApplyItem::BeginFlush => {
                    self.apply(out)?;
                    self.unless_damaged(Self::begin_flush)?;
                }
            }
        }

        self.apply(out)?;
        if flush {
            self.unless_damaged(|worker| worker.flush_for_the_log(out))?;
        }
        Ok(())
    }

    /// Runs a closure that uses the state machine, unless the state is known to be damaged. Returns
    /// `None` if the closure was skipped or has found damage.
    fn unless_damaged<T>(
        &mut self,
        step: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        if self.is_damaged {
            return Ok(None);
        }
        match step(self) {
            Err(error @ StorageError::Corrupt { .. }) => {
                self.is_damaged = true;
                self.unreported_damage = Some(error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn add_entries(&mut self, mut entries: Vec<Entry>) {
        if self.entries.is_empty() {
            self.entries = entries;
        } else {
            self.entries.append(&mut entries);
        }
    }

    fn on_synced(&mut self, index: Index) -> Result<(), StorageError> {
        if self.applied.index > self.synced {
            self.unless_damaged(|worker| worker.machine.log_synced(index))?;
            self.has_background_work = true;
        }
        self.synced = index;
        self.awaits_sync = false;
        Ok(())
    }

    /// Applies the entries that have arrived. An entry that is not synced to the log yet stays
    /// queued if the state machine declines to apply it early.
    fn apply(&mut self, out: &mut Output<S::Reply>) -> Result<(), StorageError> {
        if self.unless_damaged(|worker| worker.apply_entries(out))?.is_none() {
            self.entries.clear();
            self.advance_snapshot(out);
        }
        if let Some(error) = self.unreported_damage.take() {
            out.completions.push(Event::StateFailed);
            out.outgoing.notices.push(Notice::StateFailed(error));
        }
        Ok(())
    }

    fn apply_entries(&mut self, out: &mut Output<S::Reply>) -> Result<(), StorageError> {
        let synced = self.entries.partition_point(|entry| entry.index <= self.synced);
        if synced > 0 {
            let applied = self.apply_batch(synced, out)?;
            assert_eq!(applied, synced, "the state machine returns one item for each entry");
        }

        // Advance the snapshot before applying unsynced entries. Otherwise the snapshot would have
        // to wait for those entries to be synced too.
        self.advance_snapshot(out);

        if !self.entries.is_empty() && !self.awaits_sync {
            self.apply_batch(self.entries.len(), out)?;
            self.awaits_sync = !self.entries.is_empty();
        }
        Ok(())
    }

    /// Passes the first `count` entries to the state machine, and responds to the clients waiting
    /// for them. Returns how many it has applied.
    fn apply_batch(
        &mut self,
        count: usize,
        out: &mut Output<S::Reply>,
    ) -> Result<usize, StorageError> {
        let batch = &self.entries[..count];
        assert_eq!(batch[0].index, self.applied.index.next(), "entries are applied in order");

        let waiters = &self.waiters;
        let own = self.own;
        let is_awaited =
            |entry: &Entry| waiters.is_awaited(entry.position(), forwarded_ticket(entry, own));
        self.replies.clear();
        if batch[0].index <= self.synced {
            self.machine.apply(batch, &is_awaited, &mut self.replies)?;
        } else {
            self.machine.apply_ahead(batch, &is_awaited, &mut self.replies)?;
        }
        let applied = self.replies.len();
        if applied == 0 {
            return Ok(0);
        }

        let mut entries = std::mem::take(&mut self.entries);
        let mut replies = std::mem::take(&mut self.replies);
        for (entry, reply) in entries.drain(..applied).zip(replies.drain(..)) {
            self.respond_for_entry(&entry, reply, out);
        }
        self.entries = entries;
        self.replies = replies;

        self.has_background_work = true;
        out.completions.push(Event::Applied(self.applied.index));
        self.serve_reads(out);
        Ok(applied)
    }

    /// Responds to the client that waits for this entry. Also fails any clients whose own entries
    /// were overwritten and can never be applied.
    fn respond_for_entry(
        &mut self,
        entry: &Entry,
        reply: Option<S::Reply>,
        out: &mut Output<S::Reply>,
    ) {
        let at = entry.position();
        let is_new_term = at.term > self.applied.term;
        self.applied = at;

        let waiter = match forwarded_ticket(entry, self.own) {
            Some(ticket) => self.waiters.take_forwarded(ticket),
            None => self.waiters.take_at(at),
        };
        if let Some(waiter) = waiter {
            let done = match reply {
                Some(reply) => Completion::Written { position: at, reply },
                None => Completion::Changed(at),
            };
            respond(waiter, Ok(done), out);
        }

        self.fail_replaced(at, is_new_term, out);
    }

    /// Fails the clients whose entries were replaced and will never be applied.
    fn fail_replaced(&mut self, at: LogId, is_new_term: bool, out: &mut Output<S::Reply>) {
        let mut replaced = self.waiters.take_up_to(at.index);
        if is_new_term {
            replaced.extend(self.waiters.take_older_terms(at.term));
            replaced.extend(self.waiters.take_forwarded_before(at.term));
        }
        for waiter in replaced {
            respond(waiter, rejected(RejectReason::Replaced), out);
        }
    }

    fn expire(&mut self, ticket: Ticket, out: &mut Output<S::Reply>) {
        if let Some((waiter, awaited)) = self.waiters.take(ticket) {
            let result = match awaited {
                WaitTarget::Read(_) => rejected(RejectReason::TimedOut),
                WaitTarget::LogId(_) | WaitTarget::Forwarded(_) => {
                    unknown(IndeterminateReason::TimedOut)
                }
            };
            respond(waiter, result, out);
        }
    }

    fn serve_reads(&mut self, out: &mut Output<S::Reply>) {
        let index = self.applied.index;
        for waiter in self.waiters.take_readable(index) {
            respond(waiter, Ok(Completion::Readable(index)), out);
        }
    }

    /// Advances the snapshot that is on hold, if the log is synced far enough. The snapshot is
    /// first prepared, between two batches of entries, and then passed to the snapshot worker.
    fn advance_snapshot(&mut self, out: &mut Output<S::Reply>) {
        while let Some((_, snapshot)) = self.snapshot.take_if(|(index, _)| *index <= self.synced) {
            match snapshot {
                _ if self.is_damaged => out.completions.push(Event::SnapshotFailed),
                WaitingSnapshot::Requested => self.prepare_snapshot(out),
                WaitingSnapshot::Prepared(prepared) => out.snapshots.push(prepared),
            }
        }
    }

    fn prepare_snapshot(&mut self, out: &mut Output<S::Reply>) {
        match self.machine.prepare_snapshot() {
            Ok(job) => {
                let prepared = WaitingSnapshot::Prepared(PreparedSnapshot(job));
                self.snapshot = Some((self.applied.index, prepared));
            }
            Err(error) => {
                out.completions.push(Event::SnapshotFailed);
                out.outgoing.notices.push(Notice::SnapshotFailed(error));
            }
        }
    }

    /// Reports a completed snapshot to the core. The state is flushed up to the end of the snapshot
    /// first, so that the log may be purged that far.
    fn announce_snapshot(
        &mut self,
        meta: SnapshotMeta,
        out: &mut Output<S::Reply>,
    ) -> Result<(), StorageError> {
        let snapshot = meta.position.index;
        let mut durable = self.machine.durable()?;
        if durable < snapshot {
            self.machine.flush()?;
            durable = self.machine.durable()?;
        }
        out.purge_bounds.push(PurgeBound { durable, snapshot });
        out.outgoing.notices.push(Notice::SnapshotTaken(meta.clone()));
        out.completions.push(Event::SnapshotTaken(meta));
        Ok(())
    }

    /// Flushes the state because the log has grown, so that a restart need not replay those
    /// entries.
    ///
    /// A flush blocks clients, so it is skipped if the state machine has flushed by itself since
    /// the previous request. RocksDB, for example, flushes in the background whenever its write
    /// buffers are full.
    fn flush_for_the_log(&mut self, out: &mut Output<S::Reply>) -> Result<(), StorageError> {
        let mut durable = self.machine.durable()?;
        if durable <= self.applied_at_flush_request {
            self.machine.flush()?;
            durable = self.machine.durable()?;
        }
        self.applied_at_flush_request = self.applied.index;
        out.purge_bounds.push(PurgeBound { durable, ..PurgeBound::default() });
        Ok(())
    }

    fn begin_flush(&mut self) -> Result<(), StorageError> {
        // A flush leaves out the entries that are not in the log on disk yet.
        let flushable = self.applied.index.min(self.synced);
        if flushable > self.flush_begun_at && self.machine.begin_flush()? {
            self.flush_begun_at = flushable;
        }
        Ok(())
    }

    /// Replaces the state with the newest snapshot. If the node crashes midway, recovery finds that
    /// the state is older than the snapshot, and installs the snapshot again.
    fn install_snapshot(
        &mut self,
        index: Index,
        out: &mut Output<S::Reply>,
    ) -> Result<(), StorageError> {
        let mut source = self.snapshots.open_newest()?;
        let meta = source.meta().clone();
        assert_eq!(meta.position.index, index, "the newest snapshot is the one to install");

        self.machine.install(source.as_mut())?;
        assert_eq!(self.machine.applied(), meta, "the state is that of the snapshot");
        self.machine.finish_install()?;
        self.is_damaged = false;
        self.synced = index;
        self.has_background_work = true;
        self.respond_for_covered(meta.position, out);

        let durable = self.machine.durable()?;
        out.purge_bounds.push(PurgeBound { durable, snapshot: index });
        out.completions.push(Event::Applied(index));
        out.outgoing.notices.push(Notice::SnapshotInstalled(meta));
        Ok(())
    }

    /// Responds to the clients waiting for entries up to `covered`, the end of the installed
    /// snapshot.
    fn respond_for_covered(&mut self, covered: LogId, out: &mut Output<S::Reply>) {
        let is_new_term = covered.term > self.applied.term;
        // The snapshot may include any forwarded write.
        let forwarded = self.waiters.take_all_forwarded();
        for waiter in self.waiters.take_covered(covered).into_iter().chain(forwarded) {
            respond(waiter, unknown(IndeterminateReason::SnapshotInstalled), out);
        }
        self.fail_replaced(covered, is_new_term, out);
        self.applied = covered;
        self.serve_reads(out);
    }
}

/// If this entry is a write that this node forwarded to the leader, returns the ticket of the
/// client that made the write.
fn forwarded_ticket(entry: &Entry, own: (NodeId, Incarnation)) -> Option<Ticket> {
    let request = entry.request.filter(|request| (request.node, request.incarnation) == own)?;
    Some(Ticket(request.counter))
}

fn respond<R>(waiter: Waiter, result: Result<Completion<R>, RequestError>, out: &mut Output<R>) {
    out.responded.push(waiter.ticket);
    out.outgoing.responses.push(waiter.respond(result));
}

fn rejected<R>(why: RejectReason) -> Result<Completion<R>, RequestError> {
    Err(RequestError::Rejected(why))
}

fn unknown<R>(why: IndeterminateReason) -> Result<Completion<R>, RequestError> {
    Err(RequestError::Unknown(why))
}

/// The clients that wait at the apply worker, indexed by what they wait for.
#[derive(Debug, Default)]
struct Waiters {
    all: BTreeMap<Ticket, (Waiter, WaitTarget)>,
    by_position: BTreeMap<(Index, Term), Ticket>,
    by_read: BTreeSet<(Index, Ticket)>,
    forwarded: BTreeSet<Ticket>,
}

impl Waiters {
    fn add(&mut self, waiter: Waiter, awaited: WaitTarget) {
        let ticket = waiter.ticket;
        match awaited {
            WaitTarget::LogId(at) => {
                self.by_position.insert((at.index, at.term), ticket);
            }
            WaitTarget::Forwarded(_) => {
                self.forwarded.insert(ticket);
            }
            WaitTarget::Read(index) => {
                self.by_read.insert((index, ticket));
            }
        }

        let before = self.all.insert(ticket, (waiter, awaited));
        assert!(before.is_none(), "request {ticket} is already waiting");
    }

    /// Removes the client with this ticket.
    fn take(&mut self, ticket: Ticket) -> Option<(Waiter, WaitTarget)> {
        let (waiter, awaited) = self.all.remove(&ticket)?;
        match awaited {
            WaitTarget::LogId(at) => {
                self.by_position.remove(&(at.index, at.term));
            }
            WaitTarget::Forwarded(_) => {
                self.forwarded.remove(&ticket);
            }
            WaitTarget::Read(index) => {
                self.by_read.remove(&(index, ticket));
            }
        }
        Some((waiter, awaited))
    }

    /// Whether a client waits for the entry at this position. If the entry is a write that this
    /// node forwarded to the leader, `forwarded` is the write's ticket, and the client is looked up
    /// by that ticket instead.
    fn is_awaited(&self, at: LogId, forwarded: Option<Ticket>) -> bool {
        match forwarded {
            Some(ticket) => self.forwarded.contains(&ticket),
            None => self.by_position.contains_key(&(at.index, at.term)),
        }
    }

    /// Removes the client waiting for the entry with this index and term.
    fn take_at(&mut self, position: LogId) -> Option<Waiter> {
        let ticket = *self.by_position.get(&(position.index, position.term))?;
        self.take(ticket).map(|(waiter, _)| waiter)
    }

    /// Removes the client whose forwarded write has this ticket.
    fn take_forwarded(&mut self, ticket: Ticket) -> Option<Waiter> {
        if !self.forwarded.contains(&ticket) {
            return None;
        }
        self.take(ticket).map(|(waiter, _)| waiter)
    }

    /// Removes all clients whose writes were forwarded.
    fn take_all_forwarded(&mut self) -> Vec<Waiter> {
        let tickets = std::mem::take(&mut self.forwarded);
        self.take_each(tickets)
    }

    /// Removes the clients whose writes were forwarded before this term.
    fn take_forwarded_before(&mut self, term: Term) -> Vec<Waiter> {
        let is_earlier =
            |ticket: &Ticket| matches!(self.all[ticket].1, WaitTarget::Forwarded(at) if at < term);
        let tickets: Vec<_> = self.forwarded.iter().copied().filter(is_earlier).collect();
        self.take_each(tickets)
    }

    /// Removes the reads that may be served once `applied` is applied.
    fn take_readable(&mut self, applied: Index) -> Vec<Waiter> {
        let mut tickets = Vec::new();
        while let Some(&(index, ticket)) = self.by_read.first().filter(|read| read.0 <= applied) {
            self.by_read.remove(&(index, ticket));
            tickets.push(ticket);
        }
        self.take_each(tickets)
    }

    /// Removes the clients still waiting for an entry up to this index.
    fn take_up_to(&mut self, applied: Index) -> Vec<Waiter> {
        let mut tickets = Vec::new();
        while let Some(first) = self.by_position.first_entry()
            && first.key().0 <= applied
        {
            tickets.push(first.remove());
        }
        self.take_each(tickets)
    }

    /// Removes the clients that wait for an entry of a term before `term`. Once an entry of `term`
    /// is applied, their entries can never be applied, since terms never decrease along the log.
    fn take_older_terms(&mut self, term: Term) -> Vec<Waiter> {
        let older = self.by_position.iter().filter(|((_, awaited), _)| *awaited < term);
        let tickets: Vec<Ticket> = older.map(|(_, ticket)| *ticket).collect();
        self.take_each(tickets)
    }

    /// Removes the clients whose entries may be included in a snapshot that ends at `covered`.
    fn take_covered(&mut self, covered: LogId) -> Vec<Waiter> {
        let may_hold =
            |(index, term): &(Index, Term)| *index <= covered.index && *term <= covered.term;
        let inside = self.by_position.iter().filter(|(at, _)| may_hold(at));
        let tickets: Vec<Ticket> = inside.map(|(_, ticket)| *ticket).collect();
        self.take_each(tickets)
    }

    /// Removes all clients.
    fn take_all(&mut self) -> Vec<(Waiter, WaitTarget)> {
        let all = std::mem::take(self);
        all.all.into_values().collect()
    }

    fn take_each(&mut self, tickets: impl IntoIterator<Item = Ticket>) -> Vec<Waiter> {
        tickets.into_iter().filter_map(|ticket| self.take(ticket)).map(|taken| taken.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::CallId;

    fn waiters(awaited: &[WaitTarget]) -> Waiters {
        let mut waiters = Waiters::default();
        for (ticket, awaited) in (1..).zip(awaited) {
            waiters.add(Waiter { ticket: Ticket(ticket), call: CallId(ticket) }, *awaited);
        }
        waiters
    }

    /// The entry with this index and term. ([`LogId::new`] takes the term first.)
    fn at(index: u64, term: u64) -> WaitTarget {
        WaitTarget::LogId(LogId::new(term, index))
    }

    fn tickets(taken: Vec<Waiter>) -> Vec<u64> {
        taken.into_iter().map(|waiter| waiter.ticket.0).collect()
    }

    #[test]
    fn an_entry_is_awaited_by_index_and_term() {
        let mut waiters = waiters(&[at(5, 2), at(5, 4)]);
        assert_eq!(waiters.take_at(LogId::new(3, 5)), None);
        let taken = waiters.take_at(LogId::new(4, 5)).expect("that entry is awaited");
        assert_eq!(taken.ticket, Ticket(2));
        assert_eq!(waiters.take_at(LogId::new(4, 5)), None);
        assert!(waiters.take_at(LogId::new(2, 5)).is_some());
    }

    #[test]
    fn clients_up_to_an_applied_index_are_taken_out() {
        let mut waiters = waiters(&[at(4, 2), at(5, 4), at(6, 4)]);
        assert_eq!(tickets(waiters.take_up_to(Index(5))), [1, 2]);
        assert_eq!(tickets(waiters.take_up_to(Index(5))), [] as [u64; 0]);
        assert!(waiters.take_at(LogId::new(4, 6)).is_some());
    }

    #[test]
    fn clients_that_wait_for_older_terms_are_taken_out() {
        let mut waiters = waiters(&[at(7, 2), at(9, 3), at(8, 4)]);
        assert_eq!(tickets(waiters.take_older_terms(Term(4))), [1, 2]);
        assert!(waiters.take_at(LogId::new(4, 8)).is_some());
    }

    #[test]
    fn a_snapshot_may_include_only_entries_up_to_its_index_and_term() {
        let mut waiters = waiters(&[at(3, 2), at(4, 5), at(9, 2), at(9, 4)]);
        let covered = LogId::new(4, 6);
        assert_eq!(tickets(waiters.take_covered(covered)), [1]);
        assert_eq!(tickets(waiters.take_up_to(covered.index)), [2]);
        assert_eq!(tickets(waiters.take_older_terms(covered.term)), [3]);
        assert_eq!(waiters.take_all().len(), 1);
    }

    #[test]
    fn reads_are_served_when_their_index_is_applied() {
        let mut waiters =
            waiters(&[WaitTarget::Read(Index(5)), WaitTarget::Read(Index(3)), at(4, 1)]);
        assert_eq!(tickets(waiters.take_readable(Index(2))), [] as [u64; 0]);
        assert_eq!(tickets(waiters.take_readable(Index(4))), [2]);
        assert_eq!(waiters.take(Ticket(1)).map(|taken| taken.1), Some(WaitTarget::Read(Index(5))));
        assert_eq!(tickets(waiters.take_readable(Index(9))), [] as [u64; 0]);
    }

    #[test]
    fn a_forwarded_write_is_found_by_its_ticket_only() {
        let mut waiters =
            waiters(&[WaitTarget::Forwarded(Term(1)), at(4, 1), WaitTarget::Forwarded(Term(1))]);
        assert!(waiters.is_awaited(LogId::new(8, 8), Some(Ticket(1))));
        assert!(!waiters.is_awaited(LogId::new(1, 4), Some(Ticket(2))), "not a forwarded one");
        assert!(waiters.is_awaited(LogId::new(1, 4), None));
        assert!(!waiters.is_awaited(LogId::new(2, 4), None), "an entry of another term");
        assert_eq!(waiters.take_forwarded(Ticket(2)), None, "not a forwarded one");
        assert!(waiters.take_forwarded(Ticket(1)).is_some());
        assert_eq!(tickets(waiters.take_all_forwarded()), [3]);
        assert_eq!(waiters.take_all().len(), 1);
    }
}

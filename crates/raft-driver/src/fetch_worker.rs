//! The fetch worker: reads old entries, and sends and receives snapshots.
//!
//! These operations are slow and must not delay the other workers. Old entries are read for lagging
//! peers and, after a restart, for a state machine that is behind the log. A run performs one task
//! from the inbox and then sends one chunk of each transfer, so a long transfer barely delays other
//! tasks. This node's own snapshots are written by the [snapshot worker](crate::snapshot_worker).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Delivery, Event, NodeId, SnapshotMeta, Term, Time, TransferId};
use balsa_raft_net::{
    Backoff, Frame, FrameBody, SnapshotChunk, SnapshotHeader, SnapshotProgress, TransferStatus,
};
use balsa_raft_storage::{
    ChunkSink, LogReader, SnapshotSource, SnapshotStore, StorageError, Validator,
};

use crate::config::DriverLimits;
use crate::error::FatalError;
use crate::queues::{FetchInbox, FetchItem, Notice, Output};

/// The backoff grows with each failed transfer to a peer, up to this multiple of the initial
/// backoff.
const MAX_BACKOFF_FACTOR: u32 = 64;

/// Reads the log and owns the snapshot transfers.
pub struct FetchWorker {
    reader: Arc<dyn LogReader>,
    snapshots: Arc<dyn SnapshotStore>,
    validator: Arc<dyn Validator>,
    limits: DriverLimits,
    sending: BTreeMap<NodeId, OutgoingSnapshot>,
    /// The peers whose last snapshot transfer failed, and when their backoff ends. An immediate
    /// retry would usually fail again, for example because the peer's disk is still full.
    failed_peers: BTreeMap<NodeId, (Backoff, Time)>,
    received: ReceivedSnapshots,
    failed: bool,
}

impl FetchWorker {
    /// Creates the worker. It uses `validator` to check that the state machine can open a received
    /// snapshot.
    pub fn new(
        reader: Arc<dyn LogReader>,
        snapshots: Arc<dyn SnapshotStore>,
        validator: Arc<dyn Validator>,
        limits: DriverLimits,
    ) -> FetchWorker {
        let sending = BTreeMap::new();
        let failed_peers = BTreeMap::new();
        let received = ReceivedSnapshots::default();
        FetchWorker {
            reader,
            snapshots,
            validator,
            limits,
            sending,
            failed_peers,
            received,
            failed: false,
        }
    }

    /// Whether a run would do something now.
    pub fn has_work(&self, inbox: &FetchInbox, now: Time) -> bool {
        let window = self.limits.snapshot_window;
        let can_send = |sending: &OutgoingSnapshot| sending.can_send(window);
        !self.failed
            && (!inbox.items.is_empty()
                || self.next_wakeup() <= now
                || self.sending.values().any(can_send))
    }

    /// When the next timer is due.
    pub fn next_wakeup(&self) -> Time {
        self.sending.values().map(OutgoingSnapshot::wakes_at).min().unwrap_or(Time::NEVER)
    }

    /// Performs the next task, and sends a chunk of each transfer.
    ///
    /// # Errors
    ///
    /// [`FatalError::Unreadable`] if entries that the state machine needs cannot be read, and
    /// [`FatalError::Outdated`] if a received snapshot needs another version. Any other failure
    /// produces a [`Notice`], and the operation can be retried.
    pub fn run<R>(
        &mut self,
        now: Time,
        inbox: &mut FetchInbox,
        out: &mut Output<R>,
    ) -> Result<(), FatalError> {
        if self.failed {
            return Ok(());
        }
        if let Some(item) = inbox.items.pop_front() {
            self.act(now, item, out).inspect_err(|_| self.failed = true)?;
        }
        self.ask_due_receivers(now, out);
        self.send_chunks(now, out);
        Ok(())
    }

    fn act<R>(
        &mut self,
        now: Time,
        item: FetchItem,
        out: &mut Output<R>,
    ) -> Result<(), FatalError> {
        match item {
            FetchItem::Read { id, epoch, first, last, max_bytes, for_state } => {
                let entries = match self.reader.read(first, last, max_bytes) {
                    Ok(entries) => Some(entries),
                    // Either the entries were purged in the meantime, and the leader sends a
                    // snapshot, or a snapshot was installed and they are no longer needed.
                    Err(StorageError::Missing { .. }) => None,
                    Err(error) if for_state => return Err(FatalError::Unreadable(error)),
                    Err(error @ StorageError::Corrupt { .. }) => {
                        out.outgoing.notices.push(Notice::LogDamaged(error));
                        None
                    }
                    Err(error) => {
                        out.outgoing
                            .notices
                            .push(Notice::Failed { what: "read old entries", error });
                        None
                    }
                };
                // The core uses `epoch` to find out whether the entries were replaced since the
                // request.
                out.completions.push(Event::Fetched { id, epoch, entries });
            }
            FetchItem::SendSnapshot { to, term, id } => self.begin_sending(now, to, term, id, out),
            FetchItem::AbortIfOutdated(to) => self.abort_if_outdated(now, to, out),
            FetchItem::Header(from, header) => {
                self.received.on_header(from, header, self.snapshots.as_ref(), out);
            }
            FetchItem::Chunk(from, chunk) => {
                if self.received.on_chunk(from, chunk, self.snapshots.as_ref(), out) {
                    self.received.finish(self.snapshots.as_ref(), self.validator.as_ref(), out)?;
                }
            }
            FetchItem::Progress(from, progress) => self.on_progress(now, from, progress, out),
            FetchItem::PeerLost(peer) => {
                // Forget the backoff, since the peer may have more disk space when it comes back.
                self.failed_peers.remove(&peer);
                if let Some(sending) = self.sending.get_mut(&peer) {
                    sending.on_lost(now, &self.limits);
                }
            }
            FetchItem::Discard { from, id } => self.discard(from, id, out),
        }
        Ok(())
    }

    fn begin_sending<R>(
        &mut self,
        now: Time,
        to: NodeId,
        term: Term,
        id: TransferId,
        out: &mut Output<R>,
    ) {
        if self.failed_peers.get(&to).is_some_and(|(_, until)| now < *until) {
            out.completions.push(Event::SnapshotSent { to, id, delivery: Delivery::Failed });
            return;
        }

        match self.snapshots.open_newest() {
            // The newest snapshot is from a later leader: this node no longer leads.
            Ok(source) if source.meta().position.term > term => {
                out.completions.push(Event::SnapshotSent { to, id, delivery: Delivery::Failed });
            }
            Ok(source) => {
                let stalls_at = now.after(self.limits.snapshot_stall);
                let mut sending = OutgoingSnapshot::new(to, term, id, source, stalls_at);
                out.outgoing.frames.push(sending.ask());
                self.sending.insert(to, sending);
            }
            Err(error) => {
                out.outgoing.notices.push(unreadable_snapshot("open a snapshot", error));
                let delivery = Delivery::Unreadable;
                out.completions.push(Event::SnapshotSent { to, id, delivery });
            }
        }
    }

    fn abort_if_outdated<R>(&mut self, now: Time, to: NodeId, out: &mut Output<R>) {
        let Some(sending) = self.sending.get(&to) else { return };
        if self.snapshots.newest().is_some_and(|newest| newest != sending.header.meta) {
            out.outgoing.notices.push(Notice::SnapshotAborted(to));
            self.end_transfer_if_done(now, to, FAILED, out);
        }
    }

    fn on_progress<R>(
        &mut self,
        now: Time,
        from: NodeId,
        progress: SnapshotProgress,
        out: &mut Output<R>,
    ) {
        let stall = self.limits.snapshot_stall;
        let Some(sending) =
            self.sending.get_mut(&from).filter(|sending| sending.header.id == progress.id)
        else {
            return;
        };
        let state = sending.on_progress(progress, now, stall);
        self.end_transfer_if_done(now, from, state, out);
    }

    fn ask_due_receivers<R>(&mut self, now: Time, out: &mut Output<R>) {
        let due = self.sending.iter().filter(|(_, sending)| sending.wakes_at() <= now);
        let due: Vec<NodeId> = due.map(|(to, _)| *to).collect();
        due.into_iter().for_each(|to| self.ask_again(now, to, out));
    }

    fn ask_again<R>(&mut self, now: Time, to: NodeId, out: &mut Output<R>) {
        let Some(sending) = self.sending.get_mut(&to) else { return };
        let is_stalled = sending.stalls_at <= now;
        let state =
            if is_stalled { sending.on_stall(now, &self.limits) } else { TransferState::Running };
        if state == TransferState::Running {
            out.outgoing.frames.push(sending.ask());
        }
        self.end_transfer_if_done(now, to, state, out);
    }

    fn send_chunks<R>(&mut self, now: Time, out: &mut Output<R>) {
        let window = self.limits.snapshot_window;
        let bytes = self.limits.snapshot_chunk_bytes;
        let mut broken = Vec::new();
        for (to, sending) in self.sending.iter_mut().filter(|(_, sending)| sending.can_send(window))
        {
            match sending.next_frame(bytes) {
                Ok(frame) => out.outgoing.frames.extend(frame),
                Err(error) => {
                    out.outgoing.notices.push(unreadable_snapshot("read a snapshot", error));
                    broken.push(*to);
                }
            }
        }

        let unreadable = TransferState::Ended(Delivery::Unreadable);
        broken.into_iter().for_each(|to| self.end_transfer_if_done(now, to, unreadable, out));
    }

    fn end_transfer_if_done<R>(
        &mut self,
        now: Time,
        to: NodeId,
        state: TransferState,
        out: &mut Output<R>,
    ) {
        if let TransferState::Ended(delivery) = state
            && let Some(sending) = self.sending.remove(&to)
        {
            if delivery == Delivery::Failed {
                let first = self.limits.snapshot_retry;
                let backoff = Backoff::new(first, first.saturating_mul(MAX_BACKOFF_FACTOR));
                let (backoff, until) = self.failed_peers.entry(to).or_insert((backoff, now));
                *until = now.after(backoff.next_delay());
            } else {
                self.failed_peers.remove(&to);
            }

            out.completions.push(Event::SnapshotSent { to, id: sending.header.id, delivery });
        }
    }

    fn discard<R>(&mut self, from: NodeId, id: TransferId, out: &mut Output<R>) {
        self.received.forget(from, id);
        if let Err(error) = self.snapshots.discard(from, id) {
            out.outgoing.notices.push(Notice::Failed { what: "discard a snapshot", error });
        }
    }
}

/// The transfer of a snapshot to one peer.
///
/// Chunks are buffered until the receiver acknowledges them, so after a broken connection the
/// transfer resumes from the receiver's progress without rereading the snapshot:
///
/// ```text
///   chunks   ══════════│ kept, not acknowledged │─ ─ ─ ─ ─ ─
///                 acknowledged                next
/// ```
struct OutgoingSnapshot {
    to: NodeId,
    header: SnapshotHeader,
    source: Box<dyn SnapshotSource>,
    kept: VecDeque<SnapshotChunk>,
    /// How many of the chunks in `kept` have been sent. The remaining chunks in `kept` are sent
    /// next.
    sent: usize,
    /// The number of the next chunk to read.
    next: u64,
    /// The last chunk was read.
    has_ended: bool,
    /// Whether the sender needs to learn how many chunks have arrived. The sender asks by sending
    /// the snapshot's header again, and sends no chunks until the receiver responds.
    is_asking: bool,
    /// The connection broke since the receiver last reported its progress.
    is_broken: bool,
    /// When to ask for the receiver's progress after the connection broke.
    ask_at: Time,
    /// The time at which the transfer counts as stalled, unless the receiver reports progress
    /// before then.
    stalls_at: Time,
    /// The number of consecutive stalls.
    stalls: u32,
}

/// Whether a transfer continues or has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferState {
    Running,
    Ended(Delivery),
}

/// The transfer has failed.
const FAILED: TransferState = TransferState::Ended(Delivery::Failed);

impl OutgoingSnapshot {
    /// Creates a transfer. The caller starts it by sending the header that
    /// [`OutgoingSnapshot::ask`] returns.
    fn new(
        to: NodeId,
        term: Term,
        id: TransferId,
        source: Box<dyn SnapshotSource>,
        stalls_at: Time,
    ) -> OutgoingSnapshot {
        let header =
            SnapshotHeader { id, term, meta: source.meta().clone(), bytes: source.size_bytes() };
        OutgoingSnapshot {
            to,
            header,
            source,
            kept: VecDeque::new(),
            sent: 0,
            next: 0,
            has_ended: false,
            is_asking: true,
            is_broken: false,
            ask_at: Time::NEVER,
            stalls_at,
            stalls: 0,
        }
    }

    /// When the sender will next ask the receiver for its progress. A report from the receiver
    /// postpones this time.
    fn wakes_at(&self) -> Time {
        self.ask_at.min(self.stalls_at)
    }

    /// Returns the frame that asks the receiver how many chunks it has. It is sent at the start of
    /// the transfer, and whenever chunks may have been lost.
    fn ask(&mut self) -> (NodeId, Frame) {
        self.is_asking = true;
        self.ask_at = Time::NEVER;
        (self.to, Frame::new(FrameBody::SnapshotHeader(self.header.clone().into())))
    }

    /// Handles a broken connection.
    ///
    /// Chunks may have been lost, so the sender must ask for the receiver's progress. It does so
    /// after a backoff, since the receiver may be unreachable now. A broken connection does not
    /// count as a stall.
    fn on_lost(&mut self, now: Time, limits: &DriverLimits) {
        self.is_asking = true;
        self.is_broken = true;
        self.ask_at = self.ask_at.min(now.after(limits.snapshot_retry));
    }

    /// Counts a stall: the receiver has reported no progress for too long. Too many consecutive
    /// stalls fail the transfer.
    fn on_stall(&mut self, now: Time, limits: &DriverLimits) -> TransferState {
        self.stalls += 1;
        self.stalls_at = now.after(limits.snapshot_stall);
        if self.stalls > limits.snapshot_stalls { FAILED } else { TransferState::Running }
    }

    /// Handles the receiver's report of its progress.
    fn on_progress(
        &mut self,
        progress: SnapshotProgress,
        now: Time,
        stall: Duration,
    ) -> TransferState {
        match progress.progress {
            TransferStatus::Complete => return TransferState::Ended(Delivery::Complete),
            TransferStatus::Failed => return FAILED,
            TransferStatus::Receiving => {}
        }

        let acknowledged = self.next - self.kept.len() as u64;
        if progress.chunks > self.next {
            return FAILED;
        }
        if progress.chunks < acknowledged {
            // The receiver reports fewer chunks than it has already acknowledged. Usually that is
            // just a delayed report. But if it responds to a header, the receiver has lost those
            // chunks, and a new transfer is needed.
            return if self.is_asking { FAILED } else { TransferState::Running };
        }

        let done = (progress.chunks - acknowledged) as usize;
        self.kept.drain(..done);

        // If a polled receiver has no new chunks, some were lost and are resent. If it has new
        // chunks, it is merely slow, and duplicates would delay it further.
        let is_lost = self.is_broken || (self.is_asking && done == 0);
        self.sent = if is_lost { 0 } else { self.sent.saturating_sub(done) };

        if done > 0 || self.is_asking {
            self.stalls_at = now.after(stall);
        }
        if done > 0 {
            self.stalls = 0;
        }
        self.is_asking = false;
        self.is_broken = false;
        self.ask_at = Time::NEVER;
        TransferState::Running
    }

    /// Whether a chunk may be sent now.
    fn can_send(&self, window: usize) -> bool {
        let has_more = self.sent < self.kept.len() || !self.has_ended;
        !self.is_asking && has_more && self.sent < window.max(1)
    }

    /// The next chunk to send; `None` if there are no more.
    fn next_frame(&mut self, chunk_bytes: usize) -> Result<Option<(NodeId, Frame)>, StorageError> {
        if self.sent == self.kept.len() {
            let Some(chunk) = self.source.next_chunk(chunk_bytes.max(1))? else {
                self.has_ended = true;
                return Ok(None);
            };
            self.has_ended = chunk.ends_snapshot;
            self.kept.push_back(SnapshotChunk { id: self.header.id, number: self.next, chunk });
            self.next += 1;
        }

        let chunk = self.kept[self.sent].clone();
        self.sent += 1;
        Ok(Some((self.to, Frame::new(FrameBody::SnapshotChunk(chunk)))))
    }
}

/// The snapshots that arrive from peers. This includes the snapshot that is being received, and
/// complete snapshots that wait for the core ([`balsa_raft_core::Raft`]) to install or discard
/// them.
#[derive(Default)]
struct ReceivedSnapshots {
    current: Option<IncomingSnapshot>,
    /// For each sender, the complete snapshot that waits for the core to install or discard it,
    /// with its number of chunks. Meanwhile no other snapshot is accepted from that sender, because
    /// receiving it would delete the waiting snapshot.
    complete: BTreeMap<NodeId, (TransferId, u64)>,
}

struct IncomingSnapshot {
    from: NodeId,
    id: TransferId,
    term: Term,
    meta: SnapshotMeta,
    sink: Box<dyn ChunkSink>,
    /// The number of the next chunk.
    next: u64,
}

impl ReceivedSnapshots {
    /// Handles the header of a snapshot: a peer begins to send it, or asks how many chunks have
    /// arrived.
    fn on_header<R>(
        &mut self,
        from: NodeId,
        header: SnapshotHeader,
        store: &dyn SnapshotStore,
        out: &mut Output<R>,
    ) {
        let id = header.id;
        match self.complete.get(&from) {
            Some((complete, chunks)) if *complete == id => {
                report(from, id, *chunks, TransferStatus::Complete, out);
                return;
            }
            Some(_) => {
                report(from, id, 0, TransferStatus::Failed, out);
                return;
            }
            None => {}
        }

        if let Some(current) = &mut self.current {
            if current.from == from && current.id == id {
                current.term = current.term.max(header.term);
                report(from, id, current.next, TransferStatus::Receiving, out);
                return;
            }
            // A snapshot from another sender replaces the current one only if that sender is a
            // later leader.
            if current.from != from && current.term >= header.term {
                report(from, id, 0, TransferStatus::Failed, out);
                return;
            }
        }

        self.drop_current(store, out);
        let checked = store.check_space(header.bytes);
        out.outgoing.notices.push(Notice::SnapshotOffered { fits: checked.is_ok() });

        let received = checked.and_then(|()| store.receive(from, id, header.meta.clone()));
        match received {
            Ok(sink) => {
                let SnapshotHeader { term, meta, .. } = header;
                self.current = Some(IncomingSnapshot { from, id, term, meta, sink, next: 0 });
                report(from, id, 0, TransferStatus::Receiving, out);
            }
            Err(error) => {
                out.outgoing.notices.push(Notice::Failed { what: "receive a snapshot", error });
                report(from, id, 0, TransferStatus::Failed, out);
            }
        }
    }

    /// Handles a chunk of a snapshot, and returns whether the transfer has ended. A chunk that
    /// arrives out of order is ignored. The sender then asks how many chunks have arrived, and
    /// resumes from there.
    fn on_chunk<R>(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
        store: &dyn SnapshotStore,
        out: &mut Output<R>,
    ) -> bool {
        let id = chunk.id;
        let is_current = |current: &&mut IncomingSnapshot| (current.from, current.id) == (from, id);
        let Some(current) = self.current.as_mut().filter(is_current) else { return false };
        if chunk.number > current.next {
            return false;
        }
        if chunk.number < current.next {
            report(from, id, current.next, TransferStatus::Receiving, out);
            return false;
        }

        if let Err(error) = current.sink.write(&chunk.chunk) {
            out.outgoing.notices.push(Notice::Failed { what: "receive a snapshot", error });
            self.drop_current(store, out);
            report(from, id, 0, TransferStatus::Failed, out);
            return false;
        }

        current.next += 1;
        out.outgoing.notices.push(Notice::SnapshotChunkStored);
        if !chunk.chunk.ends_snapshot {
            report(from, id, current.next, TransferStatus::Receiving, out);
        }
        chunk.chunk.ends_snapshot
    }

    /// Stops tracking a complete snapshot, after the core has decided to install or discard it.
    fn forget(&mut self, from: NodeId, id: TransferId) {
        if self.complete.get(&from).is_some_and(|(complete, _)| *complete == id) {
            self.complete.remove(&from);
        }
    }

    /// Offers a complete snapshot to the core, after checking that the state machine can open it.
    ///
    /// The check must come first, because the core may reset the log to install the snapshot. If
    /// the snapshot then turned out to be unusable, the node could neither start from it nor return
    /// to its old state.
    fn finish<R>(
        &mut self,
        store: &dyn SnapshotStore,
        validator: &dyn Validator,
        out: &mut Output<R>,
    ) -> Result<(), FatalError> {
        let Some(IncomingSnapshot { from, id, term, meta, sink, next }) = self.current.take()
        else {
            return Ok(());
        };

        let received = sink.finish().and_then(|()| store.open_received(from, id));
        match received.map(|mut snapshot| validator.check_snapshot(snapshot.as_mut())) {
            Ok(Ok(())) => {
                self.complete.insert(from, (id, next));
                out.completions.push(Event::SnapshotReceived { from, term, id, meta });
                report(from, id, next, TransferStatus::Complete, out);
            }
            Ok(Err(error @ StorageError::Rejected { .. })) => {
                return Err(FatalError::Outdated(error));
            }
            Ok(Err(error)) | Err(error) => {
                out.outgoing.notices.push(Notice::Failed { what: "complete a snapshot", error });
                discard_part(from, id, store, out);
                report(from, id, 0, TransferStatus::Failed, out);
            }
        }
        Ok(())
    }

    fn drop_current<R>(&mut self, store: &dyn SnapshotStore, out: &mut Output<R>) {
        let Some(IncomingSnapshot { from, id, sink, .. }) = self.current.take() else { return };
        drop(sink);
        discard_part(from, id, store, out);
    }
}

fn unreadable_snapshot(what: &'static str, error: StorageError) -> Notice {
    match error {
        StorageError::Corrupt { .. } => Notice::SnapshotDamaged(error),
        _ => Notice::Failed { what, error },
    }
}

/// Deletes the partial snapshot that a failed transfer has left on disk.
fn discard_part<R>(from: NodeId, id: TransferId, store: &dyn SnapshotStore, out: &mut Output<R>) {
    if let Err(error) = store.discard(from, id) {
        out.outgoing.notices.push(Notice::Failed { what: "delete a partial snapshot", error });
    }
}

fn report<R>(
    to: NodeId,
    id: TransferId,
    chunks: u64,
    progress: TransferStatus,
    out: &mut Output<R>,
) {
    let body = FrameBody::SnapshotProgress(SnapshotProgress { id, chunks, progress });
    out.outgoing.frames.push((to, Frame::new(body)));
}

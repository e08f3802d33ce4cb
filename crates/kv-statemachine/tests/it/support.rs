//! Test support: a single replica without Raft, whose entries are applied directly.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use balsa_kv_statemachine::{
    KvStateMachine, KvView, LeaseTimeEvent, LeaseTimeRequest, Operation, Reply, codec,
};
use balsa_raft_core::{Entry, EntryKind, Index, Membership, NodeId, Random, SnapshotMeta, Term};
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::SimFiles;
use balsa_raft_storage::{
    Checkpoint, Keyspace, Mutation, Order, RawStateMachine, Scan, SnapshotSource, SnapshotStore,
    StateStore, StateView, StorageError,
};
use bytes::Bytes;

pub(crate) use balsa_kv_model::random;

/// The membership that every replica starts with.
pub(crate) fn membership() -> Membership {
    Membership::from_voters([NodeId(1), NodeId(2), NodeId(3)])
}

/// A replica on an in-memory store.
pub(crate) struct Node {
    disk: MemoryDisk,
    pub store: Arc<CountingStore>,
    pub machine: KvStateMachine,
}

impl Node {
    pub(crate) fn new() -> Node {
        Node::boot(MemoryDisk::new()).expect("open store")
    }

    /// Simulates a crash: restarts without a flush.
    pub(crate) fn crash(self) -> Node {
        self.disk.restart();
        Node::boot(self.disk).expect("open store")
    }

    /// Shuts down cleanly and restarts.
    ///
    /// # Errors
    ///
    /// If the state machine fails to open.
    pub(crate) fn restart(mut self) -> Result<Node, StorageError> {
        self.machine.flush()?;
        self.disk.restart();
        Node::boot(self.disk)
    }

    /// Like [`Node::restart`], for a borrowed node.
    ///
    /// # Errors
    ///
    /// If the state machine fails to open.
    pub(crate) fn restart_in_place(&mut self) -> Result<(), StorageError> {
        let before = std::mem::replace(self, Node::new());
        *self = before.restart()?;
        Ok(())
    }

    /// Applies a membership change that removes a member.
    pub(crate) fn remove_member(&mut self, member: NodeId) {
        let mut membership = self.machine.applied().membership;
        membership.members.remove(&member);
        membership.voters.remove(&member);
        membership.removed.insert(member);
        let entry = self.entry_of(EntryKind::MEMBERSHIP, Membership::FORMAT, membership.encode());
        self.apply(&[entry]).expect("access in-memory store");
    }

    /// Starts a replica on the state that these commits leave, as after a crash.
    pub(crate) fn recover(commits: &[Vec<Mutation>]) -> Node {
        let disk = MemoryDisk::new();
        let memory = MemoryState::open(&disk, &KvStateMachine::KEYSPACES).expect("open store");
        memory.commit(commits.concat()).expect("access in-memory store");
        memory.flush().expect("access in-memory store");
        Node::boot_with(disk, Some(commits.to_vec())).expect("open store")
    }

    fn boot(disk: MemoryDisk) -> Result<Node, StorageError> {
        Node::boot_with(disk, None)
    }

    fn boot_with(
        disk: MemoryDisk,
        commits: Option<Vec<Vec<Mutation>>>,
    ) -> Result<Node, StorageError> {
        let memory = MemoryState::open(&disk, &KvStateMachine::KEYSPACES)?;
        let store =
            Arc::new(CountingStore { commits: Mutex::new(commits), ..CountingStore::new(memory) });
        let machine = KvStateMachine::open(store.clone(), SnapshotMeta::bootstrap(membership()))?;
        Ok(Node { disk, store, machine })
    }

    pub(crate) fn view(&self) -> KvView {
        self.machine.reader().view()
    }

    /// The last index applied.
    pub(crate) fn index(&self) -> Index {
        self.machine.applied().position.index
    }

    /// The next entry, with a command.
    pub(crate) fn entry(&self, operation: Operation) -> Entry {
        let payload = codec::encode(&operation);
        self.entry_of(EntryKind::COMMAND, codec::FORMAT, payload)
    }

    /// The next entry, of any kind.
    pub(crate) fn entry_of(&self, kind: EntryKind, format: u8, payload: Bytes) -> Entry {
        Entry { term: Term(1), index: self.index().next(), kind, format, payload, request: None }
    }

    /// Applies entries as one batch, with a client waiting for each.
    ///
    /// # Errors
    ///
    /// If the state machine fails.
    pub(crate) fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Option<Reply>>, StorageError> {
        self.apply_for(entries, &|_| true)
    }

    /// Like [`Node::apply`], with clients waiting for only some of the entries. Both read deferred
    /// responses too.
    pub(crate) fn apply_for(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
    ) -> Result<Vec<Option<Reply>>, StorageError> {
        let mut replies = Vec::new();
        self.machine.apply(entries, is_awaited, &mut replies)?;
        assert_eq!(replies.len(), entries.len(), "one item for each entry");
        Ok(completed(entries, replies))
    }

    /// Applies the first of these entries ahead of the log, as many as the state machine agrees to.
    pub(crate) fn apply_ahead(&mut self, entries: &[Entry]) -> Vec<Option<Reply>> {
        let mut replies = Vec::new();
        self.machine.apply_ahead(entries, &|_| true, &mut replies).expect("access in-memory store");
        completed(entries, replies)
    }

    /// Applies one command.
    pub(crate) fn run(&mut self, operation: Operation) -> Reply {
        let entry = self.entry(operation);
        let replies = self.apply(&[entry]).expect("access in-memory store");
        replies.into_iter().flatten().next().expect("a command has a reply")
    }

    /// Applies many commands in large batches.
    pub(crate) fn run_all(&mut self, operations: impl IntoIterator<Item = Operation>) {
        let first = self.index().next().0;
        let entries: Vec<Entry> = (first..)
            .zip(operations)
            .map(|(index, operation)| Entry { index: Index(index), ..self.entry(operation) })
            .collect();
        for batch in entries.chunks(10_000) {
            self.apply(batch).expect("access in-memory store");
        }
    }

    /// All rows outside the `meta` keyspace, each with the name of its keyspace.
    pub(crate) fn rows(&self) -> Vec<(&'static str, Bytes, Bytes)> {
        let view = self.store.view();
        let mut rows = Vec::new();
        for (number, name) in (0..).zip(KvStateMachine::KEYSPACES).skip(1) {
            for row in view.scan(Keyspace(number), &[], None, Order::Ascending) {
                let (key, value) = row.expect("access in-memory store");
                rows.push((name, key, value));
            }
        }
        rows
    }

    /// Checks the totals that the state machine keeps against the rows that exist.
    #[track_caller]
    pub(crate) fn assert_sizes_match_rows(&self, at: &str) {
        let rows = self.rows();
        for (space, total) in self.view().keyspace_bytes() {
            let name = KvStateMachine::KEYSPACES[usize::from(space.0)];
            let rows = rows.iter().filter(|row| row.0 == name);
            let lengths: Vec<_> = rows.map(|(_, key, value)| key.len() + value.len()).collect();
            let sum: u64 = lengths.iter().map(|length| Keyspace::row_bytes(*length)).sum();

            // The fields of a change count with a fixed length.
            let tolerance = if name == "changes" { 20 * lengths.len() as u64 } else { 0 };
            assert!(total.abs_diff(sum) <= tolerance, "{at}: {name} has {sum} bytes, not {total}");
        }
    }

    /// Removes some compacted history. Returns whether there is more.
    pub(crate) fn idle(&mut self) -> bool {
        self.machine.idle().expect("access in-memory store")
    }

    /// Finishes the removal of compacted history.
    pub(crate) fn finish_compaction(&mut self) {
        while self.idle() {}
    }

    /// Installs a snapshot of this replica on another one.
    pub(crate) fn send_snapshot(&mut self, to: &mut Node) -> Result<(), StorageError> {
        let snapshots = FileSnapshots::open(Arc::new(SimFiles::new(1)))?;
        let mut sink = snapshots.create()?;
        let covered = self.machine.prepare_snapshot()?.run(sink.as_mut())?;
        assert_eq!(covered, self.machine.applied(), "the snapshot covers the applied state");
        sink.finish(covered)?;
        to.machine.install(snapshots.open_newest()?.as_mut())
    }
}

/// The replies to these entries, with their deferred responses read.
fn completed(entries: &[Entry], mut replies: Vec<Option<Reply>>) -> Vec<Option<Reply>> {
    for (entry, reply) in entries.iter().zip(&mut replies) {
        if let Some(reply) = reply {
            reply.complete(entry).expect("read deferred response");
        }
    }
    replies
}

/// Usually fixes up a random renewal or expiry with the log index at which its lease was really
/// granted or renewed.
pub(crate) fn correct_lease_index(
    operation: Operation,
    view: &KvView,
    rng: &mut Random,
) -> Operation {
    let find = |lease| view.lease(lease).expect("access in-memory store");
    match operation {
        Operation::RenewLease { lease, granted_at } if !rng.one_in(4) => {
            let granted_at = find(lease).map_or(granted_at, |lease| lease.granted_at);
            Operation::RenewLease { lease, granted_at }
        }
        Operation::LeaseTime(LeaseTimeRequest {
            term,
            event: LeaseTimeEvent::Expired { lease, renewed_at },
        }) if !rng.one_in(4) => {
            let renewed_at = find(lease).map_or(renewed_at, |lease| lease.renewed_at);
            let event = LeaseTimeEvent::Expired { lease, renewed_at };
            Operation::LeaseTime(LeaseTimeRequest { term, event })
        }
        operation => operation,
    }
}

/// An in-memory store that counts the rows read.
pub(crate) struct CountingStore {
    inner: MemoryState,
    reads: Arc<AtomicU64>,
    seeks: Arc<AtomicU64>,
    commits: Mutex<Option<Vec<Vec<Mutation>>>>,
}

impl CountingStore {
    pub(crate) fn new(inner: MemoryState) -> CountingStore {
        CountingStore {
            inner,
            reads: Arc::default(),
            seeks: Arc::default(),
            commits: Mutex::default(),
        }
    }

    /// All commits so far. Only a replica from [`Node::recover`] records them.
    pub(crate) fn commits(&self) -> Vec<Vec<Mutation>> {
        self.commits.lock().unwrap().clone().expect("the commits are recorded")
    }

    /// The number of rows that all views have returned. A lookup counts as one.
    pub(crate) fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// The number of lookups and scans that all views have started.
    pub(crate) fn seeks(&self) -> u64 {
        self.seeks.load(Ordering::Relaxed)
    }
}

impl StateStore for CountingStore {
    fn view(&self) -> Arc<dyn StateView> {
        Arc::new(CountingView {
            inner: self.inner.view(),
            reads: self.reads.clone(),
            seeks: self.seeks.clone(),
        })
    }

    fn commit(&self, batch: Vec<Mutation>) -> Result<(), StorageError> {
        if let Some(commits) = self.commits.lock().unwrap().as_mut() {
            commits.push(batch.clone());
        }
        self.inner.commit(batch)
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.inner.flush()
    }

    fn durable_get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.inner.durable_get(space, key)
    }

    fn checkpoint(&self) -> Result<Box<dyn Checkpoint>, StorageError> {
        self.inner.checkpoint()
    }

    fn preview(
        &self,
        snapshot: &mut dyn SnapshotSource,
        keyspace: Keyspace,
    ) -> Result<Arc<dyn StateView>, StorageError> {
        self.inner.preview(snapshot, keyspace)
    }

    fn install(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        self.inner.install(snapshot)
    }

    fn install_unfinished(&self) -> bool {
        self.inner.install_unfinished()
    }

    fn finish_install(&self) -> Result<(), StorageError> {
        self.inner.finish_install()
    }

    fn reclaim(&self, has_room: &mut dyn FnMut(u64) -> bool) -> Result<bool, StorageError> {
        self.inner.reclaim(has_room)
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }
}

struct CountingView {
    inner: Arc<dyn StateView>,
    reads: Arc<AtomicU64>,
    seeks: Arc<AtomicU64>,
}

impl StateView for CountingView {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.seeks.fetch_add(1, Ordering::Relaxed);
        self.inner.get(space, key)
    }

    fn scan<'a>(
        &'a self,
        space: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> Scan<'a> {
        self.seeks.fetch_add(1, Ordering::Relaxed);
        Box::new(self.inner.scan(space, start, end, order).inspect(|_| {
            self.reads.fetch_add(1, Ordering::Relaxed);
        }))
    }
}

//! One node: a core with its disk, its state machine and its pending work.

use std::collections::{BTreeMap, VecDeque};

use balsa_raft_core::{
    Config, Effect, Effects, Entry, EntryKind, Event, HardState, Incarnation, Index, LogId,
    LogSummary, Membership, NodeId, PersistentState, Raft, RoleName, SnapshotMeta, Status,
    StopReason, Term, Time, TransferId, Write, WriteOp, WriteSeq,
};

/// The state machine: a list of all applied entries, from index 1 on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub applied: Vec<Entry>,
}

impl State {
    pub(crate) fn index(&self) -> Index {
        self.applied.last().map_or(Index::ZERO, |entry| entry.index)
    }
}

/// Work for the state machine.
#[derive(Clone, Debug)]
pub(crate) enum Batch {
    Entries(Vec<Entry>),
    /// Entries that must stay in memory.
    Ahead(Vec<Entry>),
    /// The entries in memory may be stored up to here.
    Synced(Index),
    /// The newest snapshot.
    Snapshot,
}

/// A read of old entries from the log.
#[derive(Clone, Debug)]
pub(crate) struct Fetch {
    pub id: u64,
    /// The log's epoch, which increases when entries are replaced.
    pub epoch: u64,
    pub first: Index,
    pub last: Index,
    pub max_bytes: u64,
}

/// The kinds of work that are done automatically. Other work waits for a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Auto {
    pub disk: bool,
    pub apply: bool,
    pub fetch: bool,
    pub snapshot: bool,
}

impl Default for Auto {
    fn default() -> Auto {
        Auto { disk: true, apply: true, fetch: true, snapshot: true }
    }
}

/// One node. A crash loses the core, `memory`, `writes` and all other pending work.
pub(crate) struct Node {
    pub config: Config,
    /// How many times the process was started.
    pub boots: u64,
    /// `None` while the node is down.
    pub raft: Option<Raft>,
    /// The log after all writes that were issued.
    pub memory: LogView,
    /// The log after all writes that were performed.
    pub disk: LogView,
    /// Writes issued but not yet performed.
    pub writes: VecDeque<Write>,
    /// The last write that was performed since the last start.
    pub performed: WriteSeq,
    /// The state on its disk.
    pub state: State,
    /// The entries that are applied on top of that state, in memory only.
    pub ahead: Vec<Entry>,
    pub snapshot: (SnapshotMeta, State),
    /// The snapshot cannot be read for a peer.
    pub snapshot_is_damaged: bool,
    /// Received snapshots that are not installed.
    pub received_snapshots: BTreeMap<(NodeId, TransferId), (SnapshotMeta, State)>,
    pub batches: VecDeque<Batch>,
    pub fetches: VecDeque<Fetch>,
    /// Whether the core has requested a snapshot.
    pub snapshot_wanted: bool,
    pub auto: Auto,
    /// Why the core stopped this node.
    pub stopped: Option<StopReason>,
}

impl Node {
    /// A new node that is not running yet. Its log begins after `base`.
    pub(crate) fn new(config: Config, base: SnapshotMeta, auto: Auto) -> Node {
        Node {
            config,
            boots: 0,
            raft: None,
            memory: LogView::new(base.clone()),
            disk: LogView::new(base.clone()),
            writes: VecDeque::new(),
            performed: WriteSeq(0),
            state: State::default(),
            ahead: Vec::new(),
            snapshot: (base, State::default()),
            snapshot_is_damaged: false,
            received_snapshots: BTreeMap::new(),
            batches: VecDeque::new(),
            fetches: VecDeque::new(),
            snapshot_wanted: false,
            auto,
            stopped: None,
        }
    }

    /// The incarnation of the current or most recent process. In hexadecimal, 23 is n2's third.
    pub(crate) fn incarnation(&self) -> Incarnation {
        Incarnation(self.config.id.0 * 16 + self.boots)
    }

    /// Starts the process from its disk.
    pub(crate) fn boot(&mut self, now: Time) -> Result<(), String> {
        self.boots += 1;
        self.config.incarnation = self.incarnation();
        if self.state.index() < self.disk.base.position.index {
            self.state = self.snapshot.1.clone();
        }
        let applied = self.state.index();
        let saved = PersistentState {
            hard_state: self.disk.hard_state,
            log: self.disk.summary(),
            applied,
            committed: applied,
            snapshot: self.snapshot.0.position.index,
        };
        let raft = Raft::restore(self.config.clone(), saved, now).map_err(|e| e.to_string())?;
        self.memory = self.disk.clone();
        self.raft = Some(raft);
        Ok(())
    }

    /// Kills the process. Everything that is not on disk is lost.
    pub(crate) fn crash(&mut self) {
        self.raft = None;
        self.memory = self.disk.clone();
        self.writes.clear();
        self.performed = WriteSeq(0);
        self.received_snapshots.clear();
        self.batches.clear();
        self.ahead.clear();
        self.fetches.clear();
        self.snapshot_wanted = false;
    }

    /// Gives the core one event. Also checks that [`Raft::refresh`] brings the status from before
    /// the event to the value that [`Raft::status`] returns, and that a leader that steps down
    /// reports exactly one reason.
    pub(crate) fn step(&mut self, now: Time, event: Event) -> Effects {
        let mut effects = Effects::new();
        if let Some(raft) = &mut self.raft {
            let before = raft.status();
            raft.step(now, event, &mut effects);
            let mut status = before.clone();
            let changed = raft.refresh(&mut status);
            assert_eq!(status, raft.status(), "`refresh` updates the whole status");
            assert_eq!(changed, status != before, "`refresh` reports whether anything changed");
            let stepped_down = before.role == RoleName::Leader && status.role != RoleName::Leader;
            let reasons =
                effects.iter().filter(|effect| matches!(effect, Effect::SteppedDown { .. }));
            assert_eq!(reasons.count(), usize::from(stepped_down), "one reason for stepping down");
        }
        effects
    }

    pub(crate) fn status(&self) -> Option<Status> {
        self.raft.as_ref().map(Raft::status)
    }

    /// Performs the writes up to `up_to`, in order; all writes if it is `None`.
    pub(crate) fn perform(&mut self, up_to: Option<WriteSeq>) {
        while let Some(write) = self.writes.front() {
            if up_to.is_some_and(|up_to| write.seq > up_to) {
                return;
            }
            if let WriteOp::Install { from, id, .. } | WriteOp::KeepSnapshot { from, id, .. } =
                &write.op
            {
                let received = self.received_snapshots.remove(&(*from, *id));
                self.snapshot = received.expect("the snapshot was received");
            }
            self.disk.write(&write.op);
            self.performed = write.seq;
            self.writes.pop_front();
        }
    }

    /// Applies the oldest batch. Returns the applied index.
    pub(crate) fn apply_one(&mut self) -> Option<Index> {
        match self.batches.pop_front()? {
            Batch::Entries(entries) => self.state.applied.extend(entries),
            Batch::Ahead(entries) => self.ahead.extend(entries),
            Batch::Synced(index) => {
                self.state.applied.extend(self.ahead.extract_if(.., |entry| entry.index <= index));
            }
            Batch::Snapshot => self.state = self.snapshot.1.clone(),
        }
        Some(self.ahead.last().map_or(self.state.index(), |entry| entry.index))
    }

    /// Reads the entries for the oldest fetch.
    pub(crate) fn read(&mut self) -> Option<Event> {
        let Fetch { id, epoch, first, last, max_bytes } = self.fetches.pop_front()?;
        let mut bytes = 0;
        let mut entries = Vec::new();
        for index in first.0..=last.0 {
            let Some(entry) = self.disk.entry(Index(index)) else { break };
            bytes += entry.size();
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        let entries = Some(entries).filter(|entries| !entries.is_empty());
        Some(Event::Fetched { id, epoch, entries })
    }

    /// Takes a snapshot of the current state.
    pub(crate) fn take_snapshot(&mut self) -> SnapshotMeta {
        self.snapshot_wanted = false;
        let meta =
            self.disk.summary().meta_at(self.state.index()).expect("applied index is in the log");
        self.snapshot = (meta.clone(), self.state.clone());
        meta
    }
}

/// The log and the hard state after a sequence of writes. Each node has two: one for the writes
/// that its core issued, and one for those on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogView {
    pub hard_state: HardState,
    /// The log begins after this position.
    pub base: SnapshotMeta,
    /// Consecutive entries after the base.
    pub entries: Vec<Entry>,
}

impl LogView {
    /// An empty log that begins after `base`.
    pub(crate) fn new(base: SnapshotMeta) -> LogView {
        LogView { base, ..LogView::default() }
    }

    /// Performs one write.
    pub(crate) fn write(&mut self, op: &WriteOp) {
        match op {
            WriteOp::HardState(hard_state) => self.hard_state = *hard_state,
            WriteOp::Append(entries) => {
                let keep = entries[0].index.distance_from(self.base.position.index) - 1;
                self.entries.truncate(keep as usize);
                self.entries.extend(entries.iter().cloned());
            }
            WriteOp::Purge(meta) => {
                self.entries.retain(|entry| entry.index > meta.position.index);
                self.base = meta.clone();
            }
            WriteOp::KeepSnapshot { .. } => {}
            WriteOp::Install { meta, .. } => {
                self.entries.clear();
                self.base = meta.clone();
            }
        }
    }

    pub(crate) fn last(&self) -> LogId {
        self.entries.last().map_or(self.base.position, Entry::position)
    }

    /// The entry at `index`, if it is above the base.
    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        let offset = index.distance_from(self.base.position.index).checked_sub(1)?;
        self.entries.get(offset as usize)
    }

    /// The term at `index`, the base included.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        let base = self.base.position;
        if index == base.index { Some(base.term) } else { self.entry(index).map(|e| e.term) }
    }

    /// Whether this entry is in the log, or is purged and thus in a snapshot.
    pub(crate) fn covers(&self, position: LogId) -> bool {
        position.index < self.base.position.index
            || self.term_at(position.index) == Some(position.term)
    }

    /// The memberships in the log, from the one at its base. The last one is current.
    pub(crate) fn memberships(&self) -> Vec<(Index, Membership)> {
        let entries = self.entries.iter().filter(|entry| entry.kind == EntryKind::MEMBERSHIP);
        let later = entries.map(|entry| {
            let membership = Membership::decode(entry.format, &entry.payload);
            (entry.index, membership.expect("core accepts only valid memberships"))
        });
        let first = (self.base.position.index, self.base.membership.clone());
        std::iter::once(first).chain(later).collect()
    }

    /// The current membership.
    pub(crate) fn membership(&self) -> Membership {
        self.memberships().pop().expect("the base has a membership").1
    }

    /// The log's summary, as a log store would return it.
    pub(crate) fn summary(&self) -> LogSummary {
        let mut summary = LogSummary::new(self.base.clone());
        self.entries.iter().for_each(|entry| {
            summary.append(entry).expect("the entries are consecutive");
        });
        summary
    }
}

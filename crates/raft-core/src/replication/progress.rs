//! What the leader knows about each peer's log, and how much it may send without a response.

use std::collections::VecDeque;
use std::time::Duration;

use crate::config::Limits;
use crate::history::PeerHistory;
use crate::leadership::Standing;
use crate::message::{Round, StateStatus};
use crate::repair::PeerRepair;
use crate::status::PeerState;
use crate::types::{Index, Time, TransferId};

/// The replication progress of one peer: the paper's `matchIndex` and `nextIndex`.
///
/// ```text
///   log     ═══════════════════════════════════
///           acknowledged        │ sent │ to be sent
///                           matched  next
/// ```
///
/// Invariant: `matched < next`. `matched` never decreases within a term: acknowledged entries are
/// durable, and the leader replaces none of its own entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Progress {
    pub(crate) matched: Index,
    pub(crate) next: Index,
    pub(crate) mode: SendMode,
    /// When the peer last responded in this term.
    pub(crate) contact: Time,
    /// The health of the peer's state machine, from its last heartbeat response; `None` if unknown
    /// or stale.
    pub(crate) state_status: Option<StateStatus>,
    /// The applied index in the peer's last heartbeat response.
    pub(crate) applied: Index,
    /// The newest heartbeat round that the peer has acknowledged.
    pub(crate) confirmed: Round,
    /// The last commit index that was sent to the peer.
    pub(super) sent_commit: Index,
    /// The in-flight fetch from disk for this peer.
    pub(crate) fetch: Option<PendingFetch>,
    /// Whether the peer is catching up: it was sent a snapshot, possibly by an earlier leader, and
    /// still needs the entries that follow the snapshot. The leader does not purge those entries.
    pub(super) is_catching_up: bool,
    /// When the leader last checked for a lost message.
    pub(crate) checked_at: Time,
    /// Set if the peer was removed from the cluster.
    pub(crate) removal: Option<Removal>,
    pub(crate) standing: Standing,
    pub(crate) repair: PeerRepair,
    pub(crate) is_read_replica: bool,
    pub(crate) history: PeerHistory,
    /// The logical time (`Raft::counter`) at which this read replica last got a snapshot or entries
    /// from disk. The replica that has waited longest is served first. Always 0 for other peers.
    pub(super) last_turn: u64,
}

/// What the leader sends to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SendMode {
    /// Searches for the last matching entry, one append at a time.
    Probe {
        /// Whether the leader is waiting for the peer to respond to an append. It sends no entries
        /// in the meantime.
        waiting: bool,
    },
    /// Pipelines appends, without waiting for responses.
    Replicate(InflightWindow),
    /// Sends a snapshot and nothing else.
    Snapshot {
        id: TransferId,
        /// The snapshot covers at least this index.
        index: Index,
        /// When the peer finished receiving the snapshot.
        delivered_at: Option<Time>,
        /// Whether an earlier snapshot has failed to bring the peer up to date.
        is_retry: bool,
    },
}

/// An in-flight fetch of entries from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingFetch {
    pub(crate) id: u64,
    pub(crate) first: Index,
}

/// The state of a removed peer. The leader keeps sending messages until the peer has learned that
/// its removal is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Removal {
    /// The index of the entry that removed the peer.
    pub(crate) index: Index,
    /// The first heartbeat round that told the peer that this entry is committed.
    pub(crate) informed_in_round: Option<Round>,
    pub(crate) deadline: Time,
}

/// The maximum time for which the leader keeps sending messages to a removed peer (docs/rules.md,
/// rule 8).
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

impl Progress {
    /// The progress of a new peer, whose log is still unknown. The peer's silence is measured from
    /// `now`, as if the peer had just responded.
    pub(crate) fn new(next: Index, now: Time, is_read_replica: bool) -> Progress {
        Progress {
            matched: Index::ZERO,
            next,
            mode: SendMode::Probe { waiting: false },
            contact: now,
            state_status: None,
            applied: Index::ZERO,
            confirmed: Round(0),
            sent_commit: Index::ZERO,
            fetch: None,
            is_catching_up: false,
            checked_at: now,
            removal: None,
            standing: Standing::default(),
            repair: PeerRepair::default(),
            is_read_replica,
            history: if is_read_replica { PeerHistory::Unchecked } else { PeerHistory::Same },
            last_turn: 0,
        }
    }

    /// Handles an acknowledgement up to `matched`. Once the match index is known, appends can be
    /// pipelined ([`SendMode::Replicate`]).
    pub(super) fn acknowledge(&mut self, matched: Index) {
        self.matched = self.matched.max(matched);
        self.next = self.next.max(self.matched.next());
        match &mut self.mode {
            SendMode::Replicate(inflight) => inflight.free(self.matched),
            SendMode::Probe { .. } => self.replicate(),
            SendMode::Snapshot { index, .. } => {
                if self.matched >= *index {
                    self.replicate();
                }
            }
        }
    }

    pub(super) fn take_turn(&mut self, number: u64) {
        if self.is_read_replica {
            self.last_turn = number;
        }
    }

    /// Switches to pipelined appends, beginning with the entry that follows the match index.
    pub(super) fn replicate(&mut self) {
        self.mode = SendMode::Replicate(InflightWindow::default());
        self.next = self.matched.next();
        self.fetch = None;
    }

    /// Starts probing for the last matching entry at `next`, and forgets the in-flight appends. If
    /// `waiting` is set, no entries are sent until the peer responds.
    pub(super) fn probe(&mut self, next: Index, waiting: bool) {
        self.mode = SendMode::Probe { waiting };
        self.next = next.max(self.matched.next());
        self.fetch = None;
    }

    /// Whether the peer would accept a leadership transfer.
    pub(crate) fn can_lead(&self) -> bool {
        self.state_status < Some(StateStatus::StateHangs)
    }

    /// Whether the peer can install a snapshot now. During an installation it would discard a
    /// second snapshot.
    pub(super) fn can_install(&self) -> bool {
        self.state_status.is_some_and(|state_status| state_status != StateStatus::StateHangs)
    }

    /// See [`PeerStatus::is_stalled`](crate::PeerStatus::is_stalled).
    pub(crate) fn is_stalled(&self) -> bool {
        match self.mode {
            SendMode::Probe { .. } => self.state_status.is_some(),
            SendMode::Replicate(_) => self.matched == Index::ZERO,
            SendMode::Snapshot { is_retry, .. } => is_retry,
        }
    }

    /// Whether the peer needs a snapshot, given that the leader's log begins at `first`.
    pub(crate) fn needs_snapshot(&self, first: Index) -> bool {
        self.next < first || matches!(self.mode, SendMode::Snapshot { .. })
    }

    /// The first entry that the leader must keep for this peer, given that the leader's log begins
    /// at `first`. Returns `None` if an entry that the peer needs is already purged.
    pub(super) fn needs_from(&self, first: Index) -> Option<Index> {
        let has = match self.mode {
            SendMode::Snapshot { index, .. } => index.max(self.matched),
            // The peer may have more than it has acknowledged to this leader.
            _ if self.next >= first => self.matched.max(first.prev()),
            SendMode::Probe { .. } | SendMode::Replicate(_) => self.matched,
        };
        Some(has.next()).filter(|needed| *needed >= first)
    }

    pub(crate) fn begin_removal(&mut self, index: Index, now: Time) {
        self.removal.get_or_insert(Removal {
            index,
            informed_in_round: None,
            deadline: now.after(REMOVAL_TIMEOUT),
        });
    }

    pub(crate) fn state(&self) -> PeerState {
        match self.mode {
            SendMode::Probe { .. } => PeerState::Probe,
            SendMode::Replicate(_) => PeerState::Replicate,
            SendMode::Snapshot { .. } => PeerState::Snapshot,
        }
    }
}

/// The window of in-flight appends to one follower, oldest first, with the last index and size of
/// each.
///
/// An append counts towards the byte limit until the follower has synced it, but towards the
/// message limit only until the follower has received it. A follower with a slow disk therefore
/// keeps receiving small entries, and can apply them for its own clients without waiting for that
/// disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct InflightWindow {
    pub(super) appends: VecDeque<(Index, u64)>,
    pub(crate) bytes: u64,
    /// The peer has reported that it has the entries up to here, synced or not.
    pub(crate) received: Index,
}

impl InflightWindow {
    pub(crate) fn push(&mut self, last: Index, bytes: u64) {
        self.appends.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Removes the acknowledged appends, up to `matched`.
    pub(super) fn free(&mut self, matched: Index) {
        while let Some((_, bytes)) = self.appends.front().filter(|(last, _)| *last <= matched) {
            self.bytes -= bytes;
            self.appends.pop_front();
        }
    }

    /// Whether the leader must wait for a response. One append is always allowed, however large.
    pub(super) fn is_full(&self, limits: &Limits) -> bool {
        let received = self.appends.partition_point(|(last, _)| *last <= self.received);
        let in_transit = self.appends.len() - received;
        in_transit as u64 >= limits.inflight_messages || self.bytes >= limits.inflight_bytes
    }
}

//! The writer's side of exactly-once writes: write ids, and the payload of an entry.
//!
//! A payload is a [`Header`] in postcard, followed by [`Commands`].

use std::collections::BTreeSet;
use std::ops::Range;

use balsa_raft_core::{Index, Random, planted};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{BoxError, Commands};

/// The entry format that identifies an ordinary write, as encoded by [`PendingWrite::payload`].
pub(crate) const FORMAT: u8 = 101;
/// The format of *marks*: entries that only mark the log position at which replicas are compared. A
/// mark is applied like a write without commands.
pub(crate) const MARK_FORMAT: u8 = 102;

/// Assigns sequence numbers to the writes of one process. A session needs no registration: the
/// replicas learn of it from its first write.
#[derive(Debug)]
pub(crate) struct Session {
    id: u64,
    table_bytes: u64,
    next: u64,
    /// The numbers of the writes that may still be sent.
    pending: BTreeSet<u64>,
}

impl Session {
    /// Creates a session. `id` must be unique among all processes, such as a random number.
    ///
    /// `table_bytes` is the size limit of the reply table. It is sent with each write, so that all
    /// replicas evict the same records even if their own settings differ.
    pub(crate) fn new(id: u64, table_bytes: u64) -> Session {
        Session { id, table_bytes, next: 0, pending: BTreeSet::new() }
    }

    /// Begins a write. An idempotency `key` identifies it across sessions.
    pub(crate) fn begin(&mut self, commands: Commands, key: Option<Vec<u8>>) -> PendingWrite {
        let number = self.next;
        self.next += 1;
        self.pending.insert(number);

        let finished_below = self.pending.first().copied().unwrap_or(number);
        let id =
            key.map_or(WriteId::Session { session: self.id, number, finished_below }, WriteId::Key);
        let header = Header {
            id,
            sent_at: 0,
            table_bytes: self.table_bytes,
            expired_through: 0,
            version: commands.version,
        };
        PendingWrite { number, header, commands, is_in_doubt: false }
    }

    /// Ends a write, whatever its outcome. The write must not be sent again, because later writes
    /// tell the replicas to forget it, and a retry would then not be recognized as a duplicate.
    pub(crate) fn finish(&mut self, write: &PendingWrite) {
        self.pending.remove(&write.number);
    }

    /// Gives up on a write whose outcome is unknown, and returns a handle for finding out the
    /// outcome later. `count` is the number of the write's commands, and `cluster` is the id of the
    /// cluster.
    ///
    /// Returns `None` for a write with an idempotency key. Such a write needs no handle, because it
    /// is safe to repeat.
    pub(crate) fn abandon(
        &mut self,
        write: &PendingWrite,
        count: usize,
        cluster: u64,
    ) -> Option<UnresolvedWrite> {
        self.finish(write);
        let WriteId::Session { session, number, finished_below } = write.header.id else {
            return None;
        };

        // Switch to a new session id. The next write under the old id would report the abandoned
        // write as finished, and the replicas would delete its record.
        if session == self.id {
            self.id = Random::new(self.id).bits();
        }
        let sent_at = write.header.sent_at;
        Some(UnresolvedWrite {
            cluster,
            session,
            number,
            finished_below,
            sent_at,
            commands: 0..count,
        })
    }

    /// Creates the request that determines the outcome of an abandoned write. The write may come
    /// from another session. Once the request is applied, [`UnresolvedWrite::resolution`]
    /// interprets its replies.
    ///
    /// The request is a retry of the write: it has the same id, but no commands. If the original
    /// write precedes it in the log, the request gets the original's replies. Otherwise the request
    /// is recorded under that id, so the original is skipped as a duplicate if it arrives later.
    pub(crate) fn begin_resolution(&mut self, write: &UnresolvedWrite) -> PendingWrite {
        let UnresolvedWrite { session, number, finished_below, sent_at, .. } = *write;
        let mut retry = self.begin(Commands::default(), None);
        retry.header.id = WriteId::Session { session, number, finished_below };
        retry.header.sent_at = sent_at;
        retry.set_in_doubt();
        retry
    }

    /// Whether all writes have finished.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }
}

/// A write that may be sent any number of times, and is applied at most once.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    number: u64,
    header: Header,
    commands: Commands,
    is_in_doubt: bool,
}

impl PendingWrite {
    /// Encodes the write for its next attempt, in [`FORMAT`].
    ///
    /// `applied` is the index of a committed entry, from which replicas judge the age of the write.
    /// Pass the newest index that is known, so that the write is not rejected as too old.
    pub(crate) fn payload(&mut self, applied: Index) -> Bytes {
        let is_in_doubt = self.is_in_doubt;
        planted!(RetryLooksNew, let is_in_doubt = false);
        if !is_in_doubt {
            self.header.sent_at = applied.0;
        }
        let buffer = Vec::with_capacity(64 + self.commands.bytes.len());
        let mut payload = postcard::to_extend(&self.header, buffer).expect("a header is encodable");
        payload.extend_from_slice(&self.commands.bytes);
        payload.into()
    }

    /// Makes this write tell the replicas that the idempotency keys of the entries up to `index`
    /// have expired and may be evicted. Applying an entry must not depend on a clock, so the writer
    /// makes this decision.
    pub(crate) fn expire_keys_through(&mut self, index: Index) {
        self.header.expired_through = index.0;
    }

    /// The version that this write requires. Applying the write raises the data to at least this
    /// version.
    pub(crate) fn version(&self) -> u32 {
        self.header.version
    }

    /// Records that the outcome of an attempt is unknown.
    pub(crate) fn set_in_doubt(&mut self) {
        self.is_in_doubt = true;
    }

    /// Whether an earlier attempt may have been applied. If so, the write's outcome stays unknown
    /// when a later attempt is rejected or has [expired](super::Outcome::Expired).
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }
}

/// Identifies a write whose outcome is unknown. Any node of the cluster can resolve it, so it may be
/// serialized and passed to another process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnresolvedWrite {
    cluster: u64,
    session: u64,
    number: u64,
    finished_below: u64,
    sent_at: u64,
    /// The positions of the caller's commands within the log entry, which other callers may share.
    commands: Range<usize>,
}

impl UnresolvedWrite {
    /// The id of the cluster that the write was sent to. No other cluster knows its outcome.
    pub(crate) fn cluster(&self) -> u64 {
        self.cluster
    }

    /// Narrows this handle to the command at `position`, for a caller whose command shared a log
    /// entry with others.
    pub(crate) fn for_command(&self, position: usize) -> UnresolvedWrite {
        let position = self.commands.start + position;
        UnresolvedWrite { commands: position..position + 1, ..*self }
    }

    /// Derives the outcome of the write from the replies to the request that
    /// [`Session::begin_resolution`] created.
    pub(crate) fn resolution<R>(&self, mut replies: Vec<R>) -> Resolution<R> {
        if replies.is_empty() {
            return Resolution::NotApplied;
        }
        replies.truncate(self.commands.end);
        Resolution::Applied(replies.into_iter().skip(self.commands.start).collect())
    }
}

/// The final outcome of an [`UnresolvedWrite`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution<R> {
    /// The write was applied once. There is one reply for each of its commands.
    Applied(Vec<R>),
    /// The write was not applied, and never will be. It is safe to write the commands again.
    NotApplied,
}

/// Identifies a write. All retries of the write have the same id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WriteId {
    Session {
        session: u64,
        number: u64,
        /// The session has finished all writes with numbers below this one, so replicas may forget
        /// them.
        finished_below: u64,
    },
    Key(Vec<u8>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub id: WriteId,
    /// A log index that was already committed when the write was first sent, so the write can only
    /// have been applied after it. If the reply table has evicted records after this index,
    /// replicas cannot tell whether the write is a duplicate.
    pub sent_at: u64,
    /// The size limit of the reply table.
    pub table_bytes: u64,
    /// The idempotency keys of the entries up to this index are past their retention window, and
    /// may be evicted.
    pub expired_through: u64,
    /// The version of the commands. The data has at least this version afterwards.
    pub version: u32,
}

impl Header {
    /// Splits a payload into its header and its encoded commands.
    pub(crate) fn decode(format: u8, payload: &[u8]) -> Result<(Header, &[u8]), BoxError> {
        if format != FORMAT {
            return Err(format!("unknown format {format}").into());
        }
        Ok(postcard::take_from_bytes(payload)?)
    }
}

/// A decoded payload.
pub(crate) struct Proposal<C> {
    pub header: Header,
    pub commands: Vec<C>,
}

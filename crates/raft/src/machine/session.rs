//! The writer's side of exactly-once writes: write ids, and the payload of an entry.
//!
//! A payload is a [`Header`] in postcard, followed by [`Commands`].

use std::collections::BTreeSet;
use std::ops::Range;

use balsa_raft_core::{Index, Random, planted};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{BoxError, Commands};

/// The format of entries with a [`PendingWrite::payload`].
pub(crate) const FORMAT: u8 = 101;
/// The format of entries that only mark a place in the log, at which replicas are compared. They
/// count as writes without commands.
pub(crate) const MARK_FORMAT: u8 = 102;

/// Numbers the writes of one process. It needs no registration: the first write creates it.
#[derive(Debug)]
pub(crate) struct Session {
    id: u64,
    table_bytes: u64,
    next: u64,
    /// The numbers of the writes that may still be sent.
    pending: BTreeSet<u64>,
}

impl Session {
    /// A session with an `id` that no other process has had, such as a random number. Its writes
    /// limit the reply table to `table_bytes`. The limit travels with each write, so replicas with
    /// different settings still evict alike.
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

    /// Ends a write, whatever its outcome. It must not be sent again: later writes tell the replicas
    /// to forget its reply.
    pub(crate) fn finish(&mut self, write: &PendingWrite) {
        self.pending.remove(&write.number);
    }

    /// Ends a write of `count` commands that is in doubt, so that it can be resolved later in the
    /// cluster with this id. Returns `None` for a write with a key, which is resolved by repeating it.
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

        // The next write under this id would report this one as finished, and delete its record.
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

    /// Begins to resolve a write that any session has abandoned. Pass the replies to
    /// [`UnresolvedWrite::resolution`].
    ///
    /// This is a retry without the commands. If it comes after the write in the log, it gets the
    /// write's replies. Otherwise it takes the write's place in the reply table, so that a copy that
    /// is still on its way is skipped as a duplicate.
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
    /// The payload for the next attempt, in [`FORMAT`]. `applied` is the index of any committed
    /// entry, the newer the better.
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

    /// Tells the replicas that the idempotency keys of the entries up to `index` are older than
    /// their window, and may be evicted. Replicas have no clock, so only a writer can tell.
    pub(crate) fn expire_keys_through(&mut self, index: Index) {
        self.header.expired_through = index.0;
    }

    /// The version that the data has once this write is applied, at least.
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
    /// Which commands of the entry belong to the caller.
    commands: Range<usize>,
}

impl UnresolvedWrite {
    /// The id of the cluster that the write was sent to. No other knows its outcome.
    pub(crate) fn cluster(&self) -> u64 {
        self.cluster
    }

    /// The same write, for the caller of one of its commands.
    pub(crate) fn for_command(&self, position: usize) -> UnresolvedWrite {
        let position = self.commands.start + position;
        UnresolvedWrite { commands: position..position + 1, ..*self }
    }

    /// Interprets the replies to a [resolution](Session::begin_resolution).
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

/// What all attempts of a write have in common.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WriteId {
    Session {
        session: u64,
        number: u64,
        /// The session will never ask for the replies to writes with lower numbers.
        finished_below: u64,
    },
    Key(Vec<u8>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub id: WriteId,
    /// The age of the write: no attempt that this process sent was applied at or before this index.
    pub sent_at: u64,
    /// The size limit of the reply table.
    pub table_bytes: u64,
    /// The keys of the entries up to this index have outlived their window.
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

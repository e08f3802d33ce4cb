//! The library's part of the replicated state: the applied position, the version of the data, and
//! the reply table.
//!
//! The reply table has one record for each recent write, keyed by the write's log index. A record
//! holds the write's id and its replies. Eviction depends only on the log, so all replicas evict
//! the same records. The table has two parts, each with its own size limit:
//!
//! - **Sessions** holds the writes without an idempotency key. A record is removed when its session
//!   reports that the write has finished, which keeps this part small. What remains are the last
//!   writes of processes that have exited, and writes whose outcome the writer never learned.
//!   Beyond the limit, the oldest records are evicted.
//! - **Idempotency keys** holds the writes with a key. A key is evicted only if this part is full
//!   and a writer has reported that the key's retention window has passed. If that does not free
//!   enough room, new keys are rejected.
//!
//! The size limits count only the ids, not the replies. Two releases may encode the same reply in
//! different sizes, so replicas would disagree if that size decided whether a write is applied.
//!
//! The replies of each part have a separate limit of the same size. When they exceed it, some
//! replies are dropped while their ids stay. Old replies are dropped first, and then the largest
//! ones.
//!
//! After an eviction, a write that is not in the table may still have been applied. So each part
//! remembers the index of its last evicted record, and rejects every write that was first sent
//! before that index.
//!
//! The state machine stores the table as rows. Row 0 holds the [`Summary`], the row with the
//! highest key holds the [`DataVersion`], and every other row holds the record whose log index is
//! its key.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use balsa_raft_core::{LogId, Membership, SnapshotMeta, planted};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::session::{Header, Proposal, WriteId};
use super::{AnyReplies, BoxError, Codec, DataVersion, Row, decode, fingerprint};

const SUMMARY_KEY: u64 = 0;
/// The key of the row that holds the [`DataVersion`]. The version is not part of the summary row,
/// because that row is rewritten with every batch.
const DATA_VERSION_KEY: u64 = i64::MAX as u64;
/// The format version of the rows. Changing [`RECORD_OVERHEAD_BYTES`] requires a new version.
const VERSION: u8 = 1;
/// The number of bytes that is added to each record's size for the size limit. It approximates the
/// record's overhead in the in-memory maps.
const RECORD_OVERHEAD_BYTES: u64 = 200;
/// The encoding of an empty list of replies, which is stored for a write without commands.
///
/// When a write that was never applied is resolved, this value is stored under the write's id.
/// Unlike other replies, it is never dropped to save space. It tells a later attempt to resolve the
/// same write that the write was not applied.
const NO_REPLIES: &[u8] = &[0];

/// The result of applying a log entry that holds a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome<R = AnyReplies> {
    /// The commands were applied. There is one reply for each.
    Applied(R),
    /// The write was applied by an earlier entry, with these replies.
    Duplicate(R),
    /// The write was applied by an earlier entry, but its replies were dropped or cannot be decoded.
    ReplyUnavailable,
    /// The entry was skipped, since the table has no room for its idempotency key.
    TooManyKeys,
    /// The entry was skipped, since the write is too old to tell whether it is a duplicate.
    Expired,
}

impl<R> Outcome<R> {
    pub(crate) fn map<T>(self, convert: fn(R) -> T) -> Outcome<T> {
        match self {
            Outcome::Applied(replies) => Outcome::Applied(convert(replies)),
            Outcome::Duplicate(replies) => Outcome::Duplicate(convert(replies)),
            Outcome::ReplyUnavailable => Outcome::ReplyUnavailable,
            Outcome::TooManyKeys => Outcome::TooManyKeys,
            Outcome::Expired => Outcome::Expired,
        }
    }
}

pub(crate) struct ReplyTable {
    pub applied: SnapshotMeta,
    /// `None` until the node has data.
    data_version: Option<DataVersion>,
    /// The records of writes without an idempotency key, and those with one; see [`part_of`].
    parts: [Part; 2],
    by_key: BTreeMap<Vec<u8>, u64>,
    /// Used to find the largest replies when some must be dropped. It holds the reply size and the
    /// log index of each record that has an idempotency key and replies. The last item is the
    /// oldest of the records with the largest replies.
    key_replies: BTreeSet<(u64, Reverse<u64>)>,
    /// The idempotency keys of the entries up to this index are past their retention window, and
    /// may be evicted.
    expired_through: u64,
    /// An index of the records of each session, by session id.
    sessions: BTreeMap<u64, SessionRecords>,
    /// The rows that have changed since the last batch; `None` if the machine stores no rows.
    changes: Option<BTreeMap<u64, Option<Vec<u8>>>>,
}

#[derive(Default)]
struct Part {
    records: BTreeMap<u64, Record>,
    /// The total size of the records in bytes, as measured for the size limit.
    bytes: u64,
    /// How many of `bytes` are taken by replies.
    reply_bytes: u64,
    /// The log index of the last record that was evicted.
    evicted_through: u64,
    /// The replies of all records up to this index have been dropped. This only speeds up the
    /// search for the next replies to drop, and is not stored.
    replies_dropped_through: u64,
}

impl Part {
    fn id_bytes(&self) -> u64 {
        self.bytes - self.reply_bytes
    }
}

const SESSIONS: usize = 0;
const KEYS: usize = 1;

fn part_of(id: &WriteId) -> usize {
    match id {
        WriteId::Session { .. } => SESSIONS,
        WriteId::Key(_) => KEYS,
    }
}

struct Record {
    id: WriteId,
    /// The encoded id, followed by the fingerprint of the replies and the encoded replies. The row
    /// ends after the id if the replies were dropped or could not be encoded.
    row: Bytes,
    /// Where the replies begin in the row.
    id_bytes: usize,
}

impl Record {
    fn replies(&self) -> &[u8] {
        &self.row[self.id_bytes..]
    }

    fn can_drop_replies(&self) -> bool {
        self.replies().len() > NO_REPLIES.len()
    }

    /// The size of the record in bytes, as measured for the size limit.
    fn bytes(&self) -> u64 {
        self.row.len() as u64 + RECORD_OVERHEAD_BYTES
    }
}

#[derive(Default)]
struct SessionRecords {
    /// The session has finished all writes with numbers below this one.
    ///
    /// The value is not stored separately. After a restart it is read from the session's newest
    /// record, which is the last to be removed.
    finished_below: u64,
    /// Maps the number of each write to its log index.
    by_number: BTreeMap<u64, u64>,
}

#[derive(Serialize, Deserialize)]
struct Summary {
    term: u64,
    index: u64,
    membership_format: u8,
    membership: Vec<u8>,
    evicted_through: [u64; 2],
    expired_through: u64,
    /// The number of records, to detect a state machine that has lost rows or kept deleted ones.
    records: usize,
}

impl ReplyTable {
    pub(crate) fn new(applied: SnapshotMeta) -> ReplyTable {
        ReplyTable {
            applied,
            data_version: None,
            parts: Default::default(),
            by_key: BTreeMap::new(),
            key_replies: BTreeSet::new(),
            expired_through: 0,
            sessions: BTreeMap::new(),
            changes: None,
        }
    }

    pub(crate) fn from_rows(mut rows: Vec<Row>) -> Result<ReplyTable, BoxError> {
        rows.sort_unstable_by_key(|(key, _)| *key);
        let data_version = rows.pop_if(|(key, _)| *key == DATA_VERSION_KEY);
        let mut rows = rows.into_iter();
        let Some((SUMMARY_KEY, first)) = rows.next() else { return Err("row 0 is missing".into()) };
        let Some((&VERSION, summary)) = first.split_first() else {
            return Err("a later version wrote them; upgrade this node".into());
        };
        let summary: Summary = decode(summary)?;
        if rows.len() != summary.records {
            return Err(format!("{} rows, not {}", rows.len() + 1, summary.records + 1).into());
        }
        let mut table = ReplyTable::new(SnapshotMeta {
            position: LogId::new(summary.term, summary.index),
            membership: Membership::decode(summary.membership_format, &summary.membership)?,
        });
        table.parts = summary
            .evicted_through
            .map(|evicted_through| Part { evicted_through, ..Part::default() });
        table.expired_through = summary.expired_through;
        table.data_version = data_version.map(|(_, row)| decode(&row)).transpose()?;

        for (index, row) in rows {
            let (id, replies) = postcard::take_from_bytes(&row)?;
            let id_bytes = row.len() - replies.len();
            table.insert(index, Record { id, row: row.into(), id_bytes });
        }
        Ok(table)
    }

    /// All rows, in the order of their keys.
    pub(crate) fn rows(&self) -> Vec<(u64, Bytes)> {
        let records = self.parts.iter().flat_map(|part| &part.records);
        let mut rows: Vec<_> =
            records.map(|(index, record)| (*index, record.row.clone())).collect();
        rows.push((SUMMARY_KEY, self.summary().into()));
        rows.extend(
            self.data_version.iter().map(|version| (DATA_VERSION_KEY, version_row(version).into())),
        );
        rows.sort_by_key(|(key, _)| *key);
        rows
    }

    /// The size of the reply table in bytes, as measured for its size limits.
    pub(crate) fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }

    pub(crate) fn data_version(&self) -> Option<&DataVersion> {
        self.data_version.as_ref()
    }

    /// The version of the data; 0 until the node has data.
    pub(crate) fn version(&self) -> u32 {
        self.data_version.as_ref().map_or(0, |data| data.version)
    }

    pub(crate) fn set_data_version(&mut self, version: DataVersion) {
        if let Some(changes) = &mut self.changes {
            changes.insert(DATA_VERSION_KEY, Some(version_row(&version)));
        }
        self.data_version = Some(version);
    }

    /// Starts tracking which rows must be written. `stored` are the rows that the state machine has
    /// now; any difference from the table becomes a pending change.
    pub(crate) fn track_changes(&mut self, stored: Vec<Row>) {
        let mut changes: BTreeMap<_, _> = stored.iter().map(|(key, _)| (*key, None)).collect();
        changes.extend(self.rows().into_iter().map(|(key, row)| (key, Some(row.to_vec()))));
        for (key, row) in stored {
            if changes.get(&key) == Some(&Some(row)) {
                changes.remove(&key);
            }
        }
        self.changes = Some(changes);
    }

    pub(crate) fn take_changes(&mut self) -> BTreeMap<u64, Option<Vec<u8>>> {
        let Some(mut changes) = self.changes.as_mut().map(std::mem::take) else {
            return BTreeMap::new();
        };
        changes.insert(SUMMARY_KEY, Some(self.summary()));
        changes
    }

    /// Applies the write in the log entry at `self.applied`. The write is skipped if it is a
    /// duplicate, or is too old to tell.
    pub(crate) fn apply<C, R: Serialize + DeserializeOwned>(
        &mut self,
        Proposal { header, commands }: Proposal<C>,
        codec: &impl Codec,
        mut apply: impl FnMut(C) -> Result<R, BoxError>,
    ) -> Result<Outcome<Vec<R>>, BoxError> {
        if let Some(outcome) = self.find(&header.id, header.sent_at, codec) {
            return Ok(outcome);
        }
        if !self.admit(&header) {
            return Ok(Outcome::TooManyKeys);
        }

        let mut replies = Vec::with_capacity(commands.len());
        for command in commands {
            replies.push(apply(command)?);
        }

        let part = part_of(&header.id);
        self.record(header.id, &replies, codec);
        self.shrink(part, header.table_bytes);
        Ok(Outcome::Applied(replies))
    }

    /// Returns the outcome of a write that must be skipped, because it is a duplicate or is too old
    /// to tell. Returns `None` for a new write.
    fn find<R: Serialize + DeserializeOwned>(
        &self,
        id: &WriteId,
        sent_at: u64,
        codec: &impl Codec,
    ) -> Option<Outcome<Vec<R>>> {
        let (index, is_finished) = match id {
            WriteId::Key(key) => (self.by_key.get(key), false),
            WriteId::Session { session, number, .. } => match self.sessions.get(session) {
                Some(known) => (known.by_number.get(number), *number < known.finished_below),
                None => (None, false),
            },
        };
        let part = &self.parts[part_of(id)];
        if let Some(index) = index {
            let stored = part.records[index].replies();
            if stored == NO_REPLIES {
                return Some(Outcome::Duplicate(Vec::new()));
            }
            let replies = stored.split_first_chunk().and_then(|(expected, bytes)| {
                let replies = codec.decode(bytes).ok()?;
                (fingerprint(&replies).ok()?.full.to_le_bytes() == *expected).then_some(replies)
            });
            return Some(replies.map_or(Outcome::ReplyUnavailable, Outcome::Duplicate));
        }
        let may_be_evicted = sent_at < part.evicted_through;
        planted!(AppliesExpiredRetry, let may_be_evicted = false);
        (is_finished || may_be_evicted).then_some(Outcome::Expired)
    }

    /// Makes room in the table for the idempotency key of a new write, if the write has one.
    /// Returns whether there is room.
    fn admit(&mut self, header: &Header) -> bool {
        let WriteId::Key(key) = &header.id else { return true };
        self.expired_through = self.expired_through.max(header.expired_through);

        let needed = key.len() as u64 + RECORD_OVERHEAD_BYTES;
        loop {
            let keys = &self.parts[KEYS];
            if keys.records.is_empty() || keys.id_bytes() + needed <= header.table_bytes {
                return true;
            }
            if !self.evict_oldest(KEYS, self.expired_through) {
                return false;
            }
        }
    }

    fn record<R: Serialize>(&mut self, mut id: WriteId, replies: &[R], codec: &impl Codec) {
        let mut finished = Vec::new();
        if let WriteId::Session { session, finished_below, .. } = &mut id
            && let Some(known) = self.sessions.get(session)
        {
            *finished_below = known.finished_below.max(*finished_below);
            finished.extend(known.by_number.range(..*finished_below).map(|(_, index)| *index));
        }

        let mut row = postcard::to_stdvec(&id).expect("an id is encodable");
        let id_bytes = row.len();
        let encoded = fingerprint(replies).map_err(BoxError::from).and_then(|fingerprint| {
            if replies.is_empty() {
                row.extend(NO_REPLIES);
                return Ok(());
            }
            row.extend(fingerprint.full.to_le_bytes());
            codec.encode(replies, &mut row)
        });
        if encoded.is_err() {
            row.truncate(id_bytes);
        }

        let index = self.applied.position.index.0;
        self.store(index, Record { id, row: row.into_boxed_slice().into(), id_bytes });
        for index in finished {
            self.remove(SESSIONS, index);
        }
    }

    /// Shrinks a part to its limits after a write. Idempotency keys are not evicted here, because
    /// [`ReplyTable::admit`] made room before the write.
    fn shrink(&mut self, part: usize, limit_bytes: u64) {
        let before_newest = self.applied.position.index.0 - 1;
        let old = if part == KEYS { self.expired_through } else { before_newest };
        while part == SESSIONS
            && self.parts[part].id_bytes() > limit_bytes
            && self.evict_oldest(part, old)
        {}

        while self.parts[part].reply_bytes > limit_bytes {
            let Some(index) = self.next_replies_to_drop(part, old) else { return };
            let record = self.parts[part].records.get_mut(&index).expect("the record exists");
            let reply_bytes = record.replies().len() as u64;
            // Copy the id, because a slice of the row would keep the replies in memory.
            record.row = Bytes::copy_from_slice(&record.row[..record.id_bytes]);
            if let Some(changes) = &mut self.changes {
                changes.insert(index, Some(record.row.to_vec()));
            }

            self.key_replies.remove(&(reply_bytes, Reverse(index)));
            self.parts[part].bytes -= reply_bytes;
            self.parts[part].reply_bytes -= reply_bytes;
        }
    }

    /// Picks the record whose replies are dropped next, and returns its log index.
    ///
    /// The first choice is the oldest record that still has replies, provided that its index is at
    /// most `old`. If there is no such record and `part` holds the idempotency keys, the record
    /// with the largest replies is picked.
    fn next_replies_to_drop(&mut self, part: usize, old: u64) -> Option<u64> {
        let Part { records, replies_dropped_through, .. } = &mut self.parts[part];
        let after = records.range(*replies_dropped_through + 1..);
        for (&index, record) in after.take_while(|(index, _)| **index <= old) {
            *replies_dropped_through = index;
            if record.can_drop_replies() {
                return Some(index);
            }
        }
        self.key_replies.last().filter(|_| part == KEYS).map(|(_, Reverse(index))| *index)
    }

    /// Evicts the oldest record of a part if its index is at most `through`. Returns whether it did.
    fn evict_oldest(&mut self, part: usize, through: u64) -> bool {
        let Some((&oldest, _)) = self.parts[part].records.range(..=through).next() else {
            return false;
        };
        self.remove(part, oldest);
        self.parts[part].evicted_through = oldest;
        true
    }

    /// Inserts a new record, and queues its row for the state machine to store.
    fn store(&mut self, index: u64, record: Record) {
        if let Some(changes) = &mut self.changes {
            changes.insert(index, Some(record.row.to_vec()));
        }
        self.insert(index, record);
    }

    fn insert(&mut self, index: u64, record: Record) {
        let reply_bytes = record.replies().len() as u64;
        match &record.id {
            WriteId::Key(key) => {
                self.by_key.insert(key.clone(), index);
                if record.can_drop_replies() {
                    self.key_replies.insert((reply_bytes, Reverse(index)));
                }
            }
            WriteId::Session { session, number, finished_below } => {
                let known = self.sessions.entry(*session).or_default();
                known.finished_below = *finished_below;
                known.by_number.insert(*number, index);
            }
        }

        let part = &mut self.parts[part_of(&record.id)];
        part.bytes += record.bytes();
        part.reply_bytes += reply_bytes;
        part.records.insert(index, record);
    }

    fn remove(&mut self, part: usize, index: u64) {
        let part = &mut self.parts[part];
        let record = part.records.remove(&index).expect("the maps refer to existing records");
        let reply_bytes = record.replies().len() as u64;
        part.bytes -= record.bytes();
        part.reply_bytes -= reply_bytes;

        match &record.id {
            WriteId::Key(key) => {
                self.by_key.remove(key);
                self.key_replies.remove(&(reply_bytes, Reverse(index)));
            }
            WriteId::Session { session, number, .. } => {
                let known = self.sessions.get_mut(session).expect("a record's session is known");
                known.by_number.remove(number);
                if known.by_number.is_empty() {
                    self.sessions.remove(session);
                }
            }
        }

        if let Some(changes) = &mut self.changes {
            changes.insert(index, None);
        }
    }

    fn summary(&self) -> Vec<u8> {
        let summary = Summary {
            term: self.applied.position.term.0,
            index: self.applied.position.index.0,
            membership_format: Membership::FORMAT,
            membership: self.applied.membership.encode().to_vec(),
            evicted_through: self.parts.each_ref().map(|part| part.evicted_through),
            expired_through: self.expired_through,
            records: self.parts.iter().map(|part| part.records.len()).sum(),
        };
        postcard::to_extend(&summary, vec![VERSION]).expect("a summary is encodable")
    }
}

fn version_row(version: &DataVersion) -> Vec<u8> {
    postcard::to_stdvec(version).expect("a version is encodable")
}

//! The library's part of the replicated state: the applied position, the version of the data, and
//! the reply table.
//!
//! The table has one record for each recent write, under the index of its entry. It has two parts,
//! each with a size limit, and only log entries decide what leaves them:
//!
//! - **Sessions.** A record is removed when its session reports that the write has finished, which
//!   keeps this part small. Beyond the limit the oldest records are evicted. Those are the last
//!   writes of processes that have exited, and writes that were abandoned in doubt.
//! - **Idempotency keys.** A key is evicted only beyond the limit, and only after a writer has
//!   reported that its window has passed. If that does not free enough, new keys are rejected.
//!
//! Those limits count the ids alone. The size of a reply may differ between two releases, so it must
//! not decide whether a write is applied. The replies of each part have a limit of the same size,
//! beyond which they are dropped while their ids stay: first the old ones, then the largest.
//!
//! After an eviction, a write that is not in the table may still have been applied. So each part
//! remembers the index of its last evicted record, and rejects every write that was first sent
//! before that index.
//!
//! As rows, key 0 holds the [`Summary`], the highest key the [`DataVersion`], and every other key
//! the record with that index.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use balsa_raft_core::{LogId, Membership, SnapshotMeta, planted};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::session::{Header, Proposal, WriteId};
use super::{AnyReplies, BoxError, Codec, DataVersion, Row, decode, fingerprint};

const SUMMARY_KEY: u64 = 0;
/// This has a separate row because the summary changes with every batch.
const DATA_VERSION_KEY: u64 = i64::MAX as u64;
/// The version of the rows. It also fixes [`RECORD_OVERHEAD_BYTES`].
const VERSION: u8 = 1;
/// What a record counts toward the limit in addition to its row: about its share of the maps.
const RECORD_OVERHEAD_BYTES: u64 = 200;
/// Stands for the replies of a write without commands. It is never dropped, since it tells a
/// resolution that its write was not applied.
const NO_REPLIES: &[u8] = &[0];

/// What became of an entry with a write.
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
    /// Indexed by [`part_of`].
    parts: [Part; 2],
    by_key: BTreeMap<Vec<u8>, u64>,
    /// The size of the replies and the index, for each record with a key and replies. The last one
    /// is the oldest of the largest.
    key_replies: BTreeSet<(u64, Reverse<u64>)>,
    /// The keys of the entries up to this index have outlived their window.
    expired_through: u64,
    /// The sessions that have a record.
    sessions: BTreeMap<u64, SessionRecords>,
    /// The rows that have changed since the last batch; `None` if the machine stores no rows.
    changes: Option<BTreeMap<u64, Option<Vec<u8>>>>,
}

#[derive(Default)]
struct Part {
    records: BTreeMap<u64, Record>,
    /// The size of the records, as it counts toward the limit.
    bytes: u64,
    /// How much of that size is replies.
    reply_bytes: u64,
    /// The index of the last record that was evicted.
    evicted_through: u64,
    /// No record up to this index has replies. This only shortens searches, and is not stored.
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
    /// The id, followed by the replies' fingerprint and the replies, unless they were dropped or could not be encoded.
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

    /// The size, as it counts toward the limit.
    fn bytes(&self) -> u64 {
        self.row.len() as u64 + RECORD_OVERHEAD_BYTES
    }
}

#[derive(Default)]
struct SessionRecords {
    /// As in the session's newest record, which is the last one to be removed.
    finished_below: u64,
    /// The index for each write's number.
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
    /// Detects a machine that has lost or kept too many rows.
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
            return Err(format!("there are {}, not {}", rows.len() + 1, summary.records + 1).into());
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

    /// The size of the reply table, as it counts toward the limits.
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

    /// Records changes from now on, for a machine that currently stores these rows.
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

    /// Applies the proposal of the entry at `self.applied`, unless it is or may be a duplicate.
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

    /// The outcome of a write that must not be applied.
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

    /// Makes room for the key of a new write, if it has one. Returns whether there is room.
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

    /// Makes a part fit its limits after a write. Keys were evicted before it.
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
            // A copy, since a slice would keep the replies in memory.
            record.row = Bytes::copy_from_slice(&record.row[..record.id_bytes]);
            if let Some(changes) = &mut self.changes {
                changes.insert(index, Some(record.row.to_vec()));
            }

            self.key_replies.remove(&(reply_bytes, Reverse(index)));
            self.parts[part].bytes -= reply_bytes;
            self.parts[part].reply_bytes -= reply_bytes;
        }
    }

    /// The oldest record up to the index `old` that has replies, or else the key with the largest.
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

    /// Inserts a record that the machine does not have yet.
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

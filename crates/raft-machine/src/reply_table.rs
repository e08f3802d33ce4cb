//! The library's part of the replicated state: the applied position, and the reply table.
//!
//! The table has one record for each recent write, under the index of its entry. A record is removed
//! in one of two ways, both decided by log entries alone:
//!
//! - Its session reports that the write has finished. This keeps the table small.
//! - Its part of the table exceeds the size limit, and the record is the oldest there. This removes
//!   idempotency keys and the last writes of processes that have exited. Keys and sessions are
//!   separate parts, so that a burst of large replies does not evict keys.
//!
//! After an eviction, a write that is not in the table may still have been applied. So each part
//! remembers the index of its last evicted record, and rejects every write that was first sent
//! before that index.
//!
//! As rows, key 0 holds the [`Summary`], and every other key the record with that index.

use std::collections::BTreeMap;

use balsa_raft_core::{Membership, Position, SnapshotMeta, planted};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::decode;
use crate::session::{Proposal, WriteId};
use crate::state_machine::{BoxError, Row};

const SUMMARY_KEY: u64 = 0;
/// The version of the rows. It also fixes [`RECORD_OVERHEAD_BYTES`].
const VERSION: u8 = 1;
/// What a record counts toward the limit in addition to its row: about its share of the maps.
const RECORD_OVERHEAD_BYTES: u64 = 200;

/// What became of an entry with a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<R> {
    /// The commands were applied. There is one reply for each.
    Applied(Vec<R>),
    /// The write was applied by an earlier entry, with these replies.
    Duplicate(Vec<R>),
    /// The write was applied by an earlier entry, but its replies cannot be decoded.
    Unreadable,
    /// The entry was skipped, since the write is too old to tell whether it is a duplicate.
    Expired,
}

pub(crate) struct ReplyTable {
    pub applied: SnapshotMeta,
    /// Indexed by [`part_of`].
    parts: [Part; 2],
    by_key: BTreeMap<Vec<u8>, u64>,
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
    /// The index of the last record that was evicted.
    evicted_through: u64,
}

fn part_of(id: &WriteId) -> usize {
    usize::from(matches!(id, WriteId::Key(_)))
}

struct Record {
    id: WriteId,
    /// The id, followed by the replies if they could be encoded.
    row: Bytes,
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
    /// Detects a machine that has lost or kept too many rows.
    records: usize,
}

impl ReplyTable {
    pub fn new(applied: SnapshotMeta) -> ReplyTable {
        ReplyTable {
            applied,
            parts: Default::default(),
            by_key: BTreeMap::new(),
            sessions: BTreeMap::new(),
            changes: None,
        }
    }

    pub fn from_rows(mut rows: Vec<Row>) -> Result<ReplyTable, BoxError> {
        rows.sort_unstable_by_key(|(key, _)| *key);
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
            position: Position::new(summary.term, summary.index),
            membership: Membership::decode(summary.membership_format, &summary.membership)?,
        });
        table.parts = summary
            .evicted_through
            .map(|evicted_through| Part { evicted_through, ..Part::default() });
        for (index, row) in rows {
            let (id, _replies) = postcard::take_from_bytes(&row)?;
            table.insert(index, Record { id, row: row.into() });
        }
        Ok(table)
    }

    /// All rows, in the order of their keys.
    pub fn rows(&self) -> Vec<(u64, Bytes)> {
        let records = self.parts.iter().flat_map(|part| &part.records);
        let mut rows: Vec<_> =
            records.map(|(index, record)| (*index, record.row.clone())).collect();
        rows.push((SUMMARY_KEY, self.summary().into()));
        rows.sort_by_key(|(key, _)| *key);
        rows
    }

    /// The size of the reply table, as it counts toward the limits.
    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }

    /// Records changes from now on, for a machine that currently stores these rows.
    pub fn track_changes(&mut self, stored: Vec<Row>) {
        let mut changes: BTreeMap<_, _> = stored.iter().map(|(key, _)| (*key, None)).collect();
        changes.extend(self.rows().into_iter().map(|(key, row)| (key, Some(row.to_vec()))));
        for (key, row) in stored {
            if changes.get(&key) == Some(&Some(row)) {
                changes.remove(&key);
            }
        }
        self.changes = Some(changes);
    }

    pub fn take_changes(&mut self) -> BTreeMap<u64, Option<Vec<u8>>> {
        let Some(mut changes) = self.changes.as_mut().map(std::mem::take) else {
            return BTreeMap::new();
        };
        changes.insert(SUMMARY_KEY, Some(self.summary()));
        changes
    }

    /// Applies the proposal of the entry at `self.applied`, unless it is or may be a duplicate.
    pub fn apply<C, R: Serialize + DeserializeOwned>(
        &mut self,
        Proposal { header, commands }: Proposal<C>,
        mut apply: impl FnMut(C) -> Result<R, BoxError>,
    ) -> Result<Outcome<R>, BoxError> {
        if let Some(outcome) = header.as_ref().and_then(|it| self.find(&it.id, it.sent_at)) {
            return Ok(outcome);
        }
        let mut replies = Vec::with_capacity(commands.len());
        for command in commands {
            replies.push(apply(command)?);
        }
        if let Some(header) = header {
            let part = part_of(&header.id);
            self.record(header.id, &replies);
            self.evict(part, header.table_bytes);
        }
        Ok(Outcome::Applied(replies))
    }

    /// The outcome of a write that must not be applied.
    fn find<R: DeserializeOwned>(&self, id: &WriteId, sent_at: u64) -> Option<Outcome<R>> {
        let (index, is_finished) = match id {
            WriteId::Key(key) => (self.by_key.get(key), false),
            WriteId::Session { session, number, .. } => match self.sessions.get(session) {
                Some(known) => (known.by_number.get(number), *number < known.finished_below),
                None => (None, false),
            },
        };
        let part = &self.parts[part_of(id)];
        if let Some(index) = index {
            let record = decode::<(WriteId, Vec<R>)>(&part.records[index].row);
            return Some(record.map_or(Outcome::Unreadable, |record| Outcome::Duplicate(record.1)));
        }
        let may_be_evicted = sent_at < part.evicted_through;
        planted!(AppliesExpiredRetry, let may_be_evicted = false);
        (is_finished || may_be_evicted).then_some(Outcome::Expired)
    }

    fn record<R: Serialize>(&mut self, mut id: WriteId, replies: &[R]) {
        let mut finished = Vec::new();
        let part = part_of(&id);
        if let WriteId::Session { session, finished_below, .. } = &mut id
            && let Some(known) = self.sessions.get(session)
        {
            *finished_below = known.finished_below.max(*finished_below);
            finished.extend(known.by_number.range(..*finished_below).map(|(_, index)| *index));
        }
        let row = postcard::to_stdvec(&(&id, replies)).or_else(|_| postcard::to_stdvec(&id));
        let index = self.applied.position.index.0;
        let row = row.expect("an id is encodable");
        if let Some(changes) = &mut self.changes {
            changes.insert(index, Some(row.clone()));
        }
        self.insert(index, Record { id, row: row.into_boxed_slice().into() });
        finished.into_iter().for_each(|index| self.remove(part, index));
    }

    /// Removes the oldest records until the rest fit. The newest one always stays.
    fn evict(&mut self, part: usize, limit_bytes: u64) {
        while let Part { records, bytes, .. } = &self.parts[part]
            && *bytes > limit_bytes
            && records.len() > 1
            && let Some((&oldest, _)) = records.first_key_value()
        {
            self.remove(part, oldest);
            self.parts[part].evicted_through = oldest;
        }
    }

    fn insert(&mut self, index: u64, record: Record) {
        match &record.id {
            WriteId::Key(key) => drop(self.by_key.insert(key.clone(), index)),
            WriteId::Session { session, number, finished_below } => {
                let known = self.sessions.entry(*session).or_default();
                known.finished_below = *finished_below;
                known.by_number.insert(*number, index);
            }
        }
        let part = &mut self.parts[part_of(&record.id)];
        part.bytes += record.row.len() as u64 + RECORD_OVERHEAD_BYTES;
        part.records.insert(index, record);
    }

    fn remove(&mut self, part: usize, index: u64) {
        let part = &mut self.parts[part];
        let record = part.records.remove(&index).expect("the maps refer to existing records");
        part.bytes -= record.row.len() as u64 + RECORD_OVERHEAD_BYTES;
        match record.id {
            WriteId::Key(key) => drop(self.by_key.remove(&key)),
            WriteId::Session { session, number, .. } => {
                let known = self.sessions.get_mut(&session).expect("a record's session is known");
                known.by_number.remove(&number);
                if known.by_number.is_empty() {
                    self.sessions.remove(&session);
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
            records: self.parts.iter().map(|part| part.records.len()).sum(),
        };
        postcard::to_extend(&summary, vec![VERSION]).expect("a summary is encodable")
    }
}

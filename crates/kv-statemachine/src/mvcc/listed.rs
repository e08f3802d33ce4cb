//! Keeps copies of the key ranges that clients list as a whole.
//!
//! The store holds a row of `latest` once for each time that it was overwritten, until the files
//! are merged, and a scan has to step over all of them. Listing busy keys can thus cost ten times
//! as much as listing quiet ones. A copy has each key once.
//!
//! Writes never touch a copy. It holds the range at one revision, and the next reader brings it up
//! to date from the history. If that would cost more than a scan, the copy is dropped. No row is
//! ever only in a copy, and hashes do not use the copies.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use balsa_panics::lock;
use balsa_raft_storage::StorageError;
use bytes::Bytes;

use super::rows::{Change, LatestScan, Value, Version};
use super::snapshot::{Keys, Snapshot};
use crate::types::request::KeyRange;

/// The memory for all copies, and for one of them, in bytes.
const TOTAL_BYTES: usize = 4 << 20;
const COPY_BYTES: usize = TOTAL_BYTES / 2;

/// The memory that a row takes besides its key and inline value, in bytes.
const ROW_OVERHEAD: usize = 256;

/// A range with fewer keys is cheap to scan, and is not copied. This also bounds how many copies
/// there are.
const MIN_KEYS: usize = 128;

/// The copies, with the least recently used one first.
///
/// All views of a store share them, because the keys at a given revision never change.
#[derive(Default)]
pub(crate) struct ListedRanges(Mutex<VecDeque<RangeCopy>>);

#[derive(Clone)]
struct RangeCopy {
    range: KeyRange,
    revision: i64,
    rows: Arc<[(Bytes, Version)]>,
    bytes: usize,
}

/// The rows of a copy that a request asks for.
pub(crate) struct CopiedRows {
    rows: Arc<[(Bytes, Version)]>,
    positions: Range<usize>,
}

impl CopiedRows {
    pub(crate) fn count(&self) -> u64 {
        self.positions.len() as u64
    }

    pub(crate) fn into_keys(self) -> Keys<'static> {
        Box::new(self.positions.map(move |position| Ok(self.rows[position].clone())))
    }
}

impl ListedRanges {
    /// Returns the latest keys of a range, which must be neither a single key nor empty, if a copy
    /// covers that range.
    pub(crate) fn find(
        &self,
        snapshot: Snapshot<'_>,
        range: &KeyRange,
    ) -> Result<Option<CopiedRows>, StorageError> {
        let is_usable =
            |copy: &&RangeCopy| copy.revision <= snapshot.revision && covers(&copy.range, range);
        let Some(old) = lock(&self.0).iter().rfind(is_usable).cloned() else { return Ok(None) };

        let Some(copy) = old.updated(snapshot)? else {
            lock(&self.0).retain(|copy| copy.range != old.range);
            return Ok(None);
        };

        let rows = Arc::clone(&copy.rows);
        self.insert(copy);
        let position = |bound: &[u8]| rows.partition_point(|(key, _)| key[..] < *bound);
        let positions = position(&range.key)..range.end().map_or(rows.len(), position);
        Ok(Some(CopiedRows { rows, positions }))
    }

    /// Scans all the latest keys of a range, and keeps a copy unless they are too few or too many.
    pub(crate) fn scan<'a>(
        &self,
        snapshot: Snapshot<'a>,
        range: &KeyRange,
    ) -> Result<Keys<'a>, StorageError> {
        let mut scan = LatestScan::new(snapshot.view, &range.key, range.end());
        if snapshot.counts.at_most(&range.key, range.end()) > (COPY_BYTES / ROW_OVERHEAD) as u64 {
            return Ok(Box::new(scan));
        }

        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes <= COPY_BYTES
            && let Some(row) = scan.next().transpose()?
        {
            bytes += row_bytes(&row);
            rows.push(row);
        }
        if bytes > COPY_BYTES {
            return Ok(Box::new(rows.into_iter().map(Ok).chain(scan)));
        }
        if rows.len() < MIN_KEYS {
            return Ok(Box::new(rows.into_iter().map(Ok)));
        }

        // Slices would keep the buffer of the whole request alive.
        let range = KeyRange::between(range.key.to_vec(), range.range_end.to_vec());
        let copy = RangeCopy::new(range, snapshot.revision, rows);
        let rows = CopiedRows { rows: Arc::clone(&copy.rows), positions: 0..copy.rows.len() };
        self.insert(copy);
        Ok(rows.into_keys())
    }

    /// Adds a copy in place of those that it covers, and evicts others to make room.
    fn insert(&self, new: RangeCopy) {
        let mut copies = lock(&self.0);
        copies.retain(|copy| !covers(&new.range, &copy.range));
        if new.rows.len() >= MIN_KEYS && new.bytes <= COPY_BYTES {
            copies.push_back(new);
        }
        while copies.iter().map(|copy| copy.bytes).sum::<usize>() > TOTAL_BYTES {
            copies.pop_front();
        }
    }
}

impl RangeCopy {
    fn new(range: KeyRange, revision: i64, rows: Vec<(Bytes, Version)>) -> RangeCopy {
        let bounds_bytes = range.key.len() + range.range_end.len();
        let bytes = bounds_bytes + rows.iter().map(row_bytes).sum::<usize>();
        RangeCopy { range, revision, rows: rows.into(), bytes }
    }

    /// Returns the copy at the snapshot's latest revision. Returns `None` if the changes since are
    /// compacted, or too many.
    fn updated(&self, snapshot: Snapshot<'_>) -> Result<Option<RangeCopy>, StorageError> {
        if self.revision == snapshot.revision {
            return Ok(Some(self.clone()));
        }
        if self.revision < snapshot.compact_revision {
            return Ok(None);
        }

        let mut changed = BTreeMap::new();
        let after = Change::last_of(self.revision);
        let is_complete = snapshot.visit_changes(after, self.rows.len() as u64, |change| {
            if self.range.contains(change.key) {
                let change = change.map(Bytes::copy_from_slice);
                changed.insert(change.key, change.written);
            }
        })?;
        if !is_complete {
            return Ok(None);
        }
        if changed.is_empty() {
            return Ok(Some(RangeCopy { revision: snapshot.revision, ..self.clone() }));
        }

        let mut rows = Vec::with_capacity(self.rows.len() + changed.len());
        let mut rest = &self.rows[..];
        for (key, written) in changed {
            let (before, later) = rest.split_at(rest.partition_point(|(other, _)| *other < key));
            rows.extend_from_slice(before);
            rest = match later {
                [(replaced, _), later @ ..] if *replaced == key => later,
                _ => later,
            };
            rows.extend(written.map(|version| (key, version)));
        }
        rows.extend_from_slice(rest);
        Ok(Some(RangeCopy::new(self.range.clone(), snapshot.revision, rows)))
    }
}

fn covers(outer: &KeyRange, inner: &KeyRange) -> bool {
    outer.key <= inner.key
        && outer.end().is_none_or(|outer| inner.end().is_some_and(|inner| inner <= outer))
}

fn row_bytes((key, version): &(Bytes, Version)) -> usize {
    let inline_bytes = match &version.value {
        Value::Inline(value) => value.len(),
        Value::Separate { .. } => 0,
    };
    ROW_OVERHEAD + key.len() + inline_bytes
}

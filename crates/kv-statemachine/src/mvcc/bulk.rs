//! Reads many versions and values at once, for lists, watches, hashes and backups.
//!
//! Versions are stored by key, and large values by the change that wrote them. A reader goes
//! through one of the two in order, and looks the other up in sorted batches:
//!
//! | reader | in order | in batches |
//! |---|---|---|
//! | list | `latest` | `values`: [`load_values`] |
//! | watch | `changes` | `values`: [`load_values`] |
//! | hash, backup | `changes`, and `values`: [`ValueScan`] | `latest`: [`ChangeScan`] |
//!
//! Either way, the values do not displace what the store has cached.

use std::ops::RangeInclusive;
use std::vec;

use balsa_raft_storage::{Order, Scan, StateView, StorageError};
use bytes::Bytes;

use super::rows::{
    Change, ChangeRow, LATEST, VALUES, Value, Version, changes, corrupt, ended_version,
};
use crate::types::response::KeyValue;

/// A batch of values ends after this many bytes. Views check their budget, and whether the read is
/// cancelled, between two batches.
pub(crate) const VALUE_BATCH_BYTES: usize = 512 << 10;

/// A batch of changes ends after this many [rows](ChangeRow::cost_rows).
const CHANGE_BATCH_ROWS: usize = 2048;

/// Reads the separate values of versions into them.
pub(crate) fn load_values<'a>(
    view: &dyn StateView,
    versions: impl IntoIterator<Item = &'a mut Version>,
) -> Result<(), StorageError> {
    let is_separate = |version: &&mut Version| matches!(version.value, Value::Separate { .. });
    let mut versions: Vec<&mut Version> = versions.into_iter().filter(is_separate).collect();
    versions.sort_unstable_by_key(|version| version.written);

    let mut bytes = 0;
    let ends_batch = |version: &&mut Version| {
        bytes += version.value_bytes();
        let is_full = bytes >= VALUE_BATCH_BYTES;
        if is_full {
            bytes = 0;
        }
        is_full
    };

    for batch in versions.split_inclusive_mut(ends_batch) {
        let ids: Vec<_> = batch.iter().map(|version| version.written.encode()).collect();
        let ids: Vec<&[u8]> = ids.iter().map(|id| id.as_slice()).collect();
        for (version, value) in batch.iter_mut().zip(view.get_many(VALUES, &ids)?) {
            set_value(version, value)?;
        }
    }
    Ok(())
}

/// Converts keys with their versions for a response.
pub(crate) fn key_values(
    view: &dyn StateView,
    mut versions: Vec<(Bytes, Version)>,
) -> Result<Vec<KeyValue>, StorageError> {
    load_values(view, versions.iter_mut().map(|(_, version)| version))?;
    versions.into_iter().map(|(key, version)| version.to_kv(view, &key)).collect()
}

fn set_value(version: &mut Version, found: Option<Bytes>) -> Result<(), StorageError> {
    let found = found.filter(|value| value.len() == version.value_bytes());
    let value = found.ok_or_else(|| corrupt("values", &version.written.encode()))?;
    version.value = Value::Inline(value);
    Ok(())
}

/// Reads separate values in the order in which they were written, which allows readahead.
pub(crate) struct ValueScan<'a>(Scan<'a>);

impl<'a> ValueScan<'a> {
    pub(crate) fn new(view: &'a dyn StateView, revisions: &RangeInclusive<i64>) -> ValueScan<'a> {
        let start = Change::first_of(*revisions.start()).encode();
        let end = Change::first_of(revisions.end() + 1).encode();
        ValueScan(view.scan(VALUES, &start, Some(&end), Order::Ascending))
    }

    /// Reads the separate value of a version into it. The version must be newer than the last one.
    pub(crate) fn load(&mut self, version: &mut Version) -> Result<(), StorageError> {
        if matches!(version.value, Value::Inline(_)) {
            return Ok(());
        }

        let id = version.written.encode();
        let row = self.0.find(|row| !matches!(row, Ok((at, _)) if at[..] < id[..]));
        let row = row.transpose()?.filter(|(at, _)| at[..] == id[..]);
        set_value(version, row.map(|(_, value)| value))
    }
}

/// A change, with the version that it wrote as reads would find it.
pub(crate) struct ScannedChange {
    pub change: ChangeRow,
    /// `None` for a deletion, or if the version is lost.
    pub version: Option<Version>,
    /// The revision that ended the version, if it has ended.
    pub end: Option<i64>,
}

/// The stored changes of some revisions, in order.
pub(crate) struct ChangeScan<'a> {
    view: &'a dyn StateView,
    changes: Box<dyn Iterator<Item = Result<ChangeRow, StorageError>> + 'a>,
    /// The rest of the current batch: each change with its key's row in `latest`.
    batch: vec::IntoIter<(ChangeRow, Option<Bytes>)>,
}

impl<'a> ChangeScan<'a> {
    pub(crate) fn new(view: &'a dyn StateView, revisions: &RangeInclusive<i64>) -> ChangeScan<'a> {
        let changes =
            Box::new(changes(view, Change::first_of(*revisions.start()), *revisions.end()));
        ChangeScan { view, changes, batch: vec::IntoIter::default() }
    }

    fn read_batch(&mut self) -> Result<(), StorageError> {
        let mut batch = Vec::new();
        let mut rows = 0;
        while rows < CHANGE_BATCH_ROWS
            && let Some(change) = self.changes.next().transpose()?
        {
            rows += change.cost_rows();
            batch.push((change, None));
        }

        let mut puts: Vec<_> =
            batch.iter_mut().filter(|(row, _)| !row.kind.is_deletion()).collect();
        puts.sort_unstable_by(|(one, _), (other, _)| one.key.cmp(&other.key));

        let keys: Vec<&[u8]> = puts.iter().map(|(change, _)| change.key.as_ref()).collect();
        let found = self.view.get_many(LATEST, &keys)?;
        for ((_, latest), row) in puts.into_iter().zip(found) {
            *latest = row;
        }

        self.batch = batch.into_iter();
        Ok(())
    }

    fn advance(&mut self) -> Result<Option<ScannedChange>, StorageError> {
        if self.batch.len() == 0 {
            self.read_batch()?;
        }
        let Some((change, latest)) = self.batch.next() else { return Ok(None) };
        if change.kind.is_deletion() {
            return Ok(Some(ScannedChange { change, version: None, end: None }));
        }

        let latest = latest.map(|row| Version::decode("latest", &row)).transpose()?;
        let newest = latest.as_ref().map(|version| version.written);
        if newest == Some(change.at) {
            return Ok(Some(ScannedChange { change, version: latest, end: None }));
        }

        let ended = ended_version(self.view, &change.key, newest, change.at)?;
        let (version, end) = ended.filter(|(version, _)| version.written == change.at).unzip();
        Ok(Some(ScannedChange { change, version, end }))
    }
}

impl Iterator for ChangeScan<'_> {
    type Item = Result<ScannedChange, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

//! Reads many versions and values at once, for lists, watches, hashes and backups.
//!
//! A reader goes through one keyspace in order, and looks up whatever else it needs in sorted
//! batches:
//!
//! | reader | in order | in batches |
//! |---|---|---|
//! | list | `latest` | `values`: [`load_values`] |
//! | list at an old revision | `latest` and `marks` | `changes`: [`get_sorted`]; `values` |
//! | watch | `changes` | `values`; `changes` for previous versions: [`find_versions`] |
//! | hash, backup | `changes` and `values`: [`HistoryScan`] | `latest` and `values`, for the compacted revisions only |
//!
//! Neither long scans nor the batched lookups of values evict much from the store's cache.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::vec;

use balsa_raft_storage::{Cursor, Keyspace, StateView, StorageError};
use bytes::Bytes;

use super::rows::{
    CHANGES, Change, ChangeRow, LATEST, VALUES, Value, Version, corrupt, old_version,
};
use crate::state::meta::AppliedState;
use crate::types::limits::READ_ROW_OVERHEAD;
use crate::types::response::KeyValue;

/// The target size of a batch of values, in bytes. A read checks for cancellation and for an
/// exceeded budget only between batches.
pub(crate) const VALUE_BATCH_BYTES: usize = 512 << 10;

/// The maximum size of a [`HistoryScan`]'s cache of history lookups, in bytes.
const REMEMBERED_BYTES: u64 = 4 << 20;

/// For fewer keys than this, [`get_sorted`] does not try a scan.
const MIN_SCANNED_KEYS: usize = 32;

/// About how many rows a scan can step over in the time of one lookup.
const STEPS_PER_LOOKUP: usize = 4;

/// Loads the large values of these versions from the `values` keyspace, and stores each value
/// inline in its version.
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

/// Converts keys and their versions to the [`KeyValue`]s of a response.
pub(crate) fn key_values(
    view: &dyn StateView,
    mut versions: Vec<(Bytes, Version)>,
) -> Result<Vec<KeyValue>, StorageError> {
    load_values(view, versions.iter_mut().map(|(_, version)| version))?;
    versions.into_iter().map(|(key, version)| version.into_kv(view, key)).collect()
}

/// Stores a value from the `values` keyspace inline in its version.
fn set_value<B: AsRef<[u8]>>(
    version: &mut Version<B>,
    found: Option<B>,
) -> Result<(), StorageError> {
    let found = found.filter(|value| value.as_ref().len() == version.value_bytes());
    let value = found.ok_or_else(|| corrupt("values", &version.written.encode()))?;
    version.value = Value::Inline(value);
    Ok(())
}

/// Looks up distinct keys, given in ascending order, and calls `visit` with the position and the row
/// of each.
///
/// Stepping to the next row costs a fraction of a lookup. So this scans for as long as the keys lie
/// close together, and looks up only the rest.
pub(crate) fn get_sorted(
    view: &dyn StateView,
    space: Keyspace,
    keys: &[&[u8]],
    mut visit: impl FnMut(usize, Option<&[u8]>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut visited = 0;

    if keys.len() >= MIN_SCANNED_KEYS {
        let end = [keys[keys.len() - 1], &[0]].concat();
        let mut rows = view.cursor(space, keys[0], Some(&end));
        let mut allowance = STEPS_PER_LOOKUP;
        while allowance > 0
            && let Some((key, row)) = rows.next()?
        {
            allowance = allowance.saturating_sub(1 + key.len().max(row.len()) / 1024);
            while let Some(wanted) = keys.get(visited).filter(|wanted| **wanted <= key) {
                visit(visited, (*wanted == key).then_some(row))?;
                visited += 1;
                allowance += STEPS_PER_LOOKUP;
            }
        }
    }

    for (position, row) in (visited..).zip(view.get_many(space, &keys[visited..])?) {
        visit(position, row.as_deref())?;
    }
    Ok(())
}

/// Looks up the version that each of the given changes wrote. Versions that a compaction has
/// removed are omitted.
pub(crate) fn find_versions(
    view: &dyn StateView,
    changes: impl IntoIterator<Item = Change>,
) -> Result<BTreeMap<Change, Version>, StorageError> {
    let mut ids: Vec<_> = changes.into_iter().map(Change::encode).collect();
    ids.sort_unstable();
    let ids: Vec<&[u8]> = ids.iter().map(|id| id.as_slice()).collect();

    let mut versions = BTreeMap::new();
    for (id, row) in ids.iter().zip(view.get_many(CHANGES, &ids)?) {
        let Some(row) = row else { continue };
        let change = ChangeRow::decode(id, &row)?;
        versions.extend(change.written.map(|version| (change.at, version)));
    }
    Ok(versions)
}

/// A scan over the changes in a range of revisions, in order. It omits the changes that the last
/// compaction has discarded.
///
/// Each replica removes compacted rows at its own pace, but this scan returns the same changes on
/// all replicas:
///
/// - all changes after the compact revision;
/// - the deletions at the compact revision;
/// - the puts at or before the compact revision whose versions were still current at that revision.
pub(crate) struct HistoryScan<'a> {
    view: &'a dyn StateView,
    /// The changes up to the compact revision, which are read in batches; `None` once all are read.
    compacted: Option<Box<dyn Cursor + 'a>>,
    /// The changes after the compact revision.
    newer: Box<dyn Cursor + 'a>,
    /// The rest of the current batch.
    batch: vec::IntoIter<ChangeRow>,
    compact_revision: i64,
    /// The revisions in which a put may be obsolete. The scan returns such a put only if it wrote
    /// the version that was current at the revision `current_at`.
    doubtful: RangeInclusive<i64>,
    current_at: i64,
    /// Maps a key to the change that wrote its version as of the revision `current_at`. Only keys
    /// that have changed since that revision are cached.
    ///
    /// Finding that change takes a seek. Without the cache, the seek would be repeated for each of
    /// a busy key's thousands of changes.
    remembered: BTreeMap<Bytes, Option<Change>>,
    remembered_bytes: u64,
    /// A scan over the large values written after the compact revision; `None` if the caller needs
    /// no values.
    values: Option<Box<dyn Cursor + 'a>>,
}

impl<'a> HistoryScan<'a> {
    /// Creates a scan that does not load large values, which are stored separately.
    pub(crate) fn new(
        view: &'a dyn StateView,
        state: &AppliedState,
        revisions: &RangeInclusive<i64>,
    ) -> HistoryScan<'a> {
        let compact_revision = state.compact_revision;
        // Puts at the compact revision must be checked even after removal has finished, because
        // removal keeps a version that was both written and replaced at that revision.
        let is_removing = state.progress.is_pending(compact_revision);
        let first_doubtful = if is_removing { 0 } else { compact_revision };

        let [first, first_newer, end] = bounds(state, revisions);
        HistoryScan {
            view,
            compacted: (first < first_newer)
                .then(|| view.cursor(CHANGES, &first, Some(&first_newer))),
            newer: view.cursor(CHANGES, &first_newer, Some(&end)),
            batch: vec::IntoIter::default(),
            compact_revision,
            doubtful: first_doubtful..=compact_revision,
            current_at: compact_revision,
            remembered: BTreeMap::new(),
            remembered_bytes: 0,
            values: None,
        }
    }

    /// Creates a scan that loads the value of every version.
    pub(crate) fn with_values(
        view: &'a dyn StateView,
        state: &AppliedState,
        revisions: &RangeInclusive<i64>,
    ) -> HistoryScan<'a> {
        // Values after the compact revision are scanned, which allows readahead. Older values are
        // looked up individually, because a scan would also have to read the many deleted values
        // that are still in the store's files.
        let [_, first_newer, end] = bounds(state, revisions);
        let values = view.cursor(VALUES, &first_newer, Some(&end));
        HistoryScan { values: Some(values), ..HistoryScan::new(view, state, revisions) }
    }

    /// Makes the scan omit more of the compacted history. A put at or before the compact revision
    /// is then omitted if its key was overwritten or deleted by `revision`.
    pub(crate) fn omit_ended_by(self, revision: i64) -> HistoryScan<'a> {
        if revision <= self.compact_revision {
            return self;
        }
        HistoryScan { doubtful: 0..=self.compact_revision, current_at: revision, ..self }
    }

    /// Visits all changes. Unlike the iterator, this does not copy those after the compact revision.
    pub(crate) fn visit(
        mut self,
        mut visit: impl FnMut(&ChangeRow<&[u8]>),
    ) -> Result<(), StorageError> {
        while let Some(change) = self.next_compacted()? {
            visit(&change.map(|part| part));
        }
        while let Some(change) = self.next_newer()? {
            visit(&change);
        }
        Ok(())
    }

    fn advance(&mut self) -> Result<Option<ChangeRow>, StorageError> {
        match self.next_compacted()? {
            None => Ok(self.next_newer()?.map(|change| change.map(Bytes::copy_from_slice))),
            compacted => Ok(compacted),
        }
    }

    fn next_compacted(&mut self) -> Result<Option<ChangeRow>, StorageError> {
        while self.batch.len() == 0 && self.compacted.is_some() {
            self.batch = self.read_compacted()?.into_iter();
        }
        Ok(self.batch.next())
    }

    fn next_newer(&mut self) -> Result<Option<ChangeRow<&[u8]>>, StorageError> {
        let Some((id, row)) = self.newer.next()? else { return Ok(None) };
        let mut change = ChangeRow::parse(id, row)?;

        if let Some(version) = change.written.as_mut().filter(|version| version.is_large())
            && let Some(values) = &mut self.values
        {
            let found = values.next()?.filter(|(found, _)| *found == id);
            set_value(version, found.map(|(_, value)| value))?;
        }
        Ok(Some(change))
    }

    /// Reads the next batch of changes from the compacted revisions.
    fn read_compacted(&mut self) -> Result<Vec<ChangeRow>, StorageError> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < VALUE_BATCH_BYTES
            && let Some(compacted) = &mut self.compacted
        {
            let Some((id, row)) = compacted.next()? else {
                self.compacted = None;
                break;
            };
            let change = ChangeRow::parse(id, row)?;
            let value_bytes = change.written.as_ref().map_or(0, Version::value_bytes);
            bytes += READ_ROW_OVERHEAD as usize + change.key.len() + value_bytes;
            if !change.is_deletion() || change.at.main == self.compact_revision {
                batch.push(change.map(Bytes::copy_from_slice));
            }
        }

        let current = self.current_versions(&batch)?;
        batch.retain(|change| {
            !self.is_doubtful(change) || current.binary_search(&change.at).is_ok()
        });
        if self.values.is_some() {
            load_values(self.view, batch.iter_mut().filter_map(|change| change.written.as_mut()))?;
        }
        Ok(batch)
    }

    fn is_doubtful(&self, change: &ChangeRow) -> bool {
        !change.is_deletion() && self.doubtful.contains(&change.at.main)
    }

    /// Looks up the keys that `batch` puts in the `doubtful` revisions. Returns the changes that
    /// wrote the versions of those keys as of `current_at`, sorted.
    fn current_versions(&mut self, batch: &[ChangeRow]) -> Result<Vec<Change>, StorageError> {
        let mut current = Vec::new();
        let mut keys = Vec::new();
        for change in batch.iter().filter(|change| self.is_doubtful(change)) {
            match self.remembered.get(&change.key) {
                Some(written) => current.extend(*written),
                None => keys.push(&change.key[..]),
            }
        }
        keys.sort_unstable();
        keys.dedup();

        let after = Change::last_of(self.current_at);
        let view = self.view;
        get_sorted(view, LATEST, &keys, |position, row| {
            match row.map(Version::parse).transpose()? {
                Some(version) if version.written <= after => current.push(version.written),
                newest => {
                    let newest = newest.map(|version| version.map(Bytes::copy_from_slice));
                    let version = old_version(view, keys[position], newest.as_ref(), after)?;
                    let written = version.map(|version| version.written);
                    self.remember(keys[position], written);
                    current.extend(written);
                }
            }
            Ok(())
        })?;

        current.sort_unstable();
        Ok(current)
    }

    fn remember(&mut self, key: &[u8], written: Option<Change>) {
        if self.remembered_bytes > REMEMBERED_BYTES {
            self.remembered.clear();
            self.remembered_bytes = 0;
        }
        self.remembered_bytes += READ_ROW_OVERHEAD + key.len() as u64;
        self.remembered.insert(Bytes::copy_from_slice(key), written);
    }
}

/// The ids at which `revisions` begin, pass the compact revision, and end.
fn bounds(state: &AppliedState, revisions: &RangeInclusive<i64>) -> [[u8; Change::LENGTH]; 3] {
    let first = *revisions.start();
    let end = first.max(revisions.end() + 1);
    let first_newer = (state.compact_revision + 1).clamp(first, end);
    [first, first_newer, end].map(|revision| Change::first_of(revision).encode())
}

impl Iterator for HistoryScan<'_> {
    type Item = Result<ChangeRow, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

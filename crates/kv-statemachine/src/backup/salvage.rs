//! Finds the keys that can still be read in a damaged state.
//!
//! A scan stops at the first damaged block, and cannot tell where the next intact block begins. The
//! `latest` keyspace is therefore scanned from both ends, which leaves a gap in the middle. The
//! keys in the gap are found in the history (the `changes` keyspace), and are looked up one by one.
//!
//! A lookup that needs a damaged block fails. It never returns an older version instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use balsa_raft_storage::{Keyspace, Order, StateView, StorageError};
use bytes::Bytes;

use crate::mvcc::rows::{CHANGES, Change, ChangeRow, LATEST, latest};

/// Keys that could not be read from a damaged store, and are therefore missing from its backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LostKeys {
    /// A key whose current version cannot be read.
    Key(Bytes),
    /// An unknown number of keys between two known keys. `None` stands for the start or the end of
    /// the key space.
    Between(Option<Bytes>, Option<Bytes>),
}

impl fmt::Display for LostKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |key: &Bytes| format!("\"{}\"", key.escape_ascii());
        match self {
            LostKeys::Key(key) => f.write_str(&quoted(key)),
            LostKeys::Between(after, before) => write!(
                f,
                "unknown keys between {} and {}",
                after.as_ref().map_or("the start".to_owned(), quoted),
                before.as_ref().map_or("the end".to_owned(), quoted)
            ),
        }
    }
}

/// The keys of a damaged state.
pub(crate) struct SalvagedKeys {
    /// The keys whose current version can be read, indexed by the change that wrote that version.
    pub intact: BTreeMap<Change, Bytes>,
    pub lost: Vec<LostKeys>,
}

/// The range of rows that damage hides from both the forward and the backward scan. Both bounds are
/// exclusive.
type Gap = (Option<Bytes>, Option<Bytes>);

impl SalvagedKeys {
    /// Tries to read every key and its value, to find out which keys are intact and which are lost.
    pub(crate) fn find(view: &dyn StateView) -> Result<SalvagedKeys, StorageError> {
        let (keys, unknown) = key_names(view)?;
        let mut salvaged = SalvagedKeys { intact: BTreeMap::new(), lost: Vec::from_iter(unknown) };
        for key in keys {
            let read = || match latest(view, &key)? {
                Some(version) => version.value(view).map(|_| Some(version.written)),
                None => Ok(None),
            };
            match read() {
                Ok(written) => salvaged.intact.extend(written.map(|written| (written, key))),
                Err(error) if error.is_damage() => salvaged.lost.push(LostKeys::Key(key)),
                Err(error) => return Err(error),
            }
        }
        Ok(salvaged)
    }
}

/// Returns the names of all keys.
///
/// If damage may have hidden some keys, this also returns the key range that is affected. Within
/// that range, the returned names may be incomplete, and may include deleted keys.
pub(crate) fn key_names(
    view: &dyn StateView,
) -> Result<(BTreeSet<Bytes>, Option<LostKeys>), StorageError> {
    let mut keys = BTreeSet::new();
    let gap = scan_from_both_ends(view, LATEST, &mut |key, _| {
        keys.insert(key);
        Ok(())
    })?;
    let Some((after, before)) = gap else { return Ok((keys, None)) };

    // The last change of each key in the gap, and whether it was a deletion.
    let mut last_changes = BTreeMap::new();
    let unread_changes = scan_from_both_ends(view, CHANGES, &mut |id, row| {
        let ChangeRow { at, key, written, .. } = ChangeRow::decode(&id, &row)?;
        if after.as_ref().is_none_or(|after| key > after)
            && before.as_ref().is_none_or(|before| key < before)
        {
            let change = (at, written.is_none());
            let last = last_changes.entry(key).or_insert(change);
            *last = change.max(*last);
        }
        Ok(())
    })?;

    last_changes.retain(|_, (_, is_deletion)| !*is_deletion);
    keys.extend(last_changes.into_keys());
    Ok((keys, unread_changes.map(|_| LostKeys::Between(after, before))))
}

/// Visits the rows before the first damaged block and after the last damaged block. Returns the gap
/// between them, or `None` if the keyspace is intact.
fn scan_from_both_ends(
    view: &dyn StateView,
    keyspace: Keyspace,
    visit: &mut dyn FnMut(Bytes, Bytes) -> Result<(), StorageError>,
) -> Result<Option<Gap>, StorageError> {
    let mut gap = (None, None);
    for (order, reached) in [(Order::Ascending, &mut gap.0), (Order::Descending, &mut gap.1)] {
        let scanned = view.scan(keyspace, &[], None, order).try_for_each(|row| {
            let (key, value) = row?;
            visit(key.clone(), value)?;
            *reached = Some(key);
            Ok::<_, StorageError>(())
        });
        match scanned {
            Ok(()) => return Ok(None),
            Err(error) if error.is_damage() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Some(gap))
}

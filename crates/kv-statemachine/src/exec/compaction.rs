//! Executes compactions, and removes the compacted rows incrementally.

use balsa_raft_storage::StorageError;
use bytes::Bytes;

use crate::exec::writer::Writer;
use crate::mvcc::bulk::find_versions;
use crate::mvcc::rows::{CHANGES, Change, ChangeRow, MARKS, VALUES, changes, mark_key};
use crate::state::meta::RemovalProgress;
use crate::types::error::KvError;
use crate::types::limits::{MAX_INLINE_BYTES, MAX_REMOVED_BYTES, MAX_REVISION};

/// Applies a compaction.
///
/// A compaction to revision *c* takes effect immediately: later reads below *c* are rejected, and
/// hashes exclude versions that ended at or below *c*. The rows are removed later, in bounded
/// steps, so that no command waits for them. Removal progress affects no response or hash, so it
/// may differ between replicas.
///
/// # Errors
///
/// [`KvError::Compacted`] if `revision` is at or below the last compaction, and
/// [`KvError::FutureRevision`] if it is above the latest revision.
pub(crate) fn compact(writer: &mut Writer, revision: i64) -> Result<(), KvError> {
    if revision <= writer.compact_revision {
        return Err(KvError::Compacted);
    }
    if revision > writer.revision {
        return Err(KvError::FutureRevision);
    }

    // Removal keeps some changes at the compact revision itself. If it has reached the old compact
    // revision, rewind to the start of that revision so that they are removed too. Otherwise let it
    // continue from its current position: if every compaction restarted the removal, it might never
    // finish.
    if writer.progress.next.main == writer.compact_revision {
        writer.progress.next = Change::first_of(writer.compact_revision);
    }
    writer.compact_revision = revision;
    Ok(())
}

/// Raises the revision to `to`, and compacts at that revision. The skipped revisions have no
/// changes. Does nothing if the revision is already `to` or higher.
///
/// # Errors
///
/// [`KvError::FutureRevision`] above [`MAX_REVISION`].
pub(crate) fn bump_revision(writer: &mut Writer, to: i64) -> Result<(), KvError> {
    if to > MAX_REVISION {
        return Err(KvError::FutureRevision);
    }
    if to <= writer.revision {
        return Ok(());
    }
    writer.revision = to;
    compact(writer, to)
}

/// Performs one step of removing compacted history from the store. The step examines at most
/// `max_examined` changes, and fewer if their keys are long.
///
/// This walks the changes up to the compact revision *c*. For each change, it removes the version
/// that the change replaced or deleted. It also removes the rows that record deletions.
///
/// A client may still watch from *c*, so all changes made at *c* itself are kept. The next
/// compaction examines *c* again and removes those that are obsolete.
pub(crate) fn remove_compacted(
    writer: &mut Writer,
    max_examined: usize,
) -> Result<(), StorageError> {
    let target = writer.compact_revision;
    if !writer.progress.is_pending(target) {
        return Ok(());
    }

    let (rows, is_end) = next_changes(writer, writer.progress.next, max_examined)?;

    // The revision at which removal resumes may have been examined before, so the previous versions
    // of its changes may already be gone. Look up which of them remain. Later revisions have not
    // been examined yet, and need no such check.
    let resumed = writer.progress.next.main;
    let repeated = rows.iter().take_while(|row| row.at.main == resumed);
    let repeated = repeated.filter_map(|row| Some(row.previous?.written));
    let remaining = find_versions(&writer.overlay, repeated)?;

    let overlay = &mut writer.overlay;
    for row in &rows {
        let id = |change: Change| Bytes::copy_from_slice(&change.encode());

        if let Some(previous) = row.previous
            && previous.written.main < target
            && (row.at.main > resumed || remaining.contains_key(&previous.written))
        {
            writer.activity.removed_versions += 1;
            overlay.totals.subtract_change(&row.key, previous.value_bytes);
            overlay.delete(CHANGES, id(previous.written));
            if previous.value_bytes > MAX_INLINE_BYTES {
                overlay.remove(VALUES, id(previous.written), previous.value_bytes);
            }

            // Remove the change's row in `marks` too, the index through which reads at old
            // revisions enter a key's history.
            if row.is_marked {
                overlay.remove(MARKS, mark_key(&row.key, row.at), size_of::<i64>());
            }
        }

        if row.is_deletion() && row.at.main < target {
            overlay.totals.subtract_change(&row.key, 0);
            overlay.delete(CHANGES, id(row.at));
        }
    }

    match rows.last() {
        Some(last) if !is_end => {
            writer.progress.next = last.at.next();
        }
        _ => writer.progress = RemovalProgress { through: target, next: Change::first_of(target) },
    }
    Ok(())
}

/// Returns the next batch of changes for [`remove_compacted`] to examine. The flag is true if no
/// changes remain after this batch.
fn next_changes(
    writer: &Writer,
    next: Change,
    max_examined: usize,
) -> Result<(Vec<ChangeRow>, bool), StorageError> {
    let mut rows = Vec::new();
    let mut key_bytes = 0;

    for row in changes(&writer.overlay, next, writer.compact_revision) {
        if rows.len() == max_examined || key_bytes >= MAX_REMOVED_BYTES {
            return Ok((rows, false));
        }
        let row = row?;
        key_bytes += row.key.len();
        rows.push(row);
    }
    Ok((rows, true))
}

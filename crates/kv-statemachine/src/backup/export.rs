//! Exports a view of the store as a backup.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write;

use balsa_raft_storage::StorageError;
use bytes::Bytes;

use super::bolt::{BoltWriter, Meta};
use super::salvage::{LostKeys, SalvagedKeys};
use super::{
    ALARMS, APPLIED_INDEX, AUTH, AUTH_ENABLED, AUTH_REVISION, BackupError, FINISHED_COMPACTION,
    KEYS, LEASES, META, ROLES, SCHEDULED_COMPACTION, STORAGE_VERSION, USERS, VERSION,
};
use crate::codec::backup as codec;
use crate::mvcc::bulk::HistoryScan;
use crate::mvcc::rows::{Change, ChangeRow, Value, Version, changes, corrupt, latest};
use crate::read::view::KvView;
use crate::types::response::Lease;

type Row = Result<(Bytes, Bytes), BackupError>;

/// Writes a backup of one view of the store. The size of the backup is known before it is written.
///
/// A bbolt database records its size in its first pages, so the size must be known before writing
/// starts. The exporter therefore scans the store's history twice. The first scan only measures the
/// backup, and the second scan writes it. This needs no temporary file and little memory.
pub struct Exporter {
    view: KvView,
    meta: Meta,
    /// The keys that could be read from a damaged store. If set, the backup contains only the
    /// current versions of these keys.
    salvaged: Option<SalvagedKeys>,
}

impl fmt::Debug for Exporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exporter")
            .field("view", &self.view)
            .field("size_bytes", &self.size_bytes())
            .finish_non_exhaustive()
    }
}

impl Exporter {
    /// Creates an exporter for `view`, and computes the size of the backup.
    ///
    /// This scans the history once, but does not read the large values that are stored separately.
    ///
    /// # Errors
    ///
    /// If the disk fails or the view is [cancelled](KvView::cancellable).
    pub fn measure(view: KvView) -> Result<Exporter, BackupError> {
        // Only lengths matter, so slices of one buffer stand in for values and rows.
        let mut buffer = Bytes::new();
        let mut placeholder = |length: usize| {
            if buffer.len() < length {
                buffer = vec![0; 2 * length].into();
            }
            buffer.slice(..length)
        };

        let rows = view.view.as_ref();
        let keys = HistoryScan::new(rows, &view.applied, &(0..=view.revision())).map(|change| {
            key_row(change?, |key, version| {
                let value = Value::Inline(placeholder(version.value_bytes()));
                let kv = Version { value, ..version }.to_kv(rows, key)?;
                Ok(placeholder(codec::key_value_length(kv)))
            })
        });

        let meta = write_history(&view, keys, None)?;
        Ok(Exporter { view, meta, salvaged: None })
    }

    /// Creates an exporter for a damaged store, and computes the size of the backup. The backup
    /// contains only the keys that can still be read.
    ///
    /// The backup contains no history. The exporter keeps the names of all keys in memory.
    ///
    /// # Errors
    ///
    /// If the disk fails, or the leases are damaged.
    pub fn salvage(view: KvView) -> Result<Exporter, BackupError> {
        let salvaged = SalvagedKeys::find(view.view.as_ref())?;
        let meta = write_salvaged(&view, &salvaged, None)?;
        Ok(Exporter { view, meta, salvaged: Some(salvaged) })
    }

    /// The keys that a [salvage](Exporter::salvage) has left out; `None` for an ordinary backup.
    pub fn lost_keys(&self) -> Option<&[LostKeys]> {
        self.salvaged.as_ref().map(|salvaged| &salvaged.lost[..])
    }

    /// The number of keys in the backup.
    pub fn key_count(&self) -> u64 {
        self.salvaged.as_ref().map_or(self.view.key_count(), |keys| keys.intact.len() as u64)
    }

    /// The number of bytes that [`Exporter::write`] writes.
    pub fn size_bytes(&self) -> u64 {
        self.meta.bytes()
    }

    /// Writes the database. The output is deterministic.
    ///
    /// # Errors
    ///
    /// If the disk or `out` fails.
    pub fn write(&self, out: &mut dyn Write) -> Result<(), BackupError> {
        self.meta.write(out)?;

        let view = &self.view;
        if let Some(salvaged) = &self.salvaged {
            return write_salvaged(view, salvaged, Some(out)).map(drop);
        }

        let rows = view.view.as_ref();
        let history = HistoryScan::with_values(rows, &view.applied, &(0..=view.revision()));
        let encode =
            |key: &Bytes, version: Version| Ok(codec::key_value(version.to_kv(rows, key)?));
        let meta = write_history(view, history.map(|change| key_row(change?, encode)), Some(out))?;
        if meta != self.meta {
            return Err(BackupError::Storage(StorageError::Corrupt {
                file: "state keyspace changes".to_owned(),
                offset: 0,
                index: None,
                what: "two scans of the same view have returned different rows".to_owned(),
                advice: StorageError::REPLACE_MEMBER,
            }));
        }
        Ok(())
    }
}

/// Writes a backup that includes the view's history. `keys` yields the rows of the `key` bucket,
/// one for each change.
fn write_history(
    view: &KvView,
    keys: impl Iterator<Item = Row>,
    out: Option<&mut dyn Write>,
) -> Result<Meta, BackupError> {
    // If the latest revision results from a revision bump, no change was made at it, and the backup
    // needs an extra row to record that revision.
    let mut last = changes(view.view.as_ref(), Change::first_of(view.revision()), view.revision());
    let is_bumped = view.revision() > 1 && last.next().transpose()?.is_none();
    let mut rows = keys.chain(is_bumped.then(|| keyless_row(view)));
    write_buckets(view, &mut rows, view.compact_revision(), out)
}

/// Writes a backup that is compacted at the view's revision.
fn write_salvaged(
    view: &KvView,
    salvaged: &SalvagedKeys,
    out: Option<&mut dyn Write>,
) -> Result<Meta, BackupError> {
    let state = view.view.as_ref();
    let keys = salvaged.intact.iter().map(|(written, key)| {
        let version = latest(state, key)?.ok_or_else(|| corrupt("latest", key))?;
        Ok((codec::change(*written, false), codec::key_value(version.to_kv(state, key)?)))
    });

    let last = salvaged.intact.last_key_value().map_or(1, |(written, _)| written.main);
    let mut rows = keys.chain((last < view.revision()).then(|| keyless_row(view)));
    write_buckets(view, &mut rows, view.revision(), out)
}

/// Returns a placeholder row that has the store's latest revision but no key. The backup needs this
/// row if no key was changed at that revision.
///
/// `etcdutl` takes a backup's revision from its last row, and writes the same kind of row when it
/// bumps the revision.
fn keyless_row(view: &KvView) -> Row {
    Ok((codec::change(Change::first_of(view.revision()), false), Bytes::new()))
}

/// Writes all buckets.
fn write_buckets(
    view: &KvView,
    keys: &mut dyn Iterator<Item = Row>,
    compact_revision: i64,
    out: Option<&mut dyn Write>,
) -> Result<Meta, BackupError> {
    let auth = view.auth();
    let status = view.auth().status();
    let named = |name: &str, value: &[u8]| -> Row {
        Ok((Bytes::copy_from_slice(name.as_bytes()), Bytes::copy_from_slice(value)))
    };

    let mut writer = BoltWriter::new(out);
    let alarms = view.alarms().iter().map(|(alarm, _)| alarm).filter(|alarm| alarm.is_corruption());
    let alarms: BTreeSet<_> = alarms.map(codec::alarm).collect();
    writer.bucket(ALARMS, alarms.into_iter().map(|key| Ok((key, Bytes::new()))))?;

    let enabled = named(AUTH_ENABLED, &[status.is_enabled.into()]);
    writer.bucket(AUTH, [enabled, named(AUTH_REVISION, &status.revision.to_be_bytes())])?;
    writer.bucket(ROLES, auth.roles().map(|(name, role)| named(name, &codec::role(name, role))))?;
    writer.bucket(USERS, auth.users().map(|(name, user)| named(name, &codec::user(name, user))))?;

    writer.bucket("cluster", [])?;

    writer.bucket(KEYS, keys)?;

    let lease_row = |lease: Lease| codec::lease(lease.id, lease.ttl_seconds);
    writer.bucket(LEASES, view.leases().map(|lease| Ok(lease_row(lease?))))?;
    writer.bucket("members", [])?;
    writer.bucket("members_removed", [])?;

    let mut meta = vec![named(APPLIED_INDEX, &view.applied().index.0.to_be_bytes())];
    if compact_revision >= 0 {
        let compacted = codec::change(Change::first_of(compact_revision), false);
        meta.push(named(FINISHED_COMPACTION, &compacted));
        meta.push(named(SCHEDULED_COMPACTION, &compacted));
    }

    meta.push(named(VERSION, STORAGE_VERSION.as_bytes()));
    meta.push(named("term", &view.applied().term.0.to_be_bytes()));

    writer.bucket(META, meta)?;
    Ok(writer.finish()?)
}

/// Converts a change to a row of the `key` bucket. For a put, `encode` produces the row's value.
fn key_row(
    change: ChangeRow,
    encode: impl FnOnce(&Bytes, Version) -> Result<Bytes, StorageError>,
) -> Row {
    let ChangeRow { at, key, written, .. } = change;
    Ok(match written {
        Some(version) => (codec::change(at, false), encode(&key, version)?),
        None => (codec::change(at, true), codec::deletion(&key)),
    })
}

//! Exports a view of the store as a backup.

use std::fmt;
use std::io::{self, Write};

use balsa_raft_storage::{Order, StorageError};
use bytes::Bytes;

use super::bolt::{BoltWriter, Meta};
use super::{
    APPLIED_INDEX, AUTH, AUTH_ENABLED, AUTH_REVISION, BackupError, FINISHED_COMPACTION, KEYS,
    LEASES, META, ROLES, SCHEDULED_COMPACTION, STORAGE_VERSION, USERS, VERSION,
};
use crate::codec::backup as codec;
use crate::mvcc::rows::{
    Change, ChangeRow, VALUES, Value, Version, changes, corrupt, written_version,
};
use crate::read::view::KvView;

type Row = Result<(Bytes, Bytes), BackupError>;
/// Encodes a version of a key as the value of its row.
type VersionEncoder<'a> = &'a mut dyn FnMut(&Bytes, Version) -> Result<Bytes, BackupError>;

/// A backup of one view, with a known size.
///
/// The first pages of a database record its size, so the keys are read twice: once to measure the
/// backup and once to write it, with the values. This needs no temporary file and little memory.
pub struct Exporter {
    view: KvView,
    meta: Meta,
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
    /// Measures the backup of a view. `is_cancelled` is polled for each version.
    ///
    /// # Errors
    ///
    /// If the disk fails or the export is cancelled.
    pub fn measure(view: KvView, is_cancelled: &dyn Fn() -> bool) -> Result<Exporter, BackupError> {
        // Only lengths matter, so no value is read or copied: slices of one buffer stand in.
        let mut buffer = Bytes::new();
        let mut placeholder = |length: usize| {
            if buffer.len() < length {
                buffer = vec![0; 2 * length].into();
            }
            buffer.slice(..length)
        };

        let mut encode = |key: &Bytes, version: Version| {
            if is_cancelled() {
                return Err(io::Error::other("cancelled").into());
            }
            let value = Value::Inline(placeholder(version.value_bytes()));
            let kv = Version { value, ..version }.to_kv(&*view.view, key)?;
            Ok(placeholder(codec::key_value_length(kv)))
        };

        let meta = write_buckets(&view, &mut encode, None)?;
        Ok(Exporter { view, meta })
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

        let rows = &*self.view.view;
        // Separate values are ordered by their change, like the backup. One scan with readahead is
        // several times faster than a lookup for each.
        let mut values = rows.scan(VALUES, &[], None, Order::Ascending);

        let mut encode = |key: &Bytes, mut version: Version| {
            if let Value::Separate { .. } = version.value {
                let id = version.written.encode();
                let row = values.find(|row| !matches!(row, Ok((at, _)) if at[..] < id[..]));
                let is_it = |(at, value): &(Bytes, Bytes)| {
                    at[..] == id[..] && value.len() == version.value_bytes()
                };
                let row = row.transpose()?.filter(is_it).ok_or_else(|| corrupt("values", &id))?;
                version.value = Value::Inline(row.1);
            }
            Ok(codec::key_value(version.to_kv(rows, key)?))
        };

        let meta = write_buckets(&self.view, &mut encode, Some(out))?;
        assert_eq!(meta, self.meta, "a view does not change");
        Ok(())
    }
}

fn write_buckets(
    view: &KvView,
    encode: VersionEncoder,
    out: Option<&mut dyn Write>,
) -> Result<Meta, BackupError> {
    let auth = view.auth();
    let status = view.auth().status();
    let named = |name: &str, value: &[u8]| -> Row {
        Ok((Bytes::copy_from_slice(name.as_bytes()), Bytes::copy_from_slice(value)))
    };

    let mut writer = BoltWriter::new(out);
    writer.bucket("alarm", [])?;

    let enabled = named(AUTH_ENABLED, &[status.is_enabled.into()]);
    writer.bucket(AUTH, [enabled, named(AUTH_REVISION, &status.revision.to_be_bytes())])?;
    writer.bucket(ROLES, auth.roles().map(|(name, role)| named(name, &codec::role(name, role))))?;
    writer.bucket(USERS, auth.users().map(|(name, user)| named(name, &codec::user(name, user))))?;

    writer.bucket("cluster", [])?;

    let changes_from =
        |first| changes(view.view.as_ref(), Change::first_of(first), view.revision());
    let rows = changes_from(0).filter_map(|change| key_row(view, encode, change).transpose());

    // A bumped revision has no change. `etcdutl` takes the revision from the last row, so this
    // adds a row without a key, as `etcdutl` does for a bump.
    let is_bumped = view.revision() > 1 && changes_from(view.revision()).next().is_none();
    let keyless = (codec::change(Change::first_of(view.revision()), false), Bytes::new());
    writer.bucket(KEYS, rows.chain(is_bumped.then_some(Ok(keyless))))?;

    writer.bucket(LEASES, view.leases().map(|lease| Ok(codec::lease(&lease?))))?;
    writer.bucket("members", [])?;
    writer.bucket("members_removed", [])?;

    let mut meta = vec![named(APPLIED_INDEX, &view.applied().index.0.to_be_bytes())];
    if view.compact_revision() >= 0 {
        let compacted = codec::change(Change::first_of(view.compact_revision()), false);
        meta.push(named(FINISHED_COMPACTION, &compacted));
        meta.push(named(SCHEDULED_COMPACTION, &compacted));
    }

    meta.push(named(VERSION, STORAGE_VERSION.as_bytes()));
    meta.push(named("term", &view.applied().term.0.to_be_bytes()));

    writer.bucket(META, meta)?;
    Ok(writer.finish()?)
}

/// Returns the row of a change, or `None` if the change is compacted and awaiting removal. As in
/// etcd, deletions at the compact revision are kept, because a watch may start there.
fn key_row(
    view: &KvView,
    encode: VersionEncoder,
    change: Result<ChangeRow, StorageError>,
) -> Result<Option<(Bytes, Bytes)>, BackupError> {
    let ChangeRow { at, kind, key, .. } = change?;
    let rows = view.view.as_ref();
    let compacted = view.compact_revision();

    if kind.is_deletion() {
        return Ok((at.main >= compacted).then(|| (codec::change(at, true), codec::deletion(&key))));
    }

    let (version, end) = written_version(rows, &key, at)?;
    if end.is_some_and(|end| end <= compacted) {
        return Ok(None);
    }
    Ok(Some((codec::change(at, false), encode(&key, version)?)))
}

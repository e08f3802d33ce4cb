//! Reads the history that a backup contains, without opening a store.

use std::io::{self, Read, Seek};
use std::ops::RangeInclusive;

use super::bolt::BoltReader;
use super::import::{bad_row, check_layout, read_compact_revision};
use super::{BackupError, KEYS};
use crate::codec::backup as codec;
use crate::mvcc::rows::Value;
use crate::types::ids::Revision;
use crate::types::response::KeyValue;

/// Passes every version of every key in a backup's database to `visit`, in the order of their
/// revisions. A deletion has the version 0.
///
/// The first argument of `visit` is the oldest revision whose state the backup has. This returns
/// the range from that revision to the latest one.
///
/// # Errors
///
/// [`BackupError::Invalid`] if the database is corrupt, or an I/O error of the file or of `visit`.
pub fn read_versions(
    database: impl Read + Seek,
    visit: &mut dyn FnMut(Revision, KeyValue) -> io::Result<()>,
) -> Result<RangeInclusive<Revision>, BackupError> {
    let mut file = BoltReader::open(database)?;
    check_layout(&mut file)?;
    let oldest = Revision(read_compact_revision(&mut file)?.max(1));

    let mut latest = oldest;
    file.for_each(KEYS, &mut |row_key, row| {
        let change = codec::read_key_row(&row_key, row);
        let (at, key, version) = change.ok_or_else(|| bad_row(KEYS, &row_key))?;
        latest = latest.max(Revision(at.main));

        let mut kv = KeyValue { key, mod_revision: Revision(at.main), ..KeyValue::default() };
        if let Some(version) = version {
            let Value::Inline(value) = version.value else { unreachable!("a row has its value") };
            kv.create_revision = Revision(version.create);
            kv.version = version.version;
            kv.value = value;
            kv.lease = version.lease;
        }
        // A row without a key only records a revision.
        if !kv.key.is_empty() {
            visit(oldest, kv)?;
        }
        Ok(())
    })?;
    Ok(oldest..=latest)
}

//! Tells whether one backup continues the history of another.
//!
//! A store only adds versions, and removes old ones. So if a later backup has a version from before
//! the revision of an earlier one, then the earlier one has that version too. A store that has lost
//! its data breaks this rule as soon as it is written to, and has a lower revision until then.

use std::collections::{BTreeSet, VecDeque};
use std::io::{Read, Seek};

use super::bolt::BoltReader;
use super::import::{bad_row, check_layout, read_compact_revision};
use super::{BackupError, KEYS};
use crate::codec::backup as codec;
use crate::mvcc::rows::{Value, Version};

/// How many of the oldest versions are compared, and how many of the newest.
const SAMPLES: usize = 1000;

/// A version's revision, the checksum of its key and value, and its create revision.
type Sample = (i64, u32, i64);

/// Returns why the backup `later` does not continue the backup `earlier`, or `None` if nothing
/// contradicts that. Both are databases.
///
/// # Errors
///
/// [`BackupError::Invalid`] if a file is corrupt or is not a backup, or an I/O error.
pub fn find_break(
    earlier: impl Read + Seek,
    later: impl Read + Seek,
) -> Result<Option<String>, BackupError> {
    let mut earlier = BoltReader::open(earlier)?;
    let end = scan(&mut earlier, &mut |_| {})?;

    let mut samples = BTreeSet::new();
    let mut newest = VecDeque::new();
    let revision = scan(&mut BoltReader::open(later)?, &mut |sample| {
        if sample.0 > end {
            return;
        }
        if samples.len() < SAMPLES {
            samples.insert(sample);
        } else {
            newest.truncate(SAMPLES - 1);
            newest.push_front(sample);
        }
    })?;
    if revision < end {
        return Ok(Some(format!("the revision has gone back from {end} to {revision}")));
    }

    samples.extend(newest);
    scan(&mut earlier, &mut |sample| {
        samples.remove(&sample);
    })?;
    Ok(samples.first().map(|(revision, ..)| format!("revision {revision} wrote other data")))
}

/// Visits the versions in a database, oldest first, and returns its revision.
fn scan(
    file: &mut BoltReader<impl Read + Seek>,
    visit: &mut dyn FnMut(Sample),
) -> Result<i64, BackupError> {
    check_layout(file)?;
    let mut revision = read_compact_revision(file)?.max(1);
    file.for_each(KEYS, &mut |row_key, row| {
        let change = codec::read_key_row(&row_key, row);
        let (at, key, version) = change.ok_or_else(|| bad_row(KEYS, &row_key))?;
        revision = revision.max(at.main);
        if let Some(Version { create, value: Value::Inline(value), .. }) = version {
            visit((at.main, crc32c::crc32c_append(crc32c::crc32c(&key), &value), create));
        }
        Ok(())
    })?;
    Ok(revision)
}

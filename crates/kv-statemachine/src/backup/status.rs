//! Computes the statistics that `etcdutl snapshot status` reports for a backup.

use std::collections::BTreeSet;
use std::io::{Read, Seek};

use super::bolt::BoltReader;
use super::import::{bad_row, check_layout};
use super::{BackupError, KEYS, META, VERSION};
use crate::codec::backup as codec;

/// What a backup contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupStatus {
    /// The CRC-32C of the names, keys and values of all buckets.
    pub hash: u32,
    /// The revision of the last change; 0 if there is none.
    pub revision: i64,
    /// The number of keys at that revision.
    pub keys: u64,
    /// The size of the database.
    pub bytes: u64,
    /// etcd's storage version; empty before 3.6.
    pub version: String,
}

impl BackupStatus {
    /// Reads a whole database. Its keys must fit in memory.
    ///
    /// # Errors
    ///
    /// If it is unreadable or corrupt.
    pub fn read(database: impl Read + Seek) -> Result<BackupStatus, BackupError> {
        let mut file = BoltReader::open(database)?;
        check_layout(&mut file)?;

        let mut hash = 0;
        let mut revision = 0;
        let mut keys = BTreeSet::new();

        for bucket in file.bucket_names() {
            hash = crc32c::crc32c_append(hash, bucket.as_bytes());
            file.for_each(&bucket, &mut |row_key, row| {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &row_key), &row);

                if bucket == KEYS {
                    let change = codec::read_key_row(&row_key, row);
                    let (at, key, version) = change.ok_or_else(|| bad_row(KEYS, &row_key))?;
                    revision = at.main;
                    match version {
                        Some(_) => keys.insert(key),
                        None => keys.remove(&key),
                    };
                }
                Ok(())
            })?;
        }

        let version = file.get(META, VERSION)?.unwrap_or_default();
        let version = String::from_utf8_lossy(&version).into_owned();
        Ok(BackupStatus { hash, revision, keys: keys.len() as u64, bytes: file.bytes(), version })
    }
}

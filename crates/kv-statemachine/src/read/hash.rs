//! Hashes of the state, for checking that replicas are identical.

use balsa_raft_storage::{Order, StateView, StorageError};
use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::codec::backup as codec;
use crate::mvcc::rows::{Change, ENDED, LATEST, LEASES, Version, changes, ended_version, latest};
use crate::mvcc::snapshot::Snapshot;
use crate::types::error::{KvError, ReadError};
use crate::types::ids::Revision;
use crate::types::request::KeyRange;
use crate::types::response::{HashKv, StateHash};

/// Computes etcd's hash of all versions up to a revision (0 for the latest), over the bytes that
/// etcd would have on disk:
///
/// ```text
///   CRC-32C of "key", then for each change by revision and sub-revision:
///     revision u64, '_', sub u64, 't' if it deleted     (big-endian)
///     the key-value as a protobuf message, of a deletion the key only
/// ```
///
/// A version written at or before the last compaction is included only if it is still current at
/// the requested revision. If no key exists at that revision, neither etcd nor this function
/// applies that restriction. Here, however, versions that ended at or before the compaction are
/// never included.
///
/// etcd caches the hashes from just before its last ten compactions until it restarts. This
/// function always recomputes the hash.
pub(crate) fn hash_kv(snapshot: Snapshot<'_>, revision: i64) -> Result<HashKv, ReadError> {
    if revision > 0 && revision < snapshot.compact_revision {
        return Err(KvError::Compacted.into());
    }
    if revision > snapshot.revision {
        return Err(KvError::FutureRevision.into());
    }

    // A negative revision includes no versions, as in etcd.
    let last_revision = if revision == 0 { snapshot.revision } else { revision.max(0) };
    let everything = KeyRange::from_key(Bytes::from_static(b"\0"));
    let none_alive = last_revision == 0 || snapshot.count(&everything, last_revision)? == 0;

    let mut hash = crc32c::crc32c(b"key");

    for row in changes(snapshot.view, Change::first_of(0), last_revision) {
        let row = row?;
        let compacted = row.at.main <= snapshot.compact_revision;

        if row.kind.is_deletion() {
            if !compacted {
                hash = crc32c::crc32c_append(hash, &codec::change(row.at, true));
                hash = crc32c::crc32c_append(hash, &codec::deletion(&row.key));
            }
            continue;
        }

        let newest = latest(snapshot.view, &row.key)?;
        let (version, end) = match newest {
            Some(version) if version.written == row.at => (version, None),
            newest => {
                let newest = newest.map(|version| version.written);
                let ended = ended_version(snapshot.view, &row.key, newest, row.at)?;
                // As in etcd, a lost version is skipped, so the hash differs from the other
                // members' hashes.
                let Some((version, end)) = ended else { continue };
                (version, Some(end))
            }
        };

        let alive_at = |revision| end.is_none_or(|end| revision < end);
        let is_included = !compacted
            || alive_at(last_revision)
            || (none_alive && alive_at(snapshot.compact_revision));

        if is_included {
            hash = crc32c::crc32c_append(hash, &codec::change(row.at, false));
            hash = crc32c::crc32c_append(
                hash,
                &codec::key_value(version.to_kv(snapshot.view, &row.key)?),
            );
        }
    }

    Ok(HashKv {
        revision: Revision(snapshot.revision),
        hash,
        compact_revision: Revision(snapshot.compact_revision),
        hash_revision: Revision(if revision == 0 { last_revision } else { revision }),
    })
}

/// A hash of the logical state: the revisions, the rows in `extra`, the leases, all versions that
/// are current at the last compaction or later, and the deletions since then.
pub(crate) fn state_hash(
    snapshot: Snapshot<'_>,
    extra: impl Iterator<Item = Result<(Bytes, Bytes), StorageError>>,
) -> Result<StateHash, StorageError> {
    let mut hash = RowHasher(XxHash3_128::new());
    hash.row(&snapshot.revision.to_be_bytes(), &snapshot.compact_revision.to_be_bytes());

    for row in extra {
        let (key, row) = row?;
        hash.row(&key, &row);
    }
    for row in snapshot.view.scan(LATEST, &[], None, Order::Ascending) {
        hash.version(snapshot.view, row?)?;
    }
    for row in snapshot.view.scan(LEASES, &[], None, Order::Ascending) {
        let (key, row) = row?;
        hash.row(&key, &row);
    }

    let compacted = snapshot.compact_revision.max(0);
    let ended = Change::first_of(compacted + 1).encode();
    for row in snapshot.view.scan(ENDED, &ended, None, Order::Ascending) {
        hash.version(snapshot.view, row?)?;
    }

    for row in changes(snapshot.view, Change::first_of(compacted), snapshot.revision) {
        let row = row?;
        if row.kind.is_deletion() {
            hash.row(&row.at.encode(), &row.key);
        }
    }
    Ok(StateHash(hash.0.finish_128()))
}

/// Hashes length-prefixed rows, so that different lists of rows never have the same input.
struct RowHasher(XxHash3_128);

impl RowHasher {
    /// Adds a row of `latest` or `ended`, and its separate value.
    fn version(
        &mut self,
        view: &dyn StateView,
        (key, row): (Bytes, Bytes),
    ) -> Result<(), StorageError> {
        self.row(&key, &row);
        let version = Version::decode("latest or ended", &row)?;
        if version.is_large() {
            self.row(&[], &version.value(view)?);
        }
        Ok(())
    }

    fn row(&mut self, key: &[u8], value: &[u8]) {
        self.0.write(&(key.len() as u64).to_be_bytes());
        self.0.write(key);
        self.0.write(&(value.len() as u64).to_be_bytes());
        self.0.write(value);
    }
}

//! Hashes of the state, for checking that replicas are identical.

use balsa_raft_storage::{Order, Scan, StateView, StorageError};
use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::codec::backup as codec;
use crate::mvcc::bulk::{ChangeScan, ScannedChange, VALUE_BATCH_BYTES, ValueScan, load_values};
use crate::mvcc::rows::{Change, ENDED, LATEST, LEASES, Version, changes};
use crate::mvcc::snapshot::Snapshot;
use crate::types::error::{KvError, ReadError};
use crate::types::ids::Revision;
use crate::types::request::KeyRange;
use crate::types::response::{HashKv, StateHash};

/// The hash of some consecutive revisions; see [`KvView::hash_part`](crate::KvView::hash_part).
#[derive(Clone, Debug)]
pub struct HashPart {
    result: HashKv,
    /// How many bytes were hashed.
    bytes: usize,
}

impl HashPart {
    /// Joins this part with the one that follows it.
    #[must_use]
    pub fn join(mut self, next: HashPart) -> HashPart {
        self.result.hash = crc32c::crc32c_combine(self.result.hash, next.result.hash, next.bytes);
        self.bytes += next.bytes;
        self
    }

    /// The hash, once all parts are joined.
    pub fn finish(self) -> HashKv {
        self.result
    }

    fn add(&mut self, bytes: &[u8]) {
        self.result.hash = crc32c::crc32c_append(self.result.hash, bytes);
        self.bytes += bytes.len();
    }
}

/// Computes one of several `parts` of etcd's hash of all versions up to a revision (0 for the
/// latest), over the bytes that etcd would have on disk:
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
///
/// `keyless` is the revision of a change that has neither a key nor a value, and that only etcd stores.
pub(crate) fn hash_part(
    snapshot: Snapshot<'_>,
    keyless: Option<Revision>,
    revision: i64,
    part: u8,
    parts: u8,
) -> Result<HashPart, ReadError> {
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

    let result = HashKv {
        revision: Revision(snapshot.revision),
        hash: 0,
        compact_revision: Revision(snapshot.compact_revision),
        hash_revision: Revision(if revision == 0 { last_revision } else { revision }),
    };
    let mut hash = HashPart { result, bytes: 0 };
    if part == 0 {
        hash.add(b"key");
    }

    // The parts have equal numbers of revisions, from the oldest stored change on.
    let keyless = keyless.map(|revision| revision.0).filter(|at| *at <= last_revision);
    let stored = changes(snapshot.view, Change::first_of(0), last_revision).next().transpose()?;
    let Some(oldest) = stored.map(|change| change.at.main).into_iter().chain(keyless).min() else {
        return Ok(hash);
    };
    let length = (last_revision - oldest) / i64::from(parts) + 1;
    let first = oldest + i64::from(part) * length;
    let revisions = first..=last_revision.min(first + length - 1);
    let mut values = ValueScan::new(snapshot.view, &revisions);
    let mut keyless = keyless.filter(|at| revisions.contains(at)).map(Change::first_of);

    for item in ChangeScan::new(snapshot.view, &revisions) {
        let ScannedChange { change, version, end } = item?;
        if let Some(at) = keyless.take_if(|at| *at < change.at) {
            hash.add(&codec::change(at, false));
        }
        let compacted = change.at.main <= snapshot.compact_revision;

        if change.kind.is_deletion() && !compacted {
            hash.add(&codec::change(change.at, true));
            hash.add(&codec::deletion(&change.key));
        }

        // As in etcd, a lost version is skipped, so the hash differs from the other members' hashes.
        let Some(mut version) = version else { continue };

        let alive_at = |revision| end.is_none_or(|end| revision < end);
        let is_included = !compacted
            || alive_at(last_revision)
            || (none_alive && alive_at(snapshot.compact_revision));

        if is_included {
            values.load(&mut version)?;
            hash.add(&codec::change(change.at, false));
            for part in codec::key_value_parts(version.to_kv(snapshot.view, &change.key)?) {
                hash.add(&part);
            }
        }
    }

    if let Some(at) = keyless {
        hash.add(&codec::change(at, false));
    }
    Ok(hash)
}

/// Where [`state_hash`] gets the large values from. They enter it as the wrapping sum of their
/// [hashes](value_hash), so an import can add them up as it writes them, without reading them
/// again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LargeValues {
    Read,
    Sum(u128),
}

/// The hash of a version's value if that is large, or else 0.
pub(crate) fn value_hash(view: &dyn StateView, version: &Version) -> Result<u128, StorageError> {
    if !version.is_large() {
        return Ok(0);
    }

    let value = XxHash3_128::oneshot(&version.value(view)?);
    Ok(XxHash3_128::oneshot(&[&version.written.encode()[..], &value.to_be_bytes()].concat()))
}

/// A hash of the logical state: the revisions, the rows in `extra`, the leases, all versions that
/// are current at the last compaction or later, and the deletions since then.
pub(crate) fn state_hash(
    snapshot: Snapshot<'_>,
    extra: impl Iterator<Item = Result<(Bytes, Bytes), StorageError>>,
    values: LargeValues,
) -> Result<StateHash, StorageError> {
    let mut hash = RowHasher(XxHash3_128::new());
    hash.row(&snapshot.revision.to_be_bytes(), &snapshot.compact_revision.to_be_bytes());

    for row in extra {
        let (key, row) = row?;
        hash.row(&key, &row);
    }
    let latest = snapshot.view.scan(LATEST, &[], None, Order::Ascending);
    let mut value_sum = hash.versions(snapshot.view, latest, values)?;
    for row in snapshot.view.scan(LEASES, &[], None, Order::Ascending) {
        let (key, row) = row?;
        hash.row(&key, &row);
    }

    let compacted = snapshot.compact_revision.max(0);
    let ended = Change::first_of(compacted + 1).encode();
    let ended = snapshot.view.scan(ENDED, &ended, None, Order::Ascending);
    value_sum = value_sum.wrapping_add(hash.versions(snapshot.view, ended, values)?);

    if let LargeValues::Sum(known) = values {
        value_sum = known;
    }
    hash.row(&[], &value_sum.to_be_bytes());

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
    /// Adds rows of `latest` or `ended`. Returns the sum of their large values, if those are read.
    fn versions(
        &mut self,
        view: &dyn StateView,
        rows: Scan<'_>,
        values: LargeValues,
    ) -> Result<u128, StorageError> {
        let mut sum = 0_u128;
        let mut unread = Vec::new();
        let mut unread_bytes = 0;

        for row in rows {
            let (key, row) = row?;
            self.row(&key, &row);

            let version = Version::decode("latest or ended", &row)?;
            if version.is_large() && values == LargeValues::Read {
                unread_bytes += version.value_bytes();
                unread.push(version);
            }
            if unread_bytes >= VALUE_BATCH_BYTES {
                sum = sum.wrapping_add(sum_of_values(view, std::mem::take(&mut unread))?);
                unread_bytes = 0;
            }
        }
        Ok(sum.wrapping_add(sum_of_values(view, unread)?))
    }

    fn row(&mut self, key: &[u8], value: &[u8]) {
        self.0.write(&(key.len() as u64).to_be_bytes());
        self.0.write(key);
        self.0.write(&(value.len() as u64).to_be_bytes());
        self.0.write(value);
    }
}

fn sum_of_values(view: &dyn StateView, mut versions: Vec<Version>) -> Result<u128, StorageError> {
    load_values(view, &mut versions)?;
    versions
        .iter()
        .try_fold(0_u128, |sum, version| Ok(sum.wrapping_add(value_hash(view, version)?)))
}

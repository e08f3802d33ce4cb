//! Hashes of the state, for checking that replicas are identical.

use std::ops::RangeInclusive;

use balsa_raft_storage::{Order, StateView, StorageError};
use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::codec::backup as codec;
use crate::mvcc::bulk::HistoryScan;
use crate::mvcc::rows::{Change, ChangeRow, LATEST, LEASES, Version, changes};
use crate::mvcc::snapshot::Snapshot;
use crate::read::view::KvView;
use crate::types::error::{KvError, ReadError};
use crate::types::ids::Revision;
use crate::types::request::KeyRange;
use crate::types::response::{HashKv, StateHash};

/// Rows are hashed in chunks of at least this many bytes. The CRC is much slower on short inputs.
const CHUNK_BYTES: usize = 16 << 10;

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

/// Computes etcd's hash of all versions up to a revision (0 for the latest). The work is split into
/// `parts`, and this function computes one of them.
///
/// The input of the hash is the bytes that etcd would have on disk:
///
/// ```text
///   CRC-32C of "key", then for each change by revision and sub-revision:
///     revision u64, '_', sub u64, 't' if it deleted     (big-endian)
///     the key-value as a protobuf message, of a deletion the key only
/// ```
///
/// A version written at or before the compact revision is included only if it is still current at
/// the requested revision.
///
/// There is one special case: if the store has no keys at the requested revision, etcd skips that
/// filter. This function then includes the versions that were current at the compact revision.
///
/// etcd caches the hashes from just before its last ten compactions until it restarts. This
/// function always recomputes the hash.
///
/// The hash reads the history, whereas clients mostly read `latest`. So the last part also verifies
/// the checksum of `latest`. If a row was lost or altered there, the hash differs from the other
/// members' hashes.
pub(crate) fn hash_part(
    view: &KvView,
    revision: i64,
    part: u8,
    parts: u8,
) -> Result<HashPart, ReadError> {
    let snapshot = view.snapshot();
    if revision > 0 && revision < snapshot.compact_revision {
        return Err(KvError::Compacted.into());
    }
    if revision > snapshot.revision {
        return Err(KvError::FutureRevision.into());
    }

    // A negative revision includes no versions, as in etcd.
    let last_revision = if revision == 0 { snapshot.revision } else { revision.max(0) };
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

    // After a revision bump, etcd stores and hashes a change with neither a key nor a value. A
    // standby of etcd must add that change to get the same hash.
    let keyless = view.standby().and_then(|standby| standby.keyless_revision);
    let keyless = keyless.map(|revision| revision.0).filter(|at| *at <= last_revision);

    // Divide the revisions evenly among the parts, starting at the oldest stored change.
    let stored = changes(snapshot.view, Change::first_of(0), last_revision).next().transpose()?;
    if let Some(oldest) = stored.map(|change| change.at.main).into_iter().chain(keyless).min() {
        let length = (last_revision - oldest) / i64::from(parts) + 1;
        let first = oldest + i64::from(part) * length;
        let revisions = first..=last_revision.min(first + length - 1);
        let keyless = keyless.filter(|at| revisions.contains(at)).map(Change::first_of);
        add_history(&mut hash, view, &revisions, last_revision, keyless)?;
    }

    if part == parts - 1 {
        let deviation = view.applied.totals.latest_deviation(snapshot.view)?;
        if deviation != 0 {
            hash.add(&deviation.to_be_bytes());
        }
    }
    Ok(hash)
}

/// Feeds the changes of `revisions` into `hash`. `last_revision` is the revision up to which the
/// whole hash is computed, and decides which compacted versions are included.
fn add_history(
    hash: &mut HashPart,
    view: &KvView,
    revisions: &RangeInclusive<i64>,
    last_revision: i64,
    mut keyless: Option<Change>,
) -> Result<(), StorageError> {
    let rows = view.view.as_ref();
    let compact_revision = view.compact_revision();
    let mut history = HistoryScan::with_values(rows, &view.applied, revisions);

    let on_disk = Snapshot { listed: None, ..view.snapshot() };
    let everything = KeyRange::from_key(Bytes::from_static(b"\0"));
    if *revisions.start() <= compact_revision
        && on_disk.first_keys(&everything, last_revision, 1)?.next().transpose()?.is_some()
    {
        history = history.omit_ended_by(last_revision);
    }

    let mut chunk = Vec::with_capacity(2 * CHUNK_BYTES);
    history.visit(|change| {
        if let Some(keyless) = keyless.take_if(|keyless| *keyless < change.at) {
            codec::put_change(&mut chunk, keyless, false);
        }
        if change.is_deletion() && change.at.main == compact_revision {
            return;
        }

        codec::put_change(&mut chunk, change.at, change.is_deletion());
        codec::put_key_value(&mut chunk, change);
        if chunk.len() >= CHUNK_BYTES {
            hash.add(&chunk);
            chunk.clear();
        }
    })?;

    if let Some(keyless) = keyless {
        codec::put_change(&mut chunk, keyless, false);
    }
    hash.add(&chunk);
    Ok(())
}

/// How [`state_hash`] accounts for large values: by reading them, or from a precomputed sum.
///
/// Large values contribute the wrapping sum of their [hashes](value_hash). An import can therefore
/// compute the sum as it writes the values, and need not read them again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LargeValues {
    Read,
    Sum(u128),
}

/// Hashes a version's value. Returns 0 if the value is small enough to be stored inline.
pub(crate) fn value_hash(view: &dyn StateView, version: &Version) -> Result<u128, StorageError> {
    if !version.is_large() {
        return Ok(0);
    }

    let value = XxHash3_128::oneshot(&version.value(view)?);
    Ok(XxHash3_128::oneshot(&[&version.written.encode()[..], &value.to_be_bytes()].concat()))
}

/// Computes a hash of the logical state.
///
/// The hash covers the latest and compact revisions, the rows in `extra`, the leases, and all
/// versions and deletions that have not been compacted.
pub(crate) fn state_hash(
    view: &KvView,
    extra: impl Iterator<Item = Result<(Bytes, Bytes), StorageError>>,
    values: LargeValues,
) -> Result<StateHash, StorageError> {
    let rows = view.view.as_ref();
    let mut hash = RowHasher(XxHash3_128::new());
    hash.row(&view.revision().to_be_bytes(), &view.compact_revision().to_be_bytes());

    let all = |space| rows.scan(space, &[], None, Order::Ascending);
    for row in extra.chain(all(LATEST)).chain(all(LEASES)) {
        let (key, row) = row?;
        hash.row(&key, &row);
    }

    let revisions = 0..=view.revision();
    let (history, mut value_sum) = match values {
        LargeValues::Read => (HistoryScan::with_values(rows, &view.applied, &revisions), 0),
        LargeValues::Sum(sum) => (HistoryScan::new(rows, &view.applied, &revisions), sum),
    };
    for change in history {
        // The link to the previous version is left out, since a backup may lack that version.
        let change = ChangeRow { previous: None, is_marked: false, ..change? };
        hash.row(&change.at.encode(), &change.encode());
        if let Some(version) = change.written.as_ref().filter(|_| values == LargeValues::Read) {
            value_sum = value_sum.wrapping_add(value_hash(rows, version)?);
        }
    }

    hash.row(&[], &value_sum.to_be_bytes());
    Ok(StateHash(hash.0.finish_128()))
}

/// Hashes length-prefixed rows, so that different lists of rows never have the same input.
struct RowHasher(XxHash3_128);

impl RowHasher {
    fn row(&mut self, key: &[u8], value: &[u8]) {
        self.0.write(&(key.len() as u64).to_be_bytes());
        self.0.write(key);
        self.0.write(&(value.len() as u64).to_be_bytes());
        self.0.write(value);
    }
}

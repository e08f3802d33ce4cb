//! Running totals over the live rows:
//!
//! - their size, from which the storage engine estimates how much of its files is garbage;
//! - the logical size of the data, which counts against the quota;
//! - a checksum of the `latest` keyspace.
//!
//! The storage engine cannot keep these totals, because it overwrites and deletes rows without
//! reading them. The state machine has the old row at hand, so it keeps the totals, and commits
//! them with the rows (docs/adr/0031-quota.md).

use balsa_raft_storage::{Keyspace, StateView, StorageError};
use bytes::{Buf, BufMut, BytesMut};
use twox_hash::XxHash3_128;

use super::rows::{CHANGES, Change, KEYSPACE_COUNT, LATEST};
use crate::types::limits::MAX_INLINE_BYTES;

/// The assumed size of the numeric fields in a row of `changes`, in bytes. Their real size is 5 to
/// about 35 bytes, but it is not known when a compaction removes the row without reading it.
const CHANGE_FIELDS_BYTES: usize = 16;

/// The totals of all keyspaces except `meta`.
///
/// The sizes are used only for space accounting, so they saturate on overflow instead of stopping
/// the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowTotals {
    /// The size of each keyspace, as [`Keyspace::row_bytes`] counts it.
    rows: [u64; KEYSPACE_COUNT - 1],
    /// The total length of the large values, which are stored in the `values` keyspace.
    large_values: u64,
    /// The wrapping sum of the hashes of the rows in `latest`.
    latest_checksum: u64,
}

impl RowTotals {
    /// The length of [`RowTotals::encode`], in bytes.
    pub(crate) const LENGTH: usize = size_of::<RowTotals>();

    /// Adds a new row to the totals. `length` is the combined length of its key and value.
    pub(crate) fn add(&mut self, space: Keyspace, length: usize) {
        let total = self.total(space);
        *total = total.saturating_add(Keyspace::row_bytes(length));
    }

    /// Subtracts a row that is deleted or overwritten.
    pub(crate) fn subtract(&mut self, space: Keyspace, length: usize) {
        let total = self.total(space);
        *total = total.saturating_sub(Keyspace::row_bytes(length));
    }

    /// Counts a new row of `latest`.
    pub(crate) fn add_latest(&mut self, key: &[u8], row: &[u8]) {
        self.add(LATEST, key.len() + row.len());
        self.latest_checksum = self.latest_checksum.wrapping_add(row_hash(key, row));
    }

    /// Subtracts a row of `latest` that is deleted or overwritten.
    pub(crate) fn subtract_latest(&mut self, key: &[u8], row: &[u8]) {
        self.subtract(LATEST, key.len() + row.len());
        self.latest_checksum = self.latest_checksum.wrapping_sub(row_hash(key, row));
    }

    /// Adds a new row of `changes` to the totals, including the value that the change wrote.
    pub(crate) fn add_change(&mut self, key: &[u8], value_bytes: usize) {
        let (inline, large) = split_value(value_bytes);
        self.add(CHANGES, change_bytes(key) + inline);
        self.large_values = self.large_values.saturating_add(large);
    }

    /// Subtracts a row of `changes` from the totals, including the value that the change wrote.
    pub(crate) fn subtract_change(&mut self, key: &[u8], value_bytes: usize) {
        let (inline, large) = split_value(value_bytes);
        self.subtract(CHANGES, change_bytes(key) + inline);
        self.large_values = self.large_values.saturating_sub(large);
    }

    /// Recomputes the checksum of the `latest` keyspace by reading it, and returns the difference
    /// from the running checksum. The result is 0 unless a row was lost or altered.
    pub(crate) fn latest_deviation(&self, view: &dyn StateView) -> Result<u64, StorageError> {
        let mut deviation = self.latest_checksum;
        let mut rows = view.cursor(LATEST, &[], None);
        while let Some((key, row)) = rows.next()? {
            deviation = deviation.wrapping_sub(row_hash(key, row));
        }
        Ok(deviation)
    }

    /// The logical size of the data, in bytes: the size of all versions, deletions and leases.
    /// `leases` is the number of leases.
    ///
    /// Each version and deletion has one row in `changes`, just as it has one row in etcd's
    /// database file. The other keyspaces only repeat the key, and are not counted. This keeps the
    /// result below the size of etcd's file for the same data. A lease counts as a change without a
    /// key.
    pub(crate) fn logical_bytes(&self, leases: u64) -> u64 {
        let lease_bytes = leases.saturating_mul(Keyspace::row_bytes(change_bytes(&[])));
        self.of(CHANGES).saturating_add(self.large_values).saturating_add(lease_bytes)
    }

    /// The total size of the rows in one keyspace, in bytes.
    pub(crate) fn of(&self, space: Keyspace) -> u64 {
        self.rows[usize::from(space.0) - 1]
    }

    pub(crate) fn by_keyspace(self) -> impl Iterator<Item = (Keyspace, u64)> {
        self.rows.into_iter().zip(1..).map(|(total, number)| (Keyspace(number), total))
    }

    pub(crate) fn encode(&self, row: &mut BytesMut) {
        self.rows.iter().for_each(|total| row.put_u64(*total));
        row.put_u64(self.large_values);
        row.put_u64(self.latest_checksum);
    }

    pub(crate) fn decode(mut row: &[u8]) -> Option<RowTotals> {
        (row.len() == RowTotals::LENGTH).then(|| RowTotals {
            rows: std::array::from_fn(|_| row.get_u64()),
            large_values: row.get_u64(),
            latest_checksum: row.get_u64(),
        })
    }

    fn total(&mut self, space: Keyspace) -> &mut u64 {
        &mut self.rows[usize::from(space.0) - 1]
    }
}

/// The accounted size of a row in the `changes` keyspace for `key`, in bytes, excluding the value.
fn change_bytes(key: &[u8]) -> usize {
    Change::LENGTH + CHANGE_FIELDS_BYTES + key.len()
}

/// Splits the length of a value into the bytes stored inline in `changes`, and the bytes stored
/// separately in `values`.
fn split_value(bytes: usize) -> (usize, u64) {
    if bytes > MAX_INLINE_BYTES { (0, bytes as u64) } else { (bytes, 0) }
}

/// Hashes a row for the checksum. The hashes of the key and of the row are multiplied rather than
/// added, so that the checksum changes if two keys swap their rows.
fn row_hash(key: &[u8], row: &[u8]) -> u64 {
    let key_hash = XxHash3_128::oneshot(key) as u64;
    (XxHash3_128::oneshot(row) as u64).wrapping_mul(key_hash | 1)
}

//! The size of the rows that exist, from which a store tells how much of its files is garbage, and
//! the logical size of the data, which the quota counts.
//!
//! A store cannot know this itself: it overwrites and deletes rows without reading them. The state
//! machine has the old row at hand, so it keeps the totals, and commits them with the rows
//! (docs/adr/0008-sick-members.md).

use balsa_raft_storage::{Keyspace, Order, StateView, StorageError};
use bytes::{Buf, BufMut, BytesMut};

use super::rows::{CHANGES, Change, ChangeRow, KEYSPACE_COUNT, VersionHeader};

/// What the fields of a row of `changes` count as, in bytes. Their real length is 3 to about 25,
/// but such a row is removed without being read.
const CHANGE_FIELDS_BYTES: usize = 16;

/// The size of the rows of each keyspace except `meta`, as [`Keyspace::row_bytes`] counts them.
///
/// The totals only decide about space, so they saturate instead of stopping the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LiveBytes {
    rows: [u64; KEYSPACE_COUNT - 1],
    /// The length of the values of all versions, in whichever keyspace they are.
    values: u64,
}

impl LiveBytes {
    /// The length of [`LiveBytes::encode`], in bytes.
    pub(crate) const LENGTH: usize = size_of::<LiveBytes>();

    /// Computes the totals by reading every row.
    pub(crate) fn measure(view: &dyn StateView) -> Result<LiveBytes, StorageError> {
        let mut live = LiveBytes::default();
        for (space, _) in LiveBytes::default().by_keyspace() {
            for row in view.scan(space, &[], None, Order::Ascending) {
                let (key, row) = row?;
                if space == CHANGES {
                    let change = ChangeRow::decode(&key, &row)?;
                    live.add_change(&change.key, change.header);
                } else {
                    live.add(space, key.len() + row.len());
                }
            }
        }
        Ok(live)
    }

    /// Counts a new row, whose key and value have this length together.
    pub(crate) fn add(&mut self, space: Keyspace, length: usize) {
        let total = self.total(space);
        *total = total.saturating_add(Keyspace::row_bytes(length));
    }

    /// Subtracts a row that is deleted or overwritten.
    pub(crate) fn subtract(&mut self, space: Keyspace, length: usize) {
        let total = self.total(space);
        *total = total.saturating_sub(Keyspace::row_bytes(length));
    }

    /// Counts a new row of `changes`, and the value that it has written.
    pub(crate) fn add_change(&mut self, key: &[u8], written: Option<VersionHeader>) {
        self.add(CHANGES, change_bytes(key));
        let value_bytes = written.map_or(0, |header| header.value_bytes);
        self.values = self.values.saturating_add(value_bytes.into());
    }

    /// Subtracts a row of `changes`, and the value that it had written.
    pub(crate) fn subtract_change(&mut self, key: &[u8], value_bytes: usize) {
        self.subtract(CHANGES, change_bytes(key));
        self.values = self.values.saturating_sub(value_bytes as u64);
    }

    /// The size of all versions and deletions, and of this many leases.
    ///
    /// Each version and deletion has one row in `changes`, as it has one in etcd's file. The other
    /// keyspaces repeat its key, and are left out so that the result stays below the size of that
    /// file. A lease counts as a change without a key.
    pub(crate) fn logical_bytes(&self, leases: u64) -> u64 {
        let lease_bytes = leases.saturating_mul(Keyspace::row_bytes(change_bytes(&[])));
        self.of(CHANGES).saturating_add(self.values).saturating_add(lease_bytes)
    }

    /// The total of one keyspace.
    pub(crate) fn of(&self, space: Keyspace) -> u64 {
        self.rows[usize::from(space.0) - 1]
    }

    pub(crate) fn by_keyspace(self) -> impl Iterator<Item = (Keyspace, u64)> {
        self.rows.into_iter().zip(1..).map(|(total, number)| (Keyspace(number), total))
    }

    pub(crate) fn encode(&self, row: &mut BytesMut) {
        self.rows.iter().chain([&self.values]).for_each(|total| row.put_u64(*total));
    }

    /// Decodes the totals. Without any bytes they are all 0.
    pub(crate) fn decode(mut row: &[u8]) -> Option<LiveBytes> {
        match row.len() {
            0 => Some(LiveBytes::default()),
            LiveBytes::LENGTH => {
                let rows = std::array::from_fn(|_| row.get_u64());
                Some(LiveBytes { rows, values: row.get_u64() })
            }
            _ => None,
        }
    }

    fn total(&mut self, space: Keyspace) -> &mut u64 {
        &mut self.rows[usize::from(space.0) - 1]
    }
}

/// The length that a row of `changes` counts as, for a change of this key.
fn change_bytes(key: &[u8]) -> usize {
    Change::LENGTH + CHANGE_FIELDS_BYTES + key.len()
}

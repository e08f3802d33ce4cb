//! The size of the rows that exist. The quota counts it, and a store tells from it how much of its
//! files is garbage.
//!
//! A store cannot know this itself: it overwrites and deletes rows without reading them. The state
//! machine has the old row at hand, so it keeps the totals, and commits them with the rows
//! (docs/adr/0008-sick-members.md).

use balsa_raft_storage::{Keyspace, Order, StateView, StorageError};
use bytes::{Buf, BufMut, BytesMut};

use super::rows::{CHANGES, Change, ChangeRow, KEYSPACE_COUNT};

/// What the fields of a row of `changes` count as, in bytes. Their real length is 3 to about 25,
/// but such a row is removed without being read.
const CHANGE_FIELDS_BYTES: usize = 16;

/// The size of the rows of each keyspace except `meta`, as [`Keyspace::row_bytes`] counts them.
///
/// The totals only decide about space, so they saturate instead of stopping the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LiveBytes([u64; KEYSPACE_COUNT - 1]);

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
                    live.add(space, change_bytes(&ChangeRow::decode(&key, &row)?.key));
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

    /// The total of one keyspace.
    pub(crate) fn of(&self, space: Keyspace) -> u64 {
        self.0[usize::from(space.0) - 1]
    }

    pub(crate) fn by_keyspace(self) -> impl Iterator<Item = (Keyspace, u64)> {
        self.0.into_iter().zip(1..).map(|(total, number)| (Keyspace(number), total))
    }

    pub(crate) fn encode(&self, row: &mut BytesMut) {
        self.0.iter().for_each(|total| row.put_u64(*total));
    }

    /// Decodes the totals. Without any bytes they are all 0.
    pub(crate) fn decode(mut row: &[u8]) -> Option<LiveBytes> {
        match row.len() {
            0 => Some(LiveBytes::default()),
            LiveBytes::LENGTH => Some(LiveBytes(std::array::from_fn(|_| row.get_u64()))),
            _ => None,
        }
    }

    fn total(&mut self, space: Keyspace) -> &mut u64 {
        &mut self.0[usize::from(space.0) - 1]
    }
}

/// The length that a row of `changes` counts as, for a change of this key.
pub(crate) fn change_bytes(key: &[u8]) -> usize {
    Change::LENGTH + CHANGE_FIELDS_BYTES + key.len()
}

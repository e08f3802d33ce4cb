//! Leases: groups of keys that are deleted together unless a client renews the lease.
//!
//! The state holds each lease's TTL and keys, but no deadline. Only the leader tracks time. When a
//! lease expires, the leader proposes its deletion as a command, so all replicas delete the same
//! keys in the same revision; see [`background::leases`](crate::background::leases).
//!
//! Clients may reuse the id of a deleted lease. A command about an existing lease therefore carries
//! the index of the entry that granted or renewed it, and is a no-op if that index has changed.
//!
//! # Long leases
//!
//! A new leader does not know when a lease was last renewed, and restarts its full TTL. With a long
//! TTL, repeated leader changes could keep the lease alive forever. Such a lease is therefore
//! renewed through the log, and measured by a replicated clock that the leader ticks every ten
//! seconds. A new leader compares the clock with the tick of the last renewal.
//!
//! # Layout
//!
//! The `leases` keyspace has these rows:
//!
//! | key | value |
//! |---|---|
//! | `l`, id u64 | TTL i64, `granted_at` u64, `renewed_at` u64, `tick` u64, `bytes` u64 |
//! | `r`, `renewed_at` u64 | id u64 |
//! | `k`, id u64, key | nothing |
//! | `s`, id u64 | nothing |
//!
//! The `l` rows are the leases themselves. The `r` rows let the leader find the leases granted or
//! renewed since it last checked. The `k` rows list each lease's keys. The `s` rows list the large
//! leases, whose deletion needs a significant amount of disk space.
//!
//! All numbers are big-endian. None of these rows is kept in memory. The [`LeaseTotals`] are in the
//! `meta` keyspace.

use std::collections::BTreeMap;

use balsa_raft_core::Index;
use balsa_raft_storage::{Order, StateView, StorageError};
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::mvcc::overlay::Overlay;
use crate::mvcc::rows::{LEASES, Version, corrupt};
use crate::types::error::{ExecError, KvError};
use crate::types::ids::LeaseId;
use crate::types::limits::{
    CHANGED_ROW_OVERHEAD, DELETION_COPIES, MAX_TOUCHED_BYTES, SMALL_DELETION_BYTES,
};
use crate::types::request::PutRequest;
use crate::types::response::Lease;

/// Totals across all leases. These are also kept in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseTotals {
    /// The number of live leases.
    pub count: u64,
    /// The number of leases ever granted.
    pub granted: u64,
    /// The tick count of the replicated clock for long leases.
    pub ticks: u64,
    /// The last entry that granted or renewed a lease.
    pub newest: Index,
}

impl Lease {
    pub(crate) fn write(&self, overlay: &mut Overlay) {
        let mut row = BytesMut::with_capacity(40);
        row.put_i64(self.ttl_seconds);
        row.put_u64(self.granted_at.0);
        row.put_u64(self.renewed_at.0);
        row.put_u64(self.tick);
        row.put_u64(self.bytes);
        overlay.put(LEASES, lease_row(self.id), row.freeze());
    }

    fn decode(key: &[u8], row: &[u8]) -> Result<Lease, StorageError> {
        let read = |mut row: &[u8]| {
            let lease = Lease {
                id: LeaseId(i64::from_be_bytes(key.strip_prefix(LEASE)?.try_into().ok()?)),
                ttl_seconds: row.try_get_i64().ok()?,
                granted_at: Index(row.try_get_u64().ok()?),
                renewed_at: Index(row.try_get_u64().ok()?),
                tick: row.try_get_u64().ok()?,
                bytes: row.try_get_u64().ok()?,
            };
            let is_possible = row.is_empty() && lease.ttl_seconds > 0 && lease.bytes < 1 << 62;
            is_possible.then_some(lease)
        };
        read(row).ok_or_else(|| corrupt("leases", key))
    }
}

impl LeaseTotals {
    /// The length of [`LeaseTotals::encode`], in bytes.
    const LENGTH: usize = 32;

    pub(crate) fn encode(&self) -> Bytes {
        let mut row = BytesMut::with_capacity(LeaseTotals::LENGTH);
        row.put_u64(self.count);
        row.put_u64(self.granted);
        row.put_u64(self.ticks);
        row.put_u64(self.newest.0);
        row.freeze()
    }

    pub(crate) fn decode(mut row: &[u8]) -> Option<LeaseTotals> {
        let totals = LeaseTotals {
            count: row.try_get_u64().ok()?,
            granted: row.try_get_u64().ok()?,
            ticks: row.try_get_u64().ok()?,
            newest: Index(row.try_get_u64().ok()?),
        };

        // No real store reaches these numbers. The limit keeps later increments from overflowing.
        let is_possible = totals.count <= totals.granted
            && totals.granted.max(totals.ticks) < 1 << 62
            && totals.newest <= Index::LAST;
        (row.is_empty() && is_possible).then_some(totals)
    }
}

/// The first byte of a row's key, which gives the kind of the row; see the layout above. The next
/// letter of the alphabet serves as the upper bound for a scan over one kind.
const LEASE: &[u8] = b"l";
const RENEWED: &[u8] = b"r";
const KEY: &[u8] = b"k";
const LARGE: &[u8] = b"s";

/// The size from which a lease counts as large, in bytes. Large leases are indexed by `s` rows.
/// Deleting a smaller lease writes at most `SMALL_DELETION_BYTES` to disk.
const LARGE_BYTES: u64 = 1 << 20;
const _: () = assert!(DELETION_COPIES * LARGE_BYTES <= SMALL_DELETION_BYTES, "any lease can end");

/// The sizes of the two rows that every lease has, `l` and `r` in the layout above. Each size is
/// the length of the row's key plus that of its value.
pub(crate) const ROW_LENGTHS: [usize; 2] = [9 + 40, 9 + 8];

fn row_key(kind: &[u8], number: u64, key: &[u8]) -> Bytes {
    Bytes::from([kind, &number.to_be_bytes(), key].concat())
}

pub(crate) fn lease_row(id: LeaseId) -> Bytes {
    row_key(LEASE, id.0.cast_unsigned(), &[])
}

pub(crate) fn renewed_row(renewed_at: Index) -> Bytes {
    row_key(RENEWED, renewed_at.0, &[])
}

/// Looks up a lease.
pub(crate) fn find(view: &dyn StateView, id: LeaseId) -> Result<Option<Lease>, StorageError> {
    let key = lease_row(id);
    view.get(LEASES, &key)?.map(|row| Lease::decode(&key, &row)).transpose()
}

/// The size of the largest lease, in bytes. Returns 0 if all leases are smaller than
/// [`LARGE_BYTES`].
pub(crate) fn largest_bytes(view: &dyn StateView) -> Result<u64, StorageError> {
    view.scan(LEASES, LARGE, Some(b"t"), Order::Ascending).try_fold(0, |largest, row| {
        let (key, _) = row?;
        let id = (&key[LARGE.len()..]).try_get_i64().map_err(|_| corrupt("leases", &key))?;
        Ok(find(view, LeaseId(id))?.map_or(0, |lease| lease.bytes).max(largest))
    })
}

/// All leases, ordered by id. Negative ids come last.
pub(crate) fn leases(
    view: &dyn StateView,
) -> impl Iterator<Item = Result<Lease, StorageError>> + '_ {
    view.scan(LEASES, LEASE, Some(b"m"), Order::Ascending).map(|row| {
        let (key, row) = row?;
        Lease::decode(&key, &row)
    })
}

/// Iterates over the leases granted or renewed after `index`, in log order.
pub(crate) fn renewed_after(
    view: &dyn StateView,
    index: Index,
) -> impl Iterator<Item = Result<Lease, StorageError>> + '_ {
    view.scan(LEASES, &renewed_row(index.next()), Some(b"s"), Order::Ascending).map(move |row| {
        let (key, row) = row?;
        let id = row.as_ref().try_get_i64().map(LeaseId).map_err(|_| corrupt("leases", &key))?;
        find(view, id)?.ok_or_else(|| corrupt("leases", &key))
    })
}

/// The keys of a lease, in order.
pub(crate) fn keys(
    view: &dyn StateView,
    id: LeaseId,
) -> impl Iterator<Item = Result<Bytes, StorageError>> + '_ {
    keys_between(view, id, &[], None)
}

/// The keys of a lease in `[start, end)`.
pub(crate) fn keys_between<'a>(
    view: &'a dyn StateView,
    id: LeaseId,
    start: &[u8],
    end: Option<&[u8]>,
) -> impl Iterator<Item = Result<Bytes, StorageError>> + use<'a> {
    let id = id.0.cast_unsigned();
    let end = match (end, id.checked_add(1)) {
        (Some(end), _) => row_key(KEY, id, end),
        (None, Some(next)) => row_key(KEY, next, &[]),
        (None, None) => Bytes::from_static(b"l"),
    };
    view.scan(LEASES, &row_key(KEY, id, start), Some(&end), Order::Ascending).map(key_in_row)
}

/// The keys of all leases.
pub(crate) fn keys_of_all(
    view: &dyn StateView,
) -> impl Iterator<Item = Result<Bytes, StorageError>> + '_ {
    view.scan(LEASES, KEY, Some(b"l"), Order::Ascending).map(key_in_row)
}

fn key_in_row(row: Result<(Bytes, Bytes), StorageError>) -> Result<Bytes, StorageError> {
    let (row, _) = row?;
    let key = row.get(KEY.len() + size_of::<u64>()..).ok_or_else(|| corrupt("leases", &row))?;
    Ok(row.slice_ref(key))
}

/// Detaches a key from its old lease, if any, and attaches it to its new lease, if any.
pub(crate) fn move_key(
    overlay: &mut Overlay,
    key: &Bytes,
    before: Option<&Version>,
    after: Option<&Version>,
) -> Result<(), StorageError> {
    let lease = |version: Option<&Version>| version.map_or(LeaseId::NONE, |version| version.lease);

    let from = lease(before);
    let to = lease(after);

    for (id, sign) in
        [(from, -1), (to, 1)].into_iter().filter(|(id, _)| *id != LeaseId::NONE && from != to)
    {
        let row = row_key(KEY, id.0.cast_unsigned(), key);
        if sign < 0 {
            overlay.remove(LEASES, row, 0)
        } else {
            overlay.add(LEASES, row, Bytes::new())
        }

        let corrupted = || corrupt("leases", &lease_row(id));
        let mut lease = find(overlay, id)?.ok_or_else(corrupted)?;
        let was_large = lease.bytes >= LARGE_BYTES;
        lease.bytes =
            lease.bytes.checked_add_signed(sign * key_bytes(key) as i64).ok_or_else(corrupted)?;
        lease.write(overlay);

        let large_row = || row_key(LARGE, id.0.cast_unsigned(), &[]);
        match (was_large, lease.bytes >= LARGE_BYTES) {
            (false, true) => overlay.add(LEASES, large_row(), Bytes::new()),
            (true, false) => overlay.remove(LEASES, large_row(), 0),
            _ => {}
        }
    }
    Ok(())
}

/// How many bytes a key adds to the size of its lease.
fn key_bytes(key: &Bytes) -> u64 {
    CHANGED_ROW_OVERHEAD + key.len() as u64
}

/// How many bytes the puts of one command add to each lease.
#[derive(Default)]
pub(crate) struct LeaseGrowth(BTreeMap<LeaseId, u64>);

impl LeaseGrowth {
    /// Adds a put's key to the size of its lease, and checks that the lease stays small enough to
    /// be deleted in one revision.
    ///
    /// `previous` is the key's version before the command. If that version already has the same
    /// lease, the put adds nothing.
    ///
    /// # Errors
    ///
    /// [`KvError::LeaseTooLarge`].
    pub(crate) fn add(
        &mut self,
        view: &dyn StateView,
        put: &PutRequest,
        previous: Option<&Version>,
    ) -> Result<(), ExecError> {
        if put.lease == LeaseId::NONE
            || previous.is_some_and(|previous| previous.lease == put.lease)
        {
            return Ok(());
        }

        let growth = self.0.entry(put.lease).or_default();
        *growth += key_bytes(&put.key);

        let lease = find(view, put.lease)?.ok_or(KvError::LeaseNotFound)?;
        if lease.bytes + *growth > MAX_TOUCHED_BYTES {
            Err(KvError::LeaseTooLarge.into())
        } else {
            Ok(())
        }
    }
}

//! The `meta` keyspace: applied position, membership, member attributes, alarms and lease totals.
//!
//! | key | value |
//! |---|---|
//! | `version` | u32: the newest [format version](crate::Operation::format_version) of any applied command |
//! | `applied` | applied term u64, applied index u64, revision u64, compact revision u64, compacted through u64, next change to compact: revision u64, sub u32; then the [totals](RowTotals): the size of each other keyspace u64, that of the large values u64, the checksum of `latest` u64 |
//! | `membership` | format u8, then the membership as of the applied index |
//! | `member/` id u64 | name length u32, name, count u32, then each client URL: length u32, URL |
//! | `leases` | number of leases u64, granted so far u64, ticks of the leases' replicated clock u64, index of the last entry that granted or renewed a lease u64 |
//! | `alarm/` kind u32, member u64 | who raised it u8: 1 the member, 2 an operator |
//! | `standby` | `balsa.standby.v1.StandbyState`, while the store is a standby |
//! | `auth/` … | users and roles; see [`auth`] |
//!
//! All numbers are big-endian. Revisions are stored as two's complement, since the compact revision
//! is -1 before the first compaction.
//!
//! Every commit includes the `applied` row, so that the position and the data change together. The
//! data is ahead of that row only in the middle of a [large command](crate::exec::writer).

use balsa_raft_core::{Index, LogId, Membership, NodeId, SnapshotMeta, Term};
use balsa_raft_storage::{Order, Scan, StateStore, StateView, StorageError};
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::codec::standby::{decode_row, encode_row};
use crate::mvcc::overlay::Overlay;
use crate::mvcc::rows::{Change, META, corrupt};
use crate::mvcc::totals::RowTotals;
use crate::state::alarms::Alarms;
use crate::state::auth;
use crate::state::leases::LeaseTotals;
use crate::types::alarm::{Alarm, AlarmKind, AlarmSource};
use crate::types::request::{FIRST_FORMAT, FORMAT_VERSION, MemberAttributes};
use crate::types::standby::StandbyState;

const FORMAT_KEY: &[u8] = b"version";
const APPLIED_KEY: &[u8] = b"applied";
const MEMBERSHIP_KEY: &[u8] = b"membership";
const LEASES_KEY: &[u8] = b"leases";
const STANDBY_KEY: &[u8] = b"standby";
const MEMBER_PREFIX: &[u8] = b"member/";
/// The first key after all keys with the prefix [`MEMBER_PREFIX`].
const MEMBER_END: &[u8] = b"member0";
const ALARM_PREFIX: &[u8] = b"alarm/";
/// The first key after all keys with the prefix [`ALARM_PREFIX`].
const ALARM_END: &[u8] = b"alarm0";

/// The `applied` row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppliedState {
    pub position: LogId,
    /// The latest revision; 1 in a new store.
    pub revision: i64,
    /// The revision of the last compaction; -1 if there was none.
    pub compact_revision: i64,
    pub progress: RemovalProgress,
    pub totals: RowTotals,
}

impl AppliedState {
    /// Returns the initial state of a new store.
    pub(crate) fn new(position: LogId) -> AppliedState {
        let progress = RemovalProgress::default();
        let totals = RowTotals::default();
        AppliedState { position, revision: 1, compact_revision: -1, progress, totals }
    }

    /// Reads the row. Returns `None` for a new store.
    pub(crate) fn read(view: &dyn StateView) -> Result<Option<AppliedState>, StorageError> {
        view.get(META, APPLIED_KEY)?.map(|row| AppliedState::decode(&row)).transpose()
    }

    /// Reads the `applied` row from the durable state, ignoring commits that a crash would lose.
    pub(crate) fn read_durable(
        store: &dyn StateStore,
    ) -> Result<Option<AppliedState>, StorageError> {
        store.durable_get(META, APPLIED_KEY)?.map(|row| AppliedState::decode(&row)).transpose()
    }

    pub(crate) fn write(&self, overlay: &mut Overlay) {
        let mut row = BytesMut::with_capacity(52 + RowTotals::LENGTH);
        row.put_u64(self.position.term.0);
        row.put_u64(self.position.index.0);
        row.put_i64(self.revision);
        row.put_i64(self.compact_revision);
        row.put_i64(self.progress.through);
        row.put_slice(&self.progress.next.encode());
        self.totals.encode(&mut row);
        overlay.put(META, Bytes::from_static(APPLIED_KEY), row.freeze());
    }

    fn decode(row: &Bytes) -> Result<AppliedState, StorageError> {
        let read = |mut row: &[u8]| {
            let position = LogId::new(row.try_get_u64().ok()?, row.try_get_u64().ok()?);
            let revision = row.try_get_i64().ok()?;
            let compact_revision = row.try_get_i64().ok()?;
            let through = row.try_get_i64().ok()?;
            let (next, totals) = row.split_at_checked(Change::LENGTH)?;
            let progress = RemovalProgress::decode(through, next)?;
            let totals = RowTotals::decode(totals)?;

            // No real store reaches these limits, so a row that exceeds them is corrupt. Accepting
            // it could make later increments overflow.
            let is_possible = position.term <= Term::LAST
                && position.index <= Index::LAST
                && (1..i64::MAX / 2).contains(&revision)
                && (-1..=revision).contains(&compact_revision)
                && progress.through >= -1;
            is_possible.then_some(AppliedState {
                position,
                revision,
                compact_revision,
                progress,
                totals,
            })
        };

        read(row).ok_or_else(|| corrupt("meta", APPLIED_KEY))
    }
}

/// How far the removal of compacted rows has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RemovalProgress {
    /// Removal is complete up to this compact revision; -1 before the first compaction.
    pub through: i64,
    /// The next change to examine.
    pub next: Change,
}

impl Default for RemovalProgress {
    fn default() -> RemovalProgress {
        RemovalProgress { through: -1, next: Change::first_of(0) }
    }
}

impl RemovalProgress {
    /// Decodes the progress. `next` is the output of [`Change::encode`].
    pub(crate) fn decode(through: i64, next: &[u8]) -> Option<RemovalProgress> {
        Some(RemovalProgress { through, next: Change::decode(next)? })
    }

    /// Whether rows are left to remove.
    pub(crate) fn is_pending(&self, compact_revision: i64) -> bool {
        self.through < compact_revision
    }
}

/// Writes the rows of a new store.
pub(crate) fn initialize(overlay: &mut Overlay, bootstrap: &SnapshotMeta) {
    let format = Bytes::copy_from_slice(&FIRST_FORMAT.to_be_bytes());
    overlay.put(META, Bytes::from_static(FORMAT_KEY), format);
    write_membership(overlay, &bootstrap.membership);
    AppliedState::new(bootstrap.position).write(overlay);
}

/// The format version of the store.
pub(crate) fn format(view: &dyn StateView) -> Result<u32, StorageError> {
    let row = view.get(META, FORMAT_KEY)?.ok_or_else(|| corrupt("meta", FORMAT_KEY))?;
    row.as_ref().try_get_u32().map_err(|_| corrupt("meta", FORMAT_KEY))
}

/// Raises the store's format version to at least `version`. Older releases reject the store from
/// then on.
pub(crate) fn raise_format(overlay: &mut Overlay, version: u32) -> Result<(), StorageError> {
    if version > FIRST_FORMAT && version > format(overlay)? {
        assert!(version <= FORMAT_VERSION, "a release reads each format that it writes");
        let row = Bytes::copy_from_slice(&version.to_be_bytes());
        overlay.put(META, Bytes::from_static(FORMAT_KEY), row);
    }
    Ok(())
}

/// Checks that the store was written in a format that this release reads.
pub(crate) fn check_format(view: &dyn StateView) -> Result<(), StorageError> {
    let found = format(view)?;
    if !(FIRST_FORMAT..=FORMAT_VERSION).contains(&found) {
        return Err(StorageError::Rejected {
            directory: "the key-value state".to_owned(),
            why: format!(
                "it has format {found}, and the newest that this version reads is \
                 {FORMAT_VERSION}: run the version that wrote it"
            ),
        });
    }
    Ok(())
}

/// Reads the applied position and the membership. The store must be initialized.
pub(crate) fn read_applied(
    view: &dyn StateView,
) -> Result<(SnapshotMeta, AppliedState), StorageError> {
    let applied = AppliedState::read(view)?.ok_or_else(|| corrupt("meta", APPLIED_KEY))?;
    let row = view.get(META, MEMBERSHIP_KEY)?.ok_or_else(|| corrupt("meta", MEMBERSHIP_KEY))?;
    let membership = row
        .split_first()
        .and_then(|(format, rest)| Membership::decode(*format, rest).ok())
        .ok_or_else(|| corrupt("meta", MEMBERSHIP_KEY))?;
    Ok((SnapshotMeta { position: applied.position, membership }, applied))
}

/// The `meta` rows that the state hash covers: alarms, users, roles, member attributes, lease
/// totals and the standby state.
pub(crate) fn replicated_rows(
    view: &dyn StateView,
) -> impl Iterator<Item = Result<(Bytes, Bytes), StorageError>> {
    let alarms = view.scan(META, ALARM_PREFIX, Some(ALARM_END), Order::Ascending);
    let single = |key: &'static [u8]| {
        let row = view.get(META, key).transpose();
        row.map(|row| row.map(|row| (Bytes::from_static(key), row)))
    };
    let rows = alarms.chain(auth::rows(view)).chain(single(LEASES_KEY));
    rows.chain(member_rows(view)).chain(single(STANDBY_KEY))
}

/// Reads the standby state. Returns `None` for an ordinary store.
pub(crate) fn standby(view: &dyn StateView) -> Result<Option<StandbyState>, StorageError> {
    let row = view.get(META, STANDBY_KEY)?;
    row.map(|row| decode_row(&row).ok_or_else(|| corrupt("meta", STANDBY_KEY))).transpose()
}

/// Writes the standby state, or deletes its row if `state` is `None`.
pub(crate) fn write_standby(overlay: &mut Overlay, state: Option<&StandbyState>) {
    let key = Bytes::from_static(STANDBY_KEY);
    match state {
        Some(state) => overlay.put(META, key, encode_row(state)),
        None => overlay.delete(META, key),
    }
}

/// Reads the lease totals.
pub(crate) fn leases(view: &dyn StateView) -> Result<LeaseTotals, StorageError> {
    let Some(row) = view.get(META, LEASES_KEY)? else { return Ok(LeaseTotals::default()) };
    LeaseTotals::decode(&row).ok_or_else(|| corrupt("meta", LEASES_KEY))
}

/// Writes the lease totals.
pub(crate) fn write_leases(overlay: &mut Overlay, totals: &LeaseTotals) {
    overlay.put(META, Bytes::from_static(LEASES_KEY), totals.encode());
}

/// Writes an alarm, or deletes its row if `source` is `None`.
pub(crate) fn write_alarm(overlay: &mut Overlay, alarm: Alarm, source: Option<AlarmSource>) {
    let mut key = BytesMut::from(ALARM_PREFIX);
    key.put_u32(alarm.kind.0);
    key.put_u64(alarm.member.0);
    let row: &'static [u8] = match source {
        None => return overlay.delete(META, key.freeze()),
        Some(AlarmSource::Member) => &[1],
        Some(AlarmSource::Operator) => &[2],
    };
    overlay.put(META, key.freeze(), Bytes::from_static(row));
}

/// Reads all alarms.
pub(crate) fn alarms(view: &dyn StateView) -> Result<Alarms, StorageError> {
    let read_row = |row: Result<(Bytes, Bytes), StorageError>| {
        let (key, row) = row?;
        decode_alarm(&key, &row).ok_or_else(|| corrupt("meta", &key))
    };
    view.scan(META, ALARM_PREFIX, Some(ALARM_END), Order::Ascending).map(read_row).collect()
}

fn decode_alarm(key: &[u8], row: &[u8]) -> Option<(Alarm, AlarmSource)> {
    let mut key = key.strip_prefix(ALARM_PREFIX)?;
    let kind = AlarmKind(key.try_get_u32().ok()?);
    let member = NodeId(key.try_get_u64().ok()?);
    let source = match row {
        [1] => AlarmSource::Member,
        [2] => AlarmSource::Operator,
        _ => return None,
    };
    key.is_empty().then_some((Alarm { kind, member }, source))
}

fn member_rows(view: &dyn StateView) -> Scan<'_> {
    view.scan(META, MEMBER_PREFIX, Some(MEMBER_END), Order::Ascending)
}

/// Writes the membership, and deletes the attributes of nodes that are not members.
pub(crate) fn change_membership(
    overlay: &mut Overlay,
    membership: &Membership,
) -> Result<(), StorageError> {
    write_membership(overlay, membership);
    for (member, _) in members(overlay)? {
        if !membership.members.contains_key(&member) {
            overlay.delete(META, member_key(member));
        }
    }
    Ok(())
}

/// Writes a member's attributes.
pub(crate) fn write_member(overlay: &mut Overlay, member: NodeId, attributes: &MemberAttributes) {
    let mut row = BytesMut::new();
    put_string(&mut row, &attributes.name);
    row.put_u32(attributes.client_urls.len() as u32);
    attributes.client_urls.iter().for_each(|url| put_string(&mut row, url));
    overlay.put(META, member_key(member), row.freeze());
}

/// Reads the attributes of all members that have any, ordered by id.
pub(crate) fn members(
    view: &dyn StateView,
) -> Result<Vec<(NodeId, MemberAttributes)>, StorageError> {
    let read_row = |row: Result<(Bytes, Bytes), StorageError>| {
        let (key, row) = row?;
        let read = || {
            let id = key.strip_prefix(MEMBER_PREFIX)?.try_into().ok()?;
            Some((NodeId(u64::from_be_bytes(id)), decode_member(&row)?))
        };
        read().ok_or_else(|| corrupt("meta", &key))
    };
    member_rows(view).map(read_row).collect()
}

fn write_membership(overlay: &mut Overlay, membership: &Membership) {
    let encoded = membership.encode();
    let mut row = BytesMut::with_capacity(1 + encoded.len());
    row.put_u8(Membership::FORMAT);
    row.put_slice(&encoded);
    overlay.put(META, Bytes::from_static(MEMBERSHIP_KEY), row.freeze());
}

fn member_key(member: NodeId) -> Bytes {
    Bytes::from([MEMBER_PREFIX, &member.0.to_be_bytes()].concat())
}

fn decode_member(mut row: &[u8]) -> Option<MemberAttributes> {
    let name = take_string(&mut row)?;
    let count = row.try_get_u32().ok()?;
    let client_urls = (0..count).map(|_| take_string(&mut row)).collect::<Option<_>>()?;
    row.is_empty().then_some(MemberAttributes { name, client_urls })
}

fn put_string(row: &mut BytesMut, text: &str) {
    row.put_u32(text.len() as u32);
    row.put_slice(text.as_bytes());
}

fn take_string(row: &mut &[u8]) -> Option<String> {
    let length = row.try_get_u32().ok()?;
    let (text, rest) = row.split_at_checked(length as usize)?;
    *row = rest;
    String::from_utf8(text.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(index: u64, revision: i64, compact_revision: i64) -> Option<AppliedState> {
        let mut row = BytesMut::new();
        row.put_u64(1);
        row.put_u64(index);
        row.put_i64(revision);
        row.put_i64(compact_revision);
        row.put_bytes(0, 20 + RowTotals::LENGTH);
        AppliedState::decode(&row.freeze()).ok()
    }

    #[test]
    fn impossible_numbers_are_corruption() {
        let valid = decoded(7, 5, 5).expect("the row is valid");
        assert_eq!((valid.position.index, valid.revision), (Index(7), 5));
        assert!(decoded(7, 5, -1).is_some());
        for (revision, compact_revision) in [(0, -1), (-3, -1), (i64::MAX, -1), (5, 6), (5, -2)] {
            assert_eq!(decoded(7, revision, compact_revision), None);
        }
        assert_eq!(decoded(u64::MAX, 5, 5), None);
    }

    /// The progress is -1 before the first removal. With a lower value, the removal would read
    /// changes of negative revisions, and debug assertions would fail.
    #[test]
    fn a_removal_progress_below_its_minimum_is_corruption() {
        let removed_through = |through: i64| {
            let mut row = BytesMut::new();
            row.put_u64(1);
            row.put_u64(7);
            row.put_i64(5);
            row.put_i64(-1);
            row.put_i64(through);
            row.put_bytes(0, Change::LENGTH + RowTotals::LENGTH);
            AppliedState::decode(&row.freeze()).ok()
        };
        assert!(removed_through(-1).is_some());
        assert_eq!(removed_through(-2), None);
    }

    #[test]
    fn removal_progress_round_trips() {
        let next = Change { main: 7, sub: 2 };
        let progress = RemovalProgress::decode(5, &next.encode());
        assert_eq!(progress, Some(RemovalProgress { through: 5, next }));
    }
}

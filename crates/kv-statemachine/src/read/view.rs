//! An immutable view of the store, readable from any thread.

use std::fmt;
use std::sync::{Arc, RwLock, RwLockReadGuard};

use balsa_memory_budget::Meter;
use balsa_panics::recover;
use balsa_raft_core::{LogId, Membership, NodeId};
use balsa_raft_storage::{Keyspace, Order, StateStore, StateView, StorageError};
use bytes::Bytes;

use crate::exec::measure::measure;
use crate::exec::response::read_deferred;
use crate::exec::txn::read_txn;
use crate::exec::writer::Writer;
use crate::mvcc::budget::{BudgetedView, ReadBudget};
use crate::mvcc::counts::KeyCounts;
use crate::mvcc::listed::ListedRanges;
use crate::mvcc::overlay::{Overlay, RowCache};
use crate::mvcc::pages::PageCounts;
use crate::mvcc::range::range;
use crate::mvcc::rows::{Change, LATEST, MARKS, changes};
use crate::mvcc::snapshot::Snapshot;
use crate::read::hash::{self, HashPart, LargeValues};
use crate::state::alarms::Alarms;
use crate::state::auth::AuthState;
use crate::state::leases::{self, LeaseTotals};
use crate::state::meta::{self, AppliedState};
use crate::types::auth::Caller;
use crate::types::error::ReadError;
use crate::types::ids::LeaseId;
use crate::types::limits::{
    CHANGED_ROW_OVERHEAD, DELETION_COPIES, MAX_TOUCHED_BYTES, READ_ROW_OVERHEAD,
    SMALL_DELETION_BYTES, UNMEASURED_BYTES,
};
use crate::types::permissions::RequiredPermission;
use crate::types::request::{
    KeyRange, LeaseTimeEvent, LeaseTimeRequest, MemberAttributes, Operation, RangeRequest,
    RequestOp, TxnRequest,
};
use crate::types::response::{HashKv, Lease, RangeResponse, Response, StateHash, TxnResponse};
use crate::types::standby::StandbyState;

/// The store as of one commit, with consistent data, revision and counts. It does not change as
/// more entries are applied. A long-lived view pins old data on disk.
#[derive(Clone)]
pub struct KvView {
    pub(crate) view: Arc<dyn StateView>,
    pub(crate) counts: KeyCounts,
    pub(crate) applied: AppliedState,
    pub(crate) alarms: Alarms,
    pub(crate) leases: LeaseTotals,
    pub(crate) auth: AuthState,
    pub(crate) standby: Option<Arc<StandbyState>>,
    pub(crate) pages: Arc<PageCounts>,
    pub(crate) listed: Arc<ListedRanges>,
}

impl fmt::Debug for KvView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvView")
            .field("applied", &self.applied())
            .field("revision", &self.revision())
            .field("compact_revision", &self.compact_revision())
            .field("keys", &self.key_count())
            .finish_non_exhaustive()
    }
}

impl KvView {
    /// The position of the last applied entry.
    pub fn applied(&self) -> LogId {
        self.applied.position
    }

    /// The latest revision; 1 before the first write.
    pub fn revision(&self) -> i64 {
        self.applied.revision
    }

    /// The lowest revision that can be read; -1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.applied.compact_revision
    }

    /// The first revision from which all changes are still stored. This can be below the compact
    /// revision, because compacted history is removed gradually.
    pub(crate) fn first_complete_revision(&self) -> i64 {
        let next = self.applied.progress.next;
        let first = if next.sub == 0 { next.main } else { next.main + 1 };
        // The changes of the compact revision itself are kept until the next compaction.
        first.min(self.applied.compact_revision.max(0))
    }

    /// Whether all compacted history has been removed.
    pub fn is_compaction_finished(&self) -> bool {
        !self.applied.progress.is_pending(self.applied.compact_revision)
    }

    /// The active alarms. This is cheap.
    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// The users and roles. This is cheap.
    pub fn auth(&self) -> &AuthState {
        &self.auth
    }

    /// The replay state if the store is a [standby](crate::standby), or else `None`. This is cheap.
    pub fn standby(&self) -> Option<&StandbyState> {
        self.standby.as_deref()
    }

    /// Checks that a caller has the permissions that a request requires.
    ///
    /// The read methods of a view do not check permissions. Call this method before each read, on
    /// the same view that serves the read.
    ///
    /// # Errors
    ///
    /// [`KvError::Auth`](crate::KvError::Auth), or if the disk fails.
    pub fn authorize(
        &self,
        caller: &Caller,
        needs: &[RequiredPermission],
    ) -> Result<(), ReadError> {
        Ok(self.auth.authorize(self.view.as_ref(), caller, needs)?)
    }

    /// The number of keys. This is cheap.
    pub fn key_count(&self) -> u64 {
        self.counts.total()
    }

    /// The total size of the live rows in each keyspace, as [`StateStore::bytes_in_use`] expects
    /// it. This is cheap.
    pub fn keyspace_bytes(&self) -> Vec<(Keyspace, u64)> {
        self.applied.totals.by_keyspace().collect()
    }

    /// An upper bound on the bytes that an operation's deletes write to disk. A delete first needs
    /// additional space, and frees space only later.
    ///
    /// This scans the keys to be deleted, but stops scanning a range once its cost exceeds `limit`.
    /// A transaction is charged for its more expensive branch.
    pub fn deletion_bytes(&self, operation: &Operation, limit: u64) -> u64 {
        let bytes = match operation {
            Operation::DeleteRange(deletion) => self.range_bytes(&deletion.range, limit),
            Operation::Txn(txn) => txn.max_branch_cost(&|step| match step {
                RequestOp::DeleteRange(deletion) => self.range_bytes(&deletion.range, limit),
                _ => 0,
            }),
            Operation::RevokeLease { lease }
            | Operation::LeaseTime(LeaseTimeRequest {
                event: LeaseTimeEvent::Expired { lease, .. },
                ..
            }) => self
                .lease(*lease)
                .ok()
                .flatten()
                .map_or(0, |lease| written_by_delete(lease.bytes, 0)),
            Operation::Put(_)
            | Operation::Compact(_)
            | Operation::BumpRevision { .. }
            | Operation::SetMemberAttributes { .. }
            | Operation::Alarm(_)
            | Operation::GrantLease(_)
            | Operation::RenewLease { .. }
            | Operation::LeaseTime(_)
            | Operation::Standby(_)
            | Operation::Auth(_)
            | Operation::Login { .. } => 0,
        };
        bytes.min(self.full_deletion_bytes())
    }

    /// An upper bound on the bytes that deleting all keys would write to disk. This is cheap.
    pub fn full_deletion_bytes(&self) -> u64 {
        written_by_delete(self.applied.totals.of(LATEST), self.key_count())
    }

    /// An upper bound on the free disk space that a client needs to start cleaning up a full store,
    /// in bytes.
    ///
    /// Deleting data first takes additional space. The result is enough to delete a few keys or
    /// revoke any one lease, and then compact the history. Computing it reads one row for each
    /// large lease.
    pub fn cleanup_bytes(&self) -> u64 {
        let lease = leases::largest_bytes(self.view.as_ref()).unwrap_or(MAX_TOUCHED_BYTES);
        let deletion = written_by_delete(lease, 0).max(SMALL_DELETION_BYTES);
        deletion.min(self.full_deletion_bytes()) + self.history_compaction_bytes()
    }

    /// An upper bound on the bytes that compacting the history would write to disk. This is cheap.
    pub fn history_compaction_bytes(&self) -> u64 {
        // The compaction removes the `marks` rows of earlier deletes, and writes a tombstone that
        // repeats the key of each.
        self.applied.totals.of(MARKS).min(MAX_TOUCHED_BYTES)
    }

    fn range_bytes(&self, range: &KeyRange, limit: u64) -> u64 {
        let after_key = [&range.key[..], &[0]].concat();
        let end = if range.is_single() { Some(&after_key[..]) } else { range.end() };
        let mut bytes = 0;
        // A disk error can be ignored here, because the delete itself will then fail.
        for (key, row) in
            self.view.scan(LATEST, &range.key, end, Order::Ascending).map_while(Result::ok)
        {
            bytes += written_by_delete(Keyspace::row_bytes(key.len() + row.len()), 1);
            if bytes > limit {
                break;
            }
        }
        bytes
    }

    /// Serves a range request. The caller must have validated it with
    /// [`check_range`](crate::check_range).
    ///
    /// # Errors
    ///
    /// [`KvError::Compacted`](crate::KvError::Compacted),
    /// [`KvError::FutureRevision`](crate::KvError::FutureRevision), or if the disk fails.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ReadError> {
        self.range_within(request, &mut Meter::unlimited())
    }

    /// Like [`KvView::range`], but charges each key of the response to `memory`.
    ///
    /// # Errors
    ///
    /// Those of [`KvView::range`], and [`KvError::TooLarge`](crate::KvError::TooLarge) if the
    /// response does not fit in `memory`.
    pub fn range_within(
        &self,
        request: &RangeRequest,
        memory: &mut Meter,
    ) -> Result<RangeResponse, ReadError> {
        Ok(range(self.snapshot(), request, memory)?)
    }

    /// Runs any read, but aborts it and returns `None` once it has read more than `bytes` of rows.
    pub fn if_small<T>(&self, bytes: u64, read: impl FnOnce(&KvView) -> T) -> Option<T> {
        self.if_small_or(bytes, || false, read)
    }

    /// Like [`KvView::if_small`], but calls `may_exceed` before it aborts the read. If that returns
    /// true, the read continues without a limit.
    pub fn if_small_or<T>(
        &self,
        bytes: u64,
        may_exceed: impl Fn() -> bool + Send + Sync + 'static,
        read: impl FnOnce(&KvView) -> T,
    ) -> Option<T> {
        let budget = ReadBudget::new(bytes);
        let view = BudgetedView::new(Arc::clone(&self.view), budget, READ_ROW_OVERHEAD);
        let view = Arc::new(view.unless(may_exceed));
        let result = read(&KvView { view: view.clone(), ..self.clone() });
        (!view.is_exceeded()).then_some(result)
    }

    /// Measures what a write costs beyond its own size, before it is proposed. This reads all keys
    /// that the write would read.
    ///
    /// `response_limit` is the memory that the write's response may take, in bytes. Returns the
    /// size in bytes of the existing values that puts with `ignore_value` would write again.
    ///
    /// # Errors
    ///
    /// [`KvError::TooLarge`](crate::KvError::TooLarge) or
    /// [`KvError::DeletionTooLarge`](crate::KvError::DeletionTooLarge) if the write touches too
    /// many keys or its response would be too large. A storage error if the disk fails.
    pub fn measure(&self, operation: &Operation, response_limit: u64) -> Result<u64, ReadError> {
        Ok(measure(self.snapshot(), operation, response_limit)?)
    }

    /// Reads the whole response to a write, given the outline in its [`Response::Deferred`], and
    /// charges each key to `memory`.
    ///
    /// Call this on the view that came with the outline in the [`Reply`](crate::Reply).
    ///
    /// # Errors
    ///
    /// [`KvError::TooLarge`](crate::KvError::TooLarge) if the response does not fit in `memory`, or
    /// a storage error if the disk fails.
    ///
    /// # Panics
    ///
    /// If the outline belongs to another operation.
    pub fn read_deferred(
        &self,
        operation: &Operation,
        outline: &Response,
        memory: &mut Meter,
    ) -> Result<Response, ReadError> {
        Ok(read_deferred(self.snapshot(), operation, outline, memory)?)
    }

    /// Whether a cheap estimate shows that a range has few keys and little data.
    pub(crate) fn is_small_range(&self, range: &KeyRange) -> bool {
        if range.is_single() {
            return true;
        }
        let keys = self.counts.at_most(&range.key, range.end());
        let bytes = self.view.disk_bytes(LATEST, &range.key, range.end());
        keys * CHANGED_ROW_OVERHEAD + bytes <= UNMEASURED_BYTES
    }

    /// Serves a read-only transaction.
    ///
    /// # Errors
    ///
    /// [`ReadError::NotReadOnly`], and the errors of [`KvView::range`].
    pub fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, ReadError> {
        self.txn_within(request, &mut Meter::unlimited())
    }

    /// Like [`KvView::txn`], but charges each key of the response to `memory`.
    ///
    /// # Errors
    ///
    /// Those of [`KvView::txn`] and [`KvView::range_within`].
    pub fn txn_within(
        &self,
        request: &TxnRequest,
        memory: &mut Meter,
    ) -> Result<TxnResponse, ReadError> {
        read_txn(self.snapshot(), request, memory)
    }

    /// Computes etcd's hash of all versions up to a revision (0 for the latest). Reads every
    /// version once.
    ///
    /// # Errors
    ///
    /// Those of [`KvView::range`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        Ok(self.hash_part(revision, 0, 1)?.finish())
    }

    /// Like [`KvView::hash_kv`], for one of several parts of the history, so that threads can share
    /// the work. The parts are numbered from 0, and must be [joined](HashPart::join) in that order.
    ///
    /// # Errors
    ///
    /// Those of [`KvView::range`].
    ///
    /// # Panics
    ///
    /// Unless `part` is less than `parts`.
    pub fn hash_part(&self, revision: i64, part: u8, parts: u8) -> Result<HashPart, ReadError> {
        assert!(part < parts, "there is no part {part} of {parts}");
        hash::hash_part(self, revision, part, parts)
    }

    /// Looks up a lease.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn lease(&self, id: LeaseId) -> Result<Option<Lease>, StorageError> {
        leases::find(self.view.as_ref(), id)
    }

    /// The keys of a lease, in order. Empty if the lease does not exist.
    pub fn lease_keys(
        &self,
        id: LeaseId,
    ) -> impl Iterator<Item = Result<Bytes, StorageError>> + '_ {
        leases::keys(self.view.as_ref(), id)
    }

    /// The keys that a revision has written or deleted, in order. Some may be missing unless the
    /// revision is later than [`KvView::compact_revision`].
    ///
    /// # Panics
    ///
    /// If the revision is negative.
    pub fn changed_keys(
        &self,
        revision: i64,
    ) -> impl Iterator<Item = Result<Bytes, StorageError>> + '_ {
        let changes = changes(self.view.as_ref(), Change::first_of(revision), revision);
        changes.map(|change| Ok(change?.key))
    }

    /// All leases, ordered by id. Negative ids come last.
    pub fn leases(&self) -> impl Iterator<Item = Result<Lease, StorageError>> + '_ {
        leases::leases(self.view.as_ref())
    }

    /// The number of leases. This is cheap.
    pub fn lease_count(&self) -> u64 {
        self.leases.count
    }

    /// The number of leases that were ever granted. This is cheap.
    pub fn leases_granted(&self) -> u64 {
        self.leases.granted
    }

    /// A hash of the logical state, which is equal on all replicas at the same applied index. This
    /// reads the whole store once.
    ///
    /// The hash covers the revision, the compact revision, all uncompacted versions and deletions,
    /// leases, users, roles, member attributes, alarms and the standby state.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn state_hash(&self) -> Result<StateHash, StorageError> {
        self.state_hash_with(LargeValues::Read)
    }

    pub(crate) fn state_hash_with(&self, values: LargeValues) -> Result<StateHash, StorageError> {
        hash::state_hash(self, meta::replicated_rows(self.view.as_ref()), values)
    }

    /// Member attributes, ordered by id. Members that have not set any are omitted.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn member_attributes(&self) -> Result<Vec<(NodeId, MemberAttributes)>, StorageError> {
        meta::members(self.view.as_ref())
    }

    /// The newest [format version](Operation::format_version) of any applied command. Only a
    /// release that supports this version can open the store.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn format_version(&self) -> Result<u32, StorageError> {
        meta::format(self.view.as_ref())
    }

    /// The membership as of [`KvView::applied`].
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn membership(&self) -> Result<Membership, StorageError> {
        Ok(meta::read_applied(self.view.as_ref())?.0.membership)
    }

    /// Creates a writer on top of this view. The view must be the latest state of `store`.
    pub(crate) fn writer(&self, store: Arc<dyn StateStore>, recent: RowCache) -> Writer {
        let overlay = Overlay::new(Arc::clone(&self.view), recent);
        let KvView { applied, counts, alarms, leases, auth, .. } = self;
        let counts = counts.clone();
        let mut writer =
            Writer::new(store, overlay, *applied, counts, alarms.clone(), *leases, auth.clone());
        writer.standby.clone_from(&self.standby);
        writer
    }

    pub(super) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot {
            view: self.view.as_ref(),
            counts: &self.counts,
            revision: self.applied.revision,
            compact_revision: self.applied.compact_revision,
            pages: Some(&self.pages),
            listed: Some(&self.listed),
            cut: None,
        }
    }
}

/// A shared cell that holds the most recently published view.
#[derive(Clone)]
pub(crate) struct LatestView(Arc<RwLock<KvView>>);

impl LatestView {
    pub(crate) fn new(first: KvView) -> LatestView {
        LatestView(Arc::new(RwLock::new(first)))
    }

    /// Borrows the view. Commits block while the guard is held.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, KvView> {
        self.0.read().unwrap_or_else(recover)
    }

    pub(crate) fn set(&self, view: KvView) {
        *self.0.write().unwrap_or_else(recover) = view;
    }
}

/// An upper bound on the bytes written by deleting `keys` keys whose rows in `latest` total
/// `row_bytes`.
///
/// The bound assumes no compression, because keys with a common prefix compress well in `latest`,
/// but not in `changes`.
///
/// A deleted key is written four times: to `changes`, to `marks`, and in the tombstones of `latest`
/// and `marks`. The 64 bytes per key allow for the revisions in those rows.
fn written_by_delete(row_bytes: u64, keys: u64) -> u64 {
    row_bytes.saturating_mul(DELETION_COPIES).saturating_add(64 * keys)
}

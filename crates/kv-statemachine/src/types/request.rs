//! Commands and requests. Each field means the same as the etcd field of that name.

use std::fmt;

use balsa_raft_core::{Index, NodeId, Term};
use bytes::Bytes;

use crate::types::alarm::AlarmRequest;
use crate::types::auth::AuthChange;
use crate::types::ids::{LeaseId, Revision};
use crate::types::standby::StandbyCommand;

/// The format version of the first release, and of a new store.
pub const FIRST_FORMAT: u32 = 1;

/// The newest format version that this release knows. A release that adds a command or a kind of
/// row raises it by one (docs/upgrades.md).
pub const FORMAT_VERSION: u32 = 1;

/// A command in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Write one key.
    Put(PutRequest),
    /// Delete keys.
    DeleteRange(DeleteRangeRequest),
    /// A transaction.
    Txn(TxnRequest),
    /// Remove history.
    Compact(CompactRequest),
    /// Raise the revision and compact all history, so that clients drop their caches.
    ///
    /// This has no effect if the revision is already `to` or higher, so it is safe to repeat.
    /// Clients cannot request it.
    BumpRevision {
        /// The new revision.
        to: i64,
    },
    /// Set a member's attributes. Does not increment the revision.
    SetMemberAttributes {
        /// The member. It must be in the cluster when the entry is applied.
        member: NodeId,
        /// Its new attributes.
        attributes: MemberAttributes,
    },
    /// Raise or clear an alarm. Does not increment the revision.
    Alarm(AlarmRequest),
    /// Grant a lease. Does not increment the revision.
    GrantLease(GrantLeaseRequest),
    /// Delete a lease and its keys.
    RevokeLease {
        /// The lease.
        lease: LeaseId,
    },
    /// Restart a lease's TTL. Only long leases are renewed through the log; see `state/leases.rs`.
    /// Does not increment the revision.
    RenewLease {
        /// The lease.
        lease: LeaseId,
        /// The index of the entry that granted the lease.
        granted_at: Index,
    },
    /// A lease expiry, or a tick of the replicated lease clock. Only the leader proposes this,
    /// never a client.
    LeaseTime(LeaseTimeRequest),
    /// Change users, roles or permissions. Does not increment the revision.
    Auth(AuthChange),
    /// Announce the caller's new token to all members. Does not change the state.
    Login {
        /// The hash of the token.
        token_hash: Bytes,
    },
    /// Replay the history of another cluster, or stop doing so; see [`standby`](crate::standby).
    Standby(Box<StandbyCommand>),
}

impl Operation {
    /// Whether this is a client request that may delete keys. A lease expiry does not count.
    pub fn deletes(&self) -> bool {
        let deletes = |step: &RequestOp| u64::from(matches!(step, RequestOp::DeleteRange(_)));
        matches!(self, Operation::RevokeLease { .. } | Operation::DeleteRange(_))
            || matches!(self, Operation::Txn(txn) if txn.max_branch_cost(&deletes) > 0)
    }

    /// Whether this request may delete a range of keys or the keys of a lease, rather than only
    /// single keys.
    pub fn deletes_in_bulk(&self) -> bool {
        let ranges = |step: &RequestOp| {
            u64::from(matches!(step, RequestOp::DeleteRange(delete) if !delete.range.is_single()))
        };
        matches!(self, Operation::RevokeLease { .. })
            || matches!(self, Operation::DeleteRange(delete) if !delete.range.is_single())
            || matches!(self, Operation::Txn(txn) if txn.max_branch_cost(&ranges) > 0)
    }

    /// The number of steps in a transaction's longer branch, including the steps of nested
    /// transactions. Returns 1 for any other operation.
    pub fn steps(&self) -> u64 {
        match self {
            Operation::Txn(txn) => txn.max_branch_cost(&|_| 1),
            _ => 1,
        }
    }

    /// Whether a [standby](crate::standby) accepts this command. A standby rejects changes to keys,
    /// leases and users, because those must come from its source cluster.
    pub fn is_allowed_on_standby(&self) -> bool {
        matches!(
            self,
            Operation::Standby(_)
                | Operation::SetMemberAttributes { .. }
                | Operation::Alarm(_)
                | Operation::Login { .. }
                // A node does not start until its pending revision bump is applied, so a standby
                // must accept the bump. The standby then counts as diverged.
                | Operation::BumpRevision { .. }
        )
    }

    /// The format version that a member must support to apply this command (docs/upgrades.md).
    ///
    /// A node proposes the command only if all members support that version. Applying the command
    /// marks the store with that version, and older releases then refuse to open the store.
    pub fn format_version(&self) -> u32 {
        match self {
            Operation::Put(_)
            | Operation::DeleteRange(_)
            | Operation::Txn(_)
            | Operation::Compact(_)
            | Operation::SetMemberAttributes { .. }
            | Operation::Alarm(_)
            | Operation::GrantLease(_)
            | Operation::RevokeLease { .. }
            | Operation::RenewLease { .. }
            | Operation::LeaseTime(_)
            | Operation::Auth(_)
            | Operation::Login { .. }
            | Operation::BumpRevision { .. }
            | Operation::Standby(_) => FIRST_FORMAT,
        }
    }
}

/// A member's client-visible attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberAttributes {
    /// The name assigned by the operator.
    pub name: String,
    /// The client URLs.
    pub client_urls: Vec<String>,
}

/// The keys of a request: one key or a range.
///
/// ```text
///   range_end      keys
///   empty          the key itself
///   "\0"           every key from `key` on
///   other          from `key` up to, not including, `range_end`
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// The start key. Must not be empty.
    pub key: Bytes,
    /// Where the range ends; see above.
    pub range_end: Bytes,
}

impl KeyRange {
    /// A single key.
    pub fn single(key: impl Into<Bytes>) -> KeyRange {
        KeyRange { key: key.into(), range_end: Bytes::new() }
    }

    /// The half-open range `[key, range_end)`.
    pub fn between(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> KeyRange {
        KeyRange { key: key.into(), range_end: range_end.into() }
    }

    /// Every key from this one on.
    pub fn from_key(key: impl Into<Bytes>) -> KeyRange {
        KeyRange::between(key, Bytes::from_static(b"\0"))
    }

    /// Every key with this prefix. An empty prefix matches all keys.
    pub fn prefix(prefix: impl Into<Bytes>) -> KeyRange {
        let prefix = prefix.into();
        if prefix.is_empty() {
            return KeyRange::from_key(Bytes::from_static(b"\0"));
        }

        match prefix.iter().rposition(|byte| *byte != 0xff) {
            None => KeyRange::from_key(prefix),
            Some(last) => {
                let mut end = prefix[..=last].to_vec();
                end[last] += 1;
                KeyRange::between(prefix, end)
            }
        }
    }

    /// Whether this is a single key rather than a range.
    pub fn is_single(&self) -> bool {
        self.range_end.is_empty()
    }

    /// Whether this is an empty or inverted range.
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_single() && self.end().is_some_and(|end| end <= self.key.as_ref())
    }

    /// Whether a key is in the range. Must not be called on a single key.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.key.as_ref() <= key && self.end().is_none_or(|end| key < end)
    }

    /// The exclusive end, or `None` if the range is unbounded. Must not be called on a single key.
    pub(crate) fn end(&self) -> Option<&[u8]> {
        (self.range_end.as_ref() != b"\0").then_some(self.range_end.as_ref())
    }
}

/// `key` or `[key, range_end)`. Bytes that are not printable ASCII are escaped.
impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.escape_ascii();
        let end = self.range_end.escape_ascii();
        if self.is_single() { write!(f, "{key}") } else { write!(f, "[{key}, {end})") }
    }
}

/// Reads keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeRequest {
    /// The keys to read.
    pub range: KeyRange,
    /// The maximum number of keys to return; 0 or less means no limit.
    pub limit: i64,
    /// The revision to read at; [`Revision::NONE`] means the latest.
    pub revision: Revision,
    /// The sort order.
    pub sort_order: SortOrder,
    /// The field to sort by.
    pub sort_target: SortTarget,
    /// Omit the values.
    pub keys_only: bool,
    /// Return only the number of keys.
    pub count_only: bool,
    /// Omit keys with a lower mod revision; 0 means no bound.
    pub min_mod_revision: Revision,
    /// Omit keys with a higher mod revision; 0 means no bound.
    pub max_mod_revision: Revision,
    /// Omit keys with a lower create revision; 0 means no bound.
    pub min_create_revision: Revision,
    /// Omit keys with a higher create revision; 0 means no bound.
    pub max_create_revision: Revision,
}

impl RangeRequest {
    /// Reads a range at the latest revision, with default options.
    pub fn new(range: KeyRange) -> RangeRequest {
        RangeRequest { range, ..RangeRequest::default() }
    }
}

/// The sort order of a range, numbered as in etcd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SortOrder {
    /// No explicit order. The result is sorted in ascending order.
    ///
    /// As in etcd, a request with a limit and no filters reads only the first `limit + 1` keys of
    /// the range, and sorts only those keys.
    #[default]
    None = 0,
    /// Ascending.
    Ascend = 1,
    /// Descending.
    Descend = 2,
}

impl SortOrder {
    /// Converts from etcd's enum value. Returns `None` if it is unknown.
    pub fn from_number(number: i32) -> Option<SortOrder> {
        match number {
            0 => Some(SortOrder::None),
            1 => Some(SortOrder::Ascend),
            2 => Some(SortOrder::Descend),
            _ => None,
        }
    }
}

/// The field to sort a range by, numbered as in etcd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SortTarget {
    /// The key.
    #[default]
    Key = 0,
    /// The number of writes since the key was created.
    Version = 1,
    /// The create revision.
    Create = 2,
    /// The mod revision.
    Mod = 3,
    /// The value.
    Value = 4,
}

impl SortTarget {
    /// Converts from etcd's enum value. Returns `None` if it is unknown.
    pub fn from_number(number: i32) -> Option<SortTarget> {
        match number {
            0 => Some(SortTarget::Key),
            1 => Some(SortTarget::Version),
            2 => Some(SortTarget::Create),
            3 => Some(SortTarget::Mod),
            4 => Some(SortTarget::Value),
            _ => None,
        }
    }
}

/// Writes one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PutRequest {
    /// The key. Must not be empty.
    pub key: Bytes,
    /// The new value.
    pub value: Bytes,
    /// The lease to attach the key to, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// Return the previous version.
    pub prev_kv: bool,
    /// Keep the key's current value instead of writing `value`. The key must exist.
    pub ignore_value: bool,
    /// Keep the key attached to its current lease. The key must exist.
    pub ignore_lease: bool,
}

impl PutRequest {
    /// Writes a key, with default options.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
        PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
    }
}

/// Deletes keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DeleteRangeRequest {
    /// The keys to delete.
    pub range: KeyRange,
    /// Return the deleted versions.
    pub prev_kv: bool,
}

/// Runs one list of steps if all comparisons hold and another if not, in a single revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TxnRequest {
    /// The conditions. An empty list always holds.
    pub compare: Vec<Compare>,
    /// The steps to run if the conditions hold, in order.
    pub success: Vec<RequestOp>,
    /// The steps to run otherwise, in order.
    pub failure: Vec<RequestOp>,
}

impl TxnRequest {
    /// Whether the transaction contains no put or delete, in any branch or nested transaction. Such
    /// a transaction bypasses the log.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|step| match step {
            RequestOp::Range(_) => true,
            RequestOp::Put(_) | RequestOp::DeleteRange(_) => false,
            RequestOp::Txn(txn) => txn.is_read_only(),
        })
    }

    /// Whether a branch contains another transaction.
    pub fn has_nested_txn(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|step| matches!(step, RequestOp::Txn(_)))
    }

    /// Sums `cost` over the steps of each branch, and returns the larger sum. Nested transactions
    /// are evaluated recursively in the same way.
    pub(crate) fn max_branch_cost(&self, cost: &dyn Fn(&RequestOp) -> u64) -> u64 {
        let of_step = |step: &RequestOp| match step {
            RequestOp::Txn(txn) => txn.max_branch_cost(cost),
            step => cost(step),
        };
        let of_branch =
            |steps: &[RequestOp]| steps.iter().map(of_step).fold(0, u64::saturating_add);
        of_branch(&self.success).max(of_branch(&self.failure))
    }

    /// The length of the longest list of comparisons or steps, at any depth.
    pub(crate) fn longest_list(&self) -> usize {
        let nested = self.success.iter().chain(&self.failure).map(|step| match step {
            RequestOp::Txn(txn) => txn.longest_list(),
            _ => 0,
        });
        nested.fold(self.compare.len().max(self.success.len()).max(self.failure.len()), usize::max)
    }
}

/// A condition on one key, or on every key of a range.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Compare {
    /// The keys. Each of them must meet the condition.
    pub range: KeyRange,
    /// How the key's property must relate to the operand.
    pub result: CompareResult,
    /// The key's property, and the value that it is compared with.
    pub operand: CompareOperand,
}

/// How the key's property must relate to the operand, numbered as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CompareResult {
    /// Equal to the operand.
    Equal = 0,
    /// Greater than the operand.
    Greater = 1,
    /// Less than the operand.
    Less = 2,
    /// Not equal to the operand.
    NotEqual = 3,
}

impl CompareResult {
    /// Converts from etcd's enum value. Returns `None` if it is unknown.
    pub fn from_number(number: i32) -> Option<CompareResult> {
        match number {
            0 => Some(CompareResult::Equal),
            1 => Some(CompareResult::Greater),
            2 => Some(CompareResult::Less),
            3 => Some(CompareResult::NotEqual),
            _ => None,
        }
    }
}

/// The property to compare, and the operand. For a missing key, all numbers are zero and no value
/// condition holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CompareOperand {
    /// The key's version.
    Version(i64),
    /// The key's create revision.
    CreateRevision(Revision),
    /// The key's mod revision.
    ModRevision(Revision),
    /// The key's value.
    Value(Bytes),
    /// The key's lease.
    Lease(LeaseId),
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RequestOp {
    /// Read.
    Range(RangeRequest),
    /// Write a key.
    Put(PutRequest),
    /// Delete keys.
    DeleteRange(DeleteRangeRequest),
    /// A nested transaction. Its comparisons are evaluated on the state before the outermost
    /// transaction.
    Txn(TxnRequest),
}

/// Grants a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct GrantLeaseRequest {
    /// The lease id. Must be nonzero and not in use.
    pub lease: LeaseId,
    /// The TTL in seconds. Values below 1 are raised to 1.
    pub ttl_seconds: i64,
}

/// A lease expiry or clock tick proposed by the leader. It takes effect only if its log entry
/// belongs to the term in which the leader measured the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseTimeRequest {
    /// The term in which the time was measured.
    pub term: Term,
    /// What was measured.
    pub event: LeaseTimeEvent,
}

/// A lease timing event measured by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LeaseTimeEvent {
    /// A lease's TTL has elapsed. The lease and its keys are deleted.
    Expired {
        /// The lease.
        lease: LeaseId,
        /// The index of the grant or renewal from which the TTL was measured. The event is ignored
        /// if a later entry has renewed the lease or granted its id again.
        renewed_at: Index,
    },
    /// A tick of the replicated clock, which measures long leases across leader changes.
    Ticked {
        /// The clock's new value: the total number of ticks, including this one.
        ticks: u64,
    },
}

/// Removes the history below a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CompactRequest {
    /// The lowest revision that stays readable.
    pub revision: Revision,
}

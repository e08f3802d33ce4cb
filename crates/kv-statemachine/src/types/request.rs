//! Commands and requests. Fields have the meaning of etcd's fields of the same name.

use std::fmt;

use bytes::Bytes;
use raft_core::{Index, NodeId, Term};

use crate::types::alarm::AlarmRequest;
use crate::types::auth::AuthChange;

/// The format version of a new store, and the oldest one that this release reads.
pub(crate) const FIRST_FORMAT: u32 = 3;

/// The format version with users and roles. A release without them would let everybody in.
pub(crate) const FORMAT_WITH_AUTH: u32 = 4;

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
    /// Set a member's attributes. Does not raise the revision.
    SetMemberAttributes {
        /// The member. It must be in the cluster when the entry is applied.
        member: NodeId,
        /// Its new attributes.
        attributes: MemberAttributes,
    },
    /// Raise or clear an alarm. Does not raise the revision.
    Alarm(AlarmRequest),
    /// Grant a lease. Does not raise the revision.
    GrantLease(GrantLeaseRequest),
    /// Delete a lease and its keys.
    RevokeLease {
        /// The lease.
        lease: i64,
    },
    /// Begin the TTL of a lease again. Only leases with a long TTL are renewed through the log; see
    /// `lease.rs`. Does not raise the revision.
    RenewLease {
        /// The lease.
        lease: i64,
        /// The index of the entry that granted it.
        granted_at: Index,
    },
    /// The leader measured that time has passed. No request of a client becomes this operation.
    LeaseTime(LeaseTimeRequest),
    /// Change users, roles or permissions. Does not raise the revision.
    Auth(AuthChange),
    /// Tell all members about a new token of the caller. Does not change the state.
    Login {
        /// The hash of the token.
        token_hash: Bytes,
    },
}

impl Operation {
    /// The format version that a member must know to apply this command (docs/upgrades.md). A node
    /// proposes the command only if all members know that version. When it is applied, the state
    /// gets that version, and older releases reject the state.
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
            | Operation::LeaseTime(_) => FIRST_FORMAT,
            Operation::Auth(_) | Operation::Login { .. } => FORMAT_WITH_AUTH,
        }
    }
}

/// The attributes of a member that clients can see.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberAttributes {
    /// The name that its operator gave it.
    pub name: String,
    /// The URLs for clients.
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
    /// The first key, not empty.
    pub key: Bytes,
    /// Where the range ends; see above.
    pub range_end: Bytes,
}

impl KeyRange {
    /// A single key.
    pub fn single(key: impl Into<Bytes>) -> KeyRange {
        KeyRange { key: key.into(), range_end: Bytes::new() }
    }

    /// From a key up to, not including, another.
    pub fn between(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> KeyRange {
        KeyRange { key: key.into(), range_end: range_end.into() }
    }

    /// Every key from this one on.
    pub fn from_key(key: impl Into<Bytes>) -> KeyRange {
        KeyRange::between(key, Bytes::from_static(b"\0"))
    }

    /// Every key that begins with these bytes; every key at all if they are empty.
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

    /// Whether it is a single key.
    pub fn is_single(&self) -> bool {
        self.range_end.is_empty()
    }

    /// Whether it is a range that ends before it begins.
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_single() && self.end().is_some_and(|end| end <= self.key.as_ref())
    }

    /// Whether a key is in the range. Not for a single key.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.key.as_ref() <= key && self.end().is_none_or(|end| key < end)
    }

    /// The first key after the range, or `None` if the range has no end. Not for a single key.
    pub(crate) fn end(&self) -> Option<&[u8]> {
        (self.range_end.as_ref() != b"\0").then_some(self.range_end.as_ref())
    }
}

/// `key` or `[key, range_end)`. Bytes that are not printable ASCII are escaped.
impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, end) = (self.key.escape_ascii(), self.range_end.escape_ascii());
        if self.is_single() { write!(f, "{key}") } else { write!(f, "[{key}, {end})") }
    }
}

/// Reads keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeRequest {
    /// Which keys.
    pub range: KeyRange,
    /// The maximum number of keys; 0 or less: no limit.
    pub limit: i64,
    /// The state as of this revision; 0 or less: the latest.
    pub revision: i64,
    /// The order of the keys.
    pub sort_order: SortOrder,
    /// What the keys are ordered by.
    pub sort_target: SortTarget,
    /// Leave the values out.
    pub keys_only: bool,
    /// Return only the number of keys.
    pub count_only: bool,
    /// Leave out keys with a lower mod revision than this; 0: no bound.
    pub min_mod_revision: i64,
    /// Leave out keys with a higher mod revision than this; 0: no bound.
    pub max_mod_revision: i64,
    /// Leave out keys with a lower create revision than this; 0: no bound.
    pub min_create_revision: i64,
    /// Leave out keys with a higher create revision than this; 0: no bound.
    pub max_create_revision: i64,
}

impl RangeRequest {
    /// Reads a range at the latest revision, with default options.
    pub fn of(range: KeyRange) -> RangeRequest {
        RangeRequest { range, ..RangeRequest::default() }
    }
}

/// The order of a range's keys. The numbers are etcd's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SortOrder {
    /// Smallest first. Without filters, only the first `limit` + 1 keys of the range are read and
    /// sorted, as in etcd.
    #[default]
    None = 0,
    /// Smallest first.
    Ascend = 1,
    /// Largest first.
    Descend = 2,
}

impl SortOrder {
    /// The order for etcd's number, or `None`.
    pub fn from_number(number: i32) -> Option<SortOrder> {
        match number {
            0 => Some(SortOrder::None),
            1 => Some(SortOrder::Ascend),
            2 => Some(SortOrder::Descend),
            _ => None,
        }
    }
}

/// What the keys of a range are ordered by. The numbers are etcd's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SortTarget {
    /// The key.
    #[default]
    Key = 0,
    /// How often the key was written since it was created.
    Version = 1,
    /// The create revision.
    Create = 2,
    /// The mod revision.
    Mod = 3,
    /// The value.
    Value = 4,
}

impl SortTarget {
    /// The target for etcd's number, or `None`.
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
    /// The key, not empty.
    pub key: Bytes,
    /// Its new value.
    pub value: Bytes,
    /// The lease that it is attached to; 0: none.
    pub lease: i64,
    /// Return the previous version.
    pub prev_kv: bool,
    /// Keep the value. The key must exist.
    pub ignore_value: bool,
    /// Keep the lease. The key must exist.
    pub ignore_lease: bool,
}

impl PutRequest {
    /// Writes a key, with default options.
    pub fn of(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
        PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
    }
}

/// Deletes keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DeleteRangeRequest {
    /// Which keys.
    pub range: KeyRange,
    /// Return the previous version.
    pub prev_kv: bool,
}

/// Runs one list of steps if all comparisons hold, otherwise another, in one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TxnRequest {
    /// The conditions. An empty list holds.
    pub compare: Vec<Compare>,
    /// The steps if they hold, in order.
    pub success: Vec<RequestOp>,
    /// The steps otherwise, in order.
    pub failure: Vec<RequestOp>,
}

impl TxnRequest {
    /// Whether both branches contain only ranges. Such a transaction need not go through the log.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| matches!(op, RequestOp::Range(_)))
    }

    /// The total cost of the steps of the branch that costs more. For a nested transaction, `cost`
    /// is called with its steps.
    pub(crate) fn max_branch_cost(&self, cost: &dyn Fn(&RequestOp) -> u64) -> u64 {
        let of_step = |step: &RequestOp| match step {
            RequestOp::Txn(txn) => txn.max_branch_cost(cost),
            step => cost(step),
        };
        let of_branch =
            |steps: &[RequestOp]| steps.iter().map(of_step).fold(0, u64::saturating_add);
        of_branch(&self.success).max(of_branch(&self.failure))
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

/// How the key's property must relate to the operand. The numbers are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CompareResult {
    /// It is the same.
    Equal = 0,
    /// It is greater.
    Greater = 1,
    /// It is less.
    Less = 2,
    /// It is not the same.
    NotEqual = 3,
}

impl CompareResult {
    /// The relation for etcd's number, or `None`.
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

/// The property to compare, with the operand. For a key that does not exist all numbers are zero,
/// and no condition on its value holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CompareOperand {
    /// The key's version.
    Version(i64),
    /// The key's create revision.
    CreateRevision(i64),
    /// The key's mod revision.
    ModRevision(i64),
    /// The key's value.
    Value(Bytes),
    /// The key's lease.
    Lease(i64),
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
    /// Its id, not 0. No existing lease may have the same id.
    pub lease: i64,
    /// Its TTL in seconds; less than 1 counts as 1.
    pub ttl_seconds: i64,
}

/// What a leader measured. It has an effect only if its log entry is of the term in which the
/// leader measured the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseTimeRequest {
    /// The term in which the time was measured.
    pub term: Term,
    /// What was measured.
    pub event: LeaseTimeEvent,
}

/// What a leader measured about the time of leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LeaseTimeEvent {
    /// The TTL of a lease has passed. The lease and its keys are deleted.
    Expired {
        /// The lease.
        lease: i64,
        /// The index of the entry that granted or renewed it, from which the TTL was measured. If a
        /// later one has renewed the lease, or granted it anew, nothing happens.
        renewed_at: Index,
    },
    /// The replicated clock, which measures leases with a long TTL across changes of the leader,
    /// makes its next tick.
    Ticked {
        /// The clock's new value: the number of all ticks so far, including this one.
        ticks: u64,
    },
}

/// Removes the history below a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CompactRequest {
    /// The lowest revision that stays readable.
    pub revision: i64,
}

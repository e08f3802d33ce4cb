//! Requests. Each field means the same as the etcd field of that name.

use std::fmt;

use bytes::Bytes;

use crate::ids::{LeaseId, Revision};

/// How fresh the result of a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// The read includes every write that was acknowledged, on any node, before the read began.
    #[default]
    Linearizable,
    /// The read returns one node's local state, which may be stale. After a crash, it may even
    /// miss the last writes that the node had applied, until the node is ready.
    Serializable,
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
    #[inline]
    pub fn is_single(&self) -> bool {
        self.range_end.is_empty()
    }

    /// Whether this is an empty or inverted range.
    #[doc(hidden)]
    #[inline]
    pub fn is_empty(&self) -> bool {
        !self.is_single() && self.end().is_some_and(|end| end <= self.key.as_ref())
    }

    /// Whether a key is in the range. Must not be called on a single key.
    #[doc(hidden)]
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.key.as_ref() <= key && self.end().is_none_or(|end| key < end)
    }

    /// The exclusive end, or `None` if the range is unbounded. Must not be called on a single key.
    #[doc(hidden)]
    #[inline]
    pub fn end(&self) -> Option<&[u8]> {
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

    /// Whether this request is a *list*: it returns a range of keys in ascending key order.
    pub fn is_list(&self) -> bool {
        let is_ascending =
            self.sort_target == SortTarget::Key && self.sort_order != SortOrder::Descend;
        is_ascending && !self.range.is_single() && !self.count_only
    }
}

impl From<KeyRange> for RangeRequest {
    fn from(range: KeyRange) -> RangeRequest {
        RangeRequest::new(range)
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
///
/// ```
/// use balsa_kv_types::{Compare, RequestOp, TxnRequest};
///
/// let claim = TxnRequest::new()
///     .when(Compare::is_missing("jobs/7/owner"))
///     .then(RequestOp::put("jobs/7/owner", "worker-1"))
///     .then(RequestOp::delete("queue/7"))
///     .otherwise(RequestOp::get("jobs/7/owner"));
/// assert_eq!(claim.success.len(), 2);
/// ```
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
    #[doc(hidden)]
    #[inline]
    pub fn max_branch_cost(&self, cost: &dyn Fn(&RequestOp) -> u64) -> u64 {
        let of_step = |step: &RequestOp| match step {
            RequestOp::Txn(txn) => txn.max_branch_cost(cost),
            step => cost(step),
        };
        let of_branch =
            |steps: &[RequestOp]| steps.iter().map(of_step).fold(0, u64::saturating_add);
        of_branch(&self.success).max(of_branch(&self.failure))
    }

    /// The length of the longest list of comparisons or steps, at any depth.
    #[doc(hidden)]
    #[inline]
    pub fn longest_list(&self) -> usize {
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

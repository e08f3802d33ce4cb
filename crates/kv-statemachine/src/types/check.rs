//! Stateless validation of requests, before they are proposed or served. It rejects the same
//! requests as etcd, and returns the same error as etcd if a request has several problems.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::types::error::KvError;
use crate::types::limits::MAX_LEASE_TTL_SECONDS;
use crate::types::request::{
    DeleteRangeRequest, GrantLeaseRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// The maximum nesting depth of transactions. Deeper ones could not be decoded from the log, and
/// are rejected as having too many operations.
pub const MAX_TXN_DEPTH: u32 = 32;

/// Validates a range request.
///
/// # Errors
///
/// [`KvError::EmptyKey`].
pub fn check_range(request: &RangeRequest) -> Result<(), KvError> {
    check_key(&request.range.key)
}

/// Validates a put.
///
/// # Errors
///
/// [`KvError::EmptyKey`], [`KvError::ValueProvided`], [`KvError::LeaseProvided`].
pub fn check_put(request: &PutRequest) -> Result<(), KvError> {
    check_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(KvError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(KvError::LeaseProvided);
    }
    Ok(())
}

/// Validates a lease grant.
///
/// # Errors
///
/// [`KvError::LeaseNotFound`] if the id is still 0, as in etcd's lessor (when a client sends 0, the
/// node picks an id first). [`KvError::LeaseTtlTooLarge`].
pub fn check_grant(request: &GrantLeaseRequest) -> Result<(), KvError> {
    match request {
        GrantLeaseRequest { lease: 0, .. } => Err(KvError::LeaseNotFound),
        request if request.ttl_seconds > MAX_LEASE_TTL_SECONDS => Err(KvError::LeaseTtlTooLarge),
        _ => Ok(()),
    }
}

/// Validates a delete.
///
/// # Errors
///
/// [`KvError::EmptyKey`].
pub fn check_delete_range(request: &DeleteRangeRequest) -> Result<(), KvError> {
    check_key(&request.range.key)
}

/// Validates a transaction and all its steps. The longest of its three lists (comparisons, success
/// steps and failure steps) may have up to `max_ops` elements. For a nested transaction, the limit
/// is reduced by the length of its parent's longest list.
///
/// # Errors
///
/// [`KvError::TooManyOps`], the errors of its steps, [`KvError::DuplicateKey`].
pub fn check_txn(request: &TxnRequest, max_ops: u64) -> Result<(), KvError> {
    check_steps(request, max_ops, 1)?;
    // The overlap check is expensive, so the number of steps is checked first.
    check_overlaps(&request.success)?;
    check_overlaps(&request.failure)?;
    Ok(())
}

/// Validates one step of a transaction, without descending into nested transactions.
pub(crate) fn check_step(step: &RequestOp) -> Result<(), KvError> {
    match step {
        RequestOp::Range(range) => check_range(range),
        RequestOp::Put(put) => check_put(put),
        RequestOp::DeleteRange(delete) => check_delete_range(delete),
        RequestOp::Txn(_) => Ok(()),
    }
}

fn check_key(key: &[u8]) -> Result<(), KvError> {
    if key.is_empty() { Err(KvError::EmptyKey) } else { Ok(()) }
}

fn check_steps(request: &TxnRequest, max_ops: u64, depth: u32) -> Result<(), KvError> {
    let longest =
        request.compare.len().max(request.success.len()).max(request.failure.len()) as u64;
    if longest > max_ops || depth > MAX_TXN_DEPTH {
        return Err(KvError::TooManyOps);
    }
    for compare in &request.compare {
        check_key(&compare.range.key)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        check_step(op)?;
        if let RequestOp::Txn(txn) = op {
            check_steps(txn, max_ops - longest, depth + 1)?;
        }
    }
    Ok(())
}

/// The keys that a list of steps puts and deletes.
#[derive(Default)]
struct WrittenKeys {
    puts: BTreeSet<Bytes>,
    deletes: Intervals,
}

/// Checks that a list of steps does not write a key twice.
///
/// The rule is etcd's, with its corner cases, because clients rely on them:
///
/// - Two puts of a key, or a put and a deletion that covers it, are rejected in one list of steps,
///   including nested transactions. Deletions may overlap. The same key may be in both branches of
///   a transaction, since only one of them runs.
/// - The puts of a nested transaction are checked against the deletions of the list that contains
///   it, and of the nested transactions *before* it in this list, but not of those after it.
/// - A deletion without an upper bound (`range_end` is `"\0"`) is not checked against anything,
///   since its end sorts before every key.
fn check_overlaps(ops: &[RequestOp]) -> Result<WrittenKeys, KvError> {
    let mut written = WrittenKeys::default();
    for op in ops {
        if let RequestOp::DeleteRange(delete) = op {
            let range = &delete.range;
            let end =
                if range.is_single() { next_key(&range.key) } else { range.range_end.clone() };
            written.deletes.insert(range.key.clone(), end);
        }
    }
    for op in ops {
        if let RequestOp::Txn(txn) = op {
            let success = check_overlaps(&txn.success)?;
            let failure = check_overlaps(&txn.failure)?;
            for key in success.puts.union(&failure.puts) {
                written.add_put(key)?;
            }
            written.deletes.union(success.deletes);
            written.deletes.union(failure.deletes);
        }
    }
    for op in ops {
        if let RequestOp::Put(put) = op {
            written.add_put(&put.key)?;
        }
    }
    Ok(written)
}

impl WrittenKeys {
    fn add_put(&mut self, key: &Bytes) -> Result<(), KvError> {
        if self.deletes.contains(key) || !self.puts.insert(key.clone()) {
            return Err(KvError::DuplicateKey);
        }
        Ok(())
    }
}

/// Returns the key's immediate successor.
fn next_key(key: &[u8]) -> Bytes {
    let mut end = key.to_vec();
    end.push(0);
    Bytes::from(end)
}

/// A set of keys, stored as disjoint half-open intervals. A membership test takes one lookup.
#[derive(Debug, Default)]
struct Intervals {
    /// The end of each interval, by its start.
    ends: BTreeMap<Bytes, Bytes>,
}

impl Intervals {
    /// Adds the interval `[start, end)`. Does nothing if it is empty.
    fn insert(&mut self, start: Bytes, end: Bytes) {
        if end <= start {
            return;
        }
        let (mut start, mut end) = (start, end);
        if let Some((before, before_end)) = self.ends.range(..=start.clone()).next_back()
            && *before_end >= start
        {
            end = end.max(before_end.clone());
            start = before.clone();
        }
        while let Some((inside, inside_end)) = self.ends.range(start.clone()..=end.clone()).next() {
            let inside = inside.clone();
            end = end.max(inside_end.clone());
            self.ends.remove(&inside);
        }
        self.ends.insert(start, end);
    }

    /// Adds all keys of another set.
    fn union(&mut self, other: Intervals) {
        for (start, end) in other.ends {
            self.insert(start, end);
        }
    }

    /// Whether the set contains the key.
    fn contains(&self, key: &[u8]) -> bool {
        let up_to_key = (std::ops::Bound::Unbounded, std::ops::Bound::Included(key));
        self.ends.range::<[u8], _>(up_to_key).next_back().is_some_and(|(_, end)| key < end.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares every set of three intervals over six keys with a plain list of intervals.
    #[test]
    fn a_set_contains_the_keys_of_its_intervals() {
        let key = |n: usize| Bytes::from(vec![b'a' + n as u8]);
        for case in 0..36usize.pow(3) {
            let mut set = Intervals::default();
            let mut list = Vec::new();
            let mut rest = case;
            for _ in 0..3 {
                let (start, end) = (rest % 6, rest / 6 % 6);
                rest /= 36;
                set.insert(key(start), key(end));
                list.push((start, end));
            }
            for n in 0..6 {
                let expected = list.iter().any(|(start, end)| *start <= n && n < *end);
                assert_eq!(set.contains(&key(n)), expected, "key {n} in {list:?}");
            }
            let ends: Vec<_> = set.ends.iter().collect();
            assert!(ends.windows(2).all(|w| w[0].1 < w[1].0), "not disjoint: {ends:?}");
        }
    }
}

//! Stateless validation of requests, before they are proposed or served. It rejects the same
//! requests as etcd, and returns the same error as etcd if a request has several problems.

use std::ops::Range;

use crate::types::error::KvError;
use crate::types::ids::LeaseId;
use crate::types::limits::MAX_LEASE_TTL_SECONDS;
use crate::types::request::{
    DeleteRangeRequest, GrantLeaseRequest, KeyRange, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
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
    if request.ignore_lease && request.lease != LeaseId::NONE {
        return Err(KvError::LeaseProvided);
    }
    Ok(())
}

/// Validates a lease grant.
///
/// # Errors
///
/// [`KvError::LeaseTtlTooLarge`] if the TTL is too long, and [`KvError::LeaseNotFound`] if the id
/// is 0, as in etcd. A client may send the id 0, but the node replaces it with a generated id
/// before this check.
pub fn check_grant(request: &GrantLeaseRequest) -> Result<(), KvError> {
    match request {
        GrantLeaseRequest { lease: LeaseId::NONE, .. } => Err(KvError::LeaseNotFound),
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
    check_overlaps(&request.failure)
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
///
/// So if the writes are listed as in [`list_writes`], a put conflicts with every earlier write of
/// its key, unless the two are in opposite branches of a transaction. To recognize that case, the
/// writes are listed twice: once with each success branch first, and once with each failure branch
/// first. Two writes swap their order exactly if they are in opposite branches:
///
/// ```text
///   a; if … { b } else { c }; d        success first:  a b c d
///                                      failure first:  a c b d
/// ```
///
/// A put therefore conflicts with a write of the same key that precedes it in both lists. Finding
/// such pairs takes one pass and O(n log n) time. etcd instead merges the keys of each nested
/// transaction into its parent's, which repeats the work at every level. That would be too slow
/// here, because the check also runs on the apply thread of every replica.
fn check_overlaps(ops: &[RequestOp]) -> Result<(), KvError> {
    let mut writes = Vec::new();
    list_writes(ops, &mut writes);

    if writes.len() < 2 {
        return Ok(());
    }

    // Only keys that are put can conflict.
    let puts = writes.iter().filter(|write| write.is_put);
    let mut keys: Vec<&[u8]> = puts.map(|put| put.key).collect();
    keys.sort_unstable();
    keys.dedup();

    let mut first_writes = MinTree::new(keys.len());
    for write in &writes {
        let covered = write.covered(&keys);
        if write.is_put && first_writes.get(covered.start) < write.position {
            return Err(KvError::DuplicateKey);
        }
        first_writes.lower(covered, write.position);
    }
    Ok(())
}

/// A put or a deletion in a transaction.
struct TxnWrite<'a> {
    /// The write's index when the transaction's writes are listed with each success branch before
    /// its failure branch.
    position: usize,
    is_put: bool,
    key: &'a [u8],
    /// The exclusive end of a deleted range; empty for a single key.
    range_end: &'a [u8],
}

impl TxnWrite<'_> {
    /// Returns the part of the sorted list `keys` that this put or deletion affects, as a range of
    /// indexes.
    fn covered(&self, keys: &[&[u8]]) -> Range<usize> {
        let start = keys.partition_point(|key| *key < self.key);
        let end = if self.range_end.is_empty() {
            start + usize::from(keys.get(start) == Some(&self.key))
        } else {
            keys.partition_point(|key| *key < self.range_end)
        };
        start..end
    }
}

/// Appends the writes of a list of steps: its deletions, then the writes of its nested transactions
/// with each failure branch first, then its puts.
fn list_writes<'a>(ops: &'a [RequestOp], writes: &mut Vec<TxnWrite<'a>>) {
    for op in ops {
        if let RequestOp::DeleteRange(DeleteRangeRequest { range, .. }) = op {
            let KeyRange { key, range_end } = range;
            writes.push(TxnWrite { position: writes.len(), is_put: false, key, range_end });
        }
    }

    for op in ops {
        if let RequestOp::Txn(txn) = op {
            let start = writes.len();
            list_writes(&txn.success, writes);
            let success_writes = writes.len() - start;
            list_writes(&txn.failure, writes);
            writes[start..].rotate_left(success_writes);
        }
    }

    for op in ops {
        if let RequestOp::Put(PutRequest { key, .. }) = op {
            writes.push(TxnWrite { position: writes.len(), is_put: true, key, range_end: &[] });
        }
    }
}

/// An array of numbers that are all `usize::MAX` initially. Reading an element takes O(log n) time,
/// and so does capping all elements in a range at some value.
///
/// This is a segment tree: node `i` has the children `2i` and `2i + 1`, the second half of the
/// nodes are the leaves, and an element is the minimum on the path from its leaf to the root.
struct MinTree {
    nodes: Vec<usize>,
}

impl MinTree {
    fn new(len: usize) -> MinTree {
        MinTree { nodes: vec![usize::MAX; 2 * len] }
    }

    fn get(&self, index: usize) -> usize {
        let mut node = self.leaf(index);
        let mut minimum = usize::MAX;
        while node > 0 {
            minimum = minimum.min(self.nodes[node]);
            node /= 2;
        }
        minimum
    }

    /// Sets each element in `range` to the minimum of itself and `value`. An inverted range is
    /// treated as empty.
    fn lower(&mut self, range: Range<usize>, value: usize) {
        let mut start = self.leaf(range.start);
        let mut end = self.leaf(range.end);

        while start < end {
            // A node at the edge is lowered itself if its sibling is outside the range.
            if start % 2 == 1 {
                self.nodes[start] = self.nodes[start].min(value);
                start += 1;
            }
            if end % 2 == 1 {
                end -= 1;
                self.nodes[end] = self.nodes[end].min(value);
            }

            start /= 2;
            end /= 2;
        }
    }

    fn leaf(&self, index: usize) -> usize {
        self.nodes.len() / 2 + index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares every pair of ranges in trees of up to nine elements with a plain array.
    #[test]
    fn a_tree_has_the_minimum_of_the_ranges_that_cover_an_element() {
        for len in 0..10 {
            let ranges = || (0..=len).flat_map(move |start| (0..=len).map(move |end| start..end));
            for (first, second) in ranges().flat_map(|a| ranges().map(move |b| (a.clone(), b))) {
                let mut tree = MinTree::new(len);
                let mut array = vec![usize::MAX; len];
                for (range, value) in [(first, 1), (second, 2)] {
                    tree.lower(range.clone(), value);
                    range.for_each(|index| array[index] = array[index].min(value));
                }

                assert_eq!((0..len).map(|index| tree.get(index)).collect::<Vec<_>>(), array);
            }
        }
    }
}

//! Builds a transaction from its conditions and steps.

use bytes::Bytes;

use crate::ids::{LeaseId, Revision};
use crate::request::{
    Compare, CompareOperand, CompareResult, DeleteRangeRequest, KeyRange, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use crate::response::{KeyValue, ResponseOp, TxnResponse};

impl TxnRequest {
    /// A transaction without conditions and steps.
    pub fn new() -> TxnRequest {
        TxnRequest::default()
    }

    /// Adds a condition. The transaction succeeds if all of its conditions hold.
    #[must_use]
    pub fn when(mut self, condition: Compare) -> TxnRequest {
        self.compare.push(condition);
        self
    }

    /// Adds a step that runs if the transaction succeeds.
    #[must_use]
    pub fn then(mut self, step: impl Into<RequestOp>) -> TxnRequest {
        self.success.push(step.into());
        self
    }

    /// Adds a step that runs if a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, step: impl Into<RequestOp>) -> TxnRequest {
        self.failure.push(step.into());
        self
    }
}

impl TxnResponse {
    /// The keys that the reading steps have found, in the order of the steps.
    pub fn into_kvs(self) -> Vec<KeyValue> {
        let of_step = |step| match step {
            ResponseOp::Range(range) => range.kvs,
            ResponseOp::Txn(txn) => txn.into_kvs(),
            ResponseOp::Put(_) | ResponseOp::DeleteRange(_) => Vec::new(),
        };
        self.responses.into_iter().flat_map(of_step).collect()
    }
}

impl Compare {
    /// Compares a property of one key with `operand`.
    pub fn new(key: impl Into<Bytes>, result: CompareResult, operand: CompareOperand) -> Compare {
        Compare { range: KeyRange::single(key), result, operand }
    }

    /// The key exists.
    pub fn exists(key: impl Into<Bytes>) -> Compare {
        Compare::new(key, CompareResult::Greater, CompareOperand::Version(0))
    }

    /// The key does not exist.
    pub fn is_missing(key: impl Into<Bytes>) -> Compare {
        Compare::create_revision_is(key, Revision::NONE)
    }

    /// The key exists, and has this value.
    pub fn value_is(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Compare {
        Compare::new(key, CompareResult::Equal, CompareOperand::Value(value.into()))
    }

    /// The key was last written in this revision.
    pub fn mod_revision_is(key: impl Into<Bytes>, revision: Revision) -> Compare {
        Compare::new(key, CompareResult::Equal, CompareOperand::ModRevision(revision))
    }

    /// The key was created in this revision, and has not been deleted since.
    pub fn create_revision_is(key: impl Into<Bytes>, revision: Revision) -> Compare {
        Compare::new(key, CompareResult::Equal, CompareOperand::CreateRevision(revision))
    }

    /// The key is attached to this lease.
    pub fn lease_is(key: impl Into<Bytes>, lease: LeaseId) -> Compare {
        Compare::new(key, CompareResult::Equal, CompareOperand::Lease(lease))
    }
}

impl RequestOp {
    /// Reads a key.
    pub fn get(key: impl Into<Bytes>) -> RequestOp {
        RangeRequest::new(KeyRange::single(key)).into()
    }

    /// Writes a key.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestOp {
        PutRequest::new(key, value).into()
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<Bytes>) -> RequestOp {
        DeleteRangeRequest { range: KeyRange::single(key), prev_kv: false }.into()
    }
}

impl From<RangeRequest> for RequestOp {
    fn from(request: RangeRequest) -> RequestOp {
        RequestOp::Range(request)
    }
}

impl From<PutRequest> for RequestOp {
    fn from(request: PutRequest) -> RequestOp {
        RequestOp::Put(request)
    }
}

impl From<DeleteRangeRequest> for RequestOp {
    fn from(request: DeleteRangeRequest) -> RequestOp {
        RequestOp::DeleteRange(request)
    }
}

impl From<TxnRequest> for RequestOp {
    fn from(request: TxnRequest) -> RequestOp {
        RequestOp::Txn(request)
    }
}

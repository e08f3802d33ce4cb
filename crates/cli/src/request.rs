//! Key ranges, comparisons and operations, from which requests are built.

use balsa_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use balsa_proto::etcdserverpb::{Compare, RangeRequest, RequestOp, request_op};
use bytes::Bytes;

/// A single zero byte. As a key, it is the smallest valid key. As a range end, it means that the
/// range has no upper bound.
pub(crate) const UNBOUNDED: Bytes = Bytes::from_static(b"\0");

/// The key at which a range starts. Servers reject an empty key, so an empty key is replaced by the
/// smallest valid key.
pub(crate) fn range_start(key: &[u8]) -> Bytes {
    if key.is_empty() { UNBOUNDED } else { Bytes::copy_from_slice(key) }
}

/// The exclusive end of the range of all keys with a prefix.
pub(crate) fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return UNBOUNDED };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

/// A read of all keys with a prefix, in key order.
pub(crate) fn get_prefix(prefix: &[u8]) -> RangeRequest {
    RangeRequest { key: range_start(prefix), range_end: prefix_end(prefix), ..Default::default() }
}

/// A transaction's condition on one key.
pub(crate) fn compare(key: Bytes, result: CompareResult, operand: TargetUnion) -> Compare {
    let target = match operand {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };

    Compare {
        result: result.into(),
        target: target.into(),
        key,
        target_union: Some(operand),
        range_end: Bytes::new(),
    }
}

/// Wraps a request as an operation of a transaction.
pub(crate) fn txn_op(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_of_a_prefix_ends_before_the_next_prefix() {
        for (prefix, start, end) in [
            (&b"a/"[..], &b"a/"[..], &b"a0"[..]),
            (b"a\xff", b"a\xff", b"b"),
            (b"\xff", b"\xff", b"\0"),
            (b"", b"\0", b"\0"),
        ] {
            let range = get_prefix(prefix);
            assert_eq!((&range.key[..], &range.range_end[..]), (start, end), "{prefix:?}");
        }
    }
}

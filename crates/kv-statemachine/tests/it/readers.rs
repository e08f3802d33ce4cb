//! Reads from other threads while entries are applied.

use std::sync::atomic::{AtomicBool, Ordering};

use balsa_kv_statemachine::{
    KeyRange, Operation, PutRequest, RangeRequest, RequestOp, Revision, TxnRequest,
};
use bytes::Bytes;

use crate::support::Node;

/// Each transaction writes two fixed keys and a new one. A reader must never see only one of the
/// two, or a key count that does not match the revision.
#[test]
fn revision_data_and_counts_are_consistent() {
    let mut node = Node::new();
    let reader = node.machine.reader();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            let mut views = 0;
            while !done.load(Ordering::Relaxed) {
                let view = reader.view();
                let transactions = view.revision() - 1;
                let both = view.range(&RangeRequest::new(KeyRange::between("a", "c"))).unwrap();
                let values: Vec<&Bytes> = both.kvs.iter().map(|kv| &kv.value).collect();
                assert_eq!(both.revision, view.revision());
                let expected = Bytes::from(format!("{transactions}"));
                assert!(
                    values.iter().all(|value| **value == expected),
                    "{values:?} {transactions}"
                );
                let count =
                    RangeRequest { count_only: true, ..RangeRequest::new(KeyRange::prefix("n")) };
                assert_eq!(view.range(&count).unwrap().count, transactions);
                assert_eq!(view.applied().index.0, transactions as u64);
                views += 1;
            }
            views
        });
        for n in 1..=1500 {
            let put = |key: String| RequestOp::Put(PutRequest::new(key, format!("{n}")));
            let success = vec![put("a".into()), put("b".into()), put(format!("n{n:05}"))];
            let txn = TxnRequest { success, ..TxnRequest::default() };
            node.run(Operation::Txn(txn)).outcome.expect("apply command");
        }
        done.store(true, Ordering::Relaxed);
        assert!(reading.join().expect("the reader saw only consistent views") > 0);
    });
}

#[test]
fn a_view_does_not_change() {
    let mut node = Node::new();
    node.run(Operation::Put(PutRequest::new("a", "1")));
    let view = node.view();
    let hash = view.state_hash().unwrap();
    node.run(Operation::Put(PutRequest::new("a", "2")));
    node.run(Operation::Put(PutRequest::new("b", "2")));
    node.run(Operation::Compact(balsa_kv_statemachine::CompactRequest { revision: Revision(4) }));
    node.finish_compaction();
    assert_eq!((view.revision(), view.compact_revision(), view.key_count()), (2, -1, 1));
    let response = view.range(&RangeRequest::new(KeyRange::prefix(""))).unwrap();
    assert_eq!(response.kvs[0].value, Bytes::from_static(b"1"));
    assert_eq!(view.state_hash().unwrap(), hash);
}

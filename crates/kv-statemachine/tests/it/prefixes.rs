//! Space and writes by prefix, read from the store.

use balsa_kv_statemachine::{
    CompactRequest, DeleteRangeRequest, KeyRange, Operation, PrefixCounter, PrefixUsage,
    PutRequest, Revision,
};
use bytes::Bytes;

use crate::support::Node;

fn usage(prefix: &'static str, keys: u64, amount: u64) -> PrefixUsage {
    PrefixUsage { prefix: prefix.into(), keys, amount }
}

fn put(node: &mut Node, key: &str, value: impl Into<Bytes>) {
    let put = PutRequest::new(key.to_owned(), value);
    node.run(Operation::Put(put)).outcome.expect("apply command");
}

#[test]
fn the_newest_changes_are_counted() {
    let mut node = Node::new();
    let empty = node.view().recent_writes().unwrap();
    assert_eq!((empty.summary.total().amount, empty.last_revision), (0, 1));
    for number in 0..6 {
        put(&mut node, &format!("a/{}", number % 3), "v");
    }
    put(&mut node, "b/1", "v");
    let range = KeyRange::prefix("a/");
    node.run(Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    let writes = node.view().recent_writes().unwrap();
    assert_eq!(writes.summary.list(1), [usage("a/", 3, 9), usage("b/", 1, 1)]);
    assert_eq!((writes.first_revision, writes.last_revision), (2, 9));
    node.run(Operation::Compact(CompactRequest { revision: Revision(8) }));
    node.finish_compaction();
    let writes = node.view().recent_writes().unwrap();
    assert_eq!(writes.summary.list(1), [usage("a/", 3, 3), usage("b/", 1, 1)]);
    assert_eq!((writes.first_revision, writes.last_revision), (8, 9));
}

#[test]
fn space_is_counted_in_chunks() {
    let mut node = Node::new();
    let value = Bytes::from(vec![7; 1 << 20]);
    for number in 0..20 {
        put(&mut node, &format!("a/{number:02}"), value.clone());
        put(&mut node, &format!("b/{number:02}"), "v");
    }
    put(&mut node, "a/00", value.clone());
    let mut counter = PrefixCounter::default();
    let mut next = Some(Bytes::new());
    let mut chunks = 0;
    while let Some(start) = next {
        next = node.view().count_space(&start, &mut counter).unwrap();
        chunks += 1;
        // Concurrent writes are harmless.
        put(&mut node, "a/00", "v");
    }
    assert_eq!(chunks, 3);
    let summary = counter.finish();
    let [a] = &summary.list(1)[..1] else { panic!("the list is empty") };
    assert_eq!((&a.prefix[..], a.keys), (&b"a/"[..], 20));
    assert!((20 << 20..(20 << 20) + 1000).contains(&a.amount), "older versions do not count");
    assert_eq!(summary.total().keys, 40);
}

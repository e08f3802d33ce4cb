//! Space and writes by prefix, read from the store.

use balsa_kv_statemachine::{
    CompactRequest, DeleteRangeRequest, KeyRange, Operation, PrefixCounter, PrefixUsage,
    PutRequest, Revision, SpaceCursor,
};
use bytes::Bytes;

use crate::support::Node;

fn usage(prefix: &'static str, keys: u64, amount: u64) -> PrefixUsage {
    PrefixUsage { prefix: prefix.into(), keys, amount, history_bytes: 0 }
}

fn put(node: &mut Node, key: &str, value: impl Into<Bytes>) {
    let put = PutRequest::new(key.to_owned(), value);
    node.run(Operation::Put(put)).outcome.expect("apply command");
}

fn delete(node: &mut Node, prefix: &'static str) {
    let range = KeyRange::prefix(prefix);
    node.run(Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
}

fn compact(node: &mut Node, revision: i64) {
    node.run(Operation::Compact(CompactRequest { revision: Revision(revision) }));
    node.finish_compaction();
}

fn writes_after(node: &Node, revision: i64) -> Vec<PrefixUsage> {
    node.view().writes_after(revision).unwrap().list(1)
}

/// Measures the space usage, and calls `between` after each chunk.
fn space(node: &mut Node, mut between: impl FnMut(&mut Node)) -> Vec<PrefixUsage> {
    let mut counter = PrefixCounter::default();
    let mut next = Some(SpaceCursor::default());
    while let Some(cursor) = next {
        next = node.view().count_space(&cursor, &mut counter).unwrap();
        between(node);
    }
    counter.finish().list(1)
}

#[test]
fn only_the_changes_after_a_revision_are_counted() {
    let mut node = Node::new();
    assert_eq!(writes_after(&node, 0), []);
    for number in 0..6 {
        put(&mut node, &format!("a/{}", number % 3), "v");
    }
    put(&mut node, "b/1", "v");
    delete(&mut node, "a/");
    assert_eq!(writes_after(&node, 1), [usage("a/", 3, 9), usage("b/", 1, 1)]);
    assert_eq!(writes_after(&node, 8), [usage("a/", 3, 3)]);
    assert_eq!(writes_after(&node, 9), []);
    assert_eq!(writes_after(&node, 100), []);

    compact(&mut node, 8);
    assert_eq!(writes_after(&node, 7), [usage("a/", 3, 3), usage("b/", 1, 1)]);
}

#[test]
fn many_changes_are_estimated_from_all_of_their_revisions() {
    let mut node = Node::new();
    for number in 0..2000 {
        put(&mut node, &format!("early/{number}"), "v");
    }
    for _ in 0..3000 {
        put(&mut node, "odd/", "v");
        put(&mut node, "even/", "v");
    }
    let estimates = writes_after(&node, 1);
    assert_eq!(estimates.iter().map(|usage| usage.amount).sum::<u64>(), 8000);
    for (prefix, changes) in [("early/", 2000), ("odd/", 3000), ("even/", 3000)] {
        let found = estimates.iter().find(|usage| usage.prefix == prefix).expect("find prefix");
        assert!(found.amount.abs_diff(changes) < changes / 10, "{found:?}");
    }

    // Only a part of a large revision is read, but all of it counts.
    delete(&mut node, "early/");
    let estimates = writes_after(&node, 8001 - 999);
    assert_eq!(estimates[0], usage("early/", 32, 2000));
}

#[test]
fn space_includes_the_history_until_it_is_compacted() {
    let mut node = Node::new();
    for _ in 0..10 {
        put(&mut node, "busy/1", "1234");
    }
    put(&mut node, "gone/1", "1234");
    delete(&mut node, "gone/");
    put(&mut node, "calm/1", "123456");

    let busy = PrefixUsage { history_bytes: 90, ..usage("busy/", 1, 100) };
    let gone = PrefixUsage { history_bytes: 16, ..usage("gone/", 0, 16) };
    assert_eq!(space(&mut node, |_| {}), [busy, gone, usage("calm/", 1, 12)]);
    compact(&mut node, 14);
    assert_eq!(space(&mut node, |_| {}), [usage("calm/", 1, 12), usage("busy/", 1, 10)]);
}

#[test]
fn space_is_counted_in_chunks() {
    let mut node = Node::new();
    let value = Bytes::from(vec![7; 1 << 20]);
    for number in 0..20 {
        put(&mut node, &format!("a/{number:02}"), value.clone());
    }
    // The history has only the length of a large value, but the whole key.
    let long_key = format!("b/{}", "k".repeat((1 << 20) - 2));
    for _ in 0..12 {
        put(&mut node, &long_key, "");
    }

    let mut chunks = 0;
    let list = space(&mut node, |node| {
        chunks += 1;
        // Concurrent writes are harmless.
        put(node, "a", "v");
    });
    assert_eq!(chunks, 3 + 2);
    let history = PrefixUsage { history_bytes: 11 << 20, ..usage("b/", 1, 12 << 20) };
    assert_eq!(list[..2], [usage("a/", 20, 20 * ((1 << 20) + 4)), history]);
}

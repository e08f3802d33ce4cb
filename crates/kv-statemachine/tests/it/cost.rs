//! The cost of reads, in rows and seeks.

use balsa_kv_statemachine::backup::Exporter;
use balsa_kv_statemachine::{
    CompactRequest, DeleteRangeRequest, KeyRange, KvView, Operation, PutRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseOp, Revision, SortOrder, SortTarget, TxnRequest,
};
use balsa_raft_core::Random;
use bytes::Bytes;

use crate::support::Node;

/// A node with 20,000 keys `k00000` to `k19999`, the first 200 of them
/// written fifty times, and 500 more that were deleted.
fn node_with_history() -> Node {
    let mut node = Node::new();
    let put = |n: u64, value: u64| {
        Operation::Put(PutRequest::new(format!("k{n:05}"), format!("{value}")))
    };
    let mut operations: Vec<Operation> = (0..20_000).map(|n| put(n, 0)).collect();
    for value in 1..50 {
        operations.extend((0..200).map(|n| put(n, value)));
    }
    for n in 0..500 {
        let key = format!("k00999-{n}");
        operations.push(Operation::Put(PutRequest::new(key.clone(), "v")));
        let range = KeyRange::single(key);
        operations.push(Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    }
    node.run_all(operations);
    node
}

fn cost_of(node: &Node, request: &RangeRequest) -> (balsa_kv_statemachine::RangeResponse, u64) {
    let before = node.store.reads();
    let response = node.view().range(request).unwrap();
    (response, node.store.reads() - before)
}

#[test]
fn reads_cost_about_as_many_rows_as_they_return() {
    let node = node_with_history();
    let history = node.view().revision();
    assert!(history > 30_000, "the history is long enough: {history}");
    let part = KeyRange::between("k00100", "k00200");

    let (response, cost) = cost_of(&node, &RangeRequest::new(part.clone()));
    assert_eq!((response.kvs.len(), response.count), (100, 100));
    assert!(cost <= 110, "100 keys with long histories took {cost} rows");

    let (response, cost) = cost_of(&node, &RangeRequest::new(KeyRange::single("k00007")));
    assert_eq!(response.kvs[0].version, 50);
    assert_eq!(cost, 1, "one key is one lookup");
    let (response, cost) = cost_of(&node, &RangeRequest::new(KeyRange::single("k00999-7")));
    assert_eq!(response.count, 0);
    assert!(cost <= 1, "a key that was deleted took {cost} rows");

    // A limit bounds the cost. The count comes from an index, and reads at most two buckets of 256
    // keys.
    let limited = RangeRequest { limit: 10, ..RangeRequest::new(KeyRange::prefix("k")) };
    let (response, cost) = cost_of(&node, &limited);
    assert_eq!((response.kvs.len(), response.count, response.more), (10, 20_000, true));
    assert!(cost <= 11 + 2 * 256, "10 of 20,000 keys took {cost} rows");

    let ascending = RangeRequest { sort_order: SortOrder::Ascend, ..limited.clone() };
    let (response, cost) = cost_of(&node, &ascending);
    assert_eq!(response.kvs[0].key, Bytes::from_static(b"k00000"));
    assert!(cost <= 11 + 2 * 256, "the first 10 of 20,000 keys took {cost} rows");

    let backwards = RangeRequest { sort_order: SortOrder::Descend, ..limited };
    let (response, cost) = cost_of(&node, &backwards);
    assert_eq!(response.kvs[0].key, Bytes::from_static(b"k19999"));
    assert!(cost <= 11 + 2 * 256, "the last 10 of 20,000 keys took {cost} rows");
}

#[test]
fn counts_do_not_read_all_keys_or_the_history() {
    let mut node = node_with_history();
    let count = |range| RangeRequest { count_only: true, ..RangeRequest::new(range) };
    for (range, expected) in [
        (KeyRange::prefix("k"), 20_000),
        (KeyRange::prefix("k1"), 10_000),
        (KeyRange::between("k00150", "k17777"), 17_627),
        (KeyRange::from_key("k00500"), 19_500),
        (KeyRange::prefix("x"), 0),
    ] {
        let (response, cost) = cost_of(&node, &count(range.clone()));
        assert_eq!(response.count, expected, "{range:?}");
        assert!(cost <= 2 * 256, "counting {expected} keys took {cost} rows");
    }
    // Counting at the previous revision also reads the changes since then.
    let earlier = RangeRequest {
        revision: Revision(node.view().revision() - 1),
        ..count(KeyRange::prefix("k"))
    };
    let (response, cost) = cost_of(&node, &earlier);
    assert_eq!(response.count, 20_001);
    assert!(cost <= 2 * 256 + 1, "counting at the revision before took {cost} rows");

    // If more keys have changed than the range contains, the old keys are counted directly.
    let range = KeyRange::prefix("k1");
    node.run(Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    let few = count(KeyRange::between("k05000", "k05100"));
    let earlier = RangeRequest { revision: Revision(node.view().revision() - 1), ..few };
    let (response, cost) = cost_of(&node, &earlier);
    assert_eq!(response.count, 100);
    assert!(cost <= 1000, "counting 100 keys before 10,000 others were deleted took {cost} rows");
}

/// A read at an old revision reads a few rows for each key, not the whole history.
#[test]
fn reads_at_old_revisions_do_not_read_whole_histories() {
    let mut node = Node::new();
    let versions = 2000;
    node.run_all(
        (1..=20 * versions)
            .map(|n| Operation::Put(PutRequest::new(format!("{:02}", n % 20), format!("{n}")))),
    );
    let request = RangeRequest {
        revision: Revision(20_000),
        ..RangeRequest::new(KeyRange::between("00", "20"))
    };
    let (response, cost) = cost_of(&node, &request);
    assert_eq!(response.kvs.len(), 20);
    assert!(response.kvs.iter().all(|kv| kv.mod_revision > 19_980));
    assert!(cost <= 20 * 30, "20 keys of {versions} versions each took {cost} rows");
}

#[test]
fn a_deletion_of_moderate_size_reads_its_keys_once() {
    let mut node = node_with_history();
    let before = node.store.reads();
    let range = KeyRange::prefix("k1");
    node.run(Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    let cost = node.store.reads() - before;
    assert!(cost <= 10_010, "deleting 10,000 keys took {cost} rows");
}

/// Small reads run inline on a thread that also serves other clients, so they must stay cheap even
/// when a short request asks for a lot.
#[test]
fn small_reads_read_little() {
    let node = node_with_history();
    let view = node.view();
    let latest = view.revision();
    let mut served = 0;
    for range in
        [KeyRange::prefix("k"), KeyRange::between("k00100", "k00101"), KeyRange::single("k00007")]
    {
        for (limit, revision) in [(0, 0), (1, 0), (1, latest), (1, latest - 1), (64, 0), (65, 0)] {
            for (sort_order, sort_target) in [
                (SortOrder::None, SortTarget::Key),
                (SortOrder::None, SortTarget::Mod),
                (SortOrder::Descend, SortTarget::Key),
                (SortOrder::Descend, SortTarget::Mod),
            ] {
                for (min_mod_revision, count_only) in [(0, false), (latest, false), (0, true)] {
                    let request = RangeRequest {
                        limit,
                        revision: Revision(revision),
                        sort_order,
                        sort_target,
                        min_mod_revision: Revision(min_mod_revision),
                        count_only,
                        ..RangeRequest::new(range.clone())
                    };
                    let before = node.store.reads();
                    let response = range_if_small(&view, &request);
                    let cost = node.store.reads() - before;
                    assert!(cost <= 65 + 2 * 256, "{cost} rows for {request:?}");
                    if let Some(response) = response {
                        assert_eq!(response, view.range(&request).expect("access in-memory store"));
                        served += 1;
                    }
                }
            }
        }
    }
    assert!(served >= 100, "only {served} requests were served");

    let mut node = Node::new();
    node.run_all(
        (0..64).map(|n| Operation::Put(PutRequest::new(format!("k{n}"), vec![7; 1 << 19]))),
    );
    let few = RangeRequest { limit: 64, ..RangeRequest::new(KeyRange::prefix("k")) };
    assert_eq!(range_if_small(&node.view(), &few), None, "large values");
}

/// A count at an older revision reads which keys were created and deleted since, and no values.
#[test]
fn counting_at_an_old_revision_reads_no_values() {
    let mut node = Node::new();
    node.run(Operation::Put(PutRequest::new("a", "1")));
    let revision = node.view().revision();
    for _ in 0..30 {
        node.run(Operation::Put(PutRequest::new("big", vec![0; 1 << 20])));
    }
    let count = RangeRequest {
        revision: Revision(revision),
        count_only: true,
        ..RangeRequest::new(KeyRange::prefix("a"))
    };
    let txn = TxnRequest {
        success: vec![RequestOp::Range(count), RequestOp::Put(PutRequest::new("x", "1"))],
        ..TxnRequest::default()
    };
    node.view().measure(&Operation::Txn(txn), 1000).expect("the response is small");
}

/// A compaction makes progress even if each batch of commands contains the next one.
#[test]
fn constant_compactions_do_not_stop_the_removal() {
    let mut node = Node::new();
    let put = |n: u32| RequestOp::Put(PutRequest::new(format!("k{n}"), "v"));
    let part = |first: u32| {
        let success = (first..first + 100).map(put).collect();
        RequestOp::Txn(TxnRequest { success, ..TxnRequest::default() })
    };
    let success = (0..7).map(|n| part(100 * n)).collect();
    node.run(Operation::Txn(TxnRequest { success, ..TxnRequest::default() }));
    let mut rows = Vec::new();
    for n in 0..800 {
        node.run(Operation::Put(PutRequest::new("x", format!("{n}"))));
        let revision = node.view().revision();
        node.run(Operation::Compact(CompactRequest { revision: Revision(revision) }));
        rows.push(node.rows().len());
    }
    assert!(rows[799] <= rows[10] + 10, "{} rows, then {}", rows[10], rows[799]);
}

/// Reads a range, unless that takes more than 256 rows.
fn range_if_small(view: &KvView, request: &RangeRequest) -> Option<RangeResponse> {
    view.if_small(64 << 10, |view| view.range(request))
        .map(|result| result.expect("access in-memory store"))
}

#[test]
fn the_pages_of_a_list_do_not_get_slower_with_the_changes_since() {
    let mut node = Node::new();
    let put = |prefix: &'static str| {
        move |n| Operation::Put(PutRequest::new(format!("{prefix}{n:05}"), "v"))
    };
    node.run_all((0..5000).map(put("k")));
    let mut request = RangeRequest { limit: 100, ..RangeRequest::new(KeyRange::prefix("k")) };
    let (mut page, _) = cost_of(&node, &request);
    request.revision = page.revision;
    node.run_all((0..20_000).map(put("other")));
    node.run_all((5000..6000).map(put("k")));
    for number in 1..45 {
        request.range.key = [&page.kvs[99].key[..], b"\0"].concat().into();
        let rows;
        (page, rows) = cost_of(&node, &request);
        assert_eq!(page.count, 5000 - 100 * number);
        assert!(rows < 300, "{rows} rows for page {number}");
    }
}

#[test]
fn a_cancelled_read_ends_within_a_few_rows_even_if_it_skips_all_rows() {
    let mut node = Node::new();
    node.run_all((0..500).map(|n| Operation::Put(PutRequest::new(format!("k{n}"), "v"))));
    let all = RangeRequest::new(KeyRange::prefix("k"));
    let reads: [&dyn Fn(&KvView) -> bool; 5] = [
        &|view| {
            view.range(&RangeRequest { min_mod_revision: Revision(1000), ..all.clone() }).is_ok()
        },
        &|view| view.range(&RangeRequest { revision: Revision(1), ..all.clone() }).is_ok(),
        &|view| {
            view.range(&RangeRequest { revision: Revision(1), count_only: true, ..all.clone() })
                .is_ok()
        },
        &|view| view.hash_kv(0).is_ok(),
        &|view| view.state_hash().is_ok(),
    ];

    for (number, read) in reads.into_iter().enumerate() {
        let store = node.store.clone();
        let cancelled_at = store.reads() + 100;
        assert!(!read(&node.view().cancellable(move || store.reads() >= cancelled_at)), "{number}");
        assert!(node.store.reads() <= cancelled_at + 32, "read {number} went on");
    }
}

/// The keys next to a range may belong to another user, and be very long.
#[test]
fn a_count_reads_no_keys_outside_its_range() {
    let mut node = Node::new();
    let keys = [("a", 100), ("b", 300), ("c", 100)]
        .into_iter()
        .flat_map(|(prefix, count)| (0..count).map(move |n| (prefix, n)));
    node.run_all(keys.map(|(prefix, n)| {
        let padding = if prefix == "b" { 0 } else { 100_000 };
        Operation::Put(PutRequest::new(format!("{prefix}{n:03}{}", "k".repeat(padding)), ""))
    }));

    let request = RangeRequest { count_only: true, ..RangeRequest::new(KeyRange::prefix("b")) };
    let count = node.view().if_small(100_000, |view| view.range(&request).ok());
    assert_eq!(count.flatten().map(|response| response.count), Some(300));
}

/// Asserts the most rows and seeks that a hash, a state hash and each half of a backup take.
#[track_caller]
fn assert_bulk_reads_within(node: &Node, max_rows: u64, max_seeks: u64) {
    let view = node.view();
    let backup = Exporter::measure(node.view()).unwrap();
    let reads: [(&str, &dyn Fn()); 4] = [
        ("the hash", &|| assert!(view.hash_kv(0).is_ok())),
        ("the state hash", &|| assert!(view.state_hash().is_ok())),
        ("measuring a backup", &|| assert!(Exporter::measure(view.clone()).is_ok())),
        ("writing a backup", &|| backup.write(&mut std::io::sink()).unwrap()),
    ];

    for (name, read) in reads {
        let before = (node.store.reads(), node.store.seeks());
        read();
        let rows = node.store.reads() - before.0;
        let seeks = node.store.seeks() - before.1;
        assert!(rows <= max_rows && seeks <= max_seeks, "{name} took {rows} rows, {seeks} seeks");
    }
}

#[test]
fn hashes_and_backups_read_the_history_in_order() {
    let mut node = Node::new();
    let put = |n: usize| {
        let value = vec![7; if n.is_multiple_of(20) { 1000 } else { 10 }];
        Operation::Put(PutRequest::new(format!("k{}", n % 21), value))
    };
    node.run_all((0..20_000).map(put));
    assert_bulk_reads_within(&node, 21_100, 20);

    // Until the compacted rows are removed, each key's version at that revision is searched once.
    let revision = Revision(node.view().revision() - 100);
    node.run(Operation::Compact(CompactRequest { revision }));
    assert!(!node.view().is_compaction_finished());
    assert_bulk_reads_within(&node, 21_000, 20 + 21 * 12);

    node.finish_compaction();
    assert_bulk_reads_within(&node, 300, 60);
}

#[test]
fn hashes_and_backups_look_up_no_key_of_a_fresh_store() {
    let mut node = Node::new();
    node.run_all((0..5000).map(|n| Operation::Put(PutRequest::new(format!("k{n}"), "v"))));
    assert_bulk_reads_within(&node, 10_100, 20);
}

#[test]
fn a_read_at_an_old_revision_looks_up_no_key_that_did_not_exist_then() {
    let mut node = Node::new();
    node.run_all((0..2000).flat_map(|job| {
        let key = format!("jobs/{job:04}");
        let range = KeyRange::single(key.clone());
        let delete = Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false });
        [Operation::Put(PutRequest::new(key, "v")), delete]
    }));

    let before = node.store.seeks();
    let queue = RangeRequest::new(KeyRange::prefix("jobs/"));
    let (response, _) = cost_of(&node, &RangeRequest { revision: Revision(2000), ..queue });
    let seeks = node.store.seeks() - before;
    assert_eq!(response.count, 1);
    assert!(seeks <= 5, "{seeks} seeks");
}

fn put_all(node: &mut Node, keys: impl Iterator<Item = String>) {
    let puts: Vec<_> = keys.map(|key| RequestOp::Put(PutRequest::new(key, "v"))).collect();
    for puts in puts.chunks(128) {
        node.run(Operation::Txn(TxnRequest { success: puts.to_vec(), ..TxnRequest::default() }));
    }
}

fn numbered(prefix: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |n| format!("{prefix}{n:05}"))
}

#[test]
fn no_page_costs_more_after_a_bulk_change() {
    fn delete(node: &mut Node, prefix: &'static str) {
        let range = KeyRange::prefix(prefix);
        node.run(Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    }
    let bulk_changes: [fn(&mut Node); 3] = [
        |node| delete(node, "k"),
        |node| delete(node, "other"),
        |node| put_all(node, numbered("k", 10_000)),
    ];

    for (number, bulk_change) in bulk_changes.into_iter().enumerate() {
        let mut node = Node::new();
        put_all(&mut node, numbered("k", 10_000).chain(numbered("other", 10_000)));
        let mut request = RangeRequest { limit: 500, ..RangeRequest::new(KeyRange::prefix("k")) };
        let (mut page, _) = cost_of(&node, &request);
        request.revision = page.revision;
        bulk_change(&mut node);

        for pages in 1..20 {
            request.range.key = [&page.kvs[499].key[..], b"\0"].concat().into();
            let rows;
            (page, rows) = cost_of(&node, &request);
            assert_eq!(page.count, 10_000 - 500 * pages);
            assert!(rows < 5 * 500, "change {number}: {rows} rows for page {pages}");
        }

        // Without an earlier page, the count scans the range, but looks up no key.
        let count =
            RangeRequest { count_only: true, range: KeyRange::between("k", "m"), ..request };
        let before = node.store.seeks();
        assert_eq!(cost_of(&node, &count).0.count, 10_000);
        let seeks = node.store.seeks() - before;
        assert!(seeks < 10, "change {number}: {seeks} seeks for a count");
    }
}

#[test]
fn two_clients_that_list_at_one_revision_both_keep_their_counts() {
    let mut node = Node::new();
    put_all(&mut node, numbered("k", 10_000));
    let revision = Revision(node.view().revision());
    put_all(&mut node, numbered("other", 10_000));

    let rows_of_page = |page: i64| {
        let range = KeyRange::between(format!("k{:05}", 100 * page), "l");
        let request = RangeRequest { limit: 100, revision, ..RangeRequest::new(range) };
        let (response, rows) = cost_of(&node, &request);
        assert_eq!(response.count, 10_000 - 100 * page);
        rows
    };
    rows_of_page(50);
    rows_of_page(0);
    for page in (1..10).flat_map(|page| [50 + page, page]) {
        let rows = rows_of_page(page);
        assert!(rows < 120, "{rows} rows for page {page}");
    }
}

/// Each key takes two seeks in `marks`. Following its links would take about five more.
#[test]
fn an_old_list_of_busy_keys_finds_their_versions_in_one_pass() {
    let mut node = Node::new();
    let mut revision = Revision::NONE;
    for round in 1..=200 {
        put_all(&mut node, numbered("k", 100));
        if round == 99 {
            revision = Revision(node.view().revision());
        }
    }

    let before = node.store.seeks();
    let request = RangeRequest { revision, ..RangeRequest::new(KeyRange::prefix("k")) };
    let (response, _) = cost_of(&node, &request);
    let seeks = node.store.seeks() - before;
    assert_eq!(Vec::from_iter(response.kvs.iter().map(|kv| kv.version)), [99; 100]);
    assert!(seeks <= 2 * 100 + 10, "{seeks} seeks");
}

/// Covers batches whose keys are found by reading forwards, by following links, and by both.
#[test]
fn old_lists_of_many_keys_equal_what_was_listed_then() {
    for seed in 0..4 {
        let mut random = Random::new(seed);
        let mut node = Node::new();
        let all = RangeRequest::new(KeyRange::prefix("k"));
        let mut lists = Vec::new();
        for _ in 0..20 {
            let keys = 1 + random.below(300);
            node.run_all((0..random.below(800)).map(|_| {
                let key = format!("k{:03}", random.below(keys));
                match random.below(10) {
                    0 => Operation::DeleteRange(DeleteRangeRequest {
                        range: KeyRange::single(key),
                        prev_kv: false,
                    }),
                    kind if kind <= 2 * seed => Operation::Put(PutRequest::new("other", "")),
                    _ => Operation::Put(PutRequest::new(key, vec![7; random.below(300) as usize])),
                }
            }));
            lists.push(node.view().range(&all).unwrap());
        }

        for list in lists {
            for limit in [0, 40] {
                let request = RangeRequest { revision: list.revision, limit, ..all.clone() };
                let old = node.view().range(&request).unwrap();
                let expected = list.kvs.iter().take(if limit == 0 { usize::MAX } else { 40 });
                assert!(old.kvs.iter().eq(expected), "seed {seed}: {request:?}");
                assert_eq!(old.count, list.count, "seed {seed}: {request:?}");
            }
        }
    }
}

#[test]
fn a_hash_after_a_compaction_does_not_look_up_each_key() {
    let mut node = Node::new();
    put_all(&mut node, numbered("k", 5000));
    let revision = Revision(node.view().revision());
    node.run(Operation::Compact(CompactRequest { revision }));
    node.finish_compaction();
    put_all(&mut node, numbered("other", 1));
    assert_bulk_reads_within(&node, 15_100, 30);
}

#[test]
fn a_listed_range_is_read_again_from_memory_and_the_changes_since() {
    let mut node = Node::new();
    put_all(&mut node, numbered("k", 1000));
    let all = RangeRequest::new(KeyRange::prefix("k"));
    assert_eq!(cost_of(&node, &all).1, 1000);

    put_all(&mut node, numbered("k", 10).chain(numbered("other", 10)));
    assert_eq!(cost_of(&node, &RangeRequest { keys_only: true, ..all.clone() }).1, 20);
    let part = RangeRequest { limit: 10, ..RangeRequest::new(KeyRange::prefix("k001")) };
    let (page, rows) = cost_of(&node, &part);
    assert_eq!((page.kvs.len(), page.count, rows), (10, 100, 0));

    // A hash reads the history and `latest` from the store.
    let before = node.store.reads();
    node.view().hash_kv(0).unwrap();
    assert!(node.store.reads() - before >= 1020 + 1010);

    // Many changes cost one attempt to catch up, and a scan.
    put_all(&mut node, numbered("other", 10_000));
    let (list, rows) = cost_of(&node, &all);
    assert!(list.count == 1000 && rows < 3100, "{rows} rows");
}

#[test]
fn the_copies_of_listed_ranges_are_bounded() {
    let mut node = Node::new();
    let prefixes = ["a", "b", "c", "d", "e"];
    put_all(&mut node, prefixes.iter().flat_map(|prefix| numbered(prefix, 5000)));
    let rows =
        |prefix: &str| cost_of(&node, &RangeRequest::new(KeyRange::prefix(prefix.to_owned()))).1;

    assert_eq!(prefixes.map(rows), [5000; 5]);
    assert_eq!(["e", "d", "c", "a"].map(rows), [0, 0, 0, 5000]);
    let everything = RangeRequest::new(KeyRange::from_key("a"));
    assert_eq!([(); 2].map(|()| cost_of(&node, &everything).1), [25_000; 2]);
}

/// A transaction never reads from the copies, so it shows what the store holds.
#[test]
fn lists_from_memory_equal_those_from_the_store() {
    let mut random = Random::new(1);
    let mut node = Node::new();
    let mut old_view = node.view();
    for step in 0..400 {
        let key = |random: &mut Random| format!("k{:03}", random.below(600));
        let changes = if step % 50 == 0 { 1500 } else { random.below(20) };
        node.run_all((0..changes).map(|_| {
            if random.one_in(4) {
                let range = KeyRange::single(key(&mut random));
                return Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false });
            }
            Operation::Put(PutRequest::new(key(&mut random), vec![7; random.below(300) as usize]))
        }));
        if random.one_in(20) {
            let revision = Revision(node.view().revision());
            node.run(Operation::Compact(CompactRequest { revision }));
            node.finish_compaction();
        }

        for view in [node.view(), old_view.clone()] {
            let range = match random.below(3) {
                0 => KeyRange::prefix("k"),
                1 => KeyRange::from_key(key(&mut random)),
                _ => KeyRange::between(key(&mut random), key(&mut random)),
            };
            let limit = if random.one_in(3) { 50 } else { 0 };
            let count_only = random.one_in(5);
            let request = RangeRequest { limit, count_only, ..RangeRequest::new(range) };
            let listed = ResponseOp::Range(view.range(&request).unwrap());
            let txn = TxnRequest { success: vec![RequestOp::Range(request)], ..Default::default() };
            assert!(view.txn(&txn).unwrap().responses == [listed], "step {step}");
        }
        if random.one_in(5) {
            old_view = node.view();
        }
    }
}

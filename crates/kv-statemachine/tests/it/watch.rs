//! Watches report exactly the changes that happened.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use balsa_kv_statemachine::watch::{
    Event, EventKind, WatchConfig, WatchMemory, WatchRequest, WatchStream, WatchUpdate,
};
use balsa_kv_statemachine::{
    CompactRequest, DeleteRangeRequest, KeyRange, KeyValue, KvError, Operation, PutRequest,
    RangeRequest, RequestOp, Revision, TxnRequest,
};
use balsa_memory_budget::{Limits, Permit, Pool};
use balsa_raft_core::{Entry, Index, Random};
use balsa_raft_storage::{Keyspace, Mutation, StateStore};
use bytes::Bytes;

use crate::support::Node;
use crate::support::random;

type Keys = BTreeMap<Bytes, KeyValue>;

/// The next update, if there is one without reading history.
fn poll(stream: &mut WatchStream) -> Option<WatchUpdate> {
    match stream.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready((update, _)) => Some(update),
        Poll::Pending => None,
    }
}

/// Delivers all new changes to the watchers.
fn distribute(node: &Node) {
    let reader = node.machine.reader();
    while reader.watch_hub().distribute(&reader.view()) {}
}

/// Delivers one batch of older changes. Returns whether there are more.
fn catch_up(node: &Node) -> bool {
    node.machine.reader().watch_hub().catch_up(&node.view())
}

/// Does all the work of the hub's two threads.
fn run_hub(node: &Node) {
    distribute(node);
    while catch_up(node) {}
    distribute(node);
}

/// Drains all available updates.
pub(crate) fn updates(node: &Node, stream: &mut WatchStream) -> Vec<WatchUpdate> {
    let mut updates = Vec::new();
    loop {
        run_hub(node);
        while let Some(update) = poll(stream) {
            updates.push(update);
        }
        match stream.history() {
            Some(history) => history.run(Permit::default()).expect("access in-memory store"),
            None => return updates,
        }
    }
}

/// The events of one watcher, as text.
fn events(node: &Node, stream: &mut WatchStream) -> Vec<String> {
    let of_update = |update| match update {
        WatchUpdate::Events { events, .. } => events,
        other => panic!("{other:?} instead of events"),
    };
    let text = |event: Event| {
        let previous = event.prev_kv.map_or(String::new(), |kv| format!(" after {kv}"));
        format!("{:?} {}{previous}", event.kind, event.kv)
    };
    updates(node, stream).into_iter().flat_map(of_update).map(text).collect()
}

fn put(key: &'static str, value: impl Into<Bytes>) -> Operation {
    Operation::Put(PutRequest::new(key, value))
}

fn delete(key: &'static str) -> Operation {
    let range = KeyRange::single(key);
    Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false })
}

fn compact(revision: i64) -> Operation {
    Operation::Compact(CompactRequest { revision: Revision(revision) })
}

pub(crate) fn stream(node: &Node) -> WatchStream {
    WatchStream::new(node.machine.reader(), WatchMemory::default())
}

#[test]
fn a_watch_returns_the_changes_of_its_keys() {
    let mut node = Node::new();
    let mut new = stream(&node);
    let mut old = stream(&node);
    let mut filtered = stream(&node);
    node.run_all([put("a", "1"), put("b", "2")]);
    new.add(0, KeyRange::single("a").into()).unwrap();
    let all = WatchRequest::new(KeyRange::prefix(""));
    old.add(0, WatchRequest { start_revision: Revision(2), prev_kv: true, ..all.clone() }).unwrap();
    filtered.add(0, WatchRequest { start_revision: Revision(1), no_put: true, ..all }).unwrap();
    node.run_all([put("a", "3"), put("aa", "4"), delete("a")]);
    assert_eq!(
        events(&node, &mut new),
        ["Put a=3 create=2 mod=4 version=2", "Delete a= create=0 mod=6 version=0"]
    );
    assert_eq!(
        events(&node, &mut old),
        [
            "Put a=1 create=2 mod=2 version=1",
            "Put b=2 create=3 mod=3 version=1",
            "Put a=3 create=2 mod=4 version=2 after a=1 create=2 mod=2 version=1",
            "Put aa=4 create=5 mod=5 version=1",
            "Delete a= create=0 mod=6 version=0 after a=3 create=2 mod=4 version=2",
        ]
    );
    assert_eq!(events(&node, &mut filtered), ["Delete a= create=0 mod=6 version=0"]);
}

#[test]
fn the_previous_version_is_the_one_from_before_the_transaction() {
    let mut node = Node::new();
    let (mut live, mut late) = (stream(&node), stream(&node));
    node.run(put("old", "1"));
    let all = WatchRequest::new(KeyRange::prefix(""));
    let request = WatchRequest { start_revision: Revision(3), prev_kv: true, ..all };
    live.add(0, request.clone()).unwrap();
    run_hub(&node);

    // As in etcd, the check for overlapping operations misses a range without an end.
    let range = KeyRange::from_key("a");
    let success = vec![
        RequestOp::Put(PutRequest::new("new", "2")),
        RequestOp::Put(PutRequest::new("old", "2")),
        RequestOp::DeleteRange(DeleteRangeRequest { range, prev_kv: false }),
    ];
    node.run(Operation::Txn(TxnRequest { success, ..TxnRequest::default() }));
    let expected = [
        "Put new=2 create=3 mod=3 version=1",
        "Put old=2 create=2 mod=3 version=2 after old=1 create=2 mod=2 version=1",
        "Delete new= create=0 mod=3 version=0",
        "Delete old= create=0 mod=3 version=0 after old=1 create=2 mod=2 version=1",
    ];
    assert_eq!(events(&node, &mut live), expected);
    late.add(0, request).unwrap();
    assert_eq!(events(&node, &mut late), expected);
}

#[test]
fn a_watch_may_start_in_the_future() {
    let mut node = Node::new();
    let mut stream = stream(&node);
    let request = WatchRequest { start_revision: Revision(4), ..KeyRange::single("a").into() };
    stream.add(0, request).unwrap();
    stream.request_progress();
    node.run_all([put("a", "1"), put("a", "2")]);
    assert_eq!(updates(&node, &mut stream), [], "no event, and no progress before the start");
    node.run(put("a", "3"));
    let updates = updates(&node, &mut stream);
    assert!(matches!(&updates[0], WatchUpdate::Events { events, .. } if events.len() == 1));
    assert_eq!(updates[1..], [WatchUpdate::Progress { watcher: None, revision: 4 }]);
}

#[test]
fn a_stream_that_waits_for_progress_is_not_woken_before_its_watcher_starts() {
    #[derive(Default)]
    struct Wakeups(AtomicU64);

    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    let mut node = Node::new();
    let mut stream = stream(&node);
    stream
        .add(0, WatchRequest { start_revision: Revision(5), ..KeyRange::single("a").into() })
        .unwrap();
    stream.request_progress();
    let wakeups = Arc::new(Wakeups::default());
    let waker = Waker::from(Arc::clone(&wakeups));

    for revision in 2..=5 {
        assert!(stream.poll(&mut Context::from_waker(&waker)).is_pending());
        node.run(put("b", "1"));
        distribute(&node);
        assert_eq!(wakeups.0.load(Ordering::Relaxed), u64::from(revision == 5), "at {revision}");
    }
    assert_eq!(poll(&mut stream), Some(WatchUpdate::Progress { watcher: None, revision: 5 }));
}

#[test]
fn ids_are_assigned_as_in_etcd() {
    let node = Node::new();
    let mut stream = stream(&node);
    let mut add = |id, range: KeyRange| stream.add(id, range.into());
    assert_eq!(add(1, KeyRange::single("a")), Ok(1));
    assert_eq!(add(0, KeyRange::single("a")), Ok(0));
    assert_eq!(add(0, KeyRange::single("a")), Ok(2), "1 belongs to another watcher");
    assert_eq!(add(1, KeyRange::single("a")), Err(KvError::DuplicateWatchId));
    assert_eq!(add(0, KeyRange::between("b", "b")), Err(KvError::EmptyWatchRange));
    assert!(stream.remove(1) && !stream.remove(1));
    assert_eq!(node.machine.reader().watch_hub().counts().watchers, 2);
    drop(stream);
    assert_eq!(node.machine.reader().watch_hub().counts(), Default::default());
}

/// A put, its successor and their compaction are applied in one batch, before the watcher has
/// received anything.
#[test]
fn a_compaction_in_the_same_batch_takes_nothing_from_an_up_to_date_watcher() {
    let mut node = Node::new();
    let mut stream = stream(&node);
    stream.add(0, KeyRange::single("a").into()).unwrap();
    node.run_all([put("a", "1"), put("a", "2"), delete("a"), compact(4)]);
    assert!(node.idle(), "the removal waits for the watcher");
    assert_eq!(
        events(&node, &mut stream),
        [
            "Put a=1 create=2 mod=2 version=1",
            "Put a=2 create=2 mod=3 version=2",
            "Delete a= create=0 mod=4 version=0"
        ]
    );
    node.finish_compaction();
    assert!(node.view().is_compaction_finished());
}

#[test]
fn a_watch_of_compacted_changes_ends() {
    let mut node = Node::new();
    let mut stream = stream(&node);
    node.run_all([put("a", "1"), put("a", "2"), put("a", "3"), compact(3)]);
    let from = |start_revision| WatchRequest { start_revision, ..KeyRange::single("a").into() };
    assert_eq!(stream.add(7, from(Revision(2))), Ok(7));
    let ended = WatchUpdate::Compacted { watcher: 7, compact_revision: 3 };
    assert_eq!(updates(&node, &mut stream), [ended]);
    assert!(!stream.remove(7), "the watcher has ended");
    assert_eq!(stream.add(7, from(Revision(-1))), Err(KvError::Compacted));
    assert_eq!(stream.add(7, from(Revision(3))), Ok(7));
    assert_eq!(events(&node, &mut stream).len(), 2);
}

#[test]
fn progress_follows_the_events_before_it() {
    let mut node = Node::new();
    let mut stream = stream(&node);
    stream.request_progress();
    assert_eq!(updates(&node, &mut stream), [], "there is no watcher");
    let progress_notify = true;
    stream.add(0, WatchRequest { progress_notify, ..KeyRange::single("a").into() }).unwrap();
    stream.add(0, KeyRange::single("b").into()).unwrap();
    node.run_all([put("a", "1"), put("c", "1")]);
    distribute(&node);
    stream.request_progress();
    stream.notify_progress();
    let updates = updates(&node, &mut stream);
    assert!(matches!(updates[0], WatchUpdate::Events { watcher: 0, revision: 3, .. }));
    let progress = |watcher| WatchUpdate::Progress { watcher, revision: 3 };
    assert_eq!(updates[1..], [progress(Some(0)), progress(None)]);
    stream.notify_progress();
    assert_eq!(poll(&mut stream), None, "the watcher just received events");
    stream.notify_progress();
    assert_eq!(poll(&mut stream), Some(progress(Some(0))));
}

/// Without a watcher, a notification could report a revision older than the client has seen.
#[test]
fn there_is_no_progress_without_a_watcher() {
    let mut node = Node::new();
    let mut stream = stream(&node);
    node.run(put("a", "1"));
    let request = WatchRequest { start_revision: Revision(9), ..KeyRange::single("a").into() };
    let id = stream.add(0, request).unwrap();
    stream.request_progress();
    assert_eq!(updates(&node, &mut stream), [], "the watcher starts in the future");
    assert!(stream.remove(id));
    node.run(put("a", "2"));
    assert_eq!(updates(&node, &mut stream), [], "its watcher has ended");
    stream.add(0, KeyRange::single("a").into()).unwrap();
    let progress = WatchUpdate::Progress { watcher: None, revision: 3 };
    assert_eq!(updates(&node, &mut stream), [progress]);
}

#[test]
fn a_watcher_gets_no_updates_of_an_earlier_one_with_its_id() {
    let mut node = Node::new();
    let mut stream = stream(&node);
    stream.add(7, KeyRange::single("a").into()).unwrap();
    node.run(put("a", "1"));
    distribute(&node);
    assert!(stream.remove(7));
    stream.add(7, KeyRange::single("a").into()).unwrap();
    assert_eq!(stream.start_revision(7), Some(3));
    node.run(put("a", "2"));
    assert_eq!(events(&node, &mut stream), ["Put a=2 create=2 mod=3 version=2"]);
}

/// A single delete of many keys with many watchers produces more events than fit in memory.
#[test]
fn the_events_of_a_large_deletion_are_read_for_some_watchers_at_a_time() {
    const KEYS: usize = 500;
    const WATCHERS: i64 = 400;
    let mut node = Node::new();
    for key in 0..KEYS {
        node.run(Operation::Put(PutRequest::new(format!("k/{key}"), "v")));
    }
    let mut stream = stream(&node);
    for id in 1..=WATCHERS {
        stream.add(id, KeyRange::prefix("k/").into()).unwrap();
    }
    let range = KeyRange::prefix("k/");
    node.run(Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    distribute(&node);
    let mut returned = BTreeMap::new();
    loop {
        let counts = node.machine.reader().watch_hub().counts();
        assert!(counts.queued_bytes < 20 << 20, "{counts:?}");
        while let Some(update) = poll(&mut stream) {
            let WatchUpdate::Events { watcher, events, .. } = update else { panic!("{update:?}") };
            *returned.entry(watcher).or_default() += events.len();
        }
        let Some(history) = stream.history() else { break };
        history.run(Permit::default()).expect("access in-memory store");
    }
    assert_eq!(returned, (1..=WATCHERS).map(|id| (id, KEYS)).collect());
}

/// Lets the state machine deliver commits with up to four events.
fn deliver_inline(node: &Node) {
    let config = WatchConfig { inline_events: 4, ..WatchConfig::default() };
    node.machine.reader().watch_hub().configure(config);
}

#[test]
fn only_a_cheap_commit_is_delivered_without_the_hubs_thread() {
    let mut node = Node::new();
    deliver_inline(&node);
    let mut stream = stream(&node);
    stream.add(1, KeyRange::single("a").into()).unwrap();
    for id in 2..=6 {
        stream.add(id, KeyRange::single("popular").into()).unwrap();
    }

    node.run(put("a", "1"));
    assert_eq!(poll(&mut stream), None, "the watchers have not joined yet");
    assert_eq!(events(&node, &mut stream).len(), 1);

    node.run(put("a", "2"));
    assert!(matches!(poll(&mut stream), Some(WatchUpdate::Events { watcher: 1, .. })));

    node.run_all((0..5).map(|_| put("a", "3")));
    assert_eq!(poll(&mut stream), None, "too many changes");
    assert_eq!(events(&node, &mut stream).len(), 5);

    node.run(put("a", vec![0; 100_000]));
    node.run(delete("a"));
    let Some(WatchUpdate::Events { events: put_only, .. }) = poll(&mut stream) else { panic!() };
    assert_eq!(put_only.len(), 1, "the previous value is too large");
    assert_eq!(events(&node, &mut stream).len(), 1);

    node.run(put("popular", "1"));
    assert_eq!(poll(&mut stream), None, "too many watchers");
    node.run(put("a", "4"));
    assert_eq!(poll(&mut stream), None, "an earlier change comes first");
    assert_eq!(events(&node, &mut stream).len(), 6);
}

#[test]
fn a_history_reader_reads_ahead_until_the_queue_is_half_full() {
    let mut node = Node::new();
    let value = Bytes::from(vec![0; 100_000]);
    let config = WatchConfig { live_changes: 1, ..WatchConfig::default() };
    node.machine.reader().watch_hub().configure(config);
    node.run_all((0..400).map(|_| put("a", value.clone())));

    let mut stream = stream(&node);
    let request = WatchRequest { start_revision: Revision(1), ..KeyRange::single("a").into() };
    stream.add(0, request).unwrap();
    run_hub(&node);
    while poll(&mut stream).is_some() {}
    stream.history().expect("the watcher is slow").run(Permit::default()).unwrap();

    let queued = node.machine.reader().watch_hub().counts().queued_bytes as usize;
    assert!((config.queue_bytes / 2..config.queue_bytes * 3 / 4).contains(&queued), "{queued}");
}

/// Puts keys under `big/`, and deletes them in one revision.
fn fill_and_delete(node: &mut Node, keys: usize) {
    node.run_all((0..keys).map(|key| Operation::Put(PutRequest::new(format!("big/{key}"), "v"))));
    distribute(node);
    node.run(Operation::DeleteRange(DeleteRangeRequest {
        range: KeyRange::prefix("big/"),
        prev_kv: false,
    }));
}

#[test]
fn a_large_revision_is_read_once_for_all_streams_that_it_does_not_concern() {
    const KEYS: usize = 12_000;
    let mut node = Node::new();
    let mut streams: Vec<_> = (0..100).map(|_| stream(&node)).collect();
    for stream in &mut streams {
        stream.add(1, KeyRange::single("a").into()).unwrap();
    }
    fill_and_delete(&mut node, KEYS);
    node.run(put("a", "1"));
    let before = node.store.reads();
    assert!(streams.iter_mut().all(|stream| events(&node, stream).len() == 1));
    let rows = node.store.reads() - before;
    assert!(rows < 3 * KEYS as u64, "{rows} rows were read");
}

#[test]
fn new_events_and_small_previous_values_are_not_read_from_the_store() {
    let mut node = Node::new();
    let mut stream = stream(&node);
    stream.add(1, WatchRequest { prev_kv: true, ..KeyRange::prefix("").into() }).unwrap();
    let values = [vec![1; 10], vec![2; 500], vec![3; 600], vec![4; 100_000]];
    for value in &values {
        node.run(put("a", value.clone()));
    }

    let before = node.store.seeks();
    distribute(&node);
    assert_eq!(node.store.seeks() - before, 0);
    let Some(WatchUpdate::Events { events, .. }) = poll(&mut stream) else { panic!() };
    assert!(events.iter().map(|event| &event.kv.value).eq(&values));
    let previous = events.iter().filter_map(|event| event.prev_kv.as_ref());
    assert!(previous.eq(events[..3].iter().map(|event| &event.kv)));

    node.run(delete("a"));
    let before = node.store.seeks();
    distribute(&node);
    assert_eq!(node.store.seeks() - before, 1, "only the large previous value is read");
    let Some(WatchUpdate::Events { events: deleted, .. }) = poll(&mut stream) else { panic!() };
    assert_eq!(deleted[0].prev_kv.as_ref(), Some(&events[3].kv));
}

#[test]
fn changes_that_do_not_fit_in_memory_are_delivered_in_their_place() {
    let mut node = Node::new();
    let mut stream = stream(&node);
    stream.add(1, KeyRange::single("a").into()).unwrap();
    for puts in [1, 2 * WatchConfig::default().live_changes, 1] {
        node.run_all((0..puts).map(|_| put("a", "1")));
    }

    let events = updates(&node, &mut stream).into_iter().flat_map(|update| match update {
        WatchUpdate::Events { events, .. } => events,
        other => panic!("{other:?}"),
    });
    assert!(events.map(|event| event.kv.mod_revision.0).eq(2..=node.view().revision()));
}

/// The hub serves all clients, so another thread reads those changes.
#[test]
fn the_hub_does_not_read_many_long_keys_for_a_joining_watcher() {
    let mut node = Node::new();
    let key = Bytes::from(vec![b'k'; 1 << 20]);
    node.run_all((0..40).map(|_| Operation::Put(PutRequest::new(key.clone(), "v"))));
    let mut stream = stream(&node);
    stream
        .add(0, WatchRequest { start_revision: Revision(2), ..KeyRange::single("a").into() })
        .unwrap();

    let before = node.store.reads();
    distribute(&node);
    let rows = node.store.reads() - before;
    assert!(rows <= 10 && catch_up(&node), "{rows} rows");
}

/// Comparing each change with each range would take 180 million steps.
#[test]
#[ignore = "measures time; run by `make test-long`"]
fn the_cost_of_a_change_does_not_grow_with_the_watchers_of_other_ranges() {
    let time_with = |watchers: i64| {
        let mut node = Node::new();
        let mut stream = stream(&node);
        for id in 1..=watchers {
            // Neither a key nor a prefix, which a lookup by name would find.
            let range = KeyRange::between(format!("a/{id}/b"), format!("a/{id}/x"));
            stream.add(id, range.into()).unwrap();
        }
        fill_and_delete(&mut node, 9000);
        let start = std::time::Instant::now();
        assert_eq!(updates(&node, &mut stream), []);
        start.elapsed()
    };
    // Other processes only ever add time.
    assert!((0..3).any(|_| time_with(20_000) < 30 * time_with(1)));
}

#[test]
fn many_watchers_catch_up_while_others_write() {
    const WATCHERS: i64 = 20_000;
    let mut node = Node::new();
    node.run(put("x", "0"));
    fill_and_delete(&mut node, 2000);
    let mut stream = stream(&node);
    for id in 1..=WATCHERS {
        let request = WatchRequest {
            start_revision: Revision(2),
            ..KeyRange::single(format!("w/{id}")).into()
        };
        stream.add(id, request).unwrap();
    }
    // A write comes between each read of the history and its delivery.
    for _ in 0..10 {
        let view = node.view();
        node.run(put("x", "1"));
        distribute(&node);
        node.machine.reader().watch_hub().catch_up(&view);
        assert_eq!(poll(&mut stream), None);
    }
    assert_eq!(node.machine.reader().watch_hub().counts().behind, 0);
}

/// A node whose watchers read the history in batches of 100 changes. Its `busy` key has 10,000
/// versions, and then `quiet` is written.
fn node_with_busy_key(queue_bytes: usize) -> Node {
    let mut node = Node::new();
    let config =
        WatchConfig { live_changes: 10, history_changes: 100, queue_bytes, inline_events: 0 };
    node.machine.reader().watch_hub().configure(config);
    node.run_all((0..10_000).map(|_| put("busy", "v")));
    node.run(put("quiet", "v"));
    node
}

/// A new stream that watches a key from a revision on.
fn resume(node: &Node, key: &'static str, revision: i64) -> WatchStream {
    let mut stream = stream(node);
    let start_revision = Revision(revision);
    stream.add(0, WatchRequest { start_revision, ..KeyRange::single(key).into() }).unwrap();
    stream
}

#[test]
fn watchers_that_resume_together_read_the_history_at_most_twice() {
    // Their revisions are closer together than a batch is long, or further apart.
    for distance in [0, 7, 330] {
        let node = node_with_busy_key(1 << 20);
        let revisions = (0..1000).map(|number| 2 + number * distance % 9900);
        let mut streams: Vec<_> = revisions.map(|first| resume(&node, "quiet", first)).collect();

        let before = node.store.reads();
        run_hub(&node);
        let rows = node.store.reads() - before;
        assert!(rows <= 2 * 10_500, "{rows} rows at a distance of {distance}");
        for stream in &mut streams {
            assert!(stream.history().is_none());
            assert_eq!(events(&node, stream), ["Put quiet=v create=10002 mod=10002 version=1"]);
        }
    }
}

#[test]
fn watchers_from_the_start_of_the_history_starve_no_other() {
    let node = node_with_busy_key(1 << 20);
    let mut near = resume(&node, "quiet", 9900);
    let mut far = resume(&node, "quiet", 5000);
    let mut others = Vec::new();
    let mut batches_until_event = |stream: &mut WatchStream| {
        (0..10_000).position(|_| {
            others.push(resume(&node, "other", 2));
            distribute(&node);
            catch_up(&node);
            poll(stream).is_some()
        })
    };
    assert!(batches_until_event(&mut near).is_some_and(|batches| batches < 10));
    assert!(batches_until_event(&mut far).is_some());
}

#[test]
fn a_slow_watcher_leaves_the_shared_pass() {
    let node = node_with_busy_key(100_000);
    let mut slow = resume(&node, "busy", 2);
    let mut quiet = resume(&node, "quiet", 2);
    run_hub(&node);

    assert!(matches!(poll(&mut quiet), Some(WatchUpdate::Events { revision: 10_002, .. })));
    let counts = node.machine.reader().watch_hub().counts();
    assert!(counts.queued_bytes <= 100_000 && counts.behind == 1, "{counts:?}");

    let expected = (1..=10_000).map(|n| format!("Put busy=v create=2 mod={} version={n}", n + 1));
    assert!(events(&node, &mut slow).into_iter().eq(expected));
}

#[test]
fn watchers_that_lacked_room_for_one_event_return_to_a_shared_pass() {
    let mut node = node_with_busy_key(1 << 20);
    let first = node.view().revision();
    node.run_all((0..5000).map(|_| put("busy", "v")));

    // The event of `quiet` does not fit in the memory of any stream.
    let events = Pool::new(Limits { common: 1, reserve: 0, share: 1, minimum: 0 });
    let memory = WatchMemory { events: events.account(), ..WatchMemory::default() };
    let request =
        WatchRequest { start_revision: Revision(first - 50), ..KeyRange::single("quiet").into() };
    let mut streams: Vec<_> =
        (0..100).map(|_| WatchStream::new(node.machine.reader(), memory.clone())).collect();
    for stream in &mut streams {
        stream.add(0, request.clone()).unwrap();
    }

    let before = node.store.reads();
    run_hub(&node);
    for stream in &mut streams {
        let permit = Pool::unlimited().account().empty_permit();
        stream.history().expect("the watcher has left the pass").run(permit).unwrap();
        assert!(matches!(poll(stream), Some(WatchUpdate::Events { .. })));
    }
    run_hub(&node);

    let rows = node.store.reads() - before;
    assert!(rows < 5100 + 100 * 30, "{rows} rows");
    assert_eq!(node.machine.reader().watch_hub().counts().behind, 0);
}

/// A batch of long keys has few changes, but takes as long as any other.
#[test]
fn expensive_batches_of_the_oldest_pass_starve_no_other() {
    let mut node = Node::new();
    let key = Bytes::from(vec![b'k'; 1 << 20]);
    node.run_all((0..2).map(|_| Operation::Put(PutRequest::new(key.clone(), "v"))));
    node.run_all((0..30_000).map(|_| put("busy", "v")));
    node.run(put("quiet", "v"));

    let mut stream = resume(&node, "quiet", 4);
    let is_served = (0..20).any(|_| {
        let _other = resume(&node, "other", 2);
        distribute(&node);
        catch_up(&node);
        poll(&mut stream).is_some()
    });
    assert!(is_served);
}

#[test]
fn a_shared_pass_ends_when_its_watchers_are_gone_or_its_history_is_removed() {
    let mut node = node_with_busy_key(1 << 20);
    let dropped = resume(&node, "quiet", 2);
    distribute(&node);
    assert!(catch_up(&node));
    drop(dropped);
    assert!(!catch_up(&node));

    let mut compacted = resume(&node, "quiet", 2);
    let mut later = resume(&node, "quiet", 5000);
    distribute(&node);
    assert!(catch_up(&node));
    node.run(compact(5000));
    node.finish_compaction();
    let update = WatchUpdate::Compacted { watcher: 0, compact_revision: 5000 };
    assert_eq!(updates(&node, &mut compacted), [update]);
    assert_eq!(events(&node, &mut later).len(), 1);
}

/// A member repairs its state while it runs, so its watches must outlive the damage.
#[test]
fn a_damaged_row_ends_only_the_streams_that_need_it() {
    const VALUES: Keyspace = Keyspace(5);
    let mut node = Node::new();
    node.run(put("a", vec![0; 1000]));
    let (_, id, _) = node.rows().into_iter().find(|row| row.0 == "values").unwrap();
    node.store.commit(vec![Mutation::Delete(VALUES, id)]).unwrap();

    let mut damaged = stream(&node);
    damaged.add(0, WatchRequest { prev_kv: true, ..KeyRange::single("a").into() }).unwrap();
    let mut intact = resume(&node, "a", 0);
    node.run(put("a", "1"));
    run_hub(&node);

    let reader = damaged.history().expect("the hub has left the watcher to its stream");
    assert!(reader.run(Permit::default()).is_err_and(|error| error.is_damage()));
    assert_eq!(events(&node, &mut intact).len(), 1);
    node.run(put("a", "2"));
    assert_eq!(events(&node, &mut intact).len(), 1);
}

#[test]
fn a_watch_from_the_start_looks_up_no_small_version() {
    let node = node_with_busy_key(100 << 20);
    let mut stream = resume(&node, "busy", 2);
    let before = node.store.seeks();
    assert_eq!(events(&node, &mut stream).len(), 10_000);
    let seeks = node.store.seeks() - before;
    assert!(seeks <= 110, "{seeks} seeks for 100 batches");
}

/// A client that stops reading uses bounded memory, and receives all events when it resumes.
#[test]
fn a_slow_watcher_falls_behind_and_catches_up() {
    let mut node = Node::new();
    let mut slow = stream(&node);
    let mut quick = stream(&node);
    slow.add(0, KeyRange::single("a").into()).unwrap();
    quick.add(0, KeyRange::single("a").into()).unwrap();
    let value = Bytes::from(vec![7; 100_000]);
    let mut received = 0;
    for _ in 0..200 {
        node.run(put("a", value.clone()));
        received += events(&node, &mut quick).len();
    }
    assert_eq!(received, 200);
    let counts = node.machine.reader().watch_hub().counts();
    let limit = WatchConfig::default().queue_bytes as u64;
    assert!(counts.queued_bytes <= limit && counts.behind == 1, "{counts:?}");
    let mut next = 2;
    for update in updates(&node, &mut slow) {
        let WatchUpdate::Events { events, .. } = update else { panic!("{update:?}") };
        for event in events {
            assert_eq!(event.kv.mod_revision, next);
            next += 1;
        }
    }
    assert_eq!(next, 202);
    let counts = node.machine.reader().watch_hub().counts();
    assert_eq!((counts.queued_bytes, counts.behind), (0, 0));
}

/// What one watcher has returned so far.
struct Returned {
    range: KeyRange,
    /// The keys of the range after the events so far.
    keys: Keys,
    /// The watcher has received all changes up to this revision.
    through: i64,
}

/// A key with its version, without the large part of its value.
fn short(mut kv: KeyValue) -> (Bytes, KeyValue) {
    kv.value.truncate(10);
    (kv.key.clone(), kv)
}

/// The states of the store after each revision.
struct Revisions(Vec<Keys>);

impl Revisions {
    fn at(&self, revision: i64, range: &KeyRange) -> Keys {
        let is_inside = |key: &Bytes| match range.range_end.as_ref() {
            b"" => *key == range.key,
            b"\0" => *key >= range.key,
            end => *key >= range.key && key.as_ref() < end,
        };
        let keys = self.0[revision as usize].iter().filter(|(key, _)| is_inside(key));
        keys.map(|(key, kv)| (key.clone(), kv.clone())).collect()
    }
}

impl Returned {
    fn take(&mut self, events: Vec<Event>, revision: i64, history: &Revisions) {
        let mut at = self.through;
        for Event { kind, kv, prev_kv } in events {
            assert!(kv.mod_revision > self.through, "{kv} is not after revision {}", self.through);
            if kv.mod_revision != at {
                assert!(kv.mod_revision > at, "{kv} comes too late");
                assert_eq!(self.keys, history.at(kv.mod_revision.0 - 1, &self.range));
                at = kv.mod_revision.0;
            }
            // The version from before the revision, also if a transaction changes the key twice.
            let before = history.0[at as usize - 1].get(&kv.key).cloned();
            match kind {
                EventKind::Put => {
                    let (key, kv) = short(kv);
                    self.keys.insert(key, kv)
                }
                EventKind::Delete => self.keys.remove(&kv.key),
            };
            // The previous version may be compacted.
            let prev_kv = prev_kv.map(|kv| short(kv).1);
            assert!(prev_kv.is_none() || prev_kv == before, "{prev_kv:?} {before:?}");
        }
        self.check(revision, history);
    }

    fn check(&mut self, revision: i64, history: &Revisions) {
        assert!(revision >= self.through, "{revision} is before {}", self.through);
        assert_eq!(self.keys, history.at(revision, &self.range), "as of revision {revision}");
        self.through = revision;
    }
}

/// Streams of random watchers, read at random times, while random requests are applied in batches.
#[test]
fn watches_return_what_happened() {
    run_seeds(15);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn watches_return_what_happened_long() {
    run_seeds(150);
}

fn run_seeds(seeds: u64) {
    for seed in 0..seeds {
        println!("seed {seed}");
        run_random(seed);
    }
}

fn run_random(seed: u64) {
    let mut rng = Random::new(seed);
    // The reference applies entries one at a time, so that every revision can be read.
    let mut node = Node::new();
    if seed % 2 == 1 {
        deliver_inline(&node);
    }
    let mut reference = Node::new();
    let mut history = Revisions(vec![Keys::new(); 2]);
    let mut streams: Vec<(WatchStream, BTreeMap<i64, Returned>)> = Vec::new();
    let large = Bytes::from(vec![1; 1 << 20]);
    for _ in 0..150 {
        match rng.below(12) {
            0..5 => {
                let mut batch = Vec::new();
                for index in (node.index().0 + 1..).take(1 + rng.below(6) as usize) {
                    let operation = match rng.below(10) {
                        0 => Operation::Put(PutRequest::new(random::key(&mut rng), large.clone())),
                        _ => random::operation(&mut rng, reference.view().revision()),
                    };
                    let entry = Entry { index: Index(index), ..node.entry(operation) };
                    reference.apply(std::slice::from_ref(&entry)).expect("access in-memory store");
                    batch.push(entry);
                    let view = reference.view();
                    if view.revision() == history.0.len() as i64 {
                        let all = RangeRequest::new(KeyRange::from_key("\0"));
                        let kvs = view.range(&all).expect("read all keys").kvs;
                        history.0.push(kvs.into_iter().map(short).collect());
                    }
                }
                if rng.one_in(10) {
                    // A member that was down receives a snapshot instead of entries.
                    reference.finish_compaction();
                    reference.send_snapshot(&mut node).expect("access in-memory store");
                } else {
                    node.apply(&batch).expect("access in-memory store");
                }
            }
            5 if streams.len() < 4 => {
                streams.push((
                    WatchStream::new(node.machine.reader(), WatchMemory::default()),
                    BTreeMap::new(),
                ));
            }
            6 => {
                let view = node.view();
                let Some((stream, returned)) = streams.last_mut() else { continue };
                let range = random::key_range(&mut rng);
                let start_revision = rng.below(view.revision() as u64 + 2) as i64;
                let prev_kv = rng.one_in(2);
                let request = WatchRequest {
                    start_revision: Revision(start_revision),
                    prev_kv,
                    ..range.clone().into()
                };
                let Ok(id) = stream.add(0, request) else { continue };
                let start = if start_revision == 0 { view.revision() + 1 } else { start_revision };
                let keys = history.at((start - 1).min(view.revision()), &range);
                returned.insert(id, Returned { range, keys, through: start - 1 });
            }
            7 if !streams.is_empty() => {
                let position = rng.below(streams.len() as u64) as usize;
                let (stream, returned) = &mut streams[position];
                match returned.keys().next().copied() {
                    Some(id) if rng.one_in(3) => {
                        returned.remove(&id);
                        assert!(stream.remove(id));
                    }
                    _ => stream.request_progress(),
                }
            }
            8 => {
                let reader = node.machine.reader();
                reader.watch_hub().distribute(&reader.view());
            }
            9 if rng.one_in(2) => drop(catch_up(&node)),
            9 => drop(node.idle()),
            _ => {
                for (stream, returned) in &mut streams {
                    if rng.one_in(2) {
                        continue;
                    }
                    if let Some(history) = stream.history() {
                        history.run(Permit::default()).expect("access in-memory store");
                    }
                    for _ in 0..rng.below(4) {
                        let Some(update) = poll(stream) else { break };
                        check(update, returned, &history, &reference);
                    }
                }
            }
        }
    }
    for (stream, returned) in &mut streams {
        for update in updates(&node, stream) {
            check(update, returned, &history, &reference);
        }
        let latest = reference.view().revision();
        for returned in returned.values_mut().filter(|returned| returned.through <= latest) {
            returned.check(latest, &history);
        }
    }
}

/// Checks a stream's update against the history, and records it in `returned`, which holds the
/// stream's watchers by id.
fn check(
    update: WatchUpdate,
    returned: &mut BTreeMap<i64, Returned>,
    history: &Revisions,
    reference: &Node,
) {
    match update {
        WatchUpdate::Events { watcher, revision, events } => {
            assert!(!events.is_empty());
            returned.get_mut(&watcher).expect("watcher exists").take(events, revision, history);
        }
        WatchUpdate::Progress { watcher, revision } => {
            assert_eq!(watcher, None);
            returned.values_mut().for_each(|returned| returned.check(revision, history));
        }
        WatchUpdate::Compacted { watcher, .. } => {
            let returned = returned.remove(&watcher).expect("watcher exists");
            assert!(returned.through < reference.view().compact_revision());
        }
        WatchUpdate::TooLarge { .. } => panic!("the memory is unlimited"),
    }
}

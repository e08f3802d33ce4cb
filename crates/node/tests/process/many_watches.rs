//! Tests that each of many watches on one member gets exactly its own events.

use std::collections::BTreeMap;

use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchProgressRequest};
use balsa_testkit::client::Connection;
use balsa_testkit::process::{Cluster, NO_ELECTIONS, STEP_TIMEOUT, Watches};
use futures_util::{StreamExt as _, stream};
use tokio::task::JoinSet;

/// How many consecutive writes share a prefix, and how many run concurrently.
const SAME_PREFIX: i64 = 5;
const AT_ONCE: usize = 20;

/// The watch id of a response to a progress request.
const PROGRESS: i64 = -1;

/// The revisions of the events, by watch id.
type Events = BTreeMap<i64, Vec<i64>>;

#[tokio::test(flavor = "multi_thread")]
async fn many_watches_get_each_event_once_and_in_order() {
    write_and_watch(Cluster::start(1, &[NO_ELECTIONS]).await, 200, 100).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "opens 10,000 streams; run by `make test-long`"]
async fn ten_thousand_watches_get_each_event_once_and_in_order() {
    write_and_watch(Cluster::start(3, &[]).await, 10_000, 1_000).await;
}

/// A third of the memory in which 200,000 watches must fit.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_does_not_fit_fails_without_its_stream() {
    let cluster = Cluster::start(1, &[NO_ELECTIONS, "--memory-limit=128MiB"]).await;
    let endpoint = &cluster.endpoints()[0];
    let mut stream = Watches::open_many(endpoint, 67_000, 1).await.swap_remove(0);

    let request = WatchCreateRequest { key: vec![b'x'; 1000].into(), ..Default::default() };
    (0..3000).for_each(|_| stream.send(RequestUnion::CreateRequest(request.clone())));
    let mut reason = String::new();
    for _ in 0..3000 {
        reason = stream.next().await.expect("the stream stays open").cancel_reason;
    }
    assert!(reason.contains("too many watchers"), "{reason:?}");

    let mut other = Watches::open_many(endpoint, 1000, 1).await.swap_remove(0);
    write(&cluster.connection(0), 1).await;
    for stream in [&mut stream, &mut other] {
        assert_eq!(stream.next().await.expect("receive an event").events.len(), 1);
    }
}

/// The watches first share two streams, as with etcd's Go client, and then have one stream each.
async fn write_and_watch(mut cluster: Cluster, watches: usize, writes: i64) {
    let leader = cluster.wait_leader().await;
    for streams in [2, watches] {
        let opened = Watches::open_many(&cluster.endpoints()[leader], watches, streams).await;
        let written = write(&cluster.connection(leader), writes).await;

        let last = written.values().flatten().copied().max().expect("at least one write");
        let readers: JoinSet<_> = opened.into_iter().map(|stream| read(stream, last)).collect();
        let events: Events = readers.join_all().await.into_iter().flatten().collect();
        assert_eq!(events, written, "on {streams} streams");

        cluster.wait_for_metric(leader, "etcd_debugging_mvcc_watcher_total", 0.0).await;
    }
}

/// Returns the events that the writes must cause.
async fn write(connection: &Connection, writes: i64) -> Events {
    let calls = stream::iter(0..writes).map(|number| async move {
        let watch = 1 + number / SAME_PREFIX;
        let put = PutRequest { key: key(watch).into(), ..PutRequest::default() };
        let response = connection.clone().put(put, STEP_TIMEOUT).await.expect("put");
        (response.header.expect("response header").revision, watch)
    });
    let by_revision: BTreeMap<_, _> = calls.buffer_unordered(AT_ONCE).collect().await;

    let mut events = Events::new();
    for (revision, watch) in by_revision {
        events.entry(watch).or_default().push(revision);
    }
    events
}

/// Reads a stream until the node confirms that it has sent all events up to revision `last`.
async fn read(mut stream: Watches, last: i64) -> Events {
    let mut events = Events::new();
    stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    loop {
        let response = stream.next().await.expect("next watch response");
        if response.watch_id == PROGRESS {
            if response.header.expect("response header").revision >= last {
                return events;
            }
            stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        }

        for event in response.events {
            let kv = event.kv.expect("event has a key");
            assert_eq!(kv.key, key(response.watch_id));
            events.entry(response.watch_id).or_default().push(kv.mod_revision);
        }
    }
}

/// The key that is written for a watch.
fn key(watch: i64) -> String {
    format!("{watch}/key")
}

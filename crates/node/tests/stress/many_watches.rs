//! Tests of 10,000 watches on one member: their events, their cost, and the member's shutdown.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use bench::load::{self, Limit, Operation, Order, Plan};
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchProgressRequest};
use testkit::client::Connection;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use testkit::binaries::balsa;
use testkit::etcd::tools as etcd_tools;
use testkit::process::{
    CALL_TIMEOUT, Cluster, STEP_TIMEOUT, Watches, WatchingClient, connect, memory,
};

/// The number of watches. Each has its own prefix.
const WATCHES: usize = 10_000;

/// How many connections they share.
const CONNECTIONS: usize = 2;

/// How many streams they share: few, as with etcd's Go client, or one for each watch.
const STREAMS: [usize; 2] = [CONNECTIONS, WATCHES];

/// Writes started per second.
const RATE: u32 = 1_000;

/// How many consecutive writes share a prefix. They run concurrently.
const SAME_PREFIX: usize = 5;

/// The maximum ratio of the write p99 with watches to the p99 without them.
const P99_FACTOR: f64 = 1.5;

/// The maximum fraction that a watch on all keys may add to the CPU time of a write.
const ADDED_CPU: f64 = 0.1;

/// The watches of one stream and the revisions of their events.
type Events = BTreeMap<usize, Vec<i64>>;

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watches_get_each_event_once_and_in_order() {
    for streams in STREAMS {
        write_and_watch(streams, 1, Duration::from_secs(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 4 minutes, and needs an idle machine; run by `make test-long`"]
async fn ten_thousand_watches_hardly_delay_writes() {
    // Many short rounds, so that a slow period of the disk affects both sides.
    for streams in STREAMS {
        let [alone, watched] = write_and_watch(streams, 20, Duration::from_secs(2)).await;
        assert!(watched <= alone.mul_f64(P99_FACTOR), "the p99 rose from {alone:?} to {watched:?}");
    }
}

/// Writes for some time without watches and then with them, in several rounds. Checks all events.
/// Returns the p99 of the writes without watches, and of those with them.
async fn write_and_watch(streams: usize, rounds: usize, time: Duration) -> [Duration; 2] {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let (endpoint, pid) = (&cluster.endpoints()[leader], cluster.pids()[leader]);
    let connection = cluster.connection(leader);
    let (mut alone, mut watched, mut bytes) = (Vec::new(), Vec::new(), 0);
    for round in 0..rounds {
        alone.extend(write(&connection, time).await.latencies);
        let before = memory(pid);
        let watches = open(endpoint, streams).await;
        let (end, ended) = watch::channel(i64::MAX);
        let clients = watches.into_iter().map(|watches| read(watches, ended.clone()));
        let clients: JoinSet<Events> = clients.collect();
        let writes = write(&connection, time).await;
        if round == 0 {
            bytes = memory(pid).saturating_sub(before) / WATCHES as u64;
        }
        end.send_replace(writes.last_revision());
        let events: Events = clients.join_all().await.into_iter().flatten().collect();
        let wrong =
            writes.events.iter().find(|(watch, written)| events.get(*watch) != Some(*written));
        assert_eq!(wrong, None, "a watch got the wrong revisions");
        assert_eq!(events.len(), writes.events.len(), "watches with events");
        watched.extend(writes.latencies);
        // Otherwise tearing down the watches would delay the next round's baseline writes.
        cluster.wait_for_metric(leader, "etcd_debugging_mvcc_watcher_total", 0.0).await;
    }
    let result = [alone, watched].map(p99);
    let [alone, watched] = result;
    println!(
        "{WATCHES} watches on {streams} streams: {bytes} bytes each; p99 of {RATE} writes a second \
         {alone:?} without and {watched:?} with them"
    );
    result
}

/// Opens the watches, spread over the streams, which are spread over the connections.
async fn open(endpoint: &str, streams: usize) -> Vec<Watches> {
    let mut opening = JoinSet::new();
    let mut channels = Vec::new();
    for _ in 0..CONNECTIONS {
        channels.push(connect(endpoint).await);
    }
    for stream in 0..streams {
        let channel = channels[stream % CONNECTIONS].clone();
        opening.spawn(async move {
            let own = (stream..WATCHES).step_by(streams);
            let mut requests = own.clone().map(|watch| WatchCreateRequest {
                key: format!("{watch}/").into(),
                range_end: format!("{watch}0").into(),
                // The server chooses an id instead of 0.
                watch_id: watch as i64 + 1,
                ..Default::default()
            });
            let first = requests.next().expect("each stream has a watch");
            let mut watches = Watches::open(channel, first).await.expect("open stream");
            for request in requests {
                watches.send(RequestUnion::CreateRequest(request));
            }
            for _ in own {
                let response = watches.next().await.expect("next response");
                assert!(response.created && !response.canceled, "{response:?}");
            }
            watches
        });
    }
    opening.join_all().await
}

/// Reads the events of a stream until there are no more up to the revision `end`.
async fn read(mut watches: Watches, mut end: watch::Receiver<i64>) -> Events {
    let mut events = Events::new();
    loop {
        let response = tokio::select! {
            response = watches.next() => response.expect("next watch response"),
            Ok(()) = end.changed() => {
                watches.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                continue;
            }
        };
        // A progress notification: all events up to this revision have been delivered.
        let Ok(watch) = usize::try_from(response.watch_id - 1) else {
            if response.header.expect("response header").revision >= *end.borrow() {
                return events;
            }
            watches.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            continue;
        };
        for event in response.events {
            let kv = event.kv.expect("event has a key");
            assert_eq!(kv.key, key(watch), "watch {watch}");
            events.entry(watch).or_default().push(kv.mod_revision);
        }
    }
}

/// The key that is written for a watch.
fn key(watch: usize) -> String {
    format!("{watch}/key")
}

/// Writes that were acknowledged.
#[derive(Default)]
struct Writes {
    /// The expected events.
    events: Events,
    /// Measured from each write's scheduled start.
    latencies: Vec<Duration>,
}

impl Writes {
    fn last_revision(&self) -> i64 {
        self.events.values().flatten().copied().max().expect("at least one write")
    }
}

/// Starts [`RATE`] writes per second for `time`, regardless of their latency (open loop).
async fn write(connection: &Connection, time: Duration) -> Writes {
    let pause = Duration::from_secs(1) / RATE;
    let mut begins = tokio::time::interval(pause);
    let mut calls = JoinSet::new();
    for number in 0..time.div_duration_f64(pause) as usize {
        let begin = begins.tick().await;
        let (mut connection, watch) = (connection.clone(), number / SAME_PREFIX % WATCHES);
        calls.spawn(async move {
            let put = PutRequest {
                key: key(watch).into(),
                value: vec![7; 256].into(),
                ..Default::default()
            };
            let response = connection.put(put, CALL_TIMEOUT).await.expect("put");
            (watch, response.header.expect("response header").revision, begin.elapsed())
        });
    }
    let mut writes = Writes::default();
    for (watch, revision, latency) in calls.join_all().await {
        writes.events.entry(watch).or_default().push(revision);
        writes.latencies.push(latency);
    }
    writes.events.values_mut().for_each(|revisions| revisions.sort_unstable());
    writes
}

/// The 99th percentile.
fn p99(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_ten_thousand_watches_stops_soon() {
    // For a slow machine. If the member waited for its clients, it would take longer.
    stop_with_watches(Duration::from_millis(1_900)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine; run by `make test-long`"]
async fn a_member_with_ten_thousand_watches_stops_within_a_second() {
    stop_with_watches(Duration::from_secs(1)).await;
}

/// Stops a member with many watches. It must exit within the limit, and each client must get an
/// error that makes it fail over.
async fn stop_with_watches(limit: Duration) {
    for streams in STREAMS {
        let mut cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_leader().await;
        let watches = open(&cluster.endpoints()[leader], streams).await;
        let clients = watches.into_iter().map(|mut watches| async move {
            let response = watches.next().await;
            (response.expect_err("watch must end without events"), Instant::now())
        });
        let clients: JoinSet<(Status, Instant)> = clients.collect();
        let began = Instant::now();
        let status = cluster.process(leader).stop(STEP_TIMEOUT).expect("stop node");
        let took = began.elapsed();
        let ends = clients.join_all().await;
        let last = ends.iter().map(|(_, at)| *at - began).max().expect("at least one measurement");
        println!("{streams} streams: stopped after {took:?}, the last watch after {last:?}");
        assert!(status.success(), "{status}");
        let other = ends.iter().find(|(error, _)| error.code() != Code::Unavailable);
        assert!(other.is_none(), "{other:?}");
        assert!(
            took < limit && last < limit,
            "stopping took {took:?}, and {last:?} for the last watch"
        );
    }
}

/// One watch of all keys at the leader must add little to the CPU time that all members need for a
/// put. The same is measured with etcd.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 2 minutes, and needs an idle machine; run by `make test-long`"]
async fn a_watch_of_all_keys_adds_little_cpu_time() {
    measure_added_cpu("etcd", &etcd_tools().join("etcd")).await;
    let added = measure_added_cpu("balsa", &balsa()).await;
    assert!(added <= ADDED_CPU, "{:.1} % more CPU time", 100.0 * added);
}

/// Returns the added CPU time as a fraction.
async fn measure_added_cpu(name: &str, program: &Path) -> f64 {
    // Many short rounds, so that snapshots and changes of the machine's speed hit both sides alike.
    const ROUNDS: usize = 60;
    let mut cluster = Cluster::start_on(program, 3, &[]).await;
    let leader = cluster.wait_leader().await;
    let plan = Plan {
        operation: Operation::Put,
        endpoints: cluster.endpoints(),
        clients: 200,
        clients_per_connection: 20,
        limit: Limit::Time(Duration::from_millis(400)),
        keys: 10_000,
        order: Order::Random,
        key_size: 8,
        value_size: 256,
        call_timeout: CALL_TIMEOUT,
        pids: cluster.pids(),
    };
    load::run(&plan).await.expect("run load");
    let endpoint = cluster.endpoints().swap_remove(leader);
    let (mut alone, mut watched) = (load::Measurement::new(), load::Measurement::new());
    for _ in 0..ROUNDS {
        alone.add_sequential(&load::run(&plan).await.expect("run load"));
        let next = cluster.revision(leader).await + 1;
        let mut client = WatchingClient::new(vec![endpoint.clone()], next);
        tokio::select! {
            measure = load::run(&plan) => watched.add_sequential(&measure.expect("run load")),
            () = client.read_through(i64::MAX) => unreachable!("there are not so many revisions"),
        }
        client.read_through(cluster.revision(leader).await).await;
    }
    let [alone, watched] = [alone, watched].map(|measure| measure.cpu_micros());
    let added = watched / alone - 1.0;
    println!(
        "{name}: {alone:.1} µs of CPU time for a put, {watched:.1} µs with a watch of all keys: \
         {:.1} % more",
        100.0 * added
    );
    added
}

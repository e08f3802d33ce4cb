//! Measures what watches cost a member: the latency and CPU time of writes, and the time to stop.

use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::Random;
use balsa_testkit::client::Connection;
use balsa_testkit::process::{
    CALL_TIMEOUT, Cluster, STEP_TIMEOUT, Watches, WatchingClient, cpu_time, memory,
};
use tokio::task::JoinSet;
use tonic::{Code, Status};

/// The number of watches. Each has its own prefix.
const WATCHES: usize = 10_000;

/// How many streams they share: few, as with etcd's Go client, or one for each watch.
const STREAMS: [usize; 2] = [2, WATCHES];

/// Writes started per second.
const RATE: u32 = 1_000;

/// How many consecutive writes share a prefix. They run concurrently.
const SAME_PREFIX: usize = 5;

/// The maximum ratio of the write p99 with watches to the p99 without them.
const P99_FACTOR: f64 = 1.5;

/// The maximum fraction that a watch on all keys may add to the CPU time of a write.
const ADDED_CPU: f64 = 0.1;

/// The time in which a member must stop and end all watches.
const MAX_STOP: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watches_hardly_delay_writes() {
    for streams in STREAMS {
        let mut cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_leader().await;
        let pid = cluster.pids()[leader];
        let connection = cluster.connection(leader);
        let mut alone = Vec::new();
        let mut watched = Vec::new();

        // Many short rounds, so that a slow period of the disk affects both sides.
        for round in 0..20 {
            alone.extend(write_at_fixed_rate(&connection).await);

            let before = memory(pid);
            let watches = Watches::open_many(&cluster.endpoints()[leader], WATCHES, streams).await;
            let mut readers: JoinSet<_> = watches.into_iter().map(read_until_error).collect();
            watched.extend(write_at_fixed_rate(&connection).await);
            if round == 0 {
                println!("{} bytes per watch", memory(pid).saturating_sub(before) / WATCHES as u64);
            }
            let ended = readers.try_join_next();
            assert!(ended.is_none(), "a stream has ended: {ended:?}");

            // Otherwise tearing down the watches would delay the next round's baseline writes.
            readers.shutdown().await;
            cluster.wait_for_metric(leader, "etcd_debugging_mvcc_watcher_total", 0.0).await;
        }

        let alone = p99(alone);
        let watched = p99(watched);
        println!("{streams} streams: p99 {alone:?} without and {watched:?} with the watches");
        assert!(watched <= alone.mul_f64(P99_FACTOR), "the p99 rose from {alone:?} to {watched:?}");
    }
}

/// Discards the events of a stream. Returns how and when it ended.
async fn read_until_error(mut stream: Watches) -> (Status, Instant) {
    loop {
        if let Err(status) = stream.next().await {
            return (status, Instant::now());
        }
    }
}

/// Starts [`RATE`] writes per second for two seconds (open loop). Returns their latencies, measured
/// from each write's scheduled start.
async fn write_at_fixed_rate(connection: &Connection) -> Vec<Duration> {
    let mut starts = tokio::time::interval(Duration::from_secs(1) / RATE);
    let mut calls = JoinSet::new();
    for number in 0..2 * RATE as usize {
        let start = starts.tick().await;
        let mut connection = connection.clone();
        calls.spawn(async move {
            let key = format!("{}/key", 1 + number / SAME_PREFIX);
            connection.put(put(key), CALL_TIMEOUT).await.expect("put");
            start.elapsed()
        });
    }
    calls.join_all().await
}

fn put(key: String) -> PutRequest {
    PutRequest { key: key.into(), value: vec![7; 256].into(), ..PutRequest::default() }
}

/// The 99th percentile.
fn p99(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

/// Each client must get an error that makes it fail over.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_ten_thousand_watches_stops_within_a_second() {
    for streams in STREAMS {
        let mut cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_leader().await;
        let watches = Watches::open_many(&cluster.endpoints()[leader], WATCHES, streams).await;
        let clients: JoinSet<_> = watches.into_iter().map(read_until_error).collect();

        let start = Instant::now();
        let status = cluster.process(leader).stop(STEP_TIMEOUT).expect("stop node");
        let took = start.elapsed();
        let ends = clients.join_all().await;
        let last = ends.iter().map(|(_, at)| *at - start).max().expect("at least one measurement");
        println!("{streams} streams: stopped after {took:?}, the last watch after {last:?}");
        assert!(status.success(), "{status}");
        let other = ends.iter().find(|(error, _)| error.code() != Code::Unavailable);
        assert!(other.is_none(), "{other:?}");
        assert!(
            took < MAX_STOP && last < MAX_STOP,
            "stopping took {took:?}, and {last:?} for the last watch"
        );
    }
}

/// One watch of all keys at the leader must add little to the CPU time that all members need for a
/// put.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_all_keys_adds_little_cpu_time() {
    // Many short rounds, so that snapshots and changes of the machine's speed hit both sides alike.
    const ROUNDS: usize = 60;
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let endpoint = cluster.endpoints().swap_remove(leader);
    let mut random = Random::new(1);
    // The first round only warms up the nodes.
    cpu_micros_per_put(&cluster, &mut random).await;

    let mut alone = 0.0;
    let mut watched = 0.0;
    for _ in 0..ROUNDS {
        alone += cpu_micros_per_put(&cluster, &mut random).await / ROUNDS as f64;
        let next = cluster.revision(leader).await + 1;
        let mut client = WatchingClient::new(vec![endpoint.clone()], next);
        tokio::select! {
            micros = cpu_micros_per_put(&cluster, &mut random) => watched += micros / ROUNDS as f64,
            () = client.read_through(i64::MAX) => unreachable!("there are not so many revisions"),
        }
        client.read_through(cluster.revision(leader).await).await;
    }

    let added = watched / alone - 1.0;
    println!("{alone:.1} µs of CPU time for a put, {watched:.1} µs with a watch of all keys");
    assert!(added <= ADDED_CPU, "{:.1} % more CPU time", 100.0 * added);
}

/// Writes random keys from many clients, and measures the CPU time of all members.
async fn cpu_micros_per_put(cluster: &Cluster, random: &mut Random) -> f64 {
    const CLIENTS: usize = 200;
    const CONNECTIONS: usize = 10;
    const PUTS_PER_CLIENT: usize = 40;

    let endpoints = cluster.endpoints().into_iter().cycle().take(CONNECTIONS);
    let connections: Vec<_> = endpoints.map(|endpoint| Connection::new(&endpoint)).collect();
    let total_cpu = || -> Duration {
        cluster.pids().into_iter().map(|pid| cpu_time(pid).expect("read CPU time")).sum()
    };

    let before = total_cpu();
    let mut clients = JoinSet::new();
    for mut connection in connections.into_iter().cycle().take(CLIENTS) {
        let keys: Vec<u64> = (0..PUTS_PER_CLIENT).map(|_| random.below(10_000)).collect();
        clients.spawn(async move {
            for key in keys {
                connection.put(put(format!("{key:08}")), CALL_TIMEOUT).await.expect("put");
            }
        });
    }
    clients.join_all().await;
    (total_cpu() - before).as_secs_f64() * 1e6 / (CLIENTS * PUTS_PER_CLIENT) as f64
}

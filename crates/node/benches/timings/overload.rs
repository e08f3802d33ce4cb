//! Tests with more clients than the nodes can serve at once. The nodes must delay the excess
//! requests, and serve as many per second as before.
//!
//! In production the clients would run on other machines, so their threads have a low priority and
//! leave the CPU to the nodes. All phases write the same keys, whatever the number of clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::client::Connection;
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, Link, Network, lower_priority, peak_memory};
use bytes::Bytes;
use tokio::task::JoinSet;

/// The client counts for peak throughput and for overload. Each client has its own connection.
const NORMAL_CLIENTS: usize = 200;
const OVERLOAD_CLIENTS: usize = 2_000;

/// The number of keys.
const KEYS: usize = OVERLOAD_CLIENTS;

/// The size of one value in bytes. Together, the clients' writes are twice what a node admits.
const VALUE_BYTES: usize = 32 << 10;

/// How long the normal throughput is measured, before and after the overload.
const NORMAL_LASTS: Duration = Duration::from_secs(8);

/// The error of a client after the timeout [`CALL_TIMEOUT`].
const CLIENT_TIMED_OUT: &str = "no response within";

/// The bandwidth of slow peer links, in bytes per second: low enough to leave the CPU partly idle.
const SLOW_LINK_BANDWIDTH: u64 = 12 << 20;

/// The minimum throughput under overload, as a fraction of normal throughput.
const MIN_THROUGHPUT: f64 = 0.8;
/// The same when the clients compete with the nodes for CPU. Their share depends on the machine, so
/// the limit is low; a node that collapses would still be far below it.
const MIN_THROUGHPUT_BUSY: f64 = 0.25;

/// A node's memory limit, in bytes.
const MAX_MEMORY_BYTES: u64 = 1 << 30;

/// The results of all writes in one phase.
#[derive(Default)]
struct Outcome {
    done: u64,
    errors: Vec<String>,
}

/// What limits the throughput of the nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bottleneck {
    /// The peer links. The CPU is partly idle.
    Links,
    /// The CPU, which the nodes share with 2,000 clients.
    Cpu,
}

/// Long enough to detect slow memory growth.
#[tokio::test(flavor = "multi_thread")]
async fn with_slow_links_excess_requests_are_delayed() {
    overload(Bottleneck::Links, Duration::from_secs(120)).await;
}

/// Requests may time out here, because the clients wait for the CPU too.
#[tokio::test(flavor = "multi_thread")]
async fn with_a_saturated_cpu_excess_requests_are_delayed() {
    overload(Bottleneck::Cpu, Duration::from_secs(12)).await;
}

/// Overloads a cluster. The leader must not change, throughput must hold, and memory must stay
/// bounded.
async fn overload(bottleneck: Bottleneck, duration: Duration) {
    let mut cluster = Cluster::start(3, &[]).await;
    let network = match bottleneck {
        Bottleneck::Links => Some(Network::between(&mut cluster).await),
        Bottleneck::Cpu => None,
    };
    let leader = cluster.wait_leader().await;
    let term = cluster.status(leader).await.expect("get status").raft_term;
    let endpoint = cluster.endpoints()[leader].clone();
    if let Some(network) = &network {
        let slow_link = Link { bytes_per_second: Some(SLOW_LINK_BANDWIDTH), ..Link::default() };
        for peer in cluster.others(leader) {
            network.set_both(leader, peer, slow_link);
        }
    }

    let normal_throughput = async || {
        let done = write(&endpoint, NORMAL_CLIENTS, NORMAL_LASTS).await.done;
        done as f64 / NORMAL_LASTS.as_secs_f64()
    };
    // The first measurement only warms up the nodes.
    normal_throughput().await;
    let before = normal_throughput().await;
    let mut all = write(&endpoint, OVERLOAD_CLIENTS, duration).await;
    let during = all.done as f64 / duration.as_secs_f64();
    let after = normal_throughput().await;
    let best = match bottleneck {
        Bottleneck::Links => before.max(after),
        // After the overload, RocksDB compacts the files written during it. This takes CPU, so the
        // nodes are slower than before. The mean of both rates is what they can sustain during the
        // overload.
        Bottleneck::Cpu => (before + after) / 2.0,
    };
    let memory: Vec<u64> = cluster.pids().into_iter().map(peak_memory).collect();
    println!(
        "{before:.0} and {after:.0} writes a second before and after, {during:.0} in the overload; \
         at most {memory:?} bytes; errors {:?}",
        all.errors,
    );
    for node in 0..cluster.size() {
        let status = cluster.status(node).await.expect("get status");
        assert_eq!(status.raft_term, term, "there was an election");
    }
    assert!(memory.iter().all(|bytes| *bytes <= MAX_MEMORY_BYTES), "memory in bytes: {memory:?}");
    let min_part =
        if bottleneck == Bottleneck::Links { MIN_THROUGHPUT } else { MIN_THROUGHPUT_BUSY };
    assert!(during >= min_part * best, "{during:.0} writes a second, {best:.0} normally");
    if bottleneck == Bottleneck::Cpu {
        all.errors.retain(|error| !error.contains(CLIENT_TIMED_OUT));
    }
    assert!(all.errors.is_empty(), "not served: {:?}", all.errors);
}

/// Runs writing clients for `duration`.
async fn write(endpoint: &str, clients: usize, duration: Duration) -> Outcome {
    let endpoint = endpoint.to_owned();
    let clients_thread = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .on_thread_start(lower_priority)
            .enable_all()
            .build()
            .expect("build runtime");
        let writing = runtime.spawn(async move {
            let must_stop = Arc::new(AtomicBool::new(false));
            let stopped = Arc::clone(&must_stop);
            let writing = write_until(stopped, &endpoint, clients);
            let stop = async {
                tokio::time::sleep(duration).await;
                must_stop.store(true, Ordering::Relaxed);
            };
            tokio::join!(writing, stop).0
        });
        runtime.block_on(writing).expect("client task panicked")
    });
    tokio::task::spawn_blocking(|| clients_thread.join())
        .await
        .expect("join client thread")
        .expect("task panicked")
}

/// Runs writing clients until `must_stop` is set.
async fn write_until(must_stop: Arc<AtomicBool>, endpoint: &str, clients: usize) -> Outcome {
    let mut running = JoinSet::new();
    for client in 0..clients {
        let connection = Connection::new(endpoint);
        // Each client writes its share of the keys.
        let keys =
            (client..KEYS).step_by(clients).map(|key| Bytes::from(format!("overload/{key}")));
        let must_stop = Arc::clone(&must_stop);
        running.spawn(write_one(keys.collect(), connection, must_stop));
    }
    let mut all = Outcome::default();
    for one in running.join_all().await {
        all.done += one.done;
        all.errors.extend(one.errors);
    }
    all.errors.sort_unstable();
    all.errors.dedup();
    all
}

/// One client, which writes its keys repeatedly.
async fn write_one(
    keys: Vec<Bytes>,
    mut connection: Connection,
    must_stop: Arc<AtomicBool>,
) -> Outcome {
    let mut outcome = Outcome::default();
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    for key in keys.into_iter().cycle() {
        if must_stop.load(Ordering::Relaxed) {
            break;
        }
        let put = PutRequest { key, value: value.clone(), ..PutRequest::default() };
        match connection.put(put, CALL_TIMEOUT).await {
            // Those that are still waiting at the end do not count.
            Ok(_) => outcome.done += u64::from(!must_stop.load(Ordering::Relaxed)),
            Err(status) => outcome.errors.push(format!("{}: {}", status.code(), status.message())),
        }
    }
    outcome
}

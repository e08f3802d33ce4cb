//! Tests that replication is pipelined on a high-latency network.

use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, Link, Network};
use tokio::task::JoinSet;

/// The delay from one node to another.
const ONE_WAY_DELAY: Duration = Duration::from_millis(50);

/// The round-trip time.
const ROUND_TRIP: Duration = Duration::from_millis(100);

/// The number of concurrent writes.
const PROPOSALS: usize = 200;

/// The deadline for all of the writes.
const MAX_TIME: Duration = Duration::from_millis(400);

/// With a one-way delay of 50 ms, 200 concurrent writes must finish within four round trips. A
/// single write takes one round trip, which shows that the delay works.
#[tokio::test(flavor = "multi_thread")]
async fn many_writes_at_once_take_few_round_trips() {
    let mut cluster = Cluster::unstarted(3, &[], &[]);
    let network = Network::new(&mut cluster).await;
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        network.set_both(one, other, Link { delay: ONE_WAY_DELAY, ..Link::default() });
    }
    cluster.start_all().await;
    let leader = cluster.wait_leader().await;

    let mut connection = cluster.connection(leader);
    let start = Instant::now();
    connection.put(put(0), CALL_TIMEOUT).await.expect("write to the leader");
    let single = start.elapsed();

    let start = Instant::now();
    let mut proposals = JoinSet::new();
    for number in 0..PROPOSALS {
        let mut connection = connection.clone();
        proposals.spawn(async move { connection.put(put(number), CALL_TIMEOUT).await });
    }
    for proposal in proposals.join_all().await {
        proposal.expect("write to the leader");
    }
    let all = start.elapsed();
    println!(
        "{ONE_WAY_DELAY:?} from one node to another: one put takes {single:?}, {PROPOSALS} puts at \
         once take {all:?}, which is {:.1} round trips",
        all.as_secs_f64() / ROUND_TRIP.as_secs_f64()
    );
    assert!(single >= ROUND_TRIP, "a put took {single:?}: the links do not delay");
    assert!(all <= MAX_TIME, "{PROPOSALS} puts took {all:?}, more than four round trips");
}

fn put(number: usize) -> PutRequest {
    let key = format!("proposal {number}").into();
    PutRequest { key, value: "value".into(), ..PutRequest::default() }
}

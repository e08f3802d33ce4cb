//! Tests of network partitions.

use std::time::{Duration, Instant};

use proto::etcdserverpb::{PutRequest, RangeRequest};
use tonic::Code;

use testkit::process::{Cluster, Load, Network, STEP_TIMEOUT};

/// The maximum time until a node rejects a request that it cannot serve: etcd's request timeout
/// plus an election timeout.
const MAX_REJECTION_TIME: Duration = Duration::from_secs(8);

/// The deadline for all nodes to converge after the partition has healed.
const MAX_CONVERGENCE_TIME: Duration = Duration::from_secs(5);

/// The leader and one follower are partitioned from the other three nodes. They must serve
/// serializable reads and reject all requests that need a quorum. Once the partition has healed,
/// all nodes must converge within seconds.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn a_minority_serves_only_serializable_reads() {
    let mut cluster = Cluster::start(5, &[]).await;
    let network = Network::between(&mut cluster).await;
    let leader = cluster.wait_leader().await;
    let minority = [leader, cluster.others(leader)[0]];
    let majority: Vec<_> = (0..5).filter(|node| !minority.contains(node)).collect();
    let endpoints: Vec<_> =
        majority.iter().map(|node| cluster.endpoints()[*node].clone()).collect();
    let load = Load::start_with_timeout("partition", &endpoints, 8, Duration::from_secs(1));
    load.wait_for_writes(1_000).await;
    network.partition(&minority);
    load.wait_for_more_writes(2_000).await;

    for node in minority {
        let mut connection = cluster.connection(node);
        let range = |serializable| RangeRequest {
            key: "load/".into(),
            range_end: "load0".into(),
            limit: 10,
            serializable,
            ..RangeRequest::default()
        };
        let old = connection
            .range(range(true), STEP_TIMEOUT)
            .await
            .expect("serializable read in the minority");
        assert_eq!(old.kvs.len(), 10);
        let began = Instant::now();
        let read = connection
            .range(range(false), STEP_TIMEOUT)
            .await
            .expect_err("linearizable read in the minority");
        let put = PutRequest { key: "minority".into(), ..PutRequest::default() };
        let write = connection.put(put, STEP_TIMEOUT).await.expect_err("put in the minority");
        for status in [read, write] {
            assert_eq!(status.code(), Code::Unavailable, "{status:?}");
            assert_eq!(status.message(), "etcdserver: request timed out");
        }
        assert!(began.elapsed() < 2 * MAX_REJECTION_TIME, "both took {:?}", began.elapsed());
    }

    load.wait_for_more_writes(1_000).await;
    let record = load.stop().await;
    let healed = Instant::now();
    network.heal();
    cluster.verify(&record).await;
    assert!(healed.elapsed() < MAX_CONVERGENCE_TIME, "convergence took {:?}", healed.elapsed());
}

/// First the leader receives nothing from the others, then the others receive nothing from the
/// leader. Writes must succeed again each time, and no write may be lost.
#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_with_links_cut_in_one_direction() {
    let mut cluster = Cluster::start(3, &[]).await;
    let network = Network::between(&mut cluster).await;
    let load =
        Load::start_with_timeout("one way", &cluster.endpoints(), 8, Duration::from_millis(300));
    for leader_receives_nothing in [true, false] {
        let leader = cluster.wait_leader().await;
        for other in cluster.others(leader) {
            match leader_receives_nothing {
                true => network.cut(other, leader),
                false => network.cut(leader, other),
            }
        }
        load.wait_for_more_writes(1_000).await;
        network.heal();
        load.wait_for_more_writes(1_000).await;
    }
    let record = load.stop().await;
    cluster.verify(&record).await;
}

//! Tests of network partitions.

use std::time::Duration;

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_testkit::process::leases::{grant, lazy, renew};
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Load, Network, STEP_TIMEOUT, cli};
use balsa_testkit::wait::until;
use futures_util::future::join_all;
use tonic::Code;

/// After this time, a client gives up on a write and tries another node.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The leader and one follower are partitioned from the other three nodes. They must serve
/// serializable reads, and no request that needs a quorum. Then all nodes must converge.
#[tokio::test(flavor = "multi_thread")]
async fn a_minority_serves_only_serializable_reads() {
    let mut cluster = Cluster::unstarted(5, &[FAST_ELECTIONS], &[]);
    let network = Network::between(&mut cluster).await;
    let load = Load::start("before", &cluster.endpoints(), 2);
    load.wait_for_writes(10).await;
    let mut record = load.stop().await;
    cluster.verify(&record).await;

    let leader = cluster.wait_leader().await;
    let others = cluster.others(leader);
    let minority = [leader, others[0]];
    network.partition(&minority);

    let linearizable = RangeRequest {
        key: "load/".into(),
        range_end: "load0".into(),
        limit: 10,
        ..RangeRequest::default()
    };
    let put = PutRequest { key: "minority".into(), ..PutRequest::default() };
    let calls = join_all(minority.map(async |node| {
        let mut reader = cluster.connection(node);
        let mut writer = cluster.connection(node);
        let read = async {
            let read = reader.range(linearizable.clone(), STEP_TIMEOUT).await;
            assert_eq!(read.expect_err("the minority served a read").code(), Code::Unavailable);
        };
        let write = async {
            let write = writer.put(put.clone(), STEP_TIMEOUT).await;
            assert_eq!(write.expect_err("the minority committed").code(), Code::Unavailable);
        };
        tokio::join!(read, write);
    }));

    // The calls fail, or are still pending when the majority has elected a leader and written.
    let endpoint = cluster.endpoints().swap_remove(others[1]);
    let load = Load::start_with_timeout("during", &[endpoint], 2, WRITE_TIMEOUT);
    tokio::select! {
        _ = calls => load.wait_for_writes(10).await,
        () = load.wait_for_writes(10) => {}
    }
    record.join(load.stop().await);

    for node in minority {
        let serializable = RangeRequest { serializable: true, ..linearizable.clone() };
        let old = cluster.connection(node).range(serializable, STEP_TIMEOUT).await;
        assert_eq!(old.expect("serializable read in the minority").kvs.len(), 10);
    }

    network.heal();
    cluster.verify(&record).await;
}

/// First the leader receives nothing from the others, then the others receive nothing from the
/// leader. Writes must succeed again each time, and no write may be lost.
#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_with_links_cut_in_one_direction() {
    let mut cluster = Cluster::unstarted(3, &[FAST_ELECTIONS], &[]);
    let network = Network::between(&mut cluster).await;
    let load = Load::start_with_timeout("one way", &cluster.endpoints(), 3, WRITE_TIMEOUT).paced();
    for leader_receives_nothing in [true, false] {
        let leader = cluster.wait_leader().await;
        for other in cluster.others(leader) {
            if leader_receives_nothing {
                network.cut(other, leader);
            } else {
                network.cut(leader, other);
            }
        }
        cluster.wait_other_leader(leader).await;
        load.wait_for_more_writes(10).await;
        network.heal();
        load.wait_for_more_writes(10).await;
    }
    let record = load.stop().await;
    cluster.verify(&record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_accepts_no_connections_takes_full_part() {
    serve_behind_firewall([(0, 2), (1, 2)], "n1 cannot open connections to n3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_can_open_no_connections_takes_full_part() {
    serve_behind_firewall([(2, 0), (2, 1)], "n3 cannot open connections to n1").await;
}

/// The third node must receive a snapshot, renew a lease, lead and vote.
async fn serve_behind_firewall(blocked: [(usize, usize); 2], warning: &str) {
    let mut cluster = Cluster::unstarted(3, &["--snapshot-count=5"], &[]);
    let network = Network::new(&mut cluster).await;
    blocked.into_iter().for_each(|(from, to)| network.block_dials(from, to));
    cluster.start_all().await;
    let endpoints = cluster.endpoints();
    let renew_at = async |node: usize| {
        let ttls = until("a renewal", async || renew(lazy(&endpoints[node]), 1..2).await).await;
        assert!(ttls[0] > 0, "the lease is gone");
    };

    cluster.kill_node(2);
    cluster.write_past_snapshots(&[0, 1]).await;
    grant(&lazy(&endpoints[0]), 1, Duration::from_secs(60)).await;
    cluster.add_flags(2, "--leader-priority=1");
    cluster.start_node(2).await;
    assert!(cluster.metric(2, INSTALLED).await > 0.0);
    renew_at(2).await;

    cluster.wait_for_metric(2, "etcd_server_is_leader", 1.0).await;
    renew_at(0).await;
    until(warning, async || cli::run(&endpoints[0], "status -w json").contains(warning)).await;

    cluster.kill_node(1);
    cluster.write_large_values(0, 1).await;
}

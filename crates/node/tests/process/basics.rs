//! Tests of a cluster without faults: writes, reads and restarts.

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Load, STEP_TIMEOUT};

/// All nodes must agree on the leader, and accept writes.
///
/// Right after the response, the write must be visible to
/// linearizable reads on all nodes, and to serializable reads on the node that responded.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_accepts_writes_and_serves_reads() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let leadership = (cluster.id(leader).await, cluster.term().await);
    for writer in 0..3 {
        let status = cluster.status(writer).await.expect("get status");
        assert_eq!((status.leader, status.raft_term), leadership, "node {writer}");

        let key = format!("key {writer}");
        let value = format!("written on {writer}");
        let put = PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        let written = cluster.connection(writer).put(put, STEP_TIMEOUT).await;
        let written = written.unwrap_or_else(|status| {
            panic!("node {writer} rejected a write while {leader} leads: {status}")
        });
        let revision = written.header.expect("response header").revision;
        let reads = (0..3).map(|reader| (reader, false)).chain([(writer, true)]);
        for (reader, serializable) in reads {
            let get =
                RangeRequest { key: key.clone().into(), serializable, ..RangeRequest::default() };
            let read = cluster.connection(reader).range(get, STEP_TIMEOUT).await;
            let read =
                read.unwrap_or_else(|status| panic!("node {reader} does not read: {status}"));
            assert_eq!(read.kvs.len(), 1, "{key} on node {reader}");
            assert_eq!(read.kvs[0].value, value);
            assert_eq!(read.kvs[0].mod_revision, revision);
            assert!(read.header.expect("response header").revision >= revision);
        }
    }
}

/// Each node must exit with code 0 after SIGTERM, and have all data after the next start.
#[tokio::test(flavor = "multi_thread")]
async fn stopped_nodes_keep_their_data() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let load = Load::start("before", &cluster.endpoints(), 8);
    load.wait_for_writes(30).await;
    let mut record = load.stop().await;
    for node in 0..3 {
        let status = cluster.process(node).stop(STEP_TIMEOUT).expect("stop node");
        assert!(status.success(), "node {node} exited with {status}");
    }
    cluster.start_all().await;
    let load = Load::start("after", &cluster.endpoints(), 8);
    load.wait_for_writes(30).await;
    record.join(load.stop().await);
    cluster.verify(&record).await;
}

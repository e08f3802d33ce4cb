//! The state with which a cluster begins reaches every member, or is rejected.

use std::collections::HashMap;

use balsa_raft::testing::TestCluster;
use balsa_raft::{DataDir, NodeError};
use balsa_raft_net::local::LocalNetwork;
use balsa_raft_storage::testing::{Outage, SimFiles};
use balsa_testkit::election::LONG_TIMEOUT;
use balsa_testkit::wait::until;

use crate::support::file_counter::FileCounter;
use crate::support::hosts::{
    Counter, NAMES, assert_other_state_is_found, host, members, single, total, url,
};
use crate::support::in_time;
use crate::support::machines::machine;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_gets_the_initial_state_instead_of_its_own() {
    let network = LocalNetwork::default();
    let first = host(&network, "a").start_with(|_| Ok(Counter(1000))).await.expect("start");
    first.write(1).await.expect("write");

    let joiner = host(&network, "b").join([url("a")]).start_with(|_| Ok(Counter(7)));
    assert_eq!(total(&joiner.await.expect("join")).await, 1001);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_state_of_the_bootstrap_member_reaches_the_other_voters() {
    let network = LocalNetwork::default();
    let start = |name, total| {
        let builder = host(&network, name)
            .join(NAMES.map(url))
            .cluster(|cluster| cluster.bootstrap_member = Some("a".into()));
        builder.start_with(move |_| Ok(Counter(total)))
    };

    let started = tokio::try_join!(start("a", 1000), start("b", 0), start("c", 0));
    for node in &<[_; 3]>::from(started.expect("start")) {
        assert_eq!(total(node).await, 1000);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_ignores_a_different_initial_state() {
    let directory = DataDir::in_memory();
    let start =
        |total| single().data_dir(directory.clone()).start_with(move |_| Ok(Counter(total)));
    let node = start(1000).await.expect("start");
    node.write(1).await.expect("write");
    node.stop().await.expect("stop");

    assert_eq!(total(&start(0).await.expect("restart")).await, 1001);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_initial_member_with_another_state_cannot_start() {
    let network = LocalNetwork::default();
    let member = |name| host(&network, name).initial_members(members(&NAMES));
    let first = member("a").raft(|raft| raft.election_timeout = LONG_TIMEOUT);
    let _first = first.start_with(|_| Ok(Counter(1000))).await.expect("start");

    assert_other_state_is_found(member("b").start().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_members_that_meet_only_after_their_start_end_if_their_states_differ() {
    let network = LocalNetwork::default();
    let member = |name| host(&network, name).initial_members(members(&NAMES));
    for other in ["a", "b"] {
        network.cut(&url("c"), &url(other));
        network.cut(&url(other), &url("c"));
    }
    let a = member("a").start_with(|_| Ok(Counter(1000))).await.expect("start");
    let b = member("b").start_with(|_| Ok(Counter(1000))).await.expect("start");
    let c = member("c").start_with(|_| Ok(Counter(0))).await.expect("start");
    a.write(1).await.expect("write");
    for node in [&a, &b] {
        let members = || node.status().membership.members.into_values();
        until("the cluster to form", async || members().any(|member| member.storage_id.is_some()))
            .await;
    }

    network.heal();
    let ended = in_time("c ends", c.wait()).await;
    assert!(matches!(ended, Err(NodeError::Conflict(_))), "{ended:?}");
    assert_eq!(total(&a).await, 1001);
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_states_are_accepted_whatever_the_order_of_their_hash_tables() {
    machine!(Groups { all: HashMap<u32, Vec<u32>> }, |_state, _: ()| -> () {});

    let groups = || Groups { all: (0..30).map(|key| (key, (0..30).collect())).collect() };
    let cluster = TestCluster::start_with(3, move |_| Ok(groups()), |builder| builder).await;
    assert_eq!(cluster.check_replicas(|groups| groups.all.len()).await, Ok(30));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_has_lost_its_log_does_not_begin_a_new_cluster() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let start = || single().data_dir(directory.path()).start_with(FileCounter::open);
    let node = start().await.expect("start");
    node.write(1).await.expect("write");
    node.stop().await.expect("stop");

    for part in ["log", "snapshots"] {
        std::fs::remove_dir_all(directory.path().join("member").join(part)).expect("remove");
        let error = start().await.expect_err("the start fails");
        assert!(error.to_string().contains("the log or its identity is missing"), "{error}");
    }

    std::fs::remove_file(directory.path().join("member/watermark")).expect("remove the watermark");
    let error = start().await.expect_err("the start fails");
    assert!(error.to_string().contains("has applied the log"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_start_may_lose_power() {
    start_through_power_failures(5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 10 seconds; run by `make test-long`"]
async fn a_first_start_may_lose_power_at_any_point() {
    start_through_power_failures(1).await;
}

/// Cuts the power at every `step`th operation of the disk.
async fn start_through_power_failures(step: usize) {
    for operation in (1..).step_by(step) {
        let files = SimFiles::new(operation);
        let start = |files: &SimFiles, total| {
            single().data_dir(DataDir::new(files.clone())).start_with(move |_| Ok(Counter(total)))
        };
        files.crash_at(Some(operation));
        let has_started = start(&files, 1000).await.is_ok();

        let node = start(&files.restart(Outage::PowerLoss), 2000).await;
        let node = node.unwrap_or_else(|error| panic!("operation {operation}: {error}"));
        let total = total(&node).await;
        assert!(total == 1000 || (total == 2000 && !has_started), "operation {operation}: {total}");
        if has_started {
            break;
        }
    }
}

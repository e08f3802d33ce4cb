//! Comparing the replicas of a running cluster.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use balsa_raft::testing::TestCluster;
use balsa_raft::{Builder, CompareError, Replicated, ReplicationError};
use balsa_raft_net::local::LocalNetwork;
use serde::{Deserialize, Serialize};

use crate::support::file_counter::FileCounter;
use crate::support::hosts::{host, url};
use crate::support::metrics::Values;
use crate::support::stable_cluster;
use crate::upgrades::{First, Second};

/// A version with a `BUG` appends to the list at the wrong end.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Collections<const BUG: bool> {
    map: HashMap<u32, Option<String>>,
    set: HashSet<u32>,
    list: Vec<u32>,
}

impl<const BUG: bool> Replicated for Collections<BUG> {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, number: u32) {
        self.map.insert(number, Some(number.to_string()));
        self.set.insert(number);
        self.list.insert(if BUG { 0 } else { self.list.len() }, number);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_with_hash_tables_are_equal_while_writes_continue() {
    let cluster = stable_cluster::<Collections<false>>(|builder| builder).await;
    cluster.node(0).write_batch(0..50).await.expect("write");

    let is_done = AtomicBool::new(false);
    let write = async |node| {
        for number in (50..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            cluster.node(node).write(number).await.expect("write");
        }
    };
    let compare = async {
        // Several nodes may compare at once, and one node several times.
        let compare = |node| cluster.node(node).compare_replicas();
        let compared = tokio::try_join!(compare(0), compare(1), compare(1), compare(2));
        is_done.store(true, Ordering::Relaxed);
        compared.expect("equal replicas");
    };
    tokio::join!(write(0), write(1), write(2), compare);
}

#[tokio::test]
async fn a_difference_is_reported_with_the_members() {
    let values = Values::default();
    let _installed = metrics::set_default_local_recorder(&values);
    let is_reported = || values.is_set("raft_replicas_diverged");
    let mut cluster =
        stable_cluster::<Collections<false>>(|node| node.compare_at_start(false)).await;
    cluster.crash(2).await;
    cluster.restart_as::<Collections<true>>(2, Builder::start).await.expect("restart");

    cluster.node(0).write(1).await.expect("write");
    cluster.node(0).compare_replicas().await.expect("equal replicas");
    assert!(!is_reported());

    cluster.node(0).write(2).await.expect("write");
    let compared = cluster.node(0).compare_replicas().await;
    let Err(CompareError::Diverged { groups, .. }) = compared else { panic!("{compared:?}") };
    assert_eq!(groups.len(), 2);
    assert_eq!(groups[1], [cluster.node_as::<Collections<true>>(2).id()]);
    assert!(is_reported());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_down_makes_the_comparison_incomplete() {
    let mut cluster = stable_cluster::<Collections<false>>(|builder| builder).await;
    let down = cluster.node(2).id();
    cluster.crash(2).await;

    let compared = cluster.node(1).compare_replicas().await;
    let Err(CompareError::Incomplete { skipped }) = compared else { panic!("{compared:?}") };
    assert_eq!(Vec::from_iter(skipped.into_keys()), [down]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_another_version_is_not_compared() {
    let mut cluster = stable_cluster::<First>(|builder| builder).await;
    cluster.crash(2).await;
    cluster.restart_as::<Second>(2, Builder::start).await.expect("upgrade");

    let error = cluster.node(0).compare_replicas().await.expect_err("the versions differ");
    assert!(matches!(error, CompareError::Incomplete { .. }), "{error}");
    assert!(error.to_string().contains("it runs version 2"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_machine_without_a_digest_is_not_taken_for_equal() {
    let cluster = TestCluster::start_with(1, FileCounter::open, |builder| builder).await;
    let error = cluster.node(0).compare_replicas().await.expect_err("there is no digest");
    assert!(error.to_string().contains("prepare_digest"), "{error}");
}

static DIGESTS: AtomicUsize = AtomicUsize::new(0);
static IS_HASHING: AtomicBool = AtomicBool::new(false);

/// A `VOTER` counts its digests, and fails if two overlap.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct SlowDigest<const VOTER: bool>(u32);

impl<const VOTER: bool> Replicated for SlowDigest<VOTER> {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, number: u32) {
        self.0 = number;
    }

    fn digest(&self) -> impl Serialize {
        if VOTER && self.0 > 0 {
            DIGESTS.fetch_add(1, Ordering::SeqCst);
            assert!(!IS_HASHING.swap(true, Ordering::SeqCst), "two comparisons run at once");
            std::thread::sleep(Duration::from_millis(50));
            IS_HASHING.store(false, Ordering::SeqCst);
        }
        self.0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_replicas_start_no_comparison_and_a_voter_runs_one_at_a_time() {
    let network = LocalNetwork::default();
    let voter = host::<SlowDigest<true>>(&network, "a").start().await.expect("start");
    voter.write(1).await.expect("write");
    voter.compare_replicas().await.expect("compare");
    DIGESTS.store(0, Ordering::SeqCst);
    voter.compare_replicas().await.expect("compare");
    let per_comparison = DIGESTS.swap(0, Ordering::SeqCst);

    let start = async |name| {
        let builder = host::<SlowDigest<false>>(&network, name).join([url("a")]).read_replica();
        let replica = builder.start().await.expect("join");
        replica.wait_until_ready().await.expect("the replica runs");
        assert_eq!(replica.wait_until_voter().await, Err(ReplicationError::ReadReplica));
        replica
    };
    let (one, other) = tokio::join!(start("b"), start("c"));
    for _ in 0..5 {
        tokio::try_join!(one.compare_replicas(), other.compare_replicas()).expect("compare");
    }
    assert_eq!(DIGESTS.load(Ordering::SeqCst), 10 * per_comparison);
}

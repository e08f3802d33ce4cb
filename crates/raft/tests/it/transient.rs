//! Tests of caches and channels within a state.

use std::sync::{OnceLock, mpsc};

use balsa_raft::testing::TestCluster;
use balsa_raft::{Builder, DataDir, Transient};

use crate::support::hosts::single;
use crate::support::machines::{assert_fails, machine};
use crate::support::purge_logs;

type Events = Transient<Option<mpsc::Sender<u64>>>;

#[tokio::test(flavor = "multi_thread")]
async fn a_channel_survives_a_restart_and_a_snapshot_from_the_leader() {
    machine!(Sales { #[serde(skip)] events: Events }, |state, amount: u64| -> () {
            if let Some(events) = &*state.events {
                events.send(amount).expect("the test listens");
            }
        }
        fn inherit(&mut self, previous: &Sales) { self.events = previous.events.clone() }
    );

    let keep_no_log = |node: Builder<Sales>| node.raft(|raft| raft.limits.catch_up_bytes = 0);
    let mut cluster = TestCluster::start_with(3, |_| Ok(Sales::default()), keep_no_log).await;
    cluster.crash(2).await;
    cluster.node(0).write(1).await.expect("write");
    purge_logs::<Sales>(&cluster, &[0, 1]).await;

    let (sender, events) = mpsc::channel();
    let sales = Sales { events: Transient::inherited(Some(sender)) };
    let start = |node: Builder<Sales>| node.start_with(|_| Ok(sales));
    cluster.restart_as(2, start).await.expect("restart");
    cluster.node(2).write(2).await.expect("write");
    assert_eq!(Vec::from_iter(events.try_iter()), [2]);
    cluster.node(2).compare_replicas().await.expect("the replicas are equal");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_channel_that_would_be_dropped_is_an_error_at_any_start() {
    machine!(
        Forgetful {
            #[serde(skip)]
            events: Events
        },
        |_state, _: u64| -> () {}
    );

    let data_dir = DataDir::in_memory();
    let node = || single().data_dir(data_dir.clone());
    for _ in 0..2 {
        let state = Forgetful { events: Transient::inherited(Some(mpsc::channel().0)) };
        assert_fails(node().start_with(|_| Ok(state)).await, "`Replicated::inherit`");
        node().start().await.expect("start").stop().await.expect("stop");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_that_readers_fill_needs_to_be_transient_but_stops_no_write() {
    machine!(Bare { #[serde(skip)] sum: OnceLock<u64> }, |_state, _: u64| -> () {});
    machine!(Wrapped { #[serde(skip)] sum: Transient<OnceLock<u64>> }, |_state, _: u64| -> () {});

    let node = single::<Bare>().start().await.expect("start");
    node.read(|state| *state.sum.get_or_init(|| 1)).await.expect("read");
    assert_fails(node.backup(tokio::io::sink()).await, "is not a `Transient`");
    node.write(1).await.expect("write");

    let node = single::<Wrapped>().start().await.expect("start");
    node.read(|state| *state.sum.get_or_init(|| 1)).await.expect("read");
    node.backup(tokio::io::sink()).await.expect("back up");
}

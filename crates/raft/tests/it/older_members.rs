//! Tests of the checks by members with an older program.

use std::time::{Duration, SystemTime};

use balsa_raft::config::SimulatedProcess;
use balsa_raft::{Replicated, ReplicatedNode, ReplicationError};
use balsa_raft_net::local::LocalNetwork;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::support::hosts::{NAMES, host, members, url};
use crate::support::machines::machine;
use crate::support::{deploy, stable_cluster, until_connected};

machine!(Narrow { total: u64 }, |state, amount: u8| -> () { state.total += u64::from(amount) });

// It has forgotten that an amount above 255 needs version 2.
machine!(Wide { total: u64 }, |state, amount: u64| -> () { state.total += amount }
    const VERSION: u32 = 2;
);

#[tokio::test(flavor = "multi_thread")]
async fn an_objection_fails_only_its_command_among_concurrent_ones() {
    let mut cluster = stable_cluster::<Narrow>(|node| node).await;
    let node = deploy::<Wide>(&mut cluster, 1).await;
    until_connected(&node).await;

    let mut writers = JoinSet::new();
    for writer in 0..100_u8 {
        let node = node.clone();
        writers.spawn(async move {
            let amount = if writer % 25 == 0 { 1000 } else { 1 };
            let written = match writer % 2 {
                0 => node.write(amount).await,
                _ => node.write_with_key([writer], amount).await,
            };
            assert_eq!(matches!(written, Err(ReplicationError::Incompatible { .. })), amount > 1);
        });
    }
    writers.join_all().await;
    assert_eq!(cluster.check_versions(|old| old.total, |new: &Wide| new.total).await, Ok(96));
}

#[tokio::test(start_paused = true)]
async fn checks_share_a_round_trip_and_a_silent_member_pauses_the_writes_once() {
    let network = LocalNetwork::default();
    network.set_latency(|_, _| Duration::from_millis(2));
    let (_, node) = simulated::<Wide>(&network, 0).await;
    let _second = simulated::<Wide>(&network, 1).await;
    node.write(1).await.expect("a new member leads");
    let (process, old) = simulated::<Narrow>(&network, 2).await;
    old.wait_until_ready().await.expect("the node runs");
    let timeout = node.replica().election_timeout;
    sleep(timeout * 4).await;

    let start = Instant::now();
    let mut writers = JoinSet::new();
    for (key, node) in (0..=u8::MAX).zip(std::iter::repeat(node.clone())) {
        writers.spawn(async move { node.write_with_key([key], 1).await.expect("write") });
    }
    writers.join_all().await;
    assert!(start.elapsed() < timeout / 3, "{:?}", start.elapsed());

    let resumes_at = Instant::now() + timeout * 8;
    process.pause(resumes_at);
    network.pause(&url(NAMES[2]), resumes_at);
    let mut pauses = Vec::new();
    while Instant::now() < resumes_at {
        let start = Instant::now();
        node.write(1).await.expect("write");
        pauses.extend(Some(start.elapsed()).filter(|took| *took > timeout / 3));
    }
    assert!(
        matches!(pauses[..], [pause] if pause >= timeout && pause < timeout * 3 / 2),
        "{pauses:?}"
    );

    sleep(timeout).await;
    assert!(matches!(node.write(1000).await, Err(ReplicationError::Incompatible { .. })));
}

/// Starts a member in virtual time, in a cluster whose data has version 1.
async fn simulated<S: Replicated + Default>(
    network: &LocalNetwork,
    number: usize,
) -> (SimulatedProcess, ReplicatedNode<S>) {
    let process = SimulatedProcess::new(number as u64, SystemTime::UNIX_EPOCH);
    let node = host(network, NAMES[number])
        .initial_members(members(&NAMES))
        .cluster(|cluster| cluster.max_format_version = 1)
        .runtime(|runtime| runtime.environment = process.environment());
    (process, node.start().await.expect("start"))
}

//! Tests of a member that was stopped until the others had purged their logs, and catches up
//! while clients write.

use balsa_testkit::process::installations::PausedInstallation;
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Link, Load, Network, STEP_TIMEOUT};
use balsa_testkit::wait::until;

use crate::clusters;

/// The bandwidth limit, at which each MiB of the snapshot takes four seconds.
const BYTES_PER_SECOND: u64 = 250_000;

const SENT: &str = "etcd_network_peer_sent_bytes_total";

struct Size {
    /// The snapshot interval of all members, in entries.
    snapshot_count: usize,
    /// The number of additional 1 MiB values in the snapshot.
    values: usize,
    clients: usize,
    writes_during_transfer: usize,
    writes_during_installation: usize,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_catches_up_however_long_its_snapshot_takes() {
    catch_up(Size {
        snapshot_count: 200,
        values: 4,
        clients: 4,
        writes_during_transfer: 200,
        writes_during_installation: 200,
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 3 minutes; run by `make test-long`"]
async fn a_member_catches_up_after_350_000_writes_during_its_snapshot() {
    catch_up(Size {
        snapshot_count: 5_000,
        values: 32,
        clients: 64,
        writes_during_transfer: 50_000,
        writes_during_installation: 300_000,
    })
    .await;
}

/// During the transfer, and again during the installation, the others write so much that they would
/// normally purge the entries after the snapshot. The member must still need only one snapshot.
async fn catch_up(size: Size) {
    let snapshot_count = format!("--snapshot-count={}", size.snapshot_count);
    let mut cluster = clusters::unstarted(3, &[&snapshot_count]);
    let network = Network::new(&mut cluster).await;
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let [stopped, other] = cluster.others(leader)[..] else { panic!("there are three nodes") };
    cluster.kill_node(stopped);
    cluster.write_large_values(leader, size.values).await;
    cluster.write_past_snapshots(&[leader]).await;

    let slow = Link { bytes_per_second: Some(BYTES_PER_SECOND), ..Link::default() };
    network.set(leader, stopped, slow);
    let pause = PausedInstallation::of(&mut cluster, stopped);
    let one_chunk_later = cluster.metric(leader, SENT).await + f64::from(1 << 20);
    cluster.process(stopped).start().expect("start node");
    until("the transfer", async || cluster.metric(leader, SENT).await > one_chunk_later).await;

    let endpoints = [leader, other].map(|node| cluster.endpoints().swap_remove(node));
    let load = Load::start_with_timeout("beside", &endpoints, size.clients, STEP_TIMEOUT).paced();
    write(&load, size.writes_during_transfer).await;
    cluster.write_past_snapshots(&[leader]).await;
    network.heal();

    pause.wait_until_begun(&mut cluster).await;
    write(&load, size.writes_during_installation).await;
    cluster.write_past_snapshots(&[leader]).await;
    pause.release();

    // A node is ready once it serves a linearizable read, which means that it has caught up.
    let ready = tokio::select! {
        ready = cluster.ready_node(stopped, STEP_TIMEOUT) => ready,
        () = write(&load, usize::MAX) => unreachable!("the clients write forever"),
    };
    ready.expect("node catches up under load");
    assert_eq!(load.failed(), 0, "writes failed while the node caught up");
    assert_eq!(cluster.metric(stopped, INSTALLED).await, 1.0, "number of installed snapshots");
    let record = load.stop().await;
    cluster.verify(&record).await;
}

/// Waits in small steps, so that the timeout of a step does not demand a rate.
async fn write(load: &Load, writes: usize) {
    let before = load.acknowledged();
    while load.acknowledged() - before < writes {
        load.wait_for_more_writes(200).await;
    }
}

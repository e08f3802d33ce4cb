//! Tests of a member that was stopped until the others had purged their logs, and catches up
//! while clients write.

use std::time::{Duration, Instant};

use super::broken_streams::write_large_values;
use super::installations::{INSTALLED, PausedInstallation};
use testkit::process::{Cluster, Link, Load, Network, STEP_TIMEOUT};

/// The snapshot interval of all members, in entries.
const SNAPSHOT_COUNT: &str = "5000";

/// How many writes the stopped member misses: enough for the others to purge their logs.
const MISSED_WRITES: usize = 10_000;

/// The number of 1 MiB values in the snapshot.
const VALUES: usize = 32;

/// The bandwidth limit, at which the whole snapshot would take more than two minutes.
const BYTES_PER_SECOND: u64 = 250_000;

/// One phase of catching up. Clients make at least `writes` writes, for at least `time`.
struct Step {
    writes: usize,
    time: Duration,
}

/// Clients write more than 100,000 entries meanwhile. The member must still need only one
/// snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_catches_up_however_long_its_snapshot_takes() {
    let transfer = Step { writes: 10_000, time: Duration::ZERO };
    let installation = Step { writes: 100_000, time: Duration::ZERO };
    catch_up(transfer, installation).await;
}

/// The same with 350,000 writes, which take over a minute at 5,000 writes per second. The test
/// prints the rate.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 3 minutes; run by `make test-long`"]
async fn a_member_catches_up_under_five_thousand_writes_a_second() {
    let transfer = Step { writes: 50_000, time: Duration::from_secs(10) };
    let installation = Step { writes: 300_000, time: Duration::from_secs(60) };
    catch_up(transfer, installation).await;
}

async fn catch_up(transfer: Step, installation: Step) {
    let mut cluster = Cluster::start(3, &["--snapshot-count", SNAPSHOT_COUNT]).await;
    let network = Network::between(&mut cluster).await;
    let leader = cluster.wait_leader().await;
    let stopped = cluster.others(leader)[0];
    cluster.kill_node(stopped);
    write_large_values(&cluster, leader, VALUES).await;
    let others = cluster.others(stopped);
    let endpoints: Vec<String> =
        others.iter().map(|node| cluster.endpoints().swap_remove(*node)).collect();

    let load = Load::start("missed", &endpoints, 64);
    load.wait_for_writes(MISSED_WRITES).await;
    for other in others {
        let slow = Link { bytes_per_second: Some(BYTES_PER_SECOND), ..Link::default() };
        network.set(other, stopped, slow);
    }
    let pause = PausedInstallation::of(&mut cluster, stopped);
    cluster.process(stopped).start().expect("start node");
    write_during("transfer", &load, &transfer).await;
    network.heal();
    pause.wait_until_begun(&mut cluster).await;
    write_during("installation", &load, &installation).await;
    pause.release();

    // A node is ready once it serves a linearizable read, which means that it has caught up.
    cluster.ready_node(stopped, STEP_TIMEOUT).await.expect("node catches up under load");
    assert_eq!(load.failed(), 0, "writes failed while the node caught up");
    assert_eq!(cluster.metric(stopped, INSTALLED).await, 1.0, "number of installed snapshots");
    let record = load.stop().await;
    cluster.verify(&record).await;
}

async fn write_during(what: &str, load: &Load, step: &Step) {
    let (began, before) = (Instant::now(), load.acknowledged());
    while load.acknowledged() < before + step.writes || began.elapsed() < step.time {
        load.wait_for_more_writes(1_000).await;
    }
    let (took, written) = (began.elapsed(), load.acknowledged() - before);
    let rate = written as f64 / took.as_secs_f64();
    println!("{written} writes in {took:?} of the {what}, {rate:.0} a second");
}

//! Restarts the members of a cluster one at a time under load, as docs/upgrades.md describes.

use std::env;
use std::path::{Path, PathBuf};

use balsa_testkit::binaries::{self, build_with_script};
use balsa_testkit::process::cli::Running;
use balsa_testkit::process::joining::use_join;
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Cluster, Load, NO_ELECTIONS, STEP_TIMEOUT};
use balsa_testkit::wait::until_blocking;

use crate::clusters;

const CLIENTS: usize = 6;
const FREQUENT_SNAPSHOTS: &str = "--snapshot-count=100";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; run by `make test-long`"]
async fn a_rolling_restart_fails_writes_only_when_the_leader_changes() {
    let mut cluster = clusters::start_stable(3, &[FREQUENT_SNAPSHOTS]).await;
    let load = start_load(&cluster).await;
    roll(&mut cluster, &load, &binaries::balsa(), Downtime::Long).await;
    cluster.verify(&load.stop().await).await;
}

/// The long downtimes make each release install a snapshot that the other one has written. The short
/// ones make it continue from the other one's state and log.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 20 seconds, after building the latest release; run by `make test-long`"]
async fn a_cluster_is_upgraded_from_the_latest_release_and_rolled_back() {
    let released = released_server();
    let current = binaries::balsa();
    let mut cluster = clusters::unstarted(3, &[FREQUENT_SNAPSHOTS, NO_ELECTIONS]);
    for node in 0..cluster.size() {
        cluster.process(node).spec_mut().program = released.clone();
    }
    cluster.start_all_stable().await;
    let load = start_load(&cluster).await;

    // This keeps the rollback possible.
    let format = cluster.metric(0, "balsa_member_format_version").await;
    for node in 0..cluster.size() {
        cluster.add_flags(node, &format!("--max-format-version={format}"));
    }

    for downtime in [Downtime::Short, Downtime::Long] {
        roll(&mut cluster, &load, &current, downtime).await;
        roll(&mut cluster, &load, &released, downtime).await;
    }
    let record = load.stop().await;
    cluster.verify(&record).await;

    // Each release also recovers from a crash of the other one, on all members at once.
    for program in [&current, &released] {
        cluster.kill().expect("kill all nodes");
        for node in 0..cluster.size() {
            cluster.process(node).spec_mut().program = program.clone();
            cluster.add_flags(node, "--election-timeout=1000");
        }
        cluster.start_all().await;
        cluster.verify(&record).await;
    }
    println!("{} acknowledged writes are on every member", record.acknowledged());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds the latest release; run by `make test-long`"]
async fn a_node_of_the_latest_release_joins_a_protected_cluster_once_root_has_added_it() {
    let mut cluster = clusters::unstarted(4, &["--root-password=secret"]);
    use_join(&mut cluster, 3);
    cluster.process(3).spec_mut().program = released_server();
    cluster.spawn().expect("start the nodes");
    cluster.wait_for_log(3, &["no valid credential", "member add"]).await;

    let endpoints = cluster.endpoints();
    let add =
        format!("--user root:secret member add n4 --learner --peer-urls={}", cluster.peer_url(3));
    until_blocking("the new member", || {
        Running::start(&binaries::kvctl(), &endpoints[0], &add).wait().success()
    });
    until_blocking("the promotion", || {
        Running::start(&binaries::kvctl(), &endpoints[3], "--user root:secret put a b")
            .wait()
            .success()
    });
}

/// The server of the latest release: the program in `RELEASED_BALSA`, or else one that is built from
/// the repository's history.
fn released_server() -> PathBuf {
    env::var_os("RELEASED_BALSA").map_or_else(|| build_with_script("released"), PathBuf::from)
}

async fn start_load(cluster: &Cluster) -> Load {
    let load =
        Load::start_with_timeout("rolling", &cluster.endpoints(), CLIENTS, STEP_TIMEOUT).paced();
    load.wait_for_writes(100).await;
    load
}

/// How long a member is down during its restart.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Downtime {
    Short,
    /// So long that the member needs a snapshot.
    Long,
}

/// Restarts each member as `program`, the leader last. Its clients use the others meanwhile.
async fn roll(cluster: &mut Cluster, load: &Load, program: &Path, downtime: Downtime) {
    let failed_before = load.failed();
    let leader = cluster.wait_leader().await;
    for node in cluster.others(leader).into_iter().chain([leader]) {
        let mut others = cluster.endpoints();
        others.remove(node);
        load.move_to(&others).await;
        let ended = cluster.process(node).stop(STEP_TIMEOUT).expect("stop node");
        assert!(ended.success(), "{ended}");
        load.wait_for_more_writes(20).await;
        if downtime == Downtime::Long {
            cluster.write_past_snapshots(&cluster.running()).await;
        }

        cluster.process(node).spec_mut().program = program.to_owned();
        cluster.start_node(node).await;
        if downtime == Downtime::Long {
            assert!(cluster.metric(node, INSTALLED).await > 0.0, "the node needed no snapshot");
        }
        load.move_to(&cluster.endpoints()).await;
        load.wait_for_more_writes(100).await;

        // Each client has one write in flight when the leader changes.
        let may_fail = if node == leader { CLIENTS } else { 0 };
        assert!(load.failed() <= failed_before + may_fail, "{:?}", load.failures());
        // A member that took the other release's files for damage would repair itself unnoticed.
        let repaired_at = cluster.metric(node, "balsa_last_repair_timestamp_seconds").await;
        let log = cluster.log(node);
        assert!(repaired_at == 0.0 && !log.contains("is damaged"), "{log}");
    }
}

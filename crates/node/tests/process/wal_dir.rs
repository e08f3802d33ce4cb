//! Tests of a log in a separate directory (`--wal-dir`).

use std::fs;

use balsa_testkit::process::{Cluster, STEP_TIMEOUT, cli};

#[tokio::test(flavor = "multi_thread")]
async fn the_log_moves_to_the_wal_directory_and_neither_starts_without_the_other() {
    let mut cluster = Cluster::start(1, &[]).await;
    let root = cluster.directory().to_owned();
    let rename = |from, to| fs::rename(root.join(from), root.join(to)).expect("rename");
    let endpoint = cluster.endpoints().swap_remove(0);
    cli::run(&endpoint, "put a before");
    cluster.kill_node(0);

    cluster.add_flags(0, "--wal-dir=@/wal");
    cluster.start_all().await;
    cli::run(&endpoint, "put b after");
    cluster.kill_node(0);

    for (disk, why) in [("wal", "mount its disk"), ("n1", "does not belong to this data")] {
        rename(disk, "unmounted");
        fs::create_dir(root.join(disk)).expect("create a mount point");
        assert_refuses(&mut cluster, why);
        // This fails if the start has written into the mount point.
        rename("unmounted", disk);
    }

    cluster.add_flags(0, "--wal-dir=@/other");
    assert_refuses(&mut cluster, "and not in --wal-dir");
    rename("wal", "other");
    cluster.start_all().await;
    assert_eq!(cli::run(&endpoint, "get a c --print-value-only").trim(), "before\nafter");
}

fn assert_refuses(cluster: &mut Cluster, why: &str) {
    cluster.process(0).start().expect("start the process");
    assert!(!cluster.process(0).wait(STEP_TIMEOUT).expect("the process exits").success());
    assert!(cluster.log(0).contains(why), "{}", cluster.log_ends());
}

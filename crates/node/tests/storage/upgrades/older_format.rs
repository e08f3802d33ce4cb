//! Data from before the first release: its directories are rejected, and its backups are restored.
//!
//! Commit bac8cbee has written the samples in `older`: the directories of three members, and a
//! snapshot and an archive of their cluster. RocksDB's logs are left out, and the ballast is cut
//! short.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use balsa_node::Node;
use balsa_node::replica::space::DiskReserve;
use balsa_raft::{Replicated, ReplicatedNode};
use balsa_testkit::binaries;
use balsa_testkit::process::joining::use_join;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, cli};

use super::{output_of, unpack};
use crate::clusters;

/// The SHA-256 of what `get "" --prefix` prints, once etcd has restored the snapshot.
const KEYS_SHA256: &str = "96502cb099c00514cecf9ac81e376636dd1d335988598cc1310f18f174d7d355";

/// With this reserve the disk counts as full, so that a start deletes the ballast.
const HUGE_RESERVE: u64 = 1 << 60;

#[tokio::test(flavor = "multi_thread")]
async fn the_server_names_the_format_and_changes_nothing() {
    let mut cluster = older_cluster();
    let before = contents(cluster.directory());
    assert_all_refuse(&mut cluster);

    use_join(&mut cluster, 3);
    assert_all_refuse(&mut cluster);

    // Each of these makes a start write before it opens the log.
    cluster.add_flags(0, "--wal-dir=@/wal");
    cluster.add_flags(1, &format!("--disk-reserve-bytes={HUGE_RESERVE}"));
    cluster.add_flags(2, "--auto-tls --peer-auto-tls");
    assert_all_refuse(&mut cluster);

    unpack("older/backups.tar.xz", &cluster);
    for command in ["inspect", "export exported.db", "restore snapshot.db"] {
        let mut balsa = Command::new(binaries::balsa());
        balsa.args(command.split(' ')).arg("--data-dir=n0").current_dir(cluster.directory());
        let output = balsa.output().expect("run balsa");
        assert!(!output.status.success(), "{command}");
        assert_names_migration(&String::from_utf8_lossy(&output.stderr));
    }
    assert!(contents(cluster.directory()) == before, "a directory has changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_libraries_name_the_format_and_change_nothing() {
    #[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Total(u64);

    impl Replicated for Total {
        type Command = u64;
        type Reply = ();

        fn apply(&mut self, amount: u64) {
            self.0 += amount;
        }
    }

    let cluster = older_cluster();
    let before = contents(cluster.directory());
    let data_dir = cluster.directory().join("n0");
    let reserve = DiskReserve::Bytes(HUGE_RESERVE);

    for peers in [vec![], vec![cluster.peer_url(1)]] {
        let store = || {
            let store = Node::builder().data_dir(&data_dir).address(cluster.peer_url(0));
            let store = store.join(&peers).cluster(|cluster| cluster.replace_if_damaged = true);
            store.storage(|storage| storage.disk_reserve = reserve)
        };
        assert_names_migration(&store().start().await.expect_err("no start").to_string());
        let replaced = store().replace_member(Some("it does not start".to_owned())).await;
        assert_names_migration(&replaced.expect_err("no replacement").to_string());

        let machine = ReplicatedNode::<Total>::builder().data_dir(&data_dir);
        let machine = machine.address(cluster.peer_url(0)).join(&peers);
        let started = machine.storage(|storage| storage.disk_reserve = reserve).start().await;
        let error = started.expect_err("no start");
        assert!(!error.may_need_replacement());
        assert_names_migration(&error.to_string());
    }
    assert!(contents(cluster.directory()) == before, "a directory has changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_snapshot_and_the_archive_are_restored() {
    for backup in ["snapshot.db", "restored.db"] {
        let mut cluster = clusters::unstarted(1, &[]);
        unpack("older/backups.tar.xz", &cluster);
        let mut kvctl = Command::new(binaries::kvctl());
        kvctl.args(["backup", "restore", "archive", "restored.db"]);
        output_of(kvctl.current_dir(cluster.directory()));
        cluster.add_flags(0, &format!("--restore-from=@/{backup}"));
        cluster.spawn().expect("start node");
        cluster.wait_for_log(0, &["ready to serve client requests"]).await;

        let endpoint = &cluster.endpoints()[0];
        let as_root = |line| cli::run(endpoint, &format!("--user root:secret {line}"));
        assert_eq!(sha256(as_root("get app/ --from-key").as_bytes()), KEYS_SHA256, "{backup}");
        assert_eq!(as_root("lease list"), "found 1 leases\n6cbbf8dee432b454\n");
        assert_eq!(as_root("user list"), "app\nroot\n");
        assert!(as_root("role get app").contains("(prefix app/)"));
        assert!(as_root("auth status").contains("Status: true"));
    }
}

/// Three stopped nodes, with the directories `n0` to `n2`.
fn older_cluster() -> Cluster {
    let mut cluster = clusters::unstarted(3, &[]);
    unpack("older/data.tar.xz", &cluster);
    for node in 0..3 {
        cluster.add_flags(node, &format!("--data-dir=@/n{node}"));
    }
    cluster
}

fn assert_all_refuse(cluster: &mut Cluster) {
    for node in 0..3 {
        fs::write(&cluster.process(node).spec().log, "").expect("empty the log");
        cluster.process(node).start().expect("start node");
        let status = cluster.process(node).wait(STEP_TIMEOUT).expect("the node exits");
        assert!(!status.success());
        assert_names_migration(&cluster.log(node));
    }
}

#[track_caller]
fn assert_names_migration(message: &str) {
    for wanted in ["older format", "take a backup", "restore that backup"] {
        assert!(message.contains(wanted), "{message}");
    }
    for unwanted in ["corrupt", "damaged", "replace"] {
        assert!(!message.contains(unwanted), "{message}");
    }
}

/// Everything in the three data directories, with the contents of the files.
fn contents(root: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    let mut paths = Vec::from(["n0", "n1", "n2"].map(|name| root.join(name)));
    while let Some(path) = paths.pop() {
        if path.is_symlink() || path.is_file() {
            found.insert(path.clone(), Some(fs::read(&path).expect("read a file")));
        } else {
            let entries = fs::read_dir(&path).expect("list a directory");
            paths.extend(entries.map(|entry| entry.expect("list a directory").path()));
            found.insert(path, None);
        }
    }
    found
}

fn sha256(bytes: &[u8]) -> String {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

//! Tests that start Balsa on etcd's data directories, and etcd on Balsa's.

use std::path::{Path, PathBuf};

use balsa_node::replica::Settings;
use balsa_node::replica::directory::Restore;
use balsa_testkit::binaries::balsa;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};

use crate::programs::{QUICK, RARE_ELECTIONS, etcd, stop, succeed, use_dirs};

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_is_adopted_once_and_its_files_are_kept() {
    let flags = [QUICK[0], QUICK[1], "--backend-batch-interval=1h"];
    let mut cluster = Cluster::start_on(&etcd(), 1, &flags).await;
    let directory = cluster.directory().to_owned();
    let id = cluster.id(0).await;
    let second = "timeout 60 balsa --data-dir n1 2>&1 || true";
    assert!(succeed(&directory, second).contains("stop etcd first"));
    client(&cluster, 0, "put a only-in-the-wal");
    cluster.kill_node(0);
    assert_rejected(&mut cluster, 0, "entries of etcd's log");
    start(&mut cluster, &etcd()).await;
    stop(&mut cluster);
    let checksums = |snap| succeed(&directory, &format!("cd n1/member/{snap}; cksum * ../wal/*"));
    let original = checksums("snap");

    start(&mut cluster, &balsa()).await;
    assert_eq!((cluster.id(0).await, get(&cluster, 0, "a")), (id, "only-in-the-wal".to_owned()));
    let unfinished = Settings::new(directory.join("unfinished"));
    let conversion = Restore::convert(&unfinished).expect("begin a conversion");
    conversion.write_snapshot(|snapshots, _| snapshots.create().map(drop)).expect("record it");
    // What a crash leaves before the rename, before the guard, and before the last step. The damage
    // shows that the adoption starts over.
    for undo in ["rm snap; mv snap.adopted snap", "rm snap", ""] {
        cluster.kill_node(0);
        let damage = "find snapshots -type f | xargs truncate -s 1";
        succeed(&directory, "cp unfinished/member/record n1/member");
        succeed(&directory, &format!("cd n1/member; {damage}; {undo}"));
        cluster.start_all().await;
    }
    client(&cluster, 0, "put b balsa");
    cluster.kill_node(0);
    assert_etcd_refuses(&mut cluster);
    start(&mut cluster, &balsa()).await;
    assert_eq!([get(&cluster, 0, "a"), get(&cluster, 0, "b")], ["only-in-the-wal", "balsa"]);
    stop(&mut cluster);
    assert_eq!(checksums("snap.adopted"), original);

    succeed(&directory, "mv n1/member/log log");
    assert_rejected(&mut cluster, 0, "was adopted before");
    succeed(&directory, "mv log n1/member/log");

    // The operator undoes the adoption, and etcd takes a write that Balsa lacks.
    succeed(&directory, "cd n1/member; rm snap; mv snap.adopted snap");
    start(&mut cluster, &etcd()).await;
    assert_eq!([get(&cluster, 0, "a"), get(&cluster, 0, "b")], ["only-in-the-wal", ""]);
    client(&cluster, 0, "put b etcd");
    stop(&mut cluster);
    assert_rejected(&mut cluster, 0, "each may have writes that the other lacks");
    succeed(&directory, "mkdir -p other1/member; mv n1/member/snap n1/member/wal other1/member");
    cluster.start_all().await;
    assert_eq!(get(&cluster, 0, "b"), "balsa");
    stop(&mut cluster);
    use_dirs(&mut cluster, &balsa(), "other");
    cluster.start_all().await;
    assert_eq!(get(&cluster, 0, "b"), "etcd");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_data_dir_etcds_default_directory_is_adopted_in_place() {
    let mut cluster = Cluster::start_on(&etcd(), 1, &QUICK).await;
    client(&cluster, 0, "put a etcd");
    stop(&mut cluster);
    succeed(cluster.directory(), "mv n1 n1.etcd");
    use_default_dir(&mut cluster);
    cluster.start_all().await;
    assert_eq!(get(&cluster, 0, "a"), "etcd");

    stop(&mut cluster);
    succeed(cluster.directory(), "rm -r n1.etcd/member");
    cluster.start_all().await;
    assert_eq!(get(&cluster, 0, "a"), "");
    assert!(!cluster.directory().join("n1.balsa").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn runbooks_replace_and_delete_the_member_directory() {
    let mut cluster = Cluster::start(1, &QUICK).await;
    let directory = cluster.directory().to_owned();
    client(&cluster, 0, "put a saved");
    client(&cluster, 0, "snapshot save db");

    let url = cluster.peer_url(0);
    let flags =
        format!("db --name n1 --initial-cluster n1={url} --initial-advertise-peer-urls {url}");
    let swap = "--data-dir new; mv new/member n1";
    for (runbook, expected) in [
        (format!("balsa restore {flags} {swap}"), "saved"),
        (format!("etcdutl snapshot restore {flags} {swap}"), "saved"),
        (format!("balsa restore {flags} --data-dir n1"), "saved"),
        (format!("etcdutl snapshot restore {flags} --data-dir n1"), "saved"),
        ("mkdir -p n1/member/snap n1/member/wal".to_owned(), ""),
        (String::new(), ""),
    ] {
        client(&cluster, 0, "put a later");
        stop(&mut cluster);
        assert_eq!(succeed(&directory, "ls -A n1"), "member\n");
        assert_etcd_refuses(&mut cluster);

        succeed(&directory, &format!("rm -r n1/member; {runbook}"));
        if runbook.starts_with("balsa") {
            assert_etcd_refuses(&mut cluster);
        }
        start(&mut cluster, &balsa()).await;
        assert_eq!(get(&cluster, 0, "a"), expected, "after {runbook:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_are_adopted_after_a_restore_and_only_then() {
    let mut cluster = Cluster::start_on(&etcd(), 3, &[RARE_ELECTIONS]).await;
    let directory = cluster.directory().to_owned();
    for (value, file) in [("old", "old.db"), ("saved", "db")] {
        client(&cluster, 0, &format!("put a {value}"));
        client(&cluster, 0, &format!("snapshot save {file}"));
    }
    let revision = cluster.revision(0).await;
    stop(&mut cluster);
    assert_rejected(&mut cluster, 1, "one of 3 members");
    assert_eq!(succeed(&directory, "ls -A n2/member"), "snap\nwal\n");

    // The third member gets another snapshot by mistake.
    for (node, file) in ["db", "db", "old.db"].into_iter().enumerate() {
        restore(&cluster, node, file);
    }
    use_dirs(&mut cluster, &balsa(), "n");
    cluster.spawn().expect("start the members");
    cluster.wait_for_log(2, &["handshake rejected", "cluster"]).await;
    cluster.kill_node(2);
    restore(&cluster, 2, "db");
    cluster.start_all().await;
    assert_eq!(cluster.revision(2).await, revision + 1000);
    client(&cluster, 0, "put b new");
    assert_eq!([get(&cluster, 2, "a"), get(&cluster, 2, "b")], ["saved", "new"]);
}

/// Runbooks for kubeadm restore without naming the member, and then start it with its usual flags.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_with_default_settings_is_adopted() {
    let mut cluster = Cluster::start(1, &[]).await;
    let directory = cluster.directory().to_owned();
    client(&cluster, 0, "put a saved");
    client(&cluster, 0, "snapshot save db");
    client(&cluster, 0, "put a later");
    stop(&mut cluster);
    succeed(&directory, "etcdutl snapshot restore db --wal-dir wal");
    succeed(&directory, "rm -r n1/member; mv default.etcd/member n1");
    assert_rejected(&mut cluster, 0, "name it with --wal-dir");
    cluster.process(0).spec_mut().args.extend(["--wal-dir".into(), directory.join("wal").into()]);
    cluster.start_all().await;
    assert_eq!(get(&cluster, 0, "a"), "saved");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_stays_on_the_disk_that_etcds_log_is_linked_to() {
    let mut cluster = Cluster::start_on(&etcd(), 1, &QUICK).await;
    let directory = cluster.directory().to_owned();
    client(&cluster, 0, "put a etcd");
    stop(&mut cluster);
    succeed(&directory, "mv n1/member/wal fast; ln -s $PWD/fast n1/member/wal");

    start(&mut cluster, &balsa()).await;
    client(&cluster, 0, "put b balsa");
    cluster.kill_node(0);
    succeed(&directory, "rm fast/*.wal; readlink n1/member/log | grep /fast/");
    cluster.start_all().await;
    assert_eq!([get(&cluster, 0, "a"), get(&cluster, 0, "b")], ["etcd", "balsa"]);

    stop(&mut cluster);
    succeed(&directory, "rm n1/member/wal");
    assert_rejected(&mut cluster, 0, "name its directory with --wal-dir");
}

/// The image and the package have Balsa's programs under etcd's names.
#[tokio::test(flavor = "multi_thread")]
async fn under_the_name_etcdutl_balsa_describes_and_restores_a_snapshot() {
    let mut cluster = Cluster::start_on(&etcd(), 1, &QUICK).await;
    let directory = cluster.directory().to_owned();
    for command in ["put a 1", "put a 2", "put b 3", "put c 4", "del b", "snapshot save db"] {
        client(&cluster, 0, command);
    }
    stop(&mut cluster);
    let run = |script: &str| succeed(&directory, script);
    run("ln -s $(command -v balsa) etcdutl; ln -s $(command -v kvctl) etcdctl");
    for format in ["", "-w json", "--write-out=table", "--write-out fields"] {
        let status = |program| run(&format!("{program} {format} snapshot status db"));
        assert_eq!(status("./etcdutl"), status("etcdutl"));
    }
    for program in ["etcdutl", "etcdctl"] {
        let expected = format!("{program} version: 3.7.0\nAPI version: 3.7\n");
        assert_eq!(run(&format!("./{program} version")), expected);
    }
    run("head -c 9000 db >short; ./etcdutl snapshot status short && exit 1; true");
    assert!(run("./etcdutl defrag --data-dir n1").contains("etcdctl defrag"));
    run("./etcdutl defrag --data-dir missing && exit 1; true");

    // Without --data-dir, the node finds the directory that the restore has created.
    run("./etcdutl --name n1 snapshot restore db; test -d n1.etcd");
    use_default_dir(&mut cluster);
    cluster.start_all().await;
    assert_eq!(get(&cluster, 0, "a"), "2");
    stop(&mut cluster);
    run("balsa restore db --name n1");
    cluster.process(0).start().expect("start the process");
    assert_eq!(cluster.process(0).wait(STEP_TIMEOUT).expect("the process exits").code(), Some(1));
    assert!(cluster.log(0).contains("both n1.balsa and n1.etcd"));
}

/// Starts this program on all members' directories.
async fn start(cluster: &mut Cluster, program: &Path) {
    use_dirs(cluster, program, "n");
    cluster.start_all().await;
}

/// Runs Balsa without `--data-dir` from now on.
fn use_default_dir(cluster: &mut Cluster) {
    let directory = cluster.directory().display();
    let script = format!("cd {directory}; exec {} \"$@\" --data-dir=", balsa().display());
    let spec = cluster.process(0).spec_mut();
    spec.program = "sh".into();
    spec.args.splice(..0, ["-c", &script, "sh"].map(Into::into));
}

/// Starts etcd on the first member's directory. It must exit, and leave the files as they are.
fn assert_etcd_refuses(cluster: &mut Cluster) {
    let list = "find n1 -type f -printf '%p %s %T@\\n' | sort";
    let before = succeed(cluster.directory(), list);
    assert_exits(cluster, 0, etcd(), "failed to create snapshot directory");
    assert_eq!(succeed(cluster.directory(), list), before);
}

fn assert_rejected(cluster: &mut Cluster, node: usize, why: &str) {
    assert_exits(cluster, node, balsa(), why);
}

fn assert_exits(cluster: &mut Cluster, node: usize, program: PathBuf, why: &str) {
    let before = cluster.log(node).len();
    let process = cluster.process(node);
    process.spec_mut().program = program;
    process.start().expect("start the process");
    assert_eq!(process.wait(STEP_TIMEOUT).expect("the process exits").code(), Some(1));
    let log = cluster.log(node).split_off(before);
    assert!(log.contains(why), "{why:?} is not in {log}");
}

/// Replaces a member's directory, as etcd's disaster recovery does.
fn restore(cluster: &Cluster, node: usize, file: &str) {
    let members = [0, 1, 2].map(|node| format!("n{}={}", node + 1, cluster.peer_url(node)));
    let name = format!("n{}", node + 1);
    let url = cluster.peer_url(node);
    let members = members.join(",");
    let script = format!(
        "rm -r {name}; etcdutl snapshot restore {file} --name {name} --data-dir {name} \
         --initial-advertise-peer-urls {url} --initial-cluster {members} \
         --bump-revision 1000 --mark-compacted"
    );
    succeed(cluster.directory(), &script);
}

fn client(cluster: &Cluster, node: usize, command: &str) -> String {
    let endpoint = &cluster.endpoints()[node];
    succeed(cluster.directory(), &format!("etcdctl --endpoints {endpoint} {command}"))
}

fn get(cluster: &Cluster, node: usize, key: &str) -> String {
    client(cluster, node, &format!("get {key} --print-value-only")).trim().to_owned()
}

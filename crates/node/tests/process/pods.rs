//! What the Helm chart asks of `balsa` and `kvctl`. `deploy/test` runs the chart itself.

use std::fs::{self, File};
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Output};

use balsa_proto::balsa::monitor::v1::BarJoinsRequest;
use balsa_proto::balsa::monitor::v1::monitor_client::MonitorClient;
use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::cli::{Running, run};
use balsa_testkit::process::{Cluster, Load, connect};
use balsa_testkit::wait::until_blocking;
use tonic::Code;

use crate::joining::{assert_exits, joining_nodes, set, start, wait_for_voters};

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_scales_down_to_one_and_up_again_with_its_old_directories() {
    let mut cluster = joining_nodes(3, 3);
    for node in 0..3 {
        set(&mut cluster, node, "--name", &format!("pod-{node}"));
        set(&mut cluster, node, "--bootstrap-member", "pod-0");
        set(&mut cluster, node, "--instance-id", "first");
    }
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    let endpoints = cluster.endpoints();
    let load = Load::start("scaled", &endpoints[..1], 2).paced();
    load.wait_for_writes(10).await;

    // As a Job does, this retries: on a busy machine, a member may respond too late.
    let scale_down = "member scale-down pod --from 3 --to 1";
    until_blocking("the scale-down", || {
        Running::start(&kvctl(), &endpoints[0], scale_down).wait().success()
    });
    assert_eq!(run(&endpoints[0], scale_down), "No surplus member is left\n");

    for node in [1, 2] {
        assert_exits(&mut cluster, node, 0, &["permanently removed"]);
        assert_exits(&mut cluster, node, 0, &["the node failed to start"]);
        set(&mut cluster, node, "--instance-id", "second");
    }
    load.wait_for_more_writes(10).await;
    run(&endpoints[0], "member scale-down pod --from 1 --to 3");
    start(&mut cluster, &[1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    assert!(cluster.directory().join("n2/member.removed-1/log").exists());
    cluster.verify(&load.stop().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_that_starts_late_cannot_overtake_a_scale_down() {
    let mut cluster = joining_nodes(2, 1);
    for node in 0..2 {
        set(&mut cluster, node, "--name", &format!("pod-{node}"));
        set(&mut cluster, node, "--bootstrap-member", "pod-0");
    }
    start(&mut cluster, &[0]);
    let endpoint = cluster.endpoints().remove(0);
    run(&endpoint, "put a b");

    // The hook runs before and after the upgrade.
    run(&endpoint, "member scale-down pod --from 2 --to 1");
    run(&endpoint, "member scale-down pod --from 1 --to 1");
    start(&mut cluster, &[1]);
    cluster.wait_for_log_lines(0, &["a scale-down is about to delete"], 2).await;
    assert_eq!(run(&endpoint, "member list").lines().count(), 1);

    run(&endpoint, "member scale-down pod --from 1 --to 2");
    wait_for_voters(&mut cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_barred_names_of_all_scale_downs_have_one_limit() {
    let mut cluster = joining_nodes(1, 1);
    start(&mut cluster, &[0]);
    let endpoint = cluster.endpoints().remove(0);
    run(&endpoint, "put a b");
    let mut monitor = MonitorClient::new(connect(&endpoint).await);
    let mut bar = async |barred: Range<u32>, admitted: Range<u32>| {
        let [barred, admitted] =
            [barred, admitted].map(|pods| pods.map(|pod| format!("pod-{pod}")).collect());
        let response = monitor.bar_joins(BarJoinsRequest { barred, admitted }).await;
        response.map_or_else(|status| status.code(), |_| Code::Ok)
    };

    assert_eq!(bar(0..600, 0..0).await, Code::Ok);
    assert_eq!(bar(0..1000, 0..0).await, Code::Ok);
    assert_eq!(bar(1000..1001, 0..0).await, Code::ResourceExhausted);
    assert_eq!(bar(1000..1001, 0..1).await, Code::Ok);
}

/// Each node has a separate `/etc/hosts`, which simulates its DNS cache.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_pod_is_ready_once_it_has_reached_all_running_members() {
    use balsa_testkit::client::http_get;
    use balsa_testkit::process::{STEP_TIMEOUT, namespaces};
    use balsa_testkit::wait::until;

    let mut cluster = joining_nodes(3, 3);
    let (ip, directory, endpoints) =
        (cluster.ip(), cluster.directory().to_owned(), cluster.endpoints());
    let hosts = |node: usize| directory.join(format!("hosts{node}"));
    // Nothing listens at the outdated address.
    let resolve = |node, outdated: Option<usize>| {
        let line =
            |pod| format!("{} pod{pod}\n", if outdated == Some(pod) { "127.0.0.254" } else { &ip });
        fs::write(hosts(node), String::from_iter((0..3).map(line))).expect("write the hosts");
    };
    let urls = Vec::from_iter(
        (0..3).map(|node| cluster.peer_url(node).replace(&ip, &format!("pod{node}"))),
    );
    for (node, url) in urls.iter().enumerate() {
        resolve(node, None);
        set(&mut cluster, node, "--join", &urls.join(","));
        set(&mut cluster, node, "--initial-advertise-peer-urls", url);
        let spec = cluster.process(node).spec_mut();
        let unshare = namespaces::unshare_mounts(r#"mount --bind "$0" /etc/hosts && exec "$@""#);
        spec.args =
            [unshare, vec![hosts(node).into(), spec.program.clone().into()], spec.args.clone()]
                .concat();
        spec.program = "unshare".into();
    }
    let is_ready =
        async |node: usize| http_get(&endpoints[node], "/readyz", STEP_TIMEOUT).await.is_ok();
    start(&mut cluster, &[0, 1, 2]);
    for node in 0..3 {
        until("a new cluster", async || is_ready(node).await).await;
    }

    // If the third pod stalls, it counts as down, and the second is ready. Then try again.
    resolve(1, Some(2));
    resolve(2, Some(1));
    cluster.kill_node(1);
    let reason = format!("no connection to member {:x} yet", cluster.id(2).await);
    let earlier = cluster.log(1).matches(&reason).count();
    until("a pod that waits", async || {
        if !cluster.process(1).is_started() {
            start(&mut cluster, &[1]);
        }
        // Only the first pod can lead both others.
        Running::start(&kvctl(), &endpoints.join(","), "--command-timeout 2s move-leader n1")
            .wait();
        if is_ready(1).await {
            cluster.kill_node(1);
            return false;
        }
        cluster.log(1).matches(&reason).count() > earlier + 3
    })
    .await;
    resolve(1, None);
    until("the restarted pod", async || is_ready(1).await).await;

    // A member that is down is not waited for.
    cluster.kill_node(1);
    cluster.kill_node(2);
    start(&mut cluster, &[1]);
    until("a pod beside one that is down", async || is_ready(1).await).await;
}

#[test]
fn scaling_down_needs_a_cluster_only_if_pods_are_deleted() {
    for flag in ["--command-timeout=10ms", "--cacert=/missing"] {
        for (from, succeeds) in [("", true), ("1", true), ("3", true), ("5", false)] {
            let words = ["member", "scale-down", "pod", "--to=3", flag];
            let variables = [("KVCTL_SCALE_FROM", from.to_owned())];
            let mut hook = Running::start_with_env(&kvctl(), "127.0.0.1:1", &words, &variables);
            assert_eq!(hook.wait().success(), succeeds, "from {from}: {}", hook.errors());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_root_password_protects_a_new_store_and_overrides_no_later_change() {
    let mut cluster = Cluster::unstarted(1, &[], &[("ETCD_ROOT_PASSWORD", "first".into())]);
    let endpoint = cluster.endpoints().remove(0);
    let mut anonymous = Running::start(&kvctl(), &endpoint, "put a b");
    start(&mut cluster, &[0]);
    assert!(!anonymous.wait().success());
    assert!(anonymous.errors().contains("user name is empty"), "{}", anonymous.errors());

    // A running command follows a rotation.
    let file = cluster.directory().join("password");
    fs::write(&file, "first\n").expect("write the password");
    let archive = cluster.directory().join("archive").display().to_string();
    let login = format!("--user root --password-file {}", file.display());
    let record = format!("{login} backup record {archive} --poll-interval 1s");
    let _recorder = Running::start(&kvctl(), &endpoint, &record);
    let wait_for_revision = |revision: u32| {
        until_blocking("the recorder", || {
            Running::start(&kvctl(), &endpoint, &format!("backup verify {archive}"))
                .try_wait_for(&format!("can be restored is {revision}"))
        })
    };
    wait_for_revision(1);
    let mut change = Running::start(
        &kvctl(),
        &endpoint,
        &format!("{login} user passwd root --interactive=false"),
    );
    change.write("second");
    change.finish();
    fs::write(&file, "second").expect("write the password");

    cluster.kill_node(0);
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["has another password than the configured one"]).await;
    run(&endpoint, "--user root:second put a b");
    wait_for_revision(2);

    run(&endpoint, "--user root:second auth disable");
    cluster.kill_node(0);
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["every client has full access"]).await;
    run(&endpoint, "put a c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_waits_for_a_snapshot_that_arrives_through_pipes() {
    let source = Cluster::start(1, &[]).await;
    let endpoint = source.endpoints().remove(0);
    run(&endpoint, "put colour green");
    // The prompt for the password must not end up in the snapshot.
    let save = format!("--endpoints {endpoint} --command-timeout 1h --user root snapshot save -");
    let snapshot = pipe(source.directory(), &save, b"password\n").stdout;

    let mut cluster = joining_nodes(1, 1);
    let upload = cluster.directory().join("upload.db");
    let flags =
        format!("--restore-from={} --wait-for-backup --root-password=new", upload.display());
    cluster.add_flags(0, &flags);
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["does not exist yet"]).await;

    for length in [0, snapshot.len() - 512, snapshot.len()] {
        assert!(!upload.exists());
        let received = pipe(cluster.directory(), "snapshot receive upload.db", &snapshot[..length]);
        assert_eq!(received.status.success(), length == snapshot.len(), "{received:?}");
    }
    let endpoint = cluster.endpoints().remove(0);
    assert_eq!(run(&endpoint, "--user root:new get colour"), "colour\ngreen\n");
    assert!(!Running::start(&kvctl(), &endpoint, "get colour").wait().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_is_used_or_refused() {
    let source = Cluster::start(1, &[]).await;
    let endpoint = source.endpoints().remove(0);
    run(&endpoint, "put colour green");
    let save = format!("--endpoints {endpoint} --command-timeout 1h snapshot save -");
    let snapshot = pipe(source.directory(), &save, b"").stdout;

    let mut cluster = joining_nodes(2, 2);
    let directory = cluster.directory().to_owned();
    for node in 0..2 {
        cluster.add_flags(node, &format!("--restore-from=@/upload{node} --wait-for-backup"));
    }
    let upload = |node| pipe(&directory, &format!("snapshot receive upload{node}"), &snapshot);
    let assert_refused = |node, why: &str| {
        let marker = directory.join(format!("upload{node}.refused"));
        until_blocking(why, || fs::read_to_string(&marker).is_ok_and(|text| text.contains(why)));
        let output = upload(node);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(why));
    };
    start(&mut cluster, &[0, 1]);
    assert_refused(1, "only n1 restores a snapshot");

    cluster.wait_for_log(0, &["does not exist yet"]).await;
    assert!(upload(0).status.success());
    assert_eq!(run(&cluster.endpoints()[1], "get colour"), "colour\ngreen\n");
    (0..2).for_each(|node| assert_refused(node, "has data already"));
}

/// Runs `kvctl` in a directory, with binary input and output.
fn pipe(directory: &Path, line: &str, input: &[u8]) -> Output {
    let path = directory.join("input");
    fs::write(&path, input).expect("write the input");
    let input = File::open(path).expect("open the input");
    let mut command = Command::new(kvctl());
    command.env_clear().args(line.split(' ')).current_dir(directory).stdin(input);
    command.output().expect("run kvctl")
}

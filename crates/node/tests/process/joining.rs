//! Clusters that manage their own members, with `--join`, `--relocate` and `--leader-priority`. No
//! test here sends a `member` command.

use std::fs;
use std::process::Command;

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::client::http_get;
use balsa_testkit::process::joining::use_join;
pub(crate) use balsa_testkit::process::joining::{set, unset, wait_for_voters};
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, FAST_ELECTIONS, Load, STEP_TIMEOUT};
use tokio::net::TcpListener;

/// Sets up nodes with empty directories. The first `seeds` of them are given to `--join`, and the
/// first one bootstraps the cluster.
pub(crate) fn joining_nodes(nodes: usize, seeds: usize) -> Cluster {
    // Without a reserve, there is no ballast for `copy_directory` to copy.
    let mut cluster = Cluster::unstarted(nodes, &[FAST_ELECTIONS, "--disk-reserve-bytes=0"], &[]);
    use_join(&mut cluster, seeds);
    cluster
}

/// Starts the first three nodes, and waits until they are voters.
pub(crate) async fn three_voters(nodes: usize) -> Cluster {
    let mut cluster = joining_nodes(nodes, 3);
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    cluster
}

pub(crate) fn start(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.process(*node).start().expect("start the process"));
}

pub(crate) fn wipe(cluster: &mut Cluster, node: usize) {
    cluster.kill_node(node);
    fs::remove_dir_all(cluster.directory().join(format!("n{}", node + 1))).expect("wipe");
}

pub(crate) fn copy_directory(cluster: &Cluster, from: &str, to: &str) {
    let copied =
        Command::new("cp").args(["-a", from, to]).current_dir(cluster.directory()).status();
    assert!(copied.expect("run cp").success());
}

/// The exit code after which a supervisor must not restart a node.
pub(crate) const NEEDS_OPERATOR: i32 = 78;

/// Starts a node unless it is running, and checks that it exits with this code and logs all `words`.
#[track_caller]
pub(crate) fn assert_exits(cluster: &mut Cluster, node: usize, code: i32, words: &[&str]) {
    if !cluster.process(node).is_started() {
        fs::write(&cluster.process(node).spec().log, "").expect("empty the log");
        start(cluster, &[node]);
    }
    let status = cluster.process(node).wait(STEP_TIMEOUT).expect("the node exits");
    let log = cluster.log(node);
    assert_eq!(status.code(), Some(code), "{log}");
    assert!(words.iter().all(|word| log.contains(word)), "{words:?} are not all in {log}");
}

/// Gives a stopped node the peer address of the slot `to`, and returns its URL.
fn move_node(cluster: &mut Cluster, node: usize, to: usize) -> String {
    let url = cluster.peer_url(to);
    set(cluster, node, "--listen-peer-urls", &url);
    set(cluster, node, "--initial-advertise-peer-urls", &url);
    url
}

async fn finish(cluster: &mut Cluster, load: Load) {
    load.wait_for_more_writes(10).await;
    let record = load.stop().await;
    cluster.verify(&record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_follower_and_a_wiped_leader_replace_themselves() {
    let mut cluster = three_voters(3).await;
    let load = Load::start("wiped", &cluster.endpoints(), 2).paced();
    let cluster_id = cluster.cluster_id(0).await;
    for is_leader in [false, true] {
        load.wait_for_more_writes(10).await;
        let leader = cluster.wait_leader().await;
        let node = if is_leader { leader } else { cluster.others(leader)[0] };
        let old_id = cluster.id(node).await;
        wipe(&mut cluster, node);
        start(&mut cluster, &[node]);
        let members = wait_for_voters(&mut cluster, 3).await;
        assert!(members.iter().all(|member| member.id != old_id), "the old id is still in use");
        assert_eq!(cluster.cluster_id(node).await, cluster_id);
    }
    finish(&mut cluster, load).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_bootstrap_member_waits_while_the_others_are_down() {
    let mut cluster = three_voters(3).await;
    let load = Load::start("alone", &cluster.endpoints(), 2).paced();
    load.wait_for_writes(10).await;
    cluster.kill().expect("kill all nodes");
    wipe(&mut cluster, 0);
    fs::remove_file(cluster.directory().join("n1.log")).expect("remove the old log");
    let metrics_url = cluster.peer_url(3);
    set(&mut cluster, 0, "--listen-metrics-urls", &metrics_url);
    let probe = |path| http_get(metrics_url.trim_start_matches("http://"), path, STEP_TIMEOUT);
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["has no data yet", "connection refused"]).await;
    probe("/livez").await.expect("a kubelet lets the node wait");
    probe("/health?exclude=NOSPACE&serializable=true").await.expect("so does an older one");
    assert!(probe("/readyz").await.is_err_and(|error| error.to_string().contains("503")));

    let stopped = cluster.process(0).stop(STEP_TIMEOUT).expect("SIGTERM ends the wait");
    assert!(stopped.success(), "{stopped}");
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    probe("/metrics").await.expect("the server has taken the port over");
    finish(&mut cluster, load).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_moves_to_a_new_address_and_then_all() {
    let mut cluster = three_voters(3).await;
    let load = Load::start("moved", &cluster.endpoints(), 2).paced();
    load.wait_for_writes(10).await;
    let ids = [cluster.id(0).await, cluster.id(1).await, cluster.id(2).await];
    let has_urls = async |cluster: &mut Cluster, urls: &[String]| {
        let recorded = async |cluster: &Cluster| {
            let members = cluster.connection(0).members(CALL_TIMEOUT).await?;
            let is_at = |(id, url): (&u64, &String)| {
                members.iter().any(|member| member.id == *id && member.peer_ur_ls == [url.as_str()])
            };
            Ok(ids.iter().zip(urls).all(is_at).then_some(()))
        };
        cluster.until("the new addresses", STEP_TIMEOUT, recorded).await.expect("members move");
    };
    cluster.kill_node(0);
    let url = move_node(&mut cluster, 0, 3);
    start(&mut cluster, &[0]);
    has_urls(&mut cluster, &[url]).await;
    load.wait_for_more_writes(10).await;

    cluster.kill().expect("kill all nodes");
    let urls = [0, 1, 2].map(|node| move_node(&mut cluster, node, 4 + node));
    start(&mut cluster, &[1]);
    cluster.wait_for_log(1, &["if most members have new addresses, see --relocate"]).await;
    cluster.kill_node(1);
    let [n1, n2, n3] = &urls;
    for node in 0..3 {
        set(&mut cluster, node, "--relocate", &format!("n1={n1},n2={n2},n3={n3}"));
    }
    cluster.start_all().await;
    has_urls(&mut cluster, &urls).await;
    load.wait_for_more_writes(10).await;

    // The flag is needed only once.
    cluster.kill().expect("kill all nodes");
    (0..3).for_each(|node| unset(&mut cluster, node, "--relocate"));
    cluster.start_all().await;
    finish(&mut cluster, load).await;
}

/// A sole voter would elect itself, and acknowledge writes that the cluster never gets.
#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_would_serve_alone_is_rejected() {
    let mut cluster = joining_nodes(4, 1);
    // A sole member can move without a quorum of others.
    cluster.start_node(0).await;
    cluster.kill_node(0);
    copy_directory(&cluster, "n1", "n4");
    let first = move_node(&mut cluster, 0, 4);
    (0..3).for_each(|node| set(&mut cluster, node, "--join", &first));
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;

    set(&mut cluster, 3, "--join", &first);
    set(&mut cluster, 3, "--name", "n1");
    assert_exits(&mut cluster, 3, NEEDS_OPERATOR, &["was rolled back"]);

    wipe(&mut cluster, 3);
    ["--join", "--bootstrap-member"].iter().for_each(|flag| unset(&mut cluster, 3, flag));
    set(&mut cluster, 3, "--name", "n4");
    let own = format!("n4={}", cluster.peer_url(3));
    set(&mut cluster, 3, "--relocate", &own);
    assert_exits(&mut cluster, 3, 1, &["--relocate needs a member's data"]);

    unset(&mut cluster, 3, "--relocate");
    cluster.start_node(3).await;
    cluster.kill_node(3);
    set(&mut cluster, 3, "--join", &first);
    assert_exits(&mut cluster, 3, NEEDS_OPERATOR, &["--join leads to another cluster"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leadership_moves_to_the_highest_priority() {
    let mut cluster = Cluster::unstarted(3, &[FAST_ELECTIONS], &[]);
    set(&mut cluster, 2, "--leader-priority", "1");
    start(&mut cluster, &[0, 1]);
    cluster.wait_leader().await;

    start(&mut cluster, &[2]);
    let is_leader = async |cluster: &Cluster| {
        let status = cluster.status(2).await?;
        Ok(status.header.filter(|header| header.member_id == status.leader).map(drop))
    };
    cluster.until("the preferred leader", STEP_TIMEOUT, is_leader).await.expect("transfer");
}

/// etcd's way to add a member: the others do not respond at first, and then cannot send it any data.
#[tokio::test(flavor = "multi_thread")]
async fn an_added_member_waits_for_slow_peers_and_never_serves_its_empty_store() {
    let mut cluster = Cluster::start(1, &[FAST_ELECTIONS]).await;
    let load = Load::start("added", &cluster.endpoints(), 2).paced();
    load.wait_for_writes(10).await;
    let record = load.stop().await;
    // Nothing listens at the URL that the cluster has for the new member.
    let node = cluster.join(&[0]);
    let url = cluster.peer_url(1);
    let elsewhere = cluster.peer_url(2);
    cluster.connection(0).add_member(&url, true, STEP_TIMEOUT).await.expect("add a learner");
    set(&mut cluster, node, "--listen-peer-urls", &elsewhere);

    // A connection that ends without a response counts like one that times out, after 10 s.
    cluster.kill_node(0);
    let port = TcpListener::bind(cluster.peer_url(0).trim_start_matches("http://")).await;
    let port = port.expect("bind the member's port");
    let hang_up = async move { while port.accept().await.is_ok() {} };
    start(&mut cluster, &[node]);
    let retry = async {
        cluster.wait_for_log(node, &["cannot join yet"]).await;
        // The node would give up if it found the port closed.
        cluster.process(node).pause().expect("pause the node");
    };
    tokio::select! {
        () = hang_up => panic!("cannot accept a connection"),
        () = retry => {}
    }
    cluster.start_node(0).await;
    cluster.process(node).resume().expect("resume the node");
    cluster.wait_for_log(node, &["node opened"]).await;

    let key = "\0".into();
    let range_end = "\0".into();
    let all = RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() };
    let mut connection = cluster.connection(node);
    cluster.assert_withheld(node, connection.range(all.clone(), STEP_TIMEOUT)).await;

    cluster.kill_node(node);
    set(&mut cluster, node, "--listen-peer-urls", &url);
    start(&mut cluster, &[node]);
    let response = cluster.until("a response", STEP_TIMEOUT, async |cluster| {
        cluster.connection(node).range(all.clone(), CALL_TIMEOUT).await.map(Some)
    });
    assert_eq!(response.await.expect("the member serves").count as usize, record.acknowledged());
}

/// Some installers replace a cluster by restarting its members one by one, each with an empty
/// directory and a new token.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_replaced_in_place() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    wait_for_voters(&mut cluster, 3).await;
    let old = cluster.cluster_id(0).await;
    for node in 0..3 {
        cluster.wait_for_log(node, &["node opened"]).await;
        wipe(&mut cluster, node);
        set(&mut cluster, node, "--initial-cluster-token", "second");
        start(&mut cluster, &[node]);
        cluster.wait_for_log_lines(node, &["node opened"], 2).await;
    }
    cluster.wait_for_log(0, &["bootstraps a new, empty cluster"]).await;
    wait_for_voters(&mut cluster, 3).await;
    assert_ne!(cluster.cluster_id(0).await, old);
}

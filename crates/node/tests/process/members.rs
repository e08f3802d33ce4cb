//! Tests that add, remove and replace members.

use std::fs;
use std::sync::Arc;

use balsa_proto::etcdserverpb::cluster_client::ClusterClient;
use balsa_proto::etcdserverpb::{MemberUpdateRequest, RangeRequest};
use balsa_raft_core::NodeId;
use balsa_raft_net::grpc::{GrpcConfig, GrpcTransport};
use balsa_raft_net::{Peer, PeerClient};
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, FAST_ELECTIONS, Load, STEP_TIMEOUT, connect};
use balsa_testkit::wait::until;
use tonic::Status;

use super::joining::wait_for_voters;

/// Three members are replaced by three others, one after the other, while clients write. One
/// new member starts as a learner, and the leader is removed, too.
#[tokio::test(flavor = "multi_thread")]
async fn all_members_are_replaced_under_load() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let mut members = vec![0, 1, 2];
    let load = Load::start("replaced", &cluster.endpoints(), 4).paced();
    load.wait_for_writes(10).await;
    let first_term = cluster.term().await;

    grow(&mut cluster, &load, &mut members, true).await;
    grow(&mut cluster, &load, &mut members, false).await;
    let leader = cluster.wait_leader().await;
    shrink(&mut cluster, &load, &mut members, leader).await;
    grow(&mut cluster, &load, &mut members, false).await;
    for initial_member in 0..3 {
        if members.contains(&initial_member) {
            shrink(&mut cluster, &load, &mut members, initial_member).await;
        }
    }
    assert_eq!(members, [3, 4, 5], "not all initial members were replaced");
    load.wait_for_more_writes(10).await;

    let failures = load.failures();
    let record = load.stop().await;
    let changes = cluster.term().await - first_term;
    assert!(failures.is_empty(), "in {changes} changes of the leader: {failures:?}");
    let names = wait_for_voters(&mut cluster, 3).await;
    let mut names: Vec<String> = names.into_iter().map(|member| member.name).collect();
    names.sort();
    assert_eq!(names, ["n4", "n5", "n6"]);
    cluster.verify(&record).await;
}

/// A removed member must stop, even if it was down when it was removed. It must also stop after
/// every later start, and must not disturb the others.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_stops_now_and_after_each_start() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let [running, stopped] = cluster.others(leader)[..] else {
        panic!("three members have two others")
    };
    let id = cluster.id(running).await;
    let stopped_id = cluster.id(stopped).await;
    cluster.kill_node(stopped);
    remove(&cluster, running, stopped_id).await;
    remove(&cluster, leader, id).await;
    let status = cluster.process(running).wait(STEP_TIMEOUT).expect("the removed member stops");
    assert!(status.success(), "the node exited with {status}");
    assert!(cluster.process(running).log_end().contains("permanently removed from the cluster"));

    let term = cluster.term().await;
    for node in [running, stopped] {
        cluster.process(node).start().expect("restart node");
        let status = cluster.process(node).wait(STEP_TIMEOUT).expect("removed member stops again");
        assert!(status.success(), "node {node} exited with {status}");
        assert!(cluster.process(node).log_end().contains("permanently removed from the cluster"));
    }
    assert_eq!(cluster.term().await, term, "there was an election");
    let load = Load::start("left", &[cluster.endpoints().swap_remove(leader)], 2);
    load.wait_for_writes(10).await;
    let record = load.stop().await;
    assert_eq!(record.unknown(), 0, "writes failed on the last member");
}

/// A member with a deleted directory must not start under its old id. An operator removes it and
/// adds a new member with the same address.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_directory_is_replaced_by_another_member() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let load = Load::start("lost", &cluster.endpoints(), 4);
    load.wait_for_writes(10).await;
    let record = load.stop().await;
    let leader = cluster.wait_leader().await;
    let [lost, other] = cluster.others(leader)[..] else { panic!("three members have two others") };
    let id = cluster.id(lost).await;
    let directory = cluster.directory().join(format!("n{}", lost + 1));
    wait_until_recorded(&mut cluster, lost, other).await;

    cluster.kill_node(lost);
    fs::remove_dir_all(&directory).expect("wipe data directory");
    cluster.process(lost).start().expect("start process");
    let status = cluster.process(lost).wait(STEP_TIMEOUT).expect("node exits");
    assert_eq!(status.code(), Some(78));
    let log = cluster.process(lost).log_end();
    for words in ["was in the cluster before", "restore the old", "remove the member and add it"] {
        assert!(log.contains(words), "{words:?} is not in\n{log}");
    }
    assert!(!directory.join("member/log").exists(), "a log was created in the empty directory");

    let logs = [0, 1, 2].map(|node| cluster.directory().join(format!("n{}.log", node + 1)));
    let read = || logs.each_ref().map(|log| fs::read_to_string(log).expect("read node log"));
    let before = read().map(|log| log.len());
    remove(&cluster, other, id).await;
    let url = cluster.peer_url(lost);
    add(&cluster, other, &url, false).await;
    cluster.rejoin(lost, &[0, 1, 2]);
    cluster.start_node(lost).await;
    assert_ne!(cluster.id(lost).await, id, "a member id was reused");
    cluster.verify(&record).await;
    for (log, before) in read().iter().zip(before) {
        let errors: Vec<_> =
            log[before..].lines().filter(|line| line.contains(r#""level":"error""#)).collect();
        assert!(errors.is_empty(), "unexpected errors: {errors:#?}");
    }
}

/// Two of three members are lost. With `ETCD_FORCE_NEW_CLUSTER`, the third becomes a single-member
/// cluster and keeps its data. A lost member that comes back must stop, and new members can be
/// added.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_member_makes_a_new_cluster() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let load = Load::start("last", &cluster.endpoints(), 4);
    load.wait_for_writes(10).await;
    let record = load.stop().await;
    cluster.verify(&record).await;
    let last = cluster.wait_leader().await;
    let [lost, stopped] = cluster.others(last)[..] else { panic!("three members have two others") };
    let ids = (cluster.cluster_id(last).await, cluster.id(last).await);

    cluster.kill_node(last);
    let force = ("ETCD_FORCE_NEW_CLUSTER".into(), "true".into());
    cluster.process(last).spec_mut().env.push(force);
    cluster.process(last).start().expect("start process");
    let status = cluster.process(last).wait(STEP_TIMEOUT).expect("node exits");
    assert_eq!(status.code(), Some(78), "the node must fail while a quorum is running");
    assert!(cluster.log(last).contains("a majority of the members is running"));

    cluster.kill_node(lost);
    cluster.kill_node(stopped);
    cluster.start_node(last).await;
    cluster.wait_for_log(last, &["forcing a new cluster with only this member"]).await;
    assert_eq!((cluster.cluster_id(last).await, cluster.id(last).await), ids);
    cluster.verify(&record).await;

    cluster.process(stopped).start().expect("restart with the old directory");
    let status = cluster.process(stopped).wait(STEP_TIMEOUT).expect("removed member stops");
    assert!(status.success(), "the node exited with {status}");

    fs::remove_dir_all(cluster.directory().join(format!("n{}", lost + 1)))
        .expect("wipe data directory");
    let url = cluster.peer_url(lost);
    add(&cluster, last, &url, false).await;
    cluster.rejoin(lost, &[last, lost]);
    cluster.start_node(lost).await;

    // The variable is still set at the next start, when no other member runs. It must have no
    // effect.
    cluster.kill_node(lost);
    cluster.kill_node(last);
    cluster.process(last).start().expect("start process");
    cluster.start_node(lost).await;
    cluster.wait_for_log(last, &["was already forced"]).await;
    cluster.verify(&record).await;
    let members = cluster.connection(last).members(STEP_TIMEOUT).await.expect("list members");
    assert_eq!(members.len(), 2);

    // The quorum is lost again. The warning is repeated, and has the flag that helps.
    cluster.kill().expect("kill all nodes");
    fs::write(&cluster.process(last).spec().log, "").expect("empty the log");
    cluster.process(last).start().expect("start process");
    let warned = cluster.until("a second warning", STEP_TIMEOUT, async |cluster| {
        let log = cluster.log(last);
        let remedy = log.split("--force-from-epoch ").nth(2);
        Ok(remedy.and_then(|rest| Some(rest.split_once('"')?.0.to_owned())))
    });
    let epoch = warned.await.expect("the member keeps warning");
    cluster.add_flags(last, &format!("--force-from-epoch={epoch}"));
    for forces in [1, 1] {
        cluster.kill_node(last);
        cluster.start_node(last).await;
        cluster.wait_for_log(last, &["forcing a new cluster"]).await;
        assert_eq!(cluster.log(last).matches("forcing a new cluster").count(), forces);
    }
    cluster.verify(&record).await;
}

/// Before a renumbering, the URLs of all members are updated while they are at the old ones.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_forwards_changes_to_a_leader_whose_url_is_updated() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let [follower, other] = cluster.others(leader)[..] else { panic!("there are two followers") };
    let mut client = ClusterClient::new(connect(&cluster.endpoints()[follower]).await);
    for (node, unused) in [(leader, 8), (other, 9)] {
        let request = MemberUpdateRequest {
            id: cluster.id(node).await,
            peer_ur_ls: vec![cluster.peer_url(unused)],
        };
        client.member_update(request).await.expect("update the member");
        // The follower has then applied the update.
        let read = RangeRequest { key: "key".into(), ..RangeRequest::default() };
        cluster.connection(follower).range(read, STEP_TIMEOUT).await.expect("read");
    }
}

/// Waits until member `by` knows the storage id of the data directory of `node`. The leader
/// records it after the first contact.
async fn wait_until_recorded(cluster: &mut Cluster, node: usize, by: usize) {
    let header =
        cluster.status(node).await.expect("get node status").header.expect("response header");
    let addresses = vec![cluster.peer_url(by).parse().expect("parse address")];
    let id = NodeId(cluster.id(by).await);
    let peer = Peer { id, name: String::new(), addresses, storage_id: None };
    let client = PeerClient::new(Arc::new(GrpcTransport::new(GrpcConfig::default())));
    cluster
        .until("the directory is recorded", STEP_TIMEOUT, async |_| {
            let response = client.inquire(&peer, header.cluster_id, NodeId(header.member_id)).await;
            let earlier = response.map_err(|error| Status::unavailable(error.to_string()))?;
            Ok(earlier.storage_id.map(drop))
        })
        .await
        .expect("leader records the storage id");
}

/// Adds a member, waits until it is a voter and ready, and then moves clients onto it.
async fn grow(cluster: &mut Cluster, load: &Load, members: &mut Vec<usize>, is_learner: bool) {
    let node = cluster.join(members);
    let via = members[0];
    let url = cluster.peer_url(node);
    let id = add(cluster, via, &url, is_learner).await;
    if is_learner {
        cluster.process(node).start().expect("start learner");
        cluster
            .until("the learner serves only serializable reads", STEP_TIMEOUT, async |cluster| {
                let read = RangeRequest { key: "key".into(), ..RangeRequest::default() };
                let own = RangeRequest { serializable: true, ..read.clone() };
                let rejected = cluster.connection(node).range(read, STEP_TIMEOUT).await;
                let is_rejected = rejected.is_err_and(|status| {
                    status.message() == "etcdserver: rpc not supported for learner"
                });
                cluster.connection(node).range(own, CALL_TIMEOUT).await?;
                let is_learner = cluster.status(node).await?.is_learner;
                Ok((is_rejected && is_learner).then_some(()))
            })
            .await
            .expect("the learner runs");
        let mut connection = cluster.connection(via);
        cluster
            .until("the learner is promoted", STEP_TIMEOUT, async |_| {
                match connection.promote_member(id, CALL_TIMEOUT).await {
                    Err(status) if status.message().contains("in sync with leader") => Ok(None),
                    response => response.map(Some),
                }
            })
            .await
            .expect("the learner catches up");
    }
    // A promoted learner is already running; this then only waits until it serves linearizable
    // reads.
    cluster.start_node(node).await;
    members.push(node);
    load.move_to(&endpoints(cluster, members)).await;
    load.wait_for_more_writes(10).await;
}

/// Moves clients off a member, removes it, and waits until it stops.
async fn shrink(cluster: &mut Cluster, load: &Load, members: &mut Vec<usize>, node: usize) {
    let id = cluster.id(node).await;
    members.retain(|member| *member != node);
    load.move_to(&endpoints(cluster, members)).await;
    let via = members[members.len() - 1];
    remove(cluster, via, id).await;
    let status = cluster.process(node).wait(STEP_TIMEOUT).expect("the removed member stops");
    assert!(status.success(), "node {node} exited with {status}");
    load.wait_for_more_writes(10).await;
}

fn endpoints(cluster: &Cluster, members: &[usize]) -> Vec<String> {
    let all = cluster.endpoints();
    members.iter().map(|member| all[*member].clone()).collect()
}

/// Adds a member through node `via`. The cluster rejects this until its members are connected, and
/// an election can hide that it has succeeded.
async fn add(cluster: &Cluster, via: usize, url: &str, is_learner: bool) -> u64 {
    let mut connection = cluster.connection(via);
    until("a member to be added", async || {
        let members = connection.members(CALL_TIMEOUT).await?;
        match members.iter().find(|member| member.peer_ur_ls == [url]) {
            Some(member) => Ok(member.id),
            None => connection.add_member(url, is_learner, STEP_TIMEOUT).await,
        }
    })
    .await
}

/// Removes a member through node `via`, retrying like [`add`].
async fn remove(cluster: &Cluster, via: usize, id: u64) {
    let mut connection = cluster.connection(via);
    until("a member to be removed", async || {
        if connection.members(CALL_TIMEOUT).await?.iter().all(|member| member.id != id) {
            return Ok(());
        }
        connection.remove_member(id, STEP_TIMEOUT).await
    })
    .await;
}

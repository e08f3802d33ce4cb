//! Tests of three nodes in one process, connected by gRPC.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use balsa::cluster::FORMAT_VERSION;
use balsa::config::ClientLimits;
use balsa::{Consistency, Error, Node, NodeBuilder, StartError};
use kv_statemachine::{KeyRange, RangeRequest};
use raft_core::RoleName;
use tempfile::TempDir;

use super::{free_address, until};

pub struct Cluster {
    directory: TempDir,
    addresses: Vec<(String, SocketAddr)>,
    pub nodes: BTreeMap<String, Node>,
}

impl Cluster {
    pub async fn start(size: usize) -> Cluster {
        Cluster::start_with(size, |_, builder| builder).await
    }

    /// Starts the nodes; `with` customizes each one's builder.
    pub async fn start_with(
        size: usize,
        with: impl Fn(&str, NodeBuilder) -> NodeBuilder,
    ) -> Cluster {
        let addresses: Vec<_> = (1..=size).map(|n| (format!("n{n}"), free_address())).collect();
        let directory = TempDir::new().unwrap();
        let mut cluster = Cluster { directory, addresses, nodes: BTreeMap::new() };
        for name in cluster.names() {
            let node = with(&name, cluster.builder(&name)).start().await.expect("start node");
            cluster.nodes.insert(name, node);
        }
        cluster
    }

    fn names(&self) -> Vec<String> {
        self.addresses.iter().map(|(name, _)| name.clone()).collect()
    }

    fn builder(&self, name: &str) -> NodeBuilder {
        let mut builder = Node::builder()
            .name(name)
            .data_dir(self.directory.path().join(name))
            .state_in_memory()
            .heartbeat_interval(Duration::from_millis(50))
            .election_timeout(Duration::from_millis(500));
        for (initial_member, address) in &self.addresses {
            builder = builder.initial_member(initial_member, [format!("http://{address}")]);
            if initial_member == name {
                builder = builder.listen_peer(*address);
            }
        }
        builder
    }

    async fn restart(&mut self, name: &str) {
        let node = self.builder(name).start().await.expect("start node");
        self.nodes.insert(name.to_owned(), node);
    }

    pub async fn stop(&mut self, name: &str) {
        let node = self.nodes.remove(name).expect("the node runs");
        node.stop().await;
    }

    pub async fn leader(&self) -> String {
        let mut found = None;
        until("there is a leader", async || {
            let leads = |node: &Node| node.client().status().role == RoleName::Leader;
            found = self.nodes.iter().find(|(_, node)| leads(node)).map(|(name, _)| name.clone());
            found.is_some()
        })
        .await;
        found.expect("there is a leader")
    }

    /// Waits until all nodes have the same state hash.
    pub async fn assert_equal(&self) {
        until("state hashes match", async || {
            let mut hashes = Vec::new();
            for node in self.nodes.values() {
                hashes.push(node.client().state_hash().await.expect("hash state"));
            }
            hashes.windows(2).all(|pair| pair[0] == pair[1])
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_accepts_writes_and_serves_reads() {
    let cluster = Cluster::start(3).await;
    for (number, node) in cluster.nodes.values().enumerate() {
        let client = node.client();
        let key = format!("from-{number}");
        client.put(key.clone(), "v").await.expect("put");
        for reader in cluster.nodes.values() {
            let found = reader.client().get(key.clone()).await.expect("get");
            assert!(found.is_some(), "a linearizable read sees acknowledged writes");
        }
        // A serializable read on the same node also returns the write.
        let request = RangeRequest::of(KeyRange::single(key));
        let own = client.range(request, Consistency::Serializable).await.unwrap();
        assert_eq!(own.kvs.len(), 1);
    }
    cluster.assert_equal().await;
    for node in cluster.nodes.values() {
        assert_eq!(node.client().members(Consistency::Linearizable).await.unwrap().len(), 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_leader_is_replaced_and_catches_up_after_a_restart() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let other = cluster.names().into_iter().find(|name| *name != leader).unwrap();
    let client = cluster.nodes[&other].client();
    client.put("before", "v").await.unwrap();
    cluster.stop(&leader).await;
    client.put("meanwhile", "v").await.expect("put with a quorum");
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    cluster.restart(&leader).await;
    let back = cluster.nodes[&leader].client();
    assert!(back.get("meanwhile").await.unwrap().is_some());
    cluster.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_directory_is_rejected() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.nodes["n1"].client();
    client.put("a", "1").await.unwrap();
    until("all storage ids are recorded", async || {
        let membership = client.replica().status().membership;
        membership.members.values().all(|member| member.storage_id.is_some())
    })
    .await;
    cluster.assert_equal().await;
    cluster.stop("n3").await;
    std::fs::remove_dir_all(cluster.directory.path().join("n3")).unwrap();
    match cluster.builder("n3").start().await {
        Err(StartError::Replica(balsa::replica::StartError::DataDirectoryLost { .. })) => {}
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("a wiped member must not start"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_only_serializable_reads_work() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes["n1"].client().put("a", "1").await.unwrap();
    cluster.assert_equal().await;
    cluster.stop("n2").await;
    cluster.stop("n3").await;
    cluster.stop("n1").await;
    let limits = ClientLimits { timeout: Duration::from_millis(300), ..ClientLimits::default() };
    let node = cluster.builder("n1").client_limits(limits).start().await.unwrap();
    let client = node.client();
    let error = client.put("a", "2").await.unwrap_err();
    assert_eq!(error.to_string(), "request timed out");
    let error = client.get("a").await.unwrap_err();
    assert_eq!(error.to_string(), "request timed out");
    let request = RangeRequest::of(KeyRange::single("a"));
    let read = client.range(request, Consistency::Serializable).await;
    assert!(read.expect("serializable read without a leader").revision <= 2);
}

/// Roles were introduced in format version 4. One member pretends to support only version 3.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_command_is_used_once_all_members_know_it() {
    let older = |name: &str, builder: NodeBuilder| match name {
        "n3" => builder.max_format_version(3),
        _ => builder,
    };
    let mut cluster = Cluster::start_with(3, older).await;
    let client = cluster.nodes["n1"].client();
    let versions = || client.format_versions().expect("read format versions");
    until("the older member is connected", async || versions().cluster == 3).await;
    client.put("old", "command").await.expect("put in the old format");
    assert_eq!(client.add_role("first").await, Err(Error::NeedsUpgrade { format_version: 4 }));

    cluster.stop("n3").await;
    cluster.restart("n3").await;
    until("all are upgraded", async || versions().cluster == FORMAT_VERSION).await;
    assert_eq!(versions().data, 3, "an upgrade writes nothing");
    client.add_role("first").await.expect("add role after the upgrade");
    assert_eq!(versions().data, 4);

    cluster.stop("n2").await;
    until("a stopped member counts as older", async || versions().cluster < FORMAT_VERSION).await;
    let limited = cluster.builder("n2").max_format_version(3).start().await.expect("start node");
    limited.client().ready().await.expect("node becomes ready");
    let limited_versions = limited.client().format_versions().expect("read format versions");
    assert_eq!(limited_versions.cluster, 4, "4 is in use");
    limited.client().add_role("second").await.expect("add role in the format already in use");
}

//! Tests of a node whose disk is nearly full, with a simulated amount of free space.

use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Waker};

use balsa_kv_statemachine::{
    DeleteRangeRequest, KeyRange, KvError, PutRequest, RequestOp, TxnRequest,
};
use balsa_node::cluster::{Alarm, AlarmKind};
use balsa_node::config::{DataDir, DiskReserve, MemoryLimit};
use balsa_node::{Client, Consistency, Error, Node, NodeBuilder};
use balsa_raft_core::NodeId;
use balsa_raft_storage::StorageError;
use balsa_raft_storage::files::{DiskSpace, File, Files, Lock, OsFiles};
use balsa_testkit::wait::until;
use tempfile::TempDir;

use super::stalls::StallingStore;
use super::support::{Cluster, node_in};

/// The free space that a node must keep in these tests, in bytes.
const RESERVE: u64 = 64 << 10;
/// Little enough free space to activate the alarm.
const SHORT: u64 = RESERVE - 1;
/// Free space between the two thresholds: it neither activates nor deactivates the alarm.
const BETWEEN: u64 = 2 * RESERVE - 1;
/// Enough free space to deactivate the alarm.
const ENOUGH: u64 = 4 * RESERVE;

/// A simulated disk whose free space is set by the test.
pub(crate) struct SimulatedDisk(AtomicU64);

impl SimulatedDisk {
    pub(crate) fn new(free: u64) -> Arc<SimulatedDisk> {
        Arc::new(SimulatedDisk(AtomicU64::new(free)))
    }

    pub(crate) fn set(&self, free: u64) {
        self.0.store(free, Ordering::Relaxed);
    }
}

/// A real directory that reports the free space of a [`SimulatedDisk`].
struct FilesOnDisk(OsFiles, Arc<SimulatedDisk>);

/// Defines methods that call those of the real directory.
macro_rules! forward {
    ($($method:ident($($argument:ident),*) -> $output:ty;)*) => {$(
        fn $method(&self, $($argument: &str),*) -> $output {
            self.0.$method($($argument),*)
        }
    )*};
}

impl Files for FilesOnDisk {
    fn disk_space(&self, _name: &str) -> io::Result<Option<DiskSpace>> {
        let free_bytes = self.1.0.load(Ordering::Relaxed);
        Ok(Some(DiskSpace { free_bytes, total_bytes: 1 << 40 }))
    }

    forward! {
        describe(name) -> String;
        create(name) -> io::Result<Arc<dyn File>>;
        open(name) -> io::Result<Arc<dyn File>>;
        create_dir(name) -> io::Result<()>;
        directory(name) -> io::Result<Arc<dyn Files>>;
        rename(from, to) -> io::Result<()>;
        remove(name) -> io::Result<()>;
        remove_dir(name) -> io::Result<()>;
        is_same_file(one, other) -> io::Result<bool>;
        sync_dir(name) -> io::Result<()>;
        list(name) -> io::Result<Vec<String>>;
        lock(name) -> io::Result<Box<dyn Lock>>;
        real_path(name) -> Option<PathBuf>;
    }
}

fn on_disk(builder: NodeBuilder, directory: &TempDir, disk: &Arc<SimulatedDisk>) -> NodeBuilder {
    let files = FilesOnDisk(OsFiles::at(directory.path().join("data")), Arc::clone(disk));
    builder
        .data_dir(DataDir::new(files))
        .storage(|storage| storage.disk_reserve = DiskReserve::Bytes(RESERVE))
}

fn builder(directory: &TempDir, disk: &Arc<SimulatedDisk>) -> NodeBuilder {
    on_disk(node_in(directory.path()).state_in_memory(), directory, disk)
}

fn own_alarm(client: &Client) -> Alarm {
    Alarm { kind: AlarmKind::NO_SPACE, member: client.header().member }
}

async fn alarms(client: &Client) -> Vec<Alarm> {
    client.maintenance().alarms(Consistency::Linearizable).await.expect("list alarms")
}

/// Waits until puts are rejected for lack of space.
async fn until_rejected(client: &Client) {
    until("puts to be rejected", async || match client.put("probe", "").await {
        Ok(_) => false,
        Err(Error::Request(KvError::NoSpace)) => true,
        Err(error) => panic!("{error}"),
    })
    .await;
}

async fn until_accepted(client: &Client) {
    until("puts to be accepted", async || match client.put("probe", "").await {
        Ok(_) => true,
        Err(Error::Request(KvError::NoSpace)) => false,
        Err(error) => panic!("{error}"),
    })
    .await;
}

/// Waits until the node has noticed the current free space.
async fn until_noticed(client: &Client, free: u64) {
    until("the free space to be noticed", async || {
        client.maintenance().status().free_bytes == Some(free)
    })
    .await;
}

#[tokio::test]
async fn puts_are_rejected_while_the_disk_is_nearly_full() {
    let directory = TempDir::new().unwrap();
    let disk = SimulatedDisk::new(ENOUGH);
    // The node deletes this file when it needs the space for its own writes.
    let ballast = directory.path().join("data/member/ballast");
    let node = builder(&directory, &disk).start().await.unwrap();
    let client = node.client();
    client.put("a", "1").await.expect("put with enough space");
    until("the ballast to be created", async || ballast.exists()).await;
    assert_eq!(ballast.metadata().unwrap().len(), RESERVE / 2);

    disk.set(SHORT);
    until_rejected(&client).await;
    until("the alarm to be active", async || alarms(&client).await == [own_alarm(&client)]).await;
    let put = RequestOp::Put(PutRequest::new("b", "2"));
    let txn = TxnRequest { failure: vec![put], ..TxnRequest::default() };
    let rejected = client.txn(txn, Consistency::Linearizable).await;
    assert_eq!(rejected, Err(Error::Request(KvError::NoSpace)));
    let last = client.cluster().replica().status().last;
    assert!(client.put("b", "2").await.is_err());
    assert_eq!(client.cluster().replica().status().last, last, "a rejected put is not in the log");
    assert!(client.get("a").await.expect("read under an alarm").is_some());
    assert!(client.delete("a").await.expect("delete under an alarm"));
    client.compact_physical(client.revision()).await.expect("compact under an alarm");
    assert!(ballast.exists(), "there is room for the node itself");

    // Almost no space is left, so the node deletes its ballast file.
    disk.set(RESERVE / 4 - 1);
    until("the ballast to be deleted", async || !ballast.exists()).await;

    // Slightly more free space does not deactivate the alarm.
    disk.set(BETWEEN);
    until_noticed(&client, BETWEEN).await;
    until_rejected(&client).await;
    assert_eq!(alarms(&client).await, [own_alarm(&client)]);

    disk.set(ENOUGH);
    until_accepted(&client).await;
    assert_eq!(alarms(&client).await, []);
    until("the ballast to be back", async || ballast.exists()).await;

    // With the same free space, puts are still accepted: the alarm's activation threshold is below
    // its deactivation threshold.
    disk.set(BETWEEN);
    until_noticed(&client, BETWEEN).await;
    client.put("c", "3").await.expect("put above the activation threshold");
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn the_alarm_of_a_full_disk_cannot_be_cleared_and_does_not_outlast_its_cause() {
    let directory = TempDir::new().unwrap();
    let disk = SimulatedDisk::new(SHORT);
    let node = builder(&directory, &disk).start().await.unwrap();
    let client = node.client();
    assert_eq!(client.put("a", "1").await, Err(Error::Request(KvError::NoSpace)));
    assert!(!client.maintenance().clear_alarm(own_alarm(&client)).await.expect("clear alarm"));
    assert_eq!(alarms(&client).await, [own_alarm(&client)]);
    node.stop().await.expect("stop the node");
    drop(client);

    disk.set(ENOUGH);
    let node = builder(&directory, &disk).start().await.unwrap();
    node.client().put("a", "1").await.expect("put at once");
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn during_a_disk_pressure_only_a_delete_that_would_overflow_the_disk_is_rejected() {
    let directory = TempDir::new().unwrap();
    let disk = SimulatedDisk::new(1 << 30);
    let node = builder(&directory, &disk).start().await.unwrap();
    let client = node.client();
    let long_key = format!("long/{}", "k".repeat(100 << 10));
    for key in [&long_key, "short/1", "short/2"] {
        client.put(key.to_owned(), "").await.expect("put with enough space");
    }

    // That leaves some room beside the next snapshot, but not four times the long key.
    disk.set(3 * RESERVE);
    until_rejected(&client).await;
    let delete = async |prefix: &'static str| {
        let request = DeleteRangeRequest { range: KeyRange::prefix(prefix), prev_kv: false };
        client.delete_range(request).await.map(|response| response.deleted)
    };
    // The limit follows the check of the disk.
    disk.set(3 * RESERVE + 1);
    until_noticed(&client, 3 * RESERVE + 1).await;
    assert_eq!(delete("long/").await, Err(Error::Request(KvError::TooLarge)));
    assert_eq!(delete("short/").await, Ok(2));
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn an_alarm_of_an_operator_stays_until_an_operator_deactivates_it() {
    let directory = TempDir::new().unwrap();
    let disk = SimulatedDisk::new(ENOUGH);
    let node = builder(&directory, &disk).start().await.unwrap();
    let client = node.client();
    client.read_barrier().await.unwrap();
    client.maintenance().raise_alarm(own_alarm(&client)).await.expect("raise alarm");
    disk.set(ENOUGH + 1);
    until_noticed(&client, ENOUGH + 1).await;
    assert_eq!(client.put("a", "1").await, Err(Error::Request(KvError::NoSpace)));
    assert!(client.maintenance().clear_alarm(own_alarm(&client)).await.expect("clear alarm"));
    assert!(
        !client
            .maintenance()
            .clear_alarm(own_alarm(&client))
            .await
            .expect("deactivate an inactive alarm")
    );
    client.put("a", "1").await.expect("puts are accepted");

    let corrupt = Alarm { kind: AlarmKind::CORRUPT, member: NodeId(3) };
    client.maintenance().raise_alarm(corrupt).await.expect("raise alarm");
    let rejected = client.delete("a").await;
    assert_eq!(rejected, Err(Error::Request(KvError::Corrupt)));
    assert!(client.get("a").await.expect("read under an alarm").is_some());
    assert!(client.maintenance().clear_alarm(corrupt).await.expect("clear alarm"));
    assert!(client.delete("a").await.expect("delete after the alarm is cleared"));
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn puts_are_rejected_when_the_state_reaches_its_quota() {
    let directory = TempDir::new().unwrap();
    // Enough space for all deletions.
    let disk = SimulatedDisk::new(1 << 30);
    let quota = Some(256 << 10);
    let node = builder(&directory, &disk).quota_bytes(quota).start().await.unwrap();
    let client = node.client();
    let mut keys = 0;
    let rejected = loop {
        match client.put(format!("k{keys:03}"), vec![0; 8 << 10]).await {
            Ok(_) => keys += 1,
            Err(error) => break error,
        }
        assert!(keys < 64, "the quota was exceeded");
    };
    assert_eq!(rejected, Error::Request(KvError::NoSpace));
    assert!(keys > 8, "{keys} keys are a small part of the quota");
    assert_eq!(alarms(&client).await, [own_alarm(&client)]);
    assert_eq!(client.maintenance().status().quota_bytes, quota);
    for key in 0..keys {
        assert!(client.delete(format!("k{key:03}")).await.expect("delete under an alarm"));
    }
    client.compact_physical(client.revision()).await.expect("compact under an alarm");
    until_accepted(&client).await;
    assert_eq!(alarms(&client).await, []);
    node.stop().await.expect("stop the node");
}

/// The files of a member keep growing if it cannot compact them.
#[tokio::test(flavor = "multi_thread")]
async fn garbage_in_the_files_of_a_follower_stops_no_puts() {
    let mut store = StallingStore::new();
    store.garbage_bytes = 2 << 20;
    let cluster = with_quota_and_store_of_n2(Arc::new(store)).await;

    for client in cluster.nodes.values().map(Node::client) {
        client.put("k", "").await.expect("put within the quota");
        assert_eq!(alarms(&client).await, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_a_follower_do_not_count_against_the_space_of_the_majority() {
    let mut store = StallingStore::new();
    store.garbage_bytes = 1 << 60;
    let cluster = with_quota_and_store_of_n2(Arc::new(store)).await;
    let follower = cluster.nodes["n2"].client();

    // Both need the health reports of the other two.
    until_accepted(&follower).await;
    until("a delete to be accepted", async || follower.delete("probe").await == Ok(true)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_has_missed_a_compaction_raises_no_alarm() {
    let store = Arc::new(StallingStore::new());
    let cluster = with_quota_and_store_of_n2(Arc::clone(&store)).await;
    let leader = cluster.nodes["n1"].client();
    let follower = cluster.nodes["n2"].client();
    let value = vec![0; 600 << 10];
    follower.put("k", value.clone()).await.expect("put within the quota");

    let stall = store.stall();
    leader.delete("k").await.expect("delete");
    leader.compact_physical(leader.revision()).await.expect("compact");
    let mut put = pin!(follower.put("k", value));
    assert!(put.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

    drop(stall);
    let is_small = async || follower.maintenance().status().db_bytes_in_use < 1000;
    until("the follower to remove the value", is_small).await;
    put.await.expect("put after catching up");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_clears_the_alarm_of_a_member_that_is_down_or_damaged() {
    for is_down in [true, false] {
        let store = Arc::new(StallingStore::new());
        let mut cluster = with_quota_and_store_of_n2(Arc::clone(&store)).await;
        let leader = cluster.nodes["n1"].client();
        let follower = cluster.nodes.remove("n2").unwrap();
        leader.put("k", vec![0; 1000 << 10]).await.expect("put within the quota");
        follower.client().get("k").await.expect("catch up");
        follower.client().put("k", vec![0; 100 << 10]).await.expect_err("put beyond the quota");
        assert_eq!(alarms(&leader).await, [own_alarm(&follower.client())]);
        if is_down {
            follower.stop().await.expect("stop the follower");
        } else {
            postpone_repairs_of_n2(&cluster);
            store.is_damaged.store(true, Ordering::Relaxed);
        }

        leader.delete("k").await.expect("delete");
        leader.compact_physical(leader.revision()).await.expect("compact");
        until_accepted(&leader).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_follower_raises_no_alarm() {
    let store = Arc::new(StallingStore::new());
    let cluster = with_quota_and_store_of_n2(Arc::clone(&store)).await;
    let follower = cluster.nodes["n2"].client();
    follower.put("k", vec![0; 1000 << 10]).await.expect("put within the quota");

    postpone_repairs_of_n2(&cluster);
    store.has_damaged_file.store(true, Ordering::Relaxed);
    let report_damage = follower.cluster().replica().damage_observer();
    report_damage(&StorageError::corrupt("the state", "a checksum does not match"));
    let put = follower.put("k", vec![0; 100 << 10]).await;
    assert_eq!(put.err(), Some(KvError::NoSpace.into()));
    assert_eq!(alarms(&cluster.nodes["n1"].client()).await, []);
}

fn postpone_repairs_of_n2(cluster: &Cluster) {
    let data_dir = DataDir::from(cluster.directory.path().join("n2"));
    data_dir.write_metadata("repaired", &u32::MAX).expect("record a repair in the future");
}

/// Three members with a quota of 1 MiB.
async fn with_quota_and_store_of_n2(store: Arc<StallingStore>) -> Cluster {
    Cluster::start_with(|name, builder| {
        let builder = builder.quota_bytes(Some(1 << 20));
        if name == "n2" { builder.state_store(store.clone()) } else { builder }
    })
    .await
}

#[tokio::test]
async fn the_history_of_a_state_in_memory_is_bounded_by_default() {
    let directory = TempDir::new().unwrap();
    let limit = MemoryLimit::from_bytes(MemoryLimit::MIN_BYTES);
    let builder = node_in(directory.path()).state_in_memory().memory_limit(limit);
    let node = builder.start().await.unwrap();
    let client = node.client();

    let mut mebibytes = 0;
    let rejected = loop {
        match client.put("status", vec![7; 1 << 20]).await {
            Ok(_) => mebibytes += 1,
            Err(error) => break error,
        }
        assert!(mebibytes <= 16, "the history exceeds an eighth of the memory limit");
    };
    assert_eq!((mebibytes, &rejected), (15, &Error::MemoryFull));
    assert!(rejected.to_string().contains("`auto_compaction`"), "{rejected}");
    assert_eq!(client.put("small", "").await, Err(Error::MemoryFull));

    client.compact_physical(client.revision()).await.expect("compact under an alarm");
    until("puts to be accepted", async || client.put("status", "").await.is_ok()).await;
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn small_keys_count_against_the_default_quota_with_their_overhead() {
    let directory = TempDir::new().unwrap();
    let node = node_in(directory.path()).state_in_memory().start().await.unwrap();
    let client = node.client();
    let remaining = || client.maintenance().status().quota_limit.unwrap().remaining_bytes;
    client.put("first", "").await.expect("put a key");

    let before = remaining();
    for key in 0..10 {
        client.put(key.to_string(), "").await.expect("put a key");
    }
    assert!(before - remaining() >= 10 * 256, "ten keys count as {}", before - remaining());
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn only_a_state_in_memory_has_a_quota_by_default() {
    let quota = async |configure: fn(NodeBuilder) -> NodeBuilder| {
        let directory = TempDir::new().unwrap();
        let builder = node_in(directory.path()).memory_limit(MemoryLimit::from_bytes(8 << 30));
        let node = configure(builder).start().await.unwrap();
        let quota = node.client().maintenance().status().quota_bytes;
        node.stop().await.expect("stop the node");
        quota
    };
    let default = if cfg!(feature = "rocksdb") { None } else { Some(1 << 30) };
    assert_eq!(quota(|builder| builder).await, default);
    assert_eq!(quota(|builder| builder.data_dir(DataDir::in_memory())).await, Some(1 << 30));
    assert_eq!(quota(|builder| builder.state_in_memory().quota_bytes(None)).await, None);
}

/// A put with `ignore_value` is small in the log but rewrites a large value. The value must count
/// against the quota, even inside a transaction.
#[tokio::test]
async fn values_that_are_written_again_count_against_the_quota() {
    let directory = TempDir::new().unwrap();
    let free = 1 << 30;
    let disk = SimulatedDisk::new(free);
    let node = builder(&directory, &disk).quota_bytes(Some(1 << 20)).start().await.unwrap();
    let client = node.client();
    client.put("k", vec![7; 600 << 10]).await.expect("first put fits the quota");
    let revision = client.revision();
    let rewrite = PutRequest { ignore_value: true, ..PutRequest::new("k", "") };
    let step = vec![RequestOp::Put(rewrite.clone())];
    let txn = TxnRequest { failure: step, ..TxnRequest::default() };
    let rejected = client.txn(txn, Consistency::Linearizable).await;
    assert_eq!(rejected, Err(Error::Request(KvError::NoSpace)));
    assert_eq!(client.put_with(rewrite).await, Err(Error::Request(KvError::NoSpace)));
    assert_eq!(client.revision(), revision, "nothing was written");
    node.stop().await.expect("stop the node");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_reject_puts_only_while_two_disks_are_full() {
    let directories = [(); 2].map(|()| TempDir::new().unwrap());
    let disks = [(); 2].map(|()| SimulatedDisk::new(ENOUGH));
    let cluster = Cluster::start_with(|name, builder| match name {
        "n1" => on_disk(builder, &directories[0], &disks[0]),
        "n2" => on_disk(builder, &directories[1], &disks[1]),
        _ => builder,
    })
    .await;
    let clients: Vec<Client> = cluster.nodes.values().map(Node::client).collect();
    disks[0].set(SHORT);
    until_noticed(&clients[0], SHORT).await;
    for client in &clients {
        client.put("a", "1").await.expect("put with one full disk");
        assert_eq!(alarms(client).await, []);
    }

    disks[1].set(SHORT);
    let mut expected = [own_alarm(&clients[0]), own_alarm(&clients[1])];
    expected.sort();
    for client in &clients {
        until_rejected(client).await;
        assert!(client.get("a").await.expect("read under an alarm").is_some());
        assert_eq!(alarms(client).await, expected);
    }

    disks[0].set(ENOUGH);
    for client in &clients {
        until_accepted(client).await;
    }
    cluster.assert_equal().await;
}

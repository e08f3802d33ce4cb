//! Tests of a single-node cluster.

use std::time::Duration;

use balsa_testkit::wait::until;
// All types that a user needs must be exported by `balsa`.
use balsa_node::auth::{Access, AuthError};
use balsa_node::config::InitialMember;
use balsa_node::config::{AuthConfig, AutoCompaction, MemoryLimit};
use balsa_node::kv::{
    Compare, CompareOperand, CompareResult, KeyRange, KvError, PutRequest, RangeRequest, RequestOp,
    ResponseOp, Revision, TxnRequest,
};
use balsa_node::service::server::Backend;
use balsa_node::{Client, Consistency, Error, Node};
use futures_util::future::join_all;
use tempfile::TempDir;

use super::support::node_in;

async fn start(directory: &TempDir) -> Node {
    let builder = node_in(directory.path().join("data")).state_in_memory();
    builder.start().await.expect("start node")
}

fn keys(range: KeyRange) -> RangeRequest {
    RangeRequest::new(range)
}

async fn value(client: &Client, key: &'static str) -> Option<String> {
    let found = client.get(key).await.expect("get");
    found.map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
}

#[tokio::test]
async fn writes_can_be_read_and_survive_a_restart() {
    let directory = TempDir::new().unwrap();
    let node = start(&directory).await;
    let client = node.client();
    assert_eq!(client.put("a", "1").await.unwrap().revision, 2);
    assert_eq!(client.put("b", "2").await.unwrap().revision, 3);
    assert!(client.delete("a").await.unwrap());
    node.stop().await.expect("stop the node");
    assert_eq!(client.put("c", "3").await, Err(Error::Stopped));
    drop(client);

    let node = start(&directory).await;
    let client = node.client();
    assert_eq!(value(&client, "a").await, None);
    assert_eq!(value(&client, "b").await.as_deref(), Some("2"));
    assert_eq!(client.maintenance().status().revision, 4);
    // This time the node is dropped without being stopped.
    drop((node, client));
    let node = until("the dropped node to release its directory", async || {
        node_in(directory.path().join("data")).state_in_memory().start().await
    })
    .await;
    assert_eq!(value(&node.client(), "b").await.as_deref(), Some("2"));
}

/// A node can switch between the full build and the build without RocksDB, which keeps its state in
/// memory. This must work even after the log has been purged.
#[cfg(feature = "rocksdb")]
#[tokio::test]
async fn a_state_moves_between_memory_and_disk() {
    let directory = TempDir::new().unwrap();
    let mut written = 0;
    for in_memory in [true, false, true, false] {
        let builder = node_in(directory.path()).raft(|raft| raft.limits.snapshot_entries = 20);
        let builder = builder.raft(|raft| raft.limits.trailing_bytes = 0);
        let builder = if in_memory { builder.state_in_memory() } else { builder };
        let node = builder.start().await.expect("start node");
        let client = node.client();
        let found = client.range(keys(KeyRange::prefix("k")), Consistency::Linearizable).await;
        assert_eq!(found.expect("range").count, written, "in memory: {in_memory}");
        // Write until the log is purged beyond everything that the previous run wrote.
        let last_of_previous_run = client.cluster().replica().status().last.index;
        while client.cluster().replica().status().base.index <= last_of_previous_run {
            client.put(format!("k{written}"), "v").await.expect("put");
            written += 1;
        }
        // This write comes after the purge, so the purge is durable, too.
        client.put("last", "v").await.expect("put");
        drop(client);
        node.stop().await.expect("stop the node");
    }
}

#[tokio::test]
async fn invalid_requests_get_the_errors_of_etcd() {
    let directory = TempDir::new().unwrap();
    let node = start(&directory).await;
    let client = node.client();
    assert_eq!(client.put("", "1").await, Err(Error::Request(KvError::EmptyKey)));
    let huge = client.put("a", vec![0; 2 << 20]).await.unwrap_err();
    assert_eq!(huge.to_string(), "request is too large");
    let future = RangeRequest { revision: Revision(99), ..keys(KeyRange::single("a")) };
    let rejected = client.range(future, Consistency::Serializable).await;
    assert_eq!(rejected, Err(Error::Request(KvError::FutureRevision)));
    let many = TxnRequest {
        success: vec![RequestOp::Put(PutRequest::new("k", "v")); 129],
        ..TxnRequest::default()
    };
    let rejected = client.txn(many, Consistency::Linearizable).await;
    assert_eq!(rejected, Err(Error::Request(KvError::TooManyOps)));
    assert_eq!(client.maintenance().status().revision, 1, "nothing was written");
}

#[tokio::test]
async fn default_ids_are_those_of_etcd() {
    let directory = TempDir::new().unwrap();
    let node = start(&directory).await;
    let header = node.client().maintenance().status().header;
    // etcd computes these ids when started without flags.
    let ids_of_etcd = (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32);
    assert_eq!((header.member.0, header.cluster), ids_of_etcd);
}

#[tokio::test]
async fn transactions_compactions_and_hashes_work() {
    let directory = TempDir::new().unwrap();
    let node = start(&directory).await;
    let client = node.client();
    let puts = (0..200).map(|number| client.put(format!("k{number:03}"), "v"));
    futures_util::future::try_join_all(puts).await.expect("put");
    let compare = Compare {
        range: KeyRange::single("k000"),
        result: CompareResult::Equal,
        operand: CompareOperand::Version(1),
    };
    let put = RequestOp::Put(PutRequest::new("k000", "w"));
    let txn = TxnRequest { compare: vec![compare], success: vec![put], failure: Vec::new() };
    assert!(client.txn(txn.clone(), Consistency::Linearizable).await.unwrap().succeeded);
    assert!(!client.txn(txn, Consistency::Linearizable).await.unwrap().succeeded);
    let all = keys(KeyRange::prefix("k"));
    assert_eq!(client.range(all, Consistency::Linearizable).await.unwrap().kvs.len(), 200);

    let revision = client.maintenance().status().revision;
    client.compact_physical(revision).await.unwrap();
    let rejected = client.compact(revision).await;
    assert_eq!(rejected, Err(Error::Request(KvError::Compacted)));
    let hash = client.maintenance().hash_kv(Revision::NONE).await.unwrap();
    assert_eq!((hash.compact_revision, hash.hash_revision), (revision, revision));
}

#[tokio::test]
async fn a_member_publishes_its_name_and_urls() {
    let directory = TempDir::new().unwrap();
    let builder = node_in(directory.path().join("data")).state_in_memory();
    let node = builder.client_urls(["http://127.0.0.1:1"]).start().await.unwrap();
    let client = node.client();
    until("the URLs to be published", async || {
        let members = client.cluster().members(Consistency::Linearizable).await.unwrap();
        assert_eq!(members[0].name, "default");
        assert_eq!(members[0].peer_urls, ["http://localhost:2380"]);
        members[0].client_urls == ["http://127.0.0.1:1"]
    })
    .await;
    assert_eq!(client.revision(), 1, "attributes do not bump the revision");
}

#[tokio::test]
async fn a_directory_in_use_and_invalid_settings_are_rejected() {
    let directory = TempDir::new().unwrap();
    let _node = start(&directory).await;
    let builder = node_in(directory.path().join("data")).state_in_memory();
    let error = builder.start().await.expect_err("the directory is in use").to_string();
    assert!(error.contains("another process uses it"), "{error}");

    let other = || node_in(directory.path().join("other")).state_in_memory();
    for (builder, why) in [
        (other().initial_members([("a", "http://a:1")]), "\"default\" is not among the members"),
        (other().initial_members([("default", "https://a:1")]), "TLS between peers"),
        (
            other().cluster(|cluster| {
                cluster.initial_members = vec![InitialMember::new("default", [""; 0])]
            }),
            "has no peer URL",
        ),
        (
            other()
                .initial_members([("default", "http://a:1")])
                .initial_members([("b", "http://a:1")]),
            "the same peer URLs",
        ),
    ] {
        let error = builder.start().await.expect_err(why).to_string();
        assert!(error.contains(why), "{error}");
    }
}

#[tokio::test]
async fn a_node_with_data_ignores_invalid_initial_members() {
    let directory = TempDir::new().unwrap();
    let node = start(&directory).await;
    node.client().put("a", "1").await.expect("put");
    node.stop().await.expect("stop the node");
    let builder = node_in(directory.path().join("data")).state_in_memory();
    let node = builder.initial_members([("other", "http://a:1")]).start().await.expect("restart");
    assert_eq!(value(&node.client(), "a").await.as_deref(), Some("1"));
}

/// Automatic compaction deletes old revisions and keeps the latest values.
#[tokio::test]
async fn old_revisions_are_compacted_automatically() {
    let directory = TempDir::new().unwrap();
    let kept = AutoCompaction::Periodic(Duration::from_millis(200));
    let builder = node_in(directory.path().join("data")).state_in_memory();
    let node = builder.auto_compaction(Some(kept)).start().await.expect("start node");
    let client = node.client();
    let first = client.put("a", "1").await.unwrap().revision;
    let last = client.put("a", "2").await.unwrap().revision;
    let read_at = |revision| {
        let range = RangeRequest { revision, ..keys(KeyRange::single("a")) };
        client.range(range, Consistency::Serializable)
    };
    until("the first version to be gone", async || {
        read_at(first).await == Err(Error::Request(KvError::Compacted))
    })
    .await;
    assert_eq!(read_at(last).await.map(|read| read.kvs.len()), Ok(1));
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn a_client_that_has_logged_in_has_only_the_permissions_of_its_user() -> Result<(), Error> {
    let directory = tempfile::tempdir().expect("create temp dir");
    let settings = AuthConfig { bcrypt_cost: 4, ..AuthConfig::default() };
    let node = node_in(directory.path()).auth(settings).start().await;
    let node = node.expect("start node");
    let client = node.client();
    for name in ["root", "jobs"] {
        client.auth().add_user(name, Some("pw")).await?;
        client.auth().add_role(name).await?;
        client.auth().grant_role(name, name).await?;
    }
    client.auth().grant_permission("jobs", Access::ReadWrite, KeyRange::prefix("jobs/")).await?;
    client.auth().enable().await?;
    let too_long = client.auth().change_password("jobs", &"x".repeat(73)).await;
    assert_eq!(too_long, Err(AuthError::PasswordTooLong.into()));

    let worker = client.auth().login("jobs", "pw").await?;
    worker.put("jobs/1", "done").await?;
    let denied = Some(AuthError::PermissionDenied.into());
    assert_eq!(worker.get("other").await.err(), denied);
    assert_eq!(worker.auth().as_user("root").await.err(), denied);
    assert_eq!(worker.cluster().member_add_as_learner(["http://a:1"]).await.err(), denied);
    client.auth().change_password("jobs", "new").await?;
    assert_eq!(worker.get("jobs/1").await, Err(AuthError::OldRevision.into()));
    assert!(client.auth().as_user("jobs").await?.get("jobs/1").await?.is_some());
    node.stop().await.expect("stop the node");
    Ok(())
}

#[tokio::test]
async fn a_backup_is_restored_with_the_state_in_memory() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let builder = |name| node_in(directory.path().join(name)).state_in_memory();
    let node = builder("old").start().await.expect("start node");
    node.client().put("colour", "green").await.expect("put");
    let expected = node.client().get("colour").await;
    let mut backup = node.client().maintenance().backup().await.expect("start backup");
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.next().await.expect("read backup chunk") {
        bytes.extend(chunk);
    }
    node.stop().await.expect("stop the node");
    let file = directory.path().join("backup.db");
    std::fs::write(&file, bytes).expect("write file");

    let restored =
        builder("new").restore(&balsa_node::backup::RestoreSource::File(file), 0, &mut |_| {});
    assert_eq!(restored.expect("restore backup").keys, 1);
    // Only the first start finds the restore marker.
    for _ in 0..2 {
        let node = builder("new").start().await.expect("start node");
        assert_eq!(node.client().get("colour").await, expected);
        node.stop().await.expect("stop the node");
    }
}

#[tokio::test]
async fn errors_name_the_library_and_not_the_flags_of_the_binary() {
    let directory = TempDir::new().expect("create temp dir");
    std::fs::create_dir_all(directory.path().join("member/snap")).expect("create etcd's directory");
    std::fs::write(directory.path().join("member/snap/db"), "").expect("create etcd's database");
    let builder = || node_in(directory.path());

    let error = builder().start().await.expect_err("etcd's data prevents a start").to_string();
    assert!(error.contains("`NodeBuilder::restore`"), "{error}");
    assert!(error.ends_with("with `NodeBuilder::data_dir`"), "{error}");

    let source = balsa_node::backup::RestoreSource::File(directory.path().to_owned());
    let error = builder()
        .restore(&source, 0, &mut |_| {})
        .expect_err("a directory is not a backup")
        .to_string();
    assert!(error.ends_with("use `RestoreSource::EtcdDataDir`"), "{error}");
}

#[tokio::test]
async fn a_start_returns_after_the_replay_and_the_first_space_check() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let builder = || node_in(directory.path()).state_in_memory();
    let node = builder().start().await.expect("start node");
    let client = node.client();
    let puts = (0..2000).map(|number| client.put(number.to_string(), "value"));
    futures_util::future::try_join_all(puts).await.expect("put");
    drop(client);
    node.stop().await.expect("stop the node");

    let node = builder().start().await.expect("restart node");
    let status = node.client().maintenance().status();
    assert_eq!(status.revision, 2001);
    assert!(status.free_bytes.is_some());
    node.stop().await.expect("stop the node");
}

/// Concurrent "create it, or else list" transactions may all be measured for the branch that
/// creates. The responses of those that list must wait for memory all the same.
#[tokio::test]
async fn the_response_to_a_write_waits_for_memory_whichever_branch_runs() {
    const CALLS: u64 = 4;
    let directory = TempDir::new().unwrap();
    let builder = node_in(directory.path().join("data")).state_in_memory();
    let node = builder
        .memory_limit(MemoryLimit::from_bytes(MemoryLimit::MIN_BYTES))
        .start()
        .await
        .unwrap();
    let client = node.client();
    let value = vec![7; 1 << 20];
    let before = client.put("list/large", value.clone()).await.unwrap().revision;

    let backend = Backend::from(client.clone());
    let pool = &backend.pools().responses;
    let all_memory = pool.account().acquire(u64::MAX).await;
    let put = |key: &'static str| RequestOp::Put(PutRequest::new(key, ""));
    let exists = Compare {
        range: KeyRange::single("flag"),
        result: CompareResult::Greater,
        operand: CompareOperand::Version(0),
    };
    let txn = TxnRequest {
        compare: vec![exists],
        success: vec![RequestOp::Range(keys(KeyRange::prefix("list/"))), put("listed")],
        failure: vec![put("flag")],
    };
    let calls = join_all((0..CALLS).map(|_| client.txn(txn.clone(), Consistency::Linearizable)));

    let free_memory = async {
        until("the lists to wait for memory", async || pool.usage().waiting == CALLS - 1).await;
        assert_eq!(client.revision(), before + CALLS as i64, "apply does not wait");
        assert_eq!(pool.usage().used, all_memory.amount());

        client.delete("list/large").await.unwrap();
        client.compact_physical(client.revision()).await.unwrap();
        drop(all_memory);
    };
    let (responses, ()) = tokio::join!(calls, free_memory);

    let lists: Vec<_> =
        responses.into_iter().map(Result::unwrap).filter(|response| response.succeeded).collect();
    assert_eq!(lists.len() as u64, CALLS - 1);
    for list in lists {
        let ResponseOp::Range(range) = &list.responses[0] else { panic!("not a range") };
        assert!(range.kvs.len() == 1 && range.kvs[0].value == value, "the list has changed");
    }
}

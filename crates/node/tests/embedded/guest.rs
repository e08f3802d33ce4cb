//! Tests of what a program expects from a node that it embeds: defaults, errors, restarts and the
//! use of its disk.

use std::error::Error as StdError;
use std::fs;
use std::net::TcpStream;

use balsa_node::kv::{KeyRange, RangeRequest};
use balsa_node::{Consistency, Error, Node, NodeBuilder};
use balsa_testkit::ports;
use tempfile::TempDir;

use super::support::node_in;

/// A restart races with the end of the old node, so the tests repeat it.
const RESTARTS: usize = 10;

/// Returns the error's message, after checking that no error of its chain repeats its cause.
fn message(error: &dyn StdError) -> String {
    if let Some(cause) = error.source() {
        assert!(!error.to_string().contains(&message(cause)), "{error:?} repeats its cause");
    }
    error.to_string()
}

async fn start_error(builder: NodeBuilder) -> String {
    message(&builder.start().await.expect_err("the start fails"))
}

#[tokio::test]
async fn a_node_listens_at_its_address_among_the_initial_members() {
    let directory = TempDir::new().unwrap();
    let members = ["a", "b", "c"].map(|name| (name, ports::address()));
    let start = |name: &str| {
        let builder = Node::builder().name(name).data_dir(directory.path().join(name));
        builder.initial_members(members).start()
    };

    let a = start("a").await.expect("start a");
    TcpStream::connect(members[0].1).expect("a listens");
    let _b = start("b").await.expect("start b");
    a.client().wait_until_ready().await.expect("two of three form a quorum");
}

#[tokio::test]
async fn a_dropped_node_starts_again_at_once() {
    let directory = TempDir::new().unwrap();
    let address = ports::address();
    for round in 0..RESTARTS {
        // The same directory, by another name.
        let path = directory.path().join(if round % 2 == 0 { "data" } else { "data/../data" });
        let node = node_in(path).address(address).start().await.expect("start the node");
        node.client().put(format!("key/{round}"), "value").await.expect("put");

        let keys = RangeRequest::new(KeyRange::prefix("key/"));
        let found = node.client().range(keys, Consistency::Linearizable).await.expect("list");
        assert_eq!(found.kvs.len(), round + 1);
    }
}

#[tokio::test]
async fn old_clients_do_not_keep_the_directory() {
    check_restarts_with_old_clients(|builder| builder).await;
}

#[cfg(feature = "rocksdb")]
#[tokio::test]
async fn old_clients_do_not_keep_a_log_in_rocksdb() {
    let store = || balsa_node::config::built_in_log_store("rocksdb");
    check_restarts_with_old_clients(|builder| {
        builder.storage(|storage| storage.log_store = store())
    })
    .await;
}

async fn check_restarts_with_old_clients(configure: impl Fn(NodeBuilder) -> NodeBuilder) {
    let directory = TempDir::new().unwrap();
    let address = ports::address();
    let start = || configure(node_in(directory.path()).address(address)).start();
    let mut node = start().await.expect("start the node");
    let mut leftovers = Vec::new();

    for round in 0..RESTARTS {
        let old = node.client();
        let watch = old.watch(KeyRange::prefix("key")).expect("watch");
        old.put("key", round.to_string()).await.expect("put");
        if round % 2 == 0 {
            drop(node);
        } else {
            node.stop().await.expect("stop the node");
        }

        node = start().await.expect("start the node again");
        let found = node.client().get("key").await.expect("get").expect("the key exists");
        assert_eq!(found.value, round.to_string());

        assert_eq!(old.put("key", "late").await.map(drop), Err(Error::Stopped));
        for range in [KeyRange::single("key"), KeyRange::prefix("key")] {
            let stale = old.range(RangeRequest::new(range), Consistency::Serializable).await;
            assert_eq!(stale.map(drop), Err(Error::Stopped));
        }
        leftovers.push((old, watch));
    }
}

#[tokio::test]
async fn the_directory_of_a_restarted_node_is_locked() {
    let directory = TempDir::new().unwrap();
    drop(node_in(directory.path()).start().await.expect("start the node"));
    let node = node_in(directory.path()).start().await.expect("start the node again");

    let error = start_error(node_in(directory.path())).await;
    assert!(error.contains("uses it"), "{error}");
    node.client().put("key", "value").await.expect("the running node is unharmed");
}

#[tokio::test]
async fn an_empty_node_takes_little_disk_space() {
    fn length(path: &std::path::Path) -> u64 {
        // RocksDB may delete a file meanwhile.
        match fs::read_dir(path) {
            Ok(entries) => entries.flatten().map(|entry| length(&entry.path())).sum(),
            Err(_) => path.metadata().map_or(0, |file| file.len()),
        }
    }

    let directory = TempDir::new().unwrap();
    let node = node_in(directory.path()).start().await.expect("start the node");
    node.client().put("key", "value").await.expect("put");
    assert!(directory.path().join("member/ballast").exists());
    let bytes = length(directory.path());
    assert!(bytes < 22_000_000, "the directory has {bytes} bytes");
}

#[tokio::test]
async fn errors_name_the_methods_of_the_builder() {
    let directory = TempDir::new().unwrap();
    let node = || node_in(directory.path().join("data"));
    let taken = std::net::TcpListener::bind(ports::address()).unwrap();
    let taken = taken.local_addr().unwrap();
    let free = ports::address();

    for (builder, method) in [
        (node().address(taken), "address"),
        (node().join([free]), "address"),
        (node().initial_members([("other", free)]), "name"),
        (node().initial_members([("default", free), ("default", taken)]), "initial_members"),
        (node().initial_members([("default", free), ("b", free)]), "initial_members"),
    ] {
        let error = start_error(builder).await;
        assert!(error.contains(&format!("`NodeBuilder::{method}`")), "{error}");
    }

    let backup = directory.path().join("backup");
    fs::write(&backup, [0; 4096]).unwrap();
    let source = balsa_node::backup::RestoreSource::UncheckedFile(backup);
    let restored = node().initial_members([("other", free)]).restore(&source, 0, &mut |_| {});
    let error = message(&restored.expect_err("the node is no member"));
    assert!(error.contains("`NodeBuilder::name`"), "{error}");
}

#[tokio::test]
async fn errors_of_the_system_are_printed_once() {
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("file");
    fs::write(&file, "").unwrap();
    let error = start_error(node_in(file.join("data"))).await;
    assert_eq!(error.matches("os error").count(), 1, "{error}");
}

#[cfg(feature = "server")]
#[tokio::test]
async fn a_server_names_the_address_that_it_cannot_use() {
    let directory = TempDir::new().unwrap();
    let node = node_in(directory.path()).start().await.expect("start the node");
    let address = ports::address();
    let _server = node.serve(address).expect("serve");

    let error = message(&node.serve(address).expect_err("the address is taken"));
    assert!(error.contains(&address.to_string()), "{error}");
    assert_eq!(error.matches("os error").count(), 1, "{error}");
}

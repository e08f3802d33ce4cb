//! Runs the key-value store on the custom log.

use std::fs;
use std::sync::Arc;

use balsa_node::Node;
use balsa_node::backup::{self, RestoreSource, StoppedMember};
use balsa_node::config::ClientLimits;
use balsa_testkit::election::LONG_TIMEOUT;
use balsa_testkit::wait::STEP_TIMEOUT;
use custom_storage::FileLogFactory;

#[tokio::test]
async fn a_custom_log_is_recorded_exported_and_restored() {
    let home = tempfile::tempdir().expect("create temp dir");
    let limits = ClientLimits { timeout: STEP_TIMEOUT, ..ClientLimits::default() };
    let plain = |name: &str| {
        let builder = Node::builder().data_dir(home.path().join(name));
        builder.raft(|raft| raft.election_timeout = LONG_TIMEOUT).client_limits(limits.clone())
    };
    let custom = |name: &str| {
        plain(name).storage(|storage| storage.log_store = Some(Arc::new(FileLogFactory)))
    };
    let node = custom("old").start().await.expect("start the node");
    node.client().put("colour", "green").await.expect("put");
    node.stop().await.expect("stop the node");

    let error = plain("old").start().await.expect_err("the store is not built in");
    assert!(error.to_string().contains("its log store is \"one-file\""), "{error}");

    let member = StoppedMember::open_with(home.path().join("old"), Arc::new(FileLogFactory));
    let file = home.path().join("backup.db");
    backup::export(member.expect("read the directory"), &file, None, &mut |_| {}).expect("export");
    custom("new").restore(&RestoreSource::File(file), 0, &mut |_| {}).expect("restore");
    let node = custom("new").start().await.expect("start the restored node");
    assert!(node.client().get("colour").await.expect("get").is_some());
    node.stop().await.expect("stop the node");

    fs::remove_file(home.path().join("new/member/log/log")).expect("delete the log");
    let error = custom("new").start().await.expect_err("the log is lost");
    assert!(error.to_string().contains("it is missing"), "{error}");
}

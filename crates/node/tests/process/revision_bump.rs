//! Tests of `--force-new-cluster` with `--bump-revision`.

use std::fs;

use balsa_node::config::DataDir;
use balsa_proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, Watches, connect};
use serde_json::json;

const FORCE: [(&str, &str); 3] = [
    ("ETCD_FORCE_NEW_CLUSTER", "true"),
    ("ETCD_BUMP_REVISION", "1000000000"),
    ("ETCD_MARK_COMPACTED", "true"),
];
const BUMP: i64 = 1_000_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn the_revision_is_bumped_once_and_on_members_that_join_later() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let revision = put(&cluster).await;

    // A forced start that is rejected leaves no bump behind.
    cluster.kill_node(0);
    set_forced(&mut cluster, true);
    cluster.process(0).start().expect("start the process");
    assert_eq!(cluster.process(0).wait(STEP_TIMEOUT).expect("the node exits").code(), Some(78));
    set_forced(&mut cluster, false);
    cluster.start_all().await;
    assert_eq!(put(&cluster).await, revision + 1);

    cluster.kill().expect("kill the members");
    set_forced(&mut cluster, true);
    cluster.process(0).start().expect("start the process");
    let first = cluster.until("a response", STEP_TIMEOUT, async |cluster| {
        Ok(cluster.status(0).await?.header.map(|header| header.revision))
    });
    let bumped = revision + 1 + BUMP;
    assert_eq!(first.await.expect("the node responds"), bumped, "in its first response");
    let watch =
        WatchCreateRequest { key: "a".into(), start_revision: revision + 9, ..Default::default() };
    let watch = Watches::open(connect(&cluster.endpoints()[0]).await, watch).await;
    let mut watch = watch.expect("open a watch");
    assert!(watch.next().await.expect("a response").created);
    assert_eq!(watch.next().await.expect("a response").compact_revision, bumped);

    // The settings are left in place.
    cluster.kill_node(0);
    cluster.start_node(0).await;
    assert_eq!(put(&cluster).await, bumped + 1);

    fs::remove_dir_all(cluster.directory().join("n2")).expect("wipe the data directory");
    let url = cluster.peer_url(1);
    cluster.connection(0).add_member(&url, false, STEP_TIMEOUT).await.expect("add a member");
    cluster.rejoin(1, &[0, 1]);
    cluster.start_node(1).await;
    let read = RangeRequest { key: "a".into(), revision: bumped, ..Default::default() };
    let found = cluster.connection(1).range(read, STEP_TIMEOUT).await.expect("read");
    assert_eq!(found.kvs[0].mod_revision, revision + 1);
    assert_eq!(cluster.revision(1).await, bumped + 1);
}

/// Each case is the state that a crash leaves after one step of the bump.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_bump_is_completed_exactly_once() {
    let mut cluster = Cluster::start(1, &[]).await;
    let data_dir = cluster.directory().join("n1");
    for is_forced in [true, false] {
        for (step, expected) in [("by", BUMP), ("to", BUMP), ("applied", 0)] {
            // After a start without the flag, the next force counts again.
            cluster.kill_node(0);
            set_forced(&mut cluster, false);
            cluster.start_node(0).await;
            let revision = cluster.revision(0).await;
            cluster.kill_node(0);
            let pending = match step {
                "by" => json!({ "by": BUMP }),
                _ => json!({ "to": revision + expected }),
            };
            DataDir::from(&data_dir).write_metadata("revision-bump", &pending).expect("write");
            set_forced(&mut cluster, is_forced);
            cluster.start_node(0).await;
            assert_eq!(cluster.revision(0).await, revision + expected, "{step}, {is_forced}");
            assert!(!data_dir.join("member/revision-bump").exists());
        }
    }
}

fn set_forced(cluster: &mut Cluster, is_forced: bool) {
    let variables = FORCE.iter().filter(|_| is_forced);
    cluster.process(0).spec_mut().env =
        variables.map(|(name, value)| (name.into(), value.into())).collect();
}

/// Writes a key, and returns the revision.
async fn put(cluster: &Cluster) -> i64 {
    let put = PutRequest { key: "a".into(), ..Default::default() };
    let response = cluster.connection(0).put(put, STEP_TIMEOUT).await.expect("put");
    response.header.expect("response header").revision
}

//! Tests of backups and restores, from etcd to Balsa and back.

use std::fs;
use std::path::PathBuf;

use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::{self as wire, RangeRequest};
use balsa_proto::mvccpb::{Event, KeyValue};
use balsa_testkit::Random;
use balsa_testkit::binaries::balsa;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT, Watches, connect};
use bytes::Bytes;

use crate::programs::{RARE_ELECTIONS, etcd, run, shell, stop, succeed, use_dirs};

/// The number of frequently updated keys.
const HOT_KEYS: u64 = 20;

#[tokio::test(flavor = "multi_thread")]
async fn all_data_move_from_etcd_to_balsa_and_back() {
    migrate(Size { keys: 1_000, changes: 120 }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 2 minutes; run by `make test-long`"]
async fn a_large_store_moves_from_etcd_to_balsa_and_back() {
    migrate(Size { keys: 100_000, changes: 600 }).await;
}

#[derive(Clone, Copy)]
struct Size {
    keys: u64,
    /// The number of transactions that each server adds to the history.
    changes: u64,
}

/// Follows docs/migration.md from start to finish.
async fn migrate(size: Size) {
    let mut cluster = Cluster::start_on(&etcd(), 3, &[RARE_ELECTIONS]).await;
    let mut guide = Guide::new(&cluster);
    write_keys(&cluster, size.keys).await;
    let compacted = write_history(&cluster, size, 1).await;
    let expected = contents(&cluster, 0, compacted).await;
    assert!(expected.ranges[0].1.len() as u64 > size.keys * 9 / 10);
    assert!(expected.events.len() as u64 > size.changes / 2);

    guide.run_next(1, "", "");
    stop(&mut cluster);
    guide.run_next(3, "", "moved");
    start_balsa(&mut cluster, "moved").await;
    guide.run_next(1, "", "");
    for node in 0..3 {
        assert!(
            contents(&cluster, node, compacted).await == expected,
            "node {node} differs after a restore from a snapshot"
        );
    }

    stop(&mut cluster);
    guide.run_next(3, "n", "converted");
    start_balsa(&mut cluster, "converted").await;
    assert!(
        contents(&cluster, 1, compacted).await == expected,
        "data differs after an import from the data directory"
    );
    mirror(&mut cluster, guide.commands.remove(0)).await;

    // The restored history can be extended and compacted.
    let compacted = write_history(&cluster, size, 2).await;
    let expected = contents(&cluster, 0, compacted).await;
    let revision = cluster.revision(0).await;
    guide.run_next(1, "", "");
    stop(&mut cluster);
    guide.run_next(3, "", "bumped");
    start_balsa(&mut cluster, "bumped").await;
    assert_eq!(cluster.revision(2).await, revision + 1_000_000_000);
    assert!(
        cluster.connection(2).range(all(0), STEP_TIMEOUT).await.unwrap().kvs == expected.latest
    );
    let save = format!("kvctl --endpoints {} snapshot save bumped.db", cluster.endpoints()[2]);
    let status =
        succeed(cluster.directory(), &format!("{save}; etcdutl snapshot status bumped.db"));
    assert!(status.contains(&format!(", {}, ", revision + 1_000_000_000)), "{status}");
    let old = cluster.connection(2).range(all(revision), STEP_TIMEOUT).await.map(drop);
    assert!(old.is_err_and(|status| status.message().ends_with("compacted")));

    stop(&mut cluster);
    guide.run_next(3, "back", "");
    assert_eq!(guide.commands.len(), 0, "some of the guide's commands did not run");
    use_dirs(&mut cluster, &etcd(), "back");
    (0..3).for_each(|node| cluster.add_flags(node, RARE_ELECTIONS));
    cluster.start_all().await;
    assert!(
        contents(&cluster, 2, compacted).await == expected,
        "data differs after moving back to etcd"
    );
    // bbolt can also modify the trees, and even empty them.
    let key = "\0".into();
    let range_end = "\0".into();
    let deletion = wire::DeleteRangeRequest { key, range_end, prev_kv: false };
    cluster.connection(0).delete_range(deletion, STEP_TIMEOUT).await.expect("delete range");
    let endpoint = &cluster.endpoints()[0];
    let compact = format!("etcdctl --endpoints {endpoint} compact --physical");
    succeed(cluster.directory(), &format!("{compact} {}", revision + 1));
    cluster.ready(STEP_TIMEOUT).await.expect("members are still ready");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_under_load_is_valid_and_bootstraps_a_cluster_that_grows() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let directory = cluster.directory().to_owned();
    let endpoints = cluster.endpoints();
    let before = Load::start("before", &endpoints, 8);
    let during = Load::start_with_timeout("during", &endpoints, 4, STEP_TIMEOUT);
    before.wait_for_writes(500).await;
    let record = before.stop().await;
    let follower = (cluster.wait_leader().await + 1) % 3;
    succeed(&directory, &format!("etcdctl --endpoints {} snapshot save db", endpoints[follower]));
    during.wait_for_more_writes(100).await;
    assert_eq!(during.failed(), 0);
    during.stop().await;
    succeed(
        &directory,
        "[ \"$(head -c -32 db | openssl sha256 -binary | base64)\" = \"$(tail -c 32 db | base64)\" ]",
    );
    let status = succeed(&directory, "etcdutl snapshot status db -w json");
    let status: serde_json::Value = serde_json::from_str(&status).expect("parse status as JSON");
    let revision = status["revision"].as_i64().expect("status has a revision");
    let saved = cluster.connection(0).range(all(revision), STEP_TIMEOUT).await.expect("range read");
    assert_eq!(status["totalKey"], saved.count);
    let keys = saved.kvs.iter().filter(|kv| String::from_utf8_lossy(&kv.key).contains("before/"));
    assert_eq!(keys.count(), record.acknowledged());

    // A directory restored for one member must not start with a three-member list.
    stop(&mut cluster);
    succeed(&directory, "balsa restore db --name n1 --data-dir alone1");
    use_dirs(&mut cluster, &balsa(), "alone");
    cluster.process(0).start().expect("start process");
    assert_eq!(cluster.process(0).wait(STEP_TIMEOUT).expect("process exits").code(), Some(1));
    assert!(cluster.log(0).contains("was restored for the member n1 of n1=http://localhost:2380"));

    // The third member gets different data.
    let members = (0..3).map(|node| format!("n{}={}", node + 1, cluster.peer_url(node)));
    let members = members.collect::<Vec<_>>().join(",");
    for (number, flags) in [(1, ""), (2, ""), (3, "--bump-revision 1 --mark-compacted")] {
        let member = format!("--name n{number} --data-dir new{number} --initial-cluster {members}");
        succeed(&directory, &format!("balsa restore db {member} {flags}"));
    }
    use_dirs(&mut cluster, &balsa(), "new");
    (0..3).for_each(|node| cluster.add_flags(node, "--election-timeout=1000"));
    cluster.spawn().expect("start nodes");
    cluster.wait_for_log(2, &["handshake rejected", "cluster"]).await;
    cluster.kill_node(2);
    cluster.ready(STEP_TIMEOUT).await.expect("other nodes become ready");

    // Replace it with an empty member.
    let mut connection = cluster.connection(0);
    let url = cluster.peer_url(2);
    let members = connection.members(STEP_TIMEOUT).await.expect("list members");
    let third = members.iter().find(|member| member.name == "n3").expect("n3 is a member").id;
    let endpoint = &endpoints[0];
    for change in [format!("remove {third:x}"), format!("add n3 --peer-urls {url}")] {
        let command = format!("kvctl --endpoints {endpoint} member {change}");
        let changed =
            cluster.until(&change, STEP_TIMEOUT, async |_| Ok(run(&directory, &command).ok()));
        changed.await.expect("change membership");
    }
    fs::remove_dir_all(directory.join("n3")).expect("remove data directory");
    cluster.rejoin(2, &[0, 1]);
    cluster.start_node(2).await;
    let found = cluster.connection(2).range(all(0), STEP_TIMEOUT).await.expect("range read");
    assert!(found.kvs == saved.kvs);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_majority_sends_two_backups_at_a_time_and_stops_meanwhile() {
    let mut cluster = Cluster::start(3, &[]).await;
    // More data than the connection's buffers hold.
    cluster.write_large_values(0, 30).await;
    (1..3).for_each(|node| cluster.kill_node(node));
    let endpoint = cluster.endpoints().swap_remove(0);
    let begin = async || {
        MaintenanceClient::new(connect(&endpoint).await).snapshot(wire::SnapshotRequest {}).await
    };
    let first = begin().await.expect("start backup");
    let second = begin().await.expect("start backup");
    assert_eq!(
        begin().await.expect_err("third concurrent backup").message(),
        "etcdserver: too many requests"
    );
    drop(first);
    let again = cluster.until("a backup", STEP_TIMEOUT, async |_| begin().await.map(Some));
    let _unread = again.await.expect("start backup after cancelling one");

    assert!(cluster.process(0).stop(STEP_TIMEOUT).expect("stop node").success());
    assert!(!cluster.log(0).contains("abandoning a thread"));
    let mut chunks = second.into_inner();
    while chunks
        .message()
        .await
        .is_ok_and(|chunk| chunk.expect("stream must end with an error").version == "3.6.0")
    {}
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_sources_and_used_directories_are_rejected() {
    let mut cluster = Cluster::start_on(&etcd(), 1, &["--backend-batch-interval=1h"]).await;
    let directory = cluster.directory().to_owned();
    let endpoint = cluster.endpoints().swap_remove(0);
    let reject = |command: &str, why: &str| {
        let error = run(&directory, command).expect_err(command);
        assert!(error.contains(why), "{command}: {error}");
    };
    write_keys(&cluster, 1000).await;
    succeed(&directory, &format!("kvctl --endpoints {endpoint} snapshot save db"));
    assert_eq!(succeed(&directory, "stat -c %a db"), "600\n");
    reject(&format!("kvctl --endpoints {endpoint} snapshot save missing/db"), "could not write");
    reject("kvctl snapshot restore db", "balsa restore");
    reject("balsa restore --from-data-dir n1", "stop etcd first");
    succeed(&directory, &format!("kvctl --endpoints {endpoint} put only in-the-log"));
    cluster.kill_node(0);
    reject("balsa restore --from-data-dir n1", "it may lack the last 1 entries");
    succeed(
        &directory,
        "cp -r n1/member/wal wal; dd if=/dev/zero of=$(echo wal/*.wal) count=1 conv=notrunc",
    );
    reject("balsa restore --from-data-dir n1 --wal-dir wal", "etcd's WAL is corrupt");

    succeed(&directory, "head -c 32768 db >short; (head -c -33 db; echo; tail -c 32 db) >damaged");
    reject("balsa restore n1", "use --from-data-dir");
    reject("balsa restore --from-data-dir .", "not an etcd data directory");
    reject("balsa restore short", "it does not end with a SHA-256");
    reject("balsa restore damaged", "its SHA-256 does not match");
    reject("balsa restore db --data-dir n1", "it is not empty");
    assert!(!directory.join("default.balsa").exists());

    // After a failed restore, a node must not start with an empty store.
    reject("balsa restore short --skip-hash-check", "truncated to 32768 of");
    reject(
        "timeout 60 balsa --listen-peer-urls http://127.0.0.1:0 --listen-client-urls http://127.0.0.1:0 --advertise-client-urls http://a:1",
        "a restore into it has not finished",
    );
    let restored = succeed(&directory, "balsa restore n1/member/snap/db --skip-hash-check");
    assert!(restored.contains("keys: 1000, leases: 0"), "{restored}");
    reject("balsa restore db", "it is not empty");
}

/// The commands of docs/migration.md that have not run yet.
struct Guide {
    commands: Vec<String>,
    directory: PathBuf,
    peer_urls: [String; 3],
}

impl Guide {
    /// Substitutes the cluster's addresses into the commands.
    fn new(cluster: &Cluster) -> Guide {
        let mut text = include_str!("../../../../docs/migration.md").to_owned();
        for (node, endpoint) in cluster.endpoints().iter().enumerate() {
            text = text.replace(&format!("10.0.0.{}:2379", node + 1), endpoint);
            text =
                text.replace(&format!("http://10.0.0.{}:2380", node + 1), &cluster.peer_url(node));
        }
        let blocks = text.split("```").skip(1).step_by(2);
        // A `console` block shows a command with its output, and is no step of the guide.
        let commands = blocks.filter(|block| !block.starts_with("console")).map(|block| {
            block.strip_prefix("sh").expect("code block is a shell script").trim().to_owned()
        });
        Guide {
            commands: commands.collect(),
            directory: cluster.directory().to_owned(),
            peer_urls: [0, 1, 2].map(|node| cluster.peer_url(node)),
        }
    }

    /// Runs the next command once for each member, appending the member's number to the directory
    /// names.
    fn run_next(&mut self, members: usize, etcd_dir: &str, balsa_dir: &str) {
        let command = self.commands.remove(0);
        let advertise = |number: usize| format!("-peer-urls {}", self.peer_urls[number - 1]);
        for number in 1..=members {
            let command = command
                .replace("--name n1", &format!("--name n{number}"))
                .replace(&advertise(1), &advertise(number))
                .replace("/var/lib/etcd", &format!("{etcd_dir}{number}"))
                .replace("/var/lib/balsa/data", &format!("{balsa_dir}{number}"));
            println!("{}", succeed(&self.directory, &command));
        }
    }
}

/// Runs the mirror command until a new node has all keys.
async fn mirror(cluster: &mut Cluster, command: String) {
    let destination = Cluster::start(1, &[]).await;
    let endpoint = destination.endpoints().swap_remove(0);
    let count = RangeRequest { count_only: true, ..all(0) };
    let keys =
        cluster.connection(0).range(count.clone(), STEP_TIMEOUT).await.expect("count keys").count;
    let command = format!("exec {}", command.replace("10.0.1.1:2379", &endpoint));
    let mut mirror = shell(cluster.directory(), &command).spawn().expect("start process");
    let mut target = destination.connection(0);
    let copied = cluster.until("all keys", STEP_TIMEOUT, async |_| {
        Ok((target.range(count.clone(), STEP_TIMEOUT).await?.count == keys).then_some(()))
    });
    let copied = copied.await;
    mirror.kill().and_then(|()| mirror.wait()).expect("kill the mirror");
    copied.expect("mirror copies all keys");
}

/// Starts Balsa on newly restored directories.
async fn start_balsa(cluster: &mut Cluster, name: &str) {
    use_dirs(cluster, &balsa(), name);
    // A stable start looks for the first leader in the logs.
    succeed(cluster.directory(), "rm n?.log");
    cluster.start_all_stable().await;
}

fn key(number: u64) -> Bytes {
    format!("key/{number:06}").into()
}

fn all(revision: i64) -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() }
}

/// Executes requests in one transaction, and returns its revision.
async fn write(cluster: &Cluster, requests: impl IntoIterator<Item = Request>) -> i64 {
    let steps = requests.into_iter().map(|request| wire::RequestOp { request: Some(request) });
    let txn = wire::TxnRequest { success: steps.collect(), ..Default::default() };
    let response = cluster.connection(0).txn(txn, STEP_TIMEOUT).await.expect("txn");
    response.header.expect("response header").revision
}

fn put(number: u64, value: Vec<u8>, lease: i64) -> Request {
    let key = key(number);
    let value = value.into();
    Request::RequestPut(wire::PutRequest { key, value, lease, ..Default::default() })
}

async fn write_keys(cluster: &Cluster, keys: u64) {
    for first in (0..keys).step_by(125) {
        write(
            cluster,
            (first..first + 125).map(|number| put(number, number.to_string().into(), 0)),
        )
        .await;
    }
}

/// Writes random changes with three new leases, and revokes one of the leases. Compacts at a
/// deletion midway through, and returns that revision.
async fn write_history(cluster: &Cluster, size: Size, seed: u64) -> i64 {
    let mut rng = Random::new(seed);
    let mut leases = LeaseClient::new(connect(&cluster.endpoints()[0]).await);
    let ids = [0, seed as i64, -(seed as i64), 1000];
    for id in &ids[1..] {
        leases
            .lease_grant(wire::LeaseGrantRequest { id: *id, ttl: 3000 + id })
            .await
            .expect("grant lease");
    }
    let delete = |first, count| {
        let range_end = key(first + count);
        let key = key(first);
        Request::RequestDeleteRange(wire::DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    let mut compacted = 0;
    let midway = size.changes / 2;
    for step in 0..size.changes {
        let hot = rng.below(HOT_KEYS);
        let cold = HOT_KEYS + rng.below(size.keys);
        let value = vec![step as u8; [0, 10, 3000, 20_000][rng.below(4) as usize]];
        let change = match rng.below(20) {
            0 => delete(hot, 2),
            _ => put(hot, value, ids[rng.below(4) as usize]),
        };
        let revision = write(cluster, [change, delete(cold, 1 + step / midway * 3)]).await;
        compacted = if step == midway { revision } else { compacted };
    }
    leases.lease_revoke(wire::LeaseRevokeRequest { id: 1000 }).await.expect("revoke lease");
    let endpoint = &cluster.endpoints()[0];
    let compact = format!("kvctl --endpoints {endpoint} compact --physical");
    succeed(cluster.directory(), &format!("{compact} {compacted}"));
    compacted
}

/// A member's data. The first range and the events determine every key at every revision.
#[derive(PartialEq)]
struct Contents {
    /// Counts and keys: all keys at some revisions, and the first ones at each revision.
    ranges: Vec<(i64, Vec<KeyValue>)>,
    latest: Vec<KeyValue>,
    /// All uncompacted events, with the previous key-values.
    events: Vec<Event>,
    /// The id, the TTL and the keys of each lease.
    leases: Vec<(i64, i64, Vec<Bytes>)>,
    hash: u32,
}

async fn contents(cluster: &Cluster, node: usize, compacted: i64) -> Contents {
    let mut connection = cluster.connection(node);
    let latest = connection.range(all(0), STEP_TIMEOUT).await.expect("range read");
    let revision = latest.header.expect("response header").revision;
    let too_old = connection.range(all(compacted - 1), STEP_TIMEOUT).await.map(drop);
    assert!(too_old.is_err_and(|status| status.message().ends_with("compacted")));
    let mut ranges = Vec::new();
    for at in compacted..=revision {
        let range_end = if (at - compacted) % 100 == 0 { "\0".into() } else { key(HOT_KEYS) };
        let request = RangeRequest { range_end, ..all(at) };
        let range = connection.range(request, STEP_TIMEOUT).await.expect("range read");
        ranges.push((range.count, range.kvs));
    }

    let channel = connect(&cluster.endpoints()[node]).await;
    let watch = wire::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: compacted,
        prev_kv: true,
        ..Default::default()
    };
    let mut watch = Watches::open(channel.clone(), watch).await.expect("open stream");
    let mut events: Vec<Event> = Vec::new();
    while events
        .last()
        .and_then(|event| event.kv.as_ref())
        .is_none_or(|kv| kv.mod_revision < revision)
    {
        events.extend(watch.next().await.expect("watch stays open").events);
    }

    let mut client = LeaseClient::new(channel);
    let mut leases = Vec::new();
    let listed = client.lease_leases(wire::LeaseLeasesRequest {}).await.expect("list leases");
    for wire::LeaseStatus { id } in listed.into_inner().leases {
        let found =
            client.lease_time_to_live(wire::LeaseTimeToLiveRequest { id, keys: true }).await;
        let mut found = found.expect("lease TTL response").into_inner();
        found.keys.sort();
        leases.push((id, found.granted_ttl, found.keys));
    }
    leases.sort();
    let hash = connection.hash_kv(0, STEP_TIMEOUT).await.expect("hash the store").hash;
    Contents { ranges, latest: latest.kvs, events, leases, hash }
}

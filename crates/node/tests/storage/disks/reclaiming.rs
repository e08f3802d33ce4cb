//! Tests of how much a small disk holds, and that its space comes back.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use balsa_testkit::Random;
use balsa_testkit::process::snapshots::random_value;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use bytes::Bytes;

use super::small::SmallDisk;
use super::{LITTLE_SPACE, on_small_disks};
use crate::clusters;

/// The number of large values that a test writes at a time, and their size in bytes.
const LARGE_VALUES: usize = 200;
const LARGE_BYTES: usize = 100_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute; run by `make test-long`"]
async fn a_disk_of_512_mib_holds_940_000_small_values() {
    store_small_values(512 << 20, 940_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_values_may_take_more_than_half_of_a_disk() {
    store_small_values(128 << 20, 190_000).await;
}

async fn store_small_values(disk_bytes: u64, count: usize) {
    let (cluster, disk) = sole_member(disk_bytes).await;
    let mut connection = cluster.connection(0);
    let mut random = Random::new(1);
    for first in (0..count).step_by(100) {
        let put = |number| {
            let key = format!("/services/production/instances/{number:09}").into();
            let value = random_value(&mut random, 200);
            let put = PutRequest { key, value, ..PutRequest::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let success = (first..first + 100).map(put).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        // Puts may be rejected briefly, while compactions and snapshots catch up.
        let what = format!("room for more than {first} values");
        until(&what, async || connection.txn(txn.clone(), STEP_TIMEOUT).await).await;
    }
    assert!(disk.free() < disk_bytes / 2);
}

/// One member has far less room than it would keep free, and the others are not low on disk.
#[tokio::test(flavor = "multi_thread")]
async fn every_member_gets_its_space_back_however_full_it_was() {
    let (mut cluster, disks) = on_small_disks().await;
    let leader = cluster.wait_leader().await;
    let full = cluster.others(leader)[0];
    let mut random = Random::new(1);
    for prefix in ["key/a", "key/b"] {
        put_large_values(&cluster, prefix, &mut random).await;
    }

    let delete = DeleteRangeRequest {
        key: "key/".into(),
        range_end: "key0".into(),
        ..DeleteRangeRequest::default()
    };
    cluster.connection(full).delete_range(delete, STEP_TIMEOUT).await.expect("delete");
    for node in 0..3 {
        // This leaves nothing to free but the deleted values.
        cluster.connection(node).defragment(STEP_TIMEOUT).await.expect("defragment");
    }
    disks[full].fill_leaving(LITTLE_SPACE);
    let before: Vec<u64> = disks.iter().map(SmallDisk::free).collect();

    compact(&cluster).await;
    for (disk, before) in disks.iter().zip(before) {
        let expected = before + (LARGE_VALUES * LARGE_BYTES) as u64 * 3 / 2;
        until("the space of the deleted values", async || disk.free() > expected).await;
    }
}

/// The member cannot repair the damage. It writes more than the size of its disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_with_a_damaged_file_keeps_reclaiming_space() {
    let (cluster, disk) = sole_member(160 << 20).await;
    let mut random = Random::new(1);
    let victim = random_value(&mut random, 3000);
    put(&cluster, "victim", victim.clone()).await;
    put_large_values(&cluster, "key/", &mut random).await;
    cluster.connection(0).defragment(STEP_TIMEOUT).await.expect("defragment");
    damage(&cluster, &disk, &victim).await;

    put(&cluster, "victim", Bytes::new()).await;
    for _ in 0..9 {
        put_large_values(&cluster, "key/", &mut random).await;
        compact(&cluster).await;
    }
    cluster.connection(0).defragment(STEP_TIMEOUT).await.expect("defragment around the damage");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_that_cannot_avoid_a_damaged_file_names_the_remedy() {
    let (mut cluster, disk) = sole_member(128 << 20).await;
    let victim = random_value(&mut Random::new(1), 3000);
    put(&cluster, "victim", victim.clone()).await;
    // A keyspace this small is only flushed, which leaves the value in level 0.
    cluster.connection(0).defragment(STEP_TIMEOUT).await.expect("defragment");
    damage(&cluster, &disk, &victim).await;

    cluster.wait_for_log(0, &["cannot reclaim all of its space", "export its data"]).await;
    put(&cluster, "other", Bytes::new()).await;
}

async fn sole_member(disk_bytes: u64) -> (Cluster, SmallDisk) {
    let mut cluster = clusters::unstarted(1, &[]);
    let disk = SmallDisk::with_size(&mut cluster, 0, disk_bytes);
    cluster.start_all().await;
    (cluster, disk)
}

/// Flips a bit of the value of the key `victim`, and lets the member find that.
async fn damage(cluster: &Cluster, disk: &SmallDisk, value: &[u8]) {
    let tables = fs::read_dir(disk.path("member/state/db-0000000000000001")).expect("list files");
    for path in tables.map(|entry| entry.expect("list a file").path()) {
        let bytes = fs::read(&path).unwrap_or_default();
        if let Some(at) = bytes.windows(32).position(|found| found == &value[1000..1032]) {
            let file = File::options().write(true).open(path).expect("open the file");
            file.write_all_at(&[value[1000] ^ 1], at as u64).expect("damage the file");
        }
    }
    let get = RangeRequest { key: "victim".into(), ..RangeRequest::default() };
    cluster.connection(0).range(get, STEP_TIMEOUT).await.expect_err("the value is damaged");
}

async fn put_large_values(cluster: &Cluster, prefix: &str, random: &mut Random) {
    for number in 0..LARGE_VALUES {
        put(cluster, &format!("{prefix}{number}"), random_value(random, LARGE_BYTES)).await;
    }
}

async fn put(cluster: &Cluster, key: &str, value: Bytes) {
    let put = PutRequest { key: key.to_owned().into(), value, ..PutRequest::default() };
    until("a put", async || cluster.connection(0).put(put.clone(), STEP_TIMEOUT).await).await;
}

async fn compact(cluster: &Cluster) {
    let mut connection = cluster.connection(0);
    let get = RangeRequest { key: "none".into(), ..RangeRequest::default() };
    let header = connection.range(get, STEP_TIMEOUT).await.expect("get").header;
    let revision = header.expect("response header").revision;
    connection.compact(revision, STEP_TIMEOUT).await.expect("compact");
}

//! Tests that fill small disks repeatedly, with the default limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use balsa_testkit::Random;
use balsa_testkit::client::Connection;
use balsa_testkit::process::snapshots::random_value;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, cli};
use tokio::task::JoinSet;

use super::small::SmallDisk;
use super::{NO_SPACE, until_put_error_is};
use crate::clusters;

const CLIENTS: u64 = 16;

/// The disks count as full once every put has been rejected for this long.
const REJECTED_FOR: Duration = Duration::from_secs(2);

/// The timeout for filling the disks, and for deleting the data again.
const FILL_TIMEOUT: Duration = Duration::from_secs(300);

/// A client's backoff after a rejection.
const BACKOFF: Duration = Duration::from_millis(50);

const SEED: u64 = 31;

struct Size {
    fills: u64,
    disk_bytes: u64,
    puts: Puts,
}

/// The sizes of the puts that fill the disks.
#[derive(Clone, Copy)]
struct Puts {
    /// The length of an incompressible prefix that all keys share. It takes no space in an index,
    /// but a delete writes it again for each key.
    prefix_bytes: usize,
    /// The size of each incompressible value.
    value_bytes: usize,
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_ends_when_its_disk_is_full() {
    let puts = Puts { prefix_bytes: 0, value_bytes: 32 << 10 };
    fill_and_delete(Size { fills: 2, disk_bytes: 128 << 20, puts }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute; run by `make test-long`"]
async fn long_keys_that_have_filled_the_smallest_disk_can_be_deleted() {
    let puts = Puts { prefix_bytes: 4000, value_bytes: 10 };
    fill_and_delete(Size { fills: 1, disk_bytes: 64 << 20, puts }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 5 minutes; run by `make test-long`"]
async fn no_member_ends_when_its_disk_is_filled_ten_times() {
    let puts = Puts { prefix_bytes: 0, value_bytes: 8 << 10 };
    fill_and_delete(Size { fills: 10, disk_bytes: 300 << 20, puts }).await;
}

/// Fills the disks until puts are rejected. All members must stay up, and must accept puts again
/// after a deletion and a compaction. During every other fill, they are also defragmented.
async fn fill_and_delete(Size { fills, disk_bytes, puts }: Size) {
    let mut cluster = clusters::unstarted(3, &[]);
    let disks: Vec<_> =
        (0..3).map(|node| SmallDisk::with_size(&mut cluster, node, disk_bytes)).collect();
    cluster.start_all_stable().await;
    for fill in 0..fills {
        let start = Instant::now();
        let mut operators = JoinSet::new();
        if fill % 2 == 1 {
            for node in 0..3 {
                operators.spawn(defragment_repeatedly(cluster.connection(node)));
            }
        }
        let (written, min_free) = fill_up(&cluster, &disks, puts, SEED + fill).await;
        operators.shutdown().await;
        println!("fill {fill}: {written} writes in {:?}, {min_free} bytes free", start.elapsed());
        for node in 0..3 {
            cluster.process(node).check().expect("member is still running");
        }
        delete_and_compact(&cluster).await;
        for node in 0..3 {
            until_put_error_is(&cluster, node, None).await;
            cluster.process(node).check().expect("member is still running");
        }
        println!("fill {fill}: over after {:?}", start.elapsed());
    }
}

/// Writes random keys until all puts are rejected. Returns the number of writes, and the
/// smallest free space on any disk.
async fn fill_up(cluster: &Cluster, disks: &[SmallDisk], puts: Puts, seed: u64) -> (u64, u64) {
    println!("seed {seed}");
    let is_full = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let connection = cluster.connection(client as usize % 3);
        let random = Random::new(seed * CLIENTS + client);
        clients.spawn(write(connection, random, puts, is_full.clone()));
    }
    let start = Instant::now();
    let mut min_free = u64::MAX;
    let mut rejected_since = None;
    let mut probe = cluster.connection(0);
    while rejected_since.is_none_or(|since: Instant| since.elapsed() < REJECTED_FOR) {
        assert!(start.elapsed() < FILL_TIMEOUT, "the disks did not fill up");
        min_free =
            disks.iter().map(SmallDisk::free).min().expect("at least one disk").min(min_free);
        let put = PutRequest { key: "probe".into(), ..PutRequest::default() };
        rejected_since = match probe.put(put, STEP_TIMEOUT).await {
            Err(status) if status.message() == NO_SPACE => rejected_since.or(Some(Instant::now())),
            _ => None,
        };
        tokio::time::sleep(BACKOFF).await;
    }
    is_full.store(true, Ordering::Relaxed);
    let written = clients.join_all().await.into_iter().sum();
    (written, min_free)
}

async fn write(
    mut connection: Connection,
    mut random: Random,
    puts: Puts,
    is_full: Arc<AtomicBool>,
) -> u64 {
    let prefix = random_value(&mut Random::new(SEED), puts.prefix_bytes);
    let mut written = 0;
    while !is_full.load(Ordering::Relaxed) {
        let value = random_value(&mut random, puts.value_bytes);
        let key = [b"fill/", &prefix[..], &random.below(u64::MAX).to_be_bytes()].concat();
        let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
        match connection.put(put, STEP_TIMEOUT).await {
            Ok(_) => written += 1,
            Err(_) => tokio::time::sleep(BACKOFF).await,
        }
    }
    written
}

async fn defragment_repeatedly(mut connection: Connection) {
    loop {
        // This fails when too little space is left.
        let _ = connection.defragment(FILL_TIMEOUT).await;
        tokio::time::sleep(BACKOFF).await;
    }
}

/// Tries to delete everything at once, through all members. Then it follows the runbook.
async fn delete_and_compact(cluster: &Cluster) {
    let delete = DeleteRangeRequest {
        key: "fill/".into(),
        range_end: "fill0".into(),
        ..DeleteRangeRequest::default()
    };
    let mut attempts = JoinSet::new();
    for node in 0..3 {
        let mut connection = cluster.connection(node);
        let delete = delete.clone();
        attempts.spawn(async move { connection.delete_range(delete, FILL_TIMEOUT).await });
    }
    for status in attempts.join_all().await.into_iter().filter_map(Result::err) {
        assert_eq!(status.message(), "etcdserver: request is too large");
    }

    let endpoints = cluster.endpoints().join(",");
    cli::run(&endpoints, "del --prefix fill/ --compact");
    assert_eq!(cli::run(&endpoints, "get --prefix fill/ --keys-only --limit 1").trim(), "");
}

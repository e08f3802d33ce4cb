//! Tests that fill small disks repeatedly, with the default limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use balsa_testkit::Random;
use balsa_testkit::client::Connection;
use balsa_testkit::process::snapshots::random_value;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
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
    /// The size of each incompressible value.
    value_bytes: usize,
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_ends_when_its_disk_is_full() {
    fill_and_delete(Size { fills: 2, disk_bytes: 128 << 20, value_bytes: 32 << 10 }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 5 minutes; run by `make test-long`"]
async fn no_member_ends_when_its_disk_is_filled_ten_times() {
    fill_and_delete(Size { fills: 10, disk_bytes: 300 << 20, value_bytes: 8 << 10 }).await;
}

/// Fills the disks until puts are rejected. All members must stay up, and must accept puts again
/// after a deletion and a compaction. During every other fill, they are also defragmented.
async fn fill_and_delete(Size { fills, disk_bytes, value_bytes }: Size) {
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
        let (written, min_free) = fill_up(&cluster, &disks, value_bytes, SEED + fill).await;
        operators.shutdown().await;
        println!("fill {fill}: {written} writes in {:?}, {min_free} bytes free", start.elapsed());
        for node in 0..3 {
            cluster.process(node).check().expect("member is still running");
        }
        let leader = cluster.wait_leader().await;
        delete_and_compact(&mut cluster.connection(leader)).await;
        for node in 0..3 {
            until_put_error_is(&cluster, node, None).await;
            cluster.process(node).check().expect("member is still running");
        }
        println!("fill {fill}: over after {:?}", start.elapsed());
    }
}

/// Writes random keys until all puts are rejected. Returns the number of writes, and the
/// smallest free space on any disk.
async fn fill_up(
    cluster: &Cluster,
    disks: &[SmallDisk],
    value_bytes: usize,
    seed: u64,
) -> (u64, u64) {
    println!("seed {seed}");
    let is_full = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let connection = cluster.connection(client as usize % 3);
        let random = Random::new(seed * CLIENTS + client);
        clients.spawn(write(connection, random, value_bytes, is_full.clone()));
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
    value_bytes: usize,
    is_full: Arc<AtomicBool>,
) -> u64 {
    let mut written = 0;
    while !is_full.load(Ordering::Relaxed) {
        let value = random_value(&mut random, value_bytes);
        let key = format!("fill/{:016x}", random.below(u64::MAX));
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

async fn delete_and_compact(connection: &mut Connection) {
    let delete = DeleteRangeRequest {
        key: "fill/".into(),
        range_end: "fill0".into(),
        ..DeleteRangeRequest::default()
    };
    let deleted =
        connection.delete_range(delete, FILL_TIMEOUT).await.expect("delete on a full disk");
    let revision = deleted.header.expect("response header").revision;
    connection.compact(revision, FILL_TIMEOUT).await.expect("compact on a full disk");
}

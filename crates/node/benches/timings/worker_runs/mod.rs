//! Measures the steps of one write on all nodes, and draws them.
//!
//! With `BALSA_LOG=balsa::worker_runs=trace`, the nodes log each run of a worker. The test sends
//! one write at a time, and waits until all nodes have applied it. Then it draws the runs of a
//! typical write on a common time axis.

mod picture;
mod trace;

use std::time::{SystemTime, UNIX_EPOCH};

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::process::{CALL_TIMEOUT, Cluster};
use balsa_testkit::wait::until;

use self::picture::Picture;
use self::trace::{Run, Trace};

/// The number of measured writes.
const WRITES: usize = 40;

/// The number of writes before the measurement, to fill caches.
const WARM_UP: usize = 100;

/// A write on three idle nodes must cause exactly one sync on each node.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_causes_one_sync_on_each_node() {
    let mut cluster =
        Cluster::start_with_env(3, &[], &[("BALSA_LOG", "balsa::worker_runs=trace".into())]).await;
    let leader = cluster.wait_leader().await;
    let mut connection = cluster.connection(leader);
    for number in 0..WARM_UP {
        connection.put(put(number), CALL_TIMEOUT).await.expect("write to the leader");
    }
    let mut trace = Trace::open(&cluster, leader);
    let mut writes = Vec::new();
    for number in WARM_UP..WARM_UP + WRITES {
        let sent = now_us();
        connection.put(put(number), CALL_TIMEOUT).await.expect("write to the leader");
        let responded = now_us();
        writes.push(Write { sent, responded, runs: runs_until_applied(&mut trace, sent).await });
    }
    writes.sort_by_key(|write| write.responded - write.sent);
    let median = &writes[WRITES / 2];
    println!("{}", Picture { sent: median.sent, responded: median.responded, runs: &median.runs });

    let single = writes.iter().filter(|write| write.has_one_sync_per_node()).count();
    println!("{WRITES} writes: {single} with one sync per node");
    // Other processes may occasionally delay a thread or a frame.
    assert!(single * 10 >= WRITES * 9, "{single} of {WRITES} writes have one sync per node");
}

/// A write, with all worker runs until every node has applied it. Times are in Unix microseconds.
struct Write {
    sent: u64,
    responded: u64,
    runs: Vec<Run>,
}

impl Write {
    fn has_one_sync_per_node(&self) -> bool {
        (0..3).all(|node| self.syncs().filter(|sync| sync.node == node).count() == 1)
    }

    fn syncs(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| run.worker == "Log")
    }
}

/// Waits until all nodes have applied the write that was sent at this time. Returns the runs of
/// workers from then until the last node has applied it.
async fn runs_until_applied(trace: &mut Trace, sent: u64) -> Vec<Run> {
    let mut runs = until("all nodes to apply a write", async || {
        let runs = trace.runs_since(sent);
        let has_applied = |node| runs.iter().any(|run| run.node == node && run.worker == "Apply");
        if (0..3).all(has_applied) { Ok(runs) } else { Err(runs) }
    })
    .await;

    let last = runs.iter().rposition(|run| run.worker == "Apply");
    runs.truncate(last.map_or(0, |last| last + 1));
    runs
}

fn put(number: usize) -> PutRequest {
    let key = format!("traced {number}").into();
    PutRequest { key, value: "value".into(), ..PutRequest::default() }
}

fn now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is after the epoch");
    u64::try_from(since.as_micros()).expect("time fits in u64")
}

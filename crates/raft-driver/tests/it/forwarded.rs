//! Tests of a forwarded write whose leader crashes at any moment.
//!
//! A forwarded write takes a number of steps: worker runs and frame deliveries. The test repeats
//! the same write and crashes the leader before the first step, then before the second, and so on.
//! The write must be applied exactly once. The client retries if the error is "rejected"; there
//! must be no other error.

use std::collections::BTreeSet;
use std::time::Duration;

use balsa_raft_core::{Limits, NodeId};
use balsa_raft_driver::request::{CallId, RequestError};

use crate::support::cluster::Cluster;

/// An upper bound for the steps of a write.
const MAX_STEPS: usize = 1000;

/// The maximum number of attempts per write.
const MAX_CALLS: usize = 20;

const TEXT: &str = "forwarded";

/// How the leader crashes.
#[derive(Clone, Copy, Debug)]
struct Crash {
    /// Whether the frames that it has sent still arrive, as after `kill -9`. After a power loss
    /// they do not.
    frames_arrive: bool,
    /// Whether it restarts before another node is elected.
    restarts_at_once: bool,
}

const CRASHES: [Crash; 4] = [
    Crash { frames_arrive: false, restarts_at_once: false },
    Crash { frames_arrive: false, restarts_at_once: true },
    Crash { frames_arrive: true, restarts_at_once: false },
    Crash { frames_arrive: true, restarts_at_once: true },
];

/// When a client retries its write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    /// Only after "rejected" errors.
    WhereSafe,
    /// Also when the leader crashes, although the write may have been applied.
    AtCrash,
}

#[test]
fn a_forwarded_write_is_applied_exactly_once_whenever_the_leader_crashes() {
    check_exactly_once(2);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn a_forwarded_write_is_applied_exactly_once_whenever_the_leader_crashes_long() {
    check_exactly_once(10);
}

/// Each seed schedules the workers in a different order.
fn check_exactly_once(seeds: u64) {
    let mut numbers_of_calls = BTreeSet::new();
    for seed in 0..seeds {
        for crash in CRASHES {
            let results = crash_before_each_step(seed, crash, Retry::WhereSafe);
            for (steps, (calls, times)) in results.into_iter().enumerate() {
                assert_eq!(times, 1, "seed {seed}, {crash:?} after {steps} steps");
                numbers_of_calls.insert(calls);
            }
        }
    }
    assert!(numbers_of_calls.is_superset(&[1, 2].into()), "some writes are lost, and some are not");
}

/// Checks that the test above would catch a client that retries writes with an unknown outcome.
#[test]
fn a_client_that_retries_without_a_response_writes_twice() {
    let results = CRASHES.map(|crash| crash_before_each_step(0, crash, Retry::AtCrash));
    assert!(results.concat().iter().any(|(_, times)| *times > 1), "no write was applied twice");
}

/// Crashes the leader before the first step of a write, before the second, and so on. Returns
/// how many times the client sent the write, and how many times it was applied.
fn crash_before_each_step(seed: u64, crash: Crash, retry: Retry) -> Vec<(usize, usize)> {
    let results: Vec<_> =
        (0..MAX_STEPS).map_while(|steps| crash_after(seed, steps, crash, retry)).collect();
    assert!((5..MAX_STEPS).contains(&results.len()), "seed {seed}: {} steps", results.len());
    results
}

/// Crashes the leader after `steps` steps of a write. Returns `None` if the write completed
/// earlier.
fn crash_after(seed: u64, steps: usize, crash: Crash, retry: Retry) -> Option<(usize, usize)> {
    let mut cluster = Cluster::new(3, seed, Limits::default());
    let leader = cluster.leader();
    // Wait until the new leader has done its initial work.
    cluster.run_for(Duration::from_secs(3));
    let node = NodeId(1 + leader.0 % 3);
    let call = cluster.write(node, TEXT);
    for _ in 0..steps {
        cluster.step();
        if cluster.responses.contains_key(&(node, call)) {
            return None;
        }
    }
    if crash.frames_arrive {
        cluster.deliver_frames_from(leader);
    }
    cluster.crash(leader);
    if crash.restarts_at_once {
        cluster.start(leader);
    }
    let call = if retry == Retry::AtCrash { cluster.write(node, TEXT) } else { call };
    let calls = write_until_response(&mut cluster, node, call);
    if !crash.restarts_at_once {
        cluster.leader();
        cluster.start(leader);
    }
    cluster.leader();
    // Wait until all frames have arrived.
    cluster.run_for(Duration::from_secs(10));
    let times = [1, 2, 3].map(|id| {
        let texts = cluster.texts(NodeId(id));
        texts.iter().filter(|(_, text)| text == TEXT).count()
    });
    assert!(times.iter().all(|each| *each == times[0]), "the nodes differ: {times:?}");
    Some((calls, times[0]))
}

/// Waits for the response, retrying while the write is rejected. Returns the number of calls.
fn write_until_response(cluster: &mut Cluster, node: NodeId, mut call: CallId) -> usize {
    for calls in 1..=MAX_CALLS {
        match cluster.response(node, call) {
            Ok(_) => return calls,
            Err(RequestError::Unknown(why)) => panic!("the outcome is unknown: {why}"),
            Err(RequestError::Rejected(_)) => {
                cluster.run_for(Duration::from_millis(500));
                call = cluster.write(node, TEXT);
            }
        }
    }
    panic!("the write failed {MAX_CALLS} times");
}

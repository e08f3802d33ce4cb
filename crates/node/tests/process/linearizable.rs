//! Tests that reads and writes are linearizable (Herlihy and Wing, 1990) while nodes and links
//! fail.
//!
//! Every response carries a revision, and the revisions order all calls. The first check verifies
//! that the times and values of the calls agree with this order. The second is the simulator's
//! checker: it ignores revisions, includes the writes that got no response, and searches for a
//! valid order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_sim::linearizability::{self, Action, Operation};
use balsa_testkit::client::Connection;
use balsa_testkit::process::joining::add_read_replica;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, FIRST_REVISION, Network, WatchingClient};
use balsa_testkit::wait::until;
use bytes::Bytes;
use tokio::task::JoinSet;

const CLIENTS: u64 = 8;
const KEYS: u64 = 4;

/// How long a client waits for a response.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// A completed call.
#[derive(Clone, Debug)]
struct Call {
    key: u64,
    began: Duration,
    ended: Duration,
    revision: i64,
    done: Done,
}

#[derive(Clone, Debug)]
enum Done {
    Put {
        value: u64,
    },
    /// The value that was read, with the revision of its write.
    Got(Option<(u64, i64)>),
}

/// What the clients share with the test.
#[derive(Default)]
struct Shared {
    must_stop: AtomicBool,
    next_value: AtomicU64,
    completed: AtomicU64,
}

impl Shared {
    async fn wait_for_more_calls(&self, calls: u64) {
        let enough = self.completed.load(Ordering::Relaxed) + calls;
        until("more calls", async || self.completed.load(Ordering::Relaxed) >= enough).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_with_kills_pauses_and_partitions_is_linearizable() {
    check_history(4, 50, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_at_read_replicas_is_linearizable() {
    check_history(8, 30, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes; run by `make test-long`"]
async fn a_long_history_with_kills_pauses_and_partitions_is_linearizable() {
    check_history(32, 2_000, 0).await;
    check_history(32, 1_000, 2).await;
}

/// Injects faults, with `calls_per_step` completed calls during each and between them. If there are
/// read replicas, the clients use only those.
async fn check_history(faults: usize, calls_per_step: u64, read_replicas: usize) {
    let mut cluster = Cluster::unstarted(3, &[FAST_ELECTIONS], &[]);
    let replicas: Vec<_> = (0..read_replicas).map(|_| add_read_replica(&mut cluster)).collect();
    let used = if replicas.is_empty() { vec![0, 1, 2] } else { replicas };
    let network = Network::between(&mut cluster).await;
    let shared = Arc::new(Shared::default());
    let start = Instant::now();
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let connections: Vec<_> = used.iter().map(|node| cluster.connection(*node)).collect();
        clients.spawn(use_keys(client, connections, start, shared.clone()));
    }

    let endpoints = used.iter().rev().map(|node| cluster.endpoints().swap_remove(*node));
    let mut watcher = WatchingClient::new(endpoints.collect(), FIRST_REVISION);
    for number in 0..faults {
        shared.wait_for_more_calls(calls_per_step).await;
        watcher.read_through(cluster.revision(used[0]).await).await;
        let during = shared.wait_for_more_calls(calls_per_step);
        inject_fault(&mut cluster, &network, number, during).await;
    }
    shared.wait_for_more_calls(calls_per_step).await;

    shared.must_stop.store(true, Ordering::Relaxed);
    let (calls, unanswered): (Vec<_>, Vec<_>) = clients.join_all().await.into_iter().unzip();
    let calls = calls.concat();
    let unanswered = unanswered.concat();
    let puts = calls.iter().filter(|call| matches!(call.done, Done::Put { .. })).count();
    println!("{} calls completed, {puts} of them puts, during {faults} faults", calls.len());
    assert!(puts.min(calls.len() - puts) as u64 > calls_per_step, "too few calls to check");
    check(&calls).expect("history is linearizable");
    println!("{} puts got no response", unanswered.len());
    let history = calls.iter().map(Call::operation).chain(unanswered);
    linearizability::check(history).unwrap_or_else(|why| panic!("{why}"));
}

/// Injects one fault until `during` completes: a kill, a partition, a pause or a cut link, in turn.
/// Four faults hit the leader, and the next four the last of the other nodes.
pub(crate) async fn inject_fault(
    cluster: &mut Cluster,
    network: &Network,
    number: usize,
    during: impl Future<Output = ()>,
) {
    let leader = cluster.wait_leader().await;
    let node = if number % 8 < 4 {
        leader
    } else {
        cluster.others(leader).pop().expect("there are other nodes")
    };
    match number % 4 {
        0 => cluster.kill_node(node),
        1 => network.partition(&[node]),
        2 => cluster.process(node).pause().expect("pause node"),
        _ => network.cut(node, (node + 1) % cluster.size()),
    }
    during.await;
    if number % 4 == 2 {
        cluster.process(node).resume().expect("resume node");
    }
    network.heal();
    cluster.start_all().await;
}

/// Writes and reads keys until `must_stop` is set. Returns the completed calls, and the writes that
/// got no response.
async fn use_keys(
    client: u64,
    mut connections: Vec<Connection>,
    start: Instant,
    shared: Arc<Shared>,
) -> (Vec<Call>, Vec<Operation<u64, u64>>) {
    let mut calls = Vec::new();
    let mut unanswered = Vec::new();
    let mut node = client as usize;
    for number in client.. {
        if shared.must_stop.load(Ordering::Relaxed) {
            break;
        }
        let at = node % connections.len();
        let connection = &mut connections[at];
        // The clients start with different keys, and each uses all keys over time.
        let key = (number * 7 + client) % KEYS;
        let began = start.elapsed();
        let name = Bytes::from(format!("key {key}"));
        let value = (number % 2 == 0).then(|| shared.next_value.fetch_add(1, Ordering::Relaxed));
        let response = match value {
            Some(value) => put(connection, name, value).await,
            None => get(connection, name).await,
        };
        match response {
            Some((revision, done)) => {
                calls.push(Call { key, began, ended: start.elapsed(), revision, done });
                shared.completed.fetch_add(1, Ordering::Relaxed);
            }
            None => {
                node += 1;
                // A write without a response may still take effect. Such a read does not matter.
                let put = value.map(|value| Action::Write(Some(value)));
                let began = micros(began);
                unanswered.extend(put.map(|action| Operation {
                    key,
                    start: began,
                    end: None,
                    action,
                }));
            }
        }
    }
    (calls, unanswered)
}

impl Call {
    /// The call in the form that the simulator's checker needs.
    fn operation(&self) -> Operation<u64, u64> {
        let action = match self.done {
            Done::Put { value } => Action::Write(Some(value)),
            Done::Got(found) => Action::Read(found.map(|(value, _)| value)),
        };
        let began = micros(self.began);
        let ended = Some(micros(self.ended));
        Operation { key: self.key, start: began, end: ended, action }
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).expect("time fits in u64")
}

async fn put(connection: &mut Connection, key: Bytes, value: u64) -> Option<(i64, Done)> {
    let put = PutRequest { key, value: value.to_string().into(), ..PutRequest::default() };
    let response = connection.put(put, CALL_TIMEOUT).await.ok()?;
    Some((response.header?.revision, Done::Put { value }))
}

async fn get(connection: &mut Connection, key: Bytes) -> Option<(i64, Done)> {
    let range = RangeRequest { key, ..RangeRequest::default() };
    let response = connection.range(range, CALL_TIMEOUT).await.ok()?;
    let found = response.kvs.first().map(|pair| {
        let value = std::str::from_utf8(&pair.value).ok().and_then(|text| text.parse().ok());
        (value.expect("parse value"), pair.mod_revision)
    });
    Some((response.header?.revision, Done::Got(found)))
}

/// Checks that revision order is a valid linearization: each call takes effect between its start
/// and its end, and each read returns the last write.
fn check(calls: &[Call]) -> Result<(), String> {
    // The value that each revision wrote, where a response reveals it.
    let mut written: BTreeMap<(u64, i64), u64> = BTreeMap::new();
    let mut revisions: BTreeMap<i64, &Call> = BTreeMap::new();
    for call in calls {
        let (revision, value) = match call.done {
            Done::Put { value } => {
                if let Some(other) = revisions.insert(call.revision, call) {
                    return Err(format!("one revision for two writes: {other:?} and {call:?}"));
                }
                (call.revision, value)
            }
            Done::Got(Some((value, revision))) => (revision, value),
            Done::Got(None) => continue,
        };
        let known = written.insert((call.key, revision), value);
        if known.is_some_and(|known| known != value) {
            return Err(format!("two responses disagree on a revision's value: {call:?}"));
        }
    }
    check_values(calls, &written)?;
    check_clocks(calls)
}

/// Checks that each read returned the last write of its key at its revision.
fn check_values(calls: &[Call], written: &BTreeMap<(u64, i64), u64>) -> Result<(), String> {
    for call in calls {
        let Done::Got(found) = &call.done else { continue };
        let last = written.range((call.key, 0)..=(call.key, call.revision)).next_back();
        let last = last.map(|((_, revision), value)| (*value, *revision));
        if last != *found {
            return Err(format!("{call:?} should have found {last:?}"));
        }
    }
    Ok(())
}

/// Checks each call that began after another one had ended: a read must have at least the revision
/// of the other call, and a write a higher one.
fn check_clocks(calls: &[Call]) -> Result<(), String> {
    let mut ends: Vec<&Call> = calls.iter().collect();
    ends.sort_by_key(|call| call.ended);
    let mut begins = ends.clone();
    begins.sort_by_key(|call| call.began);
    let mut ended = ends.into_iter().peekable();
    let mut newest = None::<&Call>;
    for call in begins {
        while let Some(before) = ended.next_if(|before| before.ended < call.began) {
            if newest.is_none_or(|newest| newest.revision < before.revision) {
                newest = Some(before);
            }
        }
        let Some(newest) = newest else { continue };
        let is_new = matches!(call.done, Done::Put { .. });
        if call.revision < newest.revision || is_new && call.revision == newest.revision {
            return Err(format!("{call:?} came after {newest:?} had ended"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(began: u64, ended: u64, revision: i64, done: Done) -> Call {
        let [began, ended] = [began, ended].map(Duration::from_millis);
        Call { key: 1, began, ended, revision, done }
    }

    fn put(start: u64, ended: u64, revision: i64) -> Call {
        call(start, ended, revision, Done::Put { value: revision as u64 })
    }

    fn got(start: u64, ended: u64, revision: i64, written: i64) -> Call {
        call(start, ended, revision, Done::Got(Some((written as u64, written))))
    }

    #[test]
    fn a_linearizable_history_is_accepted() {
        let blank = call(0, 1, 1, Done::Got(None));
        let of_an_unknown_write = got(40, 50, 4, 4);
        let calls = [blank, put(5, 20, 2), got(10, 15, 2, 2), put(18, 30, 3), of_an_unknown_write];
        check(&calls).expect("history is linearizable");
    }

    #[test]
    fn histories_that_are_not_linearizable_are_rejected() {
        let bad: [(&str, Vec<Call>); 6] = [
            ("a stale read", vec![put(0, 1, 2), put(2, 3, 3), got(4, 5, 2, 2)]),
            ("a read of the past", vec![put(0, 1, 2), put(2, 3, 3), got(4, 5, 3, 2)]),
            ("a lost write", vec![put(0, 1, 2), call(2, 3, 2, Done::Got(None))]),
            ("a write that went back", vec![put(0, 1, 5), put(2, 3, 4)]),
            ("two writes in one place", vec![put(0, 1, 2), put(0, 1, 2)]),
            ("two values", vec![put(0, 1, 2), call(0, 1, 2, Done::Got(Some((9, 2))))]),
        ];
        for (name, calls) in bad {
            check(&calls).expect_err(name);
        }
    }
}

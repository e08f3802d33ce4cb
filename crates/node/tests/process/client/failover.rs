//! The remote client under load, while members restart, die, hang or are cut off.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use balsa_client::kv::{KeyRange, KeyValue, Revision, Watch};
use balsa_client::{Client, ConnectError, Consistency, Error};
use balsa_sim::linearizability::{self, Action, Operation};
use balsa_testkit::ports;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Network};
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tokio::task::JoinSet;

use super::connect;
use super::suite::{LONG_TTL, soon};
use crate::linearizable::inject_fault;

const TASKS_PER_CLIENT: u64 = 3;
const KEYS: u64 = 4;

/// Tasks that write unique values and read them, and a watch for each client.
struct Load {
    shared: Arc<Shared>,
    tasks: JoinSet<Vec<Call>>,
    watches: Vec<Watch>,
}

struct Shared {
    start: Instant,
    must_stop: AtomicBool,
    next_value: AtomicU64,
    /// The number of successful calls of each client.
    succeeded: Vec<AtomicU64>,
}

#[derive(Debug)]
struct Call {
    operation: Operation<u64, u64>,
    error: Option<Error>,
}

impl Load {
    async fn start(clients: &[Client]) -> Load {
        let shared = Arc::new(Shared {
            start: Instant::now(),
            must_stop: AtomicBool::new(false),
            next_value: AtomicU64::new(0),
            succeeded: clients.iter().map(|_| AtomicU64::new(0)).collect(),
        });
        let mut watches = Vec::new();
        for client in clients {
            watches.push(client.list_and_watch(KeyRange::prefix("k/")).await.expect("watch").1);
        }

        let mut tasks = JoinSet::new();
        for (index, client) in clients.iter().enumerate() {
            for task in 0..TASKS_PER_CLIENT {
                tasks.spawn(use_keys(client.clone(), index, task, Arc::clone(&shared)));
            }
        }
        Load { shared, tasks, watches }
    }

    /// Waits until each client has made this many more successful calls.
    async fn wait_for(&self, calls: u64) {
        for succeeded in &self.shared.succeeded {
            let enough = succeeded.load(Ordering::Relaxed) + calls;
            until("more calls", async || succeeded.load(Ordering::Relaxed) >= enough).await;
        }
    }

    /// Stops the load, and checks its history and its watches. Returns the calls that failed.
    async fn finish(mut self, client: &Client) -> Vec<Call> {
        self.shared.must_stop.store(true, Ordering::Relaxed);
        let calls: Vec<Call> = self.tasks.join_all().await.into_iter().flatten().collect();
        let last = until("a last put", async || client.put("k/last", "").await).await.revision;

        // Only the load writes, so every revision has exactly one event.
        let mut histories = Vec::new();
        for watch in &mut self.watches {
            let mut history = Vec::new();
            for revision in 2..=last.0 {
                let event = soon(watch.next()).await.expect("an event").expect("the watch resumes");
                assert_eq!(event.kv.mod_revision, Revision(revision));
                history.extend((event.kv.key != "k/last").then(|| number(&event.kv)));
            }
            histories.push(history);
        }
        assert!(histories.iter().all(|history| *history == histories[0]));
        let applied = BTreeSet::from_iter(&histories[0]);
        assert_eq!(applied.len(), histories[0].len(), "a write was applied twice");

        let mut history = Vec::new();
        for Call { operation, error } in &calls {
            let may_count = error.as_ref().is_none_or(Error::is_outcome_unknown);
            if let Action::Write(Some(value)) = &operation.action {
                assert!(error.is_some() || applied.contains(value), "{operation:?} was lost");
                assert!(may_count || !applied.contains(value), "{operation:?} failed: {error:?}");
                history.extend(may_count.then(|| operation.clone()));
            } else if error.is_none() {
                history.push(operation.clone());
            }
        }
        linearizability::check(history).unwrap_or_else(|why| panic!("{why}"));

        let mut errors = BTreeMap::new();
        for error in calls.iter().filter_map(|call| call.error.as_ref()) {
            *errors.entry(error.to_string()).or_insert(0) += 1;
        }
        println!("{} calls, {} writes applied, errors: {errors:?}", calls.len(), applied.len());
        calls.into_iter().filter(|call| call.error.is_some()).collect()
    }
}

fn number(kv: &KeyValue) -> u64 {
    str::from_utf8(&kv.value).ok().and_then(|text| text.parse().ok()).expect("parse the value")
}

async fn use_keys(client: Client, index: usize, task: u64, shared: Arc<Shared>) -> Vec<Call> {
    let now = || shared.start.elapsed().as_micros() as u64;
    let mut calls = Vec::new();
    for step in (task..).take_while(|_| !shared.must_stop.load(Ordering::Relaxed)) {
        let key = (step / 2 + task) % KEYS;
        let start = now();
        let (action, error) = if step % 2 == 0 {
            let value = shared.next_value.fetch_add(1, Ordering::Relaxed);
            let put = client.put(format!("k/{key}"), value.to_string()).await;
            (Action::Write(Some(value)), put.err())
        } else {
            match client.get(format!("k/{key}")).await {
                Ok(found) => (Action::Read(found.as_ref().map(number)), None),
                Err(error) => (Action::Read(None), Some(error)),
            }
        };

        let end = error.is_none().then(now);
        shared.succeeded[index].fetch_add(end.is_some().into(), Ordering::Relaxed);
        calls.push(Call { operation: Operation { key, start, end, action }, error });
        // Leave some CPU time to the tests that run beside this one.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    calls
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_fails_no_call() {
    restart_in_turn(1, 30).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute; run by `make test-long`"]
async fn many_rolling_restarts_fail_no_call() {
    restart_in_turn(10, 1_000).await;
}

async fn restart_in_turn(rounds: usize, calls_per_step: u64) {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let mut clients = Vec::new();
    for order in [[0, 1, 2], [1, 2, 0], [2, 0, 1]] {
        clients.push(connect(&cluster, &order).await);
    }
    let load = Load::start(&clients).await;

    for node in (0..3).cycle().take(3 * rounds) {
        load.wait_for(calls_per_step).await;
        assert!(cluster.process(node).stop(STEP_TIMEOUT).expect("stop node").success());
        load.wait_for(calls_per_step).await;
        cluster.start_node(node).await;
    }
    load.wait_for(calls_per_step).await;

    let failed = load.finish(&clients[0]).await;
    assert!(failed.is_empty(), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_pauses_and_partitions_fail_a_write_only_honestly() {
    survive_faults(4, 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes; run by `make test-long`"]
async fn many_kills_pauses_and_partitions_fail_a_write_only_honestly() {
    survive_faults(32, 300).await;
}

async fn survive_faults(faults: usize, calls_per_step: u64) {
    let mut cluster = Cluster::unstarted(3, &[FAST_ELECTIONS], &[]);
    let network = Network::between(&mut cluster).await;
    let mut clients = Vec::new();
    for first in 0..3 {
        let mut endpoints = cluster.endpoints();
        endpoints.rotate_left(first);
        clients.push(until("a client", async || Client::connect(&endpoints).await).await);
    }
    let load = Load::start(&clients).await;

    for number in 0..faults {
        load.wait_for(calls_per_step).await;
        inject_fault(&mut cluster, &network, number, load.wait_for(calls_per_step)).await;
    }
    load.wait_for(calls_per_step).await;

    for Call { operation, error } in load.finish(&clients[0]).await {
        let error = error.expect("the call has failed");
        let lacks_quorum = matches!(error, Error::NoLeader | Error::Unreachable(_));
        assert!(error.is_outcome_unknown() || lacks_quorum, "{operation:?}: {error:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_and_a_watch_leave_a_hung_member() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let hung = cluster.others(leader)[0];
    let writer = connect(&cluster, &[leader]).await;

    // A client may skip its first endpoint if that is slow.
    let hung_id = cluster.id(hung).await;
    let client = until("a client of the follower", async || {
        let client = connect(&cluster, &[hung, leader]).await;
        let status = client.maintenance().member_status().await.ok()?;
        (status.member.0 == hung_id).then_some(client)
    })
    .await;
    let lock = client.lock("job", LONG_TTL).await.expect("lock");

    cluster.process(hung).pause().expect("pause node");
    writer.delete(lock.key().clone()).await.expect("delete");
    assert_eq!(client.get(lock.key().clone()).await, Ok(None));
    soon(lock.lost()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_a_write_certainly_fails_and_stale_reads_work() {
    let mut cluster = Cluster::start(2, &[FAST_ELECTIONS]).await;
    let builder = Client::builder(cluster.endpoints()).request_timeout(Duration::from_secs(1));
    let client = until("a client", async || builder.clone().connect().await).await;
    until("a put", async || client.put("k", "before").await).await;
    until("replication", async || cluster.revision(0).await >= 2).await;
    let mut impatient = client.watch(KeyRange::single("k")).expect("watch").require_leader();
    let mut patient = client.watch(KeyRange::single("later")).expect("watch");
    until("the watches", async || client.read_barrier().await).await;

    cluster.kill_node(1);
    assert_eq!(soon(impatient.next()).await, Some(Err(Error::NoLeader)));
    until("a rejection", async || client.put("other", "").await == Err(Error::NoLeader)).await;
    let read = async || client.range(KeyRange::single("k").into(), Consistency::Serializable).await;
    assert_eq!(until("a stale read", read).await.kvs[0].value, "before");

    cluster.start_all().await;
    until("a put", async || client.put("later", "").await).await;
    assert_eq!(soon(patient.next()).await.expect("an event").expect("resume").kv.key, "later");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_port_in_a_list_of_endpoints_is_skipped() {
    let cluster = Cluster::start(1, &[]).await;
    let list = format!("{}, {},\n", cluster.peer_url(0), cluster.endpoints()[0]);
    let client = Client::builder([list]).request_timeout(STEP_TIMEOUT).connect().await;
    client.expect("connect").put("k", "v").await.expect("put");
}

#[tokio::test]
async fn a_client_that_cannot_connect_says_why() {
    let address = ports::address();
    let connect =
        |endpoint: String, timeout| Client::builder([endpoint]).request_timeout(timeout).connect();

    let error = until("a refusal", async || {
        let error = connect(address.to_string(), Duration::from_millis(300)).await.err()?;
        error.to_string().contains("connection refused").then_some(error)
    })
    .await;
    assert!(error.to_string().starts_with(&format!("no connection to {address} (")), "{error}");
    assert!(matches!(error, ConnectError::Call(error) if !error.is_outcome_unknown()));

    let error = connect("ftp://host".to_owned(), Duration::MAX).await.expect_err("a bad scheme");
    assert!(error.to_string().starts_with("invalid endpoint ftp://host: the scheme"), "{error}");
    let none = Client::connect(Vec::<String>::new()).await;
    assert!(matches!(none, Err(ConnectError::Endpoints(_))), "{none:?}");
}

//! Tests that leases expire on time, and that renewals keep up, whatever happens to the leader.

use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::WatchCreateRequest;
use balsa_proto::etcdserverpb::watch_create_request::FilterType;
use balsa_proto::mvccpb::KeyValue;
use balsa_testkit::process::leases::{LeaseClients, attach, count_keys, grant, lazy, renew};
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, STEP_TIMEOUT, Watches, connect};
use tokio::time::sleep;

/// The election timeout. A new leader adds it to the TTL of each lease.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of keys attached to an unrenewed lease.
const KEYS: usize = 10;

/// How often the test polls for a lease's keys.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What happens to a leader.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// SIGKILL.
    Kill,
    /// SIGTERM.
    Stop,
    /// Paused until a previously granted lease has expired.
    Pause,
    /// A leader transfer.
    Transfer,
}

struct Plan {
    /// How many leases are kept alive.
    kept: i64,
    /// The TTL of all leases.
    ttl: Duration,
    /// What happens to each successive leader.
    losses: &'static [Loss],
    /// The minimum duration of the test.
    time: Duration,
    /// How late a lease may expire.
    delay: Duration,
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_survive_leaders_that_are_paused_or_killed() {
    let plan = Plan {
        kept: 1_000,
        ttl: Duration::from_secs(3),
        losses: &[Loss::Pause, Loss::Kill],
        time: Duration::ZERO,
        // For a slow machine.
        delay: Duration::from_secs(10),
    };
    replace_leaders(&plan).await;
}

/// Takes 11 minutes.
#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_thousand_leases_survive_five_leaders() {
    let plan = Plan {
        kept: 100_000,
        ttl: Duration::from_secs(60),
        losses: &[Loss::Kill, Loss::Pause, Loss::Transfer, Loss::Stop, Loss::Kill],
        time: Duration::from_secs(600),
        delay: Duration::from_secs(2),
    };
    replace_leaders(&plan).await;
}

/// Keeps many leases alive across leader changes. Each round also grants one lease that is never
/// renewed. Only those leases may expire, and they must expire on time.
async fn replace_leaders(plan: &Plan) {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.wait_leader().await;
    let start = Instant::now();
    let mut clients = LeaseClients::start(&cluster.endpoints(), plan.kept, plan.ttl).await;
    println!("{} leases granted in {:?}", plan.kept, start.elapsed());
    let start = Instant::now();
    let mut losses = plan.losses.iter();
    let mut expired = Vec::new();
    while start.elapsed() < plan.time || losses.len() > 0 {
        let id = plan.kept + 1 + expired.len() as i64;
        expire(&mut cluster, plan, id, losses.next().copied()).await;
        expired.push(id);
        clients.check();
    }
    let endpoint = &cluster.endpoints()[0];
    assert_eq!(count_keys(endpoint, "kept/").await, plan.kept, "keys of leases that were renewed");
    println!("{} renewals in {:?}", clients.renewals(), start.elapsed());
    check_deletions(endpoint, &expired).await;
}

/// Grants a lease that is never renewed, replaces the leader, and waits for the lease to expire.
async fn expire(cluster: &mut Cluster, plan: &Plan, id: i64, loss: Option<Loss>) {
    let leader = cluster.wait_leader().await;
    let other = cluster.others(leader)[0];
    let [old, endpoint] = [leader, other].map(|node| cluster.endpoints().swap_remove(node));
    let granted = Instant::now();
    grant(&connect(&endpoint).await, id, plan.ttl).await;
    let keys = (0..KEYS).map(|key| (format!("{}{key}", prefix(id)), id)).collect();
    attach(&endpoint, keys).await;
    let mut latest = Instant::now() + plan.ttl;
    let mut renewal = None;
    if let Some(loss) = loss {
        let process = cluster.process(leader);
        match loss {
            Loss::Kill => process.kill().expect("kill node"),
            Loss::Stop => {
                process.stop(STEP_TIMEOUT).expect("stop node");
            }
            Loss::Pause => {
                process.pause().expect("pause node");
                // The leader reads this request only after the lease has expired.
                renewal = Some(tokio::spawn(renew(lazy(&old), id..id + 1)));
            }
            Loss::Transfer => {
                let target = cluster.id(other).await;
                let moved = cluster.connection(leader).move_leader(target, CALL_TIMEOUT).await;
                moved.expect("transfer leadership");
            }
        }
        cluster.wait_other_leader(leader).await;
        latest = Instant::now() + plan.ttl + ELECTION_TIMEOUT;
    }
    while count_keys(&endpoint, &prefix(id)).await > 0 {
        assert!(Instant::now() < latest + plan.delay, "lease {id} should have expired: {loss:?}");
        sleep(POLL_INTERVAL).await;
    }
    let lasted = granted.elapsed();
    let now = Instant::now();
    let late = now.saturating_duration_since(latest);
    println!("{loss:?}: a lease of {:?} lasted {lasted:?}, {late:?} too long", plan.ttl);
    assert!(lasted >= plan.ttl, "lease {id} has expired early: {loss:?}");
    match loss {
        Some(Loss::Kill | Loss::Stop) => cluster.start_all().await,
        Some(Loss::Pause) => cluster.process(leader).resume().expect("resume node"),
        Some(Loss::Transfer) | None => {}
    }
    if let Some(renewal) = renewal {
        let ttls = renewal.await.expect("task panicked");
        assert!(
            ttls.as_ref().is_ok_and(|ttls| *ttls == [0]),
            "an expired lease was renewed: {ttls:?}"
        );
    }
}

/// A watch opened afterwards must return the deletions for exactly these expired leases, in one
/// revision per lease.
async fn check_deletions(endpoint: &str, expired: &[i64]) {
    let request = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 1,
        filters: vec![FilterType::Noput.into()],
        ..Default::default()
    };
    let mut watches = Watches::open(connect(endpoint).await, request).await.expect("open stream");
    let mut events = Vec::new();
    while events.len() < KEYS * expired.len() {
        events.extend(watches.next().await.expect("next response").events);
    }
    let deleted = events.into_iter().map(|event| event.kv.expect("event has a key"));
    let deleted: Vec<KeyValue> = deleted.collect();
    for (id, keys) in expired.iter().zip(deleted.chunks(KEYS)) {
        let prefix = prefix(*id);
        let revision = keys[0].mod_revision;
        let is_of_lease = |kv: &KeyValue| kv.key.starts_with(prefix.as_bytes());
        let are_together = keys.iter().all(|kv| is_of_lease(kv) && kv.mod_revision == revision);
        assert!(are_together, "lease {id} was not deleted in one revision: {keys:?}");
    }
}

/// The key prefix of an unrenewed lease.
fn prefix(id: i64) -> String {
    format!("expired{id}/")
}

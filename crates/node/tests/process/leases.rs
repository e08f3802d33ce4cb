//! Tests that leases neither expire early nor live forever, whatever happens to the leader.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use proto::mvccpb::KeyValue;
use testkit::client::Connection;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::codegen::tokio_stream;
use tonic::transport::{Channel, Endpoint};

use testkit::process::{CALL_TIMEOUT, Cluster, STEP_TIMEOUT, Watches, connect};

/// The election timeout. A new leader adds it to the TTL of each lease.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// How many leases one client keeps alive.
const LEASES_OF_CLIENT: i64 = 500;

/// The number of keys attached to an unrenewed lease.
const KEYS: usize = 10;

/// How many keys one transaction writes: etcd's limit.
const KEYS_AT_ONCE: usize = 128;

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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 11 minutes; run by `make test-long`"]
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
    let began = Instant::now();
    let mut clients = LeaseClients::start(&cluster.endpoints(), plan.kept, plan.ttl).await;
    println!("{} leases granted in {:?}", plan.kept, began.elapsed());
    let (began, mut losses, mut expired) = (Instant::now(), plan.losses.iter(), Vec::new());
    while began.elapsed() < plan.time || losses.len() > 0 {
        let id = plan.kept + 1 + expired.len() as i64;
        expire(&mut cluster, plan, id, losses.next().copied()).await;
        expired.push(id);
        clients.check();
    }
    let endpoint = &cluster.endpoints()[0];
    assert_eq!(count_keys(endpoint, "kept/").await, plan.kept, "keys of leases that were renewed");
    println!("{} renewals in {:?}", clients.renewals(), began.elapsed());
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
    let (mut latest, mut renewal) = (Instant::now() + plan.ttl, None);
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
    let (lasted, now) = (granted.elapsed(), Instant::now());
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
        let (prefix, revision) = (prefix(*id), keys[0].mod_revision);
        let is_of_lease = |kv: &KeyValue| kv.key.starts_with(prefix.as_bytes());
        let are_together = keys.iter().all(|kv| is_of_lease(kv) && kv.mod_revision == revision);
        assert!(are_together, "lease {id} was not deleted in one revision: {keys:?}");
    }
}

/// The key prefix of an unrenewed lease.
fn prefix(id: i64) -> String {
    format!("expired{id}/")
}

/// Clients that each keep many leases alive, with one key each.
pub struct LeaseClients {
    clients: JoinSet<()>,
    renewals: Arc<AtomicU64>,
}

impl LeaseClients {
    /// Grants leases with ids from 1, across all members. Their keep-alives start immediately.
    pub async fn start(endpoints: &[String], count: i64, ttl: Duration) -> LeaseClients {
        let channels: Vec<Channel> = endpoints.iter().map(|endpoint| lazy(endpoint)).collect();
        let (mut clients, renewals) = (JoinSet::new(), Arc::default());
        for (client, first) in (1..=count).step_by(LEASES_OF_CLIENT as usize).enumerate() {
            let leases = first..(first + LEASES_OF_CLIENT).min(count + 1);
            let member = client % endpoints.len();
            let grants = leases.clone().map(|id| {
                let channel = channels[member].clone();
                async move { grant(&channel, id, ttl).await }
            });
            grants.collect::<JoinSet<()>>().join_all().await;
            let keys = leases.clone().map(|id| (format!("kept/{id:06}"), id)).collect();
            attach(&endpoints[member], keys).await;
            clients.spawn(keep(channels.clone(), member, leases, ttl, Arc::clone(&renewals)));
        }
        LeaseClients { clients, renewals }
    }

    /// Checks that no lease has expired so far.
    pub fn check(&mut self) {
        assert!(self.clients.try_join_next().is_none(), "a client has lost a lease");
    }

    pub fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }
}

/// Renews leases three times per TTL, as etcd's Go client does. Fails over to the next member if
/// one does not respond.
async fn keep(
    channels: Vec<Channel>,
    mut member: usize,
    leases: Range<i64>,
    ttl: Duration,
    renewals: Arc<AtomicU64>,
) {
    loop {
        let next = tokio::time::Instant::now() + ttl / 3;
        let ttls = loop {
            let renewed = timeout(ttl / 3, renew(channels[member].clone(), leases.clone())).await;
            if let Ok(Ok(ttls)) = renewed {
                break ttls;
            }
            member = (member + 1) % channels.len();
            tokio::task::yield_now().await;
        };
        let lost = leases.clone().zip(&ttls).find(|(_, left)| **left != ttl.as_secs() as i64);
        assert_eq!(lost, None, "a lease expired despite timely renewals");
        renewals.fetch_add(ttls.len() as u64, Ordering::Relaxed);
        tokio::time::sleep_until(next).await;
    }
}

/// Renews leases on one stream. Returns their TTLs, which are 0 for those that are gone.
async fn renew(channel: Channel, leases: Range<i64>) -> Result<Vec<i64>, Status> {
    let requests = tokio_stream::iter(leases.clone().map(|id| LeaseKeepAliveRequest { id }));
    let responses = LeaseClient::new(channel).lease_keep_alive(requests).await?;
    let (mut responses, mut ttls) = (responses.into_inner(), Vec::new());
    for id in leases {
        let response =
            responses.message().await?.ok_or_else(|| Status::aborted("the stream ended"))?;
        assert_eq!(response.id, id, "responses are out of order");
        ttls.push(response.ttl);
    }
    Ok(ttls)
}

/// Grants a lease.
pub async fn grant(channel: &Channel, id: i64, ttl: Duration) {
    let request = LeaseGrantRequest { id, ttl: ttl.as_secs() as i64 };
    let granted = LeaseClient::new(channel.clone()).lease_grant(request).await;
    granted.expect("grant lease");
}

/// Writes keys, each with its lease.
pub async fn attach(endpoint: &str, keys: Vec<(String, i64)>) {
    let mut connection = Connection::new(endpoint);
    for keys in keys.chunks(KEYS_AT_ONCE) {
        let put = |(key, lease): &(String, i64)| {
            let put = PutRequest { key: key.clone().into(), lease: *lease, ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let txn = TxnRequest { success: keys.iter().map(put).collect(), ..Default::default() };
        connection.txn(txn, CALL_TIMEOUT).await.expect("write keys");
    }
}

/// The number of keys with a prefix that ends with `/`.
pub async fn count_keys(endpoint: &str, prefix: &str) -> i64 {
    let range = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix.replace('/', "0").into(),
        count_only: true,
        ..Default::default()
    };
    Connection::new(endpoint).range(range, STEP_TIMEOUT).await.expect("count keys").count
}

/// A channel that connects on first use, and reconnects after a failure.
fn lazy(endpoint: &str) -> Channel {
    Endpoint::from_shared(format!("http://{endpoint}")).expect("valid URL").connect_lazy()
}

//! The noisy-neighbour test: no client can hurt another.
//!
//! A [`QuietClient`] holds a lock, watches a key, and sends small requests. Beside it, every
//! [`Target`] of the leader suffers every kind of [`Abuse`]. The quiet client must not notice, and
//! each member must stay within its `--memory-limit`.

mod abuse;
mod quiet;
mod targets;

use std::time::{Duration, Instant};

use balsa_proto::balsa::monitor::v1::SearchRequest;
use balsa_proto::balsa::monitor::v1::monitor_client::MonitorClient;
use balsa_proto::etcdserverpb::auth_client::AuthClient;
use balsa_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    DeleteRangeRequest, PutRequest, WatchCreateRequest,
};
use balsa_testkit::client::Connection;
use balsa_testkit::ports;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, Watches, connect};

use abuse::Abuse;
use quiet::{Period, QuietClient};
use targets::{Protocol, Target};

const MEMORY_LIMIT: u64 = 512 << 20;

/// The limits for the quiet client's p99, and for the slowest `/livez`.
const MAX_P99: Duration = Duration::from_millis(250);
const MAX_LIVEZ: Duration = Duration::from_secs(1);

/// The number of small keys that are deleted at once.
const DELETED_KEYS: usize = 100_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_client_is_not_delayed_by_abuse_of_any_target() {
    let mut test = Test::start(false).await;
    test.abuse_by_protocol(Duration::from_secs(5)).await;
    for target in test.targets.clone() {
        for abuse in Abuse::ALL {
            let name = format!("{abuse:?} {:?} {}", target.protocol, target.path);
            test.abuse(name, abuse, vec![target.clone()], Duration::from_secs(1)).await;
        }
    }
    test.delete_many_keys().await;
    test.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_is_not_delayed_by_abuse_without_a_login() {
    let mut test = Test::start(true).await;
    test.abuse_by_protocol(Duration::from_secs(5)).await;
    test.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_client_is_not_delayed_by_searches_of_two_million_keys() {
    const KEYS: usize = 2_000_000;
    let mut test = Test::start(false).await;
    fill(&test.endpoint, "many/", KEYS, 100).await;
    println!("filling: {}", test.quiet.end_period());
    let mut monitor = MonitorClient::new(connect(&test.endpoint).await);
    for _ in 0..5 {
        let prefix = "many/".into();
        let text = "absent".into();
        let mut request = SearchRequest { prefix, text, in_values: true, ..Default::default() };
        let mut examined = 0;
        let start = Instant::now();
        while examined == 0 || !request.start.is_empty() {
            let step = monitor.search(request.clone()).await.expect("search").into_inner();
            (examined, request.start) = (examined + step.examined, step.next);
        }
        assert_eq!(examined, KEYS as u64);
        test.end_period(format!("a search of {:?}", start.elapsed()));
    }
    test.finish().await;
}

struct Test {
    quiet: QuietClient,
    targets: Vec<Target>,
    endpoint: String,
    periods: Vec<(String, Period)>,
    _cluster: Cluster,
}

impl Test {
    /// Starts three members with 14 MB under `noisy/large/`. With `has_users`, only the quiet
    /// client is logged in.
    async fn start(has_users: bool) -> Test {
        let limit = format!("--memory-limit={MEMORY_LIMIT}");
        let mut cluster = Cluster::unstarted(3, &[&limit], &[]);
        let metrics: Vec<_> = (0..cluster.size()).map(|_| ports::address().to_string()).collect();
        for (node, address) in metrics.iter().enumerate() {
            cluster.add_flags(node, &format!("--listen-metrics-urls=http://{address}"));
        }
        cluster.start_all().await;
        let leader = cluster.wait_leader().await;
        let endpoint = cluster.endpoints().swap_remove(leader);
        fill(&endpoint, "noisy/large/", 1400, 10_000).await;
        let token = if has_users { Some(enable_auth(&endpoint).await) } else { None };
        let quiet = QuietClient::start(&endpoint, token, cluster.pids()).await;
        let targets = targets::all(&endpoint, &metrics[leader]);
        Test { quiet, targets, endpoint, periods: Vec::new(), _cluster: cluster }
    }

    /// Abuses all targets of one protocol at a time.
    async fn abuse_by_protocol(&mut self, duration: Duration) {
        for protocol in [Protocol::Grpc, Protocol::Http, Protocol::WebSocket] {
            for abuse in Abuse::ALL {
                let targets = self.targets.iter().filter(|target| target.protocol == protocol);
                let name = format!("{abuse:?} {protocol:?}");
                self.abuse(name, abuse, targets.cloned().collect(), duration).await;
            }
        }
    }

    async fn abuse(
        &mut self,
        name: String,
        abuse: Abuse,
        targets: Vec<Target>,
        duration: Duration,
    ) {
        let requests = abuse.run(targets, duration).await;
        assert!(requests > 0, "{name}: nothing was sent");
        self.end_period(format!("{name} ({requests} requests)"));
    }

    /// Deletes many keys, while 200 streams watch them without reading.
    async fn delete_many_keys(&mut self) {
        fill(&self.endpoint, "doomed/", DELETED_KEYS, 100).await;
        let key = bytes::Bytes::from("doomed/");
        let range_end = bytes::Bytes::from("doomed0");
        let watch = WatchCreateRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            prev_kv: true,
            ..Default::default()
        };
        let mut streams = Vec::new();
        for _ in 0..200 {
            let channel = connect(&self.endpoint).await;
            let mut stream = Watches::open(channel, watch.clone()).await.expect("open watch");
            assert!(stream.next().await.expect("watch is created").created);
            streams.push(stream);
        }
        self.end_period("filling".to_owned());
        let start = Instant::now();
        let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
        let deleted = Connection::new(&self.endpoint).delete_range(delete, STEP_TIMEOUT).await;
        assert_eq!(deleted.expect("delete").deleted, DELETED_KEYS as i64);
        println!("deleted in {:?}", start.elapsed());
        println!("while the delete was applied: {}", self.quiet.end_period_after_requests().await);
        // Measure for longer than the 3 s after which stalled streams are reset.
        tokio::time::sleep(Duration::from_secs(4)).await;
        self.end_period("unread events of the delete".to_owned());
    }

    fn end_period(&mut self, name: String) {
        let period = self.quiet.end_period();
        println!("{name}: {period}");
        self.periods.push((name, period));
    }

    async fn finish(self) {
        let all = self.quiet.stop().await;
        println!("in total: {all}");
        assert!(all.memory <= MEMORY_LIMIT, "a member exceeded its memory limit");

        let mut latencies: Vec<_> =
            self.periods.iter().flat_map(|(_, period)| period.latencies.clone()).collect();
        latencies.sort_unstable();
        let p99 = latencies[latencies.len() * 99 / 100];
        assert!(p99 < MAX_P99 && all.livez < MAX_LIVEZ, "p99 {p99:?}, /livez {:?}", all.livez);
    }
}

async fn fill(endpoint: &str, prefix: &str, keys: usize, value_bytes: usize) {
    let put = |number| {
        let key = format!("{prefix}{number:07}").into();
        PutRequest { key, value: vec![7; value_bytes].into(), ..Default::default() }
    };
    Connection::new(endpoint).put_all((0..keys).map(put)).await;
}

/// Returns a token of `root`.
async fn enable_auth(endpoint: &str) -> String {
    let mut auth = AuthClient::new(connect(endpoint).await);
    let name = "root".to_owned();
    let password = "pw".to_owned();
    let user =
        AuthUserAddRequest { name: name.clone(), password: password.clone(), ..Default::default() };
    auth.user_add(user).await.expect("add user");
    let role = AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
    auth.user_grant_role(role).await.expect("grant role");
    auth.auth_enable(AuthEnableRequest {}).await.expect("enable auth");
    auth.authenticate(AuthenticateRequest { name, password })
        .await
        .expect("log in")
        .into_inner()
        .token
}

//! The client that must not be hurt, and what is measured beside it.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::watch_client::WatchClient;
use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCreateRequest,
    WatchRequest,
};
use balsa_proto::v3lockpb::LockRequest;
use balsa_proto::v3lockpb::lock_client::LockClient;
use balsa_testkit::client::http_get;
use balsa_testkit::process::{CALL_TIMEOUT, anonymous_memory, connect};
use bytes::Bytes;
use futures_util::stream;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::interceptor::InterceptedService;

const TTL: Duration = Duration::from_secs(5);
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const KEY: &str = "quiet/key";

/// What was measured during some time.
#[derive(Clone, Default)]
pub(crate) struct Period {
    /// Of each read, and of each write until its event has arrived.
    pub latencies: Vec<Duration>,
    /// The slowest `/livez`.
    pub livez: Duration,
    /// The most anonymous memory of any member, in bytes.
    pub memory: u64,
}

/// Runs on its own thread, which panics if the client is hurt.
pub(crate) struct QuietClient {
    current: Arc<Mutex<Period>>,
    total: Period,
    stop: CancellationToken,
    thread: JoinHandle<()>,
}

impl QuietClient {
    /// Returns once the client has its lock and its watch.
    pub(crate) async fn start(
        endpoint: &str,
        token: Option<String>,
        pids: Vec<u32>,
    ) -> QuietClient {
        let current = Arc::<Mutex<Period>>::default();
        let stop = CancellationToken::new();
        let endpoint = endpoint.to_owned();
        let period = Arc::clone(&current);
        let stopped = stop.clone();
        let (ready, is_ready) = oneshot::channel();
        let run = async move {
            tokio::select! {
                () = use_store(&endpoint, token, &period, ready) => {}
                () = probe(&endpoint, &period) => {}
                () = sample_memory(&pids, &period) => {}
                () = stopped.cancelled() => {}
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let thread = thread::spawn(move || runtime.expect("build runtime").block_on(run));
        is_ready.await.expect("the quiet client starts");
        QuietClient { current, total: Period::default(), stop, thread }
    }

    /// Returns what was measured since the last call.
    pub(crate) fn end_period(&mut self) -> Period {
        assert!(!self.thread.is_finished(), "the quiet client was hurt");
        let period = std::mem::take(&mut *self.current.lock().expect("lock period"));
        self.total.latencies.extend(&period.latencies);
        self.total.livez = self.total.livez.max(period.livez);
        self.total.memory = self.total.memory.max(period.memory);
        period
    }

    /// Like [`QuietClient::end_period`], once a read and a write have shown that all is well.
    pub(crate) async fn end_period_after_requests(&mut self) -> Period {
        let count = || self.current.lock().expect("lock period").latencies.len();
        let before = count();
        while count() < before + 3 && !self.thread.is_finished() {
            sleep(REQUEST_INTERVAL).await;
        }
        self.end_period()
    }

    /// Returns the total.
    pub(crate) async fn stop(mut self) -> Period {
        self.end_period_after_requests().await;
        self.stop.cancel();
        self.thread.join().expect("the quiet client is not hurt");
        self.total
    }
}

async fn use_store(
    endpoint: &str,
    token: Option<String>,
    period: &Mutex<Period>,
    ready: oneshot::Sender<()>,
) {
    let token = token.map(|token| token.parse::<AsciiMetadataValue>().expect("token is ASCII"));
    let channel =
        InterceptedService::new(connect(endpoint).await, move |mut request: Request<()>| {
            if let Some(token) = &token {
                request.metadata_mut().insert("token", token.clone());
            }
            Ok(request)
        });
    let mut leases = LeaseClient::new(channel.clone());
    let grant = LeaseGrantRequest { ttl: TTL.as_secs() as i64, id: 0 };
    let id = leases.lease_grant(grant).await.expect("grant lease").into_inner().id;
    let lock = LockRequest { name: "quiet/lock".into(), lease: id };
    let lock = LockClient::new(channel.clone()).lock(lock).await.expect("lock").into_inner().key;
    let watch =
        RequestUnion::CreateRequest(WatchCreateRequest { key: KEY.into(), ..Default::default() });
    let watch = stream::iter([WatchRequest { request_union: Some(watch) }]);
    let watch = futures_util::StreamExt::chain(watch, stream::pending());
    let mut events =
        WatchClient::new(channel.clone()).watch(watch).await.expect("watch").into_inner();
    events.message().await.expect("watch is created");
    let renewals = stream::unfold(interval(TTL / 3), move |mut interval| async move {
        interval.tick().await;
        Some((LeaseKeepAliveRequest { id }, interval))
    });
    let mut renewed = leases.lease_keep_alive(renewals).await.expect("keep alive").into_inner();
    ready.send(()).expect("the test waits");

    let renew = async {
        loop {
            let response =
                timeout(TTL, renewed.message()).await.expect("renewal is confirmed in time");
            assert!(
                response.expect("renewal").expect("stream stays open").ttl > 0,
                "the lease is lost"
            );
        }
    };
    let send = async {
        let mut kv = KvClient::new(channel);
        let mut turns = interval(REQUEST_INTERVAL);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for number in 0_u64.. {
            turns.tick().await;
            let start = Instant::now();
            let request = async {
                if number % 2 == 0 {
                    let read =
                        kv.range(RangeRequest { key: lock.clone(), ..Default::default() }).await;
                    return assert_eq!(
                        read.expect("get").into_inner().count,
                        1,
                        "the lock is lost"
                    );
                }
                let value = Bytes::from(number.to_string());
                kv.put(PutRequest { key: KEY.into(), value: value.clone(), ..Default::default() })
                    .await
                    .expect("put");
                let response = events.message().await.expect("event").expect("watch stays open");
                let values: Vec<_> =
                    response.events.into_iter().filter_map(|event| Some(event.kv?.value)).collect();
                assert_eq!(values, [value]);
            };
            timeout(CALL_TIMEOUT, request).await.expect("request is served in time");
            period.lock().expect("lock period").latencies.push(start.elapsed());
        }
    };
    tokio::join!(renew, send);
}

/// Requests `/livez` as a kubelet does: on a new connection each time.
async fn probe(endpoint: &str, period: &Mutex<Period>) {
    loop {
        let start = Instant::now();
        assert_eq!(http_get(endpoint, "/livez", CALL_TIMEOUT).await.expect("get /livez"), "ok\n");
        {
            let mut period = period.lock().expect("lock period");
            period.livez = period.livez.max(start.elapsed());
        }
        sleep(4 * REQUEST_INTERVAL).await;
    }
}

async fn sample_memory(pids: &[u32], period: &Mutex<Period>) {
    loop {
        {
            let mut period = period.lock().expect("lock period");
            period.memory =
                pids.iter().map(|pid| anonymous_memory(*pid)).fold(period.memory, u64::max);
        }
        sleep(REQUEST_INTERVAL / 5).await;
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sorted = self.latencies.clone();
        sorted.sort_unstable();
        let last = sorted.len().saturating_sub(1);
        let [p50, p99, max] =
            [50, 99, 100].map(|part| sorted.get(last * part / 100).map_or(0, Duration::as_millis));
        let livez = self.livez.as_millis();
        let memory = self.memory >> 20;
        write!(f, "p50 {p50} ms, p99 {p99} ms, max {max} ms; /livez {livez} ms; {memory} MiB")
    }
}

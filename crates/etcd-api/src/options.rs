//! The sockets and limits of a server.

use std::path::PathBuf;
use std::time::Duration;

use raft_net::listener::Listener;

use crate::admission::RequestLimits;
use crate::auth::Jwt;
use crate::otlp::Collector;

/// How many files a node opens without clients, whatever the size of its state: 512 for the state,
/// as many for one that replaces it, and the rest for the log, snapshots and peers. If a process
/// may open less than twice this number, half of its files are for the node.
const FILES_OF_NODE: usize = 1536;

/// Sockets that are listening.
#[derive(Debug, Default)]
pub struct Listeners {
    /// For clients: gRPC, and HTTP unless `http` has sockets.
    pub clients: Vec<Listener>,
    /// For HTTP alone. If there are any, `clients` serve only gRPC.
    pub http: Vec<Listener>,
    /// For metrics and health checks alone.
    pub metrics: Vec<Listener>,
}

/// The settings of a server. The defaults are those of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The maximum size of a request, in bytes, without [`Options::MESSAGE_OVERHEAD`].
    pub request_bytes: usize,
    /// The maximum number of operations in each branch of a transaction.
    pub txn_ops: u64,
    /// The maximum number of open calls of the services `KV` and `Lease`, on all connections.
    /// Further ones are rejected immediately. The streams that renew leases do not count, since they
    /// stay open.
    pub open_requests: u64,
    /// The maximum size of the requests of these calls together, in bytes. Requests up to
    /// [`Options::SMALL_BYTES`] are always admitted.
    pub open_bytes: u64,
    /// How long a request to these services may take to arrive completely.
    pub sending_timeout: Duration,
    /// If a connection has this many bytes of unread answers, its calls of these services are
    /// rejected.
    pub unread_bytes: u64,
    /// If all connections together have this many bytes of unread answers, calls of these services
    /// are rejected on each connection that has unread answers.
    pub all_unread_bytes: u64,
    /// The maximum number of client connections, on all sockets except those for metrics. Further
    /// ones wait to be accepted. `None` computes it from the number of files that the process may
    /// open, without those that the node needs.
    pub connections: Option<usize>,
    /// The maximum number of open requests of one connection.
    pub concurrent_streams: u32,
    /// A client is pinged after this time without data from it; zero: never.
    pub keepalive_interval: Duration,
    /// How long a client may take to answer a ping before its connection is closed.
    pub keepalive_timeout: Duration,
    /// The minimum interval of a client's own pings while nothing else is sent to it. If it pings
    /// more often, its connection is closed.
    pub keepalive_min_time: Duration,
    /// How long the head of a request may take to arrive, and how long a new connection may be
    /// idle.
    pub head_timeout: Duration,
    /// A watch that gets no events for this time is notified of its progress, if the client has
    /// asked for that.
    pub watch_progress_interval: Duration,
    /// How long a shutdown waits for open requests.
    pub drain_timeout: Duration,
    /// The number of threads for clients, at least 1.
    pub threads: usize,
    /// Whether there is a histogram of latencies for each method.
    pub extensive_metrics: bool,
    /// A collector to which all metrics are sent by OTLP, and how often.
    pub pushed_metrics: Option<(Collector, Duration)>,
    /// Whether the gRPC services are also served as JSON over HTTP.
    pub has_gateway: bool,
    /// The host names that HTTP requests may have, without ports. Empty: all.
    pub allowed_hosts: Vec<String>,
    /// The origins whose web pages may use HTTP, such as `http://example.com:8080`. Empty: all.
    pub allowed_origins: Vec<String>,
    /// The keys for JSON Web Tokens. `None`: logins get simple tokens.
    pub jwt: Option<Jwt>,
    /// Whether the common name in a client's certificate is its user, for gRPC without a token.
    pub has_cert_users: bool,
    /// The file to which all checks of permissions are appended.
    pub audit_log: Option<PathBuf>,
}

impl Options {
    /// How many bytes a message may have beyond [`Options::request_bytes`]. So a request that is
    /// slightly too large gets its own error.
    pub const MESSAGE_OVERHEAD: usize = 512 * 1024;

    /// A request up to this size, in bytes, is not rejected because of [`Options::open_bytes`].
    pub const SMALL_BYTES: u64 = 4096;

    /// The maximum number of client connections.
    pub(super) fn max_connections(&self) -> usize {
        let files = || {
            let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
            let limit = limit.and_then(|limit| usize::try_from(limit).ok());
            limit.map_or(usize::MAX, |limit| limit - FILES_OF_NODE.min(limit / 2))
        };
        self.connections.unwrap_or_else(files)
    }

    /// The limits of the services `KV` and `Lease`.
    pub(super) fn limits(&self) -> RequestLimits {
        RequestLimits {
            requests: self.open_requests,
            bytes: self.open_bytes,
            small_bytes: Options::SMALL_BYTES,
            send_timeout: self.sending_timeout,
            unread_bytes: self.unread_bytes,
            all_unread_bytes: self.all_unread_bytes,
        }
    }

    /// The maximum size of a message, in bytes.
    pub fn message_bytes(&self) -> usize {
        self.request_bytes.saturating_add(Options::MESSAGE_OVERHEAD)
    }
}

impl Default for Options {
    fn default() -> Options {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Options {
            request_bytes: 1536 * 1024,
            txn_ops: 128,
            open_requests: 10_000,
            open_bytes: 32 << 20,
            sending_timeout: Duration::from_secs(60),
            unread_bytes: 64 << 20,
            all_unread_bytes: 512 << 20,
            connections: None,
            concurrent_streams: u32::MAX,
            keepalive_interval: Duration::from_secs(2 * 60 * 60),
            keepalive_timeout: Duration::from_secs(20),
            keepalive_min_time: Duration::from_secs(5),
            head_timeout: Duration::from_secs(5 * 60),
            watch_progress_interval: Duration::from_secs(10 * 60),
            drain_timeout: Duration::from_secs(2),
            // The other cores are for the workers of the node.
            threads: cores.div_ceil(2).clamp(1, 8),
            extensive_metrics: false,
            pushed_metrics: None,
            has_gateway: true,
            allowed_hosts: vec![],
            allowed_origins: vec![],
            jwt: None,
            has_cert_users: false,
            audit_log: None,
        }
    }
}

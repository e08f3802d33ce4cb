//! A server's listeners and settings.

use std::path::PathBuf;
use std::time::Duration;

use balsa_kv_statemachine::limits::{DEFAULT_REQUEST_BYTES, DEFAULT_TXN_OPS};
use balsa_sockets::listener::Listener;

use crate::auth::Jwt;
use crate::open_files::FileLimit;
use crate::otlp::Collector;
use crate::slow::SlowThresholds;

/// Listening sockets.
#[derive(Debug, Default)]
pub struct Listeners {
    /// For clients: gRPC, and also HTTP if `http` is empty.
    pub clients: Vec<Listener>,
    /// For HTTP only. If there are any, `clients` serve only gRPC.
    pub http: Vec<Listener>,
    /// For metrics and health checks only.
    pub metrics: Vec<Listener>,
}

/// The settings of a server. The defaults match etcd's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConfig {
    /// The maximum size of a request, in bytes, without [`ServerConfig::MESSAGE_OVERHEAD`].
    pub request_bytes: usize,
    /// The maximum number of operations in each branch of a transaction.
    pub txn_ops: u64,
    /// How long a client may take to send a message.
    pub sending_timeout: Duration,
    /// When a request is logged as slow.
    pub slow_requests: SlowThresholds,
    /// The maximum number of client connections, not counting the metrics listeners. `None` allows
    /// as many as the process's file descriptor limit does, minus what the node needs. At this
    /// limit, or when the memory budget is used up, a new connection evicts an idle one or waits.
    pub connections: Option<usize>,
    /// The maximum number of concurrent requests per connection, or 0 for no limit. The memory
    /// limit may lower it.
    pub concurrent_streams: u32,
    /// The idle time after which a client is pinged. Zero disables pings.
    pub keepalive_interval: Duration,
    /// How long to wait for a ping ack before closing the connection. Zero disables pings.
    pub keepalive_timeout: Duration,
    /// The minimum interval between a client's pings while nothing else is sent to it. A client
    /// that pings more often is disconnected.
    pub keepalive_min_time: Duration,
    /// The timeout for a request's headers, and for the first bytes of a new connection. It also
    /// limits how long a connection or a call waits for a node that is not ready.
    pub head_timeout: Duration,
    /// The time without events after which a watch gets a progress notification, if it asked for
    /// them.
    pub watch_progress_interval: Duration,
    /// How long a shutdown waits for open requests.
    pub drain_timeout: Duration,
    /// The number of threads that serve clients, at least 1. A memory limit below 128 MiB for each
    /// thread lowers it.
    pub threads: usize,
    /// A collector to push all metrics to over OTLP, and the interval.
    pub pushed_metrics: Option<(Collector, Duration)>,
    /// Whether the gRPC services are also served as JSON over HTTP.
    pub has_gateway: bool,
    /// How the web console is served at `/console`; `None` turns it off. It needs the gateway.
    pub console: Option<balsa_console::Mode>,
    /// The allowed host names of HTTP requests, without ports. Empty allows all.
    pub allowed_hosts: Vec<String>,
    /// The allowed CORS origins, such as `http://example.com:8080`. Empty allows all.
    pub allowed_origins: Vec<String>,
    /// The keys for JSON Web Tokens. With `None`, logins get simple tokens.
    pub jwt: Option<Jwt>,
    /// Whether a client certificate's common name identifies the user of gRPC calls without a
    /// token.
    pub has_cert_users: bool,
    /// The file to which all permission checks are appended.
    pub audit_log: Option<PathBuf>,
}

impl ServerConfig {
    /// How many bytes a message may have beyond [`ServerConfig::request_bytes`], so that a slightly
    /// oversized request gets a specific error.
    pub const MESSAGE_OVERHEAD: usize = 512 * 1024;

    /// What the connections need of these options.
    pub(crate) fn connection_config(&self) -> balsa_http_server::ConnectionConfig {
        balsa_http_server::ConnectionConfig {
            message_bytes: self.message_bytes(),
            concurrent_streams: self.concurrent_streams,
            keepalive_interval: self.keepalive_interval,
            keepalive_timeout: self.keepalive_timeout,
            keepalive_min_time: self.keepalive_min_time,
            head_timeout: self.head_timeout,
            reads_common_name: self.has_cert_users,
            duplicated_sockets: FileLimit::of_process().duplicated_sockets(),
            rejection: crate::router::no_memory,
            observer: None,
        }
    }

    /// The maximum size of a message, in bytes.
    pub fn message_bytes(&self) -> usize {
        self.request_bytes.saturating_add(ServerConfig::MESSAGE_OVERHEAD)
    }
}

impl Default for ServerConfig {
    fn default() -> ServerConfig {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);

        ServerConfig {
            request_bytes: DEFAULT_REQUEST_BYTES,
            txn_ops: DEFAULT_TXN_OPS,
            sending_timeout: Duration::from_secs(60),
            slow_requests: SlowThresholds::default(),
            connections: None,
            concurrent_streams: u32::MAX,
            keepalive_interval: Duration::from_secs(2 * 60 * 60),
            keepalive_timeout: Duration::from_secs(20),
            keepalive_min_time: Duration::from_secs(5),
            head_timeout: Duration::from_secs(5 * 60),
            watch_progress_interval: Duration::from_secs(10 * 60),
            drain_timeout: Duration::from_secs(2),
            // The other cores are for the node's workers.
            threads: cores.div_ceil(2).clamp(1, 8),
            pushed_metrics: None,
            has_gateway: true,
            console: Some(balsa_console::Mode::ReadWrite),
            allowed_hosts: vec![],
            allowed_origins: vec![],
            jwt: None,
            has_cert_users: false,
            audit_log: None,
        }
    }
}

//! A server's listeners and settings.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use balsa_kv_statemachine::limits::{DEFAULT_REQUEST_BYTES, DEFAULT_TXN_OPS};
use balsa_sockets::listener::Listener;

use crate::auth::Jwt;
use crate::open_files::FileLimit;
use crate::otlp::Collector;
use crate::slow::SlowThresholds;

/// The sockets that a server listens on.
#[derive(Debug, Default)]
pub struct Listeners {
    /// The client listeners. They serve gRPC, and also plain HTTP if `http` is empty.
    pub clients: Vec<Listener>,
    /// Listeners that serve only plain HTTP. If there are any, `clients` serve only gRPC.
    pub http: Vec<Listener>,
    /// Listeners that serve only metrics and health checks.
    pub metrics: Vec<Listener>,
}

/// The settings of a server. The defaults match etcd's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConfig {
    /// The maximum size of a request, in bytes. The gRPC message that carries the request may be
    /// larger by [`ServerConfig::MESSAGE_OVERHEAD`].
    pub request_bytes: usize,
    /// The maximum number of operations in each branch of a transaction.
    pub txn_ops: u64,
    /// How long a client may take to send a message.
    pub sending_timeout: Duration,
    /// The durations above which a request is logged as slow.
    pub slow_requests: SlowThresholds,
    /// The maximum number of client connections, not counting those of the metrics listeners.
    ///
    /// With `None`, the limit is the process's file descriptor limit minus the descriptors that the
    /// node needs. When the limit is reached or the memory budget is used up, a new connection
    /// evicts an idle connection or waits.
    pub connections: Option<usize>,
    /// The maximum number of concurrent requests per connection, or 0 for no limit. The server uses
    /// a lower number if its memory limit requires that.
    pub concurrent_streams: u32,
    /// The idle time after which a client is pinged. Zero disables pings.
    pub keepalive_interval: Duration,
    /// How long to wait for a ping ack before closing the connection. Zero disables pings.
    pub keepalive_timeout: Duration,
    /// The minimum interval between two pings from a client. A client that pings more often is
    /// disconnected. The limit applies only while the server is sending no data to that client.
    pub keepalive_min_time: Duration,
    /// How long a client may take to send a request's headers, or the first bytes of a new
    /// connection. If the node is not ready, connections and calls also wait at most this long for
    /// it.
    pub head_timeout: Duration,
    /// How long a watch must have no events before it gets a progress notification. This applies
    /// only to watches that have requested such notifications.
    pub watch_progress_interval: Duration,
    /// How long a shutdown waits for open requests.
    pub drain_timeout: Duration,
    /// The number of threads that serve clients, at least 1. Fewer are started if the memory limit
    /// is less than 128 MiB per thread.
    pub threads: usize,
    /// The collector to which all metrics are pushed over OTLP, and the interval between pushes.
    pub pushed_metrics: Option<(Collector, Duration)>,
    /// Whether the gRPC services are also served as JSON over HTTP.
    pub has_gateway: bool,
    /// The mode of the web console at `/console`, or `None` to disable the console. The console
    /// works only if the JSON gateway is enabled.
    pub console: Option<balsa_console::Mode>,
    /// The host names that HTTP requests may use, without ports. `*` allows every host. So
    /// does an empty list, except that without authentication and TLS, a browser must use an IP
    /// address, a local name, or the host of an advertised client URL.
    pub allowed_hosts: Vec<String>,
    /// The allowed CORS origins, such as `http://example.com:8080`. `*` allows every origin. An
    /// empty list allows every origin while authentication is enabled, and none otherwise.
    pub allowed_origins: Vec<String>,
    /// The keys for JSON Web Tokens. With `None`, logins get etcd's `simple` tokens.
    pub jwt: Option<Jwt>,
    /// Whether a gRPC call without a token is authenticated by the client's certificate. The
    /// certificate's common name is then the user name.
    pub has_cert_users: bool,
    /// The path of the audit log, which records every permission check, and what each write did.
    pub audit_log: Option<PathBuf>,
    /// The program's settings by name, which the role `root` can read at `/debug/settings`.
    /// `kvctl report` puts them into bug reports, so they must contain no secrets.
    pub reported_settings: BTreeMap<String, String>,
}

impl ServerConfig {
    /// How many bytes a message may have beyond [`ServerConfig::request_bytes`].
    ///
    /// This margin lets the server decode a slightly oversized request. The client then gets etcd's
    /// "request is too large" error, and not gRPC's generic error about the message size.
    pub const MESSAGE_OVERHEAD: usize = 512 * 1024;

    /// The subset of these settings that applies to HTTP connections.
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
            reported_settings: BTreeMap::new(),
        }
    }
}

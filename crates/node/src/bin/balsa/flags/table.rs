//! All flags: those of etcd 3.7, and a few of Balsa's own.
//!
//! A declaration has the flag's help, type, name and default, and says where its value goes:
//!
//! - `given =>` runs only if the flag is set. Otherwise the library's default applies, and a test
//!   checks that the help shows the same default.
//! - `always =>` also runs with the flag's default value. It is for settings that have no library
//!   default.
//! - A flag with neither is read together with related flags, such as those for TLS.
//!   [`Settings::new`] reads each such group through the flags' constants.

use std::fmt;
use std::time::Duration;

use balsa_raft_driver::request::MAX_COMMAND_BYTES;

use super::{FlagError, Settings, Values, parse};
use Kind::{Bool, Number, Text, Time};
use Role::{Ignored, Implemented, NoEffect, Removed};

/// A flag of the command line, the environment and the configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flag {
    /// Its name, without dashes.
    pub name: &'static str,
    /// The type of its value.
    pub kind: Kind,
    /// The default value.
    pub default: &'static str,
    /// What the flag does.
    pub role: Role,
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Any text.
    Text,
    /// `true` or `false`; the name alone means `true`.
    Bool,
    /// An integer.
    Number,
    /// A duration such as `1h2m3.5s`.
    Time,
}

/// What a flag does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// It is implemented. The text describes it.
    Implemented(&'static str),
    /// It has no effect here. It is accepted with a warning.
    NoEffect,
    /// The flag asks for a feature that Balsa lacks, but ignoring it is harmless. It is accepted
    /// with a warning that includes this text.
    Ignored(&'static str),
    /// The flag was removed from etcd, and ignoring it could bootstrap the wrong cluster. It is
    /// rejected by the code that reads the flags that have replaced it.
    Removed,
}

/// A flag with any role.
pub(crate) const fn flag(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    role: Role,
) -> Flag {
    Flag { name, kind, default, role }
}

/// A flag that is implemented, with its help text.
pub(crate) const fn implemented(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    help: &'static str,
) -> Flag {
    flag(name, kind, default, Implemented(help))
}

impl Flag {
    /// Returns a copy of the flag with a different help text, for use in a subcommand.
    pub(crate) const fn with_help(self, help: &'static str) -> Flag {
        Flag { role: Implemented(help), ..self }
    }
}

impl fmt::Display for Flag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{}", self.name)
    }
}

/// Defines a constant for each declaration, the list `FLAGS`, and the function `apply`.
macro_rules! flags {
    (
        |$config:ident, $value:ident, $warnings:ident|
        $(
            $(#[doc = $help:literal])+
            $flag:ident: $kind:ident($name:literal, $default:literal)
            $(, $when:ident => $store:expr)?;
        )*
        [$($unimplemented:expr,)*]
    ) => {
        $(pub(crate) const $flag: Flag =
            implemented($name, $kind, $default, concat!($($help),+).trim_ascii_start());)*

        /// All flags of a node.
        pub(crate) const FLAGS: &[Flag] = &[$($flag,)* $($unimplemented,)*];

        /// Runs the `given =>` and `always =>` clauses of all declarations.
        pub(super) fn apply(
            values: &Values,
            $config: &mut Settings,
            $warnings: &mut Vec<String>,
        ) -> Result<(), FlagError> {
            $($(if let Some($value) = flags!(@$when values, $flag) {
                $store;
            })?)*
            Ok(())
        }
    };
    (@given $values:ident, $flag:ident) => { $values.given($flag) };
    (@always $values:ident, $flag:ident) => { Some($values.get($flag)) };
}

flags! {
    |config, value, warnings|

    // The member.

    /// the name of this member, unique in its cluster
    NAME: Text("name", "default"),
        always => config.name = value.text.to_owned();
    /// the data directory; NAME.balsa if not set
    DATA_DIR: Text("data-dir", ""),
        given => config.data_dir = value.text.into();
    /// a directory for the log, on a dedicated disk; an existing log is moved there
    WAL_DIR: Text("wal-dir", ""),
        given => config.wal_dir = value.path();
    /// URLs to listen on for peer traffic
    LISTEN_PEER_URLS: Text("listen-peer-urls", "http://localhost:2380"),
        always => config.grpc.listen = parse::peer_sockets(value)?;
    /// URLs to listen on for client traffic
    LISTEN_CLIENT_URLS: Text("listen-client-urls", "http://localhost:2379"),
        always => config.listen_client = parse::sockets(value)?;
    /// URLs to serve HTTP on; if set, --listen-client-urls serve only gRPC
    LISTEN_CLIENT_HTTP_URLS: Text("listen-client-http-urls", ""),
        given => config.listen_http = parse::sockets(value)?;
    /// additional URLs for metrics and health checks
    LISTEN_METRICS_URLS: Text("listen-metrics-urls", ""),
        given => config.listen_metrics = parse::sockets(value)?;
    /// set SO_REUSEPORT, so that listen addresses may overlap
    SOCKET_REUSE_PORT: Bool("socket-reuse-port", "false"),
        given => config.grpc.port_sharing = parse::port_sharing(value)?;
    /// log entries between snapshots; 0: the default
    SNAPSHOT_COUNT: Number("snapshot-count", ""),
        given => set_nonzero(&mut config.raft.limits.snapshot_entries, value.number()?);
    /// milliseconds between heartbeats
    HEARTBEAT_INTERVAL: Number("heartbeat-interval", "100"),
        given => config.raft.heartbeat_interval = value.milliseconds()?;
    /// milliseconds without a heartbeat before a follower starts an election
    ELECTION_TIMEOUT: Number("election-timeout", "1000"),
        given => config.raft.election_timeout = value.milliseconds()?;
    /// maximum operations in each branch of a transaction
    MAX_TXN_OPS: Number("max-txn-ops", "128"),
        given => config.api.txn_ops = value.number()?;
    /// maximum request size, in bytes; at most 32 MiB
    MAX_REQUEST_BYTES: Number("max-request-bytes", "1572864"),
        given => config.api.request_bytes = value.clamp(value.bytes()?, 0..=MAX_COMMAND_BYTES, warnings);
    /// maximum concurrent requests per connection; 0: no limit
    MAX_CONCURRENT_STREAMS: Number("max-concurrent-streams", "4294967295"),
        given => config.api.concurrent_streams = value.number_up_to(u32::MAX)?;
    /// time without events after which a watch gets a progress notification; 0: 10 minutes
    WATCH_PROGRESS_NOTIFY_INTERVAL: Time("watch-progress-notify-interval", "0s"),
        given => set_nonzero(&mut config.api.watch_progress_interval, parse::progress(value)?);
    /// idle time after which a client is pinged; 0: never
    GRPC_KEEPALIVE_INTERVAL: Time("grpc-keepalive-interval", "2h"),
        given => config.api.keepalive_interval = value.time()?;
    /// how long to wait for a ping ack
    GRPC_KEEPALIVE_TIMEOUT: Time("grpc-keepalive-timeout", "20s"),
        given => config.api.keepalive_timeout = value.time()?;
    /// minimum interval between a client's pings
    GRPC_KEEPALIVE_MIN_TIME: Time("grpc-keepalive-min-time", "5s"),
        given => config.api.keepalive_min_time = value.time()?;
    /// reject puts once the keys, values and history reach this uncompressed size, in bytes;
    /// negative: no limit; 0: no limit for a state on disk, and 1/8 of --memory-limit for a state
    /// in memory
    QUOTA_BACKEND_BYTES: Text("quota-backend-bytes", "0"),
        given => config.quota_bytes = value.bytes()?;

    // The cluster.

    /// this member's peer URLs, advertised to the cluster
    INITIAL_ADVERTISE_PEER_URLS: Text("initial-advertise-peer-urls", "http://localhost:2380"),
        always => config.cluster.addresses = value.url_texts()?;
    /// this member's client URLs, advertised to clients
    ADVERTISE_CLIENT_URLS: Text("advertise-client-urls", "http://localhost:2379"),
        always => config.client_urls = value.url_texts()?;
    /// all members of the new or existing cluster: NAME=URL,NAME=URL
    INITIAL_CLUSTER: Text("initial-cluster", "");
    /// new, or existing to join a running cluster
    INITIAL_CLUSTER_STATE: Text("initial-cluster-state", "new"),
        given => config.cluster.join_existing = value.choose(parse::IS_EXISTING)?;
    /// a token that distinguishes this cluster from others; with --join, a node needs its cluster's
    /// token to join or to change its address
    INITIAL_CLUSTER_TOKEN: Text("initial-cluster-token", "etcd-cluster"),
        given => config.cluster.token = value.text.to_owned();
    /// run a PreVote round before each election
    PRE_VOTE: Bool("pre-vote", "true"),
        given => config.raft.pre_vote = value.switch()?;
    /// reject membership changes that would endanger the quorum
    STRICT_RECONFIG_CHECK: Bool("strict-reconfig-check", "true"),
        given => config.cluster.change_policy.is_strict = value.switch()?;
    /// maximum number of learners
    MAX_LEARNERS: Number("max-learners", "1"),
        given => config.cluster.change_policy.max_learners = value.number()?;
    /// a domain whose SRV records name the members
    DISCOVERY_SRV: Text("discovery-srv", "");
    /// suffix of the SRV service name
    DISCOVERY_SRV_NAME: Text("discovery-srv-name", "");
    /// endpoints of the discovery service, another etcd or Balsa cluster
    DISCOVERY_ENDPOINTS: Text("discovery-endpoints", "");
    /// the new cluster's name in the discovery service
    DISCOVERY_TOKEN: Text("discovery-token", "");
    /// user for the discovery service: NAME or NAME:PASSWORD
    DISCOVERY_USER: Text("discovery-user", "");
    /// password of --discovery-user
    DISCOVERY_PASSWORD: Text("discovery-password", "");
    /// client certificate for --discovery-endpoints
    DISCOVERY_CERT: Text("discovery-cert", "");
    /// private key for --discovery-cert
    DISCOVERY_KEY: Text("discovery-key", "");
    /// CA bundle for verifying --discovery-endpoints
    DISCOVERY_CACERT: Text("discovery-cacert", "");
    /// if false, discovery endpoints without a scheme use TLS
    DISCOVERY_INSECURE_TRANSPORT: Bool("discovery-insecure-transport", "true");
    /// do not verify the certificates of --discovery-endpoints
    DISCOVERY_INSECURE_SKIP_TLS_VERIFY: Bool("discovery-insecure-skip-tls-verify", "false");
    /// timeout for connecting to --discovery-endpoints
    DISCOVERY_DIAL_TIMEOUT: Time("discovery-dial-timeout", "2s");
    /// timeout for a discovery request
    DISCOVERY_REQUEST_TIMEOUT: Time("discovery-request-timeout", "5s");

    // Security.

    /// server certificate for https client URLs, in PEM
    CERT_FILE: Text("cert-file", "");
    /// private key for --cert-file
    KEY_FILE: Text("key-file", "");
    /// clients need a certificate from one of these CAs
    TRUSTED_CA_FILE: Text("trusted-ca-file", "");
    /// require client certificates, and use their common names as user names; needs
    /// --trusted-ca-file
    CLIENT_CERT_AUTH: Bool("client-cert-auth", "false"),
        given => config.api.has_cert_users = value.switch()?;
    /// revocation list for client certificates
    CLIENT_CRL_FILE: Text("client-crl-file", "");
    /// allowed common names of client certificates
    CLIENT_CERT_ALLOWED_CN: Text("client-cert-allowed-cn", "");
    /// allowed host names of client certificates
    CLIENT_CERT_ALLOWED_HOSTNAME: Text("client-cert-allowed-hostname", "");
    /// generate a self-signed certificate for the client port
    AUTO_TLS: Bool("auto-tls", "false");
    /// certificate for https peer URLs, in PEM
    PEER_CERT_FILE: Text("peer-cert-file", "");
    /// private key for --peer-cert-file
    PEER_KEY_FILE: Text("peer-key-file", "");
    /// certificate for outgoing connections to peers; --peer-cert-file if not set
    PEER_CLIENT_CERT_FILE: Text("peer-client-cert-file", "");
    /// private key for --peer-client-cert-file
    PEER_CLIENT_KEY_FILE: Text("peer-client-key-file", "");
    /// members need a certificate from one of these CAs
    PEER_TRUSTED_CA_FILE: Text("peer-trusted-ca-file", "");
    /// require peer certificates; needs --peer-trusted-ca-file
    PEER_CLIENT_CERT_AUTH: Bool("peer-client-cert-auth", "false");
    /// revocation list for peer certificates
    PEER_CRL_FILE: Text("peer-crl-file", "");
    /// allowed common names of peer certificates
    PEER_CERT_ALLOWED_CN: Text("peer-cert-allowed-cn", "");
    /// allowed host names of peer certificates
    PEER_CERT_ALLOWED_HOSTNAME: Text("peer-cert-allowed-hostname", "");
    /// let members connect from addresses that are not in their certificates
    PEER_SKIP_CLIENT_SAN_VERIFICATION: Bool("peer-skip-client-san-verification", "false");
    /// encrypt peer traffic with self-signed certificates, without authentication
    PEER_AUTO_TLS: Bool("peer-auto-tls", "false");
    /// allowed cipher suites of TLS 1.2: NAME,NAME
    CIPHER_SUITES: Text("cipher-suites", "");
    /// minimum TLS version: TLS1.2 or TLS1.3
    TLS_MIN_VERSION: Text("tls-min-version", "TLS1.2");
    /// maximum TLS version: TLS1.2 or TLS1.3
    TLS_MAX_VERSION: Text("tls-max-version", "");
    /// years that a self-signed certificate is valid
    SELF_SIGNED_CERT_VALIDITY: Number("self-signed-cert-validity", "1");
    /// allowed CORS origins: URL,URL; *: all; empty: all, but only while authentication is enabled
    CORS: Text("cors", ""),
        given => config.api.allowed_origins = parse::allowed_origins(value)?;
    /// allowed host names of HTTP requests, comma-separated; *: all; empty: all, but without
    /// authentication, browsers need an IP address, a local name or an advertised one
    HOST_WHITELIST: Text("host-whitelist", ""),
        given => config.api.allowed_hosts = value.items()?;
    /// type of auth tokens: simple, or jwt,sign-method=RS256,priv-key=FILE[,pub-key=FILE][,ttl=5m]
    AUTH_TOKEN: Text("auth-token", "simple"),
        given => config.api.jwt = parse::jwt(value, warnings)?;
    /// seconds after which an unused simple token expires
    AUTH_TOKEN_TTL: Number("auth-token-ttl", "300"),
        given => set_nonzero(&mut config.auth.token_ttl, Duration::from_secs(value.number()?));
    /// bcrypt cost for new passwords, 4 to 31
    BCRYPT_COST: Number("bcrypt-cost", "10"),
        given => if let cost @ 4..=31_u64 = value.number()? {
            config.auth.bcrypt_cost = cost as u32;
        };
    /// root's password: a new cluster has authentication enabled, and a new member may join; prefer
    /// the variable ETCD_ROOT_PASSWORD, since other users can see a command line
    ROOT_PASSWORD: Text("root-password", "");
    /// like --root-password, with the password in this file
    ROOT_PASSWORD_FILE: Text("root-password-file", "");
    /// append every permission check, and what each write did, to this file
    AUDIT_LOG_PATH: Text("audit-log-path", ""),
        given => config.api.audit_log = value.path();

    // Logs and metrics.

    /// debug, info, warn or error
    LOG_LEVEL: Text("log-level", "info"),
        given => config.log.level = value.choose(parse::LOG_LEVELS)?;
    /// json, or console for readable text; auto: console on a terminal, and json elsewhere
    LOG_FORMAT: Text("log-format", "auto"),
        given => config.log.format = value.choose(parse::LOG_FORMATS)?;
    /// stderr, stdout, systemd/journal or files, comma-separated
    LOG_OUTPUTS: Text("log-outputs", "default"),
        always => config.log.outputs = value.items()?;
    /// rotate the files in --log-outputs
    ENABLE_LOG_ROTATION: Bool("enable-log-rotation", "false");
    /// rotation settings: maxsize in MiB per file, maxage in days, maxbackups as a number of files,
    /// and compress for gzip; a maxage or maxbackups of 0 keeps all files
    LOG_ROTATION_CONFIG_JSON: Text(
        "log-rotation-config-json",
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "compress": false}"#
    );
    /// basic, or extensive for per-method latency histograms
    METRICS: Text("metrics", "basic"),
        given => config.metrics_level = parse::metrics_level(value, warnings);
    /// send traces of calls to an OpenTelemetry collector
    ENABLE_DISTRIBUTED_TRACING: Bool("enable-distributed-tracing", "false");
    /// the collector's OTLP/gRPC endpoint: HOST:PORT, or an https:// URL for TLS
    DISTRIBUTED_TRACING_ADDRESS: Text("distributed-tracing-address", "localhost:4317");
    /// service name in traces, the same for all members
    DISTRIBUTED_TRACING_SERVICE_NAME: Text("distributed-tracing-service-name", "etcd");
    /// this member's instance id in traces; --name if not set
    DISTRIBUTED_TRACING_INSTANCE_ID: Text("distributed-tracing-instance-id", "");
    /// calls traced per million; a traceparent header overrides this
    DISTRIBUTED_TRACING_SAMPLING_RATE: Number("distributed-tracing-sampling-rate", "0");
    /// a request that takes longer to read or apply is logged
    WARNING_APPLY_DURATION: Time("warning-apply-duration", "100ms"),
        given => set_nonzero(&mut config.api.slow_requests.apply, value.time()?);
    /// a unary call that takes longer in total is logged
    WARNING_UNARY_REQUEST_DURATION: Time("warning-unary-request-duration", "300ms"),
        given => set_nonzero(&mut config.api.slow_requests.unary, value.time()?);

    // Maintenance.

    /// what --auto-compaction-retention counts: periodic for time, or revision
    AUTO_COMPACTION_MODE: Text("auto-compaction-mode", "periodic");
    /// history to keep: a duration such as 1h30m, or a number of hours or revisions; 0: all
    AUTO_COMPACTION_RETENTION: Text("auto-compaction-retention", "0");
    /// how often the leader compares the members' data to detect corruption; 0: never
    CORRUPT_CHECK_TIME: Time("corrupt-check-time", "0s");
    /// how often the leader compares the members' hashes from the last compaction; needs
    /// --feature-gates CompactHashCheck=true
    COMPACT_HASH_CHECK_TIME: Time("compact-hash-check-time", "1m");
    /// serve the API as JSON over HTTP too, under /v3/
    ENABLE_GRPC_GATEWAY: Bool("enable-grpc-gateway", "true"),
        given => config.api.has_gateway = value.switch()?;
    /// comma-separated features: InitialCorruptCheck=true compares the data with other members at
    /// startup; CompactHashCheck=true compares it after compactions; SetMemberLocalAddr=true dials
    /// peers from the advertised address
    FEATURE_GATES: Text("feature-gates", "");
    /// same as --feature-gates InitialCorruptCheck=true
    EXPERIMENTAL_INITIAL_CORRUPT_CHECK: Bool("experimental-initial-corrupt-check", "false");
    /// same as --feature-gates CompactHashCheck=true
    EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED: Bool(
        "experimental-compact-hash-check-enabled",
        "false"
    );

    // Unsafe.

    /// form a new single-member cluster, after quorum is permanently lost
    FORCE_NEW_CLUSTER: Bool("force-new-cluster", "false"),
        given => config.cluster.force_new_cluster = value.switch()?;
    /// like --force-new-cluster, but only if the member is in this epoch (see `balsa inspect`);
    /// also works if the previous start was forced
    FORCE_FROM_EPOCH: Text("force-from-epoch", ""),
        given => config.cluster.force_from_epoch = Some(parse::epoch(value)?);
    /// like --force-new-cluster, but only on the node with this name; use it if all nodes share
    /// their flags
    FORCE_MEMBER: Text("force-member", "");
    /// a backup file with the initial data of a new cluster, or an archive from which a lost
    /// cluster is rebuilt after `kvctl backup rebuild`
    RESTORE_FROM: Text("restore-from", ""),
        given => config.restore_from = value.path();
    /// a key file from `age-keygen`, which decrypts the backup in --restore-from
    BACKUP_KEY_FILE: Text("backup-key-file", ""),
        given => config.backup_keys = parse::lazy_key_file(value, warnings);
    /// wait until the file in --restore-from exists before bootstrapping; needs --bootstrap-member
    WAIT_FOR_BACKUP: Bool("wait-for-backup", "false"),
        given => config.waits_for_backup = value.switch()?;
    /// start an empty cluster if the archive in --restore-from is empty; remove this flag after the
    /// first start
    FIRST_INSTALLATION: Bool("first-installation", "false");
    /// with --force-new-cluster or --restore-from: amount to add to the revision
    BUMP_REVISION: Number("bump-revision", "0");
    /// compact all history; requires --bump-revision
    MARK_COMPACTED: Bool("mark-compacted", "false");

    // The process.

    /// a YAML configuration file; if set, other flags and ETCD_ variables are ignored, except for
    /// the root password
    CONFIG_FILE: Text("config-file", "");
    /// print the versions
    VERSION: Bool("version", "false");

    // Balsa's own.

    /// peer URLs of a cluster to join; the node adds itself as a member, replaces its own old
    /// membership after losing its data, and updates its address after a move
    JOIN: Text("join", ""),
        given => config.cluster.join = value.url_texts()?;
    /// with --join: an id that changes with each deployment, such as a pod's UID; a member that was
    /// removed joins again only when it is started with a different id
    INSTANCE_ID: Text("instance-id", ""),
        given => config.cluster.instance_id = Some(value.text.to_owned());
    /// let nodes join without a credential although authentication is enabled; set it on all
    /// members, and only if a firewall protects the peer port
    OPEN_JOIN: Bool("open-join", "false"),
        given => config.cluster.open_join = value.switch()?;
    /// with --join: run as a read replica, which serves the whole API but never votes
    READ_REPLICA: Bool("read-replica", "false"),
        given => config.cluster.read_replica = value.switch()?;
    /// the leader evicts a read replica that is silent for this long; 0: never
    READ_REPLICA_TIMEOUT: Time("read-replica-timeout", "15m"),
        given => config.cluster.change_policy.read_replica_timeout = value.time()?;
    /// name of the node that bootstraps a cluster of all nodes in --join, if none of them has data
    BOOTSTRAP_MEMBER: Text("bootstrap-member", ""),
        given => config.cluster.bootstrap_member = Some(value.text.to_owned());
    /// the new addresses of all members, as NAME=URL,NAME=URL; use it if the cluster has lost its
    /// quorum because too many members have moved; make sure that no member still runs at its old
    /// address
    RELOCATE: Text("relocate", ""),
        given => config.cluster.relocate = parse::members(value)?;
    /// leadership moves to the healthy member with the highest priority
    LEADER_PRIORITY: Number("leader-priority", "0"),
        given => config.raft.leader_priority = value.number_up_to(u32::MAX)?;
    /// transfer leadership from a leader with a slow CPU or network to a faster member of the same
    /// priority
    TRANSFER_SLOW_LEADER: Bool("transfer-slow-leader", "true"),
        given => config.raft.transfer_slow_leader = value.switch()?;
    /// log bytes retained while a member catches up from a snapshot; at most 25% of the disk
    CATCH_UP_LOG_BYTES: Number("catch-up-log-bytes", "8589934592"),
        given => config.raft.limits.catch_up_bytes = value.bytes()?;
    /// serve the web console at /console
    ENABLE_CONSOLE: Bool("enable-console", "true");
    /// hide the console's operations that change anything
    CONSOLE_READ_ONLY: Bool("console-read-only", "false");
    /// memory that the process may use, at least 128MiB; auto: the cgroup's limit or the machine's
    /// memory
    MEMORY_LIMIT: Text("memory-limit", "auto"),
        given => config.memory_limit = parse::memory_limit(value)?;
    /// reject puts when fewer bytes than this are free on the disk; auto: 5% of the disk, at most
    /// 256 MiB; 0: no reserve
    DISK_RESERVE_BYTES: Text("disk-reserve-bytes", "auto"),
        given => config.storage.disk_reserve = parse::disk_reserve(value)?;
    /// how fast the member reads its data in the background to find damage; 0: never
    SCRUB_BYTES_PER_SECOND: Number("scrub-bytes-per-second", "65536"),
        given => config.storage.scrub_bytes_per_second = value.bytes()?;
    /// newest format version the cluster may use; set it to keep an upgrade reversible; 0: no limit
    MAX_FORMAT_VERSION: Number("max-format-version", "0"),
        given => set_nonzero(&mut config.cluster.max_format_version, value.number_up_to(u32::MAX)?);
    /// HOST:PORT or URL of an OpenTelemetry collector to push all metrics to
    OTLP_METRICS_ADDRESS: Text("otlp-metrics-address", "");
    /// interval between metrics pushes
    OTLP_METRICS_INTERVAL: Time("otlp-metrics-interval", "60s");
    /// where the Raft log is kept: segments or rocksdb; auto: the store that the data directory
    /// already uses, or segments for a new directory
    LOG_STORE: Text("log-store", "auto"),
        given => config.storage.log_store = parse::log_store(value)?;
    /// keep the state in memory, and rebuild it from the snapshot and the log at each start
    STATE_IN_MEMORY: Bool("state-in-memory", "false"),
        given => config.state_in_memory = value.switch()?;
    /// stop when standard input closes, without a leader transfer
    STOP_WITH_STDIN: Bool("stop-with-stdin", "false"),
        given => config.stop_with_stdin = value.switch()?;
    /// keep the process id in this file while the node runs
    PID_PATH: Text("pid-path", ""),
        given => config.pid_file = value.path();

    // The flags that are not implemented.
    [
        flag("max-snapshots", Number, "5", NoEffect),
        flag("max-wals", Number, "5", NoEffect),
        flag("initial-election-tick-advance", Bool, "true", NoEffect),
        flag("backend-bbolt-freelist-type", Text, "", NoEffect),
        flag("backend-batch-interval", Time, "0s", NoEffect),
        flag("backend-batch-limit", Number, "0", NoEffect),
        flag("socket-reuse-address", Bool, "false", NoEffect),
        flag("raft-read-timeout", Time, "5s", NoEffect),
        flag("raft-write-timeout", Time, "5s", NoEffect),
        flag("memory-mlock", Bool, "false", Ignored("memory is not locked")),
        flag("snapshot-catchup-entries", Number, "5000", NoEffect),
        flag("discovery-keepalive-time", Time, "2s", NoEffect),
        flag("discovery-keepalive-timeout", Time, "6s", NoEffect),
        flag("discovery-fallback", Text, "exit", NoEffect),
        DISCOVERY,
        // etcd's JSON gateway uses these to connect to its own server. Balsa's gateway needs no
        // connection.
        flag("client-cert-file", Text, "", NoEffect),
        flag("client-key-file", Text, "", NoEffect),
        flag("logger", Text, "zap", NoEffect),
        flag("enable-pprof", Bool, "false", NoEffect),
        flag("compaction-batch-limit", Number, "0", NoEffect),
        flag("compaction-sleep-interval", Time, "0s", NoEffect),
        flag("downgrade-check-time", Time, "5s", NoEffect),
        flag("bootstrap-defrag-threshold-megabytes", Number, "0", NoEffect),
        flag("v2-deprecation", Text, "not-yet", NoEffect),
        flag("unsafe-no-fsync", Bool, "false", NoEffect),
        // Flags that etcd accepts and ignores. They take a value only after `=`.
        flag("force", Bool, "false", NoEffect),
        flag("snapshot", Bool, "false", NoEffect),
        flag("max-result-buffer", Bool, "false", NoEffect),
        flag("max-retry-attempts", Bool, "false", NoEffect),
        flag("retry-interval", Bool, "false", NoEffect),
        flag("peer-heartbeat-interval", Bool, "false", NoEffect),
        flag("peer-election-timeout", Bool, "false", NoEffect),
        flag("cluster-active-size", Bool, "false", NoEffect),
        flag("cluster-remove-delay", Bool, "false", NoEffect),
        flag("cluster-sync-interval", Bool, "false", NoEffect),
        flag("v", Bool, "false", NoEffect),
        flag("vv", Bool, "false", NoEffect),
        flag("config", Bool, "false", Ignored("use --config-file")),
    ]
}

/// The flags of the type `Text` whose values may appear in a bug report. The values of all others
/// are redacted. The flags for keys and certificates are not listed, because people sometimes set
/// them to a file's contents instead of its path.
pub(super) const REPORTED_TEXTS: &[Flag] = &[
    NAME,
    DATA_DIR,
    WAL_DIR,
    QUOTA_BACKEND_BYTES,
    INITIAL_CLUSTER_STATE,
    DISCOVERY_SRV,
    DISCOVERY_SRV_NAME,
    CIPHER_SUITES,
    TLS_MIN_VERSION,
    TLS_MAX_VERSION,
    HOST_WHITELIST,
    AUDIT_LOG_PATH,
    LOG_LEVEL,
    LOG_FORMAT,
    LOG_OUTPUTS,
    METRICS,
    AUTO_COMPACTION_MODE,
    AUTO_COMPACTION_RETENTION,
    FEATURE_GATES,
    FORCE_FROM_EPOCH,
    FORCE_MEMBER,
    BOOTSTRAP_MEMBER,
    MEMORY_LIMIT,
    DISK_RESERVE_BYTES,
    LOG_STORE,
];

/// The flags whose values may appear in a bug report if they are lists of `URL` or `NAME=URL`, and
/// each URL has nothing but a scheme and an address.
pub(super) const REPORTED_URLS: &[Flag] = &[
    LISTEN_PEER_URLS,
    LISTEN_CLIENT_URLS,
    LISTEN_CLIENT_HTTP_URLS,
    LISTEN_METRICS_URLS,
    INITIAL_ADVERTISE_PEER_URLS,
    ADVERTISE_CLIENT_URLS,
    INITIAL_CLUSTER,
    JOIN,
    RELOCATE,
];

pub(crate) const DISCOVERY: Flag = flag("discovery", Text, "", Removed);

/// etcd's feature gates, and whether each has an effect in Balsa. Every gate that has an effect is
/// an alpha feature, so `AllAlpha` enables it.
pub(crate) const FEATURES: [(&str, bool); 11] = [
    ("InitialCorruptCheck", true),
    ("CompactHashCheck", true),
    ("AllAlpha", true),
    ("AllBeta", false),
    ("FastLeaseKeepAlive", false),
    ("LeaseCheckpoint", false),
    ("LeaseCheckpointPersist", false),
    ("PriorityRequest", false),
    ("SetMemberLocalAddr", true),
    ("StopGRPCServiceOnDefrag", false),
    ("TxnModeWriteWithSharedBuffer", false),
];

/// The prefix of etcd's experimental flags.
pub(crate) const EXPERIMENTAL: &str = "experimental-";

/// Finds a flag by its name, with or without the prefix `experimental-`. Later versions of etcd
/// have removed that prefix from most flags, but scripts still use the old names.
pub(crate) fn find(flags: &'static [Flag], name: &str) -> Option<&'static Flag> {
    let named = |name| flags.iter().find(|flag| flag.name == name);
    named(name).or_else(|| named(name.strip_prefix(EXPERIMENTAL)?))
}

/// Stores a value unless it is 0. As in etcd, 0 selects the default for many flags.
fn set_nonzero<T: Default + PartialEq>(setting: &mut T, value: T) {
    if value != T::default() {
        *setting = value;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_names_are_unique() {
        let names: std::collections::BTreeSet<&str> = FLAGS.iter().map(|flag| flag.name).collect();
        assert_eq!(names.len(), FLAGS.len());
    }
}

//! All flags: those of etcd 3.7, and a few of Balsa's own.

/// A flag of the command line, the environment and the configuration file.
#[derive(Clone, Debug)]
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
    /// It asks for something unimplemented, but ignoring it is harmless. It is accepted, with this
    /// text in a warning.
    Ignored(&'static str),
    /// It is removed, and ignoring it could bootstrap the wrong cluster. The code that reads its
    /// replacement rejects it.
    Removed,
}

use Kind::{Bool, Number, Text, Time};
use Role::{Ignored, Implemented, NoEffect, Removed};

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

/// All flags of a node.
pub(crate) const FLAGS: &[Flag] = &[
    // The member.
    implemented("name", Text, "default", "the name of this member, unique in its cluster"),
    implemented("data-dir", Text, "", "the data directory; NAME.balsa if not set"),
    flag("wal-dir", Text, "", Ignored("the log is always in --data-dir")),
    implemented(
        "listen-peer-urls",
        Text,
        "http://localhost:2380",
        "URLs to listen on for peer traffic",
    ),
    implemented(
        "listen-client-urls",
        Text,
        "http://localhost:2379",
        "URLs to listen on for client traffic",
    ),
    implemented(
        "listen-client-http-urls",
        Text,
        "",
        "URLs to serve HTTP on; if set, --listen-client-urls serve only gRPC",
    ),
    implemented("listen-metrics-urls", Text, "", "additional URLs for metrics and health checks"),
    implemented(
        "socket-reuse-port",
        Bool,
        "false",
        "set SO_REUSEPORT, so that listen addresses may overlap",
    ),
    implemented("snapshot-count", Number, "", "entries between snapshots; 0: the default"),
    implemented("heartbeat-interval", Number, "100", "ms between heartbeats"),
    implemented(
        "election-timeout",
        Number,
        "1000",
        "ms without a heartbeat before a follower starts an election",
    ),
    implemented("max-txn-ops", Number, "128", "maximum operations in each branch of a transaction"),
    implemented(
        "max-request-bytes",
        Number,
        "1572864",
        "maximum request size, in bytes; at most 32 MiB",
    ),
    implemented(
        "max-concurrent-streams",
        Number,
        "4294967295",
        "maximum concurrent requests per connection; 0: no limit",
    ),
    implemented(
        "watch-progress-notify-interval",
        Time,
        "0s",
        "time without events after which a watch gets a progress notification; 0: 10 minutes",
    ),
    implemented(
        "grpc-keepalive-interval",
        Time,
        "2h",
        "idle time after which a client is pinged; 0: never",
    ),
    implemented("grpc-keepalive-timeout", Time, "20s", "how long to wait for a ping ack"),
    implemented("grpc-keepalive-min-time", Time, "5s", "minimum interval between a client's pings"),
    implemented(
        "quota-backend-bytes",
        Text,
        "0",
        "state size, in bytes, at which puts are rejected; 0 or negative: no limit",
    ),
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
    // The cluster.
    implemented(
        "initial-advertise-peer-urls",
        Text,
        "http://localhost:2380",
        "this member's peer URLs, advertised to the cluster",
    ),
    implemented(
        "advertise-client-urls",
        Text,
        "http://localhost:2379",
        "this member's client URLs, advertised to clients",
    ),
    implemented(
        "initial-cluster",
        Text,
        "",
        "all members of the new or existing cluster: NAME=URL,NAME=URL",
    ),
    implemented("initial-cluster-state", Text, "new", "new, or existing to join a running cluster"),
    implemented(
        "initial-cluster-token",
        Text,
        "etcd-cluster",
        "distinguishes clusters; with --join, a node joins or moves only with the token of its cluster",
    ),
    implemented("pre-vote", Bool, "true", "run a PreVote round before each election"),
    implemented(
        "strict-reconfig-check",
        Bool,
        "true",
        "reject membership changes that would endanger the quorum",
    ),
    implemented("max-learners", Number, "1", "maximum number of learners"),
    flag("snapshot-catchup-entries", Number, "5000", NoEffect),
    implemented("discovery-srv", Text, "", "a domain whose SRV records name the members"),
    implemented("discovery-srv-name", Text, "", "suffix of the SRV service name"),
    implemented(
        "discovery-endpoints",
        Text,
        "",
        "endpoints of the discovery service, another etcd or Balsa cluster",
    ),
    implemented("discovery-token", Text, "", "the new cluster's name in the discovery service"),
    implemented(
        "discovery-user",
        Text,
        "",
        "user for the discovery service: NAME or NAME:PASSWORD",
    ),
    implemented("discovery-password", Text, "", "password of --discovery-user"),
    implemented("discovery-cert", Text, "", "a certificate for --discovery-endpoints"),
    implemented("discovery-key", Text, "", "its private key"),
    implemented("discovery-cacert", Text, "", "the CAs of --discovery-endpoints"),
    implemented(
        "discovery-insecure-transport",
        Bool,
        "true",
        "false: use TLS for endpoints without a scheme",
    ),
    implemented("discovery-insecure-skip-tls-verify", Bool, "false", "accept every certificate"),
    implemented(
        "discovery-dial-timeout",
        Time,
        "2s",
        "timeout for connecting to --discovery-endpoints",
    ),
    implemented("discovery-request-timeout", Time, "5s", "timeout for a discovery request"),
    flag("discovery-keepalive-time", Time, "2s", NoEffect),
    flag("discovery-keepalive-timeout", Time, "6s", NoEffect),
    flag("discovery-fallback", Text, "exit", NoEffect),
    flag("discovery", Text, "", Removed),
    // Security.
    implemented("cert-file", Text, "", "the certificate for https URLs of clients, in PEM"),
    implemented("key-file", Text, "", "its private key"),
    implemented("trusted-ca-file", Text, "", "clients need a certificate from one of these CAs"),
    implemented(
        "client-cert-auth",
        Bool,
        "false",
        "require client certificates, whose common names are users; needs --trusted-ca-file",
    ),
    implemented("client-crl-file", Text, "", "revoked certificates of clients"),
    implemented("client-cert-allowed-cn", Text, "", "allowed common names of client certificates"),
    implemented(
        "client-cert-allowed-hostname",
        Text,
        "",
        "allowed host names of client certificates",
    ),
    implemented("auto-tls", Bool, "false", "generate a self-signed certificate for clients"),
    implemented("peer-cert-file", Text, "", "the certificate for https URLs of members, in PEM"),
    implemented("peer-key-file", Text, "", "its private key"),
    implemented("peer-client-cert-file", Text, "", "another certificate for outgoing connections"),
    implemented("peer-client-key-file", Text, "", "its private key"),
    implemented(
        "peer-trusted-ca-file",
        Text,
        "",
        "members need a certificate from one of these CAs",
    ),
    implemented(
        "peer-client-cert-auth",
        Bool,
        "false",
        "require peer certificates; needs --peer-trusted-ca-file",
    ),
    implemented("peer-crl-file", Text, "", "revoked certificates of members"),
    implemented("peer-cert-allowed-cn", Text, "", "allowed common names of peer certificates"),
    implemented("peer-cert-allowed-hostname", Text, "", "allowed host names of peer certificates"),
    implemented(
        "peer-skip-client-san-verification",
        Bool,
        "false",
        "let members connect from addresses that are not in their certificates",
    ),
    implemented(
        "peer-auto-tls",
        Bool,
        "false",
        "encrypt peer traffic with self-signed certificates, without authentication",
    ),
    implemented("cipher-suites", Text, "", "allowed cipher suites of TLS 1.2: NAME,NAME"),
    implemented("tls-min-version", Text, "TLS1.2", "TLS1.2 or TLS1.3"),
    implemented("tls-max-version", Text, "", "TLS1.2 or TLS1.3"),
    implemented(
        "self-signed-cert-validity",
        Number,
        "1",
        "years that a self-signed certificate is valid",
    ),
    // etcd's gateway connects to its own server with these. Here it calls the services directly.
    flag("client-cert-file", Text, "", NoEffect),
    flag("client-key-file", Text, "", NoEffect),
    implemented("cors", Text, "*", "allowed CORS origins: URL,URL; * or empty: all"),
    implemented(
        "host-whitelist",
        Text,
        "*",
        "allowed host names of HTTP requests, comma-separated; * or empty: all",
    ),
    implemented(
        "auth-token",
        Text,
        "simple",
        "simple, or jwt,sign-method=RS256,priv-key=FILE[,pub-key=FILE][,ttl=5m]",
    ),
    implemented(
        "auth-token-ttl",
        Number,
        "300",
        "seconds after which an unused simple token expires",
    ),
    implemented("bcrypt-cost", Number, "10", "bcrypt cost for new passwords, 4 to 31"),
    implemented("audit-log-path", Text, "", "append every permission check to this file"),
    // Logs and metrics.
    flag("logger", Text, "zap", NoEffect),
    implemented("log-level", Text, "info", "debug, info, warn or error"),
    implemented("log-format", Text, "json", "json, or console for readable text"),
    implemented(
        "log-outputs",
        Text,
        "default",
        "stderr, stdout, systemd/journal or files, comma-separated",
    ),
    implemented("enable-log-rotation", Bool, "false", "rotate the files in --log-outputs"),
    implemented(
        "log-rotation-config-json",
        Text,
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "compress": false}"#,
        "MiB per log file; days and number of old files to keep, 0: all; whether to gzip them",
    ),
    implemented("metrics", Text, "basic", "basic, or extensive for per-method latency histograms"),
    flag("enable-pprof", Bool, "false", NoEffect),
    implemented(
        "enable-distributed-tracing",
        Bool,
        "false",
        "send traces of calls to an OpenTelemetry collector",
    ),
    implemented(
        "distributed-tracing-address",
        Text,
        "localhost:4317",
        "the collector's OTLP/gRPC endpoint: HOST:PORT, or an https:// URL for TLS",
    ),
    implemented(
        "distributed-tracing-service-name",
        Text,
        "etcd",
        "service name in traces, the same for all members",
    ),
    implemented(
        "distributed-tracing-instance-id",
        Text,
        "",
        "this member's instance id in traces; --name if not set",
    ),
    implemented(
        "distributed-tracing-sampling-rate",
        Number,
        "0",
        "calls traced per million; a traceparent header overrides this",
    ),
    implemented(
        "warning-apply-duration",
        Time,
        "100ms",
        "a request that takes longer to read or apply is logged",
    ),
    implemented(
        "warning-unary-request-duration",
        Time,
        "300ms",
        "a unary call that takes longer in total is logged",
    ),
    // Maintenance.
    implemented(
        "auto-compaction-mode",
        Text,
        "periodic",
        "what --auto-compaction-retention counts: periodic for time, or revision",
    ),
    implemented(
        "auto-compaction-retention",
        Text,
        "0",
        "history to keep: a duration such as 1h30m, or a number of hours or revisions; 0: all",
    ),
    flag("compaction-batch-limit", Number, "0", NoEffect),
    flag("compaction-sleep-interval", Time, "0s", NoEffect),
    implemented(
        "corrupt-check-time",
        Time,
        "0s",
        "how often the leader compares all data; 0: never",
    ),
    implemented(
        "compact-hash-check-time",
        Time,
        "1m",
        "how often the leader compares data after compactions, with --feature-gates CompactHashCheck=true",
    ),
    flag("downgrade-check-time", Time, "5s", NoEffect),
    flag("bootstrap-defrag-threshold-megabytes", Number, "0", NoEffect),
    implemented(
        "enable-grpc-gateway",
        Bool,
        "true",
        "serve the API as JSON over HTTP too, under /v3/",
    ),
    implemented(
        "feature-gates",
        Text,
        "",
        "InitialCorruptCheck=true compares the data before a start, CompactHashCheck=true after compactions; \
         SetMemberLocalAddr=true dials peers from the advertised address",
    ),
    implemented(
        "experimental-initial-corrupt-check",
        Bool,
        "false",
        "same as InitialCorruptCheck=true",
    ),
    implemented(
        "experimental-compact-hash-check-enabled",
        Bool,
        "false",
        "same as CompactHashCheck=true",
    ),
    flag("v2-deprecation", Text, "not-yet", NoEffect),
    // Unsafe.
    implemented(
        "force-new-cluster",
        Bool,
        "false",
        "form a new single-member cluster, after quorum is permanently lost",
    ),
    implemented(
        "force-from-epoch",
        Text,
        "",
        "like --force-new-cluster, but only if the member is in this epoch; works after a force too",
    ),
    implemented(
        "restore-from",
        Text,
        "",
        "a backup with which a new cluster begins; ignored if the node has data or joins a cluster",
    ),
    implemented(
        "bump-revision",
        Number,
        "0",
        "with --force-new-cluster or --restore-from: amount to add to the revision",
    ),
    implemented("mark-compacted", Bool, "false", "compact all history; requires --bump-revision"),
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
    // The process.
    implemented("config-file", Text, "", "a YAML file that replaces all flags and variables"),
    implemented("version", Bool, "false", "print the versions"),
    // Balsa's own.
    implemented(
        "join",
        Text,
        "",
        "peer URLs of members: join their cluster, replace this member if its data is lost, and follow a change of its address",
    ),
    implemented(
        "bootstrap-member",
        Text,
        "",
        "name of the node that bootstraps a cluster of all nodes in --join, if none of them has data",
    ),
    implemented(
        "relocate",
        Text,
        "",
        "NAME=URL,... of all members after their addresses have changed; no copy may run at an old address",
    ),
    implemented(
        "leader-priority",
        Number,
        "0",
        "the leadership moves to the healthy member with the highest priority",
    ),
    implemented(
        "transfer-slow-leader",
        Bool,
        "true",
        "a leader with a slow CPU or network hands over to a faster member of the same priority",
    ),
    implemented(
        "catch-up-log-bytes",
        Number,
        "8589934592",
        "log bytes retained while a member catches up from a snapshot; at most 25% of the disk",
    ),
    implemented("enable-console", Bool, "true", "serve the web console at /console"),
    implemented(
        "console-read-only",
        Bool,
        "false",
        "hide the console's operations that change anything",
    ),
    implemented(
        "memory-limit",
        Text,
        "auto",
        "memory that the process may use, at least 128MiB; auto: that of its cgroup or machine",
    ),
    implemented(
        "disk-reserve-bytes",
        Text,
        "auto",
        "puts are rejected with less free disk space than this; auto: 5% of the disk, at most 256 MiB; 0: never",
    ),
    implemented(
        "max-format-version",
        Number,
        "0",
        "newest format version the cluster may use, so that an upgrade can be rolled back; 0: no limit",
    ),
    implemented(
        "otlp-metrics-address",
        Text,
        "",
        "HOST:PORT or URL of an OpenTelemetry collector to push all metrics to",
    ),
    implemented("otlp-metrics-interval", Time, "60s", "interval between metrics pushes"),
    implemented(
        "log-store",
        Text,
        "auto",
        "where the Raft log is kept: segments or rocksdb; auto: as the data directory records, or segments in a new one",
    ),
    implemented(
        "state-in-memory",
        Bool,
        "false",
        "keep the state in memory, and restore it from snapshot and log at each start",
    ),
    implemented(
        "stop-with-stdin",
        Bool,
        "false",
        "stop when standard input closes, without a leader transfer",
    ),
];

/// etcd's feature gates, and whether each has an effect here. All that have one are alpha features.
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

/// Finds a flag by its name. Later versions of etcd have removed the prefix from most experimental
/// flags, and scripts still use the old names.
pub(crate) fn find(flags: &'static [Flag], name: &str) -> Option<&'static Flag> {
    let named = |name| flags.iter().find(|flag| flag.name == name);
    named(name).or_else(|| named(name.strip_prefix(EXPERIMENTAL)?))
}

/// The name, description and default of each implemented node flag.
pub(crate) fn describe_all() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    describe(FLAGS)
}

/// The name, description and default of each implemented flag in `flags`.
pub(crate) fn describe(
    flags: &'static [Flag],
) -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    flags.iter().filter_map(|flag| match flag.role {
        Role::Implemented(what) => Some((flag.name, what, flag.default)),
        Role::NoEffect | Role::Ignored(_) | Role::Removed => None,
    })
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

//! The command line: global flags, commands, and per-command flags.
//!
//! Flags behave as in etcdctl: a boolean takes a value only after `=`, a value may start with a
//! dash, the last occurrence of a flag wins, and flags may be mixed with arguments. Keys and values
//! are bytes, regardless of the locale.

mod auth;
mod backup;
mod browse;
mod undelete;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use balsa_go_syntax::{
    parse_bool as boolean, parse_duration as duration, parse_flag_int as number,
    parse_flag_uint as count,
};
use clap::{Parser, Subcommand};

pub(crate) use auth::{AuthCommand, RoleCommand, UserCommand};
pub(crate) use backup::{
    BackupCommand, ComparisonArgs, CutoverArgs, KeyArg, RecordArgs, RestoreArgs, SourceArgs,
    StandbyCommand,
};
pub(crate) use browse::{ConsoleArgs, FindArgs, HistoryArgs, LsArgs, ReadArgs};
pub(crate) use undelete::UndeleteArgs;

/// Reads and writes the keys of a Balsa or etcd cluster, and shows its state.
#[derive(Debug, Parser)]
#[command(
    name = "kvctl",
    args_override_self = true,
    after_help = "Every global option can also be set in the environment (KVCTL_ENDPOINTS or ETCDCTL_ENDPOINTS for --endpoints) or in the configuration file (endpoints: [10.0.0.1:2379, 10.0.0.2:2379]). A flag overrides the environment, and the environment overrides the file."
)]
pub(crate) struct Args {
    /// Print the client and API versions.
    #[arg(short = 'V', long)]
    pub version: bool,

    /// Flags that every command takes.
    #[command(flatten)]
    pub globals: GlobalFlags,

    /// The command. Without one, help is printed.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// Flags that every command takes. Absent ones are read from the environment.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalFlags {
    /// The configuration file (default: kvctl/config.yaml in $XDG_CONFIG_HOME or ~/.config).
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub config: Option<PathBuf>,

    /// Comma-separated server addresses (default: 127.0.0.1:2379).
    #[arg(long, global = true, value_name = "ADDRESSES", allow_hyphen_values = true, action = clap::ArgAction::Append)]
    pub endpoints: Option<Vec<String>>,

    /// Timeout for the whole command (default: 5s).
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    pub command_timeout: Option<Duration>,

    /// Timeout for one connection attempt (default: 2s).
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    pub dial_timeout: Option<Duration>,

    /// Interval between keepalive pings (default: 2s; values below 10s are raised to 10s).
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    pub keepalive_time: Option<Duration>,

    /// Close the connection if a ping gets no reply within this time (default: 6s).
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    pub keepalive_timeout: Option<Duration>,

    /// Output format: simple, json, table, fields or protobuf (default: simple).
    #[arg(short = 'w', long, global = true, value_name = "FORMAT", allow_hyphen_values = true)]
    pub write_out: Option<String>,

    /// Print keys and values (simple format) or IDs (json, fields) in hexadecimal.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub hex: Option<bool>,

    /// Print the effective settings first.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub debug: Option<bool>,

    /// Maximum request size in bytes; 0 means 2 MiB.
    #[arg(long, global = true, value_name = "BYTES", value_parser = crate::settings::parse_bytes, allow_hyphen_values = true)]
    pub max_request_bytes: Option<i64>,

    /// Maximum response size in bytes; 0 means 2 GiB.
    #[arg(long, global = true, value_name = "BYTES", value_parser = crate::settings::parse_bytes, allow_hyphen_values = true)]
    pub max_recv_bytes: Option<i64>,

    /// User, or user:password, to authenticate as.
    #[arg(long, global = true, allow_hyphen_values = true)]
    pub user: Option<String>,

    /// Password for --user. Prompted for if omitted.
    #[arg(long, global = true, allow_hyphen_values = true)]
    pub password: Option<String>,

    /// A file with the password for --user. It is read at each login, so it can be rotated.
    #[arg(long, global = true, value_name = "FILE")]
    pub password_file: Option<String>,

    /// A JSON Web Token to authenticate with, instead of --user.
    #[arg(long, global = true, value_name = "TOKEN", allow_hyphen_values = true)]
    pub auth_jwt_token: Option<String>,

    /// CA bundle for verifying server certificates (default: the system's CAs).
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub cacert: Option<String>,

    /// Client certificate, for servers that require one.
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub cert: Option<String>,

    /// Private key for --cert.
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub key: Option<String>,

    /// Do not verify server certificates.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub insecure_skip_tls_verify: Option<bool>,

    /// If false, endpoints without a scheme use TLS, as they do with --cacert or --cert.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub insecure_transport: Option<bool>,

    /// Discover endpoints from this domain's SRV records, instead of using --endpoints.
    #[arg(short = 'd', long, global = true, value_name = "DOMAIN", allow_hyphen_values = true)]
    pub discovery_srv: Option<String>,

    /// Suffix of the service name in the SRV records.
    #[arg(long, global = true, value_name = "NAME", allow_hyphen_values = true)]
    pub discovery_srv_name: Option<String>,

    /// If false, use only SRV records with TLS, and require certificates to match the domain.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub insecure_discovery: Option<bool>,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Puts a key; the value is read from standard input if omitted.
    #[command(visible_alias = "set")]
    Put(PutArgs),
    /// Gets a key or a range of keys.
    Get(GetArgs),
    /// Deletes a key or a range of keys.
    #[command(visible_alias = "delete")]
    Del(DelArgs),
    /// Lists one level of the key tree.
    Ls(LsArgs),
    /// Searches keys and values for a substring, on the server.
    Find(FindArgs),
    /// Lists the versions of a key, newest first.
    History(HistoryArgs),
    /// Lists deletions, and brings deleted keys back from the history or from a backup.
    Undelete(UndeleteArgs),
    /// Reads a transaction from standard input and commits it.
    Txn(TxnArgs),
    /// Prints the changes of a key or a range of keys, as they happen.
    Watch(WatchArgs),
    /// Creates, renews, shows and revokes leases.
    Lease(LeaseArgs),
    /// Acquires a lock, and holds it until interrupted or until a command exits.
    Lock(LockArgs),
    /// Campaigns in an election, or observes its leaders.
    Elect(ElectArgs),
    /// Compacts the history up to a revision.
    Compaction(CompactionArgs),
    /// Lists and clears the cluster's alarms.
    Alarm(AlarmArgs),
    /// Reclaims the disk space of deleted and compacted data on each endpoint.
    Defrag(DefragArgs),
    /// Saves a backup.
    Snapshot {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<SnapshotCommand>,
    },
    /// Records a continuous backup of a Balsa or etcd cluster, and restores any moment of it.
    Backup {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<BackupCommand>,
    },
    /// Keeps the standby cluster at --endpoints up to date, and moves clients to it.
    Standby {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<StandbyCommand>,
    },
    /// Makes the cluster reject all writes to keys, so that a snapshot taken afterwards misses none
    /// of them.
    Fence,
    /// Lets a fenced cluster accept writes again.
    Unfence,
    /// Shows the health of the cluster and of each member; fails if the cluster cannot serve.
    ///
    /// LAG is the number of committed entries that a member has not applied. SIZE is the size of
    /// its state.
    Status,
    /// Writes an archive for a bug report, with the state of every member that responds.
    ///
    /// The archive has versions, settings, statuses, metrics, recent events and slow requests. It
    /// has no values, passwords, tokens or private keys, but it does have addresses and the names
    /// of keys and users. --command-timeout applies to each request.
    Report(ReportArgs),
    /// Queries each endpoint's health, status or hash.
    Endpoint(EndpointArgs),
    /// Lists and changes the members of the cluster.
    Member(MemberArgs),
    /// Enables and disables authentication.
    Auth {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<AuthCommand>,
    },
    /// Adds, shows, changes and deletes users.
    User {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<UserCommand>,
    },
    /// Adds, shows and deletes roles, and changes their permissions.
    Role {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<RoleCommand>,
    },
    /// Prints a shell completion script.
    Completion(CompletionArgs),
    /// Transfers leadership to another member.
    MoveLeader(MoveLeaderArgs),
    /// Copies all keys to another cluster, and then every change.
    MakeMirror(MakeMirrorArgs),
    /// Measures the cluster's performance or memory usage under load.
    Check(CheckArgs),
    /// Shows member activity, and which key prefixes take the most space and writes.
    Top(TopArgs),
    /// Serves the web console on this machine. It connects to the cluster with kvctl's certificates
    /// and user.
    Console(ConsoleArgs),
    /// Prints the client and API versions.
    Version(VersionArgs),
    /// Any other word, which may abbreviate a command.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `report [FILE]`
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ReportArgs {
    /// The new file, or - for standard output (default: balsa-report-TIME.tar.gz).
    pub file: Option<PathBuf>,
}

/// `put KEY [VALUE]`
#[derive(Clone, Debug, Default, Parser)]
#[command(name = "put", args_override_self = true)]
pub(crate) struct PutArgs {
    /// The key, and the value unless it is read from standard input.
    #[arg(value_name = "KEY VALUE")]
    pub words: Vec<OsString>,

    /// ID of the lease to attach, in hexadecimal; 0 means none.
    #[arg(long, default_value = "0", allow_hyphen_values = true)]
    pub lease: String,

    /// Return the previous key-value pair.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prev_kv: bool,

    /// Keep the key's current value.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub ignore_value: bool,

    /// Keep the key's current lease.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub ignore_lease: bool,
}

/// `get KEY [RANGE_END]`
#[derive(Clone, Debug, Default, Parser)]
#[command(name = "get", args_override_self = true)]
pub(crate) struct GetArgs {
    /// The key, and optionally the exclusive end of a range.
    #[arg(value_name = "KEY RANGE_END")]
    pub words: Vec<OsString>,

    /// l: linearizable; s: serializable, served locally without a quorum.
    #[arg(long, default_value = "l", allow_hyphen_values = true)]
    pub consistency: String,

    /// Order of the results: ASCEND or DESCEND.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub order: String,

    /// What to sort by: CREATE, KEY, MODIFY, VALUE or VERSION.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub sort_by: String,

    /// Maximum number of results; 0 means no limit.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub limit: i64,

    /// Match all keys with this prefix.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prefix: bool,

    /// Match all keys greater than or equal to the key, in byte order.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub from_key: bool,

    /// Read at this revision; 0 means the latest.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub rev: i64,

    /// Return keys without values.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub keys_only: bool,

    /// Return only the number of keys (with --write-out=fields).
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub count_only: bool,

    /// Print values without keys (with --write-out=simple).
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub print_value_only: bool,

    /// Only keys created at this revision or later.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub min_create_rev: i64,

    /// Only keys created at this revision or earlier.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub max_create_rev: i64,

    /// Only keys modified at this revision or later.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub min_mod_rev: i64,

    /// Only keys modified at this revision or earlier.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub max_mod_rev: i64,

    /// Stream the results in chunks.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub stream: bool,
}

/// `del KEY [RANGE_END]`
#[derive(Clone, Debug, Default, Parser)]
#[command(name = "del", args_override_self = true)]
pub(crate) struct DelArgs {
    /// The key, and optionally the exclusive end of a range.
    #[arg(value_name = "KEY RANGE_END")]
    pub words: Vec<OsString>,

    /// Match all keys with this prefix.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prefix: bool,

    /// Return the deleted key-value pairs.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prev_kv: bool,

    /// Match all keys greater than or equal to the key, in byte order.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub from_key: bool,

    /// Delete a range immediately, without the two seconds in which it can be canceled.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub range: bool,

    /// Free space in a full store: delete in batches, and compact the whole history after each
    /// batch. The deletion is not atomic.
    #[arg(long, conflicts_with = "prev_kv")]
    pub compact: bool,
}

/// `txn`
#[derive(Clone, Debug, Parser)]
pub(crate) struct TxnArgs {
    /// The command takes no arguments: any word is an error.
    #[arg(hide = true)]
    pub words: Vec<OsString>,

    /// Prompt before each part.
    #[arg(short, long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub interactive: bool,
}

/// `watch [KEY [RANGE_END]] [-- COMMAND]`
#[derive(Clone, Debug, Parser)]
#[command(
    name = "watch",
    args_override_self = true,
    after_help = "The command runs once for each change, with ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE in its environment. The variables ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END replace the arguments. With --interactive, each line of standard input is `watch` with its own options and arguments, or `progress`."
)]
pub(crate) struct WatchArgs {
    /// The key, and optionally the exclusive end of a range.
    #[arg(value_name = "KEY RANGE_END")]
    pub words: Vec<OsString>,

    /// A command to run for each change.
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,

    /// Read what to watch from standard input, line by line.
    #[arg(short, long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub interactive: bool,

    /// Match all keys with this prefix.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prefix: bool,

    /// Start at this revision; 0 means from now on.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub rev: i64,

    /// Also print the previous key-value pair.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prev_kv: bool,

    /// Periodically print the revision while nothing changes.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub progress_notify: bool,
}

/// `lease grant|revoke|timetolive|list|keep-alive`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub(crate) struct LeaseArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Option<LeaseCommand>,
}

/// The subcommands of `lease`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Creates a lease, and prints its ID.
    Grant {
        /// The TTL: seconds until the lease expires unless it is renewed.
        #[arg(value_name = "TTL")]
        words: Vec<OsString>,
    },
    /// Revokes a lease, and deletes its keys.
    Revoke {
        /// The lease ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
    },
    /// Shows the remaining TTL of a lease.
    Timetolive {
        /// The lease ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
        /// Also show the attached keys.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        keys: bool,
    },
    /// Lists the IDs of all leases.
    List {
        /// Ignored, as in etcdctl.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Renews a lease until it is revoked.
    KeepAlive {
        /// The lease ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
        /// Renew the lease once, and exit.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        once: bool,
    },
    /// An unknown subcommand, which prints the help.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `lock NAME [COMMAND]`
#[derive(Clone, Debug, Parser)]
#[command(
    after_help = "Put -- before a command with options: kvctl lock backup -- rsync -a /data /backup. The command has ETCD_LOCK_KEY and ETCD_LOCK_REV in its environment. If the lock is lost because no server responds, the command is terminated."
)]
pub(crate) struct LockArgs {
    /// The name of the lock, and a command to run while it is held.
    #[arg(value_name = "NAME COMMAND")]
    pub words: Vec<OsString>,

    /// Seconds after which the lock is released if this process dies.
    #[arg(long, default_value = "10", value_parser = number, allow_hyphen_values = true)]
    pub ttl: i64,
}

/// `elect NAME [PROPOSAL]`
#[derive(Clone, Debug, Parser)]
pub(crate) struct ElectArgs {
    /// The name of the election, and the value to publish when this process leads.
    #[arg(value_name = "NAME PROPOSAL")]
    pub words: Vec<OsString>,

    /// Only observe the leaders.
    #[arg(short, long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub listen: bool,
}

/// `make-mirror DESTINATION`
#[derive(Clone, Debug, Parser)]
pub(crate) struct MakeMirrorArgs {
    /// The endpoint of the other cluster.
    #[arg(value_name = "DESTINATION")]
    pub words: Vec<OsString>,

    /// Copy only the keys with this prefix.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub prefix: OsString,

    /// Copy only the changes starting at this revision.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub rev: i64,

    /// Maximum number of changes per transaction.
    #[arg(long, default_value = "128", value_parser = count, allow_hyphen_values = true)]
    pub max_txn_ops: u64,

    /// Replace the prefix with this one.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_prefix: OsString,

    /// Remove the prefix.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub no_dest_prefix: bool,

    /// User, or user:password, for the destination.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_user: String,

    /// Password for --dest-user.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_password: String,

    /// Like --insecure-transport, for the destination.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
    pub dest_insecure_transport: bool,

    /// Client certificate for the destination.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_cert: String,

    /// Private key for --dest-cert.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_key: String,

    /// CA bundle for verifying the destination's certificate.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_cacert: String,
}

/// `check perf|datascale`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub(crate) struct CheckArgs {
    /// What to check.
    #[command(subcommand)]
    pub command: Option<CheckCommand>,
}

/// The subcommands of `check`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// Checks write performance for one minute.
    Perf {
        /// How the check runs.
        #[command(flatten)]
        load: CheckLoad,
        /// Keys are written under this prefix, and deleted at the end.
        #[arg(long, default_value = "/etcdctl-check-perf/", allow_hyphen_values = true)]
        prefix: String,
    },
    /// Measures the first endpoint's memory usage for a number of keys.
    Datascale {
        /// How the check runs.
        #[command(flatten)]
        load: CheckLoad,
        /// Keys are written under this prefix, and deleted at the end.
        #[arg(long, default_value = "/etcdctl-check-datascale/", allow_hyphen_values = true)]
        prefix: String,
    },
    /// An unknown subcommand, which prints the help.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// The flags shared by both checks.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CheckLoad {
    /// Ignored, as in etcdctl.
    #[arg(hide = true)]
    pub words: Vec<OsString>,

    /// Workload size: s, m, l or xl.
    #[arg(long, default_value = "s", allow_hyphen_values = true)]
    pub load: String,

    /// Compact the history afterwards.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub auto_compact: bool,

    /// Defragment all endpoints afterwards.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub auto_defrag: bool,
}

/// `top`
#[derive(Clone, Debug, Parser)]
#[command(
    after_help = "Any member of a Balsa cluster reports on all members; etcd has no such service. \
        A prefix ends with / or :. A prefix with more than half of the total is split at the next \
        level. The space table counts only the latest version of each key. The writes table \
        counts the last 10,000 changes. Keys: q quits, s sorts the members, + and - change the \
        prefix depth. Without a terminal, or with --write-out=json, the view is printed once."
)]
pub(crate) struct TopArgs {
    /// Print the view once, after one interval.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub once: bool,

    /// Polling interval, over which rates are computed.
    #[arg(long, default_value = "1s", value_parser = duration, allow_hyphen_values = true)]
    pub interval: Duration,

    /// How many levels of prefixes to show, up to 8.
    #[arg(long, default_value = "1")]
    pub depth: u32,
}

/// `compaction REVISION`
#[derive(Clone, Debug, Parser)]
pub(crate) struct CompactionArgs {
    /// The revision.
    #[arg(value_name = "REVISION")]
    pub words: Vec<OsString>,

    /// Wait until the old versions are removed from disk.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub physical: bool,
}

/// `alarm list|disarm`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub(crate) struct AlarmArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Option<AlarmCommand>,
}

/// The subcommands of `alarm`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AlarmCommand {
    /// Lists the active alarms, and the member that each concerns.
    List {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Clears all alarms.
    Disarm {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// An unknown subcommand, which prints the help.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// The subcommands of `snapshot`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Saves all data of one endpoint to a file that `balsa restore` and etcdutl can read.
    Save {
        /// The file, or - for standard output.
        #[arg(value_name = "FILE")]
        words: Vec<OsString>,
        /// Keep an existing FILE if the cluster has lost the data in it. The command then saves to
        /// FILE.new, and fails. Use this in scheduled jobs.
        #[arg(long)]
        keep_other_history: bool,
        /// The keys.
        #[command(flatten)]
        key: KeyArg,
    },
    /// Saves a snapshot from standard input. The file appears only once its SHA-256 is verified.
    Receive {
        /// The file.
        file: PathBuf,
        /// The keys.
        #[command(flatten)]
        key: KeyArg,
    },
    /// An unknown subcommand, which is an error.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `defrag`
#[derive(Clone, Debug, Parser)]
pub(crate) struct DefragArgs {
    /// Use all members of the cluster, instead of only the given endpoints.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub cluster: Option<bool>,

    /// Ignored, as in etcdctl.
    #[arg(hide = true)]
    pub words: Vec<OsString>,
}

/// `endpoint health|status|hashkv`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub(crate) struct EndpointArgs {
    /// Use all members of the cluster, instead of only the given endpoints.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub cluster: Option<bool>,

    /// What to query.
    #[command(subcommand)]
    pub command: Option<EndpointCommand>,
}

/// An HTTP probe of a member.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Probe {
    /// Fails if the member needs a restart.
    Livez,
    /// Fails if clients are better off at another member.
    Readyz,
}

/// The subcommands of `endpoint`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum EndpointCommand {
    /// Checks that the member can read and write, and that no alarm is active.
    Health {
        /// Runs only this HTTP probe instead, which needs no login.
        #[arg(long)]
        probe: Option<Probe>,
        /// Ignored, as in etcdctl.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Shows the version, size, leader, term and index.
    Status {
        /// Ignored, as in etcdctl.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Shows the hash of all versions of all keys.
    Hashkv {
        /// Ignored, as in etcdctl.
        #[arg(hide = true)]
        words: Vec<OsString>,
        /// The last revision to hash; 0 means the latest.
        #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
        rev: i64,
    },
    /// An unknown subcommand, which prints the help.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `member list|add|remove|update|promote`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub(crate) struct MemberArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Option<MemberCommand>,
}

/// The subcommands of `member`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// Lists all members with their addresses.
    List {
        /// Ignored, as in etcdctl.
        #[arg(hide = true)]
        words: Vec<OsString>,
        /// l: linearizable; s: serializable, served locally without a quorum.
        #[arg(long, default_value = "l", allow_hyphen_values = true)]
        consistency: String,
    },
    /// Adds a member, and prints the settings (ETCD_INITIAL_...) to start it with.
    Add {
        /// The member's name.
        #[arg(value_name = "NAME")]
        words: Vec<OsString>,
        /// Comma-separated URLs at which the other members reach the new member.
        #[arg(long, default_value = "", allow_hyphen_values = true)]
        peer_urls: String,
        /// Add it as a learner, which does not vote until it is promoted.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        learner: bool,
    },
    /// Removes a member permanently; the member then shuts down.
    Remove {
        /// The member's name, or its ID in hexadecimal.
        #[arg(value_name = "MEMBER")]
        words: Vec<OsString>,
    },
    /// Removes the members whose pods a StatefulSet is about to delete, if the remaining members
    /// keep a quorum.
    #[command(
        after_help = "This is the hook of the Helm chart, and is safe to repeat. If it cannot list the members, it fails only if --from is greater than --to."
    )]
    ScaleDown(ScaleDownArgs),
    /// Changes the URLs at which the other members reach a member.
    Update {
        /// The member's name, or its ID in hexadecimal.
        #[arg(value_name = "MEMBER")]
        words: Vec<OsString>,
        /// The new peer URLs, comma-separated.
        #[arg(long, default_value = "", allow_hyphen_values = true)]
        peer_urls: String,
    },
    /// Promotes a learner to a voter. The learner must have caught up with the leader.
    Promote {
        /// The member's name, or its ID in hexadecimal.
        #[arg(value_name = "MEMBER")]
        words: Vec<OsString>,
    },
    /// An unknown subcommand, which prints the help.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `member scale-down STATEFULSET --to COUNT`
#[derive(Clone, Debug, Parser)]
pub(crate) struct ScaleDownArgs {
    /// The name of the StatefulSet. Its members are named STATEFULSET-0, STATEFULSET-1 and so on.
    /// Other members are kept.
    pub statefulset: String,
    /// How many pods will remain.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub to: u32,
    /// How many pods there are now. The default is KVCTL_SCALE_FROM, or else 0.
    #[arg(long, value_name = "COUNT")]
    pub from: Option<u32>,
}

/// `completion bash|zsh|fish|powershell`
#[derive(Clone, Debug, Parser)]
#[command(
    after_help = "For the current shell: source <(kvctl completion bash). To install permanently: kvctl completion bash > /etc/bash_completion.d/kvctl, kvctl completion zsh > \"${fpath[1]}/_kvctl\", kvctl completion fish > ~/.config/fish/completions/kvctl.fish."
)]
pub(crate) struct CompletionArgs {
    /// The shell: bash, zsh, fish or powershell.
    #[arg(value_name = "SHELL")]
    pub words: Vec<OsString>,
}

/// `move-leader MEMBER`
#[derive(Clone, Debug, Parser)]
pub(crate) struct MoveLeaderArgs {
    /// The new leader's name, or its ID in hexadecimal.
    #[arg(value_name = "MEMBER")]
    pub words: Vec<OsString>,
}

/// `version`
#[derive(Clone, Debug, Parser)]
pub(crate) struct VersionArgs {
    /// Ignored, as in etcdctl.
    #[arg(hide = true)]
    pub words: Vec<OsString>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn clap_accepts_the_definition_of_the_command_line() {
        super::Args::command().debug_assert();
    }
}

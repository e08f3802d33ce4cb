//! The command line: global flags, and the commands with their own.
//!
//! Flags behave as in etcdctl: a boolean takes a value only after `=`, a value may begin with a
//! dash, the last of several equal flags counts, and flags may be before, between or after the
//! arguments. Keys and values are bytes, independent of the locale.

mod auth;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

use crate::go::{
    parse_bool as boolean, parse_duration as duration, parse_flag_int as number,
    parse_flag_uint as count,
};

pub use auth::{AuthCommand, RoleCommand, UserCommand};

/// Reads and writes the keys of a Balsa or etcd cluster, and shows its state.
#[derive(Debug, Parser)]
#[command(
    name = "kvctl",
    args_override_self = true,
    after_help = "Each global option can be set by the environment too: KVCTL_ENDPOINTS or ETCDCTL_ENDPOINTS for --endpoints; and by a line of the configuration file: endpoints: [10.0.0.1:2379, 10.0.0.2:2379]. A flag overrides the environment, and the environment overrides the file."
)]
pub struct Args {
    /// Flags that every command takes.
    #[command(flatten)]
    pub globals: Globals,

    /// What to do; help is printed if there is nothing.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// Flags that every command takes. Absent ones are read from the environment.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Globals {
    /// The configuration file (default: kvctl/config.yaml in $XDG_CONFIG_HOME or ~/.config).
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub config: Option<PathBuf>,

    /// Servers to talk to, separated by commas (default: 127.0.0.1:2379).
    #[arg(long, global = true, value_name = "ADDRESSES", allow_hyphen_values = true, action = clap::ArgAction::Append)]
    pub endpoints: Option<Vec<String>>,

    /// Time for the whole command (default: 5s).
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    pub command_timeout: Option<Duration>,

    /// Time for one attempt to connect (default: 2s).
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    pub dial_timeout: Option<Duration>,

    /// Time between pings on an open connection (default: 2s; less than 10s counts as 10s).
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    pub keepalive_time: Option<Duration>,

    /// Time after which an unanswered ping ends the connection (default: 6s).
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    pub keepalive_timeout: Option<Duration>,

    /// Output format: simple, json, table, fields or protobuf (default: simple).
    #[arg(short = 'w', long, global = true, value_name = "FORMAT", allow_hyphen_values = true)]
    pub write_out: Option<String>,

    /// Print keys and values (format simple) or ids (json, fields) in hexadecimal.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub hex: Option<bool>,

    /// Print the effective settings first.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub debug: Option<bool>,

    /// Longest request in bytes that is sent; 0 means 2 MiB.
    #[arg(long, global = true, value_name = "BYTES", value_parser = number, allow_hyphen_values = true)]
    pub max_request_bytes: Option<i64>,

    /// Longest answer in bytes that is taken; 0 means 2 GiB.
    #[arg(long, global = true, value_name = "BYTES", value_parser = number, allow_hyphen_values = true)]
    pub max_recv_bytes: Option<i64>,

    /// User, or user:password, to authenticate as.
    #[arg(long, global = true, allow_hyphen_values = true)]
    pub user: Option<String>,

    /// Password of --user. Without it, the password is asked for.
    #[arg(long, global = true, allow_hyphen_values = true)]
    pub password: Option<String>,

    /// A JSON Web Token to authenticate with, instead of --user.
    #[arg(long, global = true, value_name = "TOKEN", allow_hyphen_values = true)]
    pub auth_jwt_token: Option<String>,

    /// The CAs that servers need a certificate from; by default those of the system.
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub cacert: Option<String>,

    /// The client's certificate, for servers that require one.
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub cert: Option<String>,

    /// The private key of --cert.
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub key: Option<String>,

    /// Accept every server, without checking its certificate.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub insecure_skip_tls_verify: Option<bool>,

    /// With false, endpoints without a scheme use TLS, as they do with --cacert or --cert.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub insecure_transport: Option<bool>,

    /// A domain whose SRV records name the endpoints, in place of --endpoints.
    #[arg(short = 'd', long, global = true, value_name = "DOMAIN", allow_hyphen_values = true)]
    pub discovery_srv: Option<String>,

    /// A suffix of the service in these records.
    #[arg(long, global = true, value_name = "NAME", allow_hyphen_values = true)]
    pub discovery_srv_name: Option<String>,

    /// With false, only records with TLS count, and certificates must have the domain.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub insecure_discovery: Option<bool>,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Puts a key; the value comes from standard input if it is not given.
    Put(PutArgs),
    /// Gets a key or a range of keys.
    Get(GetArgs),
    /// Deletes a key or a range of keys.
    Del(DelArgs),
    /// Reads a transaction from standard input and commits it.
    Txn(TxnArgs),
    /// Prints the changes of a key or a range of keys, as they happen.
    Watch(WatchArgs),
    /// Creates, renews, shows and revokes leases.
    Lease(LeaseArgs),
    /// Acquires a lock, and holds it until a signal comes or a command ends.
    Lock(LockArgs),
    /// Takes part in an election, or shows who leads.
    Elect(ElectArgs),
    /// Compacts the history up to a revision.
    Compaction(CompactionArgs),
    /// Shows the alarms of the cluster, and clears them.
    Alarm(AlarmArgs),
    /// Frees the disk space of deleted and compacted data, at each endpoint.
    Defrag(DefragArgs),
    /// Saves a backup.
    Snapshot {
        /// What to do.
        #[command(subcommand)]
        command: Option<SnapshotCommand>,
    },
    /// Asks each endpoint for its health, status or hash.
    Endpoint(EndpointArgs),
    /// Shows the members of the cluster, and changes them.
    Member(MemberArgs),
    /// Enables and disables authentication.
    Auth {
        /// What to do.
        #[command(subcommand)]
        command: Option<AuthCommand>,
    },
    /// Adds, shows, changes and deletes users.
    User {
        /// What to do.
        #[command(subcommand)]
        command: Option<UserCommand>,
    },
    /// Adds, shows and deletes roles, and changes their permissions.
    Role {
        /// What to do.
        #[command(subcommand)]
        command: Option<RoleCommand>,
    },
    /// Prints a script that completes command lines in a shell.
    Completion(CompletionArgs),
    /// Transfers the leadership to another member.
    MoveLeader(MoveLeaderArgs),
    /// Copies all keys to another cluster, and then every change.
    MakeMirror(MakeMirrorArgs),
    /// Measures the speed or the memory of the cluster under load.
    Check(CheckArgs),
    /// Shows what the members do, and which prefixes of keys take the most space and writes.
    Top(TopArgs),
    /// Prints the version of this client and of the API that it speaks.
    Version(VersionArgs),
    /// Any other word, which may be short for a command.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `put KEY [VALUE]`
#[derive(Clone, Debug, Default, Parser)]
#[command(name = "put", args_override_self = true)]
pub struct PutArgs {
    /// The key, and its value unless that comes from standard input.
    #[arg(value_name = "KEY VALUE")]
    pub words: Vec<OsString>,

    /// Lease to attach the key to, in hexadecimal; 0 is none.
    #[arg(long, default_value = "0", allow_hyphen_values = true)]
    pub lease: String,

    /// Return the version that is replaced.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prev_kv: bool,

    /// Keep the value that the key has.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub ignore_value: bool,

    /// Keep the lease that the key has.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub ignore_lease: bool,
}

/// `get KEY [RANGE_END]`
#[derive(Clone, Debug, Default, Parser)]
#[command(name = "get", args_override_self = true)]
pub struct GetArgs {
    /// The key, and the end of the range (exclusive) if it is one.
    #[arg(value_name = "KEY RANGE_END")]
    pub words: Vec<OsString>,

    /// l: linearizable, s: serializable, answered at once by the server that is asked.
    #[arg(long, default_value = "l", allow_hyphen_values = true)]
    pub consistency: String,

    /// Order of the results: ASCEND or DESCEND.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub order: String,

    /// What to sort by: CREATE, KEY, MODIFY, VALUE or VERSION.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub sort_by: String,

    /// Most results to return; 0 is no limit.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub limit: i64,

    /// All keys that begin with the key.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prefix: bool,

    /// All keys from the key on, by byte order.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub from_key: bool,

    /// Read as of this revision; 0 is the latest.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub rev: i64,

    /// Leave the values out.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub keys_only: bool,

    /// Only the number of keys (with --write-out=fields).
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

    /// Let the server send the results in parts.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub stream: bool,
}

/// `del KEY [RANGE_END]`
#[derive(Clone, Debug, Default, Parser)]
#[command(name = "del", args_override_self = true)]
pub struct DelArgs {
    /// The key, and the end of the range (exclusive) if it is one.
    #[arg(value_name = "KEY RANGE_END")]
    pub words: Vec<OsString>,

    /// All keys that begin with the key.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prefix: bool,

    /// Return the versions that are deleted.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prev_kv: bool,

    /// All keys from the key on, by byte order.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub from_key: bool,

    /// Delete a range at once, without a pause to cancel.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub range: bool,
}

/// `txn`
#[derive(Clone, Debug, Parser)]
pub struct TxnArgs {
    /// The command takes no arguments: any word is an error.
    #[arg(hide = true)]
    pub words: Vec<OsString>,

    /// Say what is expected before each part.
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
pub struct WatchArgs {
    /// The key, and the end of the range (exclusive) if it is one.
    #[arg(value_name = "KEY RANGE_END")]
    pub words: Vec<OsString>,

    /// A command to run for each change.
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,

    /// Read what to watch from standard input, line by line.
    #[arg(short, long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub interactive: bool,

    /// All keys that begin with the key.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prefix: bool,

    /// Begin with the changes of this revision; 0 means those from now on.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub rev: i64,

    /// Print the version that was replaced or deleted too.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub prev_kv: bool,

    /// Print the revision now and then while nothing changes.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub progress_notify: bool,
}

/// `lease grant|revoke|timetolive|list|keep-alive`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub struct LeaseArgs {
    /// What to do.
    #[command(subcommand)]
    pub command: Option<LeaseCommand>,
}

/// What can be done with leases.
#[derive(Clone, Debug, Subcommand)]
pub enum LeaseCommand {
    /// Creates a lease, and prints its id.
    Grant {
        /// Seconds until it expires unless it is renewed.
        #[arg(value_name = "TTL")]
        words: Vec<OsString>,
    },
    /// Ends a lease, and deletes its keys.
    Revoke {
        /// Its id, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
    },
    /// Shows how long a lease lasts.
    Timetolive {
        /// Its id, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
        /// Show its keys too.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        keys: bool,
    },
    /// Shows the ids of all leases.
    List {
        /// Ignored, as etcdctl does.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Renews a lease until it is revoked.
    KeepAlive {
        /// Its id, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
        /// Renew it only once.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        once: bool,
    },
    /// Anything else: help is printed.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `lock NAME [COMMAND]`
#[derive(Clone, Debug, Parser)]
#[command(
    after_help = "Write -- before a command with options: kvctl lock backup -- rsync -a /data /backup. The command has ETCD_LOCK_KEY and ETCD_LOCK_REV in its environment. If the lock is lost because no server responds, the command is terminated."
)]
pub struct LockArgs {
    /// The name of the lock, and a command to run while it is held.
    #[arg(value_name = "NAME COMMAND")]
    pub words: Vec<OsString>,

    /// Seconds after which the lock is free if this process dies.
    #[arg(long, default_value = "10", value_parser = number, allow_hyphen_values = true)]
    pub ttl: i64,
}

/// `elect NAME [PROPOSAL]`
#[derive(Clone, Debug, Parser)]
pub struct ElectArgs {
    /// The name of the election, and the value to publish when this process leads.
    #[arg(value_name = "NAME PROPOSAL")]
    pub words: Vec<OsString>,

    /// Only show who leads.
    #[arg(short, long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub listen: bool,
}

/// `make-mirror DESTINATION`
#[derive(Clone, Debug, Parser)]
pub struct MakeMirrorArgs {
    /// The endpoint of the other cluster.
    #[arg(value_name = "DESTINATION")]
    pub words: Vec<OsString>,

    /// Copy only the keys that begin with this.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub prefix: OsString,

    /// Copy only the changes from this revision on.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub rev: i64,

    /// Most changes in one transaction.
    #[arg(long, default_value = "128", value_parser = count, allow_hyphen_values = true)]
    pub max_txn_ops: u64,

    /// Replace the prefix by this one.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_prefix: OsString,

    /// Remove the prefix.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub no_dest_prefix: bool,

    /// User, or user:password, for the destination.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_user: String,

    /// Password of --dest-user.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_password: String,

    /// As --insecure-transport, for the destination.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
    pub dest_insecure_transport: bool,

    /// A client certificate for the destination.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_cert: String,

    /// Its key.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_key: String,

    /// The CAs that the destination needs a certificate from.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub dest_cacert: String,
}

/// `check perf|datascale`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub struct CheckArgs {
    /// What to check.
    #[command(subcommand)]
    pub command: Option<CheckCommand>,
}

/// What can be checked.
#[derive(Clone, Debug, Subcommand)]
pub enum CheckCommand {
    /// Whether writes are fast enough, during one minute.
    Perf {
        /// How the check runs.
        #[command(flatten)]
        load: CheckLoad,
        /// Keys are written below this prefix, and deleted at the end.
        #[arg(long, default_value = "/etcdctl-check-perf/", allow_hyphen_values = true)]
        prefix: String,
    },
    /// How much memory the first endpoint needs for a number of keys.
    Datascale {
        /// How the check runs.
        #[command(flatten)]
        load: CheckLoad,
        /// Keys are written below this prefix, and deleted at the end.
        #[arg(long, default_value = "/etcdctl-check-datascale/", allow_hyphen_values = true)]
        prefix: String,
    },
    /// Anything else: help is printed.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// What both checks take.
#[derive(Clone, Debug, clap::Args)]
pub struct CheckLoad {
    /// Ignored, as etcdctl does.
    #[arg(hide = true)]
    pub words: Vec<OsString>,

    /// How much is written: s, m, l or xl.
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
    after_help = "Any member of a Balsa cluster answers for all of them; etcd has no such service. A prefix ends with / or :. One with more than half of everything is divided into the next ones. The space is that of the latest versions. The writes are the newest ten thousand. Keys: q quits, s sorts the members, + and - change the levels of prefixes. Without a terminal, or with --write-out=json, the view is printed once."
)]
pub struct TopArgs {
    /// Print the view once, after one interval.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub once: bool,

    /// Time between two answers, from which rates are computed.
    #[arg(long, default_value = "1s", value_parser = duration, allow_hyphen_values = true)]
    pub interval: Duration,

    /// How many levels of prefixes to show, up to 8.
    #[arg(long, default_value = "1")]
    pub depth: u32,
}

/// `compaction REVISION`
#[derive(Clone, Debug, Parser)]
pub struct CompactionArgs {
    /// The revision.
    #[arg(value_name = "REVISION")]
    pub words: Vec<OsString>,

    /// Wait until the old versions are gone from the disk.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub physical: bool,
}

/// `alarm list|disarm`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub struct AlarmArgs {
    /// What to do.
    #[command(subcommand)]
    pub command: Option<AlarmCommand>,
}

/// What can be done about alarms.
#[derive(Clone, Debug, Subcommand)]
pub enum AlarmCommand {
    /// All that are raised, with the member that each is about.
    List {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Clears all.
    Disarm {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Any other word.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// What can be done with snapshots.
#[derive(Clone, Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Stores all data of one endpoint in a file, which `balsa restore` and etcdutl read.
    Save {
        /// The file.
        #[arg(value_name = "FILE")]
        words: Vec<OsString>,
    },
    /// Any other word.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `defrag`
#[derive(Clone, Debug, Parser)]
pub struct DefragArgs {
    /// Ask all members that the cluster lists, not only the endpoints given.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub cluster: Option<bool>,

    /// Ignored, as etcdctl does.
    #[arg(hide = true)]
    pub words: Vec<OsString>,
}

/// `endpoint health|status|hashkv`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub struct EndpointArgs {
    /// Ask all members that the cluster lists, not only the endpoints given.
    #[arg(long, global = true, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub cluster: Option<bool>,

    /// What to ask for.
    #[command(subcommand)]
    pub command: Option<EndpointCommand>,
}

/// What an endpoint can be asked for.
#[derive(Clone, Debug, Subcommand)]
pub enum EndpointCommand {
    /// Whether a linearizable read goes through, and no alarm is raised.
    Health {
        /// Ignored, as etcdctl does.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Version, size, leader, term and index.
    Status {
        /// Ignored, as etcdctl does.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// The hash of all versions of all keys.
    Hashkv {
        /// Ignored, as etcdctl does.
        #[arg(hide = true)]
        words: Vec<OsString>,
        /// The last revision to hash; 0 is the latest.
        #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
        rev: i64,
    },
    /// Anything else: help is printed.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `member list|add|remove|update|promote`
#[derive(Clone, Debug, Parser)]
#[command(infer_subcommands = true)]
pub struct MemberArgs {
    /// What to do.
    #[command(subcommand)]
    pub command: Option<MemberCommand>,
}

/// What can be asked about members.
#[derive(Clone, Debug, Subcommand)]
pub enum MemberCommand {
    /// All members with their addresses.
    List {
        /// Ignored, as etcdctl does.
        #[arg(hide = true)]
        words: Vec<OsString>,
        /// l: linearizable, s: serializable, what the server that is asked knows.
        #[arg(long, default_value = "l", allow_hyphen_values = true)]
        consistency: String,
    },
    /// Adds a member, and prints the settings (ETCD_INITIAL_...) with which to start it.
    Add {
        /// Its name.
        #[arg(value_name = "NAME")]
        words: Vec<OsString>,
        /// Where the other members reach it, with commas between the URLs.
        #[arg(long, default_value = "", allow_hyphen_values = true)]
        peer_urls: String,
        /// Give it no vote until it is promoted.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        learner: bool,
    },
    /// Removes a member for good; it stops by itself.
    Remove {
        /// Its id, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
    },
    /// Changes the URLs at which the other members reach a member.
    Update {
        /// Its id, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
        /// Where, with commas between the URLs.
        #[arg(long, default_value = "", allow_hyphen_values = true)]
        peer_urls: String,
    },
    /// Gives a learner that has caught up a vote.
    Promote {
        /// Its id, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<OsString>,
    },
    /// Anything else: help is printed.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// `completion bash|zsh|fish|powershell`
#[derive(Clone, Debug, Parser)]
#[command(
    after_help = "For the shell that runs: source <(kvctl completion bash). For every one: kvctl completion bash > /etc/bash_completion.d/kvctl, kvctl completion zsh > \"${fpath[1]}/_kvctl\", kvctl completion fish > ~/.config/fish/completions/kvctl.fish."
)]
pub struct CompletionArgs {
    /// The shell: bash, zsh, fish or powershell.
    #[arg(value_name = "SHELL")]
    pub words: Vec<OsString>,
}

/// `move-leader ID`
#[derive(Clone, Debug, Parser)]
pub struct MoveLeaderArgs {
    /// The id of the member that is to lead, in hexadecimal.
    #[arg(value_name = "ID")]
    pub words: Vec<OsString>,
}

/// `version`
#[derive(Clone, Debug, Parser)]
pub struct VersionArgs {
    /// Ignored, as etcdctl does.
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

//! The settings of a node, read from the flags and validated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use balsa_node::NodeBuilder;
use balsa_node::api::{Collector, ConsoleMode, Jwt, MetricsLevel, SlowThresholds};
use balsa_node::cluster::{Epoch, FORMAT_VERSION, InitialMember};
use balsa_node::config::{
    AuthSettings, AutoCompaction, ChangePolicy, CorruptionChecks, DiskReserve, Encryption,
    ListenAddress, MemoryLimit, PortSharing, built_in_log_store,
};
use balsa_node::replica::DataDir;
use balsa_raft_driver::request::MAX_COMMAND_BYTES;

use super::args::FlagError;
use super::default_route;
use super::discovery::Discovery;
use super::join::{JoinSettings, default_peer_urls};
use super::otlp;
use super::tls::{self, PortTls};
use super::values::{Url, Values, parse_time};
use crate::log_rotation::Rotation;

/// The maximum election timeout.
const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(50);
/// The flags that only a new cluster uses.
const NEW_CLUSTER_FLAGS: [&str; 3] =
    ["initial-advertise-peer-urls", "initial-cluster", "initial-cluster-token"];
/// The request timeout, before adding two election timeouts.
const REQUEST_TIME: Duration = Duration::from_secs(5);

/// Listen addresses, and whether each uses TLS.
pub(crate) type Sockets = Vec<(ListenAddress, Encryption)>;

/// The settings of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    /// The name of the member.
    pub name: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory that etcd would use without `--data-dir`.
    pub etcd_data_dir: Option<PathBuf>,
    /// Where etcd has kept its WAL, if not in its data directory.
    pub etcd_wal_dir: Option<PathBuf>,
    /// The listen addresses for peers.
    pub listen_peer: Sockets,
    /// The listen addresses for clients.
    pub listen_client: Sockets,
    /// The listen addresses for HTTP without gRPC.
    pub listen_http: Sockets,
    /// The listen addresses for metrics and health checks.
    pub listen_metrics: Sockets,
    /// Whether other sockets may listen on the same ports.
    pub port_sharing: PortSharing,
    /// TLS for clients, HTTP and metrics.
    pub client_tls: Option<PortTls>,
    /// TLS between the members.
    pub peer_tls: Option<PortTls>,
    /// The source address of connections to peers; `None` lets the system choose.
    pub peer_local_address: Option<IpAddr>,
    /// The client URLs advertised in the member list.
    pub client_urls: Vec<String>,
    /// The URLs at which peers reach this node.
    pub advertised: Vec<String>,
    /// All initial members, including this one.
    pub initial_members: Vec<InitialMember>,
    /// Where to discover the other initial members. Until then, `initial_members` has only this
    /// one.
    pub discovery: Option<Discovery>,
    /// How the node manages its own membership.
    pub joining: JoinSettings,
    /// The token that distinguishes clusters with the same addresses.
    pub token: String,
    /// Which of the bootstrap-only flags are set.
    pub given: BTreeSet<&'static str>,
    /// Whether the cluster exists already.
    pub cluster_state: ClusterState,
    /// The heartbeat interval.
    pub heartbeat_interval: Duration,
    /// The election timeout.
    pub election_timeout: Duration,
    /// Whether PreVote is enabled.
    pub pre_vote: bool,
    /// Which membership changes are accepted.
    pub change_policy: ChangePolicy,
    /// The number of entries between two snapshots; `None` for the default.
    pub snapshot_count: Option<u64>,
    /// How much log is retained for members that are catching up, in bytes.
    pub catch_up_log_bytes: u64,
    /// The maximum size of the state, in bytes; `None` for no limit.
    pub quota: Option<u64>,
    /// How much history is kept; `None` for all.
    pub auto_compaction: Option<AutoCompaction>,
    /// When to compare the members' data.
    pub corruption_checks: CorruptionChecks,
    /// How much disk space is kept free.
    pub disk_reserve: DiskReserve,
    /// How much memory the process may use.
    pub memory_limit: MemoryLimit,
    /// When a request is logged as slow.
    pub slow_requests: SlowThresholds,
    /// The maximum number of operations in each branch of a transaction.
    pub txn_ops: u64,
    /// The maximum size of a request, in bytes.
    pub request_bytes: usize,
    /// The maximum number of concurrent requests per connection.
    pub concurrent_streams: u32,
    /// The time without events after which a watch gets a progress notification.
    pub watch_progress_interval: Duration,
    /// How long a connection may be idle before it is pinged.
    pub keepalive_interval: Duration,
    /// How long to wait for a ping ack.
    pub keepalive_timeout: Duration,
    /// The minimum interval between a client's pings.
    pub keepalive_min_time: Duration,
    /// Which metrics are kept.
    pub metrics_level: MetricsLevel,
    /// The trace collector, and how many calls per million are sampled unless `OTEL_TRACES_SAMPLER`
    /// decides.
    pub traces: Option<(Collector, Option<u32>)>,
    /// The metrics collector, and the push interval.
    pub pushed_metrics: Option<(Collector, Duration)>,
    /// Whether the API is served as JSON over HTTP.
    pub has_gateway: bool,
    /// `None` if the web console is off.
    pub console: Option<ConsoleMode>,
    /// The allowed host names of HTTP requests; empty for all.
    pub allowed_hosts: Vec<String>,
    /// The allowed CORS origins; empty for all.
    pub allowed_origins: Vec<String>,
    /// The settings for passwords and simple tokens.
    pub auth: AuthSettings,
    /// The keys for JSON Web Tokens. With `None`, logins get simple tokens.
    pub jwt: Option<Jwt>,
    /// Whether a client certificate's common name identifies the user of gRPC calls without a
    /// token.
    pub has_cert_users: bool,
    /// The file to which all permission checks are appended.
    pub audit_log: Option<PathBuf>,
    /// The log level.
    pub log_level: tracing::level_filters::LevelFilter,
    /// The log format.
    pub log_format: LogFormat,
    /// The log outputs.
    pub log_outputs: Vec<String>,
    /// `None` if log files are not rotated.
    pub log_rotation: Option<Rotation>,
    /// Whether to form a new single-member cluster, after quorum is lost.
    pub force_new_cluster: bool,
    /// The only epoch in which to do so.
    pub force_from_epoch: Option<Epoch>,
    /// The backup with which a new cluster begins.
    pub restore_from: Option<PathBuf>,
    /// What a forced or restored cluster adds to the revision.
    pub revision_bump: u64,
    /// The newest format version that the cluster may use.
    pub max_format_version: u32,
    /// The store of the Raft log; `None` for the one that the data directory records.
    pub log_store: Option<&'static str>,
    /// Whether the state is kept in memory.
    pub state_in_memory: bool,
    /// Whether the node stops at the end of its standard input.
    pub stop_with_stdin: bool,
}

fn member_at(name: String, urls: &[Url]) -> InitialMember {
    InitialMember { name, peer_urls: urls.iter().map(Url::to_string).collect() }
}

/// Whether the cluster exists already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterState {
    /// This node is one of its initial members.
    New,
    /// This node joins it.
    Existing,
}

/// The format of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Human-readable text.
    Console,
}

impl Settings {
    /// Reads and validates the flags, and adds a warning for each value that is adjusted.
    pub(crate) fn new(values: &Values, warnings: &mut Vec<String>) -> Result<Settings, FlagError> {
        let joining = JoinSettings::read(values)?;
        let values = &values.with(default_peer_urls(values)?);
        let values = &values.with(default_route::advertised_urls(values)?);

        let name = values.text("name").to_owned();
        let advertised = values.urls("initial-advertise-peer-urls")?;
        if advertised.is_empty() {
            return Err(empty("initial-advertise-peer-urls"));
        }

        let (heartbeat_interval, election_timeout) = times(values)?;
        let (data_dir, etcd_data_dir) = match values.text("data-dir") {
            "" => (format!("{name}.balsa"), Some(PathBuf::from(format!("{name}.etcd")))),
            directory => (directory.to_owned(), None),
        };

        let mut given: BTreeSet<_> =
            NEW_CLUSTER_FLAGS.into_iter().filter(|flag| values.is_given(flag)).collect();

        // If the directory cannot be read, the start fails either way.
        let has_started = |path: &Path| DataDir::from(path).has_started().unwrap_or(false);
        let (discovery, initial_members) = match bootstrap(values, &name, &advertised) {
            _ if !joining.urls.is_empty() => (None, vec![member_at(name.clone(), &advertised)]),
            Err(error)
                if has_started(Path::new(&data_dir))
                    || etcd_data_dir.as_deref().is_some_and(has_started) =>
            {
                warnings
                    .push(format!("ignored, since the data directory lists the members: {error}"));
                given.remove("initial-cluster");
                (None, vec![member_at(name.clone(), &advertised)])
            }
            found => found?,
        };

        Ok(Settings {
            data_dir: PathBuf::from(data_dir),
            etcd_data_dir,
            etcd_wal_dir: Some(values.text("wal-dir"))
                .filter(|dir| !dir.is_empty())
                .map(PathBuf::from),
            listen_peer: peer_addresses(values)?,
            listen_client: addresses(values, "listen-client-urls")?,
            listen_http: addresses(values, "listen-client-http-urls")?,
            listen_metrics: addresses(values, "listen-metrics-urls")?,
            port_sharing: if values.switch("socket-reuse-port")? {
                PortSharing::Shared
            } else {
                PortSharing::Exclusive
            },
            client_tls: tls::CLIENT.read(values, warnings)?,
            peer_tls: tls::PEER.read(values, warnings)?,
            peer_local_address: peer_local_address(values, &advertised, warnings)?,
            client_urls: client_urls(values, warnings)?,
            advertised: advertised.iter().map(Url::to_string).collect(),
            initial_members,
            joining,
            discovery,
            token: values.text("initial-cluster-token").to_owned(),
            given,
            cluster_state: values.choose(
                "initial-cluster-state",
                &[("new", ClusterState::New), ("existing", ClusterState::Existing)],
            )?,
            heartbeat_interval,
            election_timeout,
            pre_vote: values.switch("pre-vote")?,
            change_policy: ChangePolicy {
                is_strict: values.switch("strict-reconfig-check")?,
                max_learners: values.number("max-learners")?,
            },
            snapshot_count: snapshot_count(values)?,
            catch_up_log_bytes: values.number("catch-up-log-bytes")?,
            quota: quota(values)?,
            auto_compaction: auto_compaction(values, warnings)?,
            corruption_checks: corruption_checks(values)?,
            disk_reserve: match values.text("disk-reserve-bytes") {
                "auto" => DiskReserve::Auto,
                _ => DiskReserve::Bytes(values.number("disk-reserve-bytes")?),
            },
            memory_limit: memory_limit(values)?,
            slow_requests: slow_requests(values)?,
            txn_ops: values.number("max-txn-ops")?,
            request_bytes: values.clamped(
                "max-request-bytes",
                0..=MAX_COMMAND_BYTES as u64,
                warnings,
            )? as usize,
            concurrent_streams: values
                .number_up_to("max-concurrent-streams", u64::from(u32::MAX))?,
            watch_progress_interval: watch_progress_interval(values)?,
            keepalive_interval: values.time("grpc-keepalive-interval")?,
            keepalive_timeout: values.time("grpc-keepalive-timeout")?,
            keepalive_min_time: values.time("grpc-keepalive-min-time")?,
            metrics_level: values
                .choose(
                    "metrics",
                    &[("basic", MetricsLevel::Basic), ("extensive", MetricsLevel::Extensive)],
                )
                .unwrap_or_else(|error| {
                    warnings.push(format!("{error}; using basic"));
                    MetricsLevel::Basic
                }),
            traces: otlp::traces(values, warnings)?,
            pushed_metrics: otlp::pushed_metrics(values, warnings)?,
            has_gateway: values.switch("enable-grpc-gateway")?,
            console: match (values.switch("enable-console")?, values.switch("console-read-only")?) {
                (false, _) => None,
                (true, false) => Some(ConsoleMode::ReadWrite),
                (true, true) => Some(ConsoleMode::ReadOnly),
            },
            allowed_hosts: allowed_hosts(values),
            allowed_origins: allowed_origins(values)?,
            auth: auth(values)?,
            jwt: jwt(values, warnings)?,
            has_cert_users: values.switch("client-cert-auth")?,
            audit_log: Some(values.text("audit-log-path"))
                .filter(|path| !path.is_empty())
                .map(PathBuf::from),
            log_level: log_level(values)?,
            log_format: values.choose(
                "log-format",
                &[("json", LogFormat::Json), ("console", LogFormat::Console)],
            )?,
            log_rotation: log_rotation(values)?,
            log_outputs: values.text("log-outputs").split(',').map(str::to_owned).collect(),
            force_new_cluster: values.switch("force-new-cluster")?
                || !values.text("force-from-epoch").is_empty(),
            force_from_epoch: force_from_epoch(values)?,
            restore_from: tls::path(values, "restore-from"),
            revision_bump: revision_bump(values)?,
            max_format_version: max_format_version(values)?,
            log_store: log_store(values)?,
            state_in_memory: values.switch("state-in-memory")?,
            stop_with_stdin: values.switch("stop-with-stdin")?,
            name,
        })
    }

    /// The request timeout, which leaves time for an election during a write.
    pub(crate) fn request_timeout(&self) -> Duration {
        REQUEST_TIME + 2 * self.election_timeout
    }
}

/// The name that `--log-store` gives, unless it is `auto`.
pub(crate) fn log_store(values: &Values) -> Result<Option<&'static str>, FlagError> {
    let choices = [("auto", None), ("segments", Some("segments")), ("rocksdb", Some("rocksdb"))];
    match values.choose("log-store", &choices)? {
        Some(name) if built_in_log_store(name).is_none() => {
            let why = "this program was built without RocksDB; use `make build`";
            Err(FlagError::invalid("log-store", name, why))
        }
        name => Ok(name),
    }
}

/// Applies the result of [`log_store`].
pub(crate) fn with_log_store(builder: NodeBuilder, name: Option<&str>) -> NodeBuilder {
    builder.storage(|storage| storage.log_store = name.and_then(built_in_log_store))
}

/// As in etcd, 0 means ten minutes, and the minimum is 100 ms.
fn watch_progress_interval(values: &Values) -> Result<Duration, FlagError> {
    Ok(match values.time("watch-progress-notify-interval")? {
        Duration::ZERO => Duration::from_secs(10 * 60),
        interval => interval.max(Duration::from_millis(100)),
    })
}

fn force_from_epoch(values: &Values) -> Result<Option<Epoch>, FlagError> {
    match values.text("force-from-epoch") {
        "" => Ok(None),
        text => text.parse().map(Some).map_err(|error| {
            FlagError::invalid("force-from-epoch", text, format!("{error}; see `balsa inspect`"))
        }),
    }
}

/// The amount of `--bump-revision`, for a restore or a forced new cluster.
pub(crate) fn revision_bump(values: &Values) -> Result<u64, FlagError> {
    let amount = values.number_up_to("bump-revision", 1 << 60)?;
    if (amount > 0) != values.switch("mark-compacted")? {
        let text = "--bump-revision and --mark-compacted need each other";
        return Err(FlagError::Usage(text.to_owned()));
    }
    Ok(amount)
}

/// A limit below the previous version is raised to that version. It may be left over from an
/// earlier upgrade, and must not prevent startup.
fn max_format_version(values: &Values) -> Result<u32, FlagError> {
    Ok(match values.number_up_to("max-format-version", u64::from(u32::MAX))? {
        0 => FORMAT_VERSION,
        limit => FORMAT_VERSION.min(limit),
    })
}

/// The heartbeat interval and the election timeout.
fn times(values: &Values) -> Result<(Duration, Duration), FlagError> {
    let heartbeat = values.milliseconds("heartbeat-interval")?;
    let election = values.milliseconds("election-timeout")?;

    let fault =
        |name: &'static str, why: &str| Err(FlagError::invalid(name, values.text(name), why));
    if heartbeat.is_zero() {
        return fault("heartbeat-interval", "it must be greater than 0");
    }
    if election < heartbeat * 5 {
        return fault("election-timeout", "it must be at least 5 times --heartbeat-interval");
    }
    if election > MAX_ELECTION_TIMEOUT {
        return fault("election-timeout", "it must be at most 50000");
    }
    Ok((heartbeat, election))
}

fn peer_addresses(values: &Values) -> Result<Sockets, FlagError> {
    let addresses = addresses(values, "listen-peer-urls")?;
    if addresses.is_empty() { Err(empty("listen-peer-urls")) } else { Ok(addresses) }
}

/// With the feature `SetMemberLocalAddr`, the first advertised IP address that is neither loopback
/// nor unspecified.
fn peer_local_address(
    values: &Values,
    advertised: &[Url],
    warnings: &mut Vec<String>,
) -> Result<Option<IpAddr>, FlagError> {
    if values.alpha_feature("SetMemberLocalAddr")? != Some(true) {
        return Ok(None);
    }
    let mut addresses = advertised.iter().filter_map(Url::ip);
    let found = addresses.find(|ip| !ip.is_loopback() && !ip.is_unspecified());
    if found.is_none() {
        let why = "--initial-advertise-peer-urls has no suitable address";
        warnings.push(format!("--feature-gates SetMemberLocalAddr has no effect: {why}"));
    }
    Ok(found)
}

/// An address that is listed twice is one socket. If it is listed both with and without TLS, the
/// socket serves both.
fn addresses(values: &Values, name: &'static str) -> Result<Sockets, FlagError> {
    let mut sockets = Sockets::new();
    for url in values.urls(name)? {
        let address =
            url.bind_address().map_err(|why| FlagError::invalid(name, values.text(name), why))?;
        let encryption = if url.is_tls { Encryption::Required } else { Encryption::Off };
        match sockets.iter_mut().find(|known| known.0 == address) {
            Some((_, known)) if *known == encryption => {}
            Some((_, known)) => *known = Encryption::Optional,
            None => sockets.push((address, encryption)),
        }
    }
    Ok(sockets)
}

/// The advertised client URLs. They should be set if the listen addresses are, since a node cannot
/// know how others reach it.
fn client_urls(values: &Values, warnings: &mut Vec<String>) -> Result<Vec<String>, FlagError> {
    if values.urls("listen-client-urls")?.is_empty() {
        return Err(empty("listen-client-urls"));
    }
    if values.is_given("listen-client-urls") && !values.is_given("advertise-client-urls") {
        let default = values.text("advertise-client-urls");
        warnings.push(format!("without --advertise-client-urls clients get the address {default}"));
    }
    Ok(values.urls("advertise-client-urls")?.iter().map(Url::to_string).collect())
}

/// As in etcd, 0 means the default.
fn snapshot_count(values: &Values) -> Result<Option<u64>, FlagError> {
    if !values.is_given("snapshot-count") {
        return Ok(None);
    }
    Ok(Some(values.number("snapshot-count")?).filter(|count| *count > 0))
}

/// As in etcd, 0 is the default and a negative number means no limit. Here the default also means
/// no limit.
fn quota(values: &Values) -> Result<Option<u64>, FlagError> {
    let quota = values.signed("quota-backend-bytes")?;
    Ok(u64::try_from(quota).ok().filter(|quota| *quota > 0))
}

/// A number of bytes, with a unit as Kubernetes writes it (`512Mi`) or with a `B` after that.
fn memory_limit(values: &Values) -> Result<MemoryLimit, FlagError> {
    let name = "memory-limit";
    let text = values.text("memory-limit");
    if text == "auto" {
        return Ok(MemoryLimit::default());
    }

    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let units =
        ["", "k", "M", "G", "T"].into_iter().zip(0..).map(|(unit, n)| (unit, 1000_u64.pow(n)));
    let binary =
        ["Ki", "Mi", "Gi", "Ti"].into_iter().zip(1..).map(|(unit, n)| (unit, 1024_u64.pow(n)));
    let unit = unit.strip_suffix('B').unwrap_or(unit);
    let factor = units.chain(binary).find(|(known, _)| *known == unit);

    match number
        .parse::<f64>()
        .ok()
        .zip(factor)
        .map(|(number, (_, factor))| (number * factor as f64) as u64)
    {
        Some(bytes) if bytes >= MemoryLimit::MIN_BYTES => Ok(MemoryLimit::from_bytes(bytes)),
        Some(_) => Err(FlagError::invalid(name, text, "it must be at least 128MiB")),
        None => Err(FlagError::invalid(name, text, "it is not a size such as 512MiB or 2G")),
    }
}

/// As in etcd, 0 means the default.
fn slow_requests(values: &Values) -> Result<SlowThresholds, FlagError> {
    let time =
        |name, default| values.time(name).map(|time| if time.is_zero() { default } else { time });
    Ok(SlowThresholds {
        apply: time("warning-apply-duration", SlowThresholds::default().apply)?,
        unary: time("warning-unary-request-duration", SlowThresholds::default().unary)?,
    })
}

/// As in etcd, a plain number means hours or revisions, and 0 keeps everything. So does a
/// duration with revisions: etcd keeps one revision for each of its nanoseconds.
fn auto_compaction(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<Option<AutoCompaction>, FlagError> {
    let name = "auto-compaction-retention";
    let is_by_time =
        values.choose("auto-compaction-mode", &[("periodic", true), ("revision", false)])?;
    let retention = values.text(name);

    let period = match retention.parse() {
        Ok(0) => return Ok(None),
        Ok(hours) if is_by_time => Duration::from_secs(u64::saturating_mul(hours, 60 * 60)),
        Ok(revisions) => return Ok(Some(AutoCompaction::Revision(revisions))),
        Err(_) if is_by_time => values.time(name)?,
        Err(_) => {
            values.time(name)?;
            warnings.push(format!(
                "--{name} {retention} is not a number of revisions, as --auto-compaction-mode \
                 revision requires; automatic compaction is off"
            ));
            return Ok(None);
        }
    };
    Ok(Some(AutoCompaction::Periodic(period)).filter(|_| !period.is_zero()))
}

fn corruption_checks(values: &Values) -> Result<CorruptionChecks, FlagError> {
    let is_on = |feature, older_flag| match values.alpha_feature(feature)? {
        Some(is_on) => Ok(is_on),
        None => values.switch(older_flag),
    };

    let name = "compact-hash-check-time";
    let compaction_check_interval = values.time(name)?;
    if compaction_check_interval.is_zero() {
        return Err(FlagError::invalid(name, values.text(name), "it must be greater than 0"));
    }

    Ok(CorruptionChecks {
        at_start: is_on("InitialCorruptCheck", "experimental-initial-corrupt-check")?,
        interval: Some(values.time("corrupt-check-time")?).filter(|interval| !interval.is_zero()),
        compaction_check_interval: is_on(
            "CompactHashCheck",
            "experimental-compact-hash-check-enabled",
        )?
        .then_some(compaction_check_interval),
    })
}

fn allowed_hosts(values: &Values) -> Vec<String> {
    let hosts: Vec<String> = values.text("host-whitelist").split(',').map(str::to_owned).collect();
    if hosts.iter().any(|host| host == "*") || hosts == [""] { vec![] } else { hosts }
}

/// As in etcd, an origin needs its port.
fn allowed_origins(values: &Values) -> Result<Vec<String>, FlagError> {
    let text = values.text("cors");
    if ["", "*"].contains(&text) {
        return Ok(vec![]);
    }
    let check = |origin: &str| match Url::parse(origin) {
        Ok(_) => Ok(origin.to_owned()),
        Err(why) => Err(FlagError::invalid("cors", text, why)),
    };
    text.split(',').map(str::trim).map(check).collect()
}

/// As in etcd, out-of-range values select the default.
fn auth(values: &Values) -> Result<AuthSettings, FlagError> {
    let mut settings = AuthSettings::default();
    if let cost @ 4..=31 = values.number("bcrypt-cost")? {
        settings.bcrypt_cost = cost as u32;
    }
    if let seconds @ 1.. = values.number("auth-token-ttl")? {
        settings.token_ttl = Duration::from_secs(seconds);
    }
    Ok(settings)
}

/// Reads `--auth-token`, and the keys that it names. `None` for simple tokens.
fn jwt(values: &Values, warnings: &mut Vec<String>) -> Result<Option<Jwt>, FlagError> {
    let text = values.text("auth-token");
    let invalid = |why: String| FlagError::invalid("auth-token", text, why);

    let mut parts = text.split(',');
    match parts.next() {
        Some("simple") => return Ok(None),
        Some("jwt") => {}
        _ => return Err(invalid("it must begin with simple or jwt".to_owned())),
    }

    let mut method = None;
    let mut private = None;
    let mut public = None;
    let mut ttl = None;

    for part in parts {
        let (option, value) = match part.split_once('=') {
            Some(("sign-method", value)) => (&mut method, value),
            Some(("priv-key", value)) => (&mut private, value),
            Some(("pub-key", value)) => (&mut public, value),
            Some(("ttl", value)) => (&mut ttl, value),
            Some((option, _)) => {
                warnings.push(format!("--auth-token: the option {option} is not known"));
                continue;
            }
            None => {
                return Err(invalid(format!(
                    "{part:?} is not sign-method=, priv-key=, pub-key= or ttl="
                )));
            }
        };
        if !value.is_empty() && option.replace(value).is_some() {
            return Err(invalid(format!("{part:?} repeats an option")));
        }
    }

    let read = |file| {
        std::fs::read(file)
            .map_err(|error| FlagError::Unavailable(format!("--auth-token: {file}: {error}")))
    };
    let private = private.map(read).transpose()?;
    let public = public.map(read).transpose()?;

    let ttl = parse_time(ttl.unwrap_or("5m")).filter(|ttl| ttl.as_secs() > 0);
    let ttl = ttl.ok_or_else(|| invalid("ttl must be 1s or more, such as 10m".to_owned()))?;
    let jwt = Jwt::new(method.unwrap_or_default(), private.as_deref(), public.as_deref(), ttl);
    jwt.map(Some).map_err(|error| invalid(error.to_string()))
}

fn log_level(values: &Values) -> Result<tracing::level_filters::LevelFilter, FlagError> {
    use tracing::level_filters::LevelFilter;
    let levels = [
        ("debug", LevelFilter::DEBUG),
        ("info", LevelFilter::INFO),
        ("warn", LevelFilter::WARN),
        ("warning", LevelFilter::WARN),
        ("error", LevelFilter::ERROR),
        ("dpanic", LevelFilter::ERROR),
        ("panic", LevelFilter::ERROR),
        ("fatal", LevelFilter::ERROR),
    ];
    values.choose("log-level", &levels)
}

fn log_rotation(values: &Values) -> Result<Option<Rotation>, FlagError> {
    if !values.switch("enable-log-rotation")? {
        return Ok(None);
    }
    let name = "log-rotation-config-json";
    let text = values.text(name);
    Rotation::parse(text).map(Some).map_err(|why| FlagError::invalid(name, text, why))
}

fn empty(name: &str) -> FlagError {
    FlagError::invalid(name, "", "a URL is required")
}

/// Reads the flags that say how a node with an empty data directory finds its cluster.
fn bootstrap(
    values: &Values,
    name: &str,
    advertised: &[Url],
) -> Result<(Option<Discovery>, Vec<InitialMember>), FlagError> {
    Ok(match Discovery::read(values)? {
        None => (None, initial_members(values, name, advertised)?),
        discovery => (discovery, vec![member_at(name.to_owned(), advertised)]),
    })
}

/// Parses the members in `--initial-cluster`: `name=url,name=url`. A member with several URLs
/// appears once for each.
///
/// This member must be among them. Its URLs are compared with the advertised ones at bootstrap.
pub(crate) fn initial_members(
    values: &Values,
    name: &str,
    advertised: &[Url],
) -> Result<Vec<InitialMember>, FlagError> {
    let text = values.text("initial-cluster");
    let fault = |why: String| Err(FlagError::invalid("initial-cluster", text, why));
    if text.is_empty() {
        return single_member(values, name, advertised);
    }

    let members = parse_members(values, "initial-cluster")?;
    if members.iter().any(|member| member.name == name) {
        Ok(members)
    } else {
        fault(format!("it does not have the member {name:?} given by --name"))
    }
}

/// Reads a flag of the form `name=url,name=url`.
pub(super) fn parse_members(
    values: &Values,
    flag: &'static str,
) -> Result<Vec<InitialMember>, FlagError> {
    let text = values.text(flag);
    let fault = |why: String| Err(FlagError::invalid(flag, text, why));

    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let Some((name, url)) = part.split_once('=') else {
            return fault(format!("{part:?} is not of the form name=url"));
        };
        match Url::parse(url) {
            Ok(url) => members.entry(name.to_owned()).or_default().push(url),
            Err(why) => return fault(format!("{url}: {why}")),
        }
    }

    let mut seen: BTreeMap<Url, String> = BTreeMap::new();
    for (member, urls) in &mut members {
        urls.sort();
        urls.dedup();
        for url in urls {
            if let Some(other) = seen.insert(url.clone(), member.clone()) {
                return fault(format!("{other} and {member} have the same peer URL {url}"));
            }
        }
    }

    Ok(members.into_iter().map(|(name, urls)| member_at(name, &urls)).collect())
}

/// A single-member cluster. Other URLs than the default without a name are an error: they suggest
/// a larger cluster whose members are missing.
fn single_member(
    values: &Values,
    name: &str,
    advertised: &[Url],
) -> Result<Vec<InitialMember>, FlagError> {
    let is_default = |url: &Url| url.to_string() == "http://localhost:2380";
    if !advertised.iter().all(is_default) && !values.is_given("name") {
        return Err(FlagError::Invalid(
            "--initial-advertise-peer-urls is set, but neither --name nor --initial-cluster \
             identifies the member; set --initial-cluster"
                .to_owned(),
        ));
    }
    Ok(vec![member_at(name.to_owned(), advertised)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(given: &[(&'static str, &str)]) -> Result<Settings, FlagError> {
        let given = given.iter().map(|(name, value)| (*name, (*value).to_owned()));
        Settings::new(&Values::new(given.collect()), &mut Vec::new())
    }

    #[test]
    fn the_defaults_are_those_of_etcd() {
        let settings = settings(&[]).expect("the defaults are valid");
        assert_eq!(settings.data_dir, PathBuf::from("default.balsa"));
        let at = |port| [(ListenAddress::Tcp(([127, 0, 0, 1], port).into()), Encryption::Off)];
        assert_eq!(
            (&settings.listen_peer[..], &settings.listen_client[..]),
            (&at(2380)[..], &at(2379)[..])
        );
        assert_eq!(settings.client_urls, ["http://localhost:2379"]);
        assert_eq!(settings.token, "etcd-cluster");
        assert_eq!(settings.heartbeat_interval, Duration::from_millis(100));
        assert_eq!(settings.election_timeout, Duration::from_secs(1));
        assert_eq!(settings.request_timeout(), Duration::from_secs(7));
        assert_eq!((settings.txn_ops, settings.request_bytes), (128, 1536 * 1024));
        assert_eq!(settings.concurrent_streams, u32::MAX);
        assert_eq!(settings.keepalive_interval, Duration::from_secs(7200));
        assert_eq!(settings.log_format, LogFormat::Json);
        assert!(settings.pre_vote && settings.metrics_level == MetricsLevel::Basic);
        assert_eq!((settings.quota, settings.disk_reserve), (None, DiskReserve::Auto));
    }

    #[test]
    fn space_limits_are_read() {
        for (quota, bytes) in [("0", None), ("-1", None), ("1048576", Some(1 << 20))] {
            let given = [("quota-backend-bytes", quota), ("disk-reserve-bytes", "4096")];
            let settings = settings(&given).expect("the flags are valid");
            let found = (settings.quota, settings.disk_reserve);
            assert_eq!(found, (bytes, DiskReserve::Bytes(4096)));
        }
    }

    #[test]
    fn auto_compaction_is_read_as_in_etcd() {
        let periodic = |seconds| Some(AutoCompaction::Periodic(Duration::from_secs(seconds)));
        for (mode, retention, expected) in [
            ("periodic", "", None),
            ("periodic", "0", None),
            ("periodic", "0s", None),
            ("periodic", "5m", periodic(300)),
            ("periodic", "1h30m", periodic(5400)),
            ("periodic", "8", periodic(8 * 3600)),
            ("revision", "0", None),
            ("revision", "1000", Some(AutoCompaction::Revision(1000))),
        ] {
            let given = [("auto-compaction-mode", mode), ("auto-compaction-retention", retention)];
            let settings = settings(&given).expect("the flags are valid");
            assert_eq!(settings.auto_compaction, expected, "{mode} {retention:?}");
        }
        assert_eq!(settings(&[]).expect("the defaults").auto_compaction, None);
    }

    #[test]
    fn corruption_checks_are_off_by_default() {
        let found = |given: &[(&'static str, &str)]| {
            settings(given).expect("the flags are valid").corruption_checks
        };
        assert_eq!(found(&[]), CorruptionChecks::default());
        let second = Duration::from_secs(1);
        let minute = Duration::from_secs(60);
        let all = CorruptionChecks {
            at_start: true,
            interval: Some(second),
            compaction_check_interval: Some(minute),
        };
        let interval = ("corrupt-check-time", "1s");
        let gates = ("feature-gates", "InitialCorruptCheck=true,CompactHashCheck=1");
        assert_eq!(found(&[interval, gates]), all);
        let older = ("experimental-initial-corrupt-check", "true");
        assert_eq!(
            found(&[interval, older, ("experimental-compact-hash-check-enabled", "true")]),
            all
        );
        let off = found(&[older, ("feature-gates", "InitialCorruptCheck=false")]);
        assert_eq!(off, CorruptionChecks::default());
    }

    #[test]
    fn the_directory_is_named_after_the_member() {
        let settings = settings(&[("name", "n1")]).expect("the flags are valid");
        assert_eq!(settings.data_dir, PathBuf::from("n1.balsa"));
    }

    #[test]
    fn invalid_settings_are_rejected() {
        for (given, why) in [
            (&[("heartbeat-interval", "0")][..], "greater than 0"),
            (&[("heartbeat-interval", "x")], "not a valid integer"),
            (&[("heartbeat-interval", "300")], "5 times"),
            (&[("election-timeout", "60000")], "at most"),
            (&[("quota-backend-bytes", "2G")], "not a valid integer"),
            (&[("memory-limit", "512")], "at least 128MiB"),
            (&[("memory-limit", "512m")], "not a size"),
            (&[("disk-reserve-bytes", "-1")], "not a valid integer"),
            (&[("listen-client-urls", ",")], "a URL is required"),
            (&[("listen-metrics-urls", "https://127.0.0.1:1")], "it needs --cert-file"),
            (&[("initial-cluster-state", "old")], "one of new, existing"),
            (&[("log-level", "loud")], "one of debug"),
            (&[("log-format", "xml")], "one of json, console"),
            (&[("auto-compaction-mode", "never")], "one of periodic, revision"),
            (&[("auto-compaction-retention", "-1")], "not a duration"),
            (&[("auto-compaction-retention", "1 day")], "not a duration"),
            (
                &[("auto-compaction-mode", "revision"), ("auto-compaction-retention", "x")],
                "not a duration",
            ),
            (&[("compact-hash-check-time", "0s")], "greater than 0"),
            (&[("feature-gates", "InitialCorruptChek=true")], "unrecognized feature gate"),
            (
                &[
                    ("enable-distributed-tracing", "true"),
                    ("distributed-tracing-sampling-rate", "1000001"),
                ],
                "at most 1000000",
            ),
            (&[("otlp-metrics-address", "https://collector:4317/v1")], "HOST:PORT"),
            (&[("otlp-metrics-address", "a:1"), ("otlp-metrics-interval", "0s")], "at least 1s"),
            (&[("feature-gates", "CompactHashCheck")], "must be true or false"),
            (&[("max-concurrent-streams", "4294967296")], "at most"),
            (&[("grpc-keepalive-timeout", "5")], "not a duration"),
            (&[("pre-vote", "maybe")], "neither true nor false"),
        ] {
            let rejected = settings(given).expect_err(why).to_string();
            assert!(rejected.contains(why), "{rejected}");
        }
    }

    fn members_of(given: &[(&'static str, &str)]) -> Result<Vec<InitialMember>, FlagError> {
        let given = given.iter().map(|(name, value)| (*name, (*value).to_owned()));
        let values = Values::new(given.collect());
        let advertised = values.urls("initial-advertise-peer-urls")?;
        initial_members(&values, values.text("name"), &advertised)
    }

    #[test]
    fn a_cluster_is_read() {
        let found = members_of(&[
            ("name", "b"),
            ("initial-cluster", "a=http://a:1,b=http://b:2,b=http://b:1"),
            ("initial-advertise-peer-urls", "http://b:1,http://b:2"),
        ]);
        let expected = [("a", vec!["http://a:1"]), ("b", vec!["http://b:1", "http://b:2"])].map(
            |(name, urls)| InitialMember {
                name: name.to_owned(),
                peer_urls: urls.into_iter().map(str::to_owned).collect(),
            },
        );
        assert_eq!(found, Ok(expected.to_vec()));
    }

    #[test]
    fn a_member_alone_is_its_own_cluster() {
        let found = members_of(&[]).expect("the defaults are valid");
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].name, "default");
        assert_eq!(found[0].peer_urls, ["http://localhost:2380"]);
        let found = members_of(&[("name", "n"), ("initial-advertise-peer-urls", "http://a:1")]);
        assert!(found.is_ok_and(|found| found[0].peer_urls == ["http://a:1"]));
        assert!(members_of(&[("initial-advertise-peer-urls", "http://localhost:2380")]).is_ok());
    }

    #[test]
    fn inconsistent_clusters_are_rejected() {
        let cluster = |text| [("name", "a"), ("initial-cluster", text)];
        let own = "a=http://localhost:2380";
        for (given, why) in [
            (cluster("b=http://localhost:2380").as_slice(), "does not have the member \"a\""),
            (cluster("http://a:1").as_slice(), "name=url"),
            (cluster("a=ftp://a:1").as_slice(), "scheme"),
            (cluster(&format!("{own},b=http://localhost:2380")).as_slice(), "the same peer URL"),
            (&[("initial-advertise-peer-urls", "http://a:1")], "set --initial-cluster"),
        ] {
            let rejected = members_of(given).expect_err(why).to_string();
            assert!(rejected.contains(why), "{rejected}");
        }
    }
}

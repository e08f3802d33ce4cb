//! The configuration of a server, and the rules that involve several flags.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use balsa_input::{is_padded, read_password};
use balsa_node::NodeBuilder;
use balsa_node::api::{self, ConsoleMode, MetricsLevel};
use balsa_node::backup::{Archive, KeyFile, RebuildConfig};
use balsa_node::config::{
    AuthConfig, AutoCompaction, ClientLimits, ClusterConfig, CorruptionChecks, Encryption,
    GrpcConfig, InitialMember, ListenAddress, MemoryLimit, RaftConfig, RootPassword, StorageConfig,
};

use super::table::*;
use super::tls::{self, PortTls};
use super::values::{Url, Values};
use super::{Discovery, FlagError, default_route, join, node_builder, otlp, parse};
use crate::log::LogConfig;
use crate::log_rotation::Rotation;

/// The maximum election timeout.
const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(50);
/// The flags that only a new cluster uses.
const BOOTSTRAP_FLAGS: [Flag; 3] =
    [INITIAL_ADVERTISE_PEER_URLS, INITIAL_CLUSTER, INITIAL_CLUSTER_TOKEN];

/// Listen addresses, and whether each uses TLS.
pub(crate) type Sockets = Vec<(ListenAddress, Encryption)>;

/// The settings of a server: the library's configuration, and the settings of the process itself.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    // The arguments of `NodeBuilder`.
    pub name: String,
    pub data_dir: PathBuf,
    /// etcd's default data directory, `NAME.etcd`. It is `None` if `--data-dir` is set.
    pub etcd_data_dir: Option<PathBuf>,
    pub wal_dir: Option<PathBuf>,
    pub cluster: ClusterConfig,
    pub raft: RaftConfig,
    pub storage: StorageConfig,
    pub grpc: GrpcConfig,
    pub auth: AuthConfig,
    pub root_password: Option<RootPassword>,
    pub corruption_checks: CorruptionChecks,
    pub auto_compaction: Option<AutoCompaction>,
    pub memory_limit: MemoryLimit,
    /// As in etcd, 0 selects the default quota, and a negative number means no limit.
    pub quota_bytes: i64,
    pub client_urls: Vec<String>,
    pub restore_from: Option<PathBuf>,
    pub waits_for_backup: bool,
    pub backup_keys: Option<KeyFile>,
    /// The archive from which to rebuild a lost cluster, and how. It is set if `--restore-from`
    /// names an archive.
    pub rebuild: Option<(Archive, RebuildConfig)>,
    pub revision_bump: u64,
    pub state_in_memory: bool,

    // The API and the ports.
    pub api: api::ServerConfig,
    pub listen_client: Sockets,
    pub listen_http: Sockets,
    pub listen_metrics: Sockets,
    pub client_tls: Option<PortTls>,
    pub peer_tls: Option<PortTls>,

    /// Where to discover the other initial members. Until discovery has run, `cluster` lists only
    /// this member.
    pub discovery: Option<Discovery>,
    /// The flags of [`BOOTSTRAP_FLAGS`] that are set.
    pub bootstrap_flags: Vec<Flag>,
    /// The error in the flags that list the initial members, if any. A node that already has data
    /// ignores those flags, so the error is fatal only for a node without data.
    pub bootstrap_error: Option<FlagError>,

    // The process.
    pub log: LogConfig,
    pub metrics_level: MetricsLevel,
    pub stop_with_stdin: bool,
    pub pid_file: Option<PathBuf>,
}

impl Settings {
    /// Reads and validates the flags, and adds a warning for each value that is adjusted.
    pub(crate) fn new(mut values: Values, warnings: &mut Vec<String>) -> Result<Self, FlagError> {
        join::check(&values)?;
        values.set(join::default_peer_urls(&values)?);
        values.set(default_route::advertised_urls(&values)?);
        let values = &values;

        let mut config = Settings::default();
        apply(values, &mut config, warnings)?;
        check_urls(values, warnings)?;
        check_timing(values, &config.raft)?;

        if !values.is_given(DATA_DIR) {
            config.data_dir = format!("{}.balsa", config.name).into();
            config.etcd_data_dir = Some(format!("{}.etcd", config.name).into());
        }

        if let Some(survivor) = values.given(FORCE_MEMBER) {
            config.cluster.force_new_cluster = survivor.text == config.name;
            if !config.cluster.force_new_cluster {
                config.cluster.force_from_epoch = None;
                warnings.push(format!(
                    "{FORCE_MEMBER} names another node, {:?}, so this node does not force a new \
                     cluster",
                    survivor.text
                ));
            }
        }

        config.bootstrap_flags =
            BOOTSTRAP_FLAGS.into_iter().filter(|flag| values.is_given(*flag)).collect();
        config.bootstrap_error = config.read_initial_members(values).err();

        config.client_tls = tls::CLIENT.read(values, warnings)?;
        config.peer_tls = tls::PEER.read(values, warnings)?;
        config.grpc.local_address = peer_local_address(values, warnings)?;
        config.auto_compaction = auto_compaction(values, warnings)?;
        config.corruption_checks = corruption_checks(values)?;
        config.revision_bump = revision_bump(values)?;
        config.root_password = root_password(values, warnings)?;
        config.rebuild = rebuild(values)?;
        config.log.traces = otlp::traces(values, warnings)?;
        config.api.pushed_metrics = otlp::pushed_metrics(values, warnings)?;

        if values.get(CONSOLE_READ_ONLY).switch()? {
            config.api.console = Some(ConsoleMode::ReadOnly);
        }
        if !values.get(ENABLE_CONSOLE).switch()? {
            config.api.console = None;
        }
        if values.get(ENABLE_LOG_ROTATION).switch()? {
            let json = values.get(LOG_ROTATION_CONFIG_JSON);
            config.log.rotation =
                Some(Rotation::parse(json.text).map_err(|why| json.invalid(why))?);
        }
        Ok(config)
    }

    /// Creates a `NodeBuilder` that is configured with these settings.
    pub(crate) fn node(&self) -> NodeBuilder {
        let mut builder = node_builder()
            .name(&self.name)
            .data_dir(&self.data_dir)
            .cluster(|cluster| cluster.clone_from(&self.cluster))
            .raft(|raft| raft.clone_from(&self.raft))
            .storage(|storage| storage.clone_from(&self.storage))
            .network(|network| network.grpc.clone_from(&self.grpc))
            .auth(self.auth)
            .root_password(self.root_password.clone())
            .corruption_checks(self.corruption_checks)
            .auto_compaction(self.auto_compaction)
            .memory_limit(self.memory_limit)
            .client_urls(&self.client_urls)
            .backup_keys(self.backup_keys.clone())
            .bump_revision(self.revision_bump)
            .client_limits(ClientLimits {
                timeout: balsa_raft_runtime::Settings::default_request_timeout(&self.raft),
                request_bytes: self.api.request_bytes,
                txn_ops: self.api.txn_ops,
            });

        if self.quota_bytes != 0 {
            builder = builder.quota_bytes(u64::try_from(self.quota_bytes).ok());
        }
        if let Some(directory) = &self.etcd_data_dir {
            builder = builder.etcd_data_dir(directory);
        }
        if let Some((archive, config)) = self.rebuild.clone() {
            builder = builder.rebuild_from(archive, config);
        } else if let Some(backup) = &self.restore_from {
            builder = if self.waits_for_backup {
                builder.wait_for_backup(backup)
            } else {
                builder.restore_from(backup)
            };
        }
        if self.state_in_memory {
            builder = builder.state_in_memory();
        }
        builder
    }

    /// Reads the flags that say how a node with an empty data directory finds its cluster. If they
    /// yield no valid list of members, `initial_members` has only this node.
    fn read_initial_members(&mut self, values: &Values) -> Result<(), FlagError> {
        let cluster = &mut self.cluster;
        cluster.initial_members = vec![InitialMember::new(&self.name, &cluster.addresses)];
        if !cluster.join.is_empty() {
            return Ok(());
        }

        self.discovery = Discovery::read(values)?;
        match self.discovery {
            Some(_) => cluster.omit_initial_names = true,
            None => cluster.initial_members = initial_members(values)?,
        }
        Ok(())
    }
}

/// Reads the root password. An unusable password is an error rather than a warning, since the store
/// would otherwise be open to everyone.
fn root_password(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<Option<RootPassword>, FlagError> {
    let file = values.given(ROOT_PASSWORD_FILE).map(|file| file.text.to_owned());
    let (flag, text) = match (values.given(ROOT_PASSWORD), &file) {
        (None, None) => return Ok(None),
        (Some(password), None) => (ROOT_PASSWORD, password.text.to_owned()),
        (None, Some(path)) => {
            let unreadable =
                |error| FlagError::Unavailable(format!("{ROOT_PASSWORD_FILE} {path}: {error}"));
            (ROOT_PASSWORD_FILE, read_password(path).map_err(unreadable)?)
        }
        (Some(_), Some(_)) => {
            let why = format!("set either {ROOT_PASSWORD} or {ROOT_PASSWORD_FILE}");
            return Err(FlagError::Invalid(why));
        }
    };

    if is_padded(&text) {
        warnings.push(format!(
            "{flag}: the password has space or quotation marks around it, which count as part of it"
        ));
    }
    let invalid = || FlagError::Invalid(format!("{flag}: the password must have 1 to 72 bytes"));
    let password = RootPassword::new(&text).ok_or_else(invalid)?;
    Ok(Some(match file {
        Some(path) => password.reloading(move || RootPassword::new(&read_password(&path).ok()?)),
        None => password,
    }))
}

/// Returns the archive in `--restore-from`, if the flag names one. The flags are validated at every
/// start, so that a mistake is found before the archive is needed.
fn rebuild(values: &Values) -> Result<Option<(Archive, RebuildConfig)>, FlagError> {
    let location = values.get(RESTORE_FROM);
    let is_first_installation = values.get(FIRST_INSTALLATION).switch()?;
    let may_rebuild = values.is_given(BOOTSTRAP_MEMBER);
    let waits_for_file = values.get(WAIT_FOR_BACKUP).switch()?;

    // While the archive's mount is down, its directory may be missing or hang. In that case, infer
    // from the other flags whether the path is an archive.
    let is_archive = !location.text.is_empty()
        && (location.text.contains("://")
            || is_directory(location.text.into()).unwrap_or(may_rebuild && !waits_for_file));
    if waits_for_file && (location.text.is_empty() || is_archive || !may_rebuild) {
        let why = "--wait-for-backup needs --bootstrap-member, and a file in --restore-from";
        return Err(FlagError::Invalid(why.to_owned()));
    }
    if !is_archive && is_first_installation {
        let why = "--first-installation needs an archive in --restore-from";
        return Err(FlagError::Invalid(why.to_owned()));
    }
    if !is_archive {
        return Ok(None);
    }
    if !may_rebuild {
        let why = "an archive in --restore-from needs --join and --bootstrap-member";
        return Err(FlagError::Invalid(why.to_owned()));
    }

    let archive =
        Archive::at(location.text).map_err(|error| location.invalid(error.to_string()))?;
    Ok(Some((archive, RebuildConfig { is_first_installation })))
}

/// Whether a path is a directory. Returns `None` if the path does not exist, or its file system
/// does not respond within two seconds.
fn is_directory(path: PathBuf) -> Option<bool> {
    let (sender, result) = mpsc::channel();
    thread::spawn(move || sender.send(path.metadata().map(|found| found.is_dir())));
    result.recv_timeout(Duration::from_secs(2)).ok()?.ok()
}

/// Returns the members in `--initial-cluster`, which must include this member. If the flag is not
/// set, returns only this member.
///
/// This function does not check that the URLs listed for this member match its advertised URLs.
/// That check runs at bootstrap.
pub(crate) fn initial_members(values: &Values) -> Result<Vec<InitialMember>, FlagError> {
    let name = values.text(NAME);
    let listed = values.get(INITIAL_CLUSTER);
    if !listed.text.is_empty() {
        let members = parse::members(listed)?;
        if !members.iter().any(|member| member.name == name) {
            let why = format!("it does not have the member {name:?} given by --name");
            return Err(listed.invalid(why));
        }
        return Ok(members);
    }

    // Peer URLs without `--name` suggest that the operator wants a larger cluster, and has
    // forgotten `--initial-cluster`.
    let urls = values.get(INITIAL_ADVERTISE_PEER_URLS).url_texts()?;
    if urls.iter().any(|url| url != INITIAL_ADVERTISE_PEER_URLS.default) && !values.is_given(NAME) {
        return Err(FlagError::Invalid(
            "--initial-advertise-peer-urls is set, but neither --name nor --initial-cluster \
             identifies the member; set --initial-cluster"
                .to_owned(),
        ));
    }
    Ok(vec![InitialMember::new(name, urls)])
}

/// Reads `--bump-revision`: how much a restore or a forced new cluster adds to the revision.
pub(crate) fn revision_bump(values: &Values) -> Result<u64, FlagError> {
    let amount = values.get(BUMP_REVISION).number_up_to(1_u64 << 60)?;
    if (amount > 0) != values.get(MARK_COMPACTED).switch()? {
        let text = "--bump-revision and --mark-compacted must be used together";
        return Err(FlagError::Usage(text.to_owned()));
    }
    Ok(amount)
}

fn check_urls(values: &Values, warnings: &mut Vec<String>) -> Result<(), FlagError> {
    for flag in [INITIAL_ADVERTISE_PEER_URLS, LISTEN_PEER_URLS, LISTEN_CLIENT_URLS] {
        if values.get(flag).urls()?.is_empty() {
            return Err(values.get(flag).invalid("a URL is required"));
        }
    }

    // The node cannot derive from its listen addresses how clients reach it.
    if values.is_given(LISTEN_CLIENT_URLS) && !values.is_given(ADVERTISE_CLIENT_URLS) {
        let default = ADVERTISE_CLIENT_URLS.default;
        warnings.push(format!(
            "--advertise-client-urls is not set, so this member advertises {default} to clients"
        ));
    }
    Ok(())
}

fn check_timing(values: &Values, raft: &RaftConfig) -> Result<(), FlagError> {
    let fault = |flag, why: &str| Err(values.get(flag).invalid(why));
    if raft.heartbeat_interval.is_zero() {
        return fault(HEARTBEAT_INTERVAL, "it must be greater than 0");
    }
    if raft.election_timeout < raft.heartbeat_interval * 5 {
        return fault(ELECTION_TIMEOUT, "it must be at least 5 times --heartbeat-interval");
    }
    if raft.election_timeout > MAX_ELECTION_TIMEOUT {
        return fault(ELECTION_TIMEOUT, "it must be at most 50000");
    }
    Ok(())
}

/// The source address for connections to peers, if the feature gate `SetMemberLocalAddr` is on. It
/// is the first advertised IP address that is neither loopback nor unspecified.
fn peer_local_address(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<Option<IpAddr>, FlagError> {
    if values.alpha_feature("SetMemberLocalAddr")? != Some(true) {
        return Ok(None);
    }
    let advertised = values.get(INITIAL_ADVERTISE_PEER_URLS).urls()?;
    let mut addresses = advertised.iter().filter_map(Url::ip);
    let found = addresses.find(|ip| !ip.is_loopback() && !ip.is_unspecified());
    if found.is_none() {
        let why = "--initial-advertise-peer-urls has no suitable address";
        warnings.push(format!("--feature-gates SetMemberLocalAddr has no effect: {why}"));
    }
    Ok(found)
}

/// Reads the flags for automatic compaction. As in etcd, a plain number means hours or revisions,
/// depending on the mode, and 0 turns compaction off.
///
/// In the mode `revision`, a duration such as `1h` also turns compaction off. etcd converts such a
/// duration to nanoseconds and keeps that many revisions, which in practice is all of them.
fn auto_compaction(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<Option<AutoCompaction>, FlagError> {
    let value = values.get(AUTO_COMPACTION_RETENTION);
    let is_by_time =
        values.get(AUTO_COMPACTION_MODE).choose(&[("periodic", true), ("revision", false)])?;
    let retention = value.text;

    let period = match retention.parse() {
        Ok(0) => return Ok(None),
        Ok(hours) if is_by_time => Duration::from_secs(u64::saturating_mul(hours, 60 * 60)),
        Ok(revisions) => return Ok(Some(AutoCompaction::Revision(revisions))),
        Err(_) if is_by_time => value.time()?,
        Err(_) => {
            value.time()?;
            warnings.push(format!(
                "--auto-compaction-retention {retention} is not a number of revisions, as \
                 --auto-compaction-mode revision requires; automatic compaction is off"
            ));
            return Ok(None);
        }
    };
    Ok(Some(AutoCompaction::Periodic(period)).filter(|_| !period.is_zero()))
}

fn corruption_checks(values: &Values) -> Result<CorruptionChecks, FlagError> {
    let is_on = |feature, older_flag| match values.alpha_feature(feature)? {
        Some(is_on) => Ok(is_on),
        None => values.get(older_flag).switch(),
    };

    let compaction_check_interval = values.get(COMPACT_HASH_CHECK_TIME).time()?;
    if compaction_check_interval.is_zero() {
        return Err(values.get(COMPACT_HASH_CHECK_TIME).invalid("it must be greater than 0"));
    }

    Ok(CorruptionChecks {
        at_start: is_on("InitialCorruptCheck", EXPERIMENTAL_INITIAL_CORRUPT_CHECK)?,
        interval: Some(values.get(CORRUPT_CHECK_TIME).time()?)
            .filter(|interval| !interval.is_zero()),
        compaction_check_interval: is_on(
            "CompactHashCheck",
            EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED,
        )?
        .then_some(compaction_check_interval),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &[(&'static str, &str)]) -> Result<Settings, FlagError> {
        let given = given.iter().map(|(name, value)| (*name, (*value).to_owned()));
        Settings::new(Values::new(given.collect()), &mut Vec::new())
    }

    #[test]
    fn the_defaults_in_the_help_are_those_of_the_library() {
        let defaults = format!("{:?}", read(&[]).expect("the defaults are valid"));
        for flag in FLAGS.iter().filter(|flag| !flag.default.is_empty()) {
            let mut found = read(&[(flag.name, flag.default)]).expect(flag.name);
            found.bootstrap_flags.clear();
            assert_eq!(format!("{found:?}"), defaults, "{}", flag.name);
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
            let config = read(&given).expect("the flags are valid");
            assert_eq!(config.auto_compaction, expected, "{mode} {retention:?}");
        }
        assert_eq!(read(&[]).expect("the defaults").auto_compaction, None);
    }

    #[test]
    fn corruption_checks_are_off_by_default() {
        let found = |given: &[(&'static str, &str)]| {
            read(given).expect("the flags are valid").corruption_checks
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
    fn only_the_named_member_is_forced() {
        for (name, is_forced) in [("n1", false), ("n2", true)] {
            let config = read(&[("name", name), ("force-member", "n2"), ("force-from-epoch", "0")])
                .expect("valid flags");
            assert_eq!(config.cluster.force_new_cluster, is_forced);
            assert_eq!(config.cluster.force_from_epoch.is_some(), is_forced);
        }
    }

    #[test]
    fn the_directory_is_named_after_the_member() {
        let config = read(&[("name", "n1")]).expect("the flags are valid");
        assert_eq!(config.data_dir, PathBuf::from("n1.balsa"));
    }

    #[test]
    fn invalid_settings_are_rejected() {
        for (given, why) in [
            (&[("heartbeat-interval", "0")][..], "greater than 0"),
            (&[("heartbeat-interval", "x")], "not a valid integer"),
            (&[("heartbeat-interval", "300")], "5 times"),
            (&[("election-timeout", "60000")], "at most"),
            (&[("quota-backend-bytes", "2 pages")], "not a size"),
            (&[("memory-limit", "512")], "at least 128MiB"),
            (&[("memory-limit", "half")], "not a size"),
            (&[("disk-reserve-bytes", "-1")], "out of range"),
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
            (&[("root-password", &"x".repeat(73))], "1 to 72 bytes"),
            (&[("root-password-file", "/dev/null")], "1 to 72 bytes"),
            (&[("root-password-file", "/missing")], "No such file"),
            (&[("root-password", "a"), ("root-password-file", "b")], "set either"),
            (&[("wait-for-backup", "true")], "a file in --restore-from"),
            (&[("pre-vote", "maybe")], "neither true nor false"),
        ] {
            let rejected = read(given).expect_err(why).to_string();
            assert!(rejected.contains(why), "{rejected}");
        }
    }

    fn members_of(given: &[(&'static str, &str)]) -> Result<Vec<InitialMember>, FlagError> {
        let given = given.iter().map(|(name, value)| (*name, (*value).to_owned()));
        initial_members(&Values::new(given.collect()))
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

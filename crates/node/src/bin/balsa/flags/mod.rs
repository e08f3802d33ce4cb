//! The binary's flags, from the command line, the environment or a file.
//!
//! A command-line flag overrides the environment (`ETCD_NAME` for `--name`). A configuration file
//! replaces both. The root password and OpenTelemetry's variables (`OTEL_…`) apply in either case.
//!
//! A configuration that etcd accepts is rejected only if it would leave data or a port unprotected.
//! Otherwise it is accepted, with a warning for each setting that has no effect or is adjusted.

mod args;
mod config;
mod default_route;
mod dev;
mod discovery;
mod file;
mod join;
mod names;
mod otlp;
mod parse;
mod suggest;
pub(crate) mod table;
mod tls;
mod values;

use std::collections::BTreeMap;
use std::path::Path;

pub(crate) use args::{FlagError, parse_args};
pub(crate) use config::{Settings, Sockets, initial_members, revision_bump};
pub(crate) use dev::{DEV_FLAGS, DevConfig};
pub(crate) use discovery::Discovery;
pub(crate) use names::{FLAGS, node_builder};
pub(crate) use parse::{key_file, log_store};
pub(crate) use values::Values;

/// What the binary should do.
#[derive(Debug)]
pub(crate) enum Invocation {
    /// Print the help.
    Help,
    /// Print the versions.
    Version,
    /// Run a node. The strings are warnings about its flags, for the log.
    Serve(Box<Settings>, Vec<String>),
}

/// Reads the command line (without the program's name) and the environment.
pub(crate) fn read(
    line: impl IntoIterator<Item = String>,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Invocation, FlagError> {
    let line = parse_args(line, table::FLAGS, 0)?;
    if line.help {
        return Ok(Invocation::Help);
    }

    let mut warnings = line.warnings;
    let (otel_variables, environment): (Vec<_>, Vec<_>) =
        environment.into_iter().partition(|(name, _)| name.starts_with("OTEL_"));
    let from_environment = parse_environment(environment, &mut warnings);

    let mut overrides = Vec::new();
    for (name, value) in &from_environment {
        let flag = line.flags.iter().rfind(|(flag, _)| flag == name);
        if flag.is_some_and(|(_, other)| other != value) && *name != table::FEATURE_GATES.name {
            overrides.push(format!("--{name} overrides its variable, which has another value"));
        }
    }

    let mut given: BTreeMap<&'static str, String> = BTreeMap::new();
    for (name, value) in from_environment.into_iter().chain(line.flags) {
        match given.get_mut(name) {
            // As in etcd, this flag adds to its earlier values.
            Some(gates) if name == table::FEATURE_GATES.name => *gates = format!("{gates},{value}"),
            _ => {
                given.insert(name, value);
            }
        }
    }

    let mut values = Values::new(given);
    if values.get(table::VERSION).switch()? {
        return Ok(Invocation::Version);
    }

    let path = values.text(table::CONFIG_FILE).to_owned();
    if path.is_empty() {
        warnings.extend(overrides);
    } else {
        warnings.push(format!("using only {path}; flags and environment are ignored"));
        let mut from_file = Values::new(file::read(Path::new(&path), &mut warnings)?);

        // Keep the root password flags. Ignoring them would leave the store without authentication.
        for flag in [table::ROOT_PASSWORD, table::ROOT_PASSWORD_FILE] {
            if let Some(value) = values.given(flag) {
                warnings.push(format!("{flag} applies in addition to {path}"));
                from_file.set([(flag, value.text.to_owned())]);
            }
        }
        values = from_file;
    }

    let values = values.with_variables(otel_variables);
    values.check(&mut warnings)?;
    let reported_settings = values.reported();
    let mut config = Settings::new(values, &mut warnings)?;
    config.api.reported_settings = reported_settings;
    let is_forced = config.cluster.force_new_cluster || config.cluster.force_from_epoch.is_some();
    if config.revision_bump > 0 && !is_forced && config.restore_from.is_none() {
        let needed = "--force-new-cluster or --restore-from";
        warnings.push(format!("--bump-revision has no effect without {needed}"));
    }
    Ok(Invocation::Serve(Box::new(config), warnings))
}

/// The flags in the environment. Unknown variables with the prefix are reported as warnings.
fn parse_environment(
    environment: impl IntoIterator<Item = (String, String)>,
    warnings: &mut Vec<String>,
) -> Vec<(&'static str, String)> {
    let mut flags = Vec::new();
    for (variable, value) in environment {
        let Some(name) = variable.strip_prefix("ETCD_") else { continue };

        let name = name.to_lowercase().replace('_', "-");
        let cleaned = balsa_input::variable_value(&variable, &value);
        let value = if cleaned != value && is_literal(&name, &value, cleaned) {
            warnings.push(format!(
                "{variable} has quotation marks, space or a line end around it, and is used with them"
            ));
            value
        } else {
            cleaned.to_owned()
        };

        match table::find(table::FLAGS, &name) {
            Some(flag) if *flag == table::VERSION => {
                warnings.push(format!("the variable {variable} cannot be set"));
            }
            Some(&table::ROOT_PASSWORD) if value.is_empty() => {
                warnings.push(format!("{variable} is empty, and does not enable authentication"));
            }
            // An empty variable is ignored.
            Some(_) if value.is_empty() => {}
            Some(flag) => flags.push((flag.name, value)),
            None => warnings.push(format!("the variable {variable} is not known")),
        }
    }
    flags
}

/// Whether a variable must be used exactly as it is written, as etcd does. Otherwise a member could
/// miss its data directory and start empty, or get another id than the other members expect.
fn is_literal(flag: &str, value: &str, cleaned: &str) -> bool {
    if cleaned.is_empty() {
        // A password that has gone missing must not leave the store open.
        return [table::ROOT_PASSWORD.name, table::ROOT_PASSWORD_FILE.name].contains(&flag);
    }
    let exists = |suffix| Path::new(&format!("{value}{suffix}")).exists();
    flag == table::INITIAL_CLUSTER_TOKEN.name
        || flag == table::NAME.name && [".balsa", ".etcd"].into_iter().any(exists)
        || exists("")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(line: &str, environment: &[(&str, &str)]) -> Result<Invocation, FlagError> {
        let environment =
            environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        read(line.split_whitespace().map(str::to_owned), environment)
    }

    fn serve_config(line: &str, environment: &[(&str, &str)]) -> (Settings, Vec<String>) {
        match task(line, environment).expect("the flags are valid") {
            Invocation::Serve(config, warnings) => (*config, warnings),
            other => panic!("it should serve: {other:?}"),
        }
    }

    /// The configuration in a form that can be compared, and the warnings.
    fn described(line: &str) -> (String, Vec<String>) {
        let (mut config, warnings) = serve_config(line, &[]);
        config.api.reported_settings.clear();
        (format!("{config:?}"), warnings)
    }

    #[test]
    fn a_blank_password_or_list_does_not_lift_a_restriction() {
        assert!(task("", &[("ETCD_ROOT_PASSWORD_FILE", " ")]).is_err());
        assert!(task("--host-whitelist=,", &[]).is_err());
        let started = task("", &[("ETCD_ROOT_PASSWORD", "\n")]);
        assert!(
            matches!(started, Ok(Invocation::Serve(config, _)) if config.root_password.is_some())
        );
    }

    #[test]
    fn the_command_line_has_priority_over_the_environment() {
        let environment = [("ETCD_NAME", "e"), ("ETCD_MAX_TXN_OPS", "7"), ("HOME", "/")];
        let (config, warnings) = serve_config("--name l", &environment);
        assert_eq!((config.name.as_str(), config.api.txn_ops), ("l", 7));
        assert_eq!(warnings, ["--name overrides its variable, which has another value"]);
    }

    #[test]
    fn a_bump_needs_a_forced_start_and_a_compaction() {
        let (_, warnings) = serve_config("--bump-revision 5 --mark-compacted", &[]);
        assert_eq!(
            warnings,
            ["--bump-revision has no effect without --force-new-cluster or --restore-from"]
        );
        let alone = task("--force-new-cluster --bump-revision 5", &[]);
        assert!(alone.is_err_and(|error| error.to_string().contains("must be used together")));
    }

    #[test]
    fn unknown_variables_cause_warnings() {
        let environment = [("ETCD_NOME", "e"), ("ETCD_VERSION", "1"), ("ETCD_CERT_FILE", "")];
        let (_, warnings) = serve_config("", &environment);
        let expected =
            ["the variable ETCD_NOME is not known", "the variable ETCD_VERSION cannot be set"];
        assert_eq!(warnings, expected);
    }

    #[test]
    fn with_a_file_only_the_file_and_the_root_password_count() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("balsa.yaml");
        std::fs::write(&path, "max-txn-ops: 9").expect("write the file");
        let line = format!("--config-file {} --name l", path.display());
        let (config, warnings) = serve_config(&line, &[("ETCD_NAME", "e")]);
        assert_eq!((config.name.as_str(), config.api.txn_ops), ("default", 9));
        assert_eq!(warnings.len(), 1);
        let (config, _) = serve_config(&line, &[("ETCD_ROOT_PASSWORD", "secret")]);
        assert!(config.root_password.is_some(), "the store would be open");
        let missing = task("--config-file /nowhere/balsa.yaml", &[]);
        assert!(missing.is_err_and(|error| error.to_string().contains("cannot read")));
    }

    #[test]
    fn a_file_has_a_section_for_socket_options() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("etcd.yaml");
        std::fs::write(&path, "socket-options: {reuse-port: true}").expect("write the file");
        let (config, _) = serve_config(&format!("--config-file {}", path.display()), &[]);
        assert_eq!(config.grpc.port_sharing, balsa_node::config::PortSharing::Shared);
    }

    /// All keys of etcd's sample configuration, with their values.
    #[test]
    fn the_sample_configuration_of_etcd_is_accepted() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("etcd.yaml");
        std::fs::write(&path, SAMPLE).expect("write the file");
        let (config, warnings) = serve_config(&format!("--config-file {}", path.display()), &[]);
        assert_eq!(
            (config.name.as_str(), config.raft.limits.snapshot_entries),
            ("default", 10_000)
        );
        assert_eq!(config.data_dir, Path::new("default.balsa"));
        assert_eq!(config.client_urls, ["http://localhost:2379"]);
        assert!(!config.cluster.change_policy.is_strict);
        let has = |end: &str| warnings.iter().any(|warning| warning.ends_with(end));
        assert!(has("the key proxy-failure-wait is not known and has no effect"), "{warnings:?}");
        assert!(!has("the key discovery is not known and has no effect"), "it is empty");
    }

    const SAMPLE: &str = "\
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
  allowed-cn:
  allowed-hostname:
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
";

    #[test]
    fn harmless_flags_cause_warnings_and_missing_protection_is_rejected() {
        let (_, warnings) = serve_config("--max-wals 9 --max-snapshots 5 --wal-dir w --cors=", &[]);
        let expected = ["--max-wals has no effect"];
        assert_eq!(warnings, expected);
        let (_, warnings) = serve_config("--client-cert-auth", &[]);
        assert!(warnings[0].contains("anyone can connect"), "{warnings:?}");
        let line = "--client-cert-auth --auto-tls --listen-client-urls=https://localhost:1";
        let rejected = task(line, &[]).expect_err("it protects nothing");
        assert!(rejected.to_string().contains("it needs --trusted-ca-file"), "{rejected}");
        let (_, warnings) = serve_config("--client-cert-auth=false", &[]);
        assert_eq!(warnings, Vec::<String>::new());
    }

    #[test]
    fn help_and_version_ignore_other_flags() {
        assert!(matches!(task("--help", &[]), Ok(Invocation::Help)));
        assert!(matches!(task("--version --client-cert-auth", &[]), Ok(Invocation::Version)));
        assert!(matches!(task("--version=maybe", &[]), Err(FlagError::Invalid(_))));
    }

    #[test]
    fn renamed_experimental_variables_still_work() {
        let environment = [("ETCD_EXPERIMENTAL_MAX_LEARNERS", "2")];
        let (config, warnings) = serve_config("", &environment);
        assert_eq!((config.cluster.change_policy.max_learners, warnings), (2, vec![]));
    }

    #[test]
    fn empty_values_select_the_defaults() {
        let defaults = described("");
        for flag in table::FLAGS.iter().filter(|flag| flag.kind == table::Kind::Text) {
            let found = described(&format!("--{}=", flag.name));
            assert_eq!(found == defaults, flag.name != "initial-cluster-token", "{}", flag.name);
        }
        assert!(task("--client-cert-auth=", &[]).is_err(), "it may have been meant as true");
    }

    #[test]
    fn other_spellings_that_etcd_accepts_mean_the_same() {
        for (line, same_as) in [
            ("--log-level=WARN", "--log-level=warn"),
            ("--log-level=warning", "--log-level=warn"),
            ("--snapshot-count=0", ""),
            ("--quota-backend-bytes=0x1000", "--quota-backend-bytes=4096"),
            ("--grpc-keepalive-interval=-1s", "--grpc-keepalive-interval=0"),
            ("--name=a --initial-cluster=default=http://localhost:2380", "--name=a"),
            (
                "--listen-peer-urls=http://0.0.0.0:1,http://[::]:1",
                "--listen-peer-urls=http://[::]:1",
            ),
            (
                "--feature-gates=CompactHashCheck=true --feature-gates=InitialCorruptCheck=true",
                "--feature-gates=AllAlpha=true,SetMemberLocalAddr=false",
            ),
        ] {
            assert_eq!(described(line), described(same_as), "{line}");
        }
    }

    #[test]
    fn values_that_cannot_be_honoured_are_adjusted_with_a_warning() {
        for (line, same_as, warning) in [
            ("--max-request-bytes=104857600", "--max-request-bytes=33554432", "using 33554432"),
            ("--metrics=all", "", "using basic"),
            ("--backend-batch-limit=-1", "", "has no effect"),
            ("--force --name=a", "--name=a", "--force has no effect"),
            ("-v=2", "", "--v has no effect"),
            ("--cert-file=a", "", "no client URL uses TLS"),
            ("--auto-compaction-mode=revision --auto-compaction-retention=1h", "", "is off"),
            ("--enable-distributed-tracing --distributed-tracing-address=a/b", "", "is off"),
            ("--feature-gates=SetMemberLocalAddr=true", "", "no suitable address"),
            (
                "--listen-client-urls=http://127.0.0.1:1 --advertise-client-urls=",
                "--listen-client-urls=http://127.0.0.1:1",
                "this member advertises http://localhost:2379",
            ),
            (
                "--peer-auto-tls --self-signed-cert-validity=0",
                "--peer-auto-tls",
                "out of range; using 1",
            ),
            (
                "--peer-auto-tls --peer-client-cert-auth",
                "--peer-auto-tls",
                "anyone can connect to the peer port",
            ),
        ] {
            let (config, warnings) = described(line);
            assert_eq!(config, described(same_as).0, "{line}");
            assert!(
                matches!(&warnings[..], [one] if one.contains(warning)),
                "{line}: {warnings:?}"
            );
        }
    }

    #[test]
    fn the_local_address_is_the_first_advertised_one_that_peers_can_reach() {
        let urls =
            "http://0.0.0.0:1,http://127.0.0.1:1,http://a:1,https://10.0.0.1:1,https://[fd00::1]:1";
        let line = format!("--name=a --initial-advertise-peer-urls={urls}");
        assert_eq!(serve_config(&line, &[]).0.grpc.local_address, None);
        let (config, warnings) =
            serve_config(&format!("{line} --feature-gates=SetMemberLocalAddr=true"), &[]);
        assert_eq!((config.grpc.local_address, warnings), (Some([10, 0, 0, 1].into()), vec![]));
    }
}

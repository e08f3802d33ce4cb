//! The binary's flags, from the command line, the environment or a file.
//!
//! A command-line flag overrides the environment (`ETCD_NAME` for `--name`). A configuration file
//! replaces both.
//!
//! There are three kinds of flags. Some are implemented. Some have no effect but are harmless, and
//! are accepted with a warning. Some promise a protection that is not implemented, and are rejected
//! so that nobody relies on it.

mod dev;
mod discovery;
mod file;
mod settings;
pub mod table;
mod tls;
mod values;

use std::collections::BTreeMap;
use std::path::Path;

use table::{EXPERIMENTAL, Flag, Kind};

pub use dev::DevSettings;
pub use discovery::Discovery;
pub use settings::{ClusterState, InitialMember, LogFormat, Settings, Sockets, initial_members};
pub use values::Values;

/// What the binary should do.
#[derive(Debug)]
pub enum Task {
    /// Print the help.
    Help,
    /// Print the versions.
    Version,
    /// Run a node. The strings are warnings about its flags, for the log.
    Serve(Box<Settings>, Vec<String>),
}

/// Reads the command line (without the program's name) and the environment.
pub fn read(
    line: impl IntoIterator<Item = String>,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Task, FlagError> {
    let line = parse_args(line, table::FLAGS, 0)?;
    if line.help {
        return Ok(Task::Help);
    }
    let mut warnings = line.warnings;
    let from_environment = parse_environment(environment, &mut warnings);
    let given: BTreeMap<&'static str, String> =
        from_environment.into_iter().chain(line.flags).collect();
    let mut values = Values::new(given);
    if values.switch("version")? {
        return Ok(Task::Version);
    }
    let path = values.text("config-file").to_owned();
    if !path.is_empty() {
        warnings.push(format!("only {path} counts, flags and environment do not"));
        values = Values::new(file::read(Path::new(&path), &mut warnings)?);
    }
    values.check(&mut warnings)?;
    let settings = Settings::new(&values)?;
    Ok(Task::Serve(Box::new(settings), warnings))
}

/// The name, description and default of each implemented node flag.
pub fn describe_all() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    describe(table::FLAGS)
}

/// The name, description and default of each implemented flag in `flags`.
pub fn describe(
    flags: &'static [table::Flag],
) -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    flags.iter().filter_map(|flag| match flag.role {
        table::Role::Implemented(what) => Some((flag.name, what, flag.default)),
        table::Role::NoEffect | table::Role::Ignored(_) | table::Role::Missing(_) => None,
    })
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
        match table::find(table::FLAGS, &name) {
            Some(flag) if flag.name == "version" => {
                warnings.push(format!("the variable {variable} cannot be set"));
            }
            // An empty variable is ignored.
            Some(_) if value.is_empty() => {}
            Some(flag) => flags.push((flag.name, value)),
            None => warnings.push(format!("the variable {variable} is not known")),
        }
    }
    flags
}

/// An error in the flags.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FlagError {
    /// The command line is malformed.
    #[error("{0}; see balsa --help")]
    Usage(String),
    /// A value is invalid.
    #[error("{0}")]
    Invalid(String),
}

impl FlagError {
    /// The error for an invalid value.
    pub fn invalid(name: &str, value: &str, why: impl std::fmt::Display) -> FlagError {
        FlagError::Invalid(format!("--{name} {value:?}: {why}"))
    }
}

/// A parsed command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Args {
    /// The flags with their values, in order.
    pub flags: Vec<(&'static str, String)>,
    /// The positional arguments.
    pub words: Vec<String>,
    /// Whether `--help` was given.
    pub help: bool,
    /// Warnings about etcd's experimental flags.
    pub warnings: Vec<String>,
}

/// Parses a command line, without the program name. The syntax is Go's: `--name x`, `--name=x`,
/// `-name x`, or just the name for a boolean. Up to `max_words` positional arguments may appear
/// between the flags.
pub fn parse_args(
    args: impl IntoIterator<Item = String>,
    flags: &'static [Flag],
    max_words: usize,
) -> Result<Args, FlagError> {
    let mut parsed = Args::default();
    let mut args = args.into_iter().peekable();
    while let Some(arg) = args.next() {
        if arg == "--" {
            return args.next().map_or(Ok(parsed), |arg| Err(not_a_flag(&arg)));
        }
        let Some(body) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
            if parsed.words.len() == max_words {
                return Err(not_a_flag(&arg));
            }
            parsed.words.push(arg);
            continue;
        };
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        if name.is_empty() || name.starts_with('-') {
            return Err(FlagError::Usage(format!("bad flag syntax: {arg}")));
        }
        let Some(flag) = table::find(flags, name) else {
            if matches!(name, "h" | "help") {
                parsed.help = true;
                continue;
            }
            if name.starts_with(EXPERIMENTAL) {
                parsed.warnings.push(format!("--{name} is not known and has no effect"));
                if value.is_none() {
                    // Skip its value, unless it is a boolean.
                    args.next_if(|arg| !arg.starts_with('-'));
                }
                continue;
            }
            return Err(FlagError::Usage(format!("flag provided but not defined: -{name}")));
        };
        let value = match (value, flag.kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true".to_owned(),
            (None, _) => args
                .next()
                .ok_or_else(|| FlagError::Usage(format!("flag needs an argument: -{name}")))?,
        };
        parsed.flags.push((flag.name, value));
    }
    Ok(parsed)
}

fn not_a_flag(arg: &str) -> FlagError {
    FlagError::Usage(format!("{arg:?} is not a valid flag"))
}

#[cfg(test)]
mod tests {
    use super::table::FLAGS;

    use super::*;

    fn task(line: &str, environment: &[(&str, &str)]) -> Result<Task, FlagError> {
        let environment =
            environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        read(line.split_whitespace().map(str::to_owned), environment)
    }

    fn served(line: &str, environment: &[(&str, &str)]) -> (Settings, Vec<String>) {
        match task(line, environment).expect("the flags are valid") {
            Task::Serve(settings, warnings) => (*settings, warnings),
            other => panic!("it should serve: {other:?}"),
        }
    }

    #[test]
    fn the_command_line_has_priority_over_the_environment() {
        let environment = [("ETCD_NAME", "e"), ("ETCD_MAX_TXN_OPS", "7"), ("HOME", "/")];
        let (settings, warnings) = served("--name l", &environment);
        assert_eq!((settings.name.as_str(), settings.txn_ops), ("l", 7));
        assert_eq!(warnings, Vec::<String>::new());
    }

    #[test]
    fn unknown_variables_cause_warnings() {
        let environment = [("ETCD_NOME", "e"), ("ETCD_VERSION", "1"), ("ETCD_CERT_FILE", "")];
        let (_, warnings) = served("", &environment);
        let expected =
            ["the variable ETCD_NOME is not known", "the variable ETCD_VERSION cannot be set"];
        assert_eq!(warnings, expected);
    }

    #[test]
    fn with_a_file_only_the_file_counts() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("balsa.yaml");
        std::fs::write(&path, "max-txn-ops: 9").expect("a file");
        let line = format!("--config-file {} --name l", path.display());
        let (settings, warnings) = served(&line, &[("ETCD_NAME", "e")]);
        assert_eq!((settings.name.as_str(), settings.txn_ops), ("default", 9));
        assert_eq!(warnings.len(), 1);
        let missing = task("--config-file /nowhere/balsa.yaml", &[]);
        assert!(missing.is_err_and(|error| error.to_string().contains("cannot read")));
    }

    /// All keys of etcd's sample configuration, with their values.
    #[test]
    fn the_sample_configuration_of_etcd_is_accepted() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("etcd.yaml");
        std::fs::write(&path, SAMPLE).expect("a file");
        let (settings, warnings) = served(&format!("--config-file {}", path.display()), &[]);
        assert_eq!((settings.name.as_str(), settings.snapshot_count), ("default", Some(10_000)));
        assert_eq!(settings.data_dir, Path::new("default.balsa"));
        assert_eq!(settings.client_urls, ["http://localhost:2379"]);
        assert!(!settings.change_policy.is_strict);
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
        let (_, warnings) = served("--max-wals 9 --max-snapshots 5 --wal-dir w --cors=", &[]);
        let expected = [
            "--wal-dir has no effect: the log has no directory of its own; it is in --data-dir",
            "--max-wals has no effect",
        ];
        assert_eq!(warnings, expected);
        let rejected = task("--client-cert-auth", &[]).expect_err("it protects nothing");
        assert!(rejected.to_string().contains("it needs --trusted-ca-file"), "{rejected}");
        let (_, warnings) = served("--client-cert-auth=false", &[]);
        assert_eq!(warnings, Vec::<String>::new());
    }

    #[test]
    fn help_and_version_ignore_other_flags() {
        assert!(matches!(task("--help", &[]), Ok(Task::Help)));
        assert!(matches!(task("--version --client-cert-auth", &[]), Ok(Task::Version)));
        assert!(matches!(task("--version=maybe", &[]), Err(FlagError::Invalid(_))));
    }

    fn parsed(line: &str) -> Result<Args, FlagError> {
        parse_args(line.split_whitespace().map(str::to_owned), FLAGS, 0)
    }

    fn flags(line: &str) -> Vec<(&'static str, String)> {
        parsed(line).expect("the line is valid").flags
    }

    #[test]
    fn all_flag_forms_of_go_are_parsed() {
        let expected = vec![("name", "a".to_owned())];
        for line in ["--name a", "-name a", "--name=a", "-name=a", "--name a --"] {
            assert_eq!(flags(line), expected, "{line}");
        }
        assert_eq!(flags("--name="), [("name", String::new())]);
        assert_eq!(flags("--initial-cluster a=b"), [("initial-cluster", "a=b".to_owned())]);
    }

    #[test]
    fn a_switch_has_no_separate_value() {
        assert_eq!(flags("--pre-vote"), [("pre-vote", "true".to_owned())]);
        assert_eq!(flags("-pre-vote=false"), [("pre-vote", "false".to_owned())]);
        assert!(parsed("--pre-vote false").is_err());
    }

    #[test]
    fn invalid_flags_are_rejected() {
        for (line, message) in [
            ("serve", "\"serve\" is not a valid flag; see balsa --help"),
            ("-- serve", "\"serve\" is not a valid flag; see balsa --help"),
            ("--nome a", "flag provided but not defined: -nome; see balsa --help"),
            ("--name", "flag needs an argument: -name; see balsa --help"),
            ("---name a", "bad flag syntax: ---name; see balsa --help"),
            ("-", "bad flag syntax: -; see balsa --help"),
        ] {
            assert_eq!(parsed(line).map_err(|error| error.to_string()), Err(message.to_owned()));
        }
    }

    #[test]
    fn experimental_flags_cause_warnings() {
        for line in [
            "--experimental-a --name n",
            "-experimental-a=1 -name n",
            "--experimental-a 1s --name n",
        ] {
            let args = parsed(line).expect("the line is valid");
            assert_eq!(args.flags, [("name", "n".to_owned())], "{line}");
            assert_eq!(args.warnings, ["--experimental-a is not known and has no effect"]);
        }
    }

    #[test]
    fn experimental_flags_that_were_renamed_are_followed() {
        let expected = [("corrupt-check-time", "1h".to_owned())];
        assert_eq!(flags("--experimental-corrupt-check-time 1h"), expected);
        let environment = [("ETCD_EXPERIMENTAL_MAX_LEARNERS", "2")];
        let (settings, warnings) = served("", &environment);
        assert_eq!((settings.change_policy.max_learners, warnings), (2, vec![]));
    }

    #[test]
    fn help_is_detected() {
        assert!(parsed("-h").is_ok_and(|args| args.help));
        assert!(parsed("--name a --help").is_ok_and(|args| args.help));
    }
}

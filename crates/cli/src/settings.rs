//! The effective settings: from the command line, then the environment, then the configuration
//! file, then the defaults.
//!
//! The flag `--dial-timeout` can be set by `KVCTL_DIAL_TIMEOUT` or `ETCDCTL_DIAL_TIMEOUT`, in that
//! order of precedence. As in etcdctl, a malformed variable is ignored, and an unknown one is
//! reported. Unlike in etcdctl, a flag may be given together with its variable, and overrides it.
//!
//! The configuration file, which etcdctl lacks, is YAML with the names of the global flags as keys.
//! An error in the file fails the command. For example:
//!
//! ```yaml
//! endpoints: [10.0.0.1:2379, 10.0.0.2:2379]
//! command-timeout: 10s
//! ```

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use balsa_client::grpc::{Config, Password};
use balsa_go_syntax::{ParseError, format_duration, parse_bool, parse_duration, parse_flag_int};
use balsa_sockets::srv::{self, Domain};
use balsa_sockets::tls::{CertFiles, Tls, TlsConfig};
use prost::Message;
use serde_yaml_ng::{Mapping, Value};

use crate::args::GlobalFlags;
use crate::failure::{ExitKind, Failure};
use crate::print::{Format, Output};
use crate::terminal;

/// The default limit for requests, in bytes.
pub(crate) const DEFAULT_REQUEST_BYTES: usize = 2 * 1024 * 1024;

/// The default limit for responses, in bytes.
const DEFAULT_RESPONSE_BYTES: usize = i32::MAX as usize;

/// The settings of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    /// The addresses of the servers, with or without a scheme.
    pub endpoints: Vec<String>,
    /// The timeout of the whole command.
    pub command_timeout: Duration,
    /// The timeout of one connection attempt.
    pub dial_timeout: Duration,
    /// The interval between pings.
    pub keepalive_time: Duration,
    /// The timeout of a ping.
    pub keepalive_timeout: Duration,
    /// The maximum request size in bytes.
    pub max_request_bytes: usize,
    /// The maximum response size in bytes.
    pub max_recv_bytes: usize,
    /// The TLS configuration. `None` if no TLS flag is set; then only `https` and `unixs` use TLS.
    pub tls: Option<Tls>,
    /// Name and password.
    pub user: Option<(String, Password)>,
    /// A token that is used instead of a login.
    pub token: Option<String>,
    /// How responses are printed.
    pub output: Output,
    /// Whether all members are queried (`endpoint --cluster`).
    pub cluster: bool,
}

impl Settings {
    /// Determines the settings from the flags, the environment and the configuration file.
    ///
    /// # Errors
    /// A flag names an unknown output format or a domain without SRV records, or the configuration
    /// file is malformed.
    pub(crate) fn resolve(globals: &GlobalFlags) -> Result<Settings, Failure> {
        Settings::resolve_in(globals, None, environment()?)
    }

    /// Like [`Settings::resolve`], for a command with the flag `--cluster`. `cluster` is its value,
    /// or `None` if it is not given.
    ///
    /// # Errors
    /// As for [`Settings::resolve`].
    pub(crate) fn resolve_with_cluster(
        globals: &GlobalFlags,
        cluster: Option<bool>,
    ) -> Result<Settings, Failure> {
        Settings::resolve_in(globals, Some(cluster), environment()?)
    }

    /// Implements [`Settings::resolve`] and [`Settings::resolve_with_cluster`]. `cluster` is `None`
    /// for a command that has no flag `--cluster`, and `Some(None)` if the command has the flag but
    /// it is not given.
    fn resolve_in(
        globals: &GlobalFlags,
        cluster: Option<Option<bool>>,
        variables: Vec<(String, String)>,
    ) -> Result<Settings, Failure> {
        let mut sources = Sources::new(globals, variables)?;
        let from = &mut sources;
        let parse_text = |text: &str| Ok(text.to_owned());

        let endpoints =
            from.get_setting("endpoints", &globals.endpoints, |text| Ok(vec![text.to_owned()]))?;
        let command_timeout =
            from.get_setting("command-timeout", &globals.command_timeout, parse_duration)?;
        let dial_timeout =
            from.get_setting("dial-timeout", &globals.dial_timeout, parse_duration)?;
        let keepalive_time =
            from.get_setting("keepalive-time", &globals.keepalive_time, parse_duration)?;
        let keepalive_timeout =
            from.get_setting("keepalive-timeout", &globals.keepalive_timeout, parse_duration)?;

        let format = from.get_setting("write-out", &globals.write_out, parse_text)?;
        let hex = from.get_setting("hex", &globals.hex, parse_bool)?;
        let debug = from.get_setting("debug", &globals.debug, parse_bool)?;
        let max_request_bytes =
            from.get_setting("max-request-bytes", &globals.max_request_bytes, parse_bytes)?;
        let max_recv_bytes =
            from.get_setting("max-recv-bytes", &globals.max_recv_bytes, parse_bytes)?;

        let user = from.get_setting("user", &globals.user, parse_text)?;
        let password = from.get_setting("password", &globals.password, parse_text)?;
        let password_file =
            from.get_setting("password-file", &globals.password_file, parse_text)?;
        let token = from.get_setting("auth-jwt-token", &globals.auth_jwt_token, parse_text)?;
        let insecure_transport =
            from.get_setting("insecure-transport", &globals.insecure_transport, parse_bool)?;
        let cluster = match cluster {
            Some(flag) => from.get_setting("cluster", &flag, parse_bool)?,
            None => None,
        };

        let domain = from.get_setting("discovery-srv", &globals.discovery_srv, parse_text)?;
        let suffix =
            from.get_setting("discovery-srv-name", &globals.discovery_srv_name, parse_text)?;
        let domain = domain
            .filter(|name| !name.is_empty())
            .map(|name| Domain { name, suffix: suffix.unwrap_or_default() });

        let is_discovery_secure =
            from.get_setting("insecure-discovery", &globals.insecure_discovery, parse_bool)?
                == Some(false);
        let tls = TlsFlags {
            cacert: from.get_setting("cacert", &globals.cacert, parse_text)?.unwrap_or_default(),
            cert: from.get_setting("cert", &globals.cert, parse_text)?.unwrap_or_default(),
            key: from.get_setting("key", &globals.key, parse_text)?.unwrap_or_default(),
            skips_verification: from
                .get_setting(
                    "insecure-skip-tls-verify",
                    &globals.insecure_skip_tls_verify,
                    parse_bool,
                )?
                .unwrap_or(false),
            server_name: domain.clone().filter(|_| is_discovery_secure).map(|domain| domain.name),
            is_required: insecure_transport == Some(false),
        };

        from.warn_of_unknown_variables();
        let discovered = domain.map(|domain| discover(&domain, is_discovery_secure)).transpose()?;
        // As in etcdctl, the given endpoints are used only if discovery yields none.
        let endpoints = discovered.filter(|urls| !urls.is_empty()).or(endpoints);

        let settings = Settings {
            endpoints: endpoints
                .map_or_else(|| vec!["127.0.0.1:2379".to_owned()], |lists| split_endpoints(&lists)),
            command_timeout: command_timeout.unwrap_or(Duration::from_secs(5)),
            dial_timeout: dial_timeout.unwrap_or(Duration::from_secs(2)),
            keepalive_time: keepalive_time.unwrap_or(Duration::from_secs(2)),
            keepalive_timeout: keepalive_timeout.unwrap_or(Duration::from_secs(6)),
            max_request_bytes: limit_bytes(max_request_bytes, DEFAULT_REQUEST_BYTES),
            max_recv_bytes: limit_bytes(max_recv_bytes, DEFAULT_RESPONSE_BYTES),
            tls: tls.load()?,
            user: credentials(
                user.unwrap_or_default(),
                password.unwrap_or_default(),
                password_file,
            )?,
            token: token.filter(|token| !token.is_empty()),
            output: Output {
                format: Format::parse(format.as_deref().unwrap_or("simple"))?,
                hex: hex.unwrap_or(false),
                value_only: false,
            },
            cluster: cluster.unwrap_or(false),
        };

        if debug == Some(true) {
            settings.print();
        }
        Ok(settings)
    }

    /// The settings of connections.
    pub(crate) fn connection(&self) -> Config {
        Config {
            endpoints: self.endpoints.clone(),
            request_timeout: self.command_timeout,
            dial_timeout: self.dial_timeout,
            keepalive_interval: self.keepalive_time,
            keepalive_timeout: self.keepalive_timeout,
            max_response_bytes: self.max_recv_bytes,
            tls: self.tls.clone(),
            user: self.user.clone(),
            token: self.token.clone(),
            report_outage: |error| Failure::from(error).print_as_outage(),
        }
    }

    /// Rejects an oversized request before it is sent.
    ///
    /// # Errors
    /// The request exceeds `--max-request-bytes`.
    pub(crate) fn check_size(&self, request: &impl Message) -> Result<(), Failure> {
        let size = request.encoded_len();
        if size > self.max_request_bytes {
            return Err(Failure::too_large(size, self.max_request_bytes));
        }
        Ok(())
    }

    /// Prints the effective settings (`--debug`).
    fn print(&self) {
        terminal::print_note(format_args!("endpoints={}", self.endpoints.join(",")));
        terminal::print_note(format_args!(
            "command-timeout={}",
            format_duration(self.command_timeout)
        ));
        terminal::print_note(format_args!("dial-timeout={}", format_duration(self.dial_timeout)));
        terminal::print_note(format_args!(
            "write-out={:?} hex={}",
            self.output.format, self.output.hex
        ));
        if let Some((name, _)) = &self.user {
            terminal::print_note(format_args!("user={name}"));
        }
    }
}

/// The TLS flags. Paths that are not set are empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct TlsFlags {
    /// The trusted CA bundle.
    pub cacert: String,
    /// The client certificate.
    pub cert: String,
    /// The client certificate's private key.
    pub key: String,
    /// Whether to skip the verification of server certificates.
    pub skips_verification: bool,
    /// The name that server certificates must match, instead of the endpoint's host.
    pub server_name: Option<String>,
    /// Whether TLS is used even without the other flags.
    pub is_required: bool,
}

impl TlsFlags {
    /// Reads the files. `None` if no flag is set.
    ///
    /// # Errors
    /// A file is missing or invalid.
    pub(crate) fn load(self) -> Result<Option<Tls>, Failure> {
        if self == TlsFlags::default() {
            return Ok(None);
        }

        let invalid = |why: String| Failure::new(ExitKind::BadArguments, why);
        let path = |text: String| (!text.is_empty()).then(|| PathBuf::from(text));
        let cert = match (path(self.cert), path(self.key)) {
            (Some(cert_file), Some(key_file)) => Some(CertFiles { cert_file, key_file }),
            (None, None) => None,
            _ => return Err(invalid("a certificate and its key must both be given".to_owned())),
        };

        let config = TlsConfig {
            cert,
            trusted_ca_file: path(self.cacert),
            skips_server_verification: self.skips_verification,
            server_name: self.server_name,
            ..TlsConfig::default()
        };
        Tls::load(config).map(Some).map_err(|error| invalid(error.to_string()))
    }
}

/// Looks up endpoints in a domain's SRV records. If `is_secure`, keeps only those with TLS.
fn discover(domain: &Domain, is_secure: bool) -> Result<Vec<String>, Failure> {
    let look_up = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::new(ExitKind::Error, error))?;
        runtime.block_on(domain.look_up(srv::CLIENTS)).map_err(|error| {
            Failure::new(ExitKind::Error, error)
                .with_hint("check --discovery-srv, or use --endpoints")
        })
    };

    // The caller's thread may have a runtime already, and cannot run a second one.
    let found = std::thread::scope(|scope| scope.spawn(look_up).join());
    let mut urls = found.expect("SRV lookup thread panicked")?;
    for url in urls.extract_if(.., |url| is_secure && url.starts_with("http://")) {
        terminal::print_error(format_args!("ignoring discovered insecure endpoint {url:?}"));
    }

    Ok(urls)
}

/// Splits lists of endpoints at their commas.
pub(crate) fn split_endpoints(lists: &[String]) -> Vec<String> {
    lists.iter().flat_map(|list| balsa_input::list(list)).map(str::to_owned).collect()
}

/// Parses a number of bytes: an integer in Go's syntax, or a size with a unit.
pub(crate) fn parse_bytes(text: &str) -> Result<i64, ParseError> {
    let size = || i64::try_from(balsa_input::size(text).ok()?).ok();
    parse_flag_int(text).or_else(|error| size().ok_or(error))
}

/// Returns `setting` as a size limit in bytes if it is positive, and `default` otherwise.
fn limit_bytes(setting: Option<i64>, default: usize) -> usize {
    match setting {
        Some(limit) if limit > 0 => usize::try_from(limit).unwrap_or(usize::MAX),
        _ => default,
    }
}

/// The user name and password from `--user`, `--password` and `--password-file`. `None` if there is
/// no name.
///
/// # Errors
/// There is no password, and prompting for one failed.
pub(crate) fn credentials(
    user: String,
    password: String,
    file: Option<String>,
) -> Result<Option<(String, Password)>, Failure> {
    if user.is_empty() {
        return Ok(None);
    }
    if !password.is_empty() {
        return Ok(Some((user, Password::Text(password))));
    }
    if let Some((name, password)) = user.split_once(':') {
        return Ok(Some((name.to_owned(), Password::Text(password.to_owned()))));
    }

    let password = match file.filter(|path| !path.is_empty()) {
        Some(path) => Password::File(path.into()),
        None => Password::Text(terminal::ask_password(&format!("Login of {user}. Password: "))?),
    };
    Ok(Some((user, password)))
}

/// The prefixes of environment variables, in order of precedence.
const PREFIXES: [&str; 2] = ["KVCTL_", "ETCDCTL_"];

/// The environment variables that can be used in place of a command's arguments. The names are
/// listed without `KVCTL_` or `ETCDCTL_`.
const ARGUMENT_VARIABLES: [&str; 4] =
    ["WATCH_KEY", "WATCH_RANGE_END", "SCALE_FROM", "BACKUP_KEY_FILE"];

/// The value of one of [`ARGUMENT_VARIABLES`]; `None` if it is absent or empty.
pub(crate) fn argument_variable(name: &str) -> Option<OsString> {
    let value = |prefix| std::env::var_os(format!("{prefix}{name}"));
    PREFIXES.into_iter().filter_map(value).find(|value| !value.is_empty())
}

/// Like [`argument_variable`], for a value that is not a key. It is [cleaned](balsa_input::clean).
pub(crate) fn setting_variable(name: &str) -> Option<OsString> {
    let value = argument_variable(name)?;
    let value = value.to_str().map_or(value.clone(), |text| balsa_input::clean(text).into());
    (!value.is_empty()).then_some(value)
}

/// The sources of settings other than the command line: the environment and the configuration file.
/// It tracks which environment variables belong to a setting, so that it can warn about the unknown
/// ones.
pub(crate) struct Sources {
    variables: Vec<(String, String)>,
    /// The names of the variables that belong to a setting.
    used: Vec<String>,
    file: ConfigFile,
}

impl Sources {
    /// Reads the configuration file that the flags or the environment name.
    ///
    /// # Errors
    /// The file cannot be read, or is malformed.
    pub(crate) fn new(
        globals: &GlobalFlags,
        variables: Vec<(String, String)>,
    ) -> Result<Sources, Failure> {
        let mut sources = Sources {
            variables,
            used: vec![CONFIG_VARIABLE.to_owned()],
            file: ConfigFile::default(),
        };
        sources.file = ConfigFile::find(globals.config.as_deref(), |name| sources.get(name))?;
        Ok(sources)
    }

    /// A setting's value: from the flag, else the environment, else the file.
    ///
    /// # Errors
    /// The value in the file is malformed.
    pub(crate) fn get_setting<T: Clone>(
        &mut self,
        name: &str,
        flag: &Option<T>,
        parse: impl Fn(&str) -> Result<T, ParseError>,
    ) -> Result<Option<T>, Failure> {
        let mut found = flag.clone();
        for prefix in PREFIXES {
            let variable = variable(prefix, name);
            let Some(value) = self.get(&variable) else { continue };
            if !value.is_empty() && found.is_none() {
                match parse(&value) {
                    Ok(parsed) => found = Some(parsed),
                    Err(error) => {
                        terminal::print_note(format_args!("{variable} is ignored: {error}"))
                    }
                }
            }
            self.used.push(variable);
        }

        if found.is_none()
            && let Some(value) = self.file.get(name)
        {
            let parsed =
                parse(value).map_err(|reason| self.file.malformed(name, &reason.to_string()))?;
            found = Some(parsed);
        }

        Ok(found)
    }

    fn get(&self, name: &str) -> Option<String> {
        let (_, value) = self.variables.iter().find(|(known, _)| known == name)?;
        Some(balsa_input::variable_value(name, value).to_owned())
    }

    /// Warns about unknown variables.
    pub(crate) fn warn_of_unknown_variables(&self) {
        for (name, _) in &self.variables {
            let ours = PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
            if ours.is_some_and(|rest| !ARGUMENT_VARIABLES.contains(&rest))
                && !self.used.contains(name)
            {
                terminal::print_note(format_args!("ignoring unknown environment variable {name}"));
            }
        }
    }
}

/// The name of a flag's variable.
fn variable(prefix: &str, flag: &str) -> String {
    format!("{prefix}{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// The variable with the path of the configuration file.
pub(crate) const CONFIG_VARIABLE: &str = "KVCTL_CONFIG";

/// The default path of the file in the user's configuration directory.
const CONFIG_PATH: &str = "kvctl/config.yaml";

/// The keys allowed in the file.
const CONFIG_KEYS: [&str; 22] = [
    "auth-jwt-token",
    "cacert",
    "cert",
    "command-timeout",
    "debug",
    "dial-timeout",
    "discovery-srv",
    "discovery-srv-name",
    "endpoints",
    "hex",
    "insecure-discovery",
    "insecure-skip-tls-verify",
    "insecure-transport",
    "keepalive-time",
    "keepalive-timeout",
    "key",
    "max-recv-bytes",
    "max-request-bytes",
    "password",
    "password-file",
    "user",
    "write-out",
];

/// The contents of the configuration file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ConfigFile {
    path: PathBuf,
    /// Each setting in the file: its name, its value as it would be written on the command line,
    /// and its line number.
    entries: Vec<(String, String, usize)>,
}

impl ConfigFile {
    /// Finds and reads the configuration file. Its path comes from `--config` or `KVCTL_CONFIG`. If
    /// neither is set, the default path is used, and the file may be missing. `variable` looks up
    /// an environment variable.
    ///
    /// # Errors
    /// The file cannot be read, is malformed, or has an unknown key.
    pub(crate) fn find(
        flag: Option<&Path>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<ConfigFile, Failure> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let explicit =
            flag.map(Path::to_owned).or_else(|| variable(CONFIG_VARIABLE).map(PathBuf::from));
        if let Some(path) = explicit {
            let text = balsa_input::read_text(&path);
            return ConfigFile::parse(&path, &text.map_err(|error| unreadable(&path, &error))?);
        }

        let home = variable("HOME").map(|home| Path::new(&home).join(".config"));
        let Some(directory) = variable("XDG_CONFIG_HOME").map(PathBuf::from).or(home) else {
            return Ok(ConfigFile::default());
        };
        let path = directory.join(CONFIG_PATH);

        match balsa_input::read_text(&path) {
            Ok(text) => ConfigFile::parse(&path, &text),
            // A file in an inaccessible directory, such as another user's home, also counts as
            // missing.
            Err(_) if !path.exists() => Ok(ConfigFile::default()),
            Err(error) => Err(unreadable(&path, &error)),
        }
    }

    /// Returns the text that the file gives for the flag `name`, if the file sets that flag.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let entry = self.entries.iter().find(|(known, ..)| known == name);
        entry.map(|(_, value, _)| value.as_str())
    }

    /// The failure for a malformed value.
    pub(crate) fn malformed(&self, name: &str, reason: &str) -> Failure {
        let line = self.entries.iter().find(|(known, ..)| known == name).map(|entry| entry.2);
        invalid_line(&self.path, line.unwrap_or_default(), &format!("{name}: {reason}"))
    }

    fn parse(path: &Path, text: &str) -> Result<ConfigFile, Failure> {
        // The parser's message includes the line number.
        let value: Value = serde_yaml_ng::from_str(text).map_err(|error| {
            Failure::new(ExitKind::BadArguments, format!("{}: {error}", path.display()))
                .with_hint(CONFIG_HINT)
        })?;

        let map = match value {
            Value::Null => Mapping::new(),
            Value::Mapping(map) => map,
            _ => return Err(invalid_line(path, 1, "expected a mapping of keys to values")),
        };

        let mut entries = Vec::new();
        for (key, value) in &map {
            let name = text_of(key).ok_or_else(|| invalid_line(path, 1, "keys must be strings"))?;
            let line = line_of(text, &name);
            if name == "config" {
                return Err(invalid_line(
                    path,
                    line,
                    "config: a configuration file cannot include another",
                ));
            }
            if !CONFIG_KEYS.contains(&name.as_str()) {
                return Err(invalid_line(path, line, &format!("unknown key {name:?}")));
            }

            let value = match value {
                Value::Null => continue,
                Value::Sequence(list) if name == "endpoints" => {
                    let words: Option<Vec<String>> = list.iter().map(text_of).collect();
                    words.map(|words| words.join(","))
                }
                other => text_of(other),
            };

            let value = value.ok_or_else(|| {
                let expected = match name.as_str() {
                    "endpoints" => "one address or a list of addresses",
                    _ => "a single string, number or boolean",
                };
                invalid_line(path, line, &format!("{name}: the value must be {expected}"))
            })?;
            entries.push((name, value, line));
        }

        Ok(ConfigFile { path: path.to_owned(), entries })
    }
}

/// The hint for a malformed file.
const CONFIG_HINT: &str = "the file has lines like `endpoints: [10.0.0.1:2379, 10.0.0.2:2379]` or `command-timeout: 10s`; \
     `kvctl --help` lists the global flags, whose names are the keys";

fn invalid_line(path: &Path, line: usize, what: &str) -> Failure {
    Failure::new(ExitKind::BadArguments, format!("{}, line {line}: {what}", path.display()))
        .with_hint(CONFIG_HINT)
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(ExitKind::BadArguments, format!("cannot read {}: {error}", path.display()))
        .with_hint(format_args!("--config or {CONFIG_VARIABLE} sets the file's path"))
}

/// Formats a scalar as it would be written on the command line.
fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(switch) => Some(switch.to_string()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// The 1-based line number of a key.
fn line_of(text: &str, key: &str) -> usize {
    let is_of_key = |line: &str| {
        let line = line.trim_start_matches([' ', '{', '"', '\'']);
        line.strip_prefix(key)
            .is_some_and(|rest| rest.trim_start_matches(['"', '\'', ' ']).starts_with(':'))
    };
    text.lines().position(is_of_key).map_or(1, |number| number + 1)
}

/// The environment variables with settings, and those that locate the configuration file.
fn environment() -> Result<Vec<(String, String)>, Failure> {
    let is_setting = |name: &str| {
        let rest = PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
        rest.is_some_and(|rest| !ARGUMENT_VARIABLES.contains(&rest))
    };
    let variables = balsa_input::variables(is_setting);
    let mut variables = variables.map_err(|error| Failure::new(ExitKind::BadArguments, error))?;
    for name in ["HOME", "XDG_CONFIG_HOME"] {
        variables.extend(std::env::var(name).map(|value| (name.to_owned(), value)));
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(globals: &GlobalFlags, variables: &[(&str, &str)]) -> Result<Settings, Failure> {
        let variables =
            variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Settings::resolve_in(globals, None, variables.collect())
    }

    #[test]
    fn our_variable_wins_over_etcdctls() {
        let settings = resolve(
            &GlobalFlags::default(),
            &[("ETCDCTL_ENDPOINTS", "a:1"), ("KVCTL_ENDPOINTS", "b:2, c:3"), ("ETCDCTL_HEX", "1")],
        )
        .expect("resolve settings");
        assert_eq!(settings.endpoints, ["b:2", "c:3"]);
        assert!(settings.output.hex);
    }

    #[test]
    fn a_flag_wins_over_its_variable() {
        let globals =
            GlobalFlags { endpoints: Some(vec!["a:1".to_owned()]), ..GlobalFlags::default() };
        for variable in ["ETCDCTL_ENDPOINTS", "KVCTL_ENDPOINTS"] {
            let settings = resolve(&globals, &[(variable, "b:2")]).expect("resolve settings");
            assert_eq!(settings.endpoints, ["a:1"], "{variable}");
        }
    }

    #[test]
    fn a_malformed_variable_is_ignored() {
        let settings = resolve(&GlobalFlags::default(), &[("ETCDCTL_DIAL_TIMEOUT", "soon")])
            .expect("resolve settings");
        assert_eq!(settings.dial_timeout, Duration::from_secs(2));
    }

    #[test]
    fn the_environment_wins_over_the_file() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, "endpoints: [f:1, f:2]\nhex: true\ndial-timeout: 7s\n")
            .expect("write config file");
        let path = path.to_str().expect("path is UTF-8");
        let globals = GlobalFlags { hex: Some(false), ..GlobalFlags::default() };
        let variables = [("KVCTL_CONFIG", path), ("ETCDCTL_DIAL_TIMEOUT", "3s")];
        let settings = resolve(&globals, &variables).expect("resolve settings");
        assert_eq!(settings.endpoints, ["f:1", "f:2"]);
        assert!(!settings.output.hex, "the flag overrides the file");
        assert_eq!(settings.dial_timeout, Duration::from_secs(3));

        // The flag names another file than the environment.
        let globals =
            GlobalFlags { config: Some("/nowhere.yaml".into()), ..GlobalFlags::default() };
        let failure = resolve(&globals, &variables).expect_err("missing file");
        assert!(failure.message().contains("/nowhere.yaml"), "{failure:?}");
    }

    #[test]
    fn errors_in_the_file_are_reported() {
        let directory = tempfile::tempdir().expect("create temp dir");
        std::fs::create_dir(directory.path().join("kvctl")).expect("create config dir");
        let path = directory.path().join("kvctl/config.yaml");
        for (text, message) in [
            ("hex: true\ndial-timeout: soon\n", "config.yaml, line 2: dial-timeout: "),
            ("hex: true\n\nendpont: a:1\n", "config.yaml, line 3: unknown key \"endpont\""),
        ] {
            std::fs::write(&path, text).expect("write config file");
            let home = directory.path().to_str().expect("path is UTF-8");
            let failure = resolve(&GlobalFlags::default(), &[("XDG_CONFIG_HOME", home)]);
            let failure = failure.expect_err(message);
            assert!(failure.message().contains(message), "{failure:?}");
        }
    }

    #[test]
    fn each_etcdctl_flag_has_its_variable() {
        let variables = [
            ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "false"),
            ("ETCDCTL_INSECURE_DISCOVERY", "true"),
            ("ETCDCTL_DISCOVERY_SRV_NAME", "etcd"),
            ("ETCDCTL_INSECURE_TRANSPORT", "true"),
            ("ETCDCTL_KEEPALIVE_TIME", "4s"),
            ("ETCDCTL_KEEPALIVE_TIMEOUT", "5s"),
            ("ETCDCTL_MAX_REQUEST_BYTES", "100"),
            ("ETCDCTL_MAX_RECV_BYTES", "200"),
            ("ETCDCTL_USER", "root"),
            ("ETCDCTL_PASSWORD", "secret"),
        ];
        let settings = resolve(&GlobalFlags::default(), &variables).expect("resolve settings");
        assert_eq!(settings.keepalive_time, Duration::from_secs(4));
        assert_eq!(settings.keepalive_timeout, Duration::from_secs(5));
        assert_eq!((settings.max_request_bytes, settings.max_recv_bytes), (100, 200));
        assert_eq!(settings.user, Some(("root".to_owned(), Password::Text("secret".to_owned()))));
    }

    #[test]
    fn passwords_are_part_of_the_user_or_separate() {
        let pair = |name: &str, password: &str| {
            Some((name.to_owned(), Password::Text(password.to_owned())))
        };
        assert_eq!(
            credentials("root:a:b".into(), String::new(), Some("file".into())),
            Ok(pair("root", "a:b"))
        );
        assert_eq!(credentials("root".into(), "x".into(), None), Ok(pair("root", "x")));
        assert_eq!(credentials(String::new(), "x".into(), None), Ok(None));
    }

    fn parse(text: &str) -> Result<ConfigFile, Failure> {
        ConfigFile::parse(Path::new("c.yaml"), text)
    }

    #[test]
    fn config_keys_are_flag_names() {
        let file = parse("endpoints: [a:1, b:2]\nhex: true\nmax-recv-bytes: 7\nuser:\n");
        let file = file.expect("parse config file");
        assert_eq!(file.get("endpoints"), Some("a:1,b:2"));
        assert_eq!(file.get("hex"), Some("true"));
        assert_eq!(file.get("max-recv-bytes"), Some("7"));
        assert_eq!(file.get("user"), None);
        assert_eq!(parse("endpoints: a:1,b:2").map(|file| file.entries.len()), Ok(1));
        assert_eq!(parse("# nothing yet\n").map(|file| file.entries.len()), Ok(0));
    }

    #[test]
    fn errors_include_the_line_number() {
        for (text, message) in [
            ("hex: true\nendpoint: a:1\n", "c.yaml, line 2: unknown key \"endpoint\""),
            (
                "hex: [1]\n",
                "c.yaml, line 1: hex: the value must be a single string, number or boolean",
            ),
            (
                "endpoints: {a: 1}\n",
                "c.yaml, line 1: endpoints: the value must be one address or a list of addresses",
            ),
            (
                "config: d.yaml",
                "c.yaml, line 1: config: a configuration file cannot include another",
            ),
            ("- hex\n", "c.yaml, line 1: expected a mapping of keys to values"),
        ] {
            let failure = parse(text).expect_err(message);
            assert_eq!(failure.message(), message);
            assert_eq!(failure.exit, ExitKind::BadArguments);
        }
        let failure = parse("hex: true\nuser: {\n").expect_err("invalid YAML");
        assert!(failure.message().contains("line "), "{}", failure.message());
    }

    #[test]
    fn a_named_file_must_exist() {
        let none = |_: &str| None;
        assert_eq!(ConfigFile::find(None, none), Ok(ConfigFile::default()));
        let failure = ConfigFile::find(Some(Path::new("/nowhere/c.yaml")), none);
        let failure = failure.expect_err("missing file");
        assert!(failure.message().starts_with("cannot read /nowhere/c.yaml: "));
        let home = |name: &str| (name == "HOME").then(|| "/nowhere".to_owned());
        assert_eq!(ConfigFile::find(None, home), Ok(ConfigFile::default()));
    }
}

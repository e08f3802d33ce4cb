//! The values of the flags, with conversions to their types.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use balsa_go_syntax::{parse_bool, parse_flag_int, parse_flag_uint, parse_signed_duration};
use balsa_input::{clean, list, size};
use balsa_node::config::ListenAddress;
use balsa_raft_net::endpoint::{Address, EndpointParts};

use super::args::FlagError;
use super::table::*;

/// etcd's default for `--initial-cluster`. This value is treated as if the flag were not set.
/// etcd's packages pass it explicitly, and etcd too disregards it if the member is not named
/// `default`.
const ETCD_DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

/// The values of the flags. A flag that is not set has its default.
#[derive(Debug)]
pub(crate) struct Values {
    given: BTreeMap<&'static str, String>,
    /// The environment variables that are not flags.
    variables: BTreeMap<String, String>,
}

impl Values {
    /// Collects the values of a node's flags.
    ///
    /// An empty text counts as not set, because templates leave unused settings empty. An empty
    /// boolean is still an error, because it may be a security setting that was meant to be on.
    pub(crate) fn new(mut given: BTreeMap<&'static str, String>) -> Values {
        // An empty cluster token is kept, because the member ids are derived from it.
        let may_be_empty = |flag: &Flag| flag.kind != Kind::Text || *flag == INITIAL_CLUSTER_TOKEN;
        given.retain(|name, value| !value.is_empty() || find(FLAGS, name).is_none_or(may_be_empty));
        given.retain(|name, value| *name != INITIAL_CLUSTER.name || value != ETCD_DEFAULT_CLUSTER);
        Values::verbatim(given)
    }

    /// Collects the values of a subcommand's flags. Unlike [`Values::new`], this keeps empty
    /// values. If a flag is repeated, its last value is used.
    pub(crate) fn verbatim(given: impl IntoIterator<Item = (&'static str, String)>) -> Values {
        Values { given: given.into_iter().collect(), variables: BTreeMap::new() }
    }

    /// Adds environment variables that are not flags. An empty one counts as not set.
    pub(crate) fn with_variables(self, variables: Vec<(String, String)>) -> Values {
        let cleaned = |(name, value): (String, String)| (name, clean(&value).to_owned());
        let variables = variables.into_iter().map(cleaned);
        let variables = variables.filter(|(_, value)| !value.is_empty()).collect();
        Values { variables, ..self }
    }

    /// The value of a variable that was added with [`Values::with_variables`].
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// Whether `variable`, a list of OpenTelemetry exporters, includes `otlp`.
    pub(crate) fn selects_otlp(&self, variable: &str) -> bool {
        let mut exporters = list(self.variable(variable).unwrap_or_default());
        exporters.any(|exporter| exporter.eq_ignore_ascii_case("otlp"))
    }

    /// Whether tracing is on.
    pub(crate) fn has_tracing(&self) -> Result<bool, FlagError> {
        let selected = self.selects_otlp("OTEL_TRACES_EXPORTER");
        self.given(ENABLE_DISTRIBUTED_TRACING).map_or(Ok(selected), Value::switch)
    }

    /// Warns about flags that are set but have no effect in Balsa. Their values are not validated.
    pub(crate) fn check(&self, warnings: &mut Vec<String>) -> Result<(), FlagError> {
        let for_traces = [DISTRIBUTED_TRACING_ADDRESS, DISTRIBUTED_TRACING_SAMPLING_RATE];
        for flag in FLAGS.iter().filter(|flag| !self.is_default(**flag)) {
            match flag.role {
                Role::Implemented(_) if for_traces.contains(flag) && !self.has_tracing()? => {
                    warnings.push(format!("{flag} needs --enable-distributed-tracing"));
                }
                Role::Implemented(_) | Role::Removed => {}
                Role::NoEffect => warnings.push(format!("{flag} has no effect")),
                Role::Ignored(what) => warnings.push(format!("{flag} has no effect: {what}")),
            }
        }

        let gates = self.feature_gates()?;
        for (feature, _) in FEATURES.iter().filter(|(_, has_effect)| !has_effect) {
            if gates.contains_key(feature) {
                warnings.push(format!("--feature-gates {feature} has no effect"));
            }
        }
        Ok(())
    }

    /// Whether `--feature-gates` switches an alpha feature on or off; `None` if it does neither.
    pub(crate) fn alpha_feature(&self, name: &str) -> Result<Option<bool>, FlagError> {
        let gates = self.feature_gates()?;
        Ok(gates.get(name).or(gates.get("AllAlpha")).copied())
    }

    /// The features that `--feature-gates` switches on or off: `NAME=true,NAME=false`.
    fn feature_gates(&self) -> Result<BTreeMap<&'static str, bool>, FlagError> {
        let text = self.text(FEATURE_GATES);
        let parse = |gate: &str| {
            let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
            let known = FEATURES.iter().find(|(feature, _)| *feature == name.trim());
            let (feature, _) = known.ok_or_else(|| format!("unrecognized feature gate: {name}"))?;
            let value = parse_bool(value.trim());
            Ok((*feature, value.map_err(|_| format!("{name} must be true or false"))?))
        };

        let gates = list(text).map(parse);
        let gates: Result<_, String> = gates.collect();
        gates.map_err(|why| self.get(FEATURE_GATES).invalid(why))
    }

    /// The flag's value, if it is set.
    pub(crate) fn given(&self, flag: Flag) -> Option<Value<'_>> {
        self.given.get(flag.name).map(|text| Value { name: flag.name, text })
    }

    /// The flag's value, or its default.
    pub(crate) fn get(&self, flag: Flag) -> Value<'_> {
        self.given(flag).unwrap_or(Value::default_of(flag))
    }

    /// Whether the flag is set.
    pub(crate) fn is_given(&self, flag: Flag) -> bool {
        self.given.contains_key(flag.name)
    }

    /// The flag's value or its default, as text.
    pub(crate) fn text(&self, flag: Flag) -> &str {
        self.get(flag).text
    }

    /// Sets these flags.
    pub(crate) fn set(&mut self, flags: impl IntoIterator<Item = (Flag, String)>) {
        self.given.extend(flags.into_iter().map(|(flag, text)| (flag.name, text)));
    }

    /// The flags that are set, for a bug report. A value is redacted unless it is a valid boolean,
    /// number or duration, or [`REPORTED_TEXTS`] or [`REPORTED_URLS`] allows it.
    pub(crate) fn reported(&self) -> BTreeMap<String, String> {
        let is_url = |item: &str| {
            let named = item.split_once('=').filter(|(name, _)| !name.contains(':'));
            Url::parse(named.map_or(item, |(_, url)| url).trim()).is_ok()
        };
        let report = |flag: &Flag| {
            let value = self.given(*flag)?;
            let is_shown = match flag.kind {
                Kind::Bool => value.switch().is_ok(),
                Kind::Number => parse_integer(value.text).is_some(),
                Kind::Time => value.time().is_ok(),
                Kind::Text if REPORTED_URLS.contains(flag) => value.text.split(',').all(is_url),
                Kind::Text => REPORTED_TEXTS.contains(flag),
            };
            let text = if is_shown { value.text } else { "(redacted)" };
            Some((flag.name.to_owned(), text.to_owned()))
        };
        FLAGS.iter().filter_map(report).collect()
    }

    fn is_default(&self, flag: Flag) -> bool {
        let value = self.text(flag);
        let default = flag.default;
        match flag.kind {
            Kind::Text => value == default,
            Kind::Bool => parse_bool(value).ok() == parse_bool(default).ok(),
            Kind::Number => parse_integer(value) == parse_integer(default),
            Kind::Time => parse_time(value) == parse_time(default),
        }
    }
}

/// The value of one flag. Its conversions fail with an error that names the flag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Value<'a> {
    name: &'static str,
    pub text: &'a str,
}

impl Value<'_> {
    pub(crate) fn default_of(flag: Flag) -> Self {
        Value { name: flag.name, text: flag.default }
    }

    /// Builds the error for an invalid flag. The message has the flag's name, its value and the
    /// reason `why`.
    pub(crate) fn invalid(self, why: impl fmt::Display) -> FlagError {
        FlagError::Invalid(format!("--{} {:?}: {why}", self.name, self.text))
    }

    pub(crate) fn switch(self) -> Result<bool, FlagError> {
        parse_bool(self.text).map_err(|_| self.invalid("it is neither true nor false"))
    }

    pub(crate) fn number<T: TryFrom<i128>>(self) -> Result<T, FlagError> {
        let number = parse_integer(self.text).and_then(|number| T::try_from(number).ok());
        number.ok_or_else(|| self.invalid("it is not a valid integer"))
    }

    /// Parses a number of bytes: an integer in Go's syntax, or a size with a unit.
    pub(crate) fn bytes<T: TryFrom<i128>>(self) -> Result<T, FlagError> {
        let bytes = parse_integer(self.text).map_or_else(|| size(self.text).map(i128::from), Ok);
        let bytes = bytes.map_err(|why| self.invalid(why))?;
        T::try_from(bytes).map_err(|_| self.invalid("it is out of range"))
    }

    pub(crate) fn number_up_to<T: TryFrom<i128> + Into<u64>>(self, max: T) -> Result<T, FlagError> {
        let max: u64 = max.into();
        if self.number::<u64>()? > max {
            return Err(self.invalid(format!("it must be at most {max}")));
        }
        self.number()
    }

    /// Clamps `given`, the parsed value, to the range. Adds a warning if it was outside the range.
    pub(crate) fn clamp(
        self,
        given: usize,
        range: RangeInclusive<usize>,
        warnings: &mut Vec<String>,
    ) -> usize {
        let used = given.clamp(*range.start(), *range.end());
        if used != given {
            warnings.push(format!("--{} {given} is out of range; using {used}", self.name));
        }
        used
    }

    pub(crate) fn time(self) -> Result<Duration, FlagError> {
        parse_time(self.text)
            .ok_or_else(|| self.invalid("it is not a duration such as 1h, 2m3.5s or 300ms"))
    }

    pub(crate) fn milliseconds(self) -> Result<Duration, FlagError> {
        self.number().map(Duration::from_millis)
    }

    /// Returns the element of `choices` that the value names, ignoring case.
    pub(crate) fn choose<T: Copy>(self, choices: &[(&str, T)]) -> Result<T, FlagError> {
        let found = choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(self.text));
        found.map(|(_, value)| *value).ok_or_else(|| {
            let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
            self.invalid(format!("it must be one of {}", words.join(", ")))
        })
    }

    /// The value as a path; `None` if it is empty.
    pub(crate) fn path(self) -> Option<PathBuf> {
        (!self.text.is_empty()).then(|| self.text.into())
    }

    /// The items of a list. A list without items is an error, since it could lift a restriction.
    pub(crate) fn items(self) -> Result<Vec<String>, FlagError> {
        let items: Vec<String> = list(self.text).map(str::to_owned).collect();
        if items.is_empty() && !self.text.is_empty() {
            return Err(self.invalid("the list has no items"));
        }
        Ok(items)
    }

    /// Comma-separated URLs.
    pub(crate) fn urls(self) -> Result<Vec<Url>, FlagError> {
        Url::parse_all(self.text).map_err(|why| self.invalid(why))
    }

    /// Comma-separated URLs, each in its canonical spelling.
    pub(crate) fn url_texts(self) -> Result<Vec<String>, FlagError> {
        Ok(self.urls()?.iter().map(Url::to_string).collect())
    }
}

/// Parses an integer into an `i128`, which fits the values of both signed and unsigned flags.
/// Returns `None` if the text is invalid.
fn parse_integer(text: &str) -> Option<i128> {
    let signed = parse_flag_int(text).map(i128::from);
    signed.or_else(|_| parse_flag_uint(text).map(i128::from)).ok()
}

/// Parses a duration such as `300ms` or `1h2m3.5s`. Returns `None` if it is invalid. A negative
/// duration becomes zero, because etcd treats the two alike.
pub(crate) fn parse_time(text: &str) -> Option<Duration> {
    let nanoseconds = parse_signed_duration(text).ok()?;
    Some(Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(0)))
}

/// A URL at which a node listens or is reached: `http://host:port` or `unix://path`, and with TLS
/// `https://host:port` or `unixs://path`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Url {
    pub is_tls: bool,
    address: Address,
}

impl Url {
    /// Parses a URL. The error says what is wrong.
    pub(crate) fn parse(text: &str) -> Result<Url, String> {
        let parts = EndpointParts::split_url(text)?;
        Ok(Url { is_tls: parts.uses_tls == Some(true), address: parts.address(None)? })
    }

    /// Parses comma-separated URLs. Returns them sorted and deduplicated.
    pub(crate) fn parse_all(text: &str) -> Result<Vec<Url>, String> {
        let mut urls = Vec::new();
        for part in list(text) {
            urls.push(Url::parse(part).map_err(|why| format!("{part}: {why}"))?);
        }
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    /// The host name or the IP address, as in a certificate.
    pub(crate) fn host(&self) -> &str {
        self.address.host()
    }

    /// The port, unless this is a Unix socket.
    pub(crate) fn port(&self) -> Option<u16> {
        match self.address {
            Address::Tcp { port, .. } => Some(port),
            Address::Unix(_) => None,
        }
    }

    /// The host, if it is an IP address.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        let ip = self.host().parse().ok().filter(|_| matches!(self.address, Address::Tcp { .. }));
        ip.as_ref().map(IpAddr::to_canonical)
    }

    /// See [`ListenAddress::resolve`].
    pub(crate) fn bind_address(&self) -> Result<ListenAddress, String> {
        ListenAddress::resolve(&self.address)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secure = if self.is_tls { "s" } else { "" };
        match &self.address {
            Address::Tcp { host, port } => write!(f, "http{secure}://{host}:{port}"),
            Address::Unix(path) => write!(f, "unix{secure}://{path}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_of_go_are_parsed() {
        for (text, ms) in [("0", 0), ("0s", 0), ("300ms", 300), ("1.5s", 1500), ("1h2m", 3_720_000)]
        {
            assert_eq!(parse_time(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for (text, micros) in [("-1s", 0), ("+2us", 2), ("3\u{3bc}s", 3), ("-0", 0)] {
            assert_eq!(parse_time(text), Some(Duration::from_micros(micros)), "{text}");
        }
        for text in ["", "1", "s", "1x", "-", "--1s", "1..5s", "99999999999999999999h"] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }

    #[test]
    fn integers_of_go_are_parsed() {
        for text in ["16", "+16", "1_6", "0x10", "0X10", "0o20", "020", "0b10000"] {
            assert_eq!(parse_integer(text), Some(16), "{text}");
        }
        assert_eq!((parse_integer("0"), parse_integer("-1")), (Some(0), Some(-1)));
        for text in ["", "0x", "09", "1.0", "2G", "--1", "é", "aé"] {
            assert_eq!(parse_integer(text), None, "{text}");
        }
    }

    #[test]
    fn urls_are_sorted_without_duplicates() {
        let urls = Url::parse_all("HTTP://b:2, http://a:1/,http://b:2").expect("parse valid input");
        let texts: Vec<String> = urls.iter().map(Url::to_string).collect();
        assert_eq!(texts, ["http://a:1", "http://b:2"]);
        assert_eq!(Url::parse_all(""), Ok(Vec::new()));
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for (text, why) in [
            ("localhost:2379", "scheme"),
            ("unix://", "path"),
            ("ftp://a:1", "scheme"),
            ("http://a", "host:port"),
            ("http://a:b", "port"),
            ("http://a:70000", "port"),
            ("http://a:1/b", "path"),
            ("http://:1", "host"),
            ("http://::1:1", "brackets"),
        ] {
            let rejected = Url::parse(text).expect_err(text);
            assert!(rejected.contains(why), "{text}: {rejected}");
        }
    }

    #[test]
    fn only_ip_addresses_and_localhost_can_be_listened_at() {
        let bind = |text| Url::parse(text).expect("parse valid input").bind_address();
        let tcp = |text: &str| Ok(ListenAddress::Tcp(text.parse().expect("an address")));
        assert_eq!(bind("http://0.0.0.0:1"), tcp("[::]:1"));
        assert_eq!(bind("http://[::1]:0"), tcp("[::1]:0"));
        assert_eq!(bind("http://localhost:1"), tcp("127.0.0.1:1"));
        for (url, path) in [
            ("unix:///run/a", "/run/a"),
            ("unix:/run/a", "/run/a"),
            ("unix://localhost:1", "localhost:1"),
        ] {
            assert_eq!(bind(url), Ok(ListenAddress::Unix(path.into())));
        }
        assert!(bind("http://example.com:1").is_err_and(|why| why.contains("expected IP")));
    }
}

//! The export of traces and metrics, from the flags and OpenTelemetry's standard variables.
//!
//! A flag overrides the variable for traces or for metrics, such as
//! `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT`. That variable in turn overrides the common one,
//! `OTEL_EXPORTER_OTLP_ENDPOINT`.
//!
//! An invalid variable never keeps a node from starting. The node logs a warning, and either
//! ignores the variable or turns the export off.

use std::path::PathBuf;
use std::time::Duration;

use balsa_node::api::{Collector, CollectorAddress, ExportHeaders};
use balsa_raft_net::tls::{CertFiles, TlsConfig};

use super::args::FlagError;
use super::table::*;
use super::values::Values;

/// The default address of a collector, in both OpenTelemetry and etcd.
const DEFAULT_ADDRESS: &str = DISTRIBUTED_TRACING_ADDRESS.default;
/// The shortest interval between two pushes of the metrics.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the trace collector, and how many calls per million are sampled. If the rate is `None`,
/// `OTEL_TRACES_SAMPLER` decides.
pub(crate) fn traces(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<Option<(Collector, Option<u32>)>, FlagError> {
    let signal = Signal { values, name: "TRACES", address_flag: DISTRIBUTED_TRACING_ADDRESS };
    if !values.has_tracing()? || signal.is_disabled(warnings) {
        return Ok(None);
    }

    let rate = DISTRIBUTED_TRACING_SAMPLING_RATE;
    let per_million = values.get(rate).number_up_to(1_000_000)?;
    let has_sampler = !values.is_given(rate) && values.variable("OTEL_TRACES_SAMPLER").is_some();
    let per_million = (!has_sampler).then_some(per_million);

    // As in etcd, an invalid address does not keep the node from starting.
    let collector = signal.collector(warnings).unwrap_or_else(|error| {
        warnings.push(format!("{error}; tracing is off"));
        None
    });
    Ok(collector.map(|collector| (collector, per_million)))
}

/// The metrics collector, and the push interval.
pub(crate) fn pushed_metrics(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<Option<(Collector, Duration)>, FlagError> {
    let signal = Signal { values, name: "METRICS", address_flag: OTLP_METRICS_ADDRESS };
    let is_on =
        values.is_given(signal.address_flag) || values.selects_otlp("OTEL_METRICS_EXPORTER");
    if !is_on || signal.is_disabled(warnings) {
        return Ok(None);
    }

    let flag = OTLP_METRICS_INTERVAL;
    let mut interval = values.get(flag).time()?;
    if interval < MIN_INTERVAL {
        return Err(values.get(flag).invalid("it must be at least 1s"));
    }

    let variable = "OTEL_METRIC_EXPORT_INTERVAL";
    if !values.is_given(flag)
        && let Some(text) = values.variable(variable)
    {
        interval = milliseconds(variable, text, warnings).unwrap_or(interval).max(MIN_INTERVAL);
    }

    signal.expect("TEMPORALITY_PREFERENCE", "cumulative", warnings);
    Ok(signal.collector(warnings)?.map(|collector| (collector, interval)))
}

/// Reads the settings of one OpenTelemetry signal: traces or metrics.
struct Signal<'a> {
    values: &'a Values,
    /// `TRACES` or `METRICS`, as in the names of the variables.
    name: &'static str,
    address_flag: Flag,
}

impl Signal<'_> {
    fn is_disabled(&self, warnings: &mut Vec<String>) -> bool {
        let is_disabled = self.values.variable("OTEL_SDK_DISABLED").is_some_and(is_true);
        if is_disabled {
            self.warn_off("OTEL_SDK_DISABLED is true", warnings);
        }
        is_disabled
    }

    /// Reads the collector's settings.
    ///
    /// Returns `None`, which turns the export off, if a variable is invalid and falling back to its
    /// default could expose the data or send it to the wrong place.
    fn collector(&self, warnings: &mut Vec<String>) -> Result<Option<Collector>, FlagError> {
        let flag = self.address_flag;
        let endpoint = self.variable("ENDPOINT").filter(|_| !self.values.is_given(flag));
        let address: CollectorAddress = match &endpoint {
            Some((variable, text)) => match text.parse() {
                Ok(address) => address,
                Err(why) => {
                    self.warn_off(&format!("{variable} is invalid: {why}"), warnings);
                    return Ok(None);
                }
            },
            None => {
                let text = self.flag(flag).unwrap_or(DEFAULT_ADDRESS);
                text.parse().map_err(|why: &str| self.values.get(flag).invalid(why))?
            }
        };

        let Some(files) = self.tls_files() else {
            let why = "a client certificate and its key must be set together";
            self.warn_off(why, warnings);
            return Ok(None);
        };

        // An address without a scheme uses TLS if it comes from an OpenTelemetry variable, and
        // plaintext if it comes from etcd's flag.
        let has_files = files != TlsConfig::default();
        let is_secure = self.variable("INSECURE").map(|(_, text)| !is_true(text));
        let uses_tls = address.uses_tls().or(is_secure).unwrap_or(endpoint.is_some() || has_files);
        if has_files && !uses_tls {
            let name = self.name.to_lowercase();
            warnings.push(format!("the certificates for {name} have no effect: TLS is off"));
        }

        self.expect("PROTOCOL", "grpc", warnings);
        self.expect("COMPRESSION", "none", warnings);
        let timeout = self.variable("TIMEOUT");
        let timeout = timeout.and_then(|(variable, text)| milliseconds(&variable, text, warnings));

        let service = self.flag(DISTRIBUTED_TRACING_SERVICE_NAME);
        Ok(Some(Collector {
            address,
            tls: uses_tls.then_some(files),
            headers: self.headers(warnings),
            timeout: timeout.unwrap_or(Collector::DEFAULT_TIMEOUT),
            service: service.or(self.values.variable("OTEL_SERVICE_NAME")).map(str::to_owned),
            instance: self.flag(DISTRIBUTED_TRACING_INSTANCE_ID).map(str::to_owned),
            member: self.values.text(NAME).to_owned(),
        }))
    }

    /// Reads the TLS files. Returns `None` if the client certificate is set without its key, or the
    /// other way round.
    fn tls_files(&self) -> Option<TlsConfig> {
        let path = |setting| self.variable(setting).map(|(_, text)| PathBuf::from(text));
        let cert = match (path("CLIENT_CERTIFICATE"), path("CLIENT_KEY")) {
            (Some(cert_file), Some(key_file)) => Some(CertFiles { cert_file, key_file }),
            (None, None) => None,
            _ => return None,
        };
        Some(TlsConfig { cert, trusted_ca_file: path("CERTIFICATE"), ..TlsConfig::default() })
    }

    fn headers(&self, warnings: &mut Vec<String>) -> ExportHeaders {
        let Some((variable, text)) = self.variable("HEADERS") else {
            return ExportHeaders::default();
        };
        text.parse().unwrap_or_else(|why| {
            // Do not log the value, which may be a secret.
            warnings.push(format!("{variable} is invalid: {why}"));
            ExportHeaders::default()
        })
    }

    /// Warns if the variable for `setting` is set to anything but `supported`, the only value that
    /// Balsa implements.
    fn expect(&self, setting: &str, supported: &str, warnings: &mut Vec<String>) {
        if let Some((variable, text)) = self.variable(setting)
            && !text.eq_ignore_ascii_case(supported)
        {
            warnings.push(format!("{variable}={text} is not supported; using {supported}"));
        }
    }

    fn warn_off(&self, why: &str, warnings: &mut Vec<String>) {
        warnings.push(format!("{why}; the export of {} is off", self.name.to_lowercase()));
    }

    /// The value of a flag, if it is set.
    fn flag(&self, flag: Flag) -> Option<&str> {
        self.values.given(flag).map(|value| value.text)
    }

    /// The name and the value of the environment variable for `setting`. The variable for this
    /// signal takes precedence over the one that all signals share.
    fn variable(&self, setting: &str) -> Option<(String, &str)> {
        let own = format!("OTEL_EXPORTER_OTLP_{}_{setting}", self.name);
        let common = format!("OTEL_EXPORTER_OTLP_{setting}");
        [own, common]
            .into_iter()
            .find_map(|name| self.values.variable(&name).map(|text| (name, text)))
    }
}

fn is_true(text: &str) -> bool {
    text.eq_ignore_ascii_case("true")
}

fn milliseconds(variable: &str, text: &str, warnings: &mut Vec<String>) -> Option<Duration> {
    let number = text.parse::<u32>().ok().filter(|number| *number > 0);
    if number.is_none() {
        warnings.push(format!("{variable}={text} is ignored: it is not a positive number of ms"));
    }
    number.map(|number| Duration::from_millis(number.into()))
}

#[cfg(test)]
mod tests {
    use super::super::{Invocation, Settings, read};
    use super::*;

    const BOTH: &str = "OTEL_TRACES_EXPORTER=otlp OTEL_METRICS_EXPORTER=otlp";

    /// Reads flags and variables, which are mixed in one line. `…` stands for their usual prefix.
    fn read_line(line: &str) -> (Settings, Vec<String>) {
        let line = line.replace('…', "OTEL_EXPORTER_OTLP_");
        let (flags, variables): (Vec<_>, Vec<_>) =
            line.split_whitespace().partition(|word| word.starts_with('-'));
        let variables = variables.into_iter().map(|variable| {
            let (name, value) = variable.split_once('=').expect("a variable has a value");
            (name.to_owned(), value.to_owned())
        });

        match read(flags.into_iter().map(str::to_owned), variables).expect("the flags are valid") {
            Invocation::Serve(config, warnings) => (*config, warnings),
            other => panic!("it should serve: {other:?}"),
        }
    }

    /// The collectors of traces and of metrics.
    fn collectors(line: &str) -> [Collector; 2] {
        let (config, _) = read_line(&format!("{BOTH} {line}"));
        [config.log.traces.expect(line).0, config.api.pushed_metrics.expect(line).0]
    }

    #[test]
    fn an_endpoint_alone_turns_nothing_on() {
        for (line, expected) in [
            ("…ENDPOINT=http://a:1", [false, false]),
            ("OTEL_TRACES_EXPORTER=console,otlp OTEL_METRICS_EXPORTER=none", [true, false]),
            (&format!("{BOTH} --enable-distributed-tracing=false"), [false, true]),
            ("--otlp-metrics-address=a:1 OTEL_METRICS_EXPORTER=none", [false, true]),
            (&format!("{BOTH} --otlp-metrics-address=a:1 OTEL_SDK_DISABLED=true"), [false, false]),
            (&format!("{BOTH} …TRACES_ENDPOINT=a/b"), [false, true]),
            (&format!("{BOTH} …METRICS_CLIENT_KEY=key"), [true, false]),
        ] {
            let (config, _) = read_line(line);
            let found = [config.log.traces.is_some(), config.api.pushed_metrics.is_some()];
            assert_eq!(found, expected, "{line}");
        }
    }

    #[test]
    fn a_flag_overrides_the_variable_of_a_signal_which_overrides_the_common_one() {
        for (line, expected) in [
            ("", ["localhost:4317", "localhost:4317"]),
            ("--distributed-tracing-address=a:1", ["a:1", "localhost:4317"]),
            ("…ENDPOINT=a:1 …TRACES_ENDPOINT=b:1 …METRICS_ENDPOINT=", ["b:1", "a:1"]),
            ("…ENDPOINT=a:1 …METRICS_ENDPOINT=b:1 --otlp-metrics-address=c:1", ["a:1", "c:1"]),
        ] {
            let expected = expected.map(|address| address.parse().expect(address));
            assert_eq!(collectors(line).map(|collector| collector.address), expected, "{line}");
        }

        let variables = "OTEL_METRIC_EXPORT_INTERVAL=2000 OTEL_TRACES_SAMPLER=always_on \
                         OTEL_SERVICE_NAME=variable";
        let flags = "--otlp-metrics-interval=3s --distributed-tracing-sampling-rate=7 \
                     --distributed-tracing-service-name=flag";
        for (line, seconds, rate, service) in [
            (BOTH.to_owned(), 60, Some(0), None),
            (format!("{BOTH} {variables}"), 2, None, Some("variable")),
            (format!("{BOTH} {variables} {flags}"), 3, Some(7), Some("flag")),
        ] {
            let (config, _) = read_line(&line);
            let (collector, interval) = config.api.pushed_metrics.expect("metrics are pushed");
            assert_eq!((interval.as_secs(), collector.service.as_deref()), (seconds, service));
            assert_eq!(config.log.traces.expect("tracing is on").1, rate);
        }
    }

    #[test]
    fn the_scheme_decides_about_tls_and_then_the_variables() {
        for (line, expected) in [
            ("", [false, false]),
            ("…ENDPOINT=https://a …INSECURE=true", [true, true]),
            ("…ENDPOINT=http://a …CERTIFICATE=ca", [false, false]),
            ("…ENDPOINT=a:1 …TRACES_INSECURE=true", [false, true]),
            ("--distributed-tracing-address=a:1 --otlp-metrics-address=https://a", [false, true]),
            ("--distributed-tracing-address=a:1 …TRACES_CERTIFICATE=ca", [true, false]),
            ("--otlp-metrics-address=a:1 …METRICS_INSECURE=false", [false, true]),
        ] {
            assert_eq!(
                collectors(line).map(|collector| collector.tls.is_some()),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn a_variable_that_cannot_be_honoured_causes_a_warning() {
        for (variables, expected) in [
            ("…PROTOCOL=http/protobuf", "using grpc"),
            ("…COMPRESSION=gzip", "using none"),
            ("…METRICS_TEMPORALITY_PREFERENCE=delta", "using cumulative"),
            ("…TIMEOUT=5s", "is ignored"),
            ("…HEADERS=secret", "NAME=VALUE"),
            ("…ENDPOINT=http://a …CERTIFICATE=ca", "TLS is off"),
            ("…ENDPOINT=http://a/v1/metrics", "the export of metrics is off"),
        ] {
            let (_, warnings) = read_line(&format!("OTEL_METRICS_EXPORTER=otlp {variables}"));
            let [warning] = &warnings[..] else { panic!("{variables}: {warnings:?}") };
            assert!(warning.contains(expected) && !warning.contains("secret"), "{warning}");
        }
    }
}

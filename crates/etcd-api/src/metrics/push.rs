//! Pushes the metrics to a collector.
//!
//! They are converted from the text of `/metrics`, so both have the same names, labels and values.
//! A counter becomes a cumulative sum; gauges and histograms keep their type.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use balsa_kv_service::server::Backend;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::metrics::v1::metrics_service_client::MetricsServiceClient;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint,
    ResourceMetrics, ScopeMetrics, Sum, number_data_point,
};
use opentelemetry_proto::tonic::resource::v1::Resource;
use tokio::time::{MissedTickBehavior, timeout};
use tonic::Status;

use super::Metrics;
use crate::otlp::{Collector, EXPORT_TIMEOUT, FailureLog};

/// Pushes all metrics every `interval`. Never returns.
pub async fn push_metrics(
    collector: Collector,
    interval: Duration,
    metrics: Arc<Metrics>,
    client: Backend,
) {
    let mut service = MetricsServiceClient::new(collector.connect());
    let failures = FailureLog::new("metrics", &collector);

    let resource = collector.resource();
    let attributes = resource.iter().map(|(key, value)| attribute(key.as_str(), &value.as_str()));
    let resource = Resource { attributes: attributes.collect(), ..Default::default() };
    let scope = InstrumentationScope { name: "balsa".to_owned(), ..Default::default() };

    let start = nanos(SystemTime::now() - metrics.age());
    let mut timer = tokio::time::interval(interval.max(Duration::from_millis(1)));
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        timer.tick().await;
        let metrics = convert(&metrics.render(&client), start, nanos(SystemTime::now()));

        let metrics = ScopeMetrics { scope: Some(scope.clone()), metrics, ..Default::default() };
        let resource = Some(resource.clone());
        let scope_metrics = vec![metrics];
        let resource_metrics =
            vec![ResourceMetrics { resource, scope_metrics, ..Default::default() }];

        let export = service.export(ExportMetricsServiceRequest { resource_metrics });
        let late = |_| Err(Status::deadline_exceeded("timed out"));
        let error = match timeout(EXPORT_TIMEOUT, export).await.unwrap_or_else(late) {
            Ok(response) => (response.into_inner().partial_success)
                .filter(|partial| partial.rejected_data_points > 0)
                .map(|partial| partial.error_message),
            Err(status) => {
                let causes = std::iter::successors(status.source(), |cause| (*cause).source());
                Some(causes.last().map_or(status.message().to_owned(), ToString::to_string))
            }
        };

        failures.record(error);
    }
}

/// Converts the output of [`Metrics::render`]. Counting began at `start` and was read at `now`,
/// both in nanoseconds since the Unix epoch.
fn convert(text: &str, start: u64, now: u64) -> Vec<Metric> {
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    let mut metrics = Vec::<Metric>::new();
    let mut helps = BTreeMap::new();

    for line in text.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|it| it.split_once(' ')) {
            helps.insert(name, help);
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|it| it.split_once(' '))
        {
            let data = match kind {
                "counter" => {
                    Data::Sum(Sum { aggregation_temporality, is_monotonic: true, ..Sum::default() })
                }
                "histogram" => {
                    Data::Histogram(Histogram { aggregation_temporality, ..Histogram::default() })
                }
                _ => Data::Gauge(Gauge::default()),
            };

            let description = helps.remove(name).unwrap_or("").to_owned();
            let name = name.to_owned();
            metrics.push(Metric { name, description, data: Some(data), ..Metric::default() });
        } else if let Some(sample) = Sample::parse(line)
            && let Some(Metric { data: Some(data), .. }) = metrics.last_mut()
        {
            sample.add_to(data, start, now);
        }
    }
    metrics
}

/// A line with a value: `name{label="text",…} 1.5`.
struct Sample<'a> {
    name: &'a str,
    /// The labels except `le`.
    attributes: Vec<KeyValue>,
    /// The label `le`: the upper bound of a bucket.
    bound: Option<f64>,
    value: f64,
}

impl Sample<'_> {
    fn parse(line: &str) -> Option<Sample<'_>> {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));

        let mut attributes = Vec::new();
        let mut bound = None;

        // None of our label values contains a quote.
        for label in labels.trim_end_matches("\"}").split("\",") {
            match label.split_once("=\"") {
                Some(("le", value)) => bound = Some(value.parse().ok()?),
                Some((key, value)) => attributes.push(attribute(key, value)),
                None => {}
            }
        }
        Some(Sample { name, attributes, bound, value: value.parse().ok()? })
    }

    /// The samples of a histogram come in this order: its buckets, its sum, its count.
    fn add_to(self, data: &mut Data, start_time_unix_nano: u64, time_unix_nano: u64) {
        let Sample { name, attributes, bound, value } = self;

        match data {
            Data::Gauge(Gauge { data_points }) | Data::Sum(Sum { data_points, .. }) => {
                data_points.push(NumberDataPoint {
                    attributes,
                    start_time_unix_nano,
                    time_unix_nano,
                    value: Some(number_data_point::Value::AsDouble(value)),
                    ..NumberDataPoint::default()
                });
            }
            Data::Histogram(Histogram { data_points, .. }) => {
                if data_points.last().is_none_or(|point| point.attributes != attributes) {
                    data_points.push(HistogramDataPoint {
                        attributes,
                        start_time_unix_nano,
                        time_unix_nano,
                        ..HistogramDataPoint::default()
                    });
                }

                let point = data_points.last_mut().expect("a data point was just pushed");
                if let Some(bound) = bound {
                    // Prometheus buckets are cumulative, OTLP buckets are not.
                    point.bucket_counts.push((value as u64).saturating_sub(point.count));
                    point.count = value as u64;
                    point.explicit_bounds.extend(bound.is_finite().then_some(bound));
                } else if name.ends_with("_sum") {
                    point.sum = Some(value);
                }
            }
            Data::ExponentialHistogram(_) | Data::Summary(_) => {}
        }
    }
}

fn attribute(key: &str, value: &str) -> KeyValue {
    let value = AnyValue { value: Some(any_value::Value::StringValue(value.to_owned())) };
    KeyValue { key: key.to_owned(), value: Some(value), ..KeyValue::default() }
}

fn nanos(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Registry;

    #[test]
    fn each_kind_of_metric_is_converted() {
        let registry = Registry::new();
        let labels = |second: &str| [("a", "x y".to_owned()), ("b", second.to_owned())];
        registry.counter("calls_total", "Calls.", &labels("")).increment(7);
        registry.gauge("free_bytes", "Free space.", &[]).set(-1.5);
        let took = registry.seconds("took_seconds", "Durations.", &labels("1"));
        [0.0005, 0.003, 0.004, 100.0].into_iter().for_each(|seconds| took.record(seconds));
        registry.seconds("took_seconds", "Durations.", &labels("2")).record(0.5);

        let mut metrics = convert(&registry.render(), 10, 20);
        metrics.sort_by(|one, other| one.name.cmp(&other.name));
        assert_eq!((&*metrics[1].name, &*metrics[1].description), ("free_bytes", "Free space."));
        let data: Vec<Data> = metrics.into_iter().filter_map(|metric| metric.data).collect();
        let [Data::Sum(calls), Data::Gauge(free), Data::Histogram(took)] = &data[..] else {
            panic!("other kinds: {data:?}");
        };
        let number = |value| Some(number_data_point::Value::AsDouble(value));
        let [point] = &calls.data_points[..] else { panic!("one series: {calls:?}") };
        assert_eq!(point.attributes, [attribute("a", "x y"), attribute("b", "")]);
        assert_eq!((point.start_time_unix_nano, point.time_unix_nano), (10, 20));
        assert_eq!((point.value, calls.is_monotonic), (number(7.0), true));
        assert_eq!(free.data_points[0].value, number(-1.5));

        assert_eq!(took.data_points.len(), 2);
        let first =
            took.data_points.iter().find(|point| point.attributes[1] == attribute("b", "1"));
        let first = first.expect("each series is a point");
        assert_eq!(first.explicit_bounds[..3], [0.001, 0.002, 0.004]);
        assert_eq!(first.explicit_bounds.len(), 14);
        assert_eq!(first.bucket_counts, [1, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!((first.count, first.sum.map(f64::round)), (4, Some(100.0)));
    }
}

//! Pushes the metrics to a collector.
//!
//! The pushed metrics come from the same registries as `/metrics`, so they have the same names,
//! labels and values. A counter becomes a cumulative sum; gauges and histograms keep their type.
//!
//! `opentelemetry-otlp` cannot send them. It exports only what the SDK's own instruments have
//! recorded, and those accept no histogram whose buckets are already counted.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use balsa_kv_service::server::Backend;
use balsa_proto::Channel;
use balsa_raft_runtime::telemetry::{Family, Kind, Series};
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::metrics::v1::metrics_service_client::MetricsServiceClient;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint,
    ResourceMetrics, ScopeMetrics, Sum, number_data_point,
};
use opentelemetry_proto::tonic::resource::v1::Resource;
use tokio::time::MissedTickBehavior;
use tonic::{Code, Request, Status};

use super::Metrics;
use crate::otlp::{Collector, Exporter, root_cause};

/// The pause before each retry of a failed push.
const RETRY_DELAYS_MS: [u64; 3] = [100, 200, 400];

/// Pushes all metrics every `interval`. Never returns.
pub async fn push_metrics(
    collector: Collector,
    interval: Duration,
    metrics: Arc<Metrics>,
    backend: Backend,
) {
    let exporter = Exporter::new("metrics", &collector);

    let resource = collector.resource();
    let attributes = resource.iter().map(|(key, value)| attribute(key.as_str(), &value.as_str()));
    let resource = Resource { attributes: attributes.collect(), ..Default::default() };
    let scope = InstrumentationScope { name: "balsa".to_owned(), ..Default::default() };

    let start = nanos(SystemTime::now() - metrics.age());
    let mut timer = tokio::time::interval(interval.max(Duration::from_millis(1)));
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        timer.tick().await;
        let Some(families) = gather(Arc::clone(&metrics), backend.clone()).await else { continue };
        let period = Period { start, end: nanos(SystemTime::now()) };
        let metrics = families.iter().map(|family| convert(family, period)).collect();

        let metrics = ScopeMetrics { scope: Some(scope.clone()), metrics, ..Default::default() };
        let resource = Some(resource.clone());
        let scope_metrics = vec![metrics];
        let resource_metrics =
            vec![ResourceMetrics { resource, scope_metrics, ..Default::default() }];

        let message = ExportMetricsServiceRequest { resource_metrics };
        exporter.export(|channel| send_with_retries(channel, &collector, message)).await;
    }
}

/// Sends a message, and retries after the errors that the OTLP specification calls retryable.
async fn send_with_retries(
    channel: Channel,
    collector: &Collector,
    message: ExportMetricsServiceRequest,
) -> Result<(), String> {
    use Code::{Aborted, Cancelled, DataLoss, DeadlineExceeded, OutOfRange, Unavailable, Unknown};
    // tonic reports a broken connection as `Unknown`.
    let retryable =
        [Aborted, Cancelled, DataLoss, DeadlineExceeded, OutOfRange, Unavailable, Unknown];

    let mut delays = RETRY_DELAYS_MS.into_iter().map(Duration::from_millis);
    loop {
        let mut request = Request::new(message.clone());
        *request.metadata_mut() = collector.metadata();
        let Err(status) = send(channel.clone(), request).await else { return Ok(()) };

        let Some(delay) = delays.next().filter(|_| retryable.contains(&status.code())) else {
            return Err(root_cause(&status).unwrap_or_else(|| status.message().to_owned()));
        };
        tokio::time::sleep(delay).await;
    }
}

async fn send(
    channel: Channel,
    request: Request<ExportMetricsServiceRequest>,
) -> Result<(), Status> {
    let response = MetricsServiceClient::new(channel).export(request).await?.into_inner();
    match response.partial_success {
        Some(partial) if partial.rejected_data_points > 0 => {
            Err(Status::invalid_argument(partial.error_message))
        }
        _ => Ok(()),
    }
}

/// Gathers the metrics on a blocking thread, because gathering may wait for the disk.
async fn gather(metrics: Arc<Metrics>, backend: Backend) -> Option<Vec<Family>> {
    tokio::task::spawn_blocking(move || metrics.gather(&backend)).await.ok()
}

/// When counting began, and when the values were read, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy)]
struct Period {
    start: u64,
    end: u64,
}

/// Converts a metric and all its time series to the OTLP format.
fn convert(family: &Family, period: Period) -> Metric {
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    let series = family.series.iter();

    let data = match family.kind {
        Kind::Counter => Data::Sum(Sum {
            data_points: series.map(|series| number_point(series, period)).collect(),
            aggregation_temporality,
            is_monotonic: true,
        }),
        Kind::Gauge => Data::Gauge(Gauge {
            data_points: series.map(|series| number_point(series, period)).collect(),
        }),
        Kind::Histogram => Data::Histogram(Histogram {
            data_points: series.map(|series| histogram_point(series, period)).collect(),
            aggregation_temporality,
        }),
    };

    Metric {
        name: family.name.clone(),
        description: family.help.to_owned(),
        data: Some(data),
        ..Metric::default()
    }
}

fn number_point(series: &Series, period: Period) -> NumberDataPoint {
    NumberDataPoint {
        attributes: attributes(series),
        start_time_unix_nano: period.start,
        time_unix_nano: period.end,
        value: Some(number_data_point::Value::AsDouble(series.value)),
        ..NumberDataPoint::default()
    }
}

fn histogram_point(series: &Series, period: Period) -> HistogramDataPoint {
    let (mut explicit_bounds, bucket_counts): (Vec<f64>, Vec<u64>) =
        series.buckets.iter().copied().unzip();
    // OTLP omits the infinite bound.
    explicit_bounds.pop();

    HistogramDataPoint {
        attributes: attributes(series),
        start_time_unix_nano: period.start,
        time_unix_nano: period.end,
        count: bucket_counts.iter().sum(),
        sum: Some(series.value),
        bucket_counts,
        explicit_bounds,
        ..HistogramDataPoint::default()
    }
}

fn attributes(series: &Series) -> Vec<KeyValue> {
    series.labels.iter().map(|(name, value)| attribute(name, value)).collect()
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
    use balsa_raft_runtime::telemetry::Registry;

    use super::*;

    #[test]
    fn each_kind_of_metric_is_converted() {
        let registry = Registry::default();
        let labels = |second: &str| [("a", "x\",y=\"z".to_owned()), ("b", second.to_owned())];
        registry.counter("calls_total", "Calls.", &labels("")).increment(7);
        registry.gauge("free_bytes", "Free space.", &[]).set(-1.5);
        let took = registry.seconds("took_seconds", "Durations.", &labels("1"));
        [0.0005, 0.003, 0.004, 100.0].into_iter().for_each(|seconds| took.record(seconds));
        registry.seconds("took_seconds", "Durations.", &labels("2")).record(0.5);

        let period = Period { start: 10, end: 20 };
        let metrics: Vec<Metric> =
            registry.gather().iter().map(|family| convert(family, period)).collect();
        assert_eq!((&*metrics[1].name, &*metrics[1].description), ("free_bytes", "Free space."));
        let data: Vec<Data> = metrics.into_iter().filter_map(|metric| metric.data).collect();
        let [Data::Sum(calls), Data::Gauge(free), Data::Histogram(took)] = &data[..] else {
            panic!("other kinds: {data:?}");
        };
        let number = |value| Some(number_data_point::Value::AsDouble(value));
        let [point] = &calls.data_points[..] else { panic!("one series: {calls:?}") };
        assert_eq!(point.attributes, [attribute("a", "x\",y=\"z"), attribute("b", "")]);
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

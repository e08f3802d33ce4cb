//! Metrics and trace spans for gRPC calls.
//!
//! A call is counted when it starts, and again by status code when it ends. If the client
//! disconnects, the code is `Canceled`. If the call is traced, its span lasts from the start of the
//! call to its end.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use balsa_raft_runtime::telemetry::Registry;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body::{Body, Frame, SizeHint};
use metrics::{Counter, Histogram};
use prost::Message as _;
use prost_types::{FileDescriptorSet, MethodDescriptorProto};
use tonic::Code;
use tower_service::Service;

use super::spans::CallSpan;
use super::{LatencyHistogram, Metrics};

static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// A gRPC service whose calls are counted.
#[derive(Clone)]
pub(crate) struct CallCounter<S> {
    inner: S,
    metrics: Arc<Metrics>,
}

impl<S> CallCounter<S> {
    pub(crate) fn new(inner: S, metrics: Arc<Metrics>) -> CallCounter<S> {
        CallCounter { inner, metrics }
    }
}

impl<S, R, B> Service<Request<R>> for CallCounter<S>
where
    S: Service<Request<R>, Response = Response<B>, Error = Infallible>,
    S::Future: Unpin,
    B: Body<Data = Bytes> + Unpin,
{
    type Response = Response<CountedBody<B>>;
    type Error = Infallible;
    type Future = CountedFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<R>) -> Self::Future {
        self.metrics.count_call(request, |request| self.inner.call(request))
    }
}

impl Metrics {
    /// Starts a call by running `serve`, and records the call in the metrics.
    pub(crate) fn count_call<R, F>(
        &self,
        request: Request<R>,
        serve: impl FnOnce(Request<R>) -> F,
    ) -> CountedFuture<F> {
        let path = request.uri().path();
        let mut call = self.methods().get(path).map(CallRecord::start);
        if let Some(call) = &mut call {
            call.span = CallSpan::start(self, path, request.headers());
        }
        CountedFuture { inner: serve(request), call }
    }
}

/// The response future of a counted call.
pub(crate) struct CountedFuture<F> {
    inner: F,
    call: Option<CallRecord>,
}

impl<F, B> Future for CountedFuture<F>
where
    F: Future<Output = Result<Response<B>, Infallible>> + Unpin,
{
    type Output = Result<Response<CountedBody<B>>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let CountedFuture { inner, call } = &mut *self;
        let Ok(response) = ready!(match call.as_ref().and_then(|call| call.span.as_ref()) {
            None => Pin::new(inner).poll(context),
            Some(call) => call.span.in_scope(|| Pin::new(inner).poll(context)),
        });

        let mut call = call.take();
        if let Some(code) = code_in(response.headers()) {
            // The response has no body.
            finish(&mut call, code);
        }
        Poll::Ready(Ok(response.map(|inner| CountedBody { inner, call })))
    }
}

/// The response body of a counted call. The trailers carry the status code.
pub(crate) struct CountedBody<B> {
    inner: B,
    call: Option<CallRecord>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for CountedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        let this = &mut *self;
        match &frame {
            Some(Ok(frame)) => {
                if let Some(code) = frame.trailers_ref().and_then(code_in) {
                    finish(&mut this.call, code);
                }
            }
            Some(Err(_)) => finish(&mut this.call, Code::Unknown),
            None => finish(&mut this.call, Code::Ok),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Tracks a call in progress, and counts its end when dropped. If no status code has been set by
/// then, the client has disconnected, and the call counts as `Canceled`.
struct CallRecord {
    method: Arc<MethodMetrics>,
    start: Instant,
    code: Code,
    span: Option<Box<CallSpan>>,
}

impl CallRecord {
    fn start(method: Arc<MethodMetrics>) -> CallRecord {
        method.count_started();
        CallRecord { method, start: Instant::now(), code: Code::Cancelled, span: None }
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        self.method.count_handled(self.code, self.start.elapsed());
        if let Some(span) = self.span.take() {
            span.end(self.code);
        }
    }
}

fn finish(call: &mut Option<CallRecord>, code: Code) {
    if let Some(mut call) = call.take() {
        call.code = code;
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(&GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

/// The protobuf packages that contain client-facing services.
const PACKAGES: [&str; 5] =
    ["etcdserverpb", "v3lockpb", "v3electionpb", "balsa.monitor.v1", "balsa.standby.v1"];

/// The read methods and the write methods. Their latency is measured at every metrics level.
const READS: [&str; 2] = ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/RangeStream"];
const WRITES: [&str; 3] =
    ["/etcdserverpb.KV/Put", "/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/Txn"];

/// The unary methods that may block indefinitely.
const WAITING: [&str; 2] = ["Lock", "Campaign"];

/// The label value for each gRPC status code, indexed by the code's number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The client-facing gRPC methods, by request path.
pub(crate) struct MethodRegistry {
    by_path: HashMap<String, Arc<MethodMetrics>>,
    /// The latency of range requests.
    pub reads: Arc<LatencyHistogram>,
    /// The latency of puts, deletes and transactions.
    pub writes: Arc<LatencyHistogram>,
}

/// The counters of one method.
pub(crate) struct MethodMetrics {
    is_short: bool,
    started: Counter,
    handled: [Counter; CODES.len()],
    took: Option<Histogram>,
    /// The call durations for `etcd_server_request_duration_seconds`: one histogram for failed
    /// calls, then one for successful calls.
    took_by_success: Option<[Histogram; 2]>,
    durations: Option<Arc<LatencyHistogram>>,
}

impl MethodRegistry {
    /// Creates the counters for all methods. `extensive` adds a latency histogram per method.
    pub(crate) fn new(registry: &Registry, extensive: bool) -> MethodRegistry {
        let files = FileDescriptorSet::decode(balsa_proto::FILE_DESCRIPTOR_SET)
            .expect("decode the built-in descriptors");

        let mut by_path = HashMap::new();
        let reads = Arc::new(LatencyHistogram::new());
        let writes = Arc::new(LatencyHistogram::new());

        for file in files.file {
            if !PACKAGES.contains(&file.package()) {
                continue;
            }
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                for method in &service.method {
                    let path = format!("/{name}/{}", method.name());
                    let mut method = MethodMetrics::new(registry, extensive, &name, method);
                    method.durations = match path.as_str() {
                        path if READS.contains(&path) => Some(Arc::clone(&reads)),
                        path if WRITES.contains(&path) => Some(Arc::clone(&writes)),
                        _ => None,
                    };
                    by_path.insert(path, Arc::new(method));
                }
            }
        }
        MethodRegistry { by_path, reads, writes }
    }

    /// The metrics of the method at this path, if it is a client-facing method.
    pub(crate) fn get(&self, path: &str) -> Option<Arc<MethodMetrics>> {
        self.by_path.get(path).cloned()
    }

    /// Whether the path names a short-lived method: a unary method that does not wait for a lock or
    /// an election.
    pub(crate) fn is_short(&self, path: &str) -> bool {
        self.by_path.get(path).is_some_and(|method| method.is_short)
    }

    /// Whether there is a client-facing service with this name.
    pub(crate) fn has_service(&self, name: &str) -> bool {
        let of_service = |path: &String| {
            path.strip_prefix('/')
                .and_then(|path| path.strip_prefix(name))
                .is_some_and(|rest| rest.starts_with('/'))
        };
        self.by_path.keys().any(of_service)
    }
}

impl MethodMetrics {
    fn new(
        registry: &Registry,
        extensive: bool,
        service: &str,
        method: &MethodDescriptorProto,
    ) -> MethodMetrics {
        let kind = match (method.client_streaming(), method.server_streaming()) {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        };

        let labels = [
            ("grpc_type", kind.to_owned()),
            ("grpc_service", service.to_owned()),
            ("grpc_method", method.name().to_owned()),
        ];

        let handled = CODES.map(|code| {
            let [kind, service, method] = labels.clone();
            let labels = [kind, service, method, ("grpc_code", code.to_owned())];
            let help = "RPCs completed, successfully or not.";
            registry.counter("grpc_server_handled_total", help, &labels)
        });

        let help = "RPCs started.";
        let started = registry.counter("grpc_server_started_total", help, &labels);

        let help = "The latency of RPCs.";
        let took = || registry.seconds("grpc_server_handling_seconds", help, &labels);

        let is_short = kind == "unary" && !WAITING.contains(&method.name());
        let request_type = if method.name() == "Compact" { "Compaction" } else { method.name() };
        let by_success = |success: bool| {
            let labels = [("type", request_type.to_owned()), ("success", success.to_string())];
            let help = "The latency of requests for keys and leases.";
            registry.seconds("etcd_server_request_duration_seconds", help, &labels)
        };
        let is_request = is_short && matches!(service, "etcdserverpb.KV" | "etcdserverpb.Lease");
        let took_by_success = (extensive && is_request).then(|| [false, true].map(by_success));
        let took = extensive.then(took);

        MethodMetrics { is_short, started, handled, took, took_by_success, durations: None }
    }

    /// Counts the start of a call.
    pub(crate) fn count_started(&self) {
        self.started.increment(1);
    }

    /// Counts the end of a call.
    pub(crate) fn count_handled(&self, code: Code, took: Duration) {
        let counter = self.handled.get(code as usize);
        counter.expect("each code has a counter").increment(1);

        if let Some(histogram) = &self.took {
            histogram.record(took);
        }
        if let Some(histograms) = &self.took_by_success {
            histograms[usize::from(code == Code::Ok)].record(took);
        }
        if let Some(durations) = &self.durations {
            durations.record(took);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_methods_of_etcd_are_known() {
        let methods = MethodRegistry::new(&Registry::default(), false);
        assert!(methods.get("/etcdserverpb.KV/Range").is_some());
        assert!(methods.get("/v3lockpb.Lock/Lock").is_some());
        assert!(methods.get("/etcdserverpb.KV/Nothing").is_none());
        assert!(methods.get("/balsa.raft.v1.Peer/OpenLane").is_none(), "that is for nodes");
        assert!(methods.has_service("etcdserverpb.Watch"));
        assert!(!methods.has_service("etcdserverpb.Wat"));
    }

    #[test]
    fn calls_are_counted_by_code() {
        let registry = Registry::default();
        let methods = MethodRegistry::new(&registry, true);
        let range = methods.get("/etcdserverpb.KV/Range").expect("look up a known name");
        range.count_started();
        range.count_handled(Code::OutOfRange, Duration::from_millis(3));
        assert_eq!((methods.reads.read(), methods.writes.read()), (vec![(3071, 1)], vec![]));
        let text: String = registry.gather().iter().map(ToString::to_string).collect();
        let own = "grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        for line in [
            format!("grpc_server_started_total{{{own}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"OutOfRange\",{own}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{own}}} 0"),
            format!("grpc_server_handling_seconds_count{{{own}}} 1"),
        ] {
            assert!(text.lines().any(|found| found == line), "{line:?} is not in\n{text}");
        }
    }

    #[test]
    fn codes_have_the_names_of_their_numbers() {
        assert_eq!(CODES[Code::Ok as usize], "OK");
        assert_eq!(CODES[Code::Unimplemented as usize], "Unimplemented");
        assert_eq!(CODES[Code::Unauthenticated as usize], "Unauthenticated");
    }
}

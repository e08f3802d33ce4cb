//! Routes each path to its service or page.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};

use axum::Router;
use axum::body::Body;
use axum::middleware::from_fn_with_state;
use axum::routing::any;
use axum::routing::future::RouteFuture;
use balsa_http_server::is_grpc;
use balsa_kv_service::server::Backend;
use balsa_proto::balsa::monitor::v1::monitor_server::MonitorServer;
use balsa_proto::balsa::standby::v1::standby_server::StandbyServer;
use balsa_proto::etcdserverpb::auth_server::AuthServer;
use balsa_proto::etcdserverpb::cluster_server::ClusterServer;
use balsa_proto::etcdserverpb::kv_server::KvServer;
use balsa_proto::etcdserverpb::lease_server::LeaseServer;
use balsa_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use balsa_proto::etcdserverpb::watch_server::WatchServer;
use balsa_proto::v3electionpb::election_server::ElectionServer;
use balsa_proto::v3lockpb::lock_server::LockServer;
use balsa_raft_net::codec::MAX_CONTENT_BYTES;
use http::{Request, Response, StatusCode};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::codegen::BoxFuture;
use tonic::server::NamedService;
use tonic_health::server::{HealthReporter, health_reporter};
use tower_service::Service;

use crate::access::{self, AccessPolicy};
use crate::admission::{Admission, AdmissionChecks, ResponseBody};
use crate::auth::Authenticator;
use crate::config::ServerConfig;
use crate::go_grpc::{unknown_method, unknown_service};
use crate::metrics::{CallCounter, CountedFuture, Metrics};
use crate::pages::PageState;
use crate::readiness::ReadinessGate;
use crate::service::{
    AuthHandler, ClusterHandler, Context, KvHandler, LeaseHandler, LockHandler, MaintenanceHandler,
    MonitorHandler, StandbyHandler, WatchHandler,
};
use crate::{gateway, pages, redirect, status};

/// One router for each kind of listener.
pub(crate) struct Routers {
    /// Serves gRPC and plain HTTP.
    pub all: ApiRouter,
    /// Serves only gRPC.
    pub grpc: ApiRouter,
    /// Serves only plain HTTP.
    pub http: ApiRouter,
    /// Serves only metrics and health checks.
    pub metrics: ApiRouter,
    /// Responds to everything with 404.
    pub nothing: ApiRouter,
    /// Sets the status of the standard gRPC health service.
    pub health: HealthReporter,
}

impl Routers {
    /// Builds all routers. The services end their long-lived streams when `stop` is cancelled.
    pub(crate) fn new(
        backend: &Backend,
        authenticator: Arc<Authenticator>,
        metrics: &Arc<Metrics>,
        options: &ServerConfig,
        stop: &CancellationToken,
    ) -> Routers {
        let (health, health_service) = health_reporter();
        let context = Context::new(backend.clone(), options, Arc::clone(metrics), stop.clone());
        let context = Arc::new(context);

        let gate = ReadinessGate {
            backend: backend.clone(),
            timeout: options.head_timeout,
            stop: stop.clone(),
        };

        let checks = AdmissionChecks {
            gate: gate.clone(),
            authenticator: Arc::clone(&authenticator),
            metrics: Arc::clone(metrics),
            message_bytes: options.message_bytes(),
            sending_timeout: options.sending_timeout,
        };

        // A standby receives each revision of its source as one message, which may be as large as a
        // log entry.
        let standby = StandbyServer::new(StandbyHandler::new(context.clone()))
            .max_decoding_message_size(MAX_CONTENT_BYTES);
        let for_standby = AdmissionChecks { message_bytes: MAX_CONTENT_BYTES, ..checks.clone() };
        let services = GrpcServices { list: Vec::new(), checks: for_standby };
        let services = GrpcServices { checks, ..services.add(standby) };

        // Responses have no size limit except that of gRPC itself.
        let max_request_bytes = options.message_bytes();
        let max_response_bytes = i32::MAX as usize;

        let kv = KvServer::new(KvHandler::new(context.clone()))
            .max_decoding_message_size(max_request_bytes)
            .max_encoding_message_size(max_response_bytes);
        let lease = LeaseServer::new(LeaseHandler::new(context.clone()))
            .max_decoding_message_size(max_request_bytes)
            .max_encoding_message_size(max_response_bytes);
        let cluster = ClusterServer::new(ClusterHandler::new(context.clone()))
            .max_decoding_message_size(max_request_bytes);
        let watch = WatchServer::new(WatchHandler::new(context.clone()))
            .max_decoding_message_size(max_request_bytes)
            .max_encoding_message_size(max_response_bytes);

        let locks = LockHandler::new(context.clone());
        let lock = LockServer::new(locks.clone()).max_decoding_message_size(max_request_bytes);
        let election = ElectionServer::new(locks)
            .max_decoding_message_size(max_request_bytes)
            .max_encoding_message_size(max_response_bytes);

        let maintenance = MaintenanceServer::new(MaintenanceHandler::new(context.clone()))
            .max_decoding_message_size(max_request_bytes);
        let auth = AuthServer::new(AuthHandler::new(context.clone(), Arc::clone(&authenticator)))
            .max_decoding_message_size(max_request_bytes);
        let monitor = MonitorServer::new(MonitorHandler::new(context))
            .max_decoding_message_size(max_request_bytes);
        let health_service = health_service.max_decoding_message_size(max_request_bytes);

        let services =
            services.add(kv).add(lease).add(auth).add(cluster).add(maintenance).add(monitor);
        let services = services.add(watch).add(lock).add(election).add(health_service);
        let services: Arc<[_]> = with_reflection(services, max_request_bytes).list.into();

        let fallback = CallCounter::new(Fallback::new(Arc::clone(metrics)), Arc::clone(metrics));
        let nothing = Router::new().fallback_service(fallback.clone());
        let grpc = ApiRouter { services: Arc::clone(&services), others: nothing.clone() };

        let pages = PageState::new(backend.clone(), Arc::clone(metrics));
        let settings = &options.reported_settings;
        let settings = pages::settings_router(backend.clone(), authenticator.clone(), settings);
        let mut http = pages::router(pages.clone()).merge(settings);
        if let Some(mode) = options.console {
            http = http.merge(pages::console_router(mode, options.has_gateway));
        }
        http = pages::in_turns(http);

        if options.has_gateway {
            let grpc = Router::new().fallback_service(grpc.clone());
            let calls = gateway::router(grpc, Some(authenticator), Arc::clone(metrics), options);
            http = http.merge(calls.route_layer(from_fn_with_state(gate, gateway::when_ready)));
        }

        if options.console.is_some() && options.has_gateway {
            let others = Fallback::new(Arc::clone(metrics));
            let root = async move |request: Request<Body>| {
                pages::redirect_browser(&request).unwrap_or_else(|| others.respond(&request))
            };
            http = http.route("/", any(root));
        }

        let access = AccessPolicy {
            hosts: options.allowed_hosts.clone(),
            origins: options.allowed_origins.clone(),
            backend: backend.clone(),
        };
        let http = http
            .fallback_service(fallback.clone())
            .layer(from_fn_with_state(Arc::new(access), access::check));

        let monitoring = pages::in_turns(pages::metrics_router(pages));
        let without_grpc = |others| ApiRouter { services: Arc::default(), others };
        Routers {
            all: ApiRouter { services, others: http.clone() },
            grpc,
            http: without_grpc(http),
            metrics: without_grpc(monitoring.fallback_service(fallback)),
            nothing: without_grpc(nothing),
            health,
        }
    }
}

/// Passes a request to the gRPC service that its path names, or otherwise to the HTTP routes.
///
/// gRPC calls bypass axum's router, which would allocate for each call's path, route and response.
#[derive(Clone)]
pub(crate) struct ApiRouter {
    services: Arc<[(&'static str, Arc<Admission>)]>,
    others: Router,
}

impl Service<Request<Body>> for ApiRouter {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ApiFuture;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ApiFuture {
        let name = request.uri().path().strip_prefix('/').and_then(|path| path.split_once('/'));
        let name = name.filter(|(_, method)| !method.is_empty()).map(|(service, _)| service);
        match self.services.iter().find(|(service, _)| Some(*service) == name) {
            Some((_, admission)) => {
                let serve = |request| Arc::clone(admission).call(request);
                ApiFuture::Grpc(admission.checks.metrics.count_call(request, serve))
            }
            None => ApiFuture::Other(Box::pin(self.others.call(request))),
        }
    }
}

pub(crate) enum ApiFuture {
    Grpc(CountedFuture<BoxFuture<Response<ResponseBody>, Infallible>>),
    /// A request that axum routes. The future is boxed because it is large enough to hold a whole
    /// request.
    Other(Pin<Box<RouteFuture<Infallible>>>),
}

impl Future for ApiFuture {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            ApiFuture::Grpc(call) => {
                Pin::new(call).poll(context).map_ok(|response| response.map(Body::new))
            }
            ApiFuture::Other(route) => route.as_mut().poll(context),
        }
    }
}

/// The response to a request that is rejected because the memory budget is exhausted.
pub(crate) fn no_memory(is_grpc: bool) -> Response<Body> {
    let status = status::too_many_requests();
    if is_grpc {
        status.into_http()
    } else {
        pages::failure(StatusCode::TOO_MANY_REQUESTS, status.message())
    }
}

/// Collects gRPC services, each with its name.
struct GrpcServices {
    list: Vec<(&'static str, Arc<Admission>)>,
    checks: AdmissionChecks,
}

impl GrpcServices {
    /// Adds a service behind the admission checks.
    ///
    /// The service itself must reject messages larger than [`AdmissionChecks::message_bytes`],
    /// because admission control reserves no memory for them. If the service accepted such a
    /// message, tonic would allocate a buffer for it outside the memory budget.
    fn add<S>(mut self, service: S) -> GrpcServices
    where
        S: Service<Request<Body>, Future = BoxFuture<Response<tonic::body::Body>, Infallible>>,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        let handler = Box::new(move |request| service.clone().call(request));
        self.list.push((S::NAME, Arc::new(Admission { handler, checks: self.checks.clone() })));
        self
    }
}

/// Adds gRPC reflection, with which clients can list the services and their messages.
fn with_reflection(services: GrpcServices, max_request_bytes: usize) -> GrpcServices {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(balsa_proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .with_service_name("etcdserverpb.KV")
            .with_service_name("etcdserverpb.Lease")
            .with_service_name("etcdserverpb.Cluster")
            .with_service_name("etcdserverpb.Maintenance")
            .with_service_name("etcdserverpb.Watch")
            .with_service_name("etcdserverpb.Auth")
            .with_service_name("v3lockpb.Lock")
            .with_service_name("v3electionpb.Election")
            .with_service_name("balsa.monitor.v1.Monitor")
            .with_service_name("balsa.standby.v1.Standby")
            .with_service_name("grpc.health.v1.Health")
    };

    let valid = "decode the built-in descriptors";
    let v1 = builder().build_v1().expect(valid);
    let v1alpha = builder().build_v1alpha().expect(valid);
    services
        .add(v1.max_decoding_message_size(max_request_bytes))
        .add(v1alpha.max_decoding_message_size(max_request_bytes))
}

/// Handles paths that have no route: etcd methods that are not implemented yet, and unknown paths.
/// A gRPC request gets a gRPC status. Any other request gets a redirect or HTTP 404.
#[derive(Clone)]
pub(crate) struct Fallback {
    metrics: Arc<Metrics>,
}

impl Fallback {
    pub(crate) fn new(metrics: Arc<Metrics>) -> Fallback {
        Fallback { metrics }
    }

    fn respond<B>(&self, request: &Request<B>) -> Response<Body> {
        if is_grpc(request) {
            return self.rejection(request.uri().path()).into_http();
        }

        let uri = request.uri();
        redirect::to_canonical(uri.path(), uri.query()).unwrap_or_else(pages::not_found)
    }

    fn rejection(&self, path: &str) -> Status {
        let name = path.strip_prefix('/').unwrap_or(path);
        if self.metrics.methods().get(path).is_some() {
            return status::not_served(name);
        }
        match name.rsplit_once('/') {
            Some((service, _)) if !self.metrics.methods().has_service(service) => {
                unknown_service(service)
            }
            _ => unknown_method(path),
        }
    }
}

impl<B> Service<Request<B>> for Fallback {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        ready(Ok(self.respond(&request)))
    }
}

#[cfg(test)]
mod tests {
    use http::{Version, header};

    use super::*;

    fn response_to(path: &str, content: &str) -> Response<Body> {
        let request = Request::post(path)
            .version(Version::HTTP_2)
            .header(header::CONTENT_TYPE, content)
            .body(());
        let fallback = Fallback::new(Arc::new(Metrics::default()));
        fallback.respond(&request.expect("the request is valid"))
    }

    #[test]
    fn unknown_grpc_methods_are_unimplemented() {
        for (path, message) in [
            (
                "/etcdserverpb.Watch/Watch",
                "etcdserverpb.Watch/Watch is not served by this version of balsa",
            ),
            ("/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV"),
            ("/other.Service/Method", "unknown service other.Service"),
            ("/etcdserverpb.KV", "malformed method name: \"/etcdserverpb.KV\""),
        ] {
            let response = response_to(path, "application/grpc+proto");
            let status = Status::from_header_map(response.headers())
                .expect("the headers carry a gRPC status");
            assert_eq!(status.code(), tonic::Code::Unimplemented);
            assert_eq!(status.message(), message);
        }
    }

    #[test]
    fn an_http_request_for_a_grpc_method_gets_a_404() {
        let response = response_to("/etcdserverpb.Watch/Watch", "application/json");
        assert_eq!(response.status(), StatusCode::NOT_FOUND);
    }
}

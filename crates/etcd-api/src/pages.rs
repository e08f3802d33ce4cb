//! The plain HTTP endpoints: health checks, version, metrics, settings, the web console's files,
//! and the pages of the peer port.
//!
//! The paths, bodies and status codes of the health, version and metrics endpoints match etcd's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Path, Query, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::routing::any;
use balsa_http_server::Call;
use balsa_kv_service::server::Backend;
use balsa_kv_service::{Cause, Consistency, Diagnosis, Error};
use balsa_kv_statemachine::standby::StandbyError;
use balsa_kv_statemachine::{Alarm, AlarmKind, KeyRange, RangeRequest};
use balsa_proto::gateway::http_status;
use balsa_raft_core::RoleName;
use balsa_raft_net::MemberStatus;
use balsa_raft_net::Page;
use balsa_sockets::turns::Turns;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Mutex;

use crate::auth::Authenticator;
use crate::condition;
use crate::metrics::Metrics;
use crate::{debug_vars, redirect, status, version};

const PLAIN: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const PROMETHEUS: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// A request for a page is rejected if its connection has more open requests than this. Go's HTTP/2
/// server has the same limit.
const MAX_OPEN_REQUESTS: u64 = 250;

/// How many requests for HTTP pages from one IP address may compete for the CPU at a time. The
/// value matches the number of calls that an HTTP/2 connection may start before it yields.
const PAGES_PER_TURN: usize = balsa_http_server::TURN_STREAMS;

/// The state shared by the handlers.
#[derive(Clone)]
pub(crate) struct PageState {
    backend: Backend,
    metrics: Arc<Metrics>,
    /// The most recently rendered metrics page, and the time at which its rendering began. The lock
    /// is held while a page is being rendered.
    rendered: Arc<Mutex<(Instant, Bytes)>>,
    /// The size of the last metrics page, or an estimate before the first rendering.
    rendered_bytes: Arc<AtomicU64>,
}

impl PageState {
    pub(crate) fn new(backend: Backend, metrics: Arc<Metrics>) -> PageState {
        let rendered = Arc::new(Mutex::new((Instant::now(), Bytes::new())));
        PageState { backend, metrics, rendered, rendered_bytes: Arc::new((256 << 10).into()) }
    }

    /// Renders the metrics page on a blocking thread. Requests that arrive while a rendering is in
    /// progress wait for it to end, and then share a single new rendering.
    async fn render(&self) -> Bytes {
        let arrived = Instant::now();
        let mut rendered = Arc::clone(&self.rendered).lock_owned().await;
        if rendered.0 > arrived {
            return rendered.1.clone();
        }

        let pages = self.clone();
        let render = move || {
            *rendered = (Instant::now(), pages.metrics.render(&pages.backend).into());
            pages.rendered_bytes.store(rendered.1.len() as u64, Ordering::Relaxed);
            rendered.1.clone()
        };
        // The task is cancelled only if the server stops.
        tokio::task::spawn_blocking(render).await.unwrap_or_default()
    }

    /// Fails if the node is not ready, with a message that says what the node is waiting for.
    fn check_ready(&self) -> Result<(), String> {
        self.backend.check_ready().map_err(|reason| status::not_ready(reason).message().to_owned())
    }

    fn diagnosis(&self) -> Diagnosis {
        self.backend.cluster().replica().diagnosis()
    }

    /// The active alarms that this member knows of.
    ///
    /// Returns no alarms until the member is ready. A member that is still catching up may see
    /// alarms that were cleared long ago, and such alarms must not fail a liveness probe.
    async fn alarms(&self) -> Vec<Alarm> {
        if self.backend.check_ready().is_err() {
            return Vec::new();
        }
        self.backend.maintenance().alarms(Consistency::Serializable).await.unwrap_or_default()
    }
}

/// The query parameters, in order.
type Parameters = Query<Vec<(Parameter, String)>>;

/// The name of a query parameter. This is an enum to avoid allocating a string per name, because a
/// query may have 30,000 parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
pub(crate) enum Parameter {
    Exclude,
    Serializable,
    Verbose,
    #[serde(other)]
    Unknown,
}

/// Builds the routes for all plain HTTP endpoints.
pub(crate) fn router(pages: PageState) -> Router {
    Router::new()
        .route("/version", any(version))
        .route("/debug/vars", any(variables))
        .merge(status_pages(pages.clone()))
        .with_state(pages)
}

/// The monitoring endpoints: metrics and health checks.
pub(crate) fn metrics_router(pages: PageState) -> Router {
    Router::new().merge(status_pages(pages.clone())).with_state(pages)
}

/// The page `/debug/settings`, which only the role `root` may read.
pub(crate) fn settings_router(
    backend: Backend,
    authenticator: Arc<Authenticator>,
    settings: &BTreeMap<String, String>,
) -> Router {
    let body = Bytes::from(format!("{:#}\n", serde_json::json!(settings)));
    let serve = async move |mut request: Request<Body>| {
        if request.method() != Method::GET {
            return not_allowed();
        }
        // Until the member is ready, its users and roles may be outdated.
        if let Err(reason) = backend.check_ready() {
            return failure(StatusCode::SERVICE_UNAVAILABLE, status::not_ready(reason).message());
        }
        match authenticator.admit_to_page(&mut request).await {
            Ok(()) => page(StatusCode::OK, JSON, body),
            Err(rejection) => failure(http_status(rejection.code()), rejection.message()),
        }
    };
    Router::new().route("/debug/settings", any(serve))
}

/// The files of the web console.
pub(crate) fn console_router(mode: balsa_console::Mode, has_gateway: bool) -> Router {
    let serve =
        any(async move |Extension(call): Extension<Arc<Call>>, method: Method, uri: Uri| {
            if !has_gateway {
                let text =
                    "the console needs the gRPC gateway enabled; `kvctl console` works without it";
                return failure(StatusCode::NOT_FOUND, text);
            }
            let response = balsa_console::respond(&method, uri.path(), mode);
            call.hold(call.accounts().responses.acquire(response.body().len() as u64).await);
            response.map(Body::from)
        });

    let paths = ["", "/", "/{*file}"].map(|rest| format!("{}{rest}", balsa_console::PATH));
    paths.iter().fold(Router::new(), |router, path| router.route(path, serve.clone()))
}

/// Schedules the requests for these pages fairly between client IP addresses.
///
/// The pages need no authentication, so anyone can flood them. Without fair scheduling, all
/// requests of such a flood would run at once, and delay every other client's calls.
pub(crate) fn in_turns(pages: Router) -> Router {
    pages.route_layer(from_fn_with_state(Arc::new(Turns::new(PAGES_PER_TURN)), take_turns))
}

async fn take_turns(
    State(turns): State<Arc<Turns>>,
    request: Request<Body>,
    page: Next,
) -> Response<Body> {
    let call = Call::from_extensions(request.extensions());
    if call.connection.open_calls.get() > MAX_OPEN_REQUESTS {
        return failure(
            StatusCode::TOO_MANY_REQUESTS,
            crate::status::from_call_error(call.reject()).message(),
        );
    }
    let address = call.connection.address.map(|address| address.ip());
    turns.run(address, page.run(request)).await
}

/// Returns a redirect to the console if this request for `/` comes from a browser. Other clients
/// must get the same response as from etcd.
pub(crate) fn redirect_browser<B>(request: &Request<B>) -> Option<Response<Body>> {
    let accepted = request.headers().get(header::ACCEPT)?;
    // Java's default is `text/html, image/gif, …`, so HTML alone is no sign of a browser.
    let is_browser = accepted.as_bytes().starts_with(b"text/html,application/xhtml+xml");
    let redirect = || balsa_console::respond(&Method::GET, "/", balsa_console::Mode::ReadOnly);
    (is_browser && request.method() == Method::GET).then(|| redirect().map(Body::from))
}

/// Serves the HTTP pages of the peer port. Clients such as Patroni read them to find the client
/// URLs.
pub(crate) fn peer_page(backend: &Backend, path: &str) -> Option<Page> {
    let json = Response::builder().header(header::CONTENT_TYPE, JSON);

    let page = match path {
        "/version" => json.body(version::json()),
        "/members" => match backend.cluster().known_members() {
            Ok(members) => {
                let members: Vec<String> = members.into_iter().map(member_json).collect();
                json.header("x-etcd-cluster-id", format!("{:x}", backend.header().cluster))
                    .body(format!("[{}]\n", members.join(",")))
            }
            Err(error) => Response::builder()
                .status(StatusCode::INTERNAL_SERVER_ERROR)
                .body(format!("{}\n", error.message())),
        },
        _ => return redirect::to_canonical(path, None),
    };
    Some(page.expect("the headers are valid"))
}

/// Formats a member as JSON, with the same fields in the same order as etcd. Empty fields are
/// omitted, as in etcd.
fn member_json(member: MemberStatus) -> String {
    let MemberStatus { id, name, peer_urls, client_urls, is_learner, .. } = member;
    let fields = [
        ("id", true, Value::from(id.0)),
        ("peerURLs", true, peer_urls.into()),
        ("isLearner", is_learner, true.into()),
        ("name", !name.is_empty(), name.into()),
        ("clientURLs", !client_urls.is_empty(), client_urls.into()),
    ];

    let fields = fields.iter().filter(|(_, is_present, _)| *is_present);
    let fields: Vec<String> = fields.map(|(name, _, value)| format!("{name:?}:{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

fn status_pages(pages: PageState) -> Router<PageState> {
    let router = Router::new().route("/metrics", any(metrics)).route("/health", any(health));
    add_probes(router).with_state(pages)
}

async fn version(method: Method) -> Response<Body> {
    if method != Method::GET {
        return not_allowed();
    }
    page(StatusCode::OK, JSON, version::json())
}

async fn variables(State(pages): State<PageState>, method: Method) -> Response<Body> {
    if method != Method::GET {
        return not_allowed();
    }
    let kind = HeaderValue::from_static("application/json; charset=utf-8");
    page(StatusCode::OK, kind, debug_vars::render(&pages.backend.cluster().replica().status()))
}

async fn metrics(
    State(pages): State<PageState>,
    Extension(call): Extension<Arc<Call>>,
    method: Method,
) -> Response<Body> {
    if method != Method::GET && method != Method::HEAD {
        return not_allowed();
    }
    let bytes = pages.rendered_bytes.load(Ordering::Relaxed);
    call.hold(call.accounts().responses.acquire(bytes).await);
    page(StatusCode::OK, PROMETHEUS, pages.render().await)
}

fn page(status: StatusCode, kind: HeaderValue, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// The response for an unknown path.
pub(crate) fn not_found() -> Response<Body> {
    failure(StatusCode::NOT_FOUND, "404 page not found")
}

/// An error response in the format of Go's HTTP server.
pub(crate) fn failure(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = page(status, PLAIN, format!("{text}\n"));
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

fn not_allowed() -> Response<Body> {
    let mut response = failure(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}

/// The non-empty values of a query parameter.
fn values(parameters: &[(Parameter, String)], name: Parameter) -> BTreeSet<String> {
    let of_name = parameters.iter().filter(|(key, value)| *key == name && !value.is_empty());
    of_name.map(|(_, value)| value.clone()).collect()
}

/// `/health`: whether the node can serve requests. `serializable=true` checks only this node, not
/// the cluster; `exclude=ALARM` ignores an alarm.
pub(crate) async fn health(
    State(pages): State<PageState>,
    method: Method,
    parameters: Parameters,
) -> Response<Body> {
    if method != Method::GET {
        return not_allowed();
    }

    let serializable = parameters.iter().find(|(key, _)| *key == Parameter::Serializable);
    let is_serializable = serializable.is_some_and(|(_, value)| value == "true");
    let excluded = values(&parameters, Parameter::Exclude);

    let problem = check_health(&pages, is_serializable, &excluded).await.err();
    pages.metrics.count_health(problem.is_none());

    let (health, reason) = match &problem {
        None => ("true", ""),
        Some(reason) => ("false", reason.as_str()),
    };
    let reason = Value::from(reason);
    let body = format!(r#"{{"health":"{health}","reason":{reason}}}"#);

    match problem {
        None => page(StatusCode::OK, PLAIN, body),
        Some(reason) => {
            tracing::warn!(reason, "health check failed");
            failure(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

/// Returns an error if the node is not healthy.
async fn check_health(
    pages: &PageState,
    is_serializable: bool,
    excluded: &BTreeSet<String>,
) -> Result<(), String> {
    let alarms = pages.alarms().await;
    if let Some(alarm) = alarms.iter().find(|alarm| !excluded.contains(&alarm.kind.to_string())) {
        return Err(match alarm.kind {
            AlarmKind::NO_SPACE | AlarmKind::CORRUPT => format!("ALARM {}", alarm.kind),
            _ => "ALARM UNKNOWN".to_owned(),
        });
    }

    if !is_serializable {
        if !pages.backend.has_leader() {
            return Err("RAFT NO LEADER".to_owned());
        }
        pages.check_ready()?;
        condition::check_health(&pages.diagnosis())?;
        // Only the linearizable check fails on a standby. Liveness probes use the serializable
        // check, and must pass.
        if pages.backend.maintenance().is_standby() {
            return Err("STANDBY".to_owned());
        }
    }

    let consistency =
        if is_serializable { Consistency::Serializable } else { Consistency::Linearizable };
    let read = read_one_key(pages, consistency).await;
    read.map_err(|error| format!("RANGE ERROR:{}", error.message()))
}

/// Reads a single key as a health check. Unlike a scan, a point lookup needs no reader thread, so
/// it does not queue behind other reads.
pub(crate) async fn read_one_key(pages: &PageState, consistency: Consistency) -> Result<(), Error> {
    let request = RangeRequest { keys_only: true, ..RangeRequest::new(KeyRange::single("health")) };
    pages.backend.serve_range(request, consistency).await.map(|_| ())
}

/// One of the checks that make up `/livez` and `/readyz`. Each check can also be requested alone,
/// at a subpath.
///
/// Kubernetes restarts a node that fails `/livez`, and sends no clients to a node that fails
/// `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HealthCheck {
    /// The alarm CORRUPT is not raised, and the node has found no damage in its data.
    DataCorruption,
    /// The node can read its local state.
    SerializableRead,
    /// The node can do a linearizable read, and its disk does not hang. After a start, it has also
    /// reached all voters that run.
    LinearizableRead,
    /// The node is not a learner, and its cluster is not a standby.
    NonLearner,
}

/// The name of a probe, and its checks.
type Probe<'a> = (&'static str, &'a [HealthCheck]);

const LIVE: Probe<'_> = ("livez", &[HealthCheck::SerializableRead]);
const READY: Probe<'_> = (
    "readyz",
    &[
        HealthCheck::DataCorruption,
        HealthCheck::SerializableRead,
        HealthCheck::LinearizableRead,
        HealthCheck::NonLearner,
    ],
);

/// Adds the Kubernetes probes `/livez` and `/readyz`.
pub(crate) fn add_probes(router: Router<PageState>) -> Router<PageState> {
    [LIVE, READY].into_iter().fold(router, |router, probe| {
        let path = format!("/{}", probe.0);
        router
            .route(&path, any(handle_probe).layer(Extension(probe)))
            .route(&format!("{path}/{{check}}"), any(handle_check).layer(Extension(probe)))
    })
}

async fn handle_check(
    State(pages): State<PageState>,
    Extension((probe, checks)): Extension<Probe<'static>>,
    method: Method,
    Path(name): Path<String>,
    parameters: Parameters,
) -> Response<Body> {
    match checks.iter().find(|check| check.name() == name) {
        // A check that is requested by name cannot be excluded.
        Some(check) => {
            run_checks(&pages, &method, (probe, &[*check]), &BTreeSet::new(), &parameters).await
        }
        None => not_found(),
    }
}

async fn handle_probe(
    State(pages): State<PageState>,
    Extension(probe): Extension<Probe<'static>>,
    method: Method,
    parameters: Parameters,
) -> Response<Body> {
    run_checks(&pages, &method, probe, &values(&parameters, Parameter::Exclude), &parameters).await
}

/// Runs the checks that are not excluded, and returns their results.
async fn run_checks(
    pages: &PageState,
    method: &Method,
    (probe, checks): Probe<'_>,
    excluded: &BTreeSet<String>,
    parameters: &Parameters,
) -> Response<Body> {
    if method != Method::GET {
        return not_allowed();
    }

    let mut lines = String::new();
    let mut is_healthy = true;

    for check in checks.iter().filter(|check| !excluded.contains(check.name())) {
        let name = check.name();
        let result = match pages.check_ready() {
            // Until the node is ready, the checks of `/readyz` fail, so that no client is sent
            // here. The corruption check is exempt, because its failure would trigger a false
            // alert.
            Err(reason) if probe == READY.0 && *check != HealthCheck::DataCorruption => Err(reason),
            _ => check.run(pages).await,
        };

        pages.metrics.count_check(probe, name, result.is_ok());
        match result {
            Ok(()) => lines.push_str(&format!("[+]{name} {}\n", check.describe_pass(pages))),
            Err(reason) => {
                is_healthy = false;
                lines.push_str(&format!("[-]{name} failed: {reason}\n"));
            }
        }
    }

    if !is_healthy {
        tracing::warn!(checks = lines, "health check failed");
        return failure(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }

    let is_verbose = parameters.iter().any(|(key, _)| *key == Parameter::Verbose);
    let body = if is_verbose { lines + "ok\n" } else { "ok\n".to_owned() };
    let mut response = page(StatusCode::OK, PLAIN, body);
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

impl HealthCheck {
    fn name(self) -> &'static str {
        match self {
            HealthCheck::DataCorruption => "data_corruption",
            HealthCheck::SerializableRead => "serializable_read",
            HealthCheck::LinearizableRead => "linearizable_read",
            HealthCheck::NonLearner => "non_learner",
        }
    }

    /// Returns `ok`, or why the check has passed although it cannot say that.
    fn describe_pass(self, pages: &PageState) -> &'static str {
        match self {
            HealthCheck::DataCorruption if pages.diagnosis().causes.contains(&Cause::Damage) => {
                "tolerated: the member's data is damaged, but the cluster needs this member"
            }
            HealthCheck::DataCorruption if pages.check_ready().is_err() => "not checked yet",
            _ => "ok",
        }
    }

    async fn run(self, pages: &PageState) -> Result<(), String> {
        match self {
            HealthCheck::DataCorruption => {
                let alarms = pages.alarms().await;
                if alarms.iter().any(|alarm| alarm.kind == AlarmKind::CORRUPT) {
                    return Err("alarm activated: CORRUPT".to_owned());
                }
                match condition::check_clients_may_stay(&pages.diagnosis()) {
                    Err(condition::DAMAGE) => Err(condition::DAMAGE.to_owned()),
                    _ => Ok(()),
                }
            }
            HealthCheck::SerializableRead => read_one_key(pages, Consistency::Serializable)
                .await
                .map_err(|error| error.message()),
            HealthCheck::LinearizableRead => {
                condition::check_clients_may_stay(&pages.diagnosis())?;
                let read = read_one_key(pages, Consistency::Linearizable).await;
                read.map_err(|error| error.message())?;
                match pages.backend.cluster().replica().unreached_voters().first() {
                    Some(id) => {
                        Err(format!("no connection to member {id:x} yet; DNS may be out of date"))
                    }
                    None => Ok(()),
                }
            }
            HealthCheck::NonLearner
                if pages.backend.cluster().replica().leadership().borrow().role
                    == RoleName::Learner =>
            {
                Err("not supported for learner".to_owned())
            }
            HealthCheck::NonLearner if pages.backend.maintenance().is_standby() => {
                Err(StandbyError::ReadOnly.to_string())
            }
            HealthCheck::NonLearner => Ok(()),
        }
    }
}

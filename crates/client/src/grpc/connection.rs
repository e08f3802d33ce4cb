//! A connection to one member.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use balsa_proto::balsa::monitor::v1::monitor_client::MonitorClient;
use balsa_proto::etcdserverpb::auth_client::AuthClient;
use balsa_proto::etcdserverpb::cluster_client::ClusterClient;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_proto::etcdserverpb::watch_client::WatchClient;
use balsa_proto::etcdserverpb::{
    AuthenticateRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
};
use balsa_proto::{ResponseBody, STANDBY_METADATA};
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower_service::Service;

use super::{CallError, Config, RequestKind, Target, root_cause};

/// The gRPC metadata that makes a request fail at once on a server that knows no leader.
const REQUIRE_LEADER: HeaderName = HeaderName::from_static("hasleader");
const FOR_STANDBY: HeaderName = HeaderName::from_static(STANDBY_METADATA);
const TOKEN: HeaderName = HeaderName::from_static("token");
const TRUE: HeaderValue = HeaderValue::from_static("true");

/// The response to a login when authentication is disabled.
const NO_AUTH: &str = "etcdserver: authentication is not enabled";

/// The services that any client may call on a standby. The KV and Lease services are left out,
/// because a standby's data is stale.
const ADMINISTRATION: [&str; 3] =
    ["/etcdserverpb.Auth/", "/etcdserverpb.Cluster/", "/etcdserverpb.Maintenance/"];

/// The minimum interval between pings.
///
/// Servers close an idle connection that is pinged more often than every five seconds. etcdctl has
/// the same minimum, because grpc-go raises any shorter interval to ten seconds.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(10);

/// The flow control window of a connection is the largest that HTTP/2 allows, so that streams that
/// nobody reads do not block the others. Each stream has its own, small window.
const WINDOW_BYTES: u32 = i32::MAX as u32;

/// A connection to one member, and the transport of all generated gRPC clients.
///
/// Clones share the connection. It never reconnects by itself, since it cannot know whether a
/// request is safe to retry.
#[derive(Clone)]
pub struct Connection {
    link: Arc<Link>,
    pub(super) token: Option<HeaderValue>,
    requires_leader: bool,
    is_for_standby: bool,
}

struct Link {
    sender: SendRequest<Body>,
    /// The scheme and the authority of all requests.
    origin: Uri,
    endpoint: String,
    max_response_bytes: usize,
    /// How many calls have got a response.
    responses: AtomicU64,
    /// Cancelled once no call has got a response for as long as one of them was willing to wait.
    unresponsive: CancellationToken,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("endpoint", &self.link.endpoint).finish_non_exhaustive()
    }
}

impl Connection {
    /// Makes one attempt to connect to an endpoint, without logging in. The endpoint may come from
    /// `config` or from the member list.
    ///
    /// # Errors
    ///
    /// The endpoint is malformed or unreachable, or it would expose the credentials.
    pub async fn open(config: &Config, endpoint: &str) -> Result<Connection, CallError> {
        let is_insecure = |endpoint: &str| endpoint.starts_with("http://");
        let uses_tls = |endpoint: &String| {
            endpoint.starts_with("https://") || (config.tls.is_some() && !is_insecure(endpoint))
        };
        if is_insecure(endpoint)
            && (config.user.is_some() || config.token.is_some())
            && config.endpoints.iter().all(uses_tls)
        {
            return Err(CallError::InsecureEndpoint);
        }

        Target::new(endpoint, config)?.connect().await.map_err(CallError::Dial)
    }

    /// Starts HTTP/2 on a stream that is connected to `target`.
    ///
    /// # Errors
    ///
    /// A description of the failure.
    pub async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        target: &Target,
    ) -> Result<Connection, String> {
        let (sender, connection) = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_connection_window_size(WINDOW_BYTES)
            .keep_alive_interval(target.config.keepalive_interval.max(MIN_PING_INTERVAL))
            .keep_alive_timeout(target.config.keepalive_timeout)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| root_cause(&error))?;
        // If the connection fails, each of its requests gets the error.
        tokio::spawn(connection);

        let link = Link {
            sender,
            origin: target.origin.clone(),
            endpoint: target.name.clone(),
            max_response_bytes: target.config.max_response_bytes,
            responses: AtomicU64::new(0),
            unresponsive: CancellationToken::new(),
        };
        Ok(Connection {
            link: Arc::new(link),
            token: None,
            requires_leader: false,
            is_for_standby: false,
        })
    }

    /// Obtains a token for the user of `config`, if one is needed.
    ///
    /// # Errors
    ///
    /// The password cannot be read, or the login failed.
    pub async fn log_in(&mut self, config: &Config) -> Result<(), CallError> {
        let token = match (&config.user, &config.token) {
            (Some((name, password)), None) => self.obtain_token(name, password.read()?).await?,
            _ => config.token.clone(),
        };

        let token = token.map(HeaderValue::try_from).transpose();
        self.token = token.map_err(|_| CallError::MalformedToken)?;
        Ok(())
    }

    async fn obtain_token(
        &self,
        name: &str,
        password: String,
    ) -> Result<Option<String>, CallError> {
        if password.is_empty() {
            return Ok(None);
        }

        let request = AuthenticateRequest { name: name.to_owned(), password };
        match self.auth().authenticate(request).await {
            Ok(response) => Ok(Some(response.into_inner().token)),
            // As in etcd's client, continue unauthenticated if authentication is disabled.
            Err(status) if status.message() == NO_AUTH => Ok(None),
            Err(status) => Err(status.into()),
        }
    }

    /// Reuses the login of a connection to another member.
    #[must_use]
    pub fn with_token_of(self, other: &Connection) -> Connection {
        Connection { token: other.token.clone(), ..self }
    }

    /// Sets whether calls fail at once, and streams end, if the member knows no leader.
    #[must_use]
    pub fn requiring_leader(self, requires_leader: bool) -> Connection {
        Connection { requires_leader, ..self }
    }

    /// Makes a standby serve all calls, although its data is stale.
    #[must_use]
    pub fn for_standby(self) -> Connection {
        Connection { is_for_standby: true, ..self }
    }

    /// The endpoint, as it was written.
    pub fn endpoint(&self) -> &str {
        &self.link.endpoint
    }

    /// A client of the KV service.
    pub fn kv(&self) -> KvClient<Connection> {
        KvClient::new(self.clone()).max_decoding_message_size(self.link.max_response_bytes)
    }

    /// A client of the Watch service.
    pub fn watch(&self) -> WatchClient<Connection> {
        WatchClient::new(self.clone()).max_decoding_message_size(self.link.max_response_bytes)
    }

    /// A client of the Lease service.
    pub fn lease(&self) -> LeaseClient<Connection> {
        LeaseClient::new(self.clone()).max_decoding_message_size(self.link.max_response_bytes)
    }

    /// A client of the Auth service.
    pub fn auth(&self) -> AuthClient<Connection> {
        AuthClient::new(self.clone()).max_decoding_message_size(self.link.max_response_bytes)
    }

    /// A client of the Cluster service.
    pub fn cluster(&self) -> ClusterClient<Connection> {
        ClusterClient::new(self.clone())
    }

    /// A client of the Maintenance service.
    pub fn maintenance(&self) -> MaintenanceClient<Connection> {
        MaintenanceClient::new(self.clone())
    }

    /// A client of Balsa's Monitor service.
    pub fn monitor(&self) -> MonitorClient<Connection> {
        MonitorClient::new(self.clone()).max_decoding_message_size(self.link.max_response_bytes)
    }

    /// Renews a lease once. The response has no TTL if the lease does not exist.
    ///
    /// # Errors
    ///
    /// The call failed.
    pub async fn renew_lease(&self, id: i64) -> Result<LeaseKeepAliveResponse, CallError> {
        let request = tokio_stream::once(LeaseKeepAliveRequest { id });
        let mut responses = self.lease().lease_keep_alive(request).await?.into_inner();
        let response = responses.message().await?.ok_or(CallError::StreamClosed("keep-alive"))?;

        // Dropping the stream before its end would reset it, which servers count as a failed call.
        let _ = responses.trailers().await;
        Ok(response)
    }

    pub(super) fn is_same(&self, other: &Connection) -> bool {
        Arc::ptr_eq(&self.link, &other.link)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.link.sender.is_closed()
    }

    /// How many calls have got a response.
    pub(super) fn responses(&self) -> u64 {
        self.link.responses.load(Ordering::Relaxed)
    }

    /// Declares the member unresponsive if [`Connection::responses`] is still `before`, and returns
    /// whether it is. Its watches then move to another member, instead of waiting for a ping to fail.
    ///
    /// A member that responds to other calls is only busy. Moving its watches would add to the load.
    pub(super) fn give_up_if_silent(&self, before: u64) -> bool {
        let is_silent = self.responses() == before;
        if is_silent {
            self.link.unresponsive.cancel();
        }
        is_silent
    }

    /// Waits until the member is declared unresponsive.
    pub(super) fn wait_until_unresponsive(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.link.unresponsive.clone().cancelled_owned())
    }

    /// The error of a request that got no response in time.
    pub(super) fn timed_out(&self, kind: RequestKind) -> CallError {
        CallError::TimedOut { endpoint: self.link.endpoint.clone(), kind }
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<ResponseBody<Incoming>>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, Result<Self::Response, hyper::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        // On a closed connection, `call` fails with an error that says that nothing was sent.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let is_administration = ADMINISTRATION.iter().any(|service| path.starts_with(service));

        let headers = request.headers_mut();
        if self.is_for_standby || is_administration {
            headers.insert(FOR_STANDBY, TRUE);
        }
        if self.requires_leader {
            headers.insert(REQUIRE_LEADER, TRUE);
        }
        if let Some(token) = &self.token {
            headers.insert(TOKEN, token.clone());
        }

        #[cfg(feature = "opentelemetry")]
        if let Some(parent) = crate::telemetry::traceparent() {
            request.headers_mut().insert("traceparent", parent);
        }

        let mut uri = self.link.origin.clone().into_parts();
        uri.path_and_query = std::mem::take(request.uri_mut()).into_parts().path_and_query;
        *request.uri_mut() = Uri::from_parts(uri).expect("a gRPC request has a path");

        let response = self.link.sender.clone().send_request(request);
        let link = Arc::clone(&self.link);
        Box::pin(async move {
            let response = response.await?;
            link.responses.fetch_add(1, Ordering::Relaxed);
            Ok(balsa_proto::without_details(response))
        })
    }
}

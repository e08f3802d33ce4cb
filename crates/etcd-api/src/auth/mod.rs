//! Authenticates each gRPC call, and rejects callers who may not use its method.
//!
//! ```text
//!   token, or name in the certificate ─▶ Caller ─▶ the method's row in RULES ─▶ service
//!                                                                                 │
//!                     a Backend that acts as this caller, and checks the keys ◀───┘
//! ```
//!
//! The caller is checked before the request message is read. A client could delay its message until
//! after it has lost a permission, so every method that needs a permission checks it again when it
//! executes.
//!
//! The JSON gateway calls the same gRPC services, so the same rules apply to it. The HTTP endpoints
//! `/health`, `/livez`, `/readyz`, `/version` and `/metrics` need no authentication, and neither do
//! the console's files. `/debug/settings` requires the role `root`.

mod audit;
mod jwt;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use balsa_http_server::{Call, offload};
use balsa_kv_service::Error;
use balsa_kv_service::server::{Backend, Identity, network};
use balsa_kv_statemachine::auth::{AuthError, Caller, RequiredPermission};
use balsa_panics::lock;
use http::{Extensions, HeaderValue, Request, Version, header};
use tonic::Status;

use crate::metrics::Metrics;
use crate::status;
use audit::AuditLog;

pub use jwt::{Jwt, JwtError};

/// What a method requires of its caller while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Anyone may call the method, and tokens are ignored.
    Open,
    /// Anyone may call the method, but a token that is sent must be valid.
    Anybody,
    /// The caller must be a user, identified by a token or a certificate.
    User,
    /// The caller must be a user with a certain permission, which the string describes in words.
    /// The required permission depends on the request message, so the [`Backend`] checks it later.
    UserWith(&'static str),
    /// Like [`Rule::UserWith`], but each message of the stream is checked separately.
    EachMessage(&'static str),
    /// The caller must have the role `root`.
    Root,
}

use Rule::{Anybody, EachMessage, Open, Root, User, UserWith};

const BELOW_NAME: Rule = UserWith("read on `NAME/…`; write on the new key and the lease's keys");

/// The rule for every method, as in etcd 3.7. An unlisted method requires the role `root`. A test
/// checks that this list matches the table in `docs/security.md`.
#[rustfmt::skip]
const RULES: &[(&str, &[&str], Rule)] = &[
    ("etcdserverpb.KV", &["Range", "RangeStream"], UserWith("read on the whole range")),
    ("etcdserverpb.KV", &["Put"], UserWith("write on the key and the lease's keys; with `prev_kv`, also read on the key")),
    ("etcdserverpb.KV", &["DeleteRange"], UserWith("write on the whole range; with `prev_kv`, also read on it")),
    ("etcdserverpb.KV", &["Txn"], UserWith("read on the compared keys, and the permissions for every operation in every branch")),
    ("etcdserverpb.KV", &["Compact"], Root),
    ("etcdserverpb.Watch", &["Watch"], EachMessage("read on the whole range, for as long as the watch is open")),
    ("etcdserverpb.Lease", &["LeaseGrant"], User),
    ("etcdserverpb.Lease", &["LeaseRevoke", "LeaseKeepAlive"], UserWith("write on the lease's keys")),
    ("etcdserverpb.Lease", &["LeaseTimeToLive"], UserWith("read on the lease's keys, if the request lists them")),
    ("etcdserverpb.Lease", &["LeaseLeases"], UserWith("read on the keys of all leases")),
    ("v3lockpb.Lock", &["Lock"], BELOW_NAME),
    ("v3lockpb.Lock", &["Unlock"], UserWith("write on the key")),
    ("v3electionpb.Election", &["Campaign"], BELOW_NAME),
    ("v3electionpb.Election", &["Proclaim"], UserWith("read on the key, and the permissions for a put")),
    ("v3electionpb.Election", &["Resign"], UserWith("read and write on the key")),
    ("v3electionpb.Election", &["Leader", "Observe"], UserWith("read on `NAME/…`")),
    ("etcdserverpb.Cluster", &["MemberList"], User),
    ("etcdserverpb.Cluster", &["MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"], Root),
    ("etcdserverpb.Maintenance", &["Status"], User),
    ("etcdserverpb.Maintenance", &["Alarm"], UserWith("the role `root`, to raise or clear an alarm")),
    ("etcdserverpb.Maintenance", &["Defragment", "Hash", "HashKV"], Root),
    ("etcdserverpb.Maintenance", &["Snapshot", "MoveLeader", "Downgrade"], Root),
    ("etcdserverpb.Auth", &["Authenticate"], Open),
    ("etcdserverpb.Auth", &["AuthStatus"], Anybody),
    ("etcdserverpb.Auth", &["UserGet", "RoleGet"], UserWith("the role `root`, unless users ask about themselves or their own roles")),
    ("etcdserverpb.Auth", &["AuthEnable", "AuthDisable", "UserList", "RoleList"], Root),
    ("etcdserverpb.Auth", &["UserAdd", "UserDelete", "UserChangePassword"], Root),
    ("etcdserverpb.Auth", &["UserGrantRole", "UserRevokeRole", "RoleAdd", "RoleDelete"], Root),
    ("etcdserverpb.Auth", &["RoleGrantPermission", "RoleRevokePermission"], Root),
    ("balsa.monitor.v1.Monitor", &["Members"], User),
    ("balsa.monitor.v1.Monitor", &["Timeline"], UserWith("a user; the role `root` to see the slow requests")),
    ("balsa.monitor.v1.Monitor", &["Prefixes", "TransferLeadership", "BarJoins"], Root),
    ("balsa.monitor.v1.Monitor", &["List", "Search"], UserWith("read on a part of the prefix; the response omits the other keys")),
    ("balsa.monitor.v1.Monitor", &["History"], UserWith("read on the key")),
    ("balsa.standby.v1.Standby", &["Inspect", "Execute"], Root),
    ("grpc.health.v1.Health", &["Check", "Watch"], Open),
    ("grpc.reflection.v1.ServerReflection", &["ServerReflectionInfo"], Open),
    ("grpc.reflection.v1alpha.ServerReflection", &["ServerReflectionInfo"], Open),
];

/// The rule for `SERVICE/METHOD`.
fn rule_of(method: &str) -> Option<Rule> {
    let (service, method) = method.split_once('/')?;
    let row = RULES.iter().find(|(name, methods, _)| *name == service && methods.contains(&method));
    row.map(|(.., rule)| *rule)
}

/// The client's address, and the user that its certificate identifies.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemoteInfo {
    /// The client's address, or `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// The common name in the client's certificate. It is set only if the server is configured to
    /// use common names as user names.
    pub user: Option<Arc<str>>,
}

impl RemoteInfo {
    /// Returns the address and the certificate user of the client that sent a request.
    pub(crate) fn from_extensions(extensions: &Extensions) -> RemoteInfo {
        let call = Call::from_extensions(extensions);
        // The gateway ignores certificates: a browser would present one on behalf of any web page.
        let user = call.connection.common_name().filter(|_| !call.is_json()).cloned();
        RemoteInfo { address: call.connection.address, user }
    }
}

/// The maximum total size of the messages of an [`AnonymousCall`].
pub(crate) const MAX_ANONYMOUS_BYTES: usize = 8 * 1024;
/// The maximum number of open anonymous calls per address.
const MAX_ANONYMOUS_CALLS: usize = 1000;

/// The number of open anonymous calls, by address.
type AnonymousCounts = Arc<Mutex<HashMap<Option<IpAddr>, usize>>>;

/// An open call from an unauthenticated client while authentication is enabled. A login is an
/// example.
///
/// Anybody can make such calls. Their number and size are tightly limited, so that they cannot
/// starve authenticated users.
pub(crate) struct AnonymousCall {
    counts: AnonymousCounts,
    address: Option<IpAddr>,
}

impl AnonymousCall {
    fn begin(counts: &AnonymousCounts, remote: &RemoteInfo) -> Result<AnonymousCall, Status> {
        let address = remote.address.map(|address| network(address.ip()));
        match lock(counts).entry(address).or_default() {
            &mut MAX_ANONYMOUS_CALLS => return Err(status::too_many_requests()),
            count => *count += 1,
        }
        Ok(AnonymousCall { counts: Arc::clone(counts), address })
    }
}

impl Drop for AnonymousCall {
    fn drop(&mut self) {
        let mut counts = lock(&self.counts);
        if let Some(count @ 2..) = counts.remove(&self.address) {
            counts.insert(self.address, count - 1);
        }
    }
}

/// Caches the result of [`Authenticator::admit`] in the request's extensions.
#[derive(Clone)]
struct AuthOutcome(Option<Arc<AnonymousCall>>);

/// Issues and verifies tokens, and checks which methods a caller may use.
pub(crate) struct Authenticator {
    backend: Backend,
    /// The keys for JSON Web Tokens, or `None` if logins get etcd's `simple` tokens.
    jwt: Option<Jwt>,
    audit: Option<Arc<AuditLog>>,
    metrics: Arc<Metrics>,
    anonymous: AnonymousCounts,
}

impl Authenticator {
    /// Creates an authenticator, and opens the audit log if a path is given.
    ///
    /// # Errors
    ///
    /// If the audit log cannot be opened.
    pub(crate) fn new(
        backend: Backend,
        jwt: Option<Jwt>,
        audit_log: Option<&Path>,
        metrics: &Arc<Metrics>,
    ) -> std::io::Result<Authenticator> {
        let audit = audit_log.map(|path| AuditLog::open(path, metrics));
        let audit = audit.transpose()?.map(Arc::new);
        let metrics = Arc::clone(metrics);
        // Logins are writes. They belong to no identity, or a user's own logins would count as a
        // neighbour, and slow that user's writes down.
        let backend = backend.with_accounts(Arc::new(backend.pools().accounts()), 1);
        Ok(Authenticator { backend, jwt, audit, metrics, anonymous: Arc::default() })
    }

    /// Whether the call can skip [`Authenticator::admit`]. That is the case if authentication and
    /// the audit log are both disabled, and the call carries no credentials.
    pub(crate) fn ignores<B>(&self, request: &Request<B>) -> bool {
        self.audit.is_none()
            && token_in(request).is_none()
            && RemoteInfo::from_extensions(request.extensions()).user.is_none()
            && !self.backend.auth().status().is_enabled
    }

    /// Authenticates a call, and adds a [`Backend`] with the caller's identity to the request's
    /// extensions.
    ///
    /// A successful result is cached in the request, because a JSON request is admitted twice: by
    /// the gateway before it reads any JSON, and then by the gRPC service.
    pub(crate) async fn admit<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<Option<Arc<AnonymousCall>>, Status> {
        if let Some(AuthOutcome(anonymous)) = request.extensions().get() {
            return Ok(anonymous.clone());
        }

        let mut anonymous = None;
        if !self.check(request).await? && self.backend.auth().status().is_enabled {
            let remote = RemoteInfo::from_extensions(request.extensions());
            anonymous = Some(Arc::new(AnonymousCall::begin(&self.anonymous, &remote)?));
            Call::from_extensions(request.extensions())
                .max_buffered
                .store(MAX_ANONYMOUS_BYTES, Ordering::Relaxed);
        }

        request.extensions_mut().insert(AuthOutcome(anonymous.clone()));
        Ok(anonymous)
    }

    /// Checks that the caller of an HTTP page has the role `root`.
    ///
    /// A certificate identifies the caller only in a request that could also be a gRPC call. It
    /// does not if a browser presents it for a web page, or a proxy for an HTTP/1 request.
    pub(crate) async fn admit_to_page<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        if request.version() != Version::HTTP_2 || request.headers().contains_key(header::ORIGIN) {
            Call::from_extensions(request.extensions()).set_json();
        }
        // A page has no row in `RULES`, so it requires the role `root`.
        self.check(request).await.map(drop)
    }

    /// Checks the caller against the [`Rule`] of the method. Returns whether the caller is an
    /// authenticated user.
    async fn check<B>(&self, request: &mut Request<B>) -> Result<bool, Status> {
        let uri = request.uri().clone();
        let method = uri.path().trim_start_matches('/');
        let rule = rule_of(method).unwrap_or(Root);
        if rule == Open {
            return Ok(false);
        }

        let remote = RemoteInfo::from_extensions(request.extensions());
        let token = token_in(request).cloned();
        let call = Arc::clone(Call::from_extensions(request.extensions()));

        let (mut identity, error) = match self.identify(&call, token, &remote).await {
            Ok(identity) => (identity, None),
            Err(error) => {
                (Identity { token_error: error.auth(), ..Identity::default() }, Some(error))
            }
        };

        let user = identity.caller.name().unwrap_or_default();
        call.set_user(user);
        let has_name = !user.is_empty();
        let is_outdated = identity.token_error.is_some();

        let auditor = self.audit.as_ref().map(|log| log.begin(method, user, remote.address));
        identity.auditor.clone_from(&auditor);
        let backend = self.backend.with_identity(identity);

        let checked = match (rule, error) {
            (EachMessage(_), Some(error)) if error.auth().is_some() => Ok(()),
            (_, Some(error)) => Err(error),
            (Open | Anybody | EachMessage(_), None) => Ok(()),
            (User | UserWith(_), None) => backend.check(&[]).await,
            (Root, None) => backend.check(&[RequiredPermission::Root]).await,
        };
        let is_lock = method.starts_with("v3lockpb.") || method.starts_with("v3electionpb.");
        let status = if is_lock { status::from_lock_error } else { status::from_error };

        match (auditor, &checked) {
            (Some(auditor), Err(error)) => auditor.record(&[], "", Some(error)),
            (Some(auditor), Ok(())) if matches!(rule, Anybody | User | Root) => auditor.allow(),
            _ => {}
        }

        checked.map_err(status)?;

        // Some rules admit a call whose JWT is outdated. If that token no longer identifies a user,
        // the call must get the small limits of anonymous calls.
        let has_user = has_name && (!is_outdated || backend.check(&[]).await.is_ok());
        request.extensions_mut().insert(backend);
        Ok(has_user)
    }

    /// Identifies the caller by its token or, if it sent no token, by its certificate. While
    /// authentication is disabled, an invalid token is ignored.
    async fn identify(
        &self,
        call: &Call,
        token: Option<HeaderValue>,
        remote: &RemoteInfo,
    ) -> Result<Identity, Error> {
        if let Some(token) = token {
            let token = token.to_str().unwrap_or_default();
            let verified = self.verify(call, token.strip_prefix("Bearer ").unwrap_or(token)).await;
            if verified.is_ok() || self.backend.auth().status().is_enabled {
                return verified;
            }
        }
        let user = |name: &str| Caller::User { name: name.to_owned(), auth_revision: None };
        Ok(Identity::from(remote.user.as_deref().map(user).unwrap_or_default()))
    }

    async fn verify(&self, call: &Call, token: &str) -> Result<Identity, Error> {
        let Some(jwt) = &self.jwt else {
            return self.backend.verify_simple_token(token).await;
        };
        let claims = if jwt.is_cached(token) {
            jwt.claims(token)
        } else {
            // Verify on a blocking thread: checking a signature can take a millisecond, and anybody
            // can send a forged token.
            let jwt = jwt.clone();
            let token = token.to_owned();
            offload::run(call, move || jwt.claims(&token)).await.map_err(|_| Error::Stopped)?
        };

        let claims = claims.ok_or(AuthError::InvalidToken)?;
        let revision = claims.revision;

        if revision > self.backend.auth().status().revision {
            self.backend.catch_up().await?;
        }

        let current = self.backend.auth().status().revision;
        // Reject a token with a future auth revision, which would stay valid after a password
        // change.
        if revision > current {
            return Err(AuthError::InvalidToken.into());
        }

        // As in etcd, any change to users or roles makes a JWT stale, but only for key access.
        let token_error = (revision < current).then_some(AuthError::OldRevision);
        let caller = Caller::User { name: claims.user.clone(), auth_revision: Some(revision) };
        let is_token_valid = Some(Box::new(move || claims.are_current()) as _);
        Ok(Identity { caller, token_error, is_token_valid, auditor: None })
    }

    /// Checks a password, and returns a token.
    pub(crate) async fn login(
        &self,
        user: &str,
        password: &str,
        remote: &RemoteInfo,
    ) -> Result<String, Status> {
        if self.jwt.as_ref().is_some_and(|jwt| !jwt.can_sign())
            && self.backend.auth().status().is_enabled
        {
            return Err(Status::unknown("auth: token signing attempted with verify-only key"));
        }

        let method = "etcdserverpb.Auth/Authenticate";
        let auditor = self.audit.as_ref().map(|log| log.begin(method, user, remote.address));

        let token = loop {
            match self.issue_token(user, password, remote).await {
                // The password was changed while it was being checked.
                Err(error) if error.auth() == Some(AuthError::OldRevision) => {}
                token => break token,
            }
        };

        let error = token.as_ref().err();
        if let Some(AuthError::LoginFailed | AuthError::NoPassword) = error.and_then(Error::auth) {
            self.metrics.count_failed_login();
        }
        if let Some(auditor) = auditor {
            auditor.record(&[], "", error);
        }
        token.map_err(status::from_error)
    }

    async fn issue_token(
        &self,
        user: &str,
        password: &str,
        remote: &RemoteInfo,
    ) -> Result<String, Error> {
        let caller = self.backend.check_password(user, password, remote.address).await?;
        match (caller, self.jwt.clone()) {
            (Caller::User { name, auth_revision: Some(revision) }, Some(jwt)) => {
                // RSA signing takes milliseconds.
                let signed = tokio::task::spawn_blocking(move || jwt.sign(&name, revision)).await;
                signed.map_err(|_| Error::Stopped)?.map_err(Error::internal)
            }
            (caller, _) => self.backend.issue_simple_token(caller).await,
        }
    }
}

fn token_in<B>(request: &Request<B>) -> Option<&HeaderValue> {
    static TOKEN: http::HeaderName = http::HeaderName::from_static("token");
    request.headers().get(&TOKEN).or_else(|| request.headers().get(header::AUTHORIZATION))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn each_method_has_exactly_one_row() {
        let mut methods = BTreeSet::new();
        for files in [
            balsa_proto::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ] {
            let pool = DescriptorPool::decode(files).expect("parse valid input");
            // That package is only served on the peer port.
            for service in
                pool.services().filter(|service| service.package_name() != "balsa.raft.v1")
            {
                methods.extend(
                    service
                        .methods()
                        .map(|method| format!("{}/{}", service.full_name(), method.name())),
                );
            }
        }
        let missing: Vec<_> = methods.iter().filter(|method| rule_of(method).is_none()).collect();
        assert!(missing.is_empty(), "no rows for {missing:?}");
        assert_eq!(RULES.iter().map(|(_, names, _)| names.len()).sum::<usize>(), methods.len());
    }

    #[test]
    fn the_documentation_has_the_table() {
        let row = |(service, methods, rule): &(&str, &[&str], Rule)| {
            let needs = match rule {
                Open | Anybody => "nothing",
                User => "a user",
                UserWith(text) | EachMessage(text) => text,
                Root => "the role `root`",
            };
            format!(
                "| {} | {} | {needs} |\n",
                service.trim_start_matches("etcdserverpb."),
                methods.join(", ")
            )
        };
        let table: String = RULES.iter().map(row).collect();
        let page = std::fs::read_to_string("../../docs/security.md").expect("open the file");
        assert!(page.contains(&table), "docs/security.md must have:\n{table}");
    }
}

//! Authentication and authorization: the identity of a [`Client`], the checks of its requests, and
//! the calls that manage users and roles.
//!
//! ```text
//!   write ─▶ authorize ─▶ the log ─▶ checked again by the state machine, which decides
//!   read  ─▶ a view ─▶ authorize_on that view ─▶ read from that view
//! ```
//!
//! The rules are those of [`balsa_kv_statemachine::auth`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::auth::{
    Access, AuthChange, AuthError, AuthEvent, AuthStatus, Caller, Permission, ROOT,
    RequiredPermission,
};
use balsa_kv_statemachine::{KeyRange, KvReader, KvView, Operation};
use balsa_memory_budget::Meter;
use balsa_raft_driver::DriverLimits;
use balsa_raft_runtime::environment::{Environment, watch};
use tokio::sync::{Notify, Semaphore};

use super::audit::{Auditor, PendingWrite, detail};
use super::passwords::PasswordChecker;
use super::reads::counted;
use super::root::RootGate;
use super::tokens::SimpleTokens;
use super::{Auth, Backend, Client, Consistency, MeteredResponse};
use crate::error::Error;

/// Limits how many requests may wait in [`Backend::catch_up`] at once. The limit is the Raft
/// driver's limit on requests, divided by this number.
///
/// Even unauthenticated clients can cause such waits, and must not be able to crowd out other
/// requests. Beyond the limit, a request is checked against the local state without waiting.
const CATCHING_UP_DIVISOR: usize = 10;

/// The settings of passwords and tokens. The defaults are those of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthConfig {
    /// The bcrypt cost for new passwords, from 4 to 31. Each step doubles the time of a login.
    pub bcrypt_cost: u32,
    /// A simple token expires on this member if it is not used here for this long.
    pub token_ttl: Duration,
}

impl Default for AuthConfig {
    fn default() -> AuthConfig {
        AuthConfig { bcrypt_cost: 10, token_ttl: Duration::from_secs(300) }
    }
}

/// A node's local, unreplicated authentication state.
pub(crate) struct NodeAuth {
    pub passwords: PasswordChecker,
    pub tokens: Arc<SimpleTokens>,
    /// Notified after each change of users or roles.
    pub changed: Arc<Notify>,
    pub root_gate: watch::Sender<RootGate>,
    /// See [`CATCHING_UP_DIVISOR`].
    catching_up: Semaphore,
}

impl NodeAuth {
    pub(crate) fn new(
        settings: AuthConfig,
        has_root_password: bool,
        reader: &KvReader,
        environment: &Environment,
    ) -> NodeAuth {
        let auth = NodeAuth {
            passwords: PasswordChecker::new(settings.bcrypt_cost, environment.cores()),
            tokens: Arc::new(SimpleTokens::new(settings.token_ttl)),
            changed: Arc::default(),
            root_gate: watch::Sender::new(RootGate::new(has_root_password)),
            catching_up: Semaphore::new(
                DriverLimits::default().admitted_requests as usize / CATCHING_UP_DIVISOR,
            ),
        };

        let tokens = Arc::clone(&auth.tokens);
        let changed = Arc::clone(&auth.changed);
        reader.observe_auth(move |event| match event {
            AuthEvent::Changed => changed.notify_waiters(),
            AuthEvent::Login { index, caller, token_hash } => tokens.add(index, caller, token_hash),
        });
        auth
    }
}

/// The identity that a client acts as. The default is anonymous.
#[derive(Default)]
pub struct Identity {
    /// The user, or the node itself.
    pub caller: Caller,
    /// Set if the client's token is invalid or outdated. Every request that accesses keys then
    /// fails with this error. Other requests may still be accepted with an outdated token.
    pub token_error: Option<AuthError>,
    /// Returns whether the client's token is still valid, if it has one. A stream may outlive its
    /// token, and accepts no more requests then.
    pub is_token_valid: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Records the permission checks and the writes, if there is an audit log.
    pub auditor: Option<Arc<dyn Auditor>>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("caller", &self.caller)
            .field("token_error", &self.token_error)
            .finish_non_exhaustive()
    }
}

impl From<Caller> for Identity {
    /// Creates an identity for `caller`, without an auditor.
    fn from(caller: Caller) -> Identity {
        Identity { caller, ..Identity::default() }
    }
}

/// What only a node in the same process offers.
///
/// A node's own client may do everything. Permissions apply to clients of the etcd API, and to
/// those from [`Auth::login`] and [`Auth::as_user`].
impl Auth<'_> {
    /// Logs in, and returns a client that acts with the user's permissions. The client is valid
    /// until the user's password changes.
    pub async fn login(self, user: &str, password: &str) -> Result<Client, Error> {
        let caller = self.backend.check_password(user, password, None).await?;
        Ok(self.backend.with_identity(Identity::from(caller)).client())
    }

    /// Returns a client that acts with a user's permissions, without checking a password. The
    /// calling client must have the role `root`.
    pub async fn as_user(self, user: &str) -> Result<Client, Error> {
        self.backend.check(&[RequiredPermission::Root]).await?;
        let caller = Caller::User { name: user.to_owned(), auth_revision: None };
        Ok(self.backend.with_identity(Identity::from(caller)).client())
    }

    /// Whether authentication is enabled, according to this node's local state. For an up-to-date
    /// result, call [`balsa_client::Client::read_barrier`] first.
    pub fn status(self) -> AuthStatus {
        self.backend.inner.reader.auth_status()
    }
}

impl Backend {
    /// Applies a change to users and roles.
    pub async fn change_auth(&self, change: AuthChange) -> Result<(), Error> {
        self.write(Operation::Auth(change)).await.map(drop)
    }

    /// Returns a user's roles, in order. A user without the role `root` may query only themselves.
    pub async fn serve_roles_of(&self, user: &str) -> Result<Vec<String>, Error> {
        let view = self.view(Consistency::Linearizable).await?;
        let is_own = self.identity.caller.name() == Some(user);
        self.authorize_on(&view, (!is_own).then_some(RequiredPermission::Root).as_slice())?;
        Ok(view.auth().user(user)?.roles.iter().cloned().collect())
    }

    /// Returns a role's permissions. A user without the role `root` may query only the roles that
    /// they have.
    pub async fn serve_permissions_of(&self, role: &str) -> Result<Vec<Permission>, Error> {
        let view = self.view(Consistency::Linearizable).await?;
        let user = view.auth().user_of(&self.identity.caller).ok().flatten();
        let is_own = user.is_some_and(|user| user.roles.contains(role));
        self.authorize_on(&view, (!is_own).then_some(RequiredPermission::Root).as_slice())?;
        let granted = view.auth().role(role)?.permissions();
        let all = Permission { access: Access::ReadWrite, range: KeyRange::from_key("") };
        Ok(if role == ROOT { vec![all] } else { granted.to_vec() })
    }

    /// The name of this client's user. `None` if the client is not a user, or if authentication is
    /// disabled.
    pub fn user(&self) -> Option<&str> {
        self.identity.caller.name().filter(|_| self.is_restricted())
    }

    /// Whether this client has the role `root` or is not restricted at all, according to this
    /// node's local state.
    pub fn is_root(&self) -> bool {
        self.check_on(&self.inner.reader.view(), &[RequiredPermission::Root]).is_ok()
    }
}

/// Permission checks. The methods whose names start with `authorize` also record their outcome in
/// the audit log.
impl Backend {
    /// Returns a backend for the same node that acts as `identity`.
    pub fn with_identity(&self, identity: Identity) -> Backend {
        Backend { identity: Arc::new(identity), ..self.clone() }
    }

    /// Authorizes a read against the view that serves it.
    pub(crate) fn authorize_on(
        &self,
        view: &KvView,
        needs: &[RequiredPermission],
    ) -> Result<(), Error> {
        self.recorded(needs, "", self.check_on(view, needs))
    }

    /// Rejects a request on a stream whose token has expired since the stream was opened.
    pub(crate) fn authorize_stream(&self, needs: &[RequiredPermission]) -> Result<(), Error> {
        let is_valid = self.identity.is_token_valid.as_ref().is_none_or(|is_valid| is_valid());
        if is_valid || !self.is_restricted() {
            return Ok(());
        }
        self.recorded(needs, "", Err(AuthError::InvalidToken.into()))
    }

    /// Authorizes a request that is not served from a view.
    ///
    /// # Errors
    ///
    /// Those of [`Backend::check`].
    pub async fn authorize(&self, needs: &[RequiredPermission], detail: &str) -> Result<(), Error> {
        self.recorded(needs, detail, self.check(needs).await)
    }

    /// Authorizes a maintenance request that this node executes locally.
    pub(crate) async fn authorize_root(&self, detail: &str) -> Result<(), Error> {
        if self.is_restricted() && self.has_leader() {
            self.read_barrier().await?;
        }
        self.authorize(&[RequiredPermission::Root], detail).await
    }

    /// Authorizes a write, so that an unauthorized one does not reach the log. If there is an audit
    /// log, the caller must tell the result how the write goes on.
    pub(super) async fn authorize_write(
        &self,
        operation: &Operation,
    ) -> Result<Option<Box<PendingWrite>>, Error> {
        if !self.is_restricted() && self.identity.auditor.is_none() {
            return Ok(None);
        }

        let needs = balsa_kv_statemachine::auth::needs(operation);
        // Box this large future, so that it does not enlarge the future of every write.
        if let Err(error) = Box::pin(self.check(&needs)).await {
            return self.recorded(&needs, &detail(operation), Err(error));
        }

        let auditor = self.identity.auditor.clone();
        Ok(auditor.map(|auditor| Box::new(PendingWrite::new(auditor, operation.clone(), needs))))
    }

    /// Records the outcome of a permission check in the audit log, and returns that outcome
    /// unchanged.
    pub(crate) fn recorded<T>(
        &self,
        needs: &[RequiredPermission],
        detail: &str,
        outcome: Result<T, Error>,
    ) -> Result<T, Error> {
        if let Some(auditor) = &self.identity.auditor {
            auditor.record(needs, detail, outcome.as_ref().err());
        }
        outcome
    }

    /// Checks a request against this node's latest state.
    ///
    /// Before it rejects a request, this node catches up with the leader and checks again, because
    /// the permission may just have been granted through another member.
    ///
    /// # Errors
    ///
    /// An `AuthError` if the request is denied, or the errors of [`Backend::catch_up`].
    pub async fn check(&self, needs: &[RequiredPermission]) -> Result<(), Error> {
        if !self.is_restricted() || self.check_on(&self.inner.reader.view(), needs).is_ok() {
            return Ok(());
        }
        self.catch_up().await?;
        self.check_on(&self.inner.reader.view(), needs)
    }

    pub(super) fn check_on(
        &self,
        view: &KvView,
        needs: &[RequiredPermission],
    ) -> Result<(), Error> {
        if let Some(error) = self.identity.token_error
            && view.auth().status().is_enabled
            && needs.iter().any(|need| self.is_about_keys(view, need))
        {
            return Err(error.into());
        }
        Ok(view.authorize(&self.identity.caller, needs)?)
    }

    /// Whether checking `need` counts as an access to keys, which [`Identity::token_error`]
    /// forbids.
    ///
    /// As in etcd, a request about a lease counts only if the lease has keys and the user does not
    /// have the role `root`.
    fn is_about_keys(&self, view: &KvView, need: &RequiredPermission) -> bool {
        match need {
            RequiredPermission::Root => false,
            RequiredPermission::Keys(..) => true,
            RequiredPermission::LeaseKeys(..) | RequiredPermission::AllLeaseKeys => {
                let without_roles = Caller::User { name: String::new(), auth_revision: None };
                view.authorize(&self.identity.caller, &[RequiredPermission::Root]).is_err()
                    && view.authorize(&without_roles, std::slice::from_ref(need)).is_err()
            }
        }
    }

    fn is_restricted(&self) -> bool {
        self.identity.caller != Caller::Node && self.auth().status().is_enabled
    }

    /// Waits until this node has applied all committed entries, so that a request is not rejected
    /// because of stale permissions.
    ///
    /// Returns immediately if there is no leader, so that operators can still inspect a broken
    /// cluster. Also returns immediately if too many requests are already waiting.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::read_barrier`].
    pub async fn catch_up(&self) -> Result<(), Error> {
        let Ok(_permit) = self.inner.auth.catching_up.try_acquire() else { return Ok(()) };
        if self.has_leader() { self.read_barrier().await } else { Ok(()) }
    }
}

impl Backend {
    /// Like [`balsa_client::auth::Auth::users`], but also returns the memory permit for the response.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::auth::Auth::users`].
    pub async fn serve_users(&self) -> Result<MeteredResponse<Vec<String>>, Error> {
        self.read_barrier().await?;
        let read = |view: &KvView, meter: &mut Meter| {
            view.auth().users().map(|(name, _)| counted_name(name, meter)).collect()
        };
        self.read_authorized(vec![RequiredPermission::Root], read).await
    }

    /// Like [`balsa_client::auth::Auth::roles`], but also returns the memory permit for the response.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::auth::Auth::roles`].
    pub async fn serve_roles(&self) -> Result<MeteredResponse<Vec<String>>, Error> {
        self.read_barrier().await?;
        let read = |view: &KvView, meter: &mut Meter| {
            view.auth().roles().map(|(name, _)| counted_name(name, meter)).collect()
        };
        self.read_authorized(vec![RequiredPermission::Root], read).await
    }
}

fn counted_name(name: &str, meter: &mut Meter) -> Result<String, Error> {
    let bytes = size_of::<String>() + name.len();
    counted(name, bytes as u64, meter).map(str::to_owned)
}

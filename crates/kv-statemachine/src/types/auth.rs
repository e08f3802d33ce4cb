//! Callers, users, changes to users and roles, and authentication errors.

use std::collections::BTreeSet;
use std::fmt;

use balsa_raft_core::Index;
use bytes::Bytes;

pub use balsa_kv_types::{AuthChange, AuthError, ROOT};

/// The identity behind a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Caller {
    /// An unauthenticated client. All its requests are rejected while authentication is enabled.
    #[default]
    Anonymous,
    /// A node itself, or the application that embeds it. Never restricted.
    Node,
    /// An authenticated client.
    User {
        /// The user name. The user does not have to exist.
        name: String,
        /// The auth revision at which the password was verified. `None` for a client certificate,
        /// which is valid for any user with this name.
        auth_revision: Option<u64>,
    },
}

impl Caller {
    /// The name, if this is a user.
    pub fn name(&self) -> Option<&str> {
        match self {
            Caller::User { name, .. } => Some(name),
            Caller::Anonymous | Caller::Node => None,
        }
    }
}

/// An event that the state machine reports to its node; see
/// [`KvReader::observe_auth`](crate::KvReader::observe_auth).
#[derive(Clone, Copy, Debug)]
pub enum AuthEvent<'a> {
    /// A new [`AuthState`](crate::auth::AuthState) is visible to readers.
    Changed,
    /// An [`Operation::Login`](crate::Operation::Login) is being applied.
    Login {
        /// The index of the login's log entry.
        index: Index,
        /// The user who logged in.
        caller: &'a Caller,
        /// The hash of the new token.
        token_hash: &'a [u8],
    },
}

/// Whether authentication is enabled, and the auth revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthStatus {
    /// Whether permissions are checked.
    pub is_enabled: bool,
    /// The auth revision, which counts the changes to users and roles; 1 in a new store. As in
    /// etcd, enabling authentication does not increment it.
    pub revision: u64,
    /// The auth revision at which authentication was last disabled. Logins from before this
    /// revision are invalid.
    pub(crate) disabled_at: u64,
}

impl AuthStatus {
    /// Whether authentication is enabled, or has been since the cluster was created or restored.
    pub fn has_been_enabled(self) -> bool {
        self.is_enabled || self.disabled_at > 0
    }
}

impl Default for AuthStatus {
    fn default() -> AuthStatus {
        AuthStatus { is_enabled: false, revision: 1, disabled_at: 0 }
    }
}

/// A user.
#[derive(Clone, PartialEq, Eq)]
pub struct User {
    /// The bcrypt hash of the password. With `None`, the user needs a certificate instead.
    pub password_hash: Option<Bytes>,
    /// The auth revision at which the user was added or last changed password.
    pub password_set_at: u64,
    /// The names of the roles.
    pub roles: BTreeSet<String>,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User")
            .field("has_password", &self.password_hash.is_some())
            .field("password_set_at", &self.password_set_at)
            .field("roles", &self.roles)
            .finish_non_exhaustive()
    }
}

pub(crate) fn reject_if(is_rejected: bool, error: AuthError) -> Result<(), AuthError> {
    if is_rejected { Err(error) } else { Ok(()) }
}

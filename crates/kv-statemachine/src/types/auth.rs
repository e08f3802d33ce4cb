//! Callers, users, changes to users and roles, and authentication errors.

use std::collections::BTreeSet;
use std::fmt;

use balsa_raft_core::Index;
use bytes::Bytes;

use crate::types::permissions::Permission;
use crate::types::request::KeyRange;

/// The name of both the superuser and the superuser role. The user must have the role while
/// authentication is enabled.
pub const ROOT: &str = "root";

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

/// A change to users, roles or permissions. Requires the [`ROOT`] role.
#[derive(Clone, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "`user` and `role` are names; the variants describe the rest")]
pub enum AuthChange {
    /// Enable or disable authentication. Enabling requires a `root` user with the `root` role.
    SetEnabled(bool),
    /// Add the user `root` with the role `root`, and enable authentication, in one atomic change.
    /// With separate steps, a crash could leave `root` created but authentication disabled. Fails
    /// with [`AuthError::UserExists`] if the user `root` already exists.
    CreateRoot { password_hash: Bytes },
    /// Add a user with the bcrypt hash of a password, or without a password.
    AddUser { user: String, password_hash: Option<Bytes> },
    /// Delete a user.
    DeleteUser { user: String },
    /// Replace the password hash. A passwordless user stays passwordless.
    ChangePassword { user: String, password_hash: Bytes },
    /// Grant a role to a user. The `root` role does not have to be added first.
    GrantRole { user: String, role: String },
    /// Revoke a role from a user.
    RevokeRole { user: String, role: String },
    /// Add a role without permissions.
    AddRole { role: String },
    /// Delete a role and revoke it from its users.
    DeleteRole { role: String },
    /// Grant a permission to a role, replacing any permission for the same range.
    GrantPermission { role: String, permission: Permission },
    /// Revoke the permission for exactly this range from a role.
    RevokePermission { role: String, range: KeyRange },
}

/// Formats the change in the same way as `Display`, so that password hashes stay out of logs.
impl fmt::Debug for AuthChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AuthChange({self})")
    }
}

/// Describes the change, omitting password hashes.
impl fmt::Display for AuthChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuthChange::SetEnabled(true) => write!(f, "enable authentication"),
            AuthChange::SetEnabled(false) => write!(f, "disable authentication"),
            AuthChange::CreateRoot { .. } => write!(f, "add user root and enable authentication"),
            AuthChange::AddUser { user, .. } => write!(f, "add user {user}"),
            AuthChange::DeleteUser { user } => write!(f, "delete user {user}"),
            AuthChange::ChangePassword { user, .. } => write!(f, "change the password of {user}"),
            AuthChange::GrantRole { user, role } => write!(f, "grant role {role} to {user}"),
            AuthChange::RevokeRole { user, role } => write!(f, "revoke role {role} from {user}"),
            AuthChange::AddRole { role } => write!(f, "add role {role}"),
            AuthChange::DeleteRole { role } => write!(f, "delete role {role}"),
            AuthChange::GrantPermission { role, permission: Permission { access, range } } => {
                write!(f, "grant {} on {range} to role {role}", access.name())
            }
            AuthChange::RevokePermission { role, range } => {
                write!(f, "revoke {range} from role {role}")
            }
        }
    }
}

/// Why a caller or an [`AuthChange`] is rejected. The messages are etcd's, like those of
/// [`KvError`](crate::KvError).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum AuthError {
    /// The caller is anonymous, or a new user has no name.
    #[error("user name is empty")]
    EmptyUser,
    /// The caller lacks a permission.
    #[error("permission denied")]
    PermissionDenied,
    /// The login is outdated. The client must log in again.
    #[error("revision of auth store is old")]
    OldRevision,
    /// The token is invalid or has expired. The client must log in again.
    #[error("invalid auth token")]
    InvalidToken,
    /// A login with an unknown name or a wrong password.
    #[error("authentication failed, invalid user ID or password")]
    LoginFailed,
    /// A login by a passwordless user.
    #[error("auth: authentication failed, password was given for no password user")]
    NoPassword,
    /// A login while authentication is disabled. Clients continue without a token.
    #[error("authentication is not enabled")]
    NotEnabled,
    /// The new password is so long that bcrypt would truncate it.
    #[error("bcrypt: password length exceeds 72 bytes")]
    PasswordTooLong,
    /// Authentication cannot be enabled without the user `root`.
    #[error("root user does not exist")]
    NoRootUser,
    /// Authentication cannot be enabled while the user `root` lacks the role `root`.
    #[error("root user does not have root role")]
    NoRootRole,
    /// The change would lock `root` out, or a permission is invalid.
    #[error("invalid auth management")]
    InvalidChange,
    /// A new user has the name of an existing one.
    #[error("user name already exists")]
    UserExists,
    /// There is no such user.
    #[error("user name not found")]
    UserNotFound,
    /// A new role has no name.
    #[error("role name is empty")]
    EmptyRole,
    /// A new role has the name of an existing one.
    #[error("role name already exists")]
    RoleExists,
    /// There is no such role.
    #[error("role name not found")]
    RoleNotFound,
    /// The user does not have the role to revoke.
    #[error("role is not granted to the user")]
    RoleNotGranted,
    /// A request to grant a permission does not specify the permission.
    #[error("permission not given")]
    PermissionNotGiven,
    /// The role does not have the permission to revoke.
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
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

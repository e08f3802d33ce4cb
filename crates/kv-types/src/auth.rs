//! Permissions, changes to users and roles, and their errors.

use std::fmt;

use bytes::Bytes;

use crate::request::KeyRange;

/// The name of both the superuser and the superuser role. The user must have the role while
/// authentication is enabled.
pub const ROOT: &str = "root";

/// A kind of access to keys, numbered as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Access {
    /// Read, compare and watch.
    Read = 0,
    /// Put and delete.
    Write = 1,
    /// Both read and write access.
    ReadWrite = 2,
}

impl Access {
    /// The name that etcdctl uses.
    pub fn name(self) -> &'static str {
        match self {
            Access::Read => "read",
            Access::Write => "write",
            Access::ReadWrite => "readwrite",
        }
    }

    /// Splits `ReadWrite` into `Read` and `Write`, which a user may get from different roles. The
    /// other kinds are returned as they are.
    #[doc(hidden)]
    #[inline]
    pub fn parts(self) -> &'static [Access] {
        match self {
            Access::Read => &[Access::Read],
            Access::Write => &[Access::Write],
            Access::ReadWrite => &[Access::Read, Access::Write],
        }
    }
}

/// A role's access to a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Permission {
    /// The kind of access.
    pub access: Access,
    /// The keys that it covers.
    pub range: KeyRange,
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
